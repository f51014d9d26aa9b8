//! The rows of parked keys. Unlike the rows in `rows/layout.rs`, they differ between replicas. Numbers are big-endian.
//!
//! ```text
//!   records:    128 | hash | key      -->  summary | the record, unless it is large
//!   deadlines:  129 | time | key
//!   clients:    130 | hash | key      -->  the key's clients
//!   expiries:   131 | time | key           when the last of these clients has expired
//!   names:      132 | key                  for lists, which are sorted by name
//!   large:      133 | hash | key      -->  the record, so that scans of summaries need not read it
//!   heavy:      134 | hash | key           keys that are or were so heavy that a split must know them
//!   working:    135 | hash | key           keys for which the leader has work
//!
//!   summary:    version | weight | deadline + 1, or 0 | generation | size u32, flags u16, schema u16
//!   flags:      1 if the key is active, 2 if it has work
//! ```

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use rafted_value::{LogTime, Table, decode, encode};

use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::{KeyedValue, Label, OlderForm, OlderForms};
use crate::rows::layout::{after_prefix, hash_of};
use crate::shard::archive::Key;
use crate::shard::keys::{Record, Stored};
use crate::shard::requests::KeyClients;
use crate::shard::version::declared;

pub(super) const RECORDS: u8 = 128;
const CLIENTS: u8 = 130;
const NAMES: u8 = 132;
const LARGE: u8 = 133;
const HEAVY: u8 = 134;
const WORKING: u8 = 135;

/// A key is heavy if it has at least this size, including its rows.
const MIN_HEAVY_BYTES: u64 = 4 << 20;

const SUMMARY_BYTES: usize = 40;
/// The length of a space and a hash.
const HASH_END: usize = 5;

/// A larger record has a row of its own.
const MAX_SMALL_BYTES: usize = 1 << 10;

/// [`with_prefix`] reads about this many records at most, and up to [`NAMES_PER_MISS`] names for each of them.
pub(super) const MAX_SCANNED_ROWS: usize = 16_384;
const NAMES_PER_MISS: usize = 4;

/// How far a poll of an index reads ahead. Polls within this time then need no disk. Reading further would cross the
/// deleted entries of all keys that have woken.
const READ_AHEAD: Duration = Duration::from_secs(30);

pub(super) type KeyWithRow = ((KeyHash, Key), Option<Arc<[u8]>>);

/// A key that [`with_prefix`] has found, with its row if the search has read that.
type FoundKey = (KeyHash, Key, Option<Arc<[u8]>>);

/// A list of keys, sorted by a time.
#[derive(Clone, Copy)]
pub(super) enum Index {
    Deadlines = 129,
    Expiries = 131,
}

/// The facts about a parked key that totals, indexes and lists need.
pub(super) struct Summary {
    pub(super) version: u64,
    pub(super) weight: u64,
    pub(super) deadline: Option<LogTime>,
    pub(super) label: Label,
    pub(super) has_work: bool,
    /// The length of the encoded record.
    size: u32,
    schema: u16,
}

/// A parked record as a move copies it: `summary | record`, even if the record is large.
pub(crate) struct ParkedRecord<'a> {
    pub(super) key: &'a str,
    pub(super) summary: Summary,
    bytes: &'a [u8],
}

impl<'a> ParkedRecord<'a> {
    /// Reads the result of [`copy_of`].
    pub(crate) fn parse(key: &'a [u8], copy: &'a [u8]) -> Option<Self> {
        let (key, summary, bytes) = (std::str::from_utf8(key).ok()?, Summary::parse(copy)?, copy.get(SUMMARY_BYTES..)?);
        (bytes.len() == summary.size as usize).then_some(Self { key, summary, bytes })
    }

    /// Writes the rows of a key that has none. This never reads the disk.
    pub(super) fn insert(&self, table: &mut Table, hash: KeyHash) {
        write_rows(table, (hash, self.key), &self.summary, self.bytes, None);
    }
}

