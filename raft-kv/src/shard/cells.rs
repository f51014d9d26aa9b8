//! Stores the keys of a shard in *cells*. Each cell holds the keys whose hashes lie between its own first hash and the
//! first hash of the next cell. When a hash range moves to another shard, it is added or removed as a sequence of whole
//! cells, instead of key by key. Each cell counts its size and load, which shows where the shard is large or busy.
//!
//! A caller can give a request an id, so that the request runs only once. Such a request is a *named request*. For each
//! key, the cell records which named requests have run. There are two kinds of ids. The first is a client's name with a
//! serial number (`idempotency.rs`). The records of these requests are grouped by client, so the code calls them the
//! key's *clients*. The second kind is a name without a number. Such a request gets a compact record, called a
//! *receipt* (`receipts.rs`).
//!
//! A cell that has grown too large is divided at its median hash, and an empty cell is removed. Parked keys are in
//! no cell (`parking.rs`), so the cells of two replicas may differ. Within a cell, keys are sorted by name, so a
//! listing only has to merge the sorted cells.

mod cell;

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use itertools::Itertools;
use rafted_value::LogTime;

use super::archive::Key;
use super::heap_size::{MAX_SMALL_BYTES, MEASURED_BYTES_PER_TICK, OutdatedSizes};
use super::keys::{Keys, Record, Sizes};
use super::load::RecentLoad;
use super::requests::{KEPT_FOR, KeyClients, NamedRequests, PageId, RequestCells, has_expired};
use super::tally::{Batches, ParkedTotals};
use super::time_index::update_index;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::{KeyedValue, Next};

/// A cell with more entries than this is divided. A key has up to three entries: its value, its clients and its
/// receipts.
pub(crate) const MAX_CELL_ENTRIES: usize = 1_024;

/// The number of cells that one `Step::Sweep` frees. They hold some tens of thousands of keys.
pub(super) const SWEPT_AT_ONCE: u64 = 32;

/// The keys of a hash range.
#[derive(Debug, Clone)]
pub(crate) struct Cells<K> {
    /// The cells, by first hash. No cell is empty.
    cells: OrdMap<u32, Arc<Cell<K>>>,
    /// The earliest deadline of each cell.
    deadlines: OrdSet<(LogTime, u32)>,
    /// For each cell, the oldest timestamp among its records of named requests. That record expires first.
    idle: OrdSet<(LogTime, u32)>,
    keys: u64,
    sizes: Sizes,
    /// The memory for the records of named requests.
    request_bytes: u64,
    pub(super) batches: Batches,
    pub(super) parked: ParkedTotals,
    pub(super) outdated: OutdatedSizes,
}

/// The keys of one cell.
#[derive(Debug, Clone)]
pub(crate) struct Cell<K> {
    pub(super) keys: Keys<K>,
    pub(super) requests: NamedRequests,
    recent_load: RecentLoad,
}

/// The size and load of a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CellStats {
    /// The first hash of the cell.
    pub lower: KeyHash,
    /// The number of keys.
    pub keys: u64,
    /// The size of the keys and values in bytes.
    pub bytes: u64,
    /// The recent load of commands and queries.
    pub load: u64,
    /// The cell's *hot hash*, if any, with an estimate of that hash's load. A hash is hot if it dominates the cell's
    /// load.
    pub hot: Option<(KeyHash, u64)>,
}

/// The size or load that one hash contributes to its cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Weight {
    pub(crate) hash: KeyHash,
    pub(crate) weight: u64,
    /// Whether a key with a value has this hash.
    pub(crate) is_key: bool,
}

/// The quantity that a split balances between the two halves of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Measure {
    Load,
    Bytes,
    Keys,
}

impl Measure {
    /// Returns this measure of a cell.
    pub(crate) fn of(self, cell: &CellStats) -> u64 {
        match self {
            Self::Load => cell.load,
            Self::Bytes => cell.bytes,
            Self::Keys => cell.keys,
        }
    }
}

