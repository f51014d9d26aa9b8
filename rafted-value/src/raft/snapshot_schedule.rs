//! Decides when a replica takes its next snapshot, and which entries stay in the log after that snapshot. This code
//! does no I/O: the decisions depend only on what was applied, and on when the last snapshots were taken.
//!
//! ```text
//!   kept          last snapshot                  mark    due
//! ----|=================|--------------------------|========|-----> applied
//!                                                  '- kept -'
//! ```
//!
//! The *mark* is a log index that is chosen before the next snapshot is due. When that snapshot is taken, the entries
//! up to the mark are purged. The entries after the mark are kept for members that lag behind.
//!
//! A snapshot is due when the total size of the entries since the last snapshot reaches the *distance*, which is
//! `max(size of the last snapshot, minimum distance)`. So a replica writes about as many bytes to snapshots as to its
//! log, whatever the size of the state, and its log is never much larger than its state.
//!
//! A snapshot also has fixed costs, such as a new file and its syncs. So if many small commands cause snapshots in
//! quick succession, the minimum distance grows from `MIN_DISTANCE_BYTES` up to `MAX_MIN_DISTANCE_BYTES`.
//!
//! The node's write-ahead log consists of segments. Its oldest segment may contain entries that are still needed. To
//! free that segment, the log copies these entries to the newest segment. The copies count towards the distance like
//! new entries.
//!
//! A snapshot is also due when the number of entries since the last snapshot reaches a limit in the group's settings.
//! This limit bounds the time that a restart spends on replaying the log. That time depends on the number of commands,
//! so an entry with n commands counts as n entries.
//!
//! After a restart, the entries since the last snapshot are applied again, and so they are counted again.
//!
//! The distance is needed because the number of entries alone is a poor measure. If only that number were limited,
//! snapshots of a large state would be written too often, and the log of a small state could grow too large.

use std::collections::VecDeque;
use std::time::Duration;

/// The overhead in bytes that is added to the size of each entry's command. It accounts for the entry's header in the
/// log, its position in the in-memory index, and the work to apply it.
pub(crate) const ENTRY_BYTES: u64 = 64;
/// The initial minimum distance between two snapshots, however small the state is. The minimum distance is also the
/// lower limit of `kept_bytes`, the total size of the entries that stay in the log after a snapshot.
pub(crate) const MIN_DISTANCE_BYTES: u64 = 1 << 20;
/// The minimum distance doubles, up to this size, whenever two snapshots are less than [`MIN_INTERVAL`] apart. It
/// returns to [`MIN_DISTANCE_BYTES`] when they are more than [`CALM_INTERVAL`] apart.
const MAX_MIN_DISTANCE_BYTES: u64 = 4 << 20;
/// The minimum distance stays small unless there are this many commands between two snapshots. Otherwise a bulk load of
/// large values could quickly lengthen the logs of thousands of groups.
const MANY_COMMANDS: u64 = 1_000;
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const CALM_INTERVAL: Duration = Duration::from_secs(10);
/// After a snapshot, about `snapshot size / KEPT_SHARE` bytes of entries stay in the log for members that lag behind.
/// Sending all of these entries to a member is still much cheaper than sending the snapshot.
const KEPT_SHARE: u64 = 4;
/// Of the entries that a snapshot covers, at most `max_entries / KEPT_ENTRIES_SHARE` stay in the log. `max_entries` is
/// the group's limit on the number of entries between two snapshots.
const KEPT_ENTRIES_SHARE: u64 = 5;
/// Each replica scales its distance by `n / JITTER_SCALE`, where `n` is in `MIN_JITTER..=JITTER_SCALE`, so that
/// replicas take their snapshots at different times.
const MIN_JITTER: u64 = 192;
const JITTER_SCALE: u64 = 256;

/// For a member that lags, the log reaches back over at most this many snapshots and this many entries. Each entry needs
/// memory in the log's index.
const MAX_HELD_SNAPSHOTS: usize = 512;
const MAX_HELD_ENTRIES: u64 = 2_000_000;

/// A number of applied entries, and their total size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Amount {
    /// The number of entries. An entry with n commands counts as n entries.
    pub(crate) entries: u64,
    /// The total size of the entries' commands.
    pub(crate) bytes: u64,
}

