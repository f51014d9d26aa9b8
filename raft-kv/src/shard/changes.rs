//! The changes that a move still has to copy to its target.

use imbl::OrdSet;

use super::archive::Key;
use super::receipts::NameHash;

/// A set of keys and receipts that have changed while their range was being copied. A receipt (`receipts.rs`) is noted
/// apart from its key, so that one more request does not make the move copy all receipts of the key again.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Changes {
    pub(super) keys: OrdSet<Key>,
    pub(super) receipts: OrdSet<(Key, NameHash)>,
}

impl Changes {
    pub(super) fn len(&self) -> usize {
        self.keys.len() + self.receipts.len()
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.receipts.extend(other.receipts);
    }
}