impl Index {
    fn entries(self, table: &Table, until: LogTime) -> impl Iterator<Item = (LogTime, Key)> {
        table.queue(&[self as u8], &after_prefix(&self.row(until, ""))).filter_map(|(row, _)| {
            let (time, key) = row[1..].split_first_chunk()?;
            Some((LogTime::from_millis(u64::from_be_bytes(*time)), text(key)))
        })
    }

    /// Returns the entries up to `now`. While there are none, repeated calls rarely read the disk.
    pub(super) fn due(self, table: &Table, now: LogTime) -> impl Iterator<Item = (LogTime, Key)> {
        let is_empty = table.is_known_empty(&[self as u8], &after_prefix(&self.row(now, "")));
        let entries = (!is_empty).then(|| self.entries(table, now.saturating_add(READ_AHEAD)));
        entries.into_iter().flatten().take_while(move |(time, _)| *time <= now)
    }

    fn row(self, time: LogTime, key: &str) -> Vec<u8> {
        [&[self as u8], &time.as_millis().to_be_bytes()[..], key.as_bytes()].concat()
    }
}

impl Summary {
    pub(super) fn find(table: &Table, hash: KeyHash, key: &str) -> Option<Self> {
        Self::read(table, &table.get(&record_key(hash, key))?)
    }

    /// Returns the key's rows in the indexes of deadlines and of work. They exist only while the key is parked.
    fn index_rows(&self, (hash, key): (KeyHash, &str)) -> impl Iterator<Item = Vec<u8>> + use<> {
        let deadline = self.deadline.map(|deadline| Index::Deadlines.row(deadline, key));
        deadline.into_iter().chain(self.has_work.then(|| by_hash(WORKING, hash, key)))
    }

    /// Removes a key that wakes from the indexes. If it was parked since the last flush, no deletion stays.
    pub(super) fn remove_from_indexes(&self, table: &mut Table, key: (KeyHash, &str)) {
        for row in self.index_rows(key) {
            table.write_all(&mut std::iter::once((Arc::<[u8]>::from(row), None)));
        }
    }

    pub(super) fn read(table: &Table, row: &[u8]) -> Option<Self> {
        valid(table, Self::parse(row).ok_or("its summary is cut short"))
    }

    fn parse(row: &[u8]) -> Option<Self> {
        let words: &[[u8; 8]; 5] = row.as_chunks().0.first_chunk()?;
        let [version, weight, deadline, generation, rest] = words.map(u64::from_be_bytes);
        let (deadline, label) =
            (deadline.checked_sub(1).map(LogTime::from_millis), Label::new(generation, 0, rest >> 16 & 1 == 1));
        let has_work = rest >> 17 & 1 == 1;
        Some(Self { version, weight, deadline, label, has_work, size: (rest >> 32) as u32, schema: rest as u16 })
    }

    fn to_row(&self, record: &[u8]) -> Vec<u8> {
        let deadline = self.deadline.map_or(0, |time| time.as_millis() + 1);
        let flags = u64::from(self.has_work) << 1 | u64::from(self.label.is_active);
        let rest = u64::from(self.size) << 32 | flags << 16 | u64::from(self.schema);
        let words = [self.version, self.weight, deadline, self.label.generation, rest].map(u64::to_be_bytes);
        [words.as_flattened(), if self.is_large() { &[] } else { record }].concat()
    }

    fn is_large(&self) -> bool {
        self.size as usize > MAX_SMALL_BYTES
    }
}

/// Writes a record with the version `schema` of its type. Writes nothing if that version cannot express the value. A
/// key that `is_new` has no rows yet.
pub(super) fn store<K: KeyedValue>(
    table: &mut Table,
    (hash, key): (KeyHash, &str),
    record: &Record<K>,
    (schema, is_new): (u32, bool),
) -> Option<Summary> {
    let bytes = match declared::<K, Record<K>>(schema) {
        Some(part) => part.write(schema, record).ok()?,
        None if schema == K::VERSION => encode(record).ok()?.to_vec(),
        None => K::older(schema, WriteOlder(record))?,
    };
    let deadline = record.value.deadline().filter(|time| time.as_millis() < u64::MAX);
    let (size, schema) = (u32::try_from(bytes.len()).ok()?, u16::try_from(schema).ok()?);
    let (label, has_work) = (record.label(), K::stays_in_memory(&record.value));
    let summary = Summary { version: record.version, weight: record.weight(), deadline, label, has_work, size, schema };
    let before = match record.stored {
        Stored::Unknown if is_new => None,
        Stored::Unknown => Summary::find(table, hash, key).map(|before| before.is_large()),
        known => Some(known == Stored::Large),
    };
    write_rows(table, (hash, key), &summary, &bytes, before);
    Some(summary)
}

