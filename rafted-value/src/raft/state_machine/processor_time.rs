//! Measures the CPU time that a group's value uses. A group's commands run one after another. So once they use a whole
//! core, adding members or threads does not make the group faster.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::Shared;

impl Shared {
    /// The CPU time that this replica has spent on applying entries and on answering linearizable queries.
    pub(crate) fn processor_time(&self) -> Duration {
        Duration::from_nanos(self.processor_nanos.load(Relaxed))
    }

    /// The time since the results of an entry were last sent. If the task that receives them calls this immediately,
    /// it learns how long it has waited for the processor.
    pub(crate) fn since_last_result(&self) -> Duration {
        let at = *self.last_result_at.lock();
        self.clock.monotonic().saturating_sub(at)
    }

    /// Runs `work` on this thread, and adds its CPU time to the total.
    pub(crate) fn count_processor_time<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = self.clock.thread_time();
        let done = work();
        let took = self.clock.thread_time().saturating_sub(before);
        self.processor_nanos.fetch_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Relaxed);
        done
    }
}
