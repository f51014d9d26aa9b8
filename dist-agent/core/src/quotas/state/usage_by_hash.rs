//! Tracks the latest usage report for each key hash, while shards split and merge.
//!
//! A report states how many agents a shard has in its range of hashes. The report's *tenure* is that range together
//! with a sequence number, `since`. If two shards own the same hash one after the other, the later owner has the higher
//! `since`. A report is either *counted* (included in the usage of the quotas) or *waiting*. Range A *cuts* range B if
//! A overlaps B, but does not cover all of B. In this example, shard s1 splits into s1 and s3:
//!
//! ```text
//!   counted    [ s1 since 0                 ] [ s2 since 0 ]     counted ranges never overlap
//!   waiting    [ s1 since 9 ]                                    it cuts a counted range, so it waits ...
//!   arrives                   [ s3 since 9  ]                    ... until the rest is reported: now both count
//! ```
//!
//! After a split, the old shard's report no longer includes the agents that moved to the new shard. These agents must
//! still be counted exactly once. So a new report that cuts a counted range waits until other reports cover the rest of
//! that range. For each hash, a later report replaces an earlier one. Reports are ordered by their [`Tenure`], and then
//! by their index in the shard's log.

use std::collections::BTreeMap;

use quota::Incarnation;
use raft_kv::limits::MAX_SHARDS;
use raft_kv::{HashRange, Tenure};
use rafted_value::rkyv::with::Skip;

use super::{QuotaUse, ShardReport};

/// The maximum number of waiting reports, which equals the maximum number of shards. If more reports are waiting, some
/// must come from shards that no longer exist, so the oldest report is dropped.
const MAX_WAITING: usize = MAX_SHARDS as usize;

rafted_value::messages! {
    /// The latest reports.
    #[derive(Default)]
    pub(crate) struct Coverage {
        /// The counted reports, keyed by the first hash of their range. The ranges do not overlap.
        counted: BTreeMap<u32, ShardReport>,
        /// The reports that are not counted yet. Each is newer than all counted reports that it overlaps.
        waiting: Vec<ShardReport>,
        /// These sums are rebuilt when a snapshot is read.
        #[rkyv(with = Skip)]
        bytes: ByteSums,
    }
}

/// The bytes in all counted reports, by the incarnation and the name of their quota. No sum is 0.
#[derive(Debug, Clone, Default, PartialEq)]
struct ByteSums(BTreeMap<(u64, String), u64>);

impl ByteSums {
    /// Replaces one shard's part of a quota's sum.
    fn replace(&mut self, of: &QuotaUse, before: u64, after: u64) {
        if before != after {
            let quota = (of.incarnation, of.quota.clone());
            let sum = self.0.remove(&quota).unwrap_or(0).wrapping_sub(before).wrapping_add(after);
            self.0.extend((sum > 0).then_some((quota, sum)));
        }
    }

    fn add(&mut self, report: &ShardReport) {
        report.used.iter().for_each(|used| self.replace(used, 0, used.bytes));
    }

    fn subtract(&mut self, report: &ShardReport) {
        report.used.iter().for_each(|used| self.replace(used, used.bytes, 0));
    }
}

/// How a new report has changed the set of counted reports.
#[derive(Debug, Default, PartialEq)]
pub(super) struct CoverageChange {
    /// The ranges of the newly counted reports.
    pub(super) counted: Vec<HashRange>,
    /// The reports that were replaced, and are no longer counted.
    pub(super) gone: Vec<ShardReport>,
}

impl Coverage {
    /// Adds a report. A stale report is ignored.
    pub(super) fn add_report(&mut self, report: ShardReport) -> CoverageChange {
        let tenure = report.tenure;
        let is_known = |known: &ShardReport| known.tenure == tenure && known.index >= report.index;
        if self.is_stale(&report) || self.waiting.iter().any(is_known) {
            return CoverageChange::default();
        }
        self.waiting.retain(|known| known.tenure != tenure);
        self.waiting.push(report);
        let mut change = CoverageChange::default();
        let mut whole = self.connected_reports(tenure);
        while let Some(tenures) = whole {
            self.count(&tenures, &mut change);
            // The counted ranges have just changed. Another waiting report may no longer cut any of them, so check the
            // waiting reports again.
            whole = self.waiting.iter().find_map(|report| self.connected_reports(report.tenure));
        }
        self.bound_waiting();
        change
    }

