//! The recent load of a shard's keys, as one replica has seen it. Each command or query reports its *load*, a number
//! that stands for its cost.
//!
//! The load is neither replicated nor stored, and no command depends on it: a new leader begins with zero. Many queries
//! can run at the same time, and each has only a shared reference to the shard. So they add their load to atomic
//! counters, without a lock. Concurrent updates may make the numbers slightly inexact, which does not matter.
//!
//! Load is recorded per *cell*, a part of the shard's hash range. It decays: time is divided into *periods* of 8 s, and
//! the recorded load is halved at the end of each period.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use rafted_value::LogTime;

use crate::hash::KeyHash;

/// The length of a period, which is the half-life of recorded load.
const HALF_LIFE: Duration = Duration::from_secs(8);

/// The recent load of a cell.
#[derive(Debug, Default)]
pub(crate) struct RecentLoad {
    /// Upper 32 bits: the number of the period in which the load was last updated. Lower 32 bits: the load at that
    /// time.
    load: AtomicU64,
    /// The state of a Boyer-Moore majority vote, which finds a *hot* hash: one that dominates the load. Upper 32 bits:
    /// the *candidate*, the hash that is currently winning the vote. A hash with more than half of the load always
    /// wins. Lower 32 bits: the candidate's *lead*. The candidate's own load increases the lead, and the load of any
    /// other hash decreases it. The lead is halved together with the load.
    hot: AtomicU64,
}

/// The load of a shard's queries, as one replica has seen it.
#[derive(Debug)]
pub(crate) struct QueryLoads {
    /// The load of all queries so far.
    load: AtomicU64,
    /// The load of a query whose key has no value.
    missing_load: AtomicU32,
    /// A local clock in milliseconds. It follows the Raft group's replicated clock, called *log time*. Unlike log time,
    /// the local clock also advances while no command runs.
    clock: AtomicU64,
}

impl RecentLoad {
    /// Adds the load of a command or query.
    pub(crate) fn add(&self, hash: KeyHash, load: u32, now: LogTime) {
        let now = period(now);
        let mut halvings = 0;
        // Never move the period backwards. `now` can be earlier than the stored period, because queries use a clock
        // that is ahead of the log time.
        let add = |(until, before): (u32, u32)| {
            halvings = now.saturating_sub(until);
            (now.max(until), halved(before, halvings).saturating_add(load))
        };
        change(&self.load, add);
        change(&self.hot, |(hot, lead)| {
            let lead = halved(lead, halvings);
            match lead.checked_sub(load) {
                _ if hot == hash.0 => (hot, lead.saturating_add(load)),
                Some(left) => (hot, left),
                None => (hash.0, load - lead),
            }
        });
    }

    /// Returns the load at `now`.
    pub(crate) fn load(&self, now: LogTime) -> u64 {
        u64::from(self.at(now).0)
    }

    /// Returns the hash that dominates the cell's load, if any, with an estimate of that hash's load.
    pub(crate) fn hot(&self, now: LogTime) -> Option<(KeyHash, u64)> {
        let (load, hot, lead) = self.at(now);
        hot_load(load, lead).map(|load| (hot, u64::from(load)))
    }

    /// Divides the load when the cell is divided at hash `at`. `keys` is the number of keys in the cell, and
    /// `keys_below` is the number of those whose hashes are below `at`. A hot hash keeps its own load, and the
    /// remaining load is divided in proportion to the number of keys.
    pub(crate) fn divide(&self, at: KeyHash, keys_below: u64, keys: u64) -> (Self, Self) {
        let (until, load) = unpack(self.load.load(Relaxed));
        let (hash, lead) = unpack(self.hot.load(Relaxed));
        let hot = hot_load(load, lead).unwrap_or(0);
        // The result is at most `load - hot`, so the cast is lossless.
        let below = (u128::from(load - hot) * u128::from(keys_below) / u128::from(keys.max(1))) as u32;
        let part = |load: u32, is_hot: bool| {
            let load = if is_hot { load + hot } else { load };
            let vote = if is_hot { pack((hash, lead.min(load))) } else { 0 };
            Self { load: AtomicU64::new(pack((until, load))), hot: AtomicU64::new(vote) }
        };
        let is_below = hash < at.0;
        (part(below, is_below), part(load - hot - below, !is_below))
    }

