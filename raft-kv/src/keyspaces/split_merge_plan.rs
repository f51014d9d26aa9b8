//! Plans which shards to split and to merge, so that a keyspace follows its policy. Each split or merge is a *move* of
//! a hash range from a source shard to a target shard. This module does no I/O.
//!
//! If the number of shards is outside the policy's bounds, correcting that number comes first, and does not wait for
//! any load reports. With too few shards, those with the widest hash ranges are split. With too many, the narrowest
//! neighbours are merged.
//!
//! If the number is within the bounds, a shard is split when its leader reports too much data or too much load. Two
//! neighbours are merged if their combined size and load are well below every limit. After a move, a shard must wait
//! for the policy's *cool-down* time. Until then, its size and load cause no further split or merge. Only a shard that
//! is far over a limit is split sooner.
//!
//! A shard takes part in one move at a time. The number of concurrent moves in a keyspace is limited, so that the nodes
//! can still do their other work.
//!
//! Leaders send reports, but decide no moves. The Raft group `keyspaces` makes the plan, so that one replicated state
//! machine decides all splits and merges. A report names the shard's hash range, and is ignored if that range has
//! changed. The shard's leader chooses the hash at which to split, because only the leader knows the load of the keys.
//! The loads of the keys are neither replicated nor stored in snapshots. Only the chosen hash is replicated.

use std::collections::BTreeMap;

use crate::hash::{HashRange, KeyHash};
use crate::keyspaces::move_state::{Move, MoveKind};
use crate::policy::Policy;

/// The maximum number of concurrent moves in one keyspace.
const MAX_MOVES_AT_ONCE: usize = 8;

rafted_value::messages! {
    /// The size and load of a shard, as its leader sees it.
    #[derive(Copy, Eq)]
    pub struct Report {
        /// The hash range of the shard. The report is ignored if the shard's range has changed since.
        pub range: HashRange,
        /// The number of keys.
        pub keys: u64,
        /// The size of the keys and values in bytes.
        pub bytes: u64,
        /// The load per second.
        pub load: u64,
        /// The hash at which the shard can be split, which becomes the first hash of the upper half. `None` if no such
        /// hash was found.
        pub split_at: Option<KeyHash>,
    }
}

/// The size of a shard according to the policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Size {
    /// The shard should be split.
    Large,
    /// The shard should stay as it is.
    Right,
    /// The shard may be merged with a small neighbour.
    Small,
}

/// The state of a shard, as far as the `keyspaces` group knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShardState {
    /// The hash range that the shard owns.
    pub(crate) range: HashRange,
    /// Whether the shard is in the cool-down after its last move.
    pub(crate) is_cooling_down: bool,
    /// The last report of its leader, if the report is still valid.
    pub(crate) report: Option<Report>,
}

/// A move to begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlannedMove {
    /// The source is divided below `at`, and a new shard gets one of the parts.
    Split { source: u64, at: KeyHash },
    /// The target gets the whole range of the source, which is its neighbour.
    Merge { source: u64, target: u64 },
}

/// A shard during planning. `is_busy` is set if the shard takes part in a running or newly planned move.
struct Row {
    shard: u64,
    state: ShardState,
    is_busy: bool,
}

impl Row {
    /// Whether this shard may be split or merged now because of its reported size or load.
    fn is_ready(&self) -> bool {
        !self.is_busy && !self.state.is_cooling_down
    }
}

/// The number of shards after all running moves have ended. This is a range, because each move may still be aborted.
struct ShardCount {
    /// The number if all moves end as planned.
    expected: i64,
    /// The number if only the splits succeed.
    highest: i64,
    /// The number if only the merges succeed.
    lowest: i64,
}

impl ShardCount {
    /// Counts the shards that the running moves will add and remove. An aborted move is left out of `expected`. It
    /// still counts towards `highest` or `lowest`, because the abort may come too late to stop the move.
    fn new(shards: usize, moves: &BTreeMap<u64, Move>) -> Self {
        let unfinished = |kind| moves.values().filter(move |one| one.kind == kind && !one.is_owned());
        let all = |kind| unfinished(kind).count() as i64;
        let not_aborted = |kind| unfinished(kind).filter(|one| !one.is_aborted()).count() as i64;
        let shards = shards as i64;
        let expected = shards + not_aborted(MoveKind::Split) - not_aborted(MoveKind::Merge);
        Self { expected, highest: shards + all(MoveKind::Split), lowest: shards - all(MoveKind::Merge) }
    }

