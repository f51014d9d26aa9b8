//! The *history* of a key: one *entry* for each change of its value. The value's type writes and reads the content of
//! the entries. The shard stores them as rows, moves them with their key, and deletes them when they are too old
//! (`shard/histories.rs`). They outlive the value.
//!
//! Rows that a recorded change drops all at once are not copied. They stay in the table until the entry is deleted.

pub(crate) mod rules;
pub(crate) mod layout;

use itertools::Itertools as _;
use rafted_value::{Context, LogTime, Table, encode_to_vec};

use self::layout::{GARBAGE_PART, part_of, prefix, row_key, split_first_part, version_of};
use crate::index::TermChange;

/// A key's version is at least `log time in ms << VERSIONS_PER_MILLISECOND_BITS`. For centuries, the result stays below
/// 2^53, so a JSON number can represent it exactly.
pub(crate) const VERSIONS_PER_MILLISECOND_BITS: u32 = 10;

/// A page of a history ends once it has this size.
const PAGE_BYTES: usize = 256 << 10;

/// Returns the lowest version whose time is later than `time`.
pub fn first_version_after(time: LogTime) -> u64 {
    time.as_millis().saturating_add(1).saturating_mul(1 << VERSIONS_PER_MILLISECOND_BITS)
}

/// Returns the approximate log time at which a key got this version.
pub fn time_of_version(version: u64) -> LogTime {
    LogTime::from_millis(version >> VERSIONS_PER_MILLISECOND_BITS)
}

/// The entry for one change.
#[derive(Debug)]
pub struct HistoryEntry {
    /// The content. Replicas may encode it differently.
    pub bytes: Vec<u8>,
    /// An estimate of the size, which must be the same on all replicas. Limits on work use only this number.
    pub weight: u32,
}

/// One change in the result of [`Keyspace::history`](crate::Keyspace::history).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PastChange {
    /// The version that the change has given the key. A removal has a version, too.
    pub version: u64,
    /// The approximate log time of the change.
    pub time: LogTime,
    /// The result of [`History::entry`](crate::History::entry).
    pub entry: Vec<u8>,
}

/// The versions and contents of some entries; `None` if the key has no history.
pub(crate) type Page = Option<Vec<(u64, Vec<u8>)>>;

/// Returns an encoded [`Page`]. `after` is the version after which it begins, in big-endian bytes.
pub(crate) fn read_page(context: &Context<'_>, names: (&str, &str), since: Option<LogTime>, after: &[u8]) -> Vec<u8> {
    let (start, mut bytes) = (after.first_chunk().copied().map_or(0, u64::from_be_bytes).saturating_add(1), 0);
    let has_room = |(_, entry): &(u64, Vec<u8>)| {
        bytes += size_of::<(u64, Vec<u8>)>() + entry.len();
        bytes < PAGE_BYTES
    };
    let reader = context.table().zip(since).map(|(table, since)| HistoryReader::open(table, names, since));
    let entries = reader.as_ref().map(|reader| reader.entries(start, u64::MAX).map(|(id, entry)| (id, entry.bytes)));
    let page: Page = entries.map(|entries| entries.take_while_inclusive(has_room).collect());
    encode_to_vec(&page).unwrap_or_default()
}

/// Connects one change of a value with the key's history and indexes.
#[derive(Debug, Default)]
pub struct Recorder {
    /// The history has all changes after this time. It is `None` if the key has no history.
    pub earliest: Option<LogTime>,
    /// An output: the entry for this change.
    pub entry: Option<HistoryEntry>,
    /// An output: whether the key's history and its remembered replies must be deleted. From
    /// forms 6 on, the history of a key that keeps a value begins again with this change.
    pub erases: bool,
    /// An output: the change has undone the key's requests after this time, so they may run again.
    /// Only commands with forms 7 may set it.
    pub undoes_after: Option<LogTime>,
    /// An output: the terms of the next value. It is read only if a value is stored.
    pub terms: TermChange,
    /// An output: if the reply is a refusal, its kind. The request's receipt keeps the kind when it loses the reply
    /// (`RequestRules::refusal_of_kind`).
    pub refusal: Option<std::num::NonZeroU8>,
}

/// Reads the entries of one key. Each entry has the version of its change as its id.
#[derive(Debug)]
pub struct HistoryReader<'a> {
    table: &'a Table,
    prefix: Vec<u8>,
    first: u64,
}

impl<'a> HistoryReader<'a> {
    /// Opens the history of a key. Older entries than `earliest` are hidden, because some may be deleted.
    pub fn open(table: &'a Table, (group, key): (&str, &str), earliest: LogTime) -> Self {
        Self { table, prefix: prefix(group, key), first: first_version_after(earliest) }
    }

    /// Returns the entries from the id `start` up to, but not including, `end`.
    pub fn entries(&self, start: u64, end: u64) -> impl DoubleEndedIterator<Item = (u64, HistoryEntry)> {
        let rows = self.table.range(&row_key(&self.prefix, start.max(self.first), 0), &row_key(&self.prefix, end, 0));
        rows.filter(|(row, _)| part_of(row) == 0).map(|(row, first)| self.join(version_of(&row), &first))
    }

    fn join(&self, version: u64, first: &[u8]) -> (u64, HistoryEntry) {
        let mut entry = split_first_part(first).1.to_vec();
        if first.len() == layout::PART_BYTES {
            let [start, end] = [1, GARBAGE_PART].map(|part| row_key(&self.prefix, version, part));
            self.table.range(&start, &end).for_each(|(_, part)| entry.extend_from_slice(&part));
        }
        (version, HistoryEntry { bytes: entry, weight: layout::weight_of(first) })
    }
}
