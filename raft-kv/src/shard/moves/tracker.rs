//! Records the writes to a range that is being copied, so that the next round copies them again.
//!
//! Nobody serves a frozen range, so the source freezes it only while few rows are left to copy. If the rows change too
//! fast for that, the source slows their writers down.

use std::time::Duration;

use rafted_value::LogTime;

use super::ownership::Ownership;
use super::{Moved, Moves};
use crate::hash::KeyHash;
use crate::rows::OVERHEAD_BYTES_PER_ROW;
use crate::rows::layout::hash_of;
use crate::shard::archive::Key;

/// From this round on, writers get at most [`FIRST_BYTES_PER_MILLI`]. Each further round halves that rate.
const FIRST_THROTTLED_ROUND: u32 = 3;
const FIRST_BYTES_PER_MILLI: u64 = 32 << 10;
const MIN_BYTES_PER_MILLI: u64 = 256;

/// Writers may use the rate of this much time at once.
const BURST: Duration = Duration::from_millis(250);

/// The access of one command to the state of moves. It ignores all writes outside the range that is being copied.
pub(crate) struct Tracker<'a> {
    moves: &'a mut Moves,
    /// The log time of the command.
    pub(crate) now: LogTime,
    has_checkpoint: bool,
}

impl<'a> Tracker<'a> {
    pub(in crate::shard) fn new(moves: &'a mut Moves, now: LogTime, has_checkpoint: bool) -> Self {
        Self { moves, now, has_checkpoint }
    }

    pub(crate) fn ownership(&self) -> &Ownership {
        &self.moves.ownership
    }

    pub(crate) fn is_copying(&self, hash: KeyHash) -> bool {
        self.ownership().tracked_range().is_some_and(|range| range.contains(hash))
    }

    /// Whether writes of rows with this hash must wait.
    pub(crate) fn is_throttled(&self, hash: KeyHash) -> bool {
        self.is_copying(hash)
            && self.bytes_per_milli().is_some()
            && self.moves.rate_used_until > micros(self.now.saturating_add(BURST))
    }

    /// Checks that the shard serves this hash, and may write rows with it now.
    pub(crate) fn check_rate(&self, hash: KeyHash) -> Result<(), Moved> {
        if self.is_throttled(hash) { Err(Moved::WAIT) } else { self.moves.serves(hash).map(drop) }
    }

    /// Reports a write to the value or the clients of a key.
    pub(crate) fn mark_key(&mut self, hash: KeyHash, key: &str) {
        if self.is_copying(hash) {
            self.moves.changed.keys.insert(Key::new(key));
        }
    }

    /// Reports a write to one receipt in a page of the key (`receipts.rs`).
    pub(crate) fn mark_receipt(&mut self, hash: KeyHash, key: &str, name: u128) {
        if self.is_copying(hash) {
            self.moves.changed.receipts.insert((Key::new(key), name));
        }
    }

    /// Reports a write to a row. With `value_bytes`, the write counts toward the backlog and the rate.
    pub(crate) fn mark_row(&mut self, row: &[u8], value_bytes: Option<usize>) {
        if !self.is_copying(hash_of(row)) {
            return;
        }
        self.moves.changed.rows.insert(row.into());
        let Some(value_bytes) = value_bytes else { return };
        let bytes = (row.len() + value_bytes) as u64 + OVERHEAD_BYTES_PER_ROW;
        self.moves.changed.row_bytes += bytes;
        if let Some(rate) = self.bytes_per_milli() {
            self.moves.rate_used_until = self.moves.rate_used_until.max(micros(self.now)) + bytes * 1_000 / rate;
        }
    }

    pub(crate) fn is_marked(&self, row: &[u8]) -> bool {
        self.moves.changed.rows.contains(row)
    }

    /// Returns the rate for writers, if it is limited. While a checkpoint blocks the move, a limit would be useless.
    fn bytes_per_milli(&self) -> Option<u64> {
        let (_, round) = self.ownership().leaving()?;
        let halvings = round.checked_sub(FIRST_THROTTLED_ROUND).filter(|_| !self.has_checkpoint)?;
        Some(FIRST_BYTES_PER_MILLI.unbounded_shr(halvings).max(MIN_BYTES_PER_MILLI))
    }
}

fn micros(time: LogTime) -> u64 {
    time.as_millis().saturating_mul(1_000)
}
