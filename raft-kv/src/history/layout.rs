//! The rows of histories. Their keys contain a user's key only as a hash. All numbers are big-endian.
//!
//! ```text
//!   history:  6 | hash | group | id of the key | version | part   -->  a part of: weight u32 | length u16 | key | entry
//!   ages:     7 | group | version | hash | id of the key | part   -->  the length of that part | its section, if any
//!   accounts: 20 | section | the row key of a first part               see `shard/histories/by_account.rs`
//! ```
//!
//! The last two kinds are indexes. A move does not copy them, because the target derives them from the rows.

use super::HistoryEntry;
use crate::hash::{KeyHash, fingerprint};
use crate::rows::layout::{AGES, KEY_ID_BYTES, Space, key_id};

/// An entry is divided into parts of this size, so that a move can copy entries of any size.
pub(crate) const PART_BYTES: usize = 64 << 10;

/// This part lists the ranges of the table that become garbage when the entry is deleted.
pub(crate) const GARBAGE_PART: u16 = u16::MAX;

pub(crate) const BYTES_PER_SMALL_ROW: usize = 2 << 10;

const HASH_END: usize = 5;
const GROUP_END: usize = HASH_END + 4;
pub(crate) const PREFIX_BYTES: usize = GROUP_END + KEY_ID_BYTES;
const VERSION_END: usize = PREFIX_BYTES + 8;

/// The size of a row and its entry in the index of ages, without the row's value.
pub(crate) const FIXED_BYTES: u64 = 2 * (VERSION_END as u64 + 2) + 4;

pub(crate) fn group_id(group: &str) -> u32 {
    fingerprint(group.as_bytes()) as u32
}

/// Returns the prefix of all rows of a key's history.
pub(crate) fn prefix(group: &str, key: &str) -> Vec<u8> {
    let (hash, group) = (KeyHash::of(key).0.to_be_bytes(), group_id(group).to_be_bytes());
    [&[Space::History as u8], &hash[..], &group, &key_id(key)].concat()
}

pub(crate) fn row_key(prefix: &[u8], version: u64, part: u16) -> Vec<u8> {
    [prefix, &version.to_be_bytes(), &part.to_be_bytes()].concat()
}

pub(crate) fn is_history(row: &[u8]) -> bool {
    row.starts_with(&[Space::History as u8])
}

pub(crate) fn group_of(row: &[u8]) -> u32 {
    row[HASH_END..].first_chunk().copied().map_or(0, u32::from_be_bytes)
}

pub(crate) fn key_id_of(row: &[u8]) -> &[u8] {
    &row[GROUP_END..PREFIX_BYTES]
}

pub(crate) fn version_of(row: &[u8]) -> u64 {
    row[PREFIX_BYTES..].first_chunk().copied().map_or(0, u64::from_be_bytes)
}

pub(crate) fn part_of(row: &[u8]) -> u16 {
    row.last_chunk().copied().map_or(0, u16::from_be_bytes)
}

/// Returns the bytes that are divided into parts. The limit on keys makes the cast lossless.
pub(crate) fn content(key: &str, entry: &HistoryEntry) -> Vec<u8> {
    [&entry.weight.to_be_bytes()[..], &(key.len() as u16).to_be_bytes(), key.as_bytes(), &entry.bytes].concat()
}

pub(crate) fn weight_of(first_part: &[u8]) -> u32 {
    first_part.first_chunk().copied().map_or(0, u32::from_be_bytes)
}

/// Returns how many small rows are as much work to read as this row. The first part counts for its whole entry.
pub(crate) fn cost_of(row: &[u8], value: &[u8]) -> usize {
    if part_of(row) == 0 { 1 + weight_of(value) as usize / BYTES_PER_SMALL_ROW } else { 0 }
}

/// Returns the user's key, and the beginning of the entry.
pub(crate) fn split_first_part(part: &[u8]) -> (&[u8], &[u8]) {
    let split = part
        .get(size_of::<u32>()..)
        .and_then(<[u8]>::split_first_chunk)
        .map(|(length, rest)| (u16::from_be_bytes(*length), rest));
    split.and_then(|(length, rest)| rest.split_at_checked(length.into())).unwrap_or_default()
}

/// Returns the place in the index of ages at which a group's rows with this version begin.
pub(crate) fn age_start(group: u32, version: u64) -> Vec<u8> {
    [&[AGES], &group.to_be_bytes()[..], &version.to_be_bytes()].concat()
}

/// Returns a row's key in the index of ages.
pub(crate) fn age_of(row: &[u8]) -> Vec<u8> {
    let (hash, group, version) = (&row[1..HASH_END], &row[HASH_END..GROUP_END], &row[PREFIX_BYTES..VERSION_END]);
    [&[AGES], group, version, hash, key_id_of(row), &row[VERSION_END..]].concat()
}

/// Reverses [`age_of`].
pub(crate) fn row_of_age(age: &[u8]) -> Vec<u8> {
    let (group, rest) = age[1..].split_at(size_of::<u32>());
    let (version, rest) = rest.split_at(size_of::<u64>());
    let (hash, rest) = rest.split_at(size_of::<u32>());
    let (id, part) = rest.split_at(KEY_ID_BYTES);
    [&[Space::History as u8], hash, group, id, version, part].concat()
}
