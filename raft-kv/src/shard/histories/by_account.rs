//! The index with which a search for changed keys skips the histories of other accounts. It has one empty row for each
//! entry, so that commands can maintain it without reading it. Entries that were stored before forms 5 are missing.

use crate::hash::fingerprint;
use crate::history::layout::{group_of, part_of, split_first_part};
use crate::keyed_value::KeyedValue;
use crate::rows::layout::BY_ACCOUNT;

/// The part of the index for one account and group. It is a hash, so in rare cases, accounts share a section.
#[derive(Debug, Clone, Copy)]
pub(super) struct Section(pub(super) [u8; 4]);

impl Section {
    pub(super) fn of_key<K: KeyedValue>(key: &str, group: u32) -> Option<Self> {
        Some(Self((fingerprint(K::account(key)?.as_bytes()) as u32 ^ group.rotate_left(1)).to_be_bytes()))
    }

    /// Returns the section for a row of a history. Only the first part of an entry has one.
    pub(super) fn of_row<K: KeyedValue>(row: &[u8], value: &[u8]) -> Option<Self> {
        let key = (part_of(row) == 0).then(|| split_first_part(value).0)?;
        Self::of_key::<K>(std::str::from_utf8(key).ok()?, group_of(row))
    }

    /// Returns a row's key in the index.
    pub(super) fn key(self, row: &[u8]) -> Vec<u8> {
        [&[BY_ACCOUNT], &self.0[..], row].concat()
    }
}
