//! Moves idle keys from their cells to the table, which may be on the disk. Such a key is *parked*. A command *wakes*
//! its key, and a query reads it in place (`reading.rs`). A key's clients (`idempotency.rs`) are parked separately.
//!
//! Each replica parks on its own, whenever its node is short of memory. So no command or query may depend on which keys
//! are parked. A move copies the rows of parked keys, so they stay parked at its target.
//!
//! A key that wakes leaves its row in the table, because most such keys are soon parked again. **A row is current only
//! while its key is in no cell.** A purge deletes the outdated rows.

mod reading;
mod layout;

use std::sync::Arc;

use rafted_value::{LogTime, Table};

use self::layout::{Index, Summary};
pub(super) use self::layout::{ParkedRecord, copy_of, is_index, load_found, names, prefetch, with_prefix};
pub(super) use self::reading::{Found, KeyFacts, KeyReader};
use super::archive::Key;
use super::cells::Cells;
use super::keys::{Record, Stored};
use super::moves::Ownership;
use super::tally::ParkedTotals;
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

/// Moves keys between some cells and the table.
pub(super) struct Parker<'a, K> {
    state: &'a mut Parking,
    cells: &'a mut Cells<K>,
    table: &'a mut Table,
}

impl Parking {
    /// `cells` are the shard's own ones, or those that it has received in a move.
    pub(super) fn on<'a, K>(&'a mut self, cells: &'a mut Cells<K>, table: &'a mut Table) -> Parker<'a, K> {
        Parker { state: self, cells, table }
    }

    /// Whether a purge has begun, and has keys left to check.
    pub(super) fn is_scrubbing(&self) -> bool {
        self.scrubbed.is_some()
    }

    /// Returns the totals of the parked keys in a range. This is fast only for the range of a move.
    pub(super) fn totals_in<K: KeyedValue>(&self, cells: &Cells<K>, table: &Table, range: HashRange) -> ParkedTotals {
        let mut leaving = Leaving::of(range, self.leaving.clone());
        leaving.count(cells, table, usize::MAX);
        leaving.totals
    }

    /// Returns how many parked keys of a move's range were counted so far.
    pub(super) fn leaving_keys(&self) -> u64 {
        self.leaving.as_ref().map_or(0, |leaving| leaving.totals.keys)
    }

    /// Makes housekeeping search for strays, after keys were discarded.
    pub(super) fn expect_strays(&mut self) {
        self.has_no_strays = false;
    }

    /// Returns the parked keys outside the shard's range. A target has none, because it deletes them when its move
    /// begins.
    pub(super) fn strays<K: KeyedValue>(
        &self,
        table: &Table,
        ownership: &Ownership,
    ) -> impl Iterator<Item = (KeyHash, Key)> {
        self.range_among_strays::<K>(ownership).into_iter().flat_map(|own| layout::outside(table, own))
    }

    /// Returns the shard's range, if there may be strays outside it.
    fn range_among_strays<K: KeyedValue>(&self, ownership: &Ownership) -> Option<HashRange> {
        ownership.own_range().filter(|_| K::PARKS && !self.has_no_strays && !ownership.is_target())
    }
}