    /// Returns the load, the candidate for the hot hash, and the candidate's lead.
    fn at(&self, now: LogTime) -> (u32, KeyHash, u32) {
        let (until, load) = unpack(self.load.load(Relaxed));
        let (hot, lead) = unpack(self.hot.load(Relaxed));
        let halvings = period(now).saturating_sub(until);
        (halved(load, halvings), KeyHash(hot), halved(lead, halvings))
    }
}

impl Clone for RecentLoad {
    fn clone(&self) -> Self {
        Self { load: copy(&self.load), hot: copy(&self.hot) }
    }
}

impl QueryLoads {
    /// Adds the load of a query.
    pub(crate) fn add(&self, load: u32) {
        self.load.fetch_add(u64::from(load), Relaxed);
    }

    /// Returns the load of all queries that this replica has answered.
    pub(crate) fn load(&self) -> u64 {
        self.load.load(Relaxed)
    }

    /// Returns the load of a query whose key has no value.
    pub(crate) fn missing_load(&self) -> u32 {
        self.missing_load.load(Relaxed)
    }

    /// Sets the load of a query to a missing key, and advances the clock by `passed`, the time since the last call. Log
    /// time stands still while nothing is written, so without this clock the load of old queries would never decay.
    pub(crate) fn update(&self, missing_load: u32, log_time: LogTime, passed: Duration) {
        self.missing_load.store(missing_load, Relaxed);
        self.clock.store(self.now(log_time).saturating_add(passed).as_millis(), Relaxed);
    }

    /// Returns the current time for the decay of loads: the later of `log_time` and `clock`.
    pub(crate) fn now(&self, log_time: LogTime) -> LogTime {
        log_time.max(LogTime::from_millis(self.clock.load(Relaxed)))
    }
}

impl Default for QueryLoads {
    fn default() -> Self {
        Self { load: AtomicU64::new(0), missing_load: AtomicU32::new(1), clock: AtomicU64::new(0) }
    }
}

impl Clone for QueryLoads {
    fn clone(&self) -> Self {
        let missing_load = AtomicU32::new(self.missing_load());
        Self { load: copy(&self.load), missing_load, clock: copy(&self.clock) }
    }
}

/// Converts a recorded load to a load per second: `load / (8 s + time elapsed in the current period)`.
///
/// The 8 s account for all earlier periods. The recorded load still contains 1/2 of the previous period's load, 1/4 of
/// the load of the period before that, and so on. With a steady load, these fractions add up to one full period.
pub(crate) fn per_second(load: u64, now: LogTime) -> f64 {
    let every = HALF_LIFE.as_millis() as u64;
    load as f64 * 1_000.0 / (every + now.as_millis() % every) as f64
}

/// Estimates the load of the candidate for the hot hash. `load` is the load of the whole cell. If the candidate's
/// `lead` is at most a third of that load, the candidate is not hot, and the result is `None`. The candidate's true
/// load is between `lead` and `(load + lead) / 2`. The estimate is the upper bound.
fn hot_load(load: u32, lead: u32) -> Option<u32> {
    (lead > load / 3).then_some((load / 2 + lead / 2).max(lead).min(load))
}

fn halved(value: u32, halvings: u32) -> u32 {
    value.checked_shr(halvings).unwrap_or(0)
}

/// Returns the number of the period that contains `now`. A `u32` is enough for a thousand years.
fn period(now: LogTime) -> u32 {
    u32::try_from(now.as_millis() / HALF_LIFE.as_millis() as u64).unwrap_or(u32::MAX)
}

fn pack((upper, lower): (u32, u32)) -> u64 {
    u64::from(upper) << 32 | u64::from(lower)
}

fn unpack(both: u64) -> (u32, u32) {
    // Each cast keeps one 32-bit half.
    ((both >> 32) as u32, both as u32)
}

