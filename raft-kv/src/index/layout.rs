//! The rows of indexes. Numbers are big-endian. A group and an account begin with their length, as a `u16`.
//!
//! ```text
//!   terms:    10 | hash | key                                    -->  same since | edition | terms
//!   entries:  11 | group | account | index | value | key         -->  the length of the key, u16
//!   editions: 12 | number of the edition | account | hash | key  -->  nothing
//!
//!   edition:  count, u16 | the ids
//!   terms:    count, u16 | for each term: index | length, u16 | value
//! ```
//!
//! A move copies only the first kind, and its target derives the others. Backups contain none of them.

use super::{Term, Terms};
use crate::hash::KeyHash;
use crate::rows::layout::{EDITIONS, ENTRIES, INDEX_RULES, Space};

/// The value of a key's row of terms.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct TermsRow {
    /// If this is above 0, all changes of the key after this version have reported `TermChange::Same`.
    pub(crate) same_since: u64,
    pub(crate) terms: Terms,
}

impl TermsRow {
    /// A malformed row counts as unindexed.
    pub(crate) fn read(bytes: &[u8]) -> Self {
        Self::parse(bytes).unwrap_or_default()
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let Terms { edition, terms } = &self.terms;
        let term_bytes: usize = terms.iter().map(|term| 10 + term.value.len()).sum();
        let mut bytes = Vec::with_capacity(12 + 8 * edition.len() + term_bytes);
        bytes.extend(self.same_since.to_be_bytes());
        bytes.extend(length(edition.len()));
        bytes.extend(edition.iter().flat_map(|id| id.to_be_bytes()));
        bytes.extend(length(terms.len()));
        for term in terms {
            bytes.extend(term.index.to_be_bytes());
            bytes.extend(length(term.value.len()));
            bytes.extend_from_slice(&term.value);
        }
        bytes
    }

    fn parse(mut rest: &[u8]) -> Option<Self> {
        let (same_since, mut terms) = (take_number(&mut rest)?, Terms::default());
        for _ in 0..take_length(&mut rest)? {
            terms.edition.push(take_number(&mut rest)?);
        }
        for _ in 0..take_length(&mut rest)? {
            let (index, bytes) = (take_number(&mut rest)?, take_length(&mut rest)?);
            terms.terms.push(Term { index, value: rest.split_off(..bytes)?.to_vec() });
        }
        Some(Self { same_since, terms })
    }
}

pub(crate) fn terms_key(hash: KeyHash, key: &str) -> Vec<u8> {
    Space::Terms.key(hash, key.as_bytes())
}

pub(crate) fn is_terms(row: &[u8]) -> bool {
    row.first() == Some(&(Space::Terms as u8))
}

pub(crate) fn belongs_to_indexes(row: &[u8]) -> bool {
    is_terms(row) || matches!(row, [ENTRIES | EDITIONS, ..]) || row == INDEX_RULES
}

/// Returns the user's key in the key of a row of terms.
pub(crate) fn key_of_terms(row: &[u8]) -> Option<&str> {
    std::str::from_utf8(row.get(1 + size_of::<u32>()..)?).ok()
}

/// Returns the number of rows that are derived from the value of a row of terms.
pub(crate) fn derived_rows(value: &[u8]) -> usize {
    1 + TermsRow::read(value).terms.terms.len()
}

/// Returns the beginning of all entries that an index has for one account.
pub(crate) fn entries_prefix(group: &str, account: &str, index: u64) -> Vec<u8> {
    let (group, account) = (group.as_bytes(), account.as_bytes());
    [&[ENTRIES][..], &length(group.len()), group, &length(account.len()), account, &index.to_be_bytes()].concat()
}

/// Returns the term's value and the key. `rest` is the entry's row key after its [`entries_prefix`].
pub(crate) fn split_entry<'a>(rest: &'a [u8], mut row_value: &[u8]) -> Option<(&'a [u8], &'a str)> {
    let (value, key) = rest.split_at(rest.len().checked_sub(take_length(&mut row_value)?)?);
    Some((value, std::str::from_utf8(key).ok()?))
}

/// Returns the beginning of the rows of an edition, or of those for one account.
pub(crate) fn edition_prefix(number: u64, account: Option<&str>) -> Vec<u8> {
    let mut prefix = [&[EDITIONS][..], &number.to_be_bytes()].concat();
    if let Some(account) = account {
        prefix.extend(length(account.len()));
        prefix.extend_from_slice(account.as_bytes());
    }
    prefix
}

pub(crate) fn edition_key(number: u64, account: &str, hash: KeyHash, key: &str) -> Vec<u8> {
    [&edition_prefix(number, Some(account))[..], &hash.0.to_be_bytes(), key.as_bytes()].concat()
}

/// Returns the account, the hash and the key in an [`edition_key`].
pub(crate) fn split_edition_key(row: &[u8]) -> Option<(&str, KeyHash, &str)> {
    let mut rest = row.get(1 + size_of::<u64>()..)?;
    let bytes = take_length(&mut rest)?;
    let account = std::str::from_utf8(rest.split_off(..bytes)?).ok()?;
    let (hash, key) = rest.split_first_chunk::<4>()?;
    Some((account, KeyHash(u32::from_be_bytes(*hash)), std::str::from_utf8(key).ok()?))
}

pub(crate) fn length(count: usize) -> [u8; 2] {
    (count as u16).to_be_bytes()
}

fn take_length(rest: &mut &[u8]) -> Option<usize> {
    Some(usize::from(u16::from_be_bytes(rest.split_off(..2)?.try_into().ok()?)))
}

fn take_number(rest: &mut &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(rest.split_off(..8)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rows_of_indexes_keep_their_bytes() {
        let row = TermsRow { same_since: 5, terms: Terms::new(vec![7], vec![Term { index: 7, value: vec![b'v'] }]) };
        let bytes = b"\0\0\0\0\0\0\0\x05\0\x01\0\0\0\0\0\0\0\x07\0\x01\0\0\0\0\0\0\0\x07\0\x01v";
        assert_eq!(row.to_bytes(), bytes);
        assert_eq!(TermsRow::read(bytes), row);
        assert_eq!(terms_key(KeyHash(2), "k"), b"\x0a\0\0\0\x02k");
        assert_eq!(entries_prefix("g", "t", 7), b"\x0b\0\x01g\0\x01t\0\0\0\0\0\0\0\x07");
        assert_eq!(split_entry(b"vvk", &[0, 1]), Some((&b"vv"[..], "k")));
        let key = edition_key(3, "t", KeyHash(2), "k");
        assert_eq!(key, b"\x0c\0\0\0\0\0\0\0\x03\0\x01t\0\0\0\x02k");
        assert_eq!(split_edition_key(&key), Some(("t", KeyHash(2), "k")));
    }
}
