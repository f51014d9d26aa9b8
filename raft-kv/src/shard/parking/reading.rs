//! Reads a shard's own keys, whether they are in cells or parked. Without parked keys, nothing here reads the table.

use std::sync::Arc;

use itertools::Itertools;
use rafted_value::{Context, LogTime, Table};

use super::layout::{self, Index, KeyWithRow, Summary};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::shard::archive::Key;
use crate::shard::cells::Cells;
use crate::shard::keys::Record;
use crate::shard::moves::Moves;
use crate::shard::requests::{KeyClients, NamedRequests, PageId, RequestCells, SavedKeys};

/// With more parked keys than this, a split assumes that all but the heavy ones are spread evenly.
const MAX_WEIGHED_KEYS: u64 = 4_096;

/// The result of a search in memory. The disk can be read later, when the shard is unlocked.
pub(crate) enum Found<K> {
    Known(Option<Arc<Record<K>>>),
    MaybeParked,
}

impl<K: KeyedValue> Found<K> {
    /// `table` must have been cloned at the moment of the search.
    pub(crate) fn load(&self, table: &Table, key: &str) -> Option<Arc<Record<K>>> {
        match self {
            Self::Known(record) => record.clone(),
            Self::MaybeParked => layout::load(table, KeyHash::of(key), key),
        }
    }
}

/// The facts about a key that need no decoded value.
pub(crate) struct KeyFacts {
    pub(crate) version: u64,
    pub(crate) generation: u64,
    pub(crate) deadline: Option<LogTime>,
    /// The result of `KeyedValue::stays_in_memory`.
    pub(crate) has_work: bool,
}

/// The keys of a shard or of a checkpoint.
pub(crate) struct KeyReader<'a, K> {
    pub(crate) cells: &'a Cells<K>,
    pub(crate) table: &'a Table,
    /// The cells and the table may have keys outside the range that the shard serves.
    pub(in crate::shard) moves: &'a Moves,
}

impl<K: KeyedValue> SavedKeys for KeyReader<'_, K> {
    fn table(&self) -> &Table {
        self.table
    }

    fn keys_with_clients(&self, range: HashRange) -> impl Iterator<Item = (KeyHash, Key)> {
        let in_cells = self.cells.cells_of(range).flat_map(|(_, cell)| {
            cell.requests.clients.entries().map(|(key, _)| (KeyHash::of(key.as_str()), key.clone())).sorted()
        });
        in_cells
            .merge(self.cells.parked.has_clients.then(|| layout::with_clients(self.table, range)).into_iter().flatten())
    }

    fn clients(&self, key: &str) -> Option<Arc<KeyClients>> {
        self.cells.clients_of(key).cloned().or_else(|| self.parked_clients(key))
    }

    fn receipt_pages(&self, range: HashRange, from: Option<PageId>) -> impl Iterator<Item = (&PageId, &Arc<[u8]>)> {
        self.cells.receipt_pages(range, from)
    }
}

impl<'t, K: KeyedValue> KeyReader<'t, K> {
    pub(crate) fn find(&self, key: &str) -> Found<K> {
        match self.cells.record_of(key) {
            None if self.has_parked() => Found::MaybeParked,
            record => Found::Known(record.cloned()),
        }
    }

    /// Like [`Self::find`], but ignores parked keys outside the shard's range. A move is still copying or deleting
    /// their rows, so the rows may not match the value.
    pub(crate) fn find_own(&self, key: &str) -> Found<K> {
        let is_own = || self.moves.ownership().own_range().is_some_and(|own| own.contains(KeyHash::of(key)));
        match self.find(key) {
            Found::MaybeParked if !is_own() => Found::Known(None),
            found => found,
        }
    }

    pub(crate) fn record(&self, key: &str) -> Option<Arc<Record<K>>> {
        self.find(key).load(self.table, key)
    }

    /// Returns the record of a key, unless it has expired by the time that a query sees.
    pub(crate) fn live_record(&self, context: &Context<'_>, key: &str) -> Option<Arc<Record<K>>> {
        self.record(key).filter(|record| !record.has_expired(|| K::REMOTE_QUERIES.time(context)))
    }

    /// Returns the version and the deadline of a key, without decoding a parked value.
    pub(crate) fn version_and_deadline(&self, key: &str) -> Option<(u64, Option<LogTime>)> {
        match self.find(key) {
            Found::Known(record) => record.map(|record| (record.version, record.value.deadline())),
            Found::MaybeParked => self.summary(key).map(|summary| (summary.version, summary.deadline)),
        }
    }