impl Amount {
    /// The amount of one entry, whose command has `bytes` bytes.
    pub(crate) fn of_entry(bytes: usize) -> Self {
        Self { entries: 1, bytes: bytes as u64 }
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self { entries: self.entries.saturating_add(other.entries), bytes: self.bytes.saturating_add(other.bytes) }
    }

    fn since(self, earlier: Self) -> Self {
        let (entries, bytes) = (self.entries.saturating_sub(earlier.entries), self.bytes.saturating_sub(earlier.bytes));
        Self { entries, bytes }
    }

    fn weight(self) -> u64 {
        self.entries.saturating_mul(ENTRY_BYTES).saturating_add(self.bytes)
    }
}

/// Counts the entries that one replica has applied since its last snapshot.
#[derive(Debug)]
pub(crate) struct Backlog {
    /// This replica scales its distance by `jitter / JITTER_SCALE`.
    jitter: u64,
    applied: Amount,
    /// The part of `applied` that the last snapshot contains.
    covered: Amount,
    /// How many bytes of this replica's entries the write-ahead log has copied between its segments since the last
    /// snapshot.
    copied_bytes: u64,
    /// The last snapshot's size; 0 if there is no snapshot.
    snapshot_bytes: u64,
    /// The index of the mark: the entries up to it are removed when the next snapshot is taken.
    mark: Option<u64>,
    /// The index of the last snapshot; 0 if there is no snapshot.
    snapshot_index: u64,
    /// The monotonic time at which this replica has taken its last snapshot.
    snapshot_at: Option<Duration>,
    min_distance_bytes: u64,
    /// The index of each recent snapshot, and the weight of all entries up to it.
    history: VecDeque<(u64, u64)>,
}

impl Backlog {
    /// The state before anything is applied. The jitter is derived from the replica's id, which is random.
    pub(crate) fn new(replica: u64) -> Self {
        Self {
            jitter: MIN_JITTER + replica % (JITTER_SCALE - MIN_JITTER + 1),
            applied: Amount::default(),
            covered: Amount::default(),
            copied_bytes: 0,
            snapshot_bytes: 0,
            mark: None,
            snapshot_index: 0,
            snapshot_at: None,
            min_distance_bytes: MIN_DISTANCE_BYTES,
            history: VecDeque::new(),
        }
    }

    /// Records that entries were applied, the last of them at `index`.
    pub(crate) fn add(&mut self, amount: Amount, index: u64) {
        self.applied = self.applied.plus(amount);
        if self.mark.is_none() && self.since().weight() >= self.distance_bytes().saturating_sub(self.kept_bytes()) {
            self.mark = Some(index);
        }
    }

    /// Records that the write-ahead log copies `bytes` bytes of this replica's entries to its newest segment.
    pub(crate) fn add_copied(&mut self, bytes: u64) {
        self.copied_bytes = self.copied_bytes.saturating_add(bytes);
    }

    /// The number and size of all entries that were applied so far. A snapshot taken now would cover these entries.
    pub(crate) fn applied(&self) -> Amount {
        self.applied
    }

    /// The number of entries that were applied since the last snapshot.
    pub(crate) fn entries(&self) -> u64 {
        self.since().entries
    }

    /// Whether the last snapshot contains everything that was applied.
    fn is_empty(&self) -> bool {
        self.since() == Amount::default()
    }

    /// Whether the next snapshot is due. `max_entries` is the group's limit on the entries between two snapshots.
    pub(crate) fn is_due(&self, max_entries: u64) -> bool {
        let since = self.since();
        let max_entries = self.jittered(max_entries).max(1);
        let weight = since.weight().saturating_add(self.copied_bytes);
        !self.is_empty() && (weight >= self.distance_bytes() || since.entries >= max_entries)
    }

    /// Adapts the minimum distance to the time between two snapshots. Call this before [`Backlog::snapshotted`].
    pub(crate) fn pace(&mut self, now: Duration) {
        let interval = self.snapshot_at.replace(now).map_or(Duration::MAX, |before| now.saturating_sub(before));
        if interval > CALM_INTERVAL || self.entries() < MANY_COMMANDS {
            self.min_distance_bytes = MIN_DISTANCE_BYTES;
        } else if interval < MIN_INTERVAL {
            self.min_distance_bytes = (2 * self.min_distance_bytes).min(MAX_MIN_DISTANCE_BYTES);
        }
    }