/// If the key has a row already, `before` says whether that record is large.
fn write_rows(table: &mut Table, (hash, key): (KeyHash, &str), summary: &Summary, bytes: &[u8], before: Option<bool>) {
    if before.is_none() {
        table.write(&name_key(key), Some(&[]));
    }
    if summary.is_large() || before == Some(true) {
        table.write(&by_hash(LARGE, hash, key), summary.is_large().then_some(bytes));
    }
    if summary.weight >= MIN_HEAVY_BYTES {
        table.write(&by_hash(HEAVY, hash, key), Some(&[]));
    }
    table.write(&record_key(hash, key), Some(&summary.to_row(bytes)));
    summary.index_rows((hash, key)).for_each(|row| table.write(&row, Some(&[])));
}

/// Returns a record in the form of [`ParkedRecord`], given its row. Returns `None` if the record has another version
/// than `schema`, or more than `max_bytes`.
pub(crate) fn copy_of(table: &Table, key: &str, row: Arc<[u8]>, schema: u32, max_bytes: u64) -> Option<Arc<[u8]>> {
    let summary = Summary::read(table, &row)?;
    if u32::from(summary.schema) != schema || u64::from(summary.size) > max_bytes {
        return None;
    }
    if !summary.is_large() {
        return Some(row);
    }
    let large = table.get(&by_hash(LARGE, KeyHash::of(key), key))?;
    Some([&row[..], &large[..]].concat().into())
}

/// Reads the record of a key that is in no cell.
pub(crate) fn load<K: KeyedValue>(table: &Table, hash: KeyHash, key: &str) -> Option<Arc<Record<K>>> {
    load_with_summary(table, hash, key).map(|(_, record)| record)
}

/// Reads the rows of a key into the caches, without decoding its value.
pub(crate) fn prefetch(table: &Table, hash: KeyHash, key: &str) {
    if Summary::find(table, hash, key).is_some_and(|summary| summary.is_large()) {
        table.get(&by_hash(LARGE, hash, key));
    }
    table.get(&by_hash(CLIENTS, hash, key));
}

pub(super) fn load_with_summary<K: KeyedValue>(
    table: &Table,
    hash: KeyHash,
    key: &str,
) -> Option<(Summary, Arc<Record<K>>)> {
    read_record(table, hash, key, &table.get(&record_key(hash, key))?)
}

/// Like [`load`], for a result of [`with_prefix`].
pub(crate) fn load_found<K: KeyedValue>(table: &Table, (hash, key, row): &FoundKey) -> Option<Arc<Record<K>>> {
    let Some(row) = row else { return load(table, *hash, key.as_str()) };
    read_record(table, *hash, key.as_str(), row).map(|(_, record)| record)
}

pub(super) fn read_record<K: KeyedValue>(
    table: &Table,
    hash: KeyHash,
    key: &str,
    row: &[u8],
) -> Option<(Summary, Arc<Record<K>>)> {
    let summary = Summary::read(table, row)?;
    let large = summary.is_large().then(|| table.get(&by_hash(LARGE, hash, key)).unwrap_or_default());
    let bytes = large.as_deref().unwrap_or(&row[SUMMARY_BYTES..]);
    let schema = u32::from(summary.schema);
    let record = match declared::<K, Record<K>>(schema) {
        Some(part) => part
            .read(schema, bytes)
            .map(|old| Record::new(key, old.value, old.version))
            .map_err(|error| error.to_string()),
        None if schema == K::VERSION => decode(bytes).map_err(|error| error.to_string()),
        None => K::older(schema, ReadOlder { key, bytes }),
    };
    let stored = if summary.is_large() { Stored::Large } else { Stored::Small };
    Some((summary, Arc::new(Record { stored, ..valid(table, record)? })))
}