    fn split(&mut self) {
        (self.expected, self.highest) = (self.expected + 1, self.highest + 1);
    }

    fn merge(&mut self) {
        (self.expected, self.lowest) = (self.expected - 1, self.lowest - 1);
    }
}

impl Report {
    /// Returns the size according to the policy.
    pub(crate) fn size(&self, policy: &Policy) -> Size {
        let usage = self.usage_ratio(policy);
        if usage > 1.0 {
            Size::Large
        } else if usage > policy.merge_ratio() {
            Size::Right
        } else {
            Size::Small
        }
    }

    /// Whether the shard should be split.
    pub(crate) fn is_large(&self, policy: &Policy) -> bool {
        self.size(policy) == Size::Large
    }

    /// Whether the shard has so much load that a split should give the halves equal load rather than equal size.
    pub(crate) fn should_split_by_load(&self, policy: &Policy) -> bool {
        ratio(self.load, policy.max_load_per_shard()) > policy.merge_ratio()
    }

    /// Returns the shard's highest `usage / limit` ratio among keys, bytes and load.
    pub(crate) fn usage_ratio(&self, policy: &Policy) -> f64 {
        let keys = ratio(self.keys, policy.max_keys_per_shard());
        let bytes = ratio(self.bytes, policy.max_bytes_per_shard());
        keys.max(bytes).max(ratio(self.load, policy.max_load_per_shard()))
    }

    /// Returns the combined report of two shards, or `None` if they are not neighbours.
    fn combined_with(&self, other: &Self) -> Option<Self> {
        Some(Self {
            range: self.range.join(other.range)?,
            keys: self.keys.saturating_add(other.keys),
            bytes: self.bytes.saturating_add(other.bytes),
            load: self.load.saturating_add(other.load),
            split_at: None,
        })
    }
}

/// Returns `number / limit`. Limits are never zero. The result is the same on every machine, because IEEE 754 defines
/// every bit of a division's result.
fn ratio(number: u64, limit: u64) -> f64 {
    number as f64 / limit as f64
}

/// Returns the moves to begin now. Planning each move takes only a few passes over the shards.
pub(crate) fn plan_moves(
    policy: &Policy,
    shards: &BTreeMap<u64, ShardState>,
    moves: &BTreeMap<u64, Move>,
) -> Vec<PlannedMove> {
    if moves.len() >= MAX_MOVES_AT_ONCE {
        return Vec::new();
    }
    let (min_shards, max_shards) = (i64::from(*policy.shards().start()), i64::from(*policy.shards().end()));
    let mut count = ShardCount::new(shards.len(), moves);
    let is_busy = |shard: u64| moves.values().any(|one| one.source == shard || one.target == shard);
    let row = |(&shard, &state): (&u64, &ShardState)| Row { shard, state, is_busy: is_busy(shard) };
    let mut rows: Vec<Row> = shards.iter().map(row).collect();
    rows.sort_by_key(|row| row.state.range);
    let mut planned = Vec::new();
    while moves.len() + planned.len() < MAX_MOVES_AT_ONCE {
        let split = if count.highest >= max_shards {
            None
        } else if count.expected < min_shards {
            widest(&rows, min_shards)
        } else {
            too_large(&rows, policy)
        };
        if let Some((at, hash)) = split {
            planned.push(PlannedMove::Split { source: rows[at].shard, at: hash });
            rows[at].is_busy = true;
            count.split();
            continue;
        }
        let pair = if count.lowest <= min_shards {
            None
        } else if count.expected > max_shards {
            narrowest_pair(&rows)
        } else {
            smallest_pair(&rows, policy)
        };
        let Some(at) = pair else { break };
        let (left, right) = (&rows[at], &rows[at + 1]);
        // The keys of the smaller shard move to the larger one.
        let (source, target) = if weight(left) < weight(right) { (left, right) } else { (right, left) };
        planned.push(PlannedMove::Merge { source: source.shard, target: target.shard });
        (rows[at].is_busy, rows[at + 1].is_busy) = (true, true);
        count.merge();
    }
    planned
}