    /// Records a new snapshot of `bytes` bytes that ends at `index`. `covered` is the amount that had been applied when
    /// the state was copied for the snapshot. Returns the index up to which the log may be purged.
    pub(crate) fn snapshotted(&mut self, covered: Amount, index: u64, bytes: u64, max_entries: u64) -> Option<u64> {
        // Despite its name, `max_entries` counts commands. To get a number of log entries, divide it by the average
        // number of commands per entry.
        let (commands, indexes) = (covered.since(self.covered).entries, index.saturating_sub(self.snapshot_index));
        let commands_per_entry = commands.checked_div(indexes).unwrap_or(1).max(1);
        let by_entries = index.checked_sub(max_entries / KEPT_ENTRIES_SHARE / commands_per_entry);
        let gone = by_entries.max(self.mark.take().filter(|&mark| mark <= index));
        // Never decrease `self.covered`: the leader may have sent a newer snapshot while this one was being written.
        self.covered =
            Amount { entries: self.covered.entries.max(covered.entries), bytes: self.covered.bytes.max(covered.bytes) };
        self.reset_after_snapshot(index, bytes);
        gone
    }

    /// Records that the state was restored from a snapshot of `bytes` bytes that ends at `index`.
    pub(crate) fn restored(&mut self, index: u64, bytes: u64) {
        self.covered = self.applied;
        self.reset_after_snapshot(index, bytes);
    }

    /// Returns the index of the oldest snapshot that is followed by at most `max_bytes` of entries.
    pub(crate) fn oldest_within(&self, max_bytes: u64) -> u64 {
        let is_within = |(index, weight): &&(u64, u64)| {
            self.applied.weight() - weight <= max_bytes && index + MAX_HELD_ENTRIES >= self.snapshot_index
        };
        self.history.iter().find(is_within).map_or(self.snapshot_index, |(index, _)| *index)
    }

    fn reset_after_snapshot(&mut self, index: u64, bytes: u64) {
        if self.history.len() == MAX_HELD_SNAPSHOTS {
            self.history.pop_front();
        }
        self.history.push_back((index, self.covered.weight()));
        self.copied_bytes = 0;
        (self.snapshot_index, self.snapshot_bytes) = (index, bytes);
        // `kept_bytes` is how many bytes of entries must stay in the log after a snapshot. If `kept_bytes` is at least
        // the distance, all entries between this snapshot and the next one must stay. In that case, put the mark at
        // this snapshot's index, so that the next snapshot purges nothing beyond it.
        self.mark = (self.distance_bytes() <= self.kept_bytes()).then_some(index);
    }

    fn since(&self) -> Amount {
        self.applied.since(self.covered)
    }

    fn distance_bytes(&self) -> u64 {
        self.jittered(self.snapshot_bytes.max(self.min_distance_bytes))
    }

    fn kept_bytes(&self) -> u64 {
        (self.snapshot_bytes / KEPT_SHARE).max(self.min_distance_bytes)
    }