/// Deletes all rows of a record.
pub(super) fn erase(table: &mut Table, hash: KeyHash, key: &str) {
    let Some(summary) = Summary::find(table, hash, key) else { return };
    let heavy = by_hash(HEAVY, hash, key);
    if table.get(&heavy).is_some() {
        table.write(&heavy, None);
    }
    delete_rows(table, (hash, key), &summary);
}

/// Deletes up to `limit` records, clients and marks of heavy keys outside a range, and returns their number. Records
/// are only scanned, and never looked up.
pub(super) fn delete_outside(table: &mut Table, range: HashRange, limit: usize) -> usize {
    let mut count = 0;
    // The marks go first, because `outside` does not report them.
    for space in [HEAVY, RECORDS, CLIENTS] {
        let (lower, upper) = bounds(space, range);
        for (start, end) in [(vec![space], lower), (upper, vec![space + 1])] {
            if count == limit {
                return count;
            }
            let rows = table.queue(&start, &end).take(limit - count);
            let rows = Vec::from_iter(rows.map(|(row, value)| (row, (space == RECORDS).then_some(value))));
            for (row, record) in &rows {
                let (hash, key) = place(row);
                if space == CLIENTS {
                    take_clients(table, hash, key.as_str());
                } else if let Some(summary) = record.as_ref().and_then(|record| Summary::read(table, record)) {
                    delete_rows(table, (hash, key.as_str()), &summary);
                } else {
                    table.write(row, None);
                }
            }
            if let Some((last, _)) = rows.last().filter(|_| space == RECORDS) {
                table.note_empty(&start, last);
            }
            count += rows.len();
        }
    }
    count
}

/// Deletes the rows of a record, except the mark of a heavy key. This never reads the disk.
fn delete_rows(table: &mut Table, (hash, key): (KeyHash, &str), summary: &Summary) {
    let large = summary.is_large().then(|| by_hash(LARGE, hash, key));
    [record_key(hash, key), name_key(key)].into_iter().chain(large).for_each(|row| table.write(&row, None));
    summary.index_rows((hash, key)).for_each(|row| table.write(&row, None));
    table.note_freed(u64::from(summary.size) + SUMMARY_BYTES as u64);
}

pub(super) fn store_clients(table: &mut Table, hash: KeyHash, key: &str, clients: &KeyClients) -> Option<()> {
    table.write(&by_hash(CLIENTS, hash, key), Some(&encode(clients).ok()?));
    table.write(&Index::Expiries.row(clients.expired_at(), key), Some(&[]));
    Some(())
}

pub(super) fn load_clients(table: &Table, hash: KeyHash, key: &str) -> Option<KeyClients> {
    valid(table, decode(&table.get(&by_hash(CLIENTS, hash, key))?))
}

/// Deletes the clients of a key, and returns them.
pub(super) fn take_clients(table: &mut Table, hash: KeyHash, key: &str) -> Option<KeyClients> {
    let clients = load_clients(table, hash, key)?;
    let rows = [by_hash(CLIENTS, hash, key), Index::Expiries.row(clients.expired_at(), key)];
    if table.write_all(&mut rows.into_iter().map(|row| (Arc::<[u8]>::from(row), None))) {
        table.note_freed(clients.size());
    }
    Some(clients)
}

/// Returns the keys with these hashes that were heavy when they were parked at some time.
pub(super) fn heavy(table: &Table, range: HashRange) -> impl Iterator<Item = (KeyHash, Key)> {
    let (start, end) = bounds(HEAVY, range);
    table.range(&start, &end).map(|(row, _)| place(&row))
}