/// Returns the widest shard that is not busy with a move, and the middle of its range.
///
/// A busy shard may be even wider, and it would then be better to wait and split that one. So while any shard is busy,
/// the result must be clearly too wide: `width > 1.5 * share`. Here `share` is `2^32 / min_shards`, the width of a
/// shard if the hashes were divided evenly.
fn widest(rows: &[Row], min_shards: i64) -> Option<(usize, KeyHash)> {
    let free = rows.iter().enumerate().filter(|(_, row)| !row.is_busy && width(row.state.range) >= 2);
    // `rev` makes the first shard win a tie.
    let (at, row) = free.rev().max_by_key(|(_, row)| width(row.state.range))?;
    let share = (1_u64 << 32) / u64::try_from(min_shards).unwrap_or(1).max(1);
    let all_are_free = rows.iter().all(|row| !row.is_busy);
    let is_wide = all_are_free || width(row.state.range) > share + share / 2;
    is_wide.then_some((at, middle(row.state.range)))
}

/// Returns the shard that exceeds its limits most, and the hash at which to split it. Shards without such a hash are
/// left out.
fn too_large(rows: &[Row], policy: &Policy) -> Option<(usize, KeyHash)> {
    let found = rows.iter().enumerate().filter(|(_, row)| row.is_ready()).filter_map(|(at, row)| {
        let report = row.state.report.filter(|report| report.is_large(policy))?;
        let hash = report.split_at.filter(|&hash| row.state.range.lower() < hash && row.state.range.contains(hash))?;
        Some((at, hash, report.usage_ratio(policy)))
    });
    // The first shard wins a tie.
    let largest = found.reduce(|largest, next| if next.2 > largest.2 { next } else { largest })?;
    Some((largest.0, largest.1))
}

/// Finds the pair of neighbours with the narrowest combined range, skipping busy shards. Returns the index of the
/// pair's first shard.
fn narrowest_pair(rows: &[Row]) -> Option<usize> {
    let pairs = (1..rows.len()).map(|at| at - 1).filter(|&at| !rows[at].is_busy && !rows[at + 1].is_busy);
    pairs.min_by_key(|&at| width(rows[at].state.range) + width(rows[at + 1].state.range))
}

/// Finds the pair of neighbours with the smallest combined size, skipping shards that are busy or in their cool-down.
/// Together, the two must still be `Small`. Returns the index of the pair's first shard.
fn smallest_pair(rows: &[Row], policy: &Policy) -> Option<usize> {
    let pairs = (1..rows.len()).map(|at| at - 1).filter(|&at| rows[at].is_ready() && rows[at + 1].is_ready());
    let small = pairs.filter_map(|at| {
        let sum = rows[at].state.report?.combined_with(&rows[at + 1].state.report?)?;
        (sum.size(policy) == Size::Small).then_some((at, sum))
    });
    small.min_by_key(|(_, sum)| (sum.bytes, sum.keys, sum.load)).map(|(at, _)| at)
}

/// Returns a value for comparing the sizes of two shards that are about to merge. The reported size in bytes counts
/// first, and the number of hashes breaks a tie.
fn weight(row: &Row) -> (u64, u64) {
    (row.state.report.map_or(0, |report| report.bytes), width(row.state.range))
}

/// Returns the number of hashes in a range.
pub(crate) fn width(range: HashRange) -> u64 {
    u64::from(range.upper().0) - u64::from(range.lower().0) + 1
}

