//! Measures the load of a shard that this node leads, and decides when to report it to the `keyspaces` group, which
//! plans splits and merges. This module does no I/O.
//!
//! The keyspace's policy classifies a shard as *large* (over a limit on keys, bytes or load), *small* (a candidate for
//! a merge) or *right* (in between).
//!
//! ```text
//!   samples --> load per second --> size by the policy --> report?
//!     large, and can be split:   immediately, and again until it is split
//!     small, and can be merged:  once, and again when it has changed
//!     anything else:             once, if the last report was one of the two above, or showed a small shard
//! ```
//!
//! Only a large shard that can be split is reported repeatedly. Any other shard is reported again only when its state
//! changes, which saves writes to the `keyspaces` group. For example, a large shard cannot be split if its load comes
//! from a single key, so repeating its report would not help. The same holds for a small shard whose neighbours are too
//! large for a merge. A report on a small shard stays valid until the next report replaces it. A new leader does not
//! know the previous leader's reports, so it reports the state of the shard once. The new leader skips this first
//! report if the policy fixes the number of shards.

use std::time::{Duration, Instant};

use crate::hash::{HashRange, KeyHash};
use crate::keyspaces::split_merge_plan::{Report, Size};
use crate::policy::Policy;

/// The size and load of a shard at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sample {
    /// The hash range that the shard serves.
    pub(crate) range: HashRange,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// The total load of all commands and queries so far.
    pub(crate) load: u64,
    /// Whether the load is the CPU time of the commands and queries in microseconds, instead of their number.
    pub(crate) is_cpu_time: bool,
}

/// Whether the policy's bounds on the number of shards leave room for a split, and for a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AllowedMoves {
    pub(crate) can_split: bool,
    pub(crate) can_merge: bool,
}

impl AllowedMoves {
    pub(crate) fn new(shards: usize, policy: &Policy) -> Self {
        let (min_shards, max_shards) = policy.shards().into_inner();
        Self { can_split: shards < max_shards as usize, can_merge: shards > min_shards as usize }
    }
}

/// The load of a shard since it began to serve its present range.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ShardLoad {
    last: (Sample, Instant),
    /// A moving average of the load per second over the last few samples.
    fast_rate: f64,
    /// A moving average of the load per second over about a minute.
    slow_rate: f64,
    /// The number of samples that the two rates are based on, not counting the first sample.
    samples: u32,
    /// Three facts about the last report that was sent: its `effective_size`, its `Report::usage_ratio`, and its time.
    last_report: Option<(Size, f64, Instant)>,
    /// The time of the last failed search for a split point. A successful search resets this to `None`.
    failed_search: Option<Instant>,
}

/// The weight of the newest sample in the fast rate.
const FAST_RATE_WEIGHT: f64 = 0.25;
/// The weight of the newest sample in the slow rate. It is small enough to smooth out the second-to-second noise of a
/// steady load.
const SLOW_RATE_WEIGHT: f64 = 0.02;
/// The minimum number of samples before the rates are used.
const MIN_SAMPLES: u32 = 5;
/// The minimum interval between two reports on a shard. It applies if the shard is too large, or if the shard's `Size`
/// has changed since the last report.
pub(crate) const LARGE_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum interval between two reports on a small shard. Also the backoff after a failed search for a hash to
/// split at.
const SMALL_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// `Report::usage_ratio` says how close a shard is to the policy's limits. A change of this ratio is reported only if
/// the change exceeds `policy.merge_ratio() * MIN_REPORTED_CHANGE`. Without this threshold, minor fluctuations would
/// cause endless reports on a small shard, or on a shard that alternates between `Small` and `Right`.
const MIN_REPORTED_CHANGE: f64 = 0.1;

impl ShardLoad {
    /// Starts a measurement with its first sample.
    pub(crate) fn new(sample: Sample, now: Instant) -> Self {
        Self { last: (sample, now), fast_rate: 0.0, slow_rate: 0.0, samples: 0, last_report: None, failed_search: None }
    }

    /// Returns the time of the last sample.
    pub(crate) fn sampled_at(&self) -> Instant {
        self.last.1
    }