    /// Whether any report is waiting, which means that the counted usage is out of date.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the counted report for exactly this range.
    pub(super) fn counted_report(&self, range: HashRange) -> Option<&ShardReport> {
        self.counted.get(&range.lower().0).filter(|report| report.tenure.range == range)
    }

    /// Returns the counted or waiting report of this tenure.
    pub(super) fn report_of(&self, tenure: Tenure) -> Option<&ShardReport> {
        self.counted.get(&tenure.range.lower().0).into_iter().chain(&self.waiting).find(|known| known.tenure == tenure)
    }

    /// Returns the bytes of a quota in all counted reports.
    pub(super) fn bytes_of(&self, quota: &str, incarnation: u64) -> u64 {
        self.bytes.0.get(&(incarnation, quota.to_owned())).copied().unwrap_or(0)
    }

    /// Returns the bytes of each entry of each report, for a snapshot.
    pub(super) fn reported_bytes(&self) -> Vec<u64> {
        self.counted.values().chain(&self.waiting).flat_map(|report| &report.used).map(|used| used.bytes).collect()
    }

    /// Puts the result of [`Coverage::reported_bytes`] back into reports that were just decoded.
    pub(super) fn restore_bytes(&mut self, reported: Vec<u64>) {
        let entries = self.counted.values_mut().chain(&mut self.waiting).flat_map(|report| &mut report.used);
        entries.zip(reported).for_each(|(used, bytes)| used.bytes = bytes);
        self.counted.values().for_each(|report| self.bytes.add(report));
    }

    /// Adds `changes` to the known report of the same tenure.
    pub(super) fn update_report(&mut self, changes: ShardReport) {
        let tenure = changes.tenure;
        if let Some(known) = self.counted.get(&tenure.range.lower().0).filter(|known| known.tenure == tenure) {
            for used in &changes.used {
                let before = known.used_of(&used.quota, Incarnation(used.incarnation));
                self.bytes.replace(used, before.map_or(0, |before| before.bytes), used.bytes);
            }
        }
        self.change_report(tenure, |known| known.update(changes));
    }

    /// Calls `change` with the report that [`Coverage::report_of`] returns. `change` must keep the tenure. The sums of
    /// bytes are not updated.
    pub(super) fn change_report(&mut self, tenure: Tenure, change: impl FnOnce(&mut ShardReport)) {
        let mut reports = self.counted.get_mut(&tenure.range.lower().0).into_iter().chain(&mut self.waiting);
        if let Some(report) = reports.find(|known| known.tenure == tenure) {
            change(report);
        }
    }

    /// Returns the counted reports that overlap this range.
    pub(super) fn overlapping(&self, range: HashRange) -> impl Iterator<Item = &ShardReport> {
        let below_end = self.counted.range(..=range.upper().0).rev().map(|(_, report)| report);
        below_end.take_while(move |report| report.tenure.range.upper() >= range.lower())
    }

    /// Returns the earliest timestamp (`log_time`) of the counted reports that overlap the range. Returns 0 if they do
    /// not cover the whole range.
    pub(super) fn log_time(&self, range: HashRange) -> u64 {
        let (mut left, mut earliest) = (size(range), u64::MAX);
        for report in self.overlapping(range) {
            left -= common(report.tenure.range, range).map_or(0, size);
            earliest = earliest.min(report.log_time);
        }
        if left == 0 { earliest } else { 0 }
    }

    /// Whether the shard that owns this range must report even if it has no agents. This depends on the counted reports
    /// that overlap `range`. The result is `true` if one of them lists agents, or if its range differs from `range`.
    pub(super) fn is_awaiting(&self, range: HashRange) -> bool {
        self.overlapping(range).any(|report| report.tenure.range != range || !report.used.is_empty())
    }

    /// Finds the waiting reports that must be counted together with the report for `tenure`. A counted report can be
    /// replaced only as a whole. So the new reports together must fully cover each counted range that they overlap.
    /// Returns the tenures of the new reports, including `tenure`. Returns `None` if a needed report has not arrived
    /// yet.
    fn connected_reports(&self, tenure: Tenure) -> Option<Vec<Tenure>> {
        let (lower, upper) = boundaries(tenure.range);
        let below = self.find_chain(lower, |range| (boundaries(range).1, boundaries(range).0))?;
        let above = self.find_chain(upper, boundaries)?;
        Some([below, vec![tenure], above].concat())
    }