    fn jittered(&self, distance: u64) -> u64 {
        // Multiply in two steps, so that no product overflows.
        distance / JITTER_SCALE * self.jitter + distance % JITTER_SCALE * self.jitter / JITTER_SCALE
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const MIB: u64 = 1 << 20;
    /// The id of a replica whose distance is not reduced by jitter.
    const ALL: u64 = JITTER_SCALE - MIN_JITTER;
    const MANY: u64 = 1_000_000;

    fn amount(entries: u64, bytes: u64) -> Amount {
        Amount { entries, bytes }
    }

    /// A backlog after a snapshot of this many bytes.
    fn behind(snapshot_bytes: u64, replica: u64) -> Backlog {
        let mut backlog = Backlog::new(replica);
        backlog.restored(0, snapshot_bytes);
        backlog
    }

    #[test]
    fn a_snapshot_is_due_when_new_entries_reach_the_distance_or_the_entry_limit() {
        let rows = [
            ("nothing is applied", 0, amount(0, 0), 1, false),
            ("the group's limit is one entry", 0, amount(1, 0), 1, true),
            ("a small state, just below the minimum distance", 1_000, amount(1, MIB - 65), MANY, false),
            ("a small state at the minimum distance", 1_000, amount(1, MIB - 64), MANY, true),
            ("the overhead of empty entries counts", 1_000, amount(MIB / 64, 0), MANY, true),
            ("a large state, just below its distance", 100 * MIB, amount(1, 100 * MIB - 65), MANY, false),
            ("a large state at its distance", 100 * MIB, amount(1, 100 * MIB - 64), MANY, true),
            ("5,000 small commands are too few for a large state", 100 * MIB, amount(5_000, 320_000), MANY, false),
            ("5,000 small commands reach the group's limit", 100 * MIB, amount(5_000, 320_000), 5_000, true),
        ];
        for (what, snapshot_bytes, applied, max_entries, is_due) in rows {
            let mut backlog = behind(snapshot_bytes, ALL);
            backlog.add(applied, applied.entries);
            assert_eq!(backlog.is_due(max_entries), is_due, "{what}");
        }
    }

    #[test]
    fn only_many_commands_in_a_short_time_raise_the_minimum_distance() {
        let (mut backlog, mut now, mut index) = (behind(1_000, ALL), Duration::ZERO, 0);
        // Applies entries of 1 MiB until a snapshot is due, and returns their number.
        let mut distance = |commands: u64, millis: u64| {
            let previous = index;
            while !backlog.is_due(MANY) {
                (index, now) = (index + 1, now + Duration::from_millis(millis));
                backlog.add(amount(commands, MIB - commands * ENTRY_BYTES), index);
            }
            backlog.pace(now);
            let purged = backlog.snapshotted(backlog.applied(), index, 1_000, MANY);
            assert_eq!(purged, Some(previous), "the entries since the previous snapshot must stay");
            index - previous
        };
        assert_eq!([(); 5].map(|()| distance(3_000, 150)), [1, 1, 2, 4, 4], "busy");
        assert_eq!([(); 3].map(|()| distance(3_000, 5_000)), [4, 1, 1], "calm again");
        assert_eq!([(); 3].map(|()| distance(10, 10)), [1, 1, 1], "a bulk load");
    }

    #[test]
    fn copies_in_the_log_count_like_written_entries() {
        let mut backlog = behind(100 * MIB, ALL);
        backlog.add_copied(200 * MIB);
        assert!(!backlog.is_due(MANY), "there is nothing to take a snapshot of");
        let mut backlog = behind(100 * MIB, ALL);
        backlog.add(amount(1_000, 2 * MIB), 1_000);
        for round in 1..=60 {
            backlog.add_copied(2 * MIB);
            assert_eq!(backlog.is_due(MANY), round >= 49, "round {round}");
        }
        let covered = backlog.applied();
        backlog.add(amount(1, 0), 1_001);
        backlog.snapshotted(covered, 1_000, 100 * MIB, MANY);
        assert!(!backlog.is_due(MANY), "copies of entries that the snapshot covers do not count");
    }

    #[test]
    fn replicas_differ_and_none_waits_longer_than_the_distance() {
        let due_at = |replica| {
            let mut backlog = behind(0, replica);
            (1..).find(|&index| {
                backlog.add(amount(1, 1_000 - ENTRY_BYTES), index);
                backlog.is_due(MANY)
            })
        };
        let found: Vec<u64> = (0..1_000).filter_map(due_at).collect();
        let (least, most) = (found.iter().min().unwrap(), found.iter().max().unwrap());
        assert_eq!((*least, *most), (787, 1_049), "the distance is 1,048,576 bytes, and each entry has 1,000 bytes");
        assert!(found.iter().collect::<std::collections::BTreeSet<_>>().len() > 50);
        for replica in [0, 1, ALL, u64::MAX] {
            let mut backlog = Backlog::new(replica);
            backlog.add(amount(1, 0), 1);
            assert!(backlog.is_due(1) && backlog.is_due(0), "replica {replica}");
        }
    }

    #[test]
    fn entries_that_a_lagging_member_may_need_stay_after_a_snapshot() {
        // Applies entries of 1,000 bytes one at a time, and takes a snapshot whenever one is due.
        let kept = |snapshot_bytes: u64, max_entries: u64| {
            let mut backlog = behind(snapshot_bytes, ALL);
            let mut kept = Vec::new();
            for index in 1..1_000_000 {
                backlog.add(amount(1, 1_000 - ENTRY_BYTES), index);
                if backlog.is_due(max_entries) {
                    let covered = backlog.applied();
                    kept.push(index - backlog.snapshotted(covered, index, snapshot_bytes, max_entries).unwrap());
                }
            }
            (kept[1], kept[2], kept[3])
        };
        assert_eq!(kept(1_000, MANY), (1_049, 1_049, 1_049), "keeps all entries since the last snapshot: 1 MiB");
        assert_eq!(kept(100_000_000, MANY), (25_000, 25_000, 25_000), "keeps a quarter of the state's size");
        assert_eq!(kept(1_000, 50), (10, 10, 10), "keeps a fifth of the group's limit on entries");
    }

    #[test]
    fn a_snapshot_covers_what_was_applied_when_it_was_frozen() {
        let mut backlog = Backlog::new(ALL);
        backlog.add(amount(10, 2 * MIB), 10);
        let frozen = backlog.applied();
        backlog.add(amount(10, 2 * MIB), 20);
        backlog.snapshotted(frozen, 10, 1_000, MANY);
        assert!(backlog.is_due(MANY), "another 2 MiB were applied while the snapshot was written");
        let frozen = backlog.applied();
        backlog.snapshotted(frozen, 20, 1_000, MANY);
        assert!(backlog.is_empty() && !backlog.is_due(1));
        // A snapshot is written slowly, and completes only after a newer snapshot has been received.
        let frozen = backlog.applied();
        backlog.add(amount(5, 2 * MIB), 25);
        backlog.restored(30, 1_000);
        backlog.snapshotted(frozen, 20, 1_000, MANY);
        assert!(backlog.is_empty());
    }

    #[test]
    fn snapshot_writes_are_bounded_by_log_writes_and_the_log_size_by_the_state_size() {
        for seed in 0..100 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut backlog = Backlog::new(random.random());
            let (mut state, mut index) = (0u64, 0u64);
            let (mut written, mut snapshots, mut taken, mut log_start) = (0u64, 0u64, 0u64, 0u64);
            // The size of the log up to each entry.
            let mut weights = vec![0u64];
            let largest = 1 << random.random_range(4..20);
            let growth = random.random_range(0..=100);
            if random.random_bool(0.5) {
                state = random.random_range(0..200 * MIB);
                backlog.restored(0, state);
                taken = state;
            }
            for _ in 0..3_000 {
                let (count, bytes) = (random.random_range(1..512), random.random_range(0..largest));
                index += count;
                backlog.add(amount(count, count * bytes), index);
                for _ in 0..count {
                    written += bytes + ENTRY_BYTES;
                    weights.push(written);
                }
                // A state grows by no more than its commands' bytes.
                state += count * bytes * growth / 100;
                if backlog.is_due(MANY) {
                    let covered = backlog.applied();
                    let gone = backlog.snapshotted(covered, index, state, MANY);
                    log_start = gone.unwrap_or(0).max(log_start);
                    snapshots += state;
                    taken = state;
                }
                let log = written - weights[log_start as usize];
                // The log's maximum size is one distance, plus the entries kept after a snapshot, plus one batch.
                let allowed = taken.max(MIB) + (taken / KEPT_SHARE).max(MIB) + 512 * (largest + ENTRY_BYTES);
                assert!(log <= allowed, "seed {seed}: {log} bytes of log after a snapshot of {taken}");
                assert!(index - log_start <= MANY + MANY / 5 + 512, "seed {seed}");
            }
            // Let `n` be the size of the entries since the previous snapshot. Even with jitter, `n` is at least 3/4 of
            // that snapshot's size. So the previous snapshot has at most `4/3 * n` bytes. The entries add at most `n`
            // bytes to the state, so the next snapshot has at most `(4/3 + 1) * n` bytes.
            let is_bounded = snapshots as f64 <= written as f64 * (4.0 / 3.0 + 1.0);
            assert!(is_bounded, "seed {seed}: {snapshots} bytes of snapshots for {written} of commands");
        }
    }
}