    /// Returns the time since the last sample.
    pub(crate) fn time_since_sample(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last.1)
    }

    /// Adds a sample, and returns the report to send, if any. The reported load is raised to at least `min_load`.
    ///
    /// `split_at` searches for the hash at which to split the shard. It gets a report with the load as it was measured,
    /// even if that load is below `min_load`. The search may be slow, so `split_at` is called rarely.
    pub(crate) fn add_sample(
        &mut self,
        sample: Sample,
        policy: &Policy,
        allowed: AllowedMoves,
        min_load: u64,
        now: Instant,
        split_at: impl FnOnce(&Report) -> Option<KeyHash>,
    ) -> Option<Report> {
        let last = self.last.0;
        if (sample.range, sample.is_cpu_time) != (last.range, last.is_cpu_time) {
            *self = Self::new(sample, now);
            return None;
        }
        let seconds = self.time_since_sample(now).as_secs_f64().max(f64::EPSILON);
        let rate = sample.load.saturating_sub(last.load) as f64 / seconds;
        self.fast_rate =
            if self.samples == 0 { rate } else { self.fast_rate + (rate - self.fast_rate) * FAST_RATE_WEIGHT };
        (self.last, self.samples) = ((sample, now), self.samples.saturating_add(1));
        self.slow_rate += (rate - self.slow_rate) * SLOW_RATE_WEIGHT.max(1.0 / f64::from(self.samples));
        let Sample { range, keys, bytes, .. } = sample;
        let idle = Report { range, keys, bytes, load: 0, split_at: None };
        // The rates are never negative and far below 2^64, so they fit into a `u64`.
        let (fast, slow) =
            (Report { load: self.fast_rate as u64, ..idle }, Report { load: self.slow_rate as u64, ..idle });
        let raised = |report: Report| Report { load: report.load.max(min_load), ..report };
        // Use the fast rate to detect overload early, and the slow rate to choose between `Small` and `Right`.
        let is_large = raised(fast).is_large(policy) || raised(slow).is_large(policy);
        let measured = if is_large { fast } else { slow };
        let mut report = raised(measured);
        if self.samples < MIN_SAMPLES && idle.size(policy) != Size::Large {
            return None;
        }
        let may_be_split = allowed.can_split
            && report.is_large(policy)
            && self.failed_search.is_none_or(|at| now.saturating_duration_since(at) >= SMALL_REPORT_INTERVAL);
        if may_be_split && self.should_report(Size::Large, &report, policy, allowed, now) {
            report.split_at = split_at(&measured);
            self.failed_search = report.split_at.is_none().then_some(now);
        }
        self.should_report(effective_size(&report, policy, allowed), &report, policy, allowed, now).then_some(report)
    }

    /// Records that this report was sent.
    pub(crate) fn record_report(&mut self, report: &Report, policy: &Policy, allowed: AllowedMoves, now: Instant) {
        self.last_report = Some((effective_size(report, policy, allowed), report.usage_ratio(policy), now));
    }

    fn should_report(&self, size: Size, report: &Report, policy: &Policy, allowed: AllowedMoves, now: Instant) -> bool {
        let Some((reported, usage, at)) = self.last_report else {
            return size != Size::Right || allowed.can_merge || allowed.can_split;
        };
        let passed = now.saturating_duration_since(at);
        let has_changed = (report.usage_ratio(policy) - usage).abs() > policy.merge_ratio() * MIN_REPORTED_CHANGE;
        // A shard that stays `Right` can still need a new report. If a keyspace has its minimum number of shards, no
        // merge is allowed, and so `effective_size` counts a small shard as `Right`. But the `keyspaces` group stores
        // only the reported keys, bytes and load, and these show a small shard. Suppose that the shard grows, and that
        // merges are later allowed again. The group could then merge the shard because of the old numbers. So send a
        // new report when the shard is no longer small.
        let is_small = |usage: f64| usage <= policy.merge_ratio();
        match (reported, size) {
            (Size::Right, Size::Right) => {
                is_small(usage)
                    && !is_small(report.usage_ratio(policy))
                    && has_changed
                    && passed >= LARGE_REPORT_INTERVAL
            }
            (Size::Large, _) | (_, Size::Large) => passed >= LARGE_REPORT_INTERVAL,
            (Size::Small, Size::Small) => has_changed && passed >= SMALL_REPORT_INTERVAL,
            _ => has_changed && passed >= LARGE_REPORT_INTERVAL,
        }
    }
}