impl<K: KeyedValue> Parker<'_, K> {
    /// Parks keys until at most `goal` bytes could still be freed. Returns `false` if a key cannot be encoded with this
    /// `schema`.
    pub(super) fn park(&mut self, goal: u64, schema: u32) -> bool {
        while self.cells.movable_bytes() > goal {
            let Some(oldest) = self.oldest_of_next_cell() else { return false };
            if oldest
                .iter()
                .any(|key| self.cells.movable_bytes() > goal && self.park_key(key, (schema, false)).is_none())
            {
                return false;
            }
        }
        true
    }

    /// Stores a record that another shard had parked. The key must be in no cell, and have no row.
    pub(super) fn adopt(&mut self, record: &ParkedRecord<'_>) {
        let (hash, key) = (KeyHash::of(record.key), record.key);
        record.insert(self.table, hash);
        self.count((hash, key), &record.summary, 1);
        // The source may run a different program, in which the type parks.
        if !K::PARKS {
            self.wake(hash, key);
            self.erase(hash, key);
        }
    }

    /// Moves a key back to its cell, if it is parked.
    pub(super) fn wake(&mut self, hash: KeyHash, key: &str) {
        if self.cells.parked.keys > 0
            && self.cells.get(hash, key).is_none()
            && let Some((summary, record)) = layout::load_with_summary(self.table, hash, key)
        {
            summary.remove_from_indexes(self.table, (hash, key));
            self.count((hash, key), &summary, -1);
            self.cells.put(Key::new(key), record);
        }
    }

    /// Parks one key in the current version of its type, unless it has work. `is_new` saves a lookup if the key has
    /// just got its first value.
    pub(super) fn park_restored(&mut self, key: &str, is_new: bool) {
        if self.cells.record_of(key).is_none_or(|record| !K::stays_in_memory(&record.value)) {
            self.park_key(&Key::new(key), (K::VERSION, is_new));
        }
    }

    /// Moves the clients of a key back to its cell, if they are parked.
    pub(super) fn wake_clients(&mut self, hash: KeyHash, key: &str) {
        if self.cells.parked.has_clients
            && self.cells.clients_of(key).is_none()
            && let Some(clients) = layout::take_clients(self.table, hash, key)
        {
            self.cells.put_clients(Key::new(key), Arc::new(clients));
        }
    }

    /// Deletes the outdated row of a key that is removed from its cell.
    pub(super) fn erase(&mut self, hash: KeyHash, key: &str) {
        if self.cells.parked.has_rows {
            layout::erase(self.table, hash, key);
        }
    }

    /// Takes one step of housekeeping. Returns whether work is left.
    pub(super) fn keep_house(&mut self, ownership: &Ownership, now: LogTime) -> bool {
        let known = self.state.leaving.take();
        self.state.leaving = ownership.leaving().map(|(range, _)| Leaving::of(range, known));
        let is_counting =
            self.state.leaving.as_mut().is_some_and(|leaving| leaving.count(self.cells, self.table, ROWS_PER_STEP));
        let had_strays = self.delete_strays(ownership, ROWS_PER_STEP);
        let due = self.cells.parked.has_clients.then(|| Index::Expiries.due(self.table, now).take(ROWS_PER_STEP));
        let expired = Vec::from_iter(due.into_iter().flatten());
        for (_, key) in &expired {
            layout::take_clients(self.table, KeyHash::of(key.as_str()), key.as_str());
        }
        is_counting || had_strays || !expired.is_empty()
    }

    /// Takes one step of a purge: deletes the rows that some woken keys have left behind. A purge that
    /// `is_blocked` starts again with its next step.
    pub(super) fn scrub(&mut self, is_blocked: bool) {
        let after = self.state.scrubbed.take();
        if is_blocked || !self.cells.parked.has_rows {
            return;
        }
        for key in self.cells.walk(HashRange::ALL, after.as_ref().map(Key::as_str), SCRUBBED_PER_STEP) {
            let hash = KeyHash::of(key.as_str());
            if let Some(record) = self.cells.get(hash, key.as_str()) {
                layout::erase(self.table, hash, key.as_str());
                if record.stored != Stored::Unknown {
                    let record = Record { stored: Stored::Unknown, ..Record::clone(record) };
                    self.cells.put(key.clone(), Arc::new(record));
                }
            }
            self.state.scrubbed = Some(key);
        }
    }

    /// Subtracts the parked keys of a range that the shard no longer owns. Call this while it still has their cells.
    pub(super) fn drop_range(&mut self, range: HashRange) {
        self.cells.parked.add(&self.state.totals_in(self.cells, self.table, range), -1);
        self.state.leaving = None;
    }

    /// Deletes up to `limit` strays. Returns whether there were any.
    pub(super) fn delete_strays(&mut self, ownership: &Ownership, limit: usize) -> bool {
        let own = self.state.range_among_strays::<K>(ownership);
        let count = own.map_or(0, |own| layout::delete_outside(self.table, own, limit));
        self.state.has_no_strays = count < limit;
        count > 0
    }

    /// Visits a cell, and returns the keys to park.
    fn oldest_of_next_cell(&mut self) -> Option<Vec<Key>> {
        let (lower, cell) = self.cells.next_movable(self.state.hand)?;
        self.state.hand = lower.wrapping_add(1);
        let movable = cell.keys.entries().filter(|(_, record)| record.movable_bytes() > 0);
        let mut by_age: Vec<(u64, &Key)> = movable.map(|(key, record)| (record.version, key)).collect();
        // Clients follow their key. If the key cannot be parked, they count as the oldest.
        let is_alone = |key: &&Key| cell.keys.get(key.as_str()).is_none_or(|record| record.movable_bytes() == 0);
        by_age.extend(cell.requests.clients.entries().map(|(key, _)| key).filter(is_alone).map(|key| (0, key)));
        by_age.sort_unstable_by_key(|(version, _)| *version);
        by_age.truncate(by_age.len().div_ceil(PARKED_SHARE));
        Some(by_age.into_iter().map(|(_, key)| key.clone()).collect())
    }

    fn park_key(&mut self, shared: &Key, how: (u32, bool)) -> Option<()> {
        let (key, hash) = (shared.as_str(), KeyHash::of(shared.as_str()));
        if let Some(record) = self.cells.get(hash, key).filter(|record| record.movable_bytes() > 0) {
            let summary = layout::store(self.table, (hash, key), record, how)?;
            self.count((hash, key), &summary, 1);
            self.cells.remove(key);
        }
        if let Some(clients) = self.cells.clients_of(key) {
            layout::store_clients(self.table, hash, key, clients)?;
            self.cells.parked.has_clients = true;
            self.cells.remove_clients(shared);
        }
        Some(())
    }

    /// Adds a parked key to the totals if `change` is 1, and removes it if `change` is -1.
    fn count(&mut self, (hash, key): (KeyHash, &str), summary: &Summary, change: i32) {
        self.cells.parked.count(K::account(key), summary.label, summary.weight, change);
        if let Some(leaving) = &mut self.state.leaving
            && leaving.range.contains(hash)
            && layout::record_key(hash, key) < leaving.next
        {
            leaving.totals.count(K::account(key), summary.label, summary.weight, change);
        }
    }
}

impl Leaving {
    /// Continues `known` if it counts this range.
    fn of(range: HashRange, known: Option<Self>) -> Self {
        let new = || Self { range, next: layout::records_of(range).0, totals: ParkedTotals::default() };
        known.filter(|known| known.range == range).unwrap_or_else(new)
    }

    /// Counts up to `limit` further rows. Returns whether rows are left.
    fn count<K: KeyedValue>(&mut self, cells: &Cells<K>, table: &Table, limit: usize) -> bool {
        let (_, end) = layout::records_of(self.range);
        let mut rows = layout::summaries(table, &self.next, &end);
        for (hash, key, summary) in rows.by_ref().take(limit) {
            if cells.get(hash, key.as_str()).is_none() {
                self.totals.count(K::account(key.as_str()), summary.label, summary.weight, 1);
            }
        }
        self.next = rows.next().map_or(end.clone(), |(hash, key, _)| layout::record_key(hash, key.as_str()));
        self.next != end
    }
}

#[cfg(test)]
mod tests;
