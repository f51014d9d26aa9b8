//! A watchdog for a node that runs on a single thread. While a task blocks that thread, the node answers no requests,
//! and other nodes soon consider the node dead. So the watchdog logs which task blocks the thread, and for how long.
//!
//! ```text
//!   watchdog --spawns a probe every 100 ms--> node's thread --+--> runs the probe: not blocked
//!                                                             +--> has not run it after 5 checks: log the current task
//! ```

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use crate::node::current_task::CurrentTask;

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The number of failed checks after which the thread counts as blocked. The watchdog counts checks instead of
/// measuring time, because a pause of the whole process would otherwise look like a blocked thread.
const MAX_FAILED_CHECKS: u32 = 5;
/// A *block* is a time during which the thread is blocked. Each logged block is followed by a quiet period of this
/// length, in which blocks are counted but not logged. A block that outlasts the period is logged.
const QUIET: Duration = Duration::from_secs(10);

/// A change of the thread's state that must be logged.
#[derive(Debug)]
pub(super) enum Notice {
    /// The thread is blocked.
    Blocked {
        /// The task that blocks it.
        by: String,
        /// How long it has been blocked.
        time: Duration,
        /// The number of unlogged blocks since the last notice.
        untold: u32,
    },
    /// The thread runs again, after a block that was logged.
    Unblocked {
        /// How long it was blocked.
        after: Duration,
    },
}

/// Writes a notice to the log.
pub(super) fn log(notice: Notice) {
    match notice {
        Notice::Blocked { by, time, untold } => tracing::warn!(
            by,
            ?time,
            untold,
            "the node's only thread is blocked: it answers no requests, and other nodes soon count it as dead; \
             run blocking code with `tokio::task::spawn_blocking`, or start the node with --threads several"
        ),
        Notice::Unblocked { after } => tracing::warn!(?after, "the node's only thread is no longer blocked"),
    }
}

/// Starts the watchdog thread for a single-threaded runtime. The watchdog exits when the runtime shuts down.
pub(super) fn start(
    runtime: &Handle,
    current_task: CurrentTask,
    report: impl FnMut(Notice) + Send + 'static,
) -> io::Result<()> {
    let runtime = runtime.clone();
    thread::Builder::new().name("watch".to_owned()).spawn(move || watch(&runtime, &current_task, report))?;
    Ok(())
}

fn watch(runtime: &Handle, current_task: &CurrentTask, mut report: impl FnMut(Notice)) {
    let mut block_log = BlockLog::default();
    loop {
        thread::sleep(CHECK_INTERVAL);
        let (sender, has_run) = mpsc::channel();
        let asked = Instant::now();
        runtime.spawn(async move { sender.send(()) });
        let mut failed_checks = 0;
        loop {
            match has_run.recv_timeout(CHECK_INTERVAL) {
                Ok(()) => break,
                Err(RecvTimeoutError::Timeout) => failed_checks += 1,
                // The runtime has ended, and dropped the task.
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if failed_checks >= MAX_FAILED_CHECKS
                && let Some(untold) = block_log.blocked(Instant::now())
            {
                report(Notice::Blocked { by: current_task.to_string(), time: asked.elapsed(), untold });
            }
        }
        if failed_checks >= MAX_FAILED_CHECKS && block_log.over(Instant::now()) {
            report(Notice::Unblocked { after: asked.elapsed() });
        }
    }
}

/// Decides which blocks are logged, so that a program that blocks its thread again and again does not fill the log.
#[derive(Default)]
struct BlockLog {
    quiet_until: Option<Instant>,
    untold: u32,
    /// Whether the current block was logged.
    is_logged: bool,
}

impl BlockLog {
    /// Records that the thread is blocked. If the block must be logged now, returns the number of earlier, unlogged
    /// blocks.
    fn blocked(&mut self, now: Instant) -> Option<u32> {
        if self.is_logged || self.quiet_until.is_some_and(|until| now < until) {
            return None;
        }
        self.is_logged = true;
        Some(std::mem::take(&mut self.untold))
    }

    /// Records that the block is over. Returns whether its end must be logged.
    fn over(&mut self, now: Instant) -> bool {
        if self.is_logged {
            self.quiet_until = Some(now + QUIET);
        } else {
            self.untold += 1;
        }
        std::mem::take(&mut self.is_logged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_blocks_in_the_quiet_period_are_counted_but_not_logged() {
        let (now, mut block_log) = (Instant::now(), BlockLog::default());
        assert_eq!((block_log.blocked(now), block_log.blocked(now)), (Some(0), None));
        assert!(block_log.over(now));
        for _ in 0..3 {
            assert_eq!(block_log.blocked(now), None);
            assert!(!block_log.over(now));
        }
        assert_eq!(block_log.blocked(now + QUIET / 2), None);
        assert_eq!(block_log.blocked(now + QUIET), Some(3));
        assert!(block_log.over(now + QUIET));
    }
}
