//! Moves idle keys from their cells to the table, which may be on the disk. Such a key is *parked*. A command *wakes*
//! its key, and a query reads it in place (`reading.rs`). A key's clients (`idempotency.rs`) are parked separately.
//!
//! Each replica parks on its own, whenever its node is short of memory. So no command or query may depend on which keys
//! are parked. A move copies parked keys like all others, and the target parks them again.
//!
//! A key that wakes leaves its row in the table, because most such keys are soon parked again. **A row is current only
//! while its key is in no cell.** A purge deletes the outdated rows.

mod reading;
mod layout;

use std::sync::Arc;

use rafted_value::{Context, LogTime, Tidied};

use self::layout::{Index, Summary};
pub(super) use self::layout::{load, with_prefix};
pub(super) use self::reading::Found;
use super::archive::Key;
use super::cells::Cells;
use super::keys::{Record, Stored};
use super::moves::step::Phase;
use super::tally::ParkedTotals;
use super::{CLEANED_AFTER, SCHEMA_BITS, Shard};
use crate::forms::ROWS_SINCE;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;

/// How many rows one step of housekeeping counts or deletes.
const ROWS_PER_STEP: usize = 500;

/// How many keys one step of a purge looks up in the table. Each lookup may read the disk.
const SCRUBBED_PER_STEP: usize = 128;

/// A visit parks `1 / PARKED_SHARE` of a cell: the keys that were written least recently. Each cell is a random sample
/// of the shard, so this comes close to parking the shard's oldest keys.
const PARKED_SHARE: usize = 4;

/// The progress of this replica's housekeeping. Snapshots leave it out.
#[derive(Debug, Clone, Default)]
pub(super) struct Parking {
    /// The hash at which the next visit begins.
    hand: u32,
    leaving: Option<Leaving>,
    /// Whether the table is known to have no parked keys outside the shard's range.
    has_no_strays: bool,
    /// The last key that the running purge has checked for an outdated row.
    scrubbed: Option<Key>,
}

/// Counts the parked keys of a range while it is copied, so that dropping the range needs no long scan.
#[derive(Debug, Clone)]
struct Leaving {
    range: HashRange,
    /// The rows below this one are counted.
    next: Vec<u8>,
    totals: ParkedTotals,
}

impl<K: KeyedValue> Shard<K> {
    /// Implements `Value::tidy_table`.
    pub(super) fn tidy(&mut self, context: &Context<'_>, bytes: u64) -> Tidied {
        if context.is_scrubbing() {
            return self.scrub(context.log_time());
        }
        let (mut tidied, version) = (Tidied::default(), context.written_version());
        // An older program cannot read parked keys.
        if !K::PARKS || version.is_some_and(|version| version >> SCHEMA_BITS < ROWS_SINCE) {
            return tidied;
        }
        let schema = version.and_then(Self::schema_of).unwrap_or(K::VERSION);
        let goal = self.movable_bytes().saturating_sub(bytes);
        let mut is_stuck = false;
        while self.movable_bytes() > goal && !is_stuck {
            is_stuck = self.visit_next_cell(goal, schema).is_none();
        }
        // Parking makes the replicas' cells differ, so the leader's `Step::Sweep` may have left some behind.
        if self.unswept > 0 && self.ownership.served().is_some() {
            self.sweep_cells();
        }
        tidied.movable_bytes = if is_stuck { 0 } else { self.movable_bytes() };
        tidied.has_more = self.count_leaving()
            | self.delete_parked_strays(ROWS_PER_STEP)
            | self.forget_parked_clients(context.log_time());
        tidied
    }

    /// Takes one step of a purge: reports garbage, or deletes the rows that some woken keys have left behind.
    fn scrub(&mut self, now: LogTime) -> Tidied {
        let (mut tidied, after) = (Tidied::default(), self.parking.scrubbed.take());
        // A move keeps old copies of values, and the names of deleted keys.
        let is_moving = !matches!(self.ownership.phase(), Phase::Fresh | Phase::Serving { .. } | Phase::Dropped);
        let has_strays = || self.strays().next().is_some() || self.parked_strays().next().is_some();
        let has_old_history = || self.overdue_history(CLEANED_AFTER, now).is_some();
        tidied.has_garbage =
            is_moving || after.is_none() && (self.has_garbage(now) || has_strays() || has_old_history());
        if tidied.has_garbage || !self.cells.parked.has_rows {
            return tidied;
        }
        for key in self.cells.walk(HashRange::ALL, after.as_ref().map(Key::as_str), SCRUBBED_PER_STEP) {
            let hash = KeyHash::of(key.as_str());
            if let Some(record) = self.cells.get(hash, key.as_str()) {
                layout::erase(&mut self.table, hash, key.as_str());
                if record.stored != Stored::Unknown {
                    let record = Record { stored: Stored::Unknown, ..Record::clone(record) };
                    self.cells.put(key.clone(), Arc::new(record));
                }
            }
            self.parking.scrubbed = Some(key);
        }
        tidied.has_more = self.parking.scrubbed.is_some();
        tidied
    }

