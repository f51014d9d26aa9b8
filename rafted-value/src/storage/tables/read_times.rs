//! Decides from the time of a table's recent reads whether commands should prefetch their rows.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::runtime::slow_work::MeanTime;

/// If reads take this long on average, prefetching saves more time than it costs.
const SLOW_READ: Duration = Duration::from_micros(100);
/// This many batches prefetch after reads were slow. The current mean would mislead, because each batch ends with quick
/// reads of the rows that it has prefetched.
const PREFETCHING_BATCHES: u32 = 16;

/// The speed at which one table reads single rows from its files.
#[derive(Default)]
pub(crate) struct ReadTimes {
    mean: MeanTime,
    batches_left: AtomicU32,
}

impl ReadTimes {
    pub(crate) fn add(&self, took: Duration) {
        self.mean.add(took);
        if self.mean.get() >= SLOW_READ {
            self.batches_left.store(PREFETCHING_BATCHES, Relaxed);
        }
    }

    /// Counts a batch of commands, and returns whether it should prefetch.
    pub(crate) fn next_batch_prefetches(&self) -> bool {
        self.batches_left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_batches_prefetch_after_several_slow_reads() {
        let times = ReadTimes::default();
        times.add(Duration::from_secs(1));
        assert!(!times.next_batch_prefetches());
        times.add(Duration::from_millis(5));
        (0..1_000).for_each(|_| times.add(Duration::from_micros(5)));
        assert_eq!((0..100).filter(|_| times.next_batch_prefetches()).count(), PREFETCHING_BATCHES as usize);
    }
}