fn change(both: &AtomicU64, mut change: impl FnMut((u32, u32)) -> (u32, u32)) {
    // The closure always returns a value, so this never fails.
    let _ = both.fetch_update(Relaxed, Relaxed, |both| Some(pack(change(unpack(both)))));
}

fn copy(number: &AtomicU64) -> AtomicU64 {
    AtomicU64::new(number.load(Relaxed))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOT: KeyHash = KeyHash(7);

    fn after(periods: u64) -> LogTime {
        LogTime::from_millis(periods * HALF_LIFE.as_millis() as u64)
    }

    #[test]
    fn load_is_halved_each_period_and_a_hot_hash_is_found() {
        let recent_load = RecentLoad::default();
        for number in 0..1_000 {
            recent_load.add(HOT, 1, after(3));
            recent_load.add(KeyHash(number * 100), u32::from(number % 10 == 0), after(3));
        }
        assert_eq!(
            (recent_load.load(after(3)), recent_load.load(after(4)), recent_load.load(after(40))),
            (1_100, 550, 0)
        );
        let (hot, load) = recent_load.hot(after(4)).unwrap();
        assert!(hot == HOT && (450..=550).contains(&load), "{load}");
        recent_load.add(KeyHash(1), 550, after(4));
        assert_eq!(recent_load.load(after(4)), 1_100, "the load of the previous period is halved");
        recent_load.add(KeyHash(1), 1, after(1));
        assert_eq!(recent_load.load(after(4)), 1_101, "load with an earlier time should count as current");
    }

    #[test]
    fn a_steady_load_is_measured_accurately() {
        let recent_load = RecentLoad::default();
        for second in 0..200 {
            let now = LogTime::from_millis(second * 1_000);
            recent_load.add(HOT, 1_000, now);
            let rate = per_second(recent_load.load(now), now);
            assert!(second < 80 || (950.0..1_150.0).contains(&rate), "{rate} after {second} s");
        }
    }

    #[test]
    fn nothing_of_a_load_is_lost_when_its_cell_is_divided() {
        for (hot_part, at) in [(0, 5), (900, 5), (900, 8)] {
            let recent_load = RecentLoad::default();
            recent_load.add(HOT, hot_part, after(1));
            (0..100).for_each(|number| recent_load.add(KeyHash(number % 10), 1, after(1)));
            let (below, above) = recent_load.divide(KeyHash(at), 3, 10);
            assert_eq!(below.load(after(1)) + above.load(after(1)), recent_load.load(after(1)), "{hot_part} {at}");
            if hot_part > 0 {
                let (with, without) = if HOT.0 < at { (below, above) } else { (above, below) };
                assert!(with.load(after(1)) >= 900 && with.hot(after(1)).is_some_and(|(hot, _)| hot == HOT));
                assert!(without.load(after(1)) < 100);
            }
        }
    }

    #[test]
    fn queries_on_many_threads_are_all_counted() {
        let (recent_load, queries) = (RecentLoad::default(), QueryLoads::default());
        std::thread::scope(|threads| {
            for _ in 0..4 {
                threads.spawn(|| {
                    for _ in 0..10_000 {
                        recent_load.add(HOT, 1, after(1));
                        queries.add(2);
                    }
                });
            }
        });
        assert_eq!((recent_load.load(after(1)), queries.load()), (40_000, 80_000));
        assert_eq!(recent_load.hot(after(1)), Some((HOT, 40_000)));
    }

    #[test]
    fn the_clock_advances_without_writes() {
        let queries = QueryLoads::default();
        let second = Duration::from_secs(1);
        for _ in 0..5 {
            queries.update(3, LogTime::from_millis(10_000), second);
        }
        assert_eq!(queries.now(LogTime::from_millis(10_000)), LogTime::from_millis(15_000));
        assert_eq!(queries.now(LogTime::from_millis(90_000)), LogTime::from_millis(90_000), "log time wins if later");
        assert_eq!(queries.missing_load(), 3);
    }
}