    /// Moves a key back to its cell, if it is parked.
    pub(super) fn wake(&mut self, hash: KeyHash, key: &str) {
        let cells = self.side(hash);
        if cells.parked.keys > 0
            && cells.get(hash, key).is_none()
            && let Some((summary, record)) = layout::load_with_summary(&self.table, hash, key)
        {
            summary.write_deadline(&mut self.table, key, None);
            self.count(hash, key, &summary, -1);
            self.side(hash).put(Key::new(key), record);
        }
    }

    /// Moves the clients of a key back to its cell, if they are parked.
    pub(super) fn wake_clients(&mut self, hash: KeyHash, key: &str) {
        let cells = self.side(hash);
        if cells.parked.has_clients
            && cells.clients_of(key).is_none()
            && let Some(clients) = layout::take_clients(&mut self.table, hash, key)
        {
            self.side(hash).put_clients(Key::new(key), Arc::new(clients));
        }
    }

    /// Deletes the outdated row of a key that is removed from its cell.
    pub(super) fn erase_parked(&mut self, hash: KeyHash, key: &str) {
        if self.side(hash).parked.has_rows {
            layout::erase(&mut self.table, hash, key);
        }
    }

    /// Subtracts the parked keys of a range that the shard no longer owns. Call this while it still has their cells.
    pub(super) fn drop_parked(&mut self, range: HashRange) {
        let gone = if self.ownership.served().is_some() { self.parked_in(range) } else { self.cells.parked.clone() };
        self.cells.parked.add(&gone, -1);
        self.parking.leaving = None;
    }

    /// Makes housekeeping search for strays, after keys were discarded.
    pub(super) fn expect_parked_strays(&mut self) {
        self.parking.has_no_strays = false;
    }

    /// Deletes up to `limit` parked keys that are outside the shard's range. Returns whether there were any.
    pub(super) fn delete_parked_strays(&mut self, limit: usize) -> bool {
        let strays: Vec<_> = self.parked_strays().take(limit).collect();
        for (hash, key) in &strays {
            layout::erase(&mut self.table, *hash, key.as_str());
            layout::take_clients(&mut self.table, *hash, key.as_str());
        }
        self.parking.has_no_strays = strays.len() < limit;
        !strays.is_empty()
    }

    /// A target has no strays, because it deletes them when its move begins.
    pub(super) fn parked_strays(&self) -> impl Iterator<Item = (KeyHash, Key)> {
        let is_target = matches!(self.ownership.phase(), Phase::Receiving { .. });
        let own = self.own_range().filter(|_| K::PARKS && !self.parking.has_no_strays && !is_target);
        own.into_iter().flat_map(|own| layout::outside(&self.table, own))
    }

    /// Whether all parked clients of some key have expired.
    pub(super) fn has_expired_parked_clients(&self, now: LogTime) -> bool {
        self.cells.parked.has_clients && Index::Expiries.due(&self.table, now).next().is_some()
    }

    /// Returns the totals of the parked keys in a range. This is fast only for the range of a move.
    fn parked_in(&self, range: HashRange) -> ParkedTotals {
        let mut leaving = Leaving::of(range, self.parking.leaving.clone());
        self.count_rows(&mut leaving, usize::MAX);
        leaving.totals
    }

    fn movable_bytes(&self) -> u64 {
        self.cells.movable_bytes() + self.received.movable_bytes()
    }

    /// Returns the cells to which a hash belongs.
    fn side(&mut self, hash: KeyHash) -> &mut Cells<K> {
        match self.ownership.phase() {
            Phase::Receiving { transfer, .. } if transfer.range.contains(hash) => &mut self.received,
            _ => &mut self.cells,
        }
    }