impl<K: KeyedValue> Cells<K> {
    /// Returns the stored record of a key.
    pub(crate) fn get(&self, hash: KeyHash, key: &str) -> Option<&Arc<Record<K>>> {
        self.cell(hash)?.keys.get(key)
    }

    /// Adds the load of a query to the cell of `hash`. If no cell covers `hash`, the load is ignored. A cell's load is
    /// used to choose where to split the shard, and a range without a cell has no keys to split.
    pub(crate) fn add_load(&self, hash: KeyHash, load: u32, now: LogTime) {
        if let Some(cell) = self.cell(hash) {
            cell.recent_load.add(hash, load, now);
        }
    }

    /// Passes a key's record to `run`, and stores the next value. `run` returns `(next value, (load, result))`, and
    /// this method returns `result`. The user's code may panic. It runs before anything changes, so a panic leaves the
    /// cells as they were.
    pub(crate) fn update<T>(
        &mut self,
        hash: KeyHash,
        key: &str,
        (version, now): (u64, LogTime),
        run: impl FnOnce(Option<&Record<K>>) -> (Next<K>, (u32, T)),
    ) -> T {
        let (mut before, mut after) = Default::default();
        let (mut was_large, mut is_set, mut is_removed) = (false, false, false);
        let result = self.change(hash, |cell| {
            let (load, result) = cell.keys.update(key, version, |record| {
                let (next, result) = run(record);
                was_large = record.is_some_and(|record| record.heap.is_large());
                (is_set, is_removed) = (matches!(next, Next::Set(_)), matches!(next, Next::Remove));
                if let Next::Set(value) = &next {
                    (before, after) = (record.map(Record::label).unwrap_or_default(), K::label(value));
                }
                (next, result)
            });
            cell.recent_load.add(hash, load, now);
            result
        });
        self.batches.record(before, after, || K::account(key));
        if was_large && is_set {
            self.outdated.insert(key);
        } else if was_large && is_removed {
            self.outdated.remove(key);
        }
        result
    }

    /// Measures some of the values whose sizes are outdated.
    pub(super) fn measure_outdated(&mut self) {
        let mut bytes = 0;
        while bytes < MEASURED_BYTES_PER_TICK
            && let Some(key) = self.outdated.take()
        {
            let (key, hash) = (key.as_str(), KeyHash::of(key.as_str()));
            // The key may have moved to another shard.
            let is_here = self.get(hash, key).is_some();
            let size = if is_here { self.change(hash, |cell| cell.keys.measure(key)) } else { 0 };
            bytes += size.max(MAX_SMALL_BYTES);
        }
    }

    /// Returns the *pages* (small arrays) of receipts in the range, in order. If `from` is given, begins with the page
    /// that covers this position.
    pub(super) fn receipt_pages(
        &self,
        range: HashRange,
        from: Option<PageId>,
    ) -> impl Iterator<Item = (&PageId, &Arc<[u8]>)> {
        let left = from.as_ref().map_or(Some(range), |from| HashRange::new(from.hash(), range.upper()));
        let cells = left.into_iter().flat_map(|left| self.overlapping(left));
        cells
            .flat_map(move |cell| cell.requests.receipts.pages(from.as_ref()))
            .filter(move |(id, _)| range.contains(id.hash()))
    }

    /// Inserts the record of a key, as copied from another shard.
    pub(crate) fn put(&mut self, key: Key, record: Arc<Record<K>>) {
        self.change(KeyHash::of(key.as_str()), |cell| cell.keys.put(key, record));
    }

    /// Inserts the clients of a key, as copied from another shard.
    pub(crate) fn put_clients(&mut self, key: Key, clients: Arc<KeyClients>) {
        self.change(KeyHash::of(key.as_str()), |cell| cell.requests.clients.replace(key, clients));
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.change(KeyHash::of(key), |cell| cell.keys.remove(key));
    }

    pub(crate) fn remove_clients(&mut self, key: &Key) {
        self.change(KeyHash::of(key.as_str()), |cell| drop(cell.requests.clients.take(key)));
    }

    /// Whether any stored record of a named request has expired by the time `now`.
    pub(crate) fn has_expired_requests(&self, now: LogTime) -> bool {
        self.idle.get_min().is_some_and(|(since, _)| has_expired(*since, now))
    }