    /// Moves the reports with these tenures from `waiting` to `counted`, and removes the reports that they replace.
    fn count(&mut self, tenures: &[Tenure], change: &mut CoverageChange) {
        let now: Vec<ShardReport> = self.waiting.extract_if(.., |report| tenures.contains(&report.tenure)).collect();
        for tenure in tenures {
            let over: Vec<u32> = self.overlapping(tenure.range).map(|old| old.tenure.range.lower().0).collect();
            for gone in over.into_iter().filter_map(|lower| self.counted.remove(&lower)) {
                self.bytes.subtract(&gone);
                change.gone.push(gone);
            }
            change.counted.push(tenure.range);
        }
        now.iter().for_each(|report| self.bytes.add(report));
        self.counted.extend(now.into_iter().map(|report| (report.tenure.range.lower().0, report)));
        let waiting = std::mem::take(&mut self.waiting);
        self.waiting = waiting.into_iter().filter(|report| !self.is_stale(report)).collect();
    }

    fn is_stale(&self, report: &ShardReport) -> bool {
        let age = |report: &ShardReport| (report.tenure.since, report.index);
        self.overlapping(report.tenure.range).any(|counted| age(counted) >= age(report))
    }

    /// Finds a chain of adjacent waiting reports. The chain starts at the range boundary `from`, and must end at a
    /// boundary that is not inside a counted range. The function `ends` sets the direction of the search: it returns
    /// the two boundaries of a range as `(near, far)`, where `near` is the one closer to `from`.
    fn find_chain(&self, from: u64, ends: fn(HashRange) -> (u64, u64)) -> Option<Vec<Tenure>> {
        // `reached` maps each visited boundary to the report that led to it.
        let (mut reached, mut open) = (BTreeMap::<u64, Tenure>::new(), vec![from]);
        while let Some(mut boundary) = open.pop() {
            if !self.cuts(boundary) {
                let mut path = Vec::new();
                while let Some(tenure) = reached.get(&boundary) {
                    path.push(*tenure);
                    boundary = ends(tenure.range).0;
                }
                return Some(path);
            }
            for report in &self.waiting {
                let (near, far) = ends(report.tenure.range);
                if near == boundary && !reached.contains_key(&far) {
                    reached.insert(far, report.tenure);
                    open.push(far);
                }
            }
        }
        None
    }

    /// Whether the boundary lies strictly inside a counted range.
    fn cuts(&self, boundary: u64) -> bool {
        // Only the boundary after the highest hash overflows a `u32`, and that boundary is inside no range.
        let Ok(hash) = u32::try_from(boundary) else { return false };
        let before = self.counted.range(..hash).next_back();
        before.is_some_and(|(_, report)| report.tenure.range.upper().0 >= hash)
    }

    fn bound_waiting(&mut self) {
        if self.waiting.len() > MAX_WAITING {
            let oldest = (0..self.waiting.len()).min_by_key(|&at| self.waiting[at].tenure.since);
            oldest.map(|at| self.waiting.swap_remove(at));
        }
    }
}

/// Returns the intersection of two ranges.
pub(super) fn common(one: HashRange, other: HashRange) -> Option<HashRange> {
    HashRange::new(one.lower().max(other.lower()), one.upper().min(other.upper()))
}

/// Returns the boundaries of a range: its first hash, and its last hash plus 1.
fn boundaries(range: HashRange) -> (u64, u64) {
    (u64::from(range.lower().0), u64::from(range.upper().0) + 1)
}