    /// Returns the version of a key, unless it has expired by `now`.
    pub(crate) fn live_version(&self, key: &str, now: LogTime) -> Option<u64> {
        let (version, deadline) = self.version_and_deadline(key)?;
        (K::EXPIRY.is_none() || deadline.is_none_or(|deadline| deadline > now)).then_some(version)
    }

    /// Returns the records in the key's cell, as they would be after its clients woke.
    pub(crate) fn requests_in_cell(&self, key: &str) -> NamedRequests {
        let mut requests = self.cells.requests(KeyHash::of(key)).cloned().unwrap_or_default();
        if let Some(clients) = self.parked_clients(key) {
            requests.clients.replace(Key::new(key), clients);
        }
        requests
    }

    /// Whether all parked clients of some key have expired.
    pub(crate) fn has_expired_clients(&self, now: LogTime) -> bool {
        self.cells.parked.has_clients && Index::Expiries.due(self.table, now).next().is_some()
    }

    /// Like `Cells::walk`.
    pub(crate) fn walk(&self, range: HashRange, after: Option<&str>, limit: usize) -> Vec<Key> {
        if !self.has_parked() && !self.cells.parked.has_clients {
            return self.cells.walk(range, after, limit);
        }
        self.walk_rows(range, after, limit).map(|((_, key), _)| key).collect()
    }

