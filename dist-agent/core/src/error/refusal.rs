//! Counts the refusals of this process.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use dist_agent_api::RefusalReason;

/// The receiver of a refusal. If a program's own route passes a refusal on to its client, both receive it.
#[derive(Debug, Clone, Copy)]
pub enum Refused {
    /// An HTTP client.
    Http,
    /// Code in this process, which has used an agent's handle.
    Program,
}

/// The refusals since the start, by receiver and reason. They are global, like the metrics recorder.
static COUNTS: [[AtomicU64; RefusalReason::ALL.len()]; 2] =
    [const { [const { AtomicU64::new(0) }; RefusalReason::ALL.len()] }; 2];

impl Refused {
    /// Counts an error if it has a reason. This costs one atomic addition.
    pub fn count(self, reason: Option<RefusalReason>) {
        if let Some(reason) = reason {
            COUNTS[self as usize][reason as usize].fetch_add(1, Relaxed);
        }
    }

    /// Returns the number of refusals since the process started.
    pub fn total(self, reason: RefusalReason) -> u64 {
        COUNTS[self as usize][reason as usize].load(Relaxed)
    }
}
