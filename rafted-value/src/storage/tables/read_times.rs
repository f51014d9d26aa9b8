//! Decides from the time of a table's recent reads whether commands should prefetch their rows.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// If reads take this long on average, prefetching saves more time than it costs.
const SLOW_READ: Duration = Duration::from_micros(100);
/// A longer read counts as this many times [`SLOW_READ`], because its thread may only have been preempted.
const MAX_WEIGHT: u32 = 16;
/// The disk is slow once recent reads have exceeded [`SLOW_READ`] by this many times that limit in total.
const SLOW_EXCESS: u32 = 4 * (MAX_WEIGHT - 1);
/// This many batches prefetch after reads were slow. The latest reads would mislead, because each batch ends with quick
/// reads of the rows that it has prefetched.
const PREFETCHING_BATCHES: u32 = 16;

/// The speed at which one table reads single rows from its files.
#[derive(Default)]
pub(crate) struct ReadTimes {
    /// Concurrent samples may be lost.
    excess: AtomicU32,
    batches_left: AtomicU32,
}

impl ReadTimes {
    /// Counts a read that has missed the cache of blocks.
    pub(crate) fn add(&self, took: Duration) {
        let weight = (took.as_micros() / SLOW_READ.as_micros()).min(MAX_WEIGHT.into()) as u32;
        let excess = (self.excess.load(Relaxed) + weight).saturating_sub(1).min(SLOW_EXCESS);
        self.excess.store(excess, Relaxed);
        if excess == SLOW_EXCESS {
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
        // One in fifty threads is preempted.
        (0..1_000).for_each(|read| times.add(Duration::from_micros(if read % 100 < 2 { 1_000_000 } else { 5 })));
        assert!(!times.next_batch_prefetches());
        (0..4).for_each(|_| times.add(Duration::from_millis(5)));
        (0..1_000).for_each(|_| times.add(Duration::from_micros(5)));
        assert_eq!((0..100).filter(|_| times.next_batch_prefetches()).count(), PREFETCHING_BATCHES as usize);
    }
}