/// Returns the parked keys after `after` that have work, sorted by hash and then by name.
pub(super) fn working<'a>(
    table: &'a Table,
    range: HashRange,
    after: Option<&str>,
) -> impl Iterator<Item = Key> + use<'a> {
    let (first, end) = bounds(WORKING, range);
    let next = after.map(|after| [by_hash(WORKING, KeyHash::of(after), after), vec![0]].concat());
    let start = first.max(next.unwrap_or_default());
    let rows = (start < end).then(|| table.queue(&start, &end));
    rows.into_iter().flatten().map(|(row, _)| text(&row[HASH_END..]))
}

pub(super) fn record_key(hash: KeyHash, key: &str) -> Vec<u8> {
    by_hash(RECORDS, hash, key)
}

/// Returns the start and the end of the records with these hashes.
pub(super) fn records_of(range: HashRange) -> (Vec<u8>, Vec<u8>) {
    bounds(RECORDS, range)
}

pub(super) fn summaries<'a>(
    table: &'a Table,
    start: &[u8],
    end: &[u8],
) -> impl Iterator<Item = (KeyHash, Key, Summary)> + use<'a> {
    table
        .range(start, end)
        .filter_map(|(row, value)| Some((hash_of(&row), text(&row[HASH_END..]), Summary::read(table, &value)?)))
}

/// Returns the keys after `after` that have a record or clients, sorted by hash and then by name. A key without clients
/// comes with the row of its record.
pub(super) fn walk<'a>(
    table: &'a Table,
    range: HashRange,
    after: Option<&str>,
) -> impl Iterator<Item = KeyWithRow> + use<'a> {
    let [records, clients] = [RECORDS, CLIENTS].map(|space| walk_space(table, space, range, after));
    // `None` sorts first, so it replaces the row.
    records.merge(clients).dedup_by(|one, other| one.0 == other.0)
}

/// Like [`walk`], for only [`RECORDS`] or [`CLIENTS`]. Each key of a record comes with its row.
pub(super) fn walk_space<'a>(
    table: &'a Table,
    space: u8,
    range: HashRange,
    after: Option<&str>,
) -> impl Iterator<Item = KeyWithRow> + use<'a> {
    let (start, end) = bounds(space, range);
    let start = after.map_or(start, |after| [by_hash(space, KeyHash::of(after), after), vec![0]].concat());
    table.range(&start, &end).map(move |(row, value)| (place(&row), (space == RECORDS).then_some(value)))
}

/// Returns the keys that have clients, sorted by hash and then by name.
pub(super) fn with_clients(table: &Table, range: HashRange) -> impl Iterator<Item = (KeyHash, Key)> {
    let (start, end) = bounds(CLIENTS, range);
    table.range(&start, &end).map(|(row, _)| place(&row))
}

/// Returns the keys outside a range that have a record or clients. A key may appear twice.
pub(super) fn outside(table: &Table, range: HashRange) -> impl Iterator<Item = (KeyHash, Key)> {
    [RECORDS, CLIENTS].into_iter().flat_map(move |space| {
        let (start, end) = bounds(space, range);
        table.queue(&[space], &start).chain(table.queue(&end, &[space + 1])).map(|(row, _)| place(&row))
    })
}

/// Returns the keys of records that come after `after` and begin with `prefix`, sorted by name.
pub(crate) fn names<'a>(table: &'a Table, prefix: &str, after: Option<&str>) -> impl Iterator<Item = Key> + use<'a> {
    let (first, next) = (name_key(prefix), after.map(|after| [name_key(after), vec![0]].concat()));
    let end = after_prefix(&first);
    table.queue(&first.max(next.unwrap_or_default()), &end).map(|(row, _)| text(&row[1..]))
}

