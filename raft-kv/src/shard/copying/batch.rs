//! The content of chunks.

use rafted_value::rkyv::{Archive, Deserialize, Serialize};

use crate::envelope::envelope;
use crate::shard::archive::{AsList, Entries, Key};
use crate::shard::keys::Record;
use crate::shard::requests::{KeyClients, NameHash};

/// The content of a chunk, before it is encoded.
#[derive(Clone, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(crate) struct Batch<K: Archive> {
    #[rkyv(with = AsList)]
    pub(super) records: Entries<Record<K>>,
    #[rkyv(with = AsList)]
    pub(super) clients: Entries<KeyClients>,
    /// The keys that have no value.
    pub(super) without_record: Vec<Key>,
    /// The keys that have no clients.
    pub(super) without_clients: Vec<Key>,
}

envelope!(struct Batch<K>(records as AsList, clients as AsList, without_record, without_clients));

/// The content of a chunk that begins at `Cursor::Receipts`.
#[derive(Default, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(super) struct ReceiptBatch {
    /// Keys, each with some of its encoded receipts.
    pub(super) present: Vec<(Key, Vec<u8>)>,
    /// The receipts that the source has forgotten.
    pub(super) absent: Vec<(Key, NameHash)>,
}