    /// Forgets expired records of named requests. Handles at most `limit` keys, and at most `limit` pages of receipts.
    pub(crate) fn forget_idle(&mut self, now: LogTime, limit: usize) {
        for _ in 0..limit {
            let Some(&(since, lower)) = self.idle.get_min() else { return };
            if !has_expired(since, now) {
                return;
            }
            self.change(KeyHash(lower), |cell| cell.requests.forget_idle(now));
        }
    }

    /// Returns the number of keys and bytes, including the parked keys.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (self.keys + self.parked.keys, self.sizes.data.saturating_add(self.parked.bytes))
    }

    /// Estimates the memory that the keys and their named requests need, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.sizes.memory.saturating_add(self.request_bytes)
    }

    /// Estimates the memory that parking could free.
    pub(crate) fn movable_bytes(&self) -> u64 {
        self.sizes.movable
    }

    /// Returns the first cell from `hash` on that has something to park. The search wraps around.
    pub(crate) fn next_movable(&self, hash: u32) -> Option<(u32, &Cell<K>)> {
        let mut cells = self.cells.range(hash..).chain(&self.cells).map(|(lower, cell)| (*lower, &**cell));
        cells.find(|(_, cell)| cell.summary().sizes.movable > 0)
    }

    /// Returns the part of [`Self::memory_bytes`] that the records of named requests need.
    pub(crate) fn request_bytes(&self) -> u64 {
        self.request_bytes
    }

    /// Returns the time at which the first record of a named request expires.
    pub(crate) fn first_request_expiry(&self) -> Option<LogTime> {
        self.idle.get_min().map(|(since, _)| since.saturating_add(KEPT_FOR))
    }

    /// Counts the keys in the range by *account*, a label that is derived from the key (`KeyedValue::account`).
    pub(crate) fn accounts(&self, range: HashRange) -> BTreeMap<String, u64> {
        let mut sum: BTreeMap<String, u64> = BTreeMap::new();
        let mut add = |account: &str, count| match sum.get_mut(account) {
            Some(found) => *found += count,
            None => drop(sum.insert(account.to_owned(), count)),
        };
        for (cell, is_whole) in self.overlapping_flagged(range) {
            if is_whole {
                cell.keys.tally.accounts().for_each(|(account, count)| add(account, count));
                continue;
            }
            let keys = cell.keys.entries().map(|(key, _)| key.as_str());
            let within = keys.filter(|key| range.contains(KeyHash::of(key)));
            within.filter_map(K::account).for_each(|account| add(account, 1));
        }
        sum
    }

    /// Returns the number of keys in the range.
    pub(crate) fn count_in(&self, range: HashRange) -> u64 {
        let within = |cell: &Cell<K>| {
            let keys = cell.keys.entries().filter(|(key, _)| range.contains(KeyHash::of(key.as_str())));
            keys.count() as u64
        };
        let cells = self.overlapping_flagged(range);
        cells.map(|(cell, is_whole)| if is_whole { cell.keys.len() } else { within(cell) }).sum()
    }

    /// Returns the keys of the range that come after `after` and begin with `prefix`, in order. If `now` is given,
    /// leaves out the keys that have expired by then.
    pub(crate) fn list<'a>(
        &'a self,
        range: HashRange,
        prefix: &'a str,
        after: Option<&'a str>,
        now: Option<LogTime>,
    ) -> impl Iterator<Item = &'a Key> + use<'a, K> {
        let listed = move |(key, record): (&'a Key, &Arc<Record<K>>)| {
            now.is_none_or(|now| !record.has_expired(|| now)).then_some(key)
        };
        let keys =
            self.overlapping(range).map(move |cell| cell.keys.records(prefix, after).filter_map(listed)).kmerge();
        keys.filter(move |key| range.contains(KeyHash::of(key.as_str())))
    }

    /// Returns the keys of the range with their values, in order.
    pub(crate) fn iter(&self, range: HashRange) -> impl Iterator<Item = (&str, &K)> {
        let entries =
            self.overlapping(range).map(|cell| cell.keys.entries()).kmerge_by(|(one, _), (other, _)| one < other);
        let within = entries.filter(move |(key, _)| range.contains(KeyHash::of(key.as_str())));
        within.map(|(key, record)| (key.as_str(), &record.value))
    }

    /// Whether the timeout of any key is due at `now`.
    pub(crate) fn has_due(&self, now: LogTime) -> bool {
        self.deadlines.get_min().is_some_and(|(at, _)| *at <= now)
    }

    /// Returns the keys of the range whose timeouts are due at `now`, the earliest first.
    pub(crate) fn due(&self, now: LogTime, range: HashRange) -> impl Iterator<Item = &(LogTime, Key)> {
        let cells = self.deadlines.iter().take_while(move |(at, _)| *at <= now).map(|(_, lower)| *lower);
        let cells = cells.filter_map(|lower| self.cells.get(&lower));
        let due = cells.map(move |cell| cell.keys.due(now)).kmerge();
        due.filter(move |(_, key)| range.contains(KeyHash::of(key.as_str())))
    }

    /// Returns the keys in the range that need background work by the leader (`KeyedValue::has_work`).
    pub(crate) fn working(&self, range: HashRange) -> impl Iterator<Item = &Key> {
        let keys = self.overlapping(range).flat_map(|cell| cell.keys.working());
        keys.filter(move |key| range.contains(KeyHash::of(key.as_str())))
    }

    /// Divides the cell that contains `at`, so that `at` becomes a cell boundary.
    pub(crate) fn cut(&mut self, at: KeyHash) {
        let Some((&lower, cell)) = self.cells.get_prev(&at.0) else { return };
        if lower == at.0 {
            return;
        }
        let (below, above) = cell.divide(at);
        self.remove_cell(lower);
        self.insert_cell(lower, below);
        self.insert_cell(at.0, above);
    }

    /// Removes the cells of the range, and returns them.
    pub(crate) fn take_range(&mut self, range: HashRange) -> Self {
        self.cut_around(range);
        // The batches include keys that are leaving.
        self.batches = Batches::default();
        let mut taken = Self::default();
        let lowers: Vec<u32> = self.cells.range(range.lower().0..=range.upper().0).map(|(lower, _)| *lower).collect();
        for lower in lowers {
            if let Some(cell) = self.remove_cell(lower) {
                taken.insert_cell(lower, Arc::unwrap_or_clone(cell));
            }
        }
        taken
    }

    /// Adds `cells`, which hold the keys of `range`. This shard must not have any keys in that range yet.
    pub(crate) fn add(&mut self, range: HashRange, mut cells: Self) {
        self.cut_around(range);
        cells.cut(range.lower());
        self.parked.add(&cells.parked, 1);
        for (lower, cell) in cells.cells {
            self.insert_cell(lower, Arc::unwrap_or_clone(cell));
        }
    }

    /// Returns the number of cells.
    pub(crate) fn count(&self) -> u64 {
        self.cells.len() as u64
    }

    /// Drops up to `limit` cells, and returns how many were dropped.
    pub(crate) fn drop_cells(&mut self, limit: u64) -> u64 {
        for dropped in 0..limit {
            let Some(lower) = self.cells.get_min().map(|(lower, _)| *lower) else { return dropped };
            self.remove_cell(lower);
        }
        limit
    }

    /// Returns up to `limit` keys that have a value or clients, sorted by hash and then by name. Starts after the key
    /// `after`.
    pub(crate) fn walk(&self, range: HashRange, after: Option<&str>, limit: usize) -> Vec<Key> {
        let from = after.map_or(range.lower(), KeyHash::of);
        let Some(left) = HashRange::new(from, range.upper()) else { return Vec::new() };
        let mut found: Vec<(KeyHash, Key)> = Vec::new();
        for cell in self.overlapping(left) {
            let start = found.len();
            let keys = cell.keys.entries().map(|(key, _)| key);
            let clients =
                cell.requests.clients.entries().map(|(key, _)| key).filter(|key| cell.keys.get(key.as_str()).is_none());
            let hashed = keys.chain(clients).map(|key| (KeyHash::of(key.as_str()), key));
            let is_after = |hash: KeyHash, key: &Key| after.is_none_or(|after| (hash, key.as_str()) > (from, after));
            let wanted = hashed.filter(|&(hash, key)| left.contains(hash) && is_after(hash, key));
            found.extend(wanted.map(|(hash, key)| (hash, key.clone())));
            found[start..].sort_unstable();
            if found.len() >= limit {
                break;
            }
        }
        found.truncate(limit);
        found.into_iter().map(|(_, key)| key).collect()
    }

    /// Like [`Self::get`], but computes the key's hash.
    pub(crate) fn record_of(&self, key: &str) -> Option<&Arc<Record<K>>> {
        self.get(KeyHash::of(key), key)
    }

    /// Returns the stored clients of a key.
    pub(crate) fn clients_of(&self, key: &str) -> Option<&Arc<KeyClients>> {
        self.cell(KeyHash::of(key))?.requests.clients.get(key)
    }

    /// Returns the cells with their first hashes.
    pub(crate) fn cells(&self) -> impl Iterator<Item = (u32, &Cell<K>)> {
        self.cells.iter().map(|(lower, cell)| (*lower, &**cell))
    }

    /// Returns the cells that may hold keys of the range, with their first hashes.
    pub(crate) fn cells_of(&self, range: HashRange) -> impl Iterator<Item = (KeyHash, &Arc<Cell<K>>)> {
        self.cells.range(self.first_cell_of(range)..=range.upper().0).map(|(lower, cell)| (KeyHash(*lower), cell))
    }

    /// Returns the size or load at each hash of the cell that begins with `lower`. For `Measure::Load`, the cell's hot
    /// hash is included even if no key has that hash.
    pub(crate) fn weights(&self, lower: KeyHash, measure: Measure, now: LogTime) -> Vec<Weight> {
        self.cells.get(&lower.0).map(|cell| cell.weights(measure, now)).unwrap_or_default()
    }

    /// Returns the size and load of each cell.
    pub(crate) fn stats(&self, now: LogTime) -> Vec<CellStats> {
        let stats = |(lower, cell): (u32, &Cell<K>)| CellStats {
            lower: KeyHash(lower),
            keys: cell.keys.len(),
            bytes: cell.keys.sizes.data,
            load: cell.recent_load.load(now),
            hot: cell.recent_load.hot(now),
        };
        self.cells().map(stats).collect()
    }

    /// Calls `restore` to add a piece of a snapshot to the cell that begins at `lower`.
    pub(super) fn restore(&mut self, lower: u32, restore: impl FnOnce(&mut Cell<K>)) {
        let mut cell = self.remove_cell(lower).map(Arc::unwrap_or_clone).unwrap_or_default();
        restore(&mut cell);
        self.insert_cell(lower, cell);
    }

    /// Prepares the addition or removal of a range: puts a cell boundary at each end.
    fn cut_around(&mut self, range: HashRange) {
        self.cut(range.lower());
        if let Some(next) = range.upper().0.checked_add(1) {
            self.cut(KeyHash(next));
        }
    }

    /// Returns the cells that may hold keys of the range.
    fn overlapping(&self, range: HashRange) -> impl Iterator<Item = &Cell<K>> + use<'_, K> {
        self.cells.range(self.first_cell_of(range)..=range.upper().0).map(|(_, cell)| &**cell)
    }

    /// Like [`Self::overlapping`], but each cell comes with a flag that is `true` if all its keys are certain to lie in
    /// the range.
    fn overlapping_flagged(&self, range: HashRange) -> impl Iterator<Item = (&Cell<K>, bool)> + use<'_, K> {
        let (first, last) = (range.lower().0, range.upper().0);
        let mut cells = self.cells.range(self.first_cell_of(range)..=last).peekable();
        std::iter::from_fn(move || {
            let (lower, cell) = cells.next()?;
            Some((&**cell, *lower >= first && (cells.peek().is_some() || last == u32::MAX)))
        })
    }

    fn first_cell_of(&self, range: HashRange) -> u32 {
        let lower = range.lower().0;
        self.cells.get_prev(&lower).map_or(lower, |(first, _)| *first)
    }

    fn cell(&self, hash: KeyHash) -> Option<&Cell<K>> {
        self.cells.get_prev(&hash.0).map(|(_, cell)| &**cell)
    }

    /// Runs `change` on the cell of `hash`, and then updates the totals and indexes.
    fn change<T>(&mut self, hash: KeyHash, change: impl FnOnce(&mut Cell<K>) -> T) -> T {
        let lower = self.cells.get_prev(&hash.0).map_or(0, |(lower, _)| *lower);
        let mut new = None;
        let cell = match self.cells.get_mut(&lower) {
            Some(cell) => Arc::make_mut(cell),
            None => new.insert(Cell::default()),
        };
        let before = cell.summary();
        let result = change(cell);
        let after = cell.summary();
        let entries = cell.entries();
        if let Some(cell) = new {
            self.cells.insert(lower, Arc::new(cell));
        }
        self.update_totals(lower, before, after);
        if entries == 0 {
            self.cells.remove(&lower);
        } else if entries > MAX_CELL_ENTRIES
            // A cell cannot be divided if all its keys have the same hash. Trying again at every change would waste
            // time, so try when the cell first exceeds `MAX_CELL_ENTRIES`, and then only every `DIVISION_CHECKED_EVERY`
            // entries.
            && entries % DIVISION_CHECKED_EVERY == 1
            && let Some(at) = self.cells.get(&lower).and_then(|cell| cell.middle())
        {
            self.cut(at);
        }
        result
    }

    fn remove_cell(&mut self, lower: u32) -> Option<Arc<Cell<K>>> {
        let cell = self.cells.remove(&lower)?;
        self.update_totals(lower, cell.summary(), CellSummary::default());
        Some(cell)
    }

    fn insert_cell(&mut self, lower: u32, cell: Cell<K>) {
        if cell.entries() == 0 {
            return;
        }
        self.update_totals(lower, CellSummary::default(), cell.summary());
        self.cells.insert(lower, Arc::new(cell));
    }

    /// Updates the totals and indexes after a cell has changed.
    fn update_totals(&mut self, lower: u32, before: CellSummary, after: CellSummary) {
        self.keys = self.keys - before.keys + after.keys;
        self.sizes.replace(before.sizes, after.sizes);
        self.request_bytes = self.request_bytes - before.request_bytes + after.request_bytes;
        update_index(&mut self.deadlines, &lower, before.deadline, after.deadline);
        update_index(&mut self.idle, &lower, before.idle, after.idle);
    }
}