/// Returns about `limit` keys of records that begin with `prefix`, sorted by hash. The result covers only the start of
/// the range, up to the returned hash.
///
/// A common prefix is found fastest in the records, which have the right order. For a rare prefix, it is faster to read
/// and sort all its names. Both searches run in step, and the first one that ends gives the result. The names
/// wait while the records so far suggest that too many of all `parked_keys` have the prefix.
pub(crate) fn with_prefix(
    table: &Table,
    parked_keys: u64,
    prefix: &str,
    range: HashRange,
    limit: usize,
) -> (Vec<FoundKey>, KeyHash) {
    let ((start, end), mut found, mut last) = (records_of(range), Vec::new(), range.lower());
    let (mut unread_names, mut read_names) = (names(table, prefix, None).peekable(), Vec::new());
    for (count, (row, value)) in table.range(&start, &end).enumerate() {
        if unread_names.peek().is_none() {
            return first_by_hash(read_names, range, limit);
        }
        if hash_of(&row) > last && (count >= MAX_SCANNED_ROWS || found.len() >= limit) {
            return (found, last);
        }
        last = hash_of(&row);
        if row[HASH_END..].starts_with(prefix.as_bytes()) {
            found.push((last, text(&row[HASH_END..]), Some(value)));
        } else if are_names_cheaper(found.len() as f64 / (count + 1) as f64, parked_keys, limit) {
            read_names.extend(unread_names.by_ref().take(NAMES_PER_MISS));
        }
    }
    (found, range.upper())
}

/// If a `share` of the keys has the prefix, a page needs `share * parked_keys` names, or `limit / share` records.
fn are_names_cheaper(share: f64, parked_keys: u64, limit: usize) -> bool {
    share * share * (parked_keys as f64) < limit as f64
}

/// Computes the result of [`with_prefix`] from all keys that have the prefix.
fn first_by_hash(keys: Vec<Key>, range: HashRange, limit: usize) -> (Vec<FoundKey>, KeyHash) {
    let hashed = keys.into_iter().map(|key| (KeyHash::of(key.as_str()), key));
    let mut found: Vec<(KeyHash, Key)> = hashed.filter(|(hash, _)| range.contains(*hash)).collect();
    found.sort_unstable();
    let upper = found.get(limit).map_or(range.upper(), |(hash, _)| *hash);
    found.retain(|(hash, _)| *hash <= upper);
    (found.into_iter().map(|(hash, key)| (hash, key, None)).collect(), upper)
}

/// Whether commands find keys through this row, by their names or deadlines.
pub(crate) fn is_index(row: &[u8]) -> bool {
    row.first().is_some_and(|space| [NAMES, Index::Deadlines as u8].contains(space))
}

fn by_hash(space: u8, hash: KeyHash, key: &str) -> Vec<u8> {
    [&[space], &hash.0.to_be_bytes()[..], key.as_bytes()].concat()
}

fn bounds(space: u8, range: HashRange) -> (Vec<u8>, Vec<u8>) {
    (by_hash(space, range.lower(), ""), after_prefix(&by_hash(space, range.upper(), "")))
}

fn name_key(key: &str) -> Vec<u8> {
    [&[NAMES], key.as_bytes()].concat()
}

fn place(row: &[u8]) -> (KeyHash, Key) {
    (hash_of(row), text(&row[HASH_END..]))
}

fn text(key: &[u8]) -> Key {
    Key::new(&String::from_utf8_lossy(key))
}

/// Stops the replica if a row cannot be decoded, because its key would otherwise seem to be missing.
fn valid<T>(table: &Table, read: Result<T, impl std::fmt::Display>) -> Option<T> {
    read.inspect_err(|error| table.fail(&format_args!("a parked key cannot be read: {error}"))).ok()
}

struct WriteOlder<'a, K>(&'a Record<K>);

impl<K: KeyedValue> OlderForms<K> for WriteOlder<'_, K> {
    type Found = Option<Vec<u8>>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        Some(encode(&self.0.downgrade::<O>()?).ok()?.to_vec())
    }

    fn unknown(self) -> Self::Found {
        None
    }
}

struct ReadOlder<'a> {
    key: &'a str,
    bytes: &'a [u8],
}

impl<K: KeyedValue> OlderForms<K> for ReadOlder<'_> {
    type Found = Result<Record<K>, String>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        let Record::<O> { value, version, .. } = decode(self.bytes).map_err(|error| error.to_string())?;
        Ok(Record::new(self.key, value.upgrade(), version))
    }

    fn unknown(self) -> Self::Found {
        Err("this program does not know the version of its value".to_owned())
    }
}
