//! The messages with which a backup reads and writes values of any type. A *page* is a `RowBatch` of *entries*. Backup
//! files contain these pages, so their format must not change.
//!
//! ```text
//!   rows:          16 | hash | key  -->  the stamp, u64 | some rows, as a `RowBatch`
//!   value:         17 | hash | key  -->  the encoded value
//!   staged value:  18 | hash | key  -->  the stamp, u64
//!   command:       19 | hash | key  -->  an encoded `ShardCommand::Run`; only in the log, never in a file
//!   request:       as in `saved_requests.rs`
//! ```
//!
//! The rows of a key precede its value. A large value is cut into rows, whose stamp is the fingerprint of the value.

use crate::hash::{HashRange, KeyHash};
use crate::rows::batch::RowBatch;
use crate::rows::layout::{Space, hash_of};

const ROWS: u8 = 16;
const VALUE: u8 = 17;
const STAGED_VALUE: u8 = 18;
const COMMAND: u8 = 19;

/// The first byte of a saved window of requests. No row of a table begins with it.
pub(super) const WINDOW_ENTRY: u8 = u8::MAX;

rafted_value::messages! {
    /// The position at which a page begins.
    pub struct SaveCursor {
        pub(crate) hash: KeyHash,
        pub(crate) place: SavePlace,
    }

    /// The content with which a page begins.
    pub enum SavePlace {
        /// The first page, which has only the types.
        Head,
        /// The keys after this one, or from the cursor's hash on.
        Keys(Option<String>),
        /// The rest of a key's rows, after `count` rows.
        Rows { key: String, from: Vec<u8>, count: u64 },
        /// The rest of a large value.
        Value { key: String, offset: u64, stamp: u64 },
        /// The records of requests, from this encoded `RequestCursor` on. They follow the last key of the keyspace.
        Requests(Option<Vec<u8>>),
    }

    /// A page of a checkpoint.
    pub struct SavedPage {
        /// The version in which the values are encoded.
        pub(crate) schema: u32,
        /// The description of the types up to that version.
        pub(crate) types: String,
        pub(crate) entries: RowBatch,
        /// `None` after the last page of the keyspace.
        pub(crate) next: Option<SaveCursor>,
    }

    /// The arguments of `ShardCommand::Import`.
    pub struct Import {
        pub(crate) schema: u32,
        pub(crate) entries: RowBatch,
        /// Whether existing values are overwritten.
        pub(crate) replaces: bool,
    }

    /// The result of importing a page, or its beginning.
    #[derive(Default)]
    pub struct Imported {
        /// How many of the first entries were handled.
        pub(crate) handled: u32,
        /// The number of written values.
        pub restored: u64,
        /// The number of existing values that were left unchanged.
        pub kept: u64,
        /// The keys that cannot be restored, each with the reason.
        pub failed: Vec<String>,
        /// The encoded reply to each command among the entries; `None` if its precondition did not hold.
        pub(crate) replies: Vec<Option<Vec<u8>>>,
    }
}

rafted_value::messages! {
    /// Selects a page of keys.
    pub struct VersionScan {
        /// The hashes to read. A page ends with its shard at the latest.
        pub range: HashRange,
        /// The key after which the page begins.
        pub after: Option<String>,
        /// Keys up to this version get no answer, unless the leader has work for them.
        pub known_version: u64,
        /// If the shard still has this [`VersionPage::stamp`], it need not list its keys.
        pub known_stamp: Option<u64>,
    }

    /// The keys in the order of their hashes.
    pub struct VersionPage {
        /// Empty if the shard is skipped.
        pub keys: Vec<VersionedKey>,
        /// The end of the range within this shard.
        pub upper: KeyHash,
        /// The key after which the next page begins; `None` if no more keys follow up to `upper`.
        pub next: Option<String>,
        /// Each change after the checkpoint has a higher version, even if its key moves to another shard.
        pub last_version: u64,
        /// The shard's last version outside the checkpoint. While it grows, users are writing.
        pub live_version: u64,
        /// Changes with the shard's range, and with any of its values.
        pub stamp: u64,
        /// If the shard is skipped, the accounts and generations of its keys.
        pub skipped: Option<Vec<(String, u64)>>,
    }

    /// A key that has a value.
    pub struct VersionedKey {
        /// The key.
        pub key: String,
        /// The version of its value.
        pub version: u64,
        /// The generation in its `Label`.
        pub generation: u64,
        /// The deadline of its timeout in ms.
        pub deadline: Option<u64>,
        /// The encoded answer to the query.
        pub answer: Option<Vec<u8>>,
    }
}