impl<K: KeyedValue> RequestCells for Cells<K> {
    fn requests(&self, hash: KeyHash) -> Option<&NamedRequests> {
        self.cell(hash).map(|cell| &cell.requests)
    }

    fn change_requests<T>(&mut self, hash: KeyHash, change: impl FnOnce(&mut NamedRequests) -> T) -> T {
        self.change(hash, |cell| change(&mut cell.requests))
    }
}

const DIVISION_CHECKED_EVERY: usize = 64;

/// A cell's contribution to the totals and indexes of `Cells`.
#[derive(Default)]
struct CellSummary {
    keys: u64,
    sizes: Sizes,
    request_bytes: u64,
    deadline: Option<LogTime>,
    idle: Option<LogTime>,
}

impl<K> Default for Cells<K> {
    fn default() -> Self {
        Self {
            cells: OrdMap::new(),
            deadlines: OrdSet::new(),
            idle: OrdSet::new(),
            keys: 0,
            sizes: Sizes::default(),
            parked: ParkedTotals::default(),
            outdated: OutdatedSizes::default(),
            request_bytes: 0,
            batches: Batches::default(),
        }
    }
}

impl<K> Default for Cell<K> {
    fn default() -> Self {
        Self { keys: Keys::default(), requests: NamedRequests::default(), recent_load: RecentLoad::default() }
    }
}