fn size(range: HashRange) -> u64 {
    let (lower, upper) = boundaries(range);
    upper - lower
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use raft_kv::KeyHash;

    use super::*;

    fn range(lower: u32, upper: u32) -> HashRange {
        HashRange::new(KeyHash(lower), KeyHash(upper)).unwrap()
    }

    fn report((lower, upper): (u32, u32), since: u64, index: u64) -> ShardReport {
        let tenure = Tenure { since, range: range(lower, upper) };
        ShardReport { tenure, index, log_time: index * 10, used: Vec::new(), emptied: Vec::new() }
    }

    /// Adds the reports in order. Returns one line per step, which lists the counted reports as
    /// `lower-upper since:index`.
    fn replay(reports: &[((u32, u32), u64, u64)]) -> String {
        let (mut coverage, mut replay) = (Coverage::default(), String::new());
        for &(hashes, since, index) in reports {
            coverage.add_report(report(hashes, since, index));
            for (lower, report) in &coverage.counted {
                let Tenure { since, range } = report.tenure;
                write!(replay, "{lower}-{} {since}:{} ", range.upper().0, report.index).unwrap();
            }
            writeln!(replay, "({} waiting)", coverage.waiting.len()).unwrap();
        }
        replay
    }

    #[test]
    fn both_parts_of_a_split_count_at_once() {
        let changes = replay(&[((0, 9), 0, 5), ((0, 4), 7, 6), ((0, 4), 7, 8), ((0, 4), 7, 7), ((5, 9), 7, 1)]);
        let expected = "0-9 0:5 (0 waiting)\n0-9 0:5 (1 waiting)\n0-9 0:5 (1 waiting)\n0-9 0:5 (1 waiting)\n\
                        0-4 7:8 5-9 7:1 (0 waiting)\n";
        assert_eq!(changes, expected);
    }

    #[test]
    fn a_report_after_a_merge_counts_immediately_and_older_reports_are_ignored() {
        let changes = replay(&[((0, 4), 0, 5), ((5, 9), 0, 5), ((0, 9), 7, 6), ((5, 9), 0, 9), ((0, 9), 7, 5)]);
        let merged = "0-9 7:6 (0 waiting)\n";
        assert_eq!(changes, ["0-4 0:5 (0 waiting)\n0-4 0:5 5-9 0:5 (0 waiting)\n", merged, merged, merged].concat());
    }

    #[test]
    fn shards_split_and_merged_across_old_boundaries_count_once_all_have_reported() {
        // 0-9 was split into 0-4 and 5-9. Then 5-9 was split into 5-7 and 8-9, and 8-9 was merged with 10-19.
        let changes = replay(&[((0, 9), 0, 5), ((10, 19), 0, 5), ((8, 19), 9, 6), ((5, 7), 8, 2), ((0, 4), 7, 9)]);
        let before = "0-9 0:5 10-19 0:5 ";
        let expected = format!(
            "0-9 0:5 (0 waiting)\n{before}(0 waiting)\n{before}(1 waiting)\n{before}(2 waiting)\n\
             0-4 7:9 5-7 8:2 8-19 9:6 (0 waiting)\n"
        );
        assert_eq!(changes, expected);
    }

    #[test]
    fn reports_from_before_a_second_split_fill_gaps_too() {
        let changes = replay(&[((0, 9), 0, 5), ((5, 9), 7, 2), ((5, 6), 8, 3), ((0, 4), 7, 6), ((7, 9), 8, 1)]);
        let before = "0-9 0:5 ";
        let expected = format!(
            "{before}(0 waiting)\n{before}(1 waiting)\n{before}(2 waiting)\n0-4 7:6 5-9 7:2 (1 waiting)\n\
             0-4 7:6 5-6 8:3 7-9 8:1 (0 waiting)\n"
        );
        assert_eq!(changes, expected);
    }

    #[test]
    fn the_log_time_of_a_range_is_that_of_its_earliest_report() {
        let mut coverage = Coverage::default();
        coverage.add_report(report((0, 4), 0, 5));
        assert_eq!((coverage.log_time(range(2, 3)), coverage.log_time(range(2, 5))), (50, 0));
        coverage.add_report(report((5, u32::MAX), 0, 3));
        assert_eq!((coverage.log_time(range(5, 6)), coverage.log_time(HashRange::ALL)), (30, 30));
    }

    #[test]
    fn a_shard_is_awaited_until_it_reports_its_current_range() {
        let mut coverage = Coverage::default();
        assert!(!coverage.is_awaiting(range(0, 9)), "a range without a counted report is not awaited");
        coverage.add_report(report((0, 9), 0, 5));
        assert!(!coverage.is_awaiting(range(0, 9)) && !coverage.is_awaiting(range(10, 19)));
        assert!(
            coverage.is_awaiting(range(0, 4))
                && coverage.is_awaiting(range(5, 9))
                && coverage.is_awaiting(range(0, 19))
        );
    }

    #[test]
    fn the_number_of_waiting_reports_is_limited() {
        let mut coverage = Coverage::default();
        coverage.add_report(report((0, u32::MAX), 0, 1));
        for since in 1..=MAX_WAITING as u64 + 3 {
            let hash = since as u32 * 2;
            coverage.add_report(report((hash, hash), since, 1));
        }
        assert_eq!(coverage.waiting.len(), MAX_WAITING);
        assert!(coverage.waiting.iter().all(|report| report.tenure.since > 3), "the oldest reports are dropped");
    }
}
