//! The keys of a shard's table. Each begins with its *space* and with the hash of the key to which it belongs. So a
//! move copies one range of each space. All numbers are big-endian.
//!
//! ```text
//!   rows:     0 | hash | generation | collection id | row key   -->  the row
//!   garbage:  1 | the rest of the first key to delete           -->  the key at which the deletion ends
//!   staged:   2 | hash | stamp                                  -->  generation | count | until
//!   receipts: 3 | hash | id of the key | id of the request      -->  the receipt without its name
//!   marks:    4 | hash | id of the key | id of the sender       -->  the mark without its name
//!   history:  6, 7 and 20: see `history/layout.rs`
//!   erasures: 8 | the rest of the prefix of a history           -->  the next row to erase
//!   indexes:  10, 11 and 12: see `index/layout.rs`
//!   locks:    21 and 22: see `shard/locks.rs`
//! ```
//!
//! One index is sorted by time instead. A move does not copy it, because the target derives it from the rows.
//!
//! ```text
//!   expiries: 5 | time | the key of a receipt or mark           -->  the length of that row's value, and a flag
//! ```

use ring::digest::{SHA256, digest};

use crate::hash::{HashRange, KeyHash};

pub(crate) const EXPIRIES: u8 = 5;
pub(crate) const AGES: u8 = 7;
pub(crate) const ENTRIES: u8 = 11;
pub(crate) const EDITIONS: u8 = 12;
pub(crate) const BY_ACCOUNT: u8 = 20;

/// A move sends the rules for histories as if they were a row with this key.
pub(crate) const HISTORY_RULES: &[u8] = &[9];
/// A move sends the rules for indexes as if they were a row with this key.
pub(crate) const INDEX_RULES: &[u8] = &[13];

pub(crate) const KEY_ID_BYTES: usize = 12;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Space {
    Rows = 0,
    Garbage = 1,
    Staged = 2,
    Receipts = 3,
    Marks = 4,
    History = 6,
    Erasures = 8,
    Terms = 10,
    Locks = 21,
    Verdicts = 22,
}

impl Space {
    pub(crate) const ALL: [Self; 10] = [
        Self::Rows,
        Self::Garbage,
        Self::Staged,
        Self::Receipts,
        Self::Marks,
        Self::History,
        Self::Erasures,
        Self::Terms,
        Self::Locks,
        Self::Verdicts,
    ];

    /// Returns the start and the end of the keys that belong to these hashes.
    pub(crate) fn range(self, hashes: HashRange) -> (Vec<u8>, Vec<u8>) {
        (self.key(hashes.lower(), &[]), after_prefix(&self.key(hashes.upper(), &[])))
    }

    /// Returns the key in this space that corresponds to a key of another space.
    pub(crate) fn counterpart(self, key: &[u8]) -> Vec<u8> {
        [&[self as u8], &key[1..]].concat()
    }

    pub(crate) fn key(self, hash: KeyHash, rest: &[u8]) -> Vec<u8> {
        [&[self as u8], &hash.0.to_be_bytes()[..], rest].concat()
    }
}

/// The rows of a backup that have arrived before their value.
pub(crate) struct Staged {
    pub(crate) generation: u64,
    pub(crate) count: u64,
    /// The log time, in ms, at which the rows become garbage.
    pub(crate) until: u64,
}

impl Staged {
    pub(crate) fn key(hash: KeyHash, stamp: u64) -> Vec<u8> {
        Space::Staged.key(hash, &stamp.to_be_bytes())
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let [generation, count, until] = <[_; 3]>::try_from(bytes.as_chunks().0).ok()?.map(u64::from_be_bytes);
        Some(Self { generation, count, until })
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        [self.generation, self.count, self.until].map(u64::to_be_bytes).concat()
    }
}

pub(crate) fn rows_prefix(hash: KeyHash, generation: u64) -> Vec<u8> {
    Space::Rows.key(hash, &generation.to_be_bytes())
}

/// Returns an id that distinguishes a user's key from others with the same hash, even if they were made to collide.
pub(crate) fn key_id(key: &str) -> [u8; KEY_ID_BYTES] {
    digest(&SHA256, key.as_bytes()).as_ref().first_chunk().copied().unwrap_or_default()
}

pub(crate) fn hash_of(key: &[u8]) -> KeyHash {
    KeyHash(key.get(1..).and_then(<[u8]>::first_chunk).copied().map_or(0, u32::from_be_bytes))
}

/// Returns the lowest key above all keys that begin with `prefix`. The prefix must begin with a space.
pub(crate) fn after_prefix(prefix: &[u8]) -> Vec<u8> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX).unwrap_or(0);
    [&prefix[..last], &[prefix[last] + 1]].concat()
}
