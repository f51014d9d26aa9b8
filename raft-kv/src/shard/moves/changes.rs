//! The changes that still have to be copied during a *move*, which transfers a hash range to another shard.

use std::sync::Arc;

use imbl::OrdSet;

use crate::shard::archive::Key;

/// A set of keys and receipts that have changed while their range was being copied. A *receipt* is the record of one
/// request that has run on a key (`receipts.rs`). Receipts are tracked separately from their key. Otherwise each new
/// request would make the move copy all receipts of the key again.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Changes {
    pub(crate) keys: OrdSet<Key>,
    /// Each key with the hash of a request's name.
    pub(crate) receipts: OrdSet<(Key, u128)>,
    /// Keys of the table.
    pub(crate) rows: OrdSet<Arc<[u8]>>,
    /// The size of the writes to `rows`.
    pub(super) row_bytes: u64,
}

impl Changes {
    pub(crate) fn len(&self) -> usize {
        self.keys.len() + self.receipts.len() + self.rows.len()
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.receipts.extend(other.receipts);
        self.rows.extend(other.rows);
        self.row_bytes += other.row_bytes;
    }
}
