//! Finds the key that is locked for most of the time. Each replica measures for itself, and stores nothing.

use std::collections::HashMap;
use std::sync::Arc;

const PERIOD_MS: u64 = 10_000;
/// Beyond this number, the keys that were rarely locked are forgotten.
const MAX_KEYS: usize = 1_024;

#[derive(Debug, Clone, Default)]
pub(super) struct LockTimes {
    /// The log time at which the period has begun, in ms.
    since: u64,
    /// For each key, the time and the number of its locks in this period.
    keys: Arc<HashMap<String, (u64, u64)>>,
    /// The busiest key of the previous period, with the percentage of time for which it was locked.
    busiest: Option<(String, u64)>,
}

impl LockTimes {
    /// Counts a lock that was taken at `locked`, and has ended `now`.
    pub(super) fn add(&mut self, key: &str, locked: u64, now: u64) {
        let passed = now.saturating_sub(self.since);
        if passed >= PERIOD_MS {
            // A few long locks mean that a shard or a driver has failed.
            let often = self.keys.iter().filter(|(_, (_, count))| *count >= 100);
            let busiest = often.map(|(key, (time, _))| (100 * time / passed, key)).max();
            let busiest = busiest.filter(|(percent, _)| *percent >= 50).map(|(percent, key)| (key.clone(), percent));
            *self = Self { since: now, keys: Arc::default(), busiest };
        }
        let keys = Arc::make_mut(&mut self.keys);
        if keys.len() >= MAX_KEYS {
            let mut times = Vec::from_iter(keys.values().copied());
            let median = *times.select_nth_unstable(MAX_KEYS / 2).1;
            keys.retain(|_, time| *time > median);
        }
        let (time, count) = keys.entry(key.to_owned()).or_default();
        (*time, *count) = (*time + now.saturating_sub(locked.max(self.since)), *count + 1);
    }

    pub(super) fn busiest(&self, now: u64) -> Option<&(String, u64)> {
        self.busiest.as_ref().filter(|_| now < self.since + 2 * PERIOD_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_with_many_locks_for_most_of_the_time_is_reported_and_only_for_a_while() {
        let mut times = LockTimes::default();
        times.add("stuck", 0, 9_000);
        for now in (10..=PERIOD_MS).step_by(10) {
            (0..5).for_each(|other| times.add(&format!("{now} {other}"), now - 5, now));
            times.add("hot", now - 8, now);
        }
        assert!(times.keys.len() < MAX_KEYS);
        assert_eq!(times.busiest(PERIOD_MS), Some(&("hot".to_owned(), 79)));
        assert_eq!(times.busiest(3 * PERIOD_MS), None);
    }
}