/// Returns the first hash of the upper half of a range with at least two hashes.
pub(crate) fn middle(range: HashRange) -> KeyHash {
    // The result is at most the upper end of the range, so it fits into a `u32`.
    KeyHash((u64::from(range.lower().0) + width(range) / 2) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspaces::move_state::MoveStep;

    fn policy(min_shards: u32, max_shards: u32) -> Policy {
        Policy::new().with_shards(min_shards..=max_shards).unwrap()
    }

    fn shards(count: u32) -> BTreeMap<u64, ShardState> {
        let state = |range| ShardState { range, is_cooling_down: false, report: None };
        (0..).zip(HashRange::divide(count).into_iter().map(state)).collect()
    }

    fn ranges(shards: &BTreeMap<u64, ShardState>) -> Vec<HashRange> {
        let mut ranges: Vec<HashRange> = shards.values().map(|state| state.range).collect();
        ranges.sort();
        ranges
    }

    /// Repeatedly plans moves and carries them out, until the plan is empty. Returns the number of shards after each
    /// round.
    fn apply_plans(policy: &Policy, shards: &mut BTreeMap<u64, ShardState>) -> Vec<usize> {
        let mut counts = Vec::new();
        loop {
            let planned = plan_moves(policy, shards, &BTreeMap::new());
            if planned.is_empty() {
                return counts;
            }
            for start in planned {
                match start {
                    PlannedMove::Split { source, at } => {
                        let state = shards[&source];
                        let next = shards.keys().next_back().unwrap() + 1;
                        let part = |lower, upper| ShardState { range: HashRange::new(lower, upper).unwrap(), ..state };
                        shards.insert(source, part(state.range.lower(), KeyHash(at.0 - 1)));
                        shards.insert(next, part(at, state.range.upper()));
                    }
                    PlannedMove::Merge { source, target } => {
                        let gone = shards.remove(&source).unwrap();
                        let target = shards.get_mut(&target).unwrap();
                        target.range = target.range.join(gone.range).unwrap();
                    }
                }
            }
            counts.push(shards.len());
        }
    }

    #[test]
    fn the_number_of_shards_is_reached_by_halving_and_by_joining() {
        let mut shards = shards(1);
        assert_eq!(apply_plans(&policy(8, 64), &mut shards), [2, 4, 8]);
        assert_eq!(ranges(&shards), HashRange::divide(8));
        assert_eq!(apply_plans(&policy(1, 4), &mut shards), [4]);
        assert_eq!(ranges(&shards), HashRange::divide(4));
        assert_eq!(apply_plans(&policy(1, 1), &mut shards), [2, 1]);
        assert_eq!(ranges(&shards), [HashRange::ALL]);
        assert_eq!(apply_plans(&policy(1, 64), &mut shards), [] as [usize; 0], "within the limits nothing is done");
        assert_eq!(
            apply_plans(&policy(64, 64), &mut shards),
            [2, 4, 8, 16, 24, 32, 40, 48, 56, 64],
            "8 moves per round"
        );
    }

    #[test]
    fn busy_shards_are_skipped_and_running_moves_count_towards_the_shard_count() {
        let shards = shards(2);
        let upper = shards[&1].range;
        let split = Move::split(1, 2, upper);
        let moves = |range_move| BTreeMap::from([(9, range_move)]);
        assert_eq!(plan_moves(&policy(3, 64), &shards, &moves(split)), [], "the third shard is being created");
        let both = plan_moves(&policy(4, 64), &shards, &moves(split));
        assert_eq!(both, [PlannedMove::Split { source: 0, at: KeyHash(1 << 30) }]);
        let merge = Move::merge(1, 0, upper);
        assert_eq!(plan_moves(&policy(2, 2), &shards, &moves(merge)), [], "both shards are busy with the merge");
        assert_eq!(plan_moves(&policy(1, 1), &shards, &moves(merge)), [], "the merge has begun");
    }

    #[test]
    fn the_limits_hold_whichever_of_the_moves_ends_first_or_is_aborted() {
        let limits = policy(2, 4).with_max_keys_per_shard(100).unwrap().with_merge_ratio(0.5).unwrap();
        // Returns one shard for each entry of `keys`, with a report of that many keys.
        let with = |keys: &[u64]| {
            let mut shards = shards(keys.len() as u32);
            for (state, &keys) in shards.values_mut().zip(keys) {
                let split_at = Some(middle(state.range));
                state.report = Some(Report { range: state.range, keys, bytes: keys, load: 0, split_at });
            }
            shards
        };
        let moves = |range_move: Move, step: Option<MoveStep>| {
            BTreeMap::from([(9, Move { step: step.unwrap_or(range_move.step), ..range_move })])
        };
        let (abandon, drop) = (Some(MoveStep::Abandon), Some(MoveStep::Drop));
        let (four, three) = (with(&[500, 60, 60, 10]), with(&[10, 10, 60]));
        let merge = Move::merge(3, 2, four[&3].range);
        let split = Move::split(2, 3, three[&2].range);
        let (splits, merges) = (
            PlannedMove::Split { source: 0, at: middle(three[&0].range) },
            PlannedMove::Merge { source: 1, target: 0 },
        );
        let five = with(&[10, 10, 60, 60, 60]);
        let rows = [
            ("a merge may still be aborted", &four, moves(merge, None), vec![]),
            ("a merge is being aborted", &four, moves(merge, abandon), vec![]),
            ("a merge is complete", &with(&[500, 60, 60]), moves(merge, drop), vec![splits]),
            ("a split counts until undone", &with(&[500, 60, 60]), moves(split, abandon), vec![]),
            ("a split may still abort", &with(&[10, 10]), moves(Move::split(1, 2, HashRange::ALL), None), vec![]),
            ("a merge counts until undone", &three, moves(Move::merge(2, 1, three[&2].range), abandon), vec![]),
            ("a running split does not prevent a merge", &three, moves(split, None), vec![merges]),
            (
                "too many shards, and a merge is being aborted",
                &five,
                moves(Move::merge(4, 3, five[&4].range), abandon),
                vec![merges],
            ),
        ];
        for (what, shards, moves, expected) in rows {
            assert_eq!(plan_moves(&limits, shards, &moves), expected, "{what}");
        }
    }

    #[test]
    fn reports_split_what_is_large_and_merge_what_is_small() {
        let limits = |min_shards, max_shards| {
            let policy = policy(min_shards, max_shards).with_max_keys_per_shard(100).unwrap();
            policy.with_max_load_per_shard(50).unwrap().with_merge_ratio(0.5).unwrap()
        };
        let report = |keys, load| {
            let range = HashRange::ALL;
            Some(Report { range, keys, bytes: keys, load, split_at: Some(KeyHash(7)) })
        };
        let with = |reports: [Option<Report>; 3], is_cooling_down: [bool; 3]| {
            let mut shards = shards(3);
            for (shard, state) in &mut shards {
                let range = state.range;
                state.report = reports[*shard as usize].map(|report: Report| Report { range, ..report });
                state.is_cooling_down = is_cooling_down[*shard as usize];
            }
            shards
        };
        let none = [false; 3];
        let split = vec![PlannedMove::Split { source: 0, at: KeyHash(7) }];
        let merge = |source, target| vec![PlannedMove::Merge { source, target }];
        let (large, busy, right, small) = (report(101, 0), report(5, 51), report(60, 0), report(20, 5));
        let larger = report(300, 0).map(|report: Report| Report { split_at: Some(KeyHash(1 << 31)), ..report });
        let heavy = report(1, 0).map(|report: Report| Report { bytes: 1_025, ..report });
        let light = report(1, 0).map(|report: Report| Report { bytes: 1_024, ..report });
        let narrow = limits(1, 9).with_max_bytes_per_shard(1_024).unwrap();
        let rows = [
            ("too many keys", limits(1, 9), with([large, None, None], none), split.clone()),
            ("too many bytes", narrow.clone(), with([heavy, None, None], none), split.clone()),
            ("as many bytes as are allowed", narrow, with([light, None, None], none), vec![]),
            ("too much load", limits(1, 9), with([busy, None, None], none), split),
            ("no more shards allowed", limits(1, 3), with([large, None, None], none), vec![]),
            ("the shard is in its cool-down", limits(1, 9), with([large, None, None], [true, false, false]), vec![]),
            (
                "the largest shard splits first",
                limits(1, 4),
                with([large, larger, busy], none),
                vec![PlannedMove::Split { source: 1, at: KeyHash(1 << 31) }],
            ),
            ("the split hash is out of range", limits(1, 9), with([None, large, None], none), vec![]),
            ("on a tie, the narrower shard moves", limits(1, 9), with([right, small, small], none), merge(1, 2)),
            ("the smaller shard moves", limits(1, 9), with([right, small, report(19, 5)], none), merge(2, 1)),
            ("the smaller shard moves", limits(1, 9), with([right, report(19, 5), small], none), merge(1, 2)),
            ("small alone, not together", limits(1, 9), with([right, report(26, 0), report(26, 0)], none), vec![]),
            ("one neighbour has no report", limits(1, 9), with([right, small, None], none), vec![]),
            ("one neighbour is cooling down", limits(1, 9), with([right, small, small], [false, false, true]), vec![]),
            ("minimum number of shards", limits(3, 9), with([small, small, small], none), vec![]),
            (
                "the smallest pair merges, and no other pair is left",
                limits(1, 9),
                with([small, small, report(9, 1)], none),
                merge(2, 1),
            ),
        ];
        for (what, policy, shards, expected) in rows {
            assert_eq!(plan_moves(&policy, &shards, &BTreeMap::new()), expected, "{what}");
        }
    }
}