    /// Like [`Self::walk`]. A parked key without clients comes with its row.
    pub(crate) fn walk_rows(
        &self,
        range: HashRange,
        after: Option<&str>,
        limit: usize,
    ) -> impl Iterator<Item = KeyWithRow> + use<'t, K> {
        merge_with_cells(layout::walk(self.table, range, after), self.cells.walk(range, after, limit), limit)
    }

    /// Like [`Self::walk_rows`], but may leave out keys without a value. So each parked key comes with its row.
    pub(crate) fn walk_records(
        &self,
        range: HashRange,
        after: Option<&str>,
        limit: usize,
    ) -> impl Iterator<Item = KeyWithRow> + use<'t, K> {
        let parked = self.has_parked().then(|| layout::walk_space(self.table, layout::RECORDS, range, after));
        merge_with_cells(parked.into_iter().flatten(), self.cells.walk(range, after, limit), limit)
    }

    /// Returns the record of a key that a walk has found.
    pub(crate) fn record_in(&self, ((hash, key), row): &KeyWithRow) -> Option<Arc<Record<K>>> {
        let Some(row) = row else { return self.record(key.as_str()) };
        layout::read_record(self.table, *hash, key.as_str(), row).map(|(_, record)| record)
    }

    /// Describes a key that a walk has found.
    pub(crate) fn facts(&self, ((_, key), row): &KeyWithRow) -> Option<KeyFacts> {
        let summary = match row {
            Some(row) => Summary::read(self.table, row)?,
            None => match self.find(key.as_str()) {
                Found::MaybeParked => self.summary(key.as_str())?,
                Found::Known(record) => {
                    let record = record?;
                    let (version, generation) = (record.version, record.label().generation);
                    let has_work = K::stays_in_memory(&record.value);
                    return Some(KeyFacts { version, generation, deadline: record.value.deadline(), has_work });
                }
            },
        };
        let Summary { version, deadline, label, has_work, .. } = summary;
        Some(KeyFacts { version, generation: label.generation, deadline, has_work })
    }

    /// Like `Cells::list`.
    pub(crate) fn sorted_keys<'a>(
        &'a self,
        range: HashRange,
        prefix: &'a str,
        after: Option<&'a str>,
        now: Option<LogTime>,
    ) -> impl Iterator<Item = Key> + use<'a, 't, K> {
        let has_due = |now| self.cells.has_due(now) || self.parked_due(now, range).next().is_some();
        let expired_by = now.filter(|now| K::EXPIRY.is_some() && has_due(*now));
        let is_live = move |key: &Key| expired_by.is_none_or(|now| self.live_version(key.as_str(), now).is_some());
        self.cells
            .list(range, prefix, after, now)
            .cloned()
            .merge(self.parked_names(range, prefix, after).filter(is_live))
            .dedup()
    }

    /// Returns the keys of the range whose timeouts are due at `now`, the earliest first.
    pub(crate) fn due_keys(&self, now: LogTime, range: HashRange) -> impl Iterator<Item = Key> {
        self.cells.due(now, range).cloned().merge(self.parked_due(now, range)).map(|(_, key)| key)
    }

    /// Returns the parked keys of one generation that begin with `prefix` and come after `after`, in order.
    pub(crate) fn parked_keys(self, prefix: &str, generation: u64, after: Option<&str>) -> impl Iterator<Item = Key> {
        let names = self.moves.ownership().own_range().map(|range| self.parked_names(range, prefix, after));
        names.into_iter().flatten().filter(move |key| {
            self.cells.record_of(key.as_str()).is_none()
                && self.summary(key.as_str()).is_some_and(|found| found.label.generation == generation)
        })
    }

    pub(crate) fn parked_with_work(&self, after: Option<&str>, limit: usize) -> Vec<String> {
        let Some(range) = self.moves.ownership().served().filter(|_| self.has_parked()) else { return Vec::new() };
        layout::working(self.table, range, after).take(limit).map(|key| key.as_str().to_owned()).collect()
    }

    /// Returns where the parked keys are, as `(hash, keys, bytes)`, sorted by hash.
    pub(crate) fn parked_weights(&self, range: HashRange) -> Vec<(KeyHash, u64, u64)> {
        let (keys, bytes) = (self.cells.parked.keys, self.cells.parked.bytes);
        if keys > MAX_WEIGHED_KEYS {
            let heavy = layout::heavy(self.table, range).take(MAX_WEIGHED_KEYS as usize);
            let heavy = heavy.filter(|(hash, key)| self.cells.get(*hash, key.as_str()).is_none());
            let mut weights: Vec<_> =
                heavy.filter_map(|(hash, key)| Some((hash, 1, self.summary(key.as_str())?.weight))).collect();
            let keys = keys - weights.len() as u64;
            let bytes = weights.iter().fold(bytes, |left, (.., weight)| left.saturating_sub(*weight));
            let (lower, width) = (range.lower().0, u64::from(range.upper().0 - range.lower().0));
            let part = |whole: u64, at: u64| (u128::from(whole) * u128::from(at) / u128::from(MAX_WEIGHED_KEYS)) as u64;
            let share = |whole, at| part(whole, at + 1) - part(whole, at);
            let point = |at| (KeyHash(lower + part(width, at) as u32), share(keys, at), share(bytes, at));
            weights.extend((0..MAX_WEIGHED_KEYS).map(point));
            weights.sort_unstable();
            return weights;
        }
        let (start, end) = layout::records_of(range);
        let rows = layout::summaries(self.table, &start, &end);
        let parked = rows.filter(|(hash, key, _)| self.cells.get(*hash, key.as_str()).is_none());
        parked.take(keys as usize).map(|(hash, _, summary)| (hash, 1, summary.weight)).collect()
    }

    pub(crate) fn has_parked(&self) -> bool {
        K::PARKS && self.cells.parked.keys > 0
    }

    fn summary(&self, key: &str) -> Option<Summary> {
        Summary::find(self.table, KeyHash::of(key), key)
    }

    fn parked_clients(&self, key: &str) -> Option<Arc<KeyClients>> {
        self.cells.parked.has_clients.then(|| layout::load_clients(self.table, KeyHash::of(key), key))?.map(Arc::new)
    }

    /// Returns the keys that have a row. Some of them may have woken.
    fn parked_names(
        &self,
        range: HashRange,
        prefix: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = Key> + use<'t, K> {
        let names = self.has_parked().then(|| layout::names(self.table, prefix, after));
        names.into_iter().flatten().filter(move |key| range.contains(KeyHash::of(key.as_str())))
    }

    fn parked_due(&self, now: LogTime, range: HashRange) -> impl Iterator<Item = (LogTime, Key)> {
        let due = self.has_parked().then(|| Index::Deadlines.due(self.table, now));
        due.into_iter().flatten().filter(move |(_, key)| range.contains(KeyHash::of(key.as_str())))
    }
}

fn merge_with_cells(
    parked: impl Iterator<Item = KeyWithRow>,
    in_cells: Vec<Key>,
    limit: usize,
) -> impl Iterator<Item = KeyWithRow> {
    let in_cells = in_cells.into_iter().map(|key| -> KeyWithRow { ((KeyHash::of(key.as_str()), key), None) });
    // `None` sorts first, so it replaces the outdated row of a key that has woken.
    in_cells.merge(parked).dedup_by(|one, other| one.0 == other.0).take(limit)
}
