//! Copies a part of the table during a move (`copying.rs`). The target writes the rows directly into its table. No
//! value refers to them until the target owns the range. Rows outside a shard's range are *strays*, which `Step::Sweep`
//! deletes.
//!
//! Nobody serves a frozen range, so the source freezes it only while few rows are left to copy. If the rows change too
//! fast for that, the source slows their writers down.

use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use itertools::Either;
use rafted_value::{LogTime, encode};

use super::Shard;
use super::moves::step::Phase;
use super::row_store::{Doomed, SWEPT_PER_TICK};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::rows::OVERHEAD_BYTES_PER_ROW;
use crate::rows::batch::RowBatch;
use crate::rows::layout::{HISTORY_RULES, Space};

/// The maximum memory of a chunk's rows, unless it has only one. A move copies one chunk per round trip, which takes
/// long on busy nodes. So this is close to the limit on commands.
const CHUNK_BYTES: usize = 1_792 << 10;

/// A range is frozen only if at most this many bytes of rows are left to copy.
const MAX_BACKLOG_BYTES: u64 = 2 << 20;

/// From this round on, writers get at most [`FIRST_BYTES_PER_MILLI`]. Each further round halves that rate.
const FIRST_THROTTLED_ROUND: u32 = 3;
const FIRST_BYTES_PER_MILLI: u64 = 32 << 10;
const MIN_BYTES_PER_MILLI: u64 = 256;

/// Writers may use the rate of this much time at once.
const BURST: Duration = Duration::from_millis(250);

impl<K: KeyedValue> Shard<K> {
    pub(super) fn is_copying(&self, hash: KeyHash) -> bool {
        self.ownership.tracked_range().is_some_and(|range| range.contains(hash))
    }

    /// Makes the next round copy this entry of the table.
    pub(super) fn mark_row_changed(&mut self, key: &[u8], value: Option<&[u8]>, now: LogTime) {
        self.add_to_backlog(key, value.map_or(0, <[u8]>::len), now);
    }

    pub(super) fn add_to_backlog(&mut self, key: &[u8], value_bytes: usize, now: LogTime) {
        let bytes = (key.len() + value_bytes) as u64 + OVERHEAD_BYTES_PER_ROW;
        self.changed.rows.insert(key.into());
        self.changed.row_bytes += bytes;
        if let Some(rate) = self.bytes_per_milli() {
            self.rate_used_until = self.rate_used_until.max(micros(now)) + bytes * 1_000 / rate;
        }
    }

    /// Whether writes of rows with this hash must wait.
    pub(super) fn is_throttled(&self, hash: KeyHash, now: LogTime) -> bool {
        self.is_copying(hash)
            && self.bytes_per_milli().is_some()
            && self.rate_used_until > micros(now.saturating_add(BURST))
    }

    /// Whether too many rows would be left to copy if the range were frozen after the round `finished`.
    pub(super) fn has_backlog(&self, finished: u32) -> bool {
        let Phase::Sending { round, .. } = *self.ownership.phase() else { return false };
        self.changed.row_bytes + if round > finished { self.round.row_bytes } else { 0 } > MAX_BACKLOG_BYTES
    }

    /// Returns the rate for writers, if it is limited. While a checkpoint blocks the move, a limit would be useless.
    fn bytes_per_milli(&self) -> Option<u64> {
        let Phase::Sending { round, .. } = self.ownership.phase() else { return None };
        let halvings = round.checked_sub(FIRST_THROTTLED_ROUND).filter(|_| self.checkpoints.is_empty())?;
        Some(FIRST_BYTES_PER_MILLI.unbounded_shr(halvings).max(MIN_BYTES_PER_MILLI))
    }

    /// Returns the entries that a round copies, beginning at the key `from`.
    pub(super) fn rows_to_copy(
        &self,
        range: HashRange,
        round: u32,
        from: &[u8],
    ) -> impl Iterator<Item = (Arc<[u8]>, Option<Arc<[u8]>>)> {
        if round > 0 {
            let keys = self.round.rows.range::<_, [u8]>((Included(from), Unbounded));
            return Either::Left(keys.map(|key| (key.clone(), self.changed_row(key))));
        }
        let ranges = Space::ALL.map(|space| space.range(range)).into_iter();
        let rows = ranges.flat_map(move |(start, end)| self.table_of(&start).range(from.max(&start), &end));
        Either::Right(rows.map(|(key, value)| (key, Some(value))))
    }

    fn changed_row(&self, key: &[u8]) -> Option<Arc<[u8]>> {
        match key {
            HISTORY_RULES => encode(&self.histories.rules).ok().map(|rules| Arc::from(&rules[..])),
            _ => self.table_of(key).get(key),
        }
    }

    /// Returns the rows of one chunk, and the key at which the next chunk begins.
    pub(super) fn export_rows(&self, range: HashRange, round: u32, from: &[u8]) -> (RowBatch, Option<Vec<u8>>) {
        let (mut batch, mut bytes) = (RowBatch::default(), 0);
        for (key, value) in self.rows_to_copy(range, round, from) {
            bytes += key.len() + value.as_deref().map_or(0, <[u8]>::len) + OVERHEAD_BYTES_PER_ROW as usize;
            if bytes > CHUNK_BYTES && !batch.is_empty() {
                return (batch, Some(key.to_vec()));
            }
            batch.push(&key, value.as_deref());
        }
        (batch, None)
    }

    /// Returns the range that the shard owns, including a frozen part.
    pub(super) fn own_range(&self) -> Option<HashRange> {
        match *self.ownership.phase() {
            Phase::Receiving { own, .. } => own,
            Phase::Serving { own } | Phase::Sending { own, .. } | Phase::Frozen { own, .. } => Some(own),
            Phase::Fresh | Phase::Dropped => None,
        }
    }

    /// Returns the strays. A target has none, because it deletes them when its move begins.
    pub(super) fn strays(&self) -> impl Iterator<Item = (Arc<[u8]>, Arc<[u8]>)> {
        let spaces = Space::ALL.into_iter().filter(|_| !matches!(self.ownership.phase(), Phase::Receiving { .. }));
        spaces.flat_map(|space| self.entries_outside(space, HashRange::ALL, self.own_range()))
    }

    /// Deletes some strays, including parked ones. Returns whether there were any.
    pub(super) fn delete_strays(&mut self) -> bool {
        let (doomed, _) = Doomed::take(self.strays(), SWEPT_PER_TICK);
        (self.delete_rows(doomed) > 0) | self.delete_parked_strays(SWEPT_PER_TICK / 4)
    }
}

fn micros(time: LogTime) -> u64 {
    time.as_millis().saturating_mul(1_000)
}