/// The content of an entry.
#[derive(Clone, Copy)]
pub(crate) enum Entry<'a> {
    Rows { stamp: u64, rows: &'a [u8] },
    Value(&'a [u8]),
    StagedValue { stamp: u64 },
    Command(&'a [u8]),
    Request,
}

impl<'a> Entry<'a> {
    /// Returns the key and the content, or `None` if the entry is invalid. The key of a request is empty.
    pub(crate) fn read(name: &'a [u8], bytes: Option<&'a [u8]>) -> Option<(&'a str, Self)> {
        let bytes = bytes?;
        let stamp = bytes.first_chunk().copied().map(u64::from_le_bytes);
        let entry = match *name.first()? {
            ROWS => Self::Rows { stamp: stamp?, rows: bytes.get(size_of::<u64>()..)? },
            VALUE => Self::Value(bytes),
            STAGED_VALUE => Self::StagedValue { stamp: stamp? },
            COMMAND => Self::Command(bytes),
            kind => return [WINDOW_ENTRY, Space::Receipts as u8].contains(&kind).then_some(("", Self::Request)),
        };
        let key = str::from_utf8(name.get(1 + size_of::<u32>()..)?).ok()?;
        (KeyHash::of(key) == hash_of(name)).then_some((key, entry))
    }

    /// Appends the entry to a page. Requests have their own writer.
    pub(crate) fn write(self, key: &str, page: &mut RowBatch) {
        let (kind, bytes) = match self {
            Self::Rows { stamp, rows } => (ROWS, [&stamp.to_le_bytes()[..], rows].concat()),
            Self::Value(bytes) => (VALUE, bytes.to_vec()),
            Self::StagedValue { stamp } => (STAGED_VALUE, stamp.to_le_bytes().to_vec()),
            Self::Command(bytes) => (COMMAND, bytes.to_vec()),
            Self::Request => return,
        };
        page.push(&[&[kind][..], &KeyHash::of(key).0.to_be_bytes(), key.as_bytes()].concat(), Some(&bytes[..]));
    }

    pub(crate) fn is_value(self) -> bool {
        matches!(self, Self::Value(_) | Self::StagedValue { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_have_these_bytes() {
        let table: [(Entry<'_>, u8, &[u8]); 4] = [
            (Entry::Rows { stamp: 7, rows: b"r" }, 16, b"\x07\0\0\0\0\0\0\0r"),
            (Entry::Value(b"v"), 17, b"v"),
            (Entry::StagedValue { stamp: 7 }, 18, b"\x07\0\0\0\0\0\0\0"),
            (Entry::Command(b"c"), 19, b"c"),
        ];
        for (entry, kind, bytes) in table {
            let name = [&[kind][..], &KeyHash::of("k").0.to_be_bytes(), b"k"].concat();
            for (key, entry) in [("k", entry), Entry::read(&name, Some(bytes)).unwrap()] {
                let mut page = RowBatch::default();
                entry.write(key, &mut page);
                assert_eq!(Vec::from_iter(page.iter()), [(&name[..], Some(bytes))]);
            }
            assert!(Entry::read(&name[..5], Some(bytes)).is_none(), "the hash must match the key");
        }
    }
}
