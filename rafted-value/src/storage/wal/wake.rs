//! Decides when a queued record wakes the *appender*, the thread that writes the log. A sync takes as long for one
//! entry as for a thousand. So entries first let the runtime run its other ready tasks, which may queue the entries of
//! other groups.

use std::sync::{Arc, MutexGuard};

use super::queue::QueueState;
use super::{WalShared, lock};

#[derive(Debug, Clone, Copy)]
pub(super) enum Wake {
    Now,
    /// Now, unless a task is about to wake the appender.
    UnlessPending,
    AfterReadyTasks,
}

impl Wake {
    /// Wakes the appender if it sleeps and there is something to write.
    pub(super) fn appender(self, shared: &Arc<WalShared>, mut state: MutexGuard<'_, QueueState>) {
        if !state.appender_waits || !state.has_work() {
            return;
        }
        match self {
            Self::UnlessPending | Self::AfterReadyTasks if state.is_wake_pending => {}
            Self::Now | Self::UnlessPending => {
                state.appender_waits = false;
                // Release the lock first, because the appender's first step is to take it.
                drop(state);
                shared.wake_appender();
            }
            Self::AfterReadyTasks => {
                state.is_wake_pending = true;
                drop(state);
                let wake = PendingWake(shared.clone());
                drop(crate::runtime::spawn(async move {
                    tokio::task::yield_now().await;
                    drop(wake);
                }));
            }
        }
    }
}

/// Wakes the appender when it is dropped. So the entries are written even if the runtime shuts down.
struct PendingWake(Arc<WalShared>);

impl Drop for PendingWake {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.is_wake_pending = false;
        Wake::Now.appender(&self.0, state);
    }
}
