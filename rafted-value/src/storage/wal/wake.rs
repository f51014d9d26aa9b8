//! Decides when a queued record wakes the *appender*, the thread that writes the log. A sync takes as long for one
//! entry as for a thousand. So after an entry is queued, the wake-up is delayed until the async runtime has run its
//! other ready tasks. These tasks may queue entries of other Raft groups, which then share the sync. If the previous
//! entries came from the same group, probably no other group is busy, and there is no delay.

use std::sync::Arc;

use checked_locks::MutexGuard;

use super::WalShared;
use super::queue::QueueState;

#[derive(Debug, Clone, Copy)]
pub(super) enum Wake {
    Now,
    /// Wakes the appender now, unless `AfterReadyTasks` has already scheduled a delayed wake-up.
    UnlessPending,
    /// Delays the wake-up, unless this replica also queued the previous entries.
    AfterReadyTasks(u64),
}

impl Wake {
    /// Wakes the appender if it sleeps and there is something to write.
    pub(super) fn appender(self, shared: &Arc<WalShared>, mut state: MutexGuard<'_, QueueState>) {
        let wake = match self {
            Self::AfterReadyTasks(replica) if state.last_replica.replace(replica) == Some(replica) => {
                Self::UnlessPending
            }
            _ => self,
        };
        if !state.appender_waits || !state.has_work() {
            return;
        }
        match wake {
            Self::UnlessPending | Self::AfterReadyTasks(_) if state.is_wake_pending => {}
            Self::Now | Self::UnlessPending => {
                state.appender_waits = false;
                // Release the lock first, because the appender's first step is to take it.
                drop(state);
                shared.wake_appender();
            }
            Self::AfterReadyTasks(_) => {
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

/// A delayed wake-up. Dropping this value wakes the appender. So the entries are written even if the runtime shuts down
/// and drops the task that holds this value.
struct PendingWake(Arc<WalShared>);

impl Drop for PendingWake {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_wake_pending = false;
        Wake::Now.appender(&self.0, state);
    }
}