    /// Parks a part of one cell, but stops at `goal`. Returns `None` if a key cannot be encoded.
    fn visit_next_cell(&mut self, goal: u64, schema: u32) -> Option<()> {
        // No command uses received keys yet, so they go first.
        let cells = if self.received.movable_bytes() > 0 { &self.received } else { &self.cells };
        let (lower, cell) = cells.next_movable(self.parking.hand)?;
        self.parking.hand = lower.wrapping_add(1);
        let movable = cell.keys.entries().filter(|(_, record)| record.movable_bytes() > 0);
        let mut by_age: Vec<(u64, &Key)> = movable.map(|(key, record)| (record.version, key)).collect();
        // Clients follow their key. If the key cannot be parked, they count as the oldest.
        let is_alone = |key: &&Key| cell.keys.get(key.as_str()).is_none_or(|record| record.movable_bytes() == 0);
        by_age.extend(cell.requests.clients.entries().map(|(key, _)| key).filter(is_alone).map(|key| (0, key)));
        by_age.sort_unstable_by_key(|(version, _)| *version);
        by_age.truncate(by_age.len().div_ceil(PARKED_SHARE));
        let oldest: Vec<Key> = by_age.into_iter().map(|(_, key)| key.clone()).collect();
        oldest.iter().try_for_each(|key| if self.movable_bytes() > goal { self.park(key, schema) } else { Some(()) })
    }

    fn park(&mut self, shared_key: &Key, schema: u32) -> Option<()> {
        let (key, hash) = (shared_key.as_str(), KeyHash::of(shared_key.as_str()));
        if let Some(record) = self.side(hash).get(hash, key).filter(|record| record.movable_bytes() > 0).cloned() {
            let summary = layout::store(&mut self.table, (hash, key), &record, schema)?;
            self.count(hash, key, &summary, 1);
            self.side(hash).remove(key);
        }
        if let Some(clients) = self.side(hash).clients_of(key).cloned() {
            layout::store_clients(&mut self.table, hash, key, &clients)?;
            self.side(hash).parked.has_clients = true;
            self.side(hash).remove_clients(shared_key);
        }
        Some(())
    }

    /// Adds a parked key to the totals if `change` is 1, and removes it if `change` is -1.
    fn count(&mut self, hash: KeyHash, key: &str, summary: &Summary, change: i32) {
        self.side(hash).parked.count(K::account(key), summary.label, summary.weight, change);
        if let Some(leaving) = &mut self.parking.leaving
            && leaving.range.contains(hash)
            && layout::record_key(hash, key) < leaving.next
        {
            leaving.totals.count(K::account(key), summary.label, summary.weight, change);
        }
    }

    /// Continues to count the range of a move. Returns whether rows are left.
    fn count_leaving(&mut self) -> bool {
        let known = self.parking.leaving.take();
        let (Phase::Sending { transfer, .. } | Phase::Frozen { transfer, .. }) = self.ownership.phase() else {
            return false;
        };
        let mut leaving = Leaving::of(transfer.range, known);
        let has_more = self.count_rows(&mut leaving, ROWS_PER_STEP);
        self.parking.leaving = Some(leaving);
        has_more
    }

    fn count_rows(&self, leaving: &mut Leaving, limit: usize) -> bool {
        let (_, end) = layout::records_of(leaving.range);
        let mut rows = layout::summaries(&self.table, &leaving.next, &end);
        for (hash, key, summary) in rows.by_ref().take(limit) {
            if self.cells.get(hash, key.as_str()).is_none() {
                leaving.totals.count(K::account(key.as_str()), summary.label, summary.weight, 1);
            }
        }
        leaving.next = rows.next().map_or(end.clone(), |(hash, key, _)| layout::record_key(hash, key.as_str()));
        leaving.next != end
    }

    /// Deletes some parked clients that have expired. Returns whether there were any.
    fn forget_parked_clients(&mut self, now: LogTime) -> bool {
        let due = self.cells.parked.has_clients.then(|| Index::Expiries.due(&self.table, now).take(ROWS_PER_STEP));
        let expired: Vec<_> = due.into_iter().flatten().collect();
        for (_, key) in &expired {
            layout::take_clients(&mut self.table, KeyHash::of(key.as_str()), key.as_str());
        }
        !expired.is_empty()
    }
}

impl Leaving {
    /// Continues `known` if it counts this range.
    fn of(range: HashRange, known: Option<Self>) -> Self {
        let new = || Self { range, next: layout::records_of(range).0, totals: ParkedTotals::default() };
        known.filter(|known| known.range == range).unwrap_or_else(new)
    }
}

#[cfg(test)]
mod tests;