/// Classifies the shard, taking into account whether a split or merge is possible. A large shard that cannot be split
/// counts as `Right`, and so does a small shard that may not be merged.
fn effective_size(report: &Report, policy: &Policy, allowed: AllowedMoves) -> Size {
    match report.size(policy) {
        Size::Small if !allowed.can_merge => Size::Right,
        Size::Large if !allowed.can_split || report.split_at.is_none() => Size::Right,
        size => size,
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use expect_test::expect;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const BOTH: AllowedMoves = AllowedMoves { can_split: true, can_merge: true };
    const ONLY_SPLITS: AllowedMoves = AllowedMoves { can_split: true, can_merge: false };
    const ONLY_MERGES: AllowedMoves = AllowedMoves { can_split: false, can_merge: true };

    fn policy() -> Policy {
        let policy = Policy::new().with_max_keys_per_shard(100).unwrap();
        policy.with_max_load_per_shard(100).unwrap().with_merge_ratio(0.5).unwrap()
    }

    /// Returns the reports on a shard, each with the second in which it was sent. `seconds` yields the number of keys
    /// and the load for each second. For a given second, `allowed` returns whether the number of shards can change, and
    /// `can_split` returns whether the search for a hash to split at succeeds.
    fn report_log(
        seconds: impl Iterator<Item = (u64, u64)>,
        allowed: impl Fn(usize) -> AllowedMoves,
        can_split: impl Fn(usize) -> bool,
    ) -> String {
        let (mut now, mut load) = (Instant::now(), 0);
        let sample = |keys, load| Sample { range: HashRange::ALL, keys, bytes: 0, load, is_cpu_time: false };
        let mut gauge = ShardLoad::new(sample(0, 0), now);
        let mut report_log = String::new();
        for (second, (keys, rate)) in (1..).zip(seconds) {
            (now, load) = (now + SECOND, load + rate);
            let split_at = |_: &Report| can_split(second).then_some(KeyHash(9));
            if let Some(report) = gauge.add_sample(sample(keys, load), &policy(), allowed(second), 0, now, split_at) {
                gauge.record_report(&report, &policy(), allowed(second), now);
                let at = if report.split_at.is_some() { " splits" } else { "" };
                write!(report_log, "{second}: {:?} {} {}{at}; ", report.size(&policy()), report.keys, report.load)
                    .unwrap();
            }
        }
        report_log
    }

    fn constant(seconds: usize, keys: u64, rate: u64) -> impl Iterator<Item = (u64, u64)> {
        std::iter::repeat_n((keys, rate), seconds)
    }

    /// Longer than every pause between reports.
    const DAY: usize = 24 * 60 * 60;

    #[test]
    fn a_large_shard_is_reported_until_it_is_split() {
        let yes = |_| true;
        expect!["1: Large 101 0 splits; 6: Large 101 0 splits; 11: Large 101 0 splits; "].assert_eq(&report_log(
            constant(13, 101, 0),
            |_| BOTH,
            yes,
        ));
        expect!["5: Large 1 101 splits; 10: Large 1 101 splits; "].assert_eq(&report_log(
            constant(13, 1, 101),
            |_| ONLY_SPLITS,
            yes,
        ));
    }

    #[test]
    fn a_shard_that_cannot_change_is_reported_only_once() {
        let (yes, no) = (|_| true, |_| false);
        let hot = || constant(DAY, 1, 500);
        // The shard has a single hot key.
        expect!["5: Large 1 500; "].assert_eq(&report_log(hot(), |_| ONLY_SPLITS, no));
        expect!["5: Large 1 500; "].assert_eq(&report_log(hot(), |_| BOTH, no));
        expect!["5: Large 1 500; "].assert_eq(&report_log(hot(), |_| ONLY_MERGES, yes));
        // The shard is small, and may not be merged.
        expect!["5: Small 1 1; "].assert_eq(&report_log(constant(DAY, 1, 1), |_| ONLY_SPLITS, yes));
        expect!["5: Small 1 1; "].assert_eq(&report_log(constant(DAY, 1, 1), |_| BOTH, yes));
        expect!["5: Right 51 51; "].assert_eq(&report_log(constant(DAY, 51, 51), |_| BOTH, yes));
        expect!["5: Right 51 51; "].assert_eq(&report_log(constant(DAY, 51, 51), |_| ONLY_SPLITS, yes));
    }

    #[test]
    fn a_shard_is_reported_once_a_split_or_merge_becomes_possible() {
        let later = |allowed: AllowedMoves| {
            move |second| {
                if second < 1_000 { AllowedMoves { can_split: false, can_merge: false } } else { allowed }
            }
        };
        expect!["1000: Large 101 0 splits; 1005: Large 101 0 splits; "].assert_eq(&report_log(
            constant(1_008, 101, 0),
            later(ONLY_SPLITS),
            |_| true,
        ));
        expect!["1000: Small 1 0; "].assert_eq(&report_log(constant(2_000, 1, 0), later(BOTH), |_| true));
        // After 1,000 s, the shard has a second key. The search for a hash to split at is repeated every 30 s.
        expect!["5: Large 1 500; 1025: Large 1 500 splits; "].assert_eq(&report_log(
            constant(1_027, 1, 500),
            |_| ONLY_SPLITS,
            |second| second > 1_000,
        ));
    }

    #[test]
    fn an_outdated_report_is_corrected_once() {
        let back = constant(8, 1, 0).chain(constant(60, 60, 0)).chain(constant(3, 200, 0));
        expect!["5: Small 1 0; 10: Right 60 0; 69: Large 200 0 splits; "].assert_eq(&report_log(
            back,
            |_| BOTH,
            |_| true,
        ));
        let whole = constant(8, 1, 0).chain(constant(600, 1, 500));
        expect!["5: Small 1 0; 10: Large 1 218; "].assert_eq(&report_log(whole, |_| BOTH, |_| false));
        let quiet = constant(2, 101, 0).chain(constant(60, 1, 0));
        expect!["1: Large 101 0 splits; 6: Small 1 0; "].assert_eq(&report_log(quiet, |_| ONLY_SPLITS, |_| true));
    }

    #[test]
    fn a_small_shard_is_reported_again_after_much_growth() {
        let grows = (0..300).map(|second| (second / 10, 0));
        expect!["5: Small 0 0; 61: Small 6 0; 121: Small 12 0; 171: Small 17 0; 231: Small 23 0; 281: Small 28 0; "]
            .assert_eq(&report_log(grows, |_| BOTH, |_| true));
    }

    #[test]
    fn an_unmergeable_small_shard_is_reported_again_when_it_is_no_longer_small() {
        let grows = || (0..300).map(|second| (second / 3, 0));
        expect!["5: Small 1 0; 154: Right 51 0; "].assert_eq(&report_log(grows(), |_| ONLY_SPLITS, |_| true));
        let wavers = (0..DAY).map(|second| (if second / 20 % 2 == 0 { 10 } else { 70 }, 0));
        expect!["5: Small 10 0; 21: Right 70 0; "].assert_eq(&report_log(wavers, |_| ONLY_SPLITS, |_| true));
    }

    #[test]
    fn a_shard_that_alternates_between_small_and_right_is_reported_once() {
        let wavers = (0..DAY).map(|second| (if second / 20 % 2 == 0 { 49 } else { 52 }, 0));
        expect!["5: Small 49 0; "].assert_eq(&report_log(wavers, |_| BOTH, |_| true));
    }

    #[test]
    fn a_short_burst_is_not_reported() {
        let burst = constant(10, 60, 60).chain(constant(1, 60, 200)).chain(constant(20, 60, 60));
        expect!["5: Right 60 60; "].assert_eq(&report_log(burst, |_| ONLY_SPLITS, |_| true));
    }

    #[test]
    fn the_minimum_load_causes_a_split_but_does_not_affect_the_split_hash() {
        let now = Instant::now();
        let idle = Sample { range: HashRange::ALL, keys: 60, bytes: 0, load: 0, is_cpu_time: true };
        let mut gauge = ShardLoad::new(idle, now);
        let split_at = |report: &Report| {
            assert_eq!(report.load, 0);
            Some(KeyHash(9))
        };
        let add_sample = |second: u32| gauge.add_sample(idle, &policy(), BOTH, 300, now + SECOND * second, split_at);
        let reports: Vec<Report> = (1..=MIN_SAMPLES).filter_map(add_sample).collect();
        let Sample { range, keys, bytes, .. } = idle;
        assert_eq!(reports, [Report { range, keys, bytes, load: 300, split_at: Some(KeyHash(9)) }]);
    }

    #[test]
    fn a_new_range_or_unit_restarts_the_measurement() {
        let now = Instant::now();
        let upper = HashRange::divide(2)[1];
        let sample = |range, load| Sample { range, keys: 60, bytes: 0, load, is_cpu_time: false };
        let mut gauge = ShardLoad::new(sample(HashRange::ALL, 0), now);
        for second in 1..20 {
            let at = now + SECOND * second as u32;
            gauge.add_sample(sample(HashRange::ALL, second * 90), &policy(), BOTH, 0, at, |_| None);
        }
        let later = now + SECOND * 20;
        assert_eq!(gauge.add_sample(sample(upper, 9_000), &policy(), BOTH, 0, later, |_| None), None);
        assert_eq!(gauge, ShardLoad::new(sample(upper, 9_000), later));
        let other_unit = Sample { is_cpu_time: true, ..sample(upper, u64::MAX) };
        assert_eq!(gauge.add_sample(other_unit, &policy(), BOTH, 0, later + SECOND, |_| None), None);
        assert_eq!(gauge, ShardLoad::new(other_unit, later + SECOND));
    }
}
