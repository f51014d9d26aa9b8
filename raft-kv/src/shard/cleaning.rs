//! Housekeeping. A *tick* deletes garbage rows, old histories and expired records of requests, on all replicas alike.
//! Users' commands do this, too, but an idle shard gets none. Each replica also *tidies* its table on its own: it parks
//! keys, and takes the steps of a purge.

use std::time::Duration;

use rafted_value::{Context, LogTime, Tidied};

use super::Shard;
use super::moves::{Phase, Tracker};
use super::row_store::SWEPT_PER_TICK;
use super::rules::EntryRules;
use super::time_index::{CLEANED_AFTER, DELETED_AFTER, before};
use super::version::schema_in;
use crate::keyed_value::KeyedValue;

/// One tick removes the expired records of at most this many keys. The same limit applies to the number of *pages*,
/// which are small arrays of such records (`receipts.rs`).
const FORGOTTEN_PER_TICK: usize = 1_000;

impl<K: KeyedValue> Shard<K> {
    /// Whether the shard needs a `Tick` to measure values, or to remove garbage rows, expired checkpoints or requests.
    pub(crate) fn needs_cleaning(&self, now: LogTime) -> bool {
        self.checkpoints.needs_cleaning(now)
            || !self.cells.outdated.is_empty()
            || self.has_rows_to_delete(CLEANED_AFTER, now)
            || self.keys().has_expired_clients(before(now, CLEANED_AFTER))
            || self.cells.has_expired_requests(before(now, CLEANED_AFTER))
    }

    /// Does the housekeeping of one tick. Returns whether work is left.
    pub(super) fn clean(&mut self, context: &Context<'_>) -> bool {
        let now = context.log_time();
        let mut tracker = Tracker::new(&mut self.moves, now, !self.checkpoints.is_empty());
        self.histories.trim(&mut self.rows, &mut tracker, SWEPT_PER_TICK / 2);
        self.continue_erasures(now, SWEPT_PER_TICK / 2);
        self.rows.clean(self.moves.ownership(), now);
        self.receipts.delete_expired(
            self.rows.table_mut(),
            self.moves.ownership().own_range(),
            now,
            SWEPT_PER_TICK / 2,
        );
        if EntryRules::of(context).has_receipts {
            self.cells.forget_idle(now, FORGOTTEN_PER_TICK);
        }
        self.cells.measure_outdated();
        self.has_rows_to_delete(DELETED_AFTER, now)
    }

    /// Implements `Value::tidy_table`.
    pub(super) fn tidy(&mut self, context: &Context<'_>, bytes: u64) -> Tidied {
        let (mut tidied, now) = (Tidied::default(), context.log_time());
        if context.is_scrubbing() {
            return self.scrub(now);
        }
        // Until receipts are rows, the results of old entries depend on the cells, so all replicas need the same ones.
        let is_early = !self.receipts.is_in_use() && context.written_version().is_some();
        if !K::PARKS || is_early {
            return tidied;
        }
        let (received, table, schema) = (self.incoming.cells_mut(), self.rows.table_mut(), schema_in::<K>(context));
        let goal = (received.movable_bytes() + self.cells.movable_bytes()).saturating_sub(bytes);
        // No command uses received keys yet, so they go first.
        if self.parking.on(received, table).park(goal.saturating_sub(self.cells.movable_bytes()), schema)
            && self.parking.on(&mut self.cells, table).park(goal.saturating_sub(received.movable_bytes()), schema)
        {
            tidied.movable_bytes = received.movable_bytes() + self.cells.movable_bytes();
        }
        // Parking makes the replicas' cells differ, so the leader's `Step::Sweep` may have left some behind.
        if self.discarded.unswept() > 0 && self.moves.served().is_ok() {
            self.discarded.sweep();
        }
        tidied.has_more = self.parking.on(&mut self.cells, table).keep_house(self.moves.ownership(), now);
        tidied
    }

    /// Takes one step of a purge, unless the shard has garbage that must be deleted first.
    fn scrub(&mut self, now: LogTime) -> Tidied {
        let (mut tidied, ownership) = (Tidied::default(), self.moves.ownership());
        // A move keeps old copies of values, and the names of deleted keys.
        let is_moving = !matches!(ownership.phase(), Phase::Fresh | Phase::Serving { .. } | Phase::Dropped);
        let has_old_history = || self.histories.overdue(ownership, CLEANED_AFTER, now).is_some();
        let has_garbage = || self.rows.has_garbage(ownership, now) || self.has_strays() || has_old_history();
        tidied.has_garbage = is_moving || !self.parking.is_scrubbing() && has_garbage();
        self.parker().scrub(tidied.has_garbage);
        tidied.has_more = self.parking.is_scrubbing();
        tidied
    }

    /// Whether there is garbage, or a receipt or entry that has been due for longer than `time`.
    fn has_rows_to_delete(&self, time: Duration, now: LogTime) -> bool {
        self.rows.has_garbage(self.moves.ownership(), now)
            || self.receipts.is_overdue(time, now)
            || self.histories.overdue(self.moves.ownership(), time, now).is_some()
    }
}
