//! Measures the CPU time that a group's value uses. A group's commands run one after another. So once they use a whole
//! core, adding members or threads does not make the group faster.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use checked_locks::AtomicU64;

use super::Shared;
use crate::clock::Clock;

thread_local! {
    /// The thread's CPU time at which its current measurement has ended early.
    static STOPPED_AT: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The CPU time that other processes have used for this thread's current measurement.
    static ADDED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Counts CPU time that another process has used for this thread, as if the thread had used it. This has no effect
/// unless the thread's own time counts towards a replica's processor time.
pub fn add_processor_time(time: Duration) {
    if ProcessorTime::is_counting() {
        ADDED.set(ADDED.get().saturating_add(time));
    }
}

/// Runs `work`, and counts at least its whole duration as with [`add_processor_time`]. Use it for work that keeps all
/// of the group's commands waiting, even while it gets no processor.
pub fn count_elapsed_time<T>(work: impl FnOnce() -> T) -> T {
    let (before, began) = (ADDED.get(), tokio::time::Instant::now());
    let done = work();
    add_processor_time(began.elapsed().saturating_sub(ADDED.get().saturating_sub(before)));
    done
}

/// The CPU time of one replica.
pub(crate) struct ProcessorTime {
    pub(super) clock: Arc<dyn Clock>,
    pub(super) nanos: AtomicU64,
}

impl ProcessorTime {
    /// The CPU time that this replica has spent on applying entries and on answering linearizable queries.
    pub(crate) fn total(&self) -> Duration {
        Duration::from_nanos(self.nanos.load(Relaxed))
    }

    /// Runs `work` on this thread, and adds its CPU time to the total.
    pub(crate) fn count<T>(&self, work: impl FnOnce() -> T) -> T {
        STOPPED_AT.set(None);
        ADDED.set(Duration::ZERO);
        let before = self.clock.thread_time();
        let done = work();
        let took = STOPPED_AT.take().unwrap_or_else(|| self.clock.thread_time()).saturating_sub(before);
        let took = took.saturating_add(ADDED.take());
        self.nanos.fetch_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Relaxed);
        done
    }

    /// Leaves the rest of this thread's work out of the current call of [`Self::count`], if any.
    pub(super) fn stop_counting(&self) {
        STOPPED_AT.set(STOPPED_AT.get().or_else(|| Some(self.clock.thread_time())));
    }

    /// Within [`Self::count`]: whether further work would be counted.
    pub(crate) fn is_counting() -> bool {
        STOPPED_AT.get().is_none()
    }
}

impl Shared {
    /// The time since the results of an entry were last sent. If the task that receives them calls this immediately,
    /// it learns how long it has waited for the processor.
    pub(crate) fn since_last_result(&self) -> Duration {
        let at = self.summary.lock().last_result_at;
        self.clock.monotonic().saturating_sub(at)
    }
}
