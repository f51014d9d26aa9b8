//! Copies keys from one shard to another: the source exports chunks, and the target installs them.
//!
//! A chunk holds complete keys, or a fragment of one large key. For each key, the chunk has the value and the key's
//! *clients*. These are records of the requests that each client has run on the key, and are used to recognize retries.
//! If a key has no value, the chunk says so, and the target removes any value that it received earlier for that key.
//! Likewise, if a key has no clients, the target removes those that it received earlier. The source always exports a
//! key's current state. The copy runs in *rounds*: a key that changes during one round is copied again in the next.
//!
//! A request with a name but no serial number is recorded separately, in a *receipt* (`receipts.rs`). A key may have
//! millions of receipts in pages, so these are sent after the keys, in separate chunks. Rows follow them, and include
//! all newer receipts (`moving_rows.rs`).
//!
//! The user's value type has a version. A chunk encodes its values in the version that the source uses for its
//! snapshots. During an upgrade, the source keeps using the old version until it has run a command of the new version.
//! The old program can therefore read the chunks, and shards can be split and merged even while the upgrade can still
//! be rolled back.

use std::ops::Bound::{Excluded, Included, Unbounded};

use rafted_value::rkyv::{Archive, Deserialize, Serialize};
use rafted_value::{Context, Wire, decode, encode};

use super::Shard;
use super::archive::{AsList, Entries, Key};
use super::keys::{Record, downgrade_all, upgrade_all};
use super::message::{Chunk, Fragment};
use super::moves::step::{Cursor, StepRefused};
use super::requests::idempotency::KeyClients;
use super::requests::receipts::{NameHash, PageId, Receipt, take_pages};
use crate::hash::{HashRange, KeyHash, fingerprint};
use crate::keyed_value::{KeyedValue, OlderForm, OlderForms};
use crate::rows::batch::RowBatch;

/// The maximum number of keys in a chunk.
const MAX_KEYS_PER_CHUNK: usize = 512;
/// The intended size of a chunk in bytes, based on the sizes that the values report. Keys are added until the chunk
/// reaches this size, so the last key may push the chunk over it.
const MAX_SIZE_PER_CHUNK: u64 = 256 << 10;
/// The maximum encoded size of a chunk's keys. A single key that is larger is sent in fragments.
pub(super) const MAX_BYTES_PER_CHUNK: usize = 512 << 10;
/// The approximate size of a chunk of receipts. It is small, because the target shard inserts the receipts one by one.
const MAX_RECEIPT_BYTES_PER_CHUNK: u64 = 128 << 10;

/// The bytes received so far of a key that is too large for one chunk.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(crate) struct Partial {
    pub(super) stamp: u64,
    pub(super) bytes: Vec<u8>,
}

/// The content of a chunk, before it is encoded.
#[derive(Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
struct Batch<K: Archive> {
    #[rkyv(with = AsList)]
    records: Entries<Record<K>>,
    #[rkyv(with = AsList)]
    clients: Entries<KeyClients>,
    /// The keys that have no value.
    without_record: Vec<Key>,
    /// The keys that have no clients.
    without_clients: Vec<Key>,
}

/// The content of a chunk that begins at [`Cursor::Receipts`].
#[derive(Default, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
struct ReceiptBatch {
    /// Keys, each with some of its encoded receipts.
    present: Vec<(Key, Vec<u8>)>,
    /// The receipts that the source has forgotten.
    absent: Vec<(Key, NameHash)>,
}

/// Why a shard does not export a chunk.
#[derive(Debug)]
pub(super) enum NotExported {
    /// Either a key cannot be encoded, or the requested round is already over. The round is over if another node has
    /// taken over the copying, and has begun a later round.
    NotNow(String),
    /// The values must be sent in an older version, but cannot be converted to that version.
    NoOlderForm(String),
}

impl From<String> for NotExported {
    fn from(reason: String) -> Self {
        Self::NotNow(reason)
    }
}

/// The encoded keys of one chunk, and the position at which the chunk ends.
struct ChunkContent {
    keys: Vec<u8>,
    fragment: Option<Fragment>,
    to: Cursor,
}

impl<K: KeyedValue> Shard<K> {
    /// Returns the chunk that begins at position `from` of the given round.
    pub(super) fn export(
        &self,
        context: &Context<'_>,
        workflow: u64,
        round: u32,
        chunk: u32,
        from: Cursor,
    ) -> Result<Chunk, NotExported> {
        let exported = self.ownership.exported(workflow).filter(|(_, current, _)| *current == round);
        let Some((range, _, is_last)) = exported else {
            let phase = self.ownership.phase();
            return Err(format!("round {round} of workflow {workflow} cannot be exported: this shard {phase}").into());
        };
        let schema = context.written_version().and_then(Self::schema_of).unwrap_or(K::VERSION);
        let mut sessions = Vec::new();
        let after_rows = if is_last { Cursor::Sessions(None) } else { Cursor::End };
        let has_rows = self.rows_to_copy(range, round, &[]).next().is_some();
        let after_receipts = if has_rows { Cursor::Rows(Vec::new()) } else { after_rows.clone() };
        let content = match &from {
            Cursor::Rows(from) => {
                let (RowBatch(keys), next) = self.export_rows(range, round, from);
                ChunkContent { keys, fragment: None, to: next.map_or(after_rows, Cursor::Rows) }
            }
            Cursor::Sessions(after) => {
                let found = context.session_records(range.lower().0..=range.upper().0, *after);
                sessions = found.bytes;
                let to = found.next.map_or(Cursor::End, |next| Cursor::Sessions(Some(next)));
                ChunkContent { keys: Vec::new(), fragment: None, to }
            }
            Cursor::Start => self.export_keys(range, round, None, after_receipts, schema)?,
            Cursor::Key(key) => self.export_keys(range, round, Some(key), after_receipts, schema)?,
            Cursor::Within { key, offset, stamp } => self.export_fragment(key, *offset, *stamp, schema)?,
            Cursor::Receipts(from) => self.export_receipts(range, round, from.as_ref(), after_receipts)?,
            Cursor::End => return Err(format!("round {round} of workflow {workflow} has no more chunks").into()),
        };
        let ChunkContent { keys, fragment, to } = content;
        Ok(Chunk { workflow, round, chunk, from, to, schema, keys, fragment, sessions })
    }

    /// Encodes the next complete keys after `after`, or the first fragment of a large key.
    fn export_keys(
        &self,
        range: HashRange,
        round: u32,
        after: Option<&str>,
        after_receipts: Cursor,
        schema: u32,
    ) -> Result<ChunkContent, NotExported> {
        let following = (after.map_or(Unbounded, Excluded), Unbounded);
        let mut keys: Vec<Key> = if round == 0 {
            self.walk(range, after, MAX_KEYS_PER_CHUNK)
        } else {
            self.round.keys.range::<_, str>(following).take(MAX_KEYS_PER_CHUNK).cloned().collect()
        };
        let is_full = keys.len() == MAX_KEYS_PER_CHUNK;
        let fitting = self.count_fitting(&keys);
        let is_cut = fitting < keys.len();
        keys.truncate(fitting);
        let mut bytes = self.encoded(&keys, schema)?;
        let mut was_halved = false;
        // The encoded values may be larger than `KeyedValue::size` has reported, so check the real size.
        while bytes.len() > MAX_BYTES_PER_CHUNK && keys.len() > 1 {
            keys.truncate(keys.len() / 2);
            bytes = self.encoded(&keys, schema)?;
            was_halved = true;
        }
        let has_receipts = || match round {
            0 => self.cells.receipt_pages(range, None).next().is_some(),
            _ => !self.round.receipts.is_empty(),
        };
        let after_keys = || if has_receipts() { Cursor::Receipts(None) } else { after_receipts };
        let Some(last) = keys.last().map(|key| key.as_str().to_owned()) else {
            return Ok(ChunkContent { keys: Vec::new(), fragment: None, to: after_keys() });
        };
        if bytes.len() > MAX_BYTES_PER_CHUNK {
            return Ok(fragment(last, &bytes, 0, fingerprint(&bytes)));
        }
        let to = if is_full || is_cut || was_halved { Cursor::Key(last) } else { after_keys() };
        Ok(ChunkContent { keys: bytes, fragment: None, to })
    }

    /// Encodes the next receipts. The first round copies whole pages of receipts, and later rounds copy single
    /// receipts.
    fn export_receipts(
        &self,
        range: HashRange,
        round: u32,
        from: Option<&(String, NameHash)>,
        after_receipts: Cursor,
    ) -> Result<ChunkContent, NotExported> {
        let from = from.map(|(key, name)| (Key::new(key), *name));
        let mut batch = ReceiptBatch::default();
        let next = if round == 0 {
            let from = from.map(|(key, name)| PageId::new(key, name));
            let mut pages = self.cells.receipt_pages(range, from.as_ref());
            let taken = take_pages(&mut pages, MAX_RECEIPT_BYTES_PER_CHUNK);
            batch.present.extend(taken.into_iter().map(|(key, _, page)| (key, page)));
            pages.next().map(|(id, _)| (id.key.clone(), id.lower))
        } else {
            let (mut changed, mut bytes) =
                (self.round.receipts.range((from.map_or(Unbounded, Included), Unbounded)), 0);
            while bytes < MAX_RECEIPT_BYTES_PER_CHUNK
                && let Some((key, name)) = changed.next()
            {
                let mut encoded = Vec::new();
                if let Some(receipt) = self.cells.receipt_of(key.as_str(), *name) {
                    receipt.write(&mut encoded);
                }
                bytes += (size_of::<(Key, NameHash)>() + key.as_str().len() + encoded.len()) as u64;
                match encoded.is_empty() {
                    true => batch.absent.push((key.clone(), *name)),
                    false => batch.present.push((key.clone(), encoded)),
                }
            }
            changed.next().cloned()
        };
        let to = next.map_or(after_receipts, |(key, name)| Cursor::Receipts(Some((key.as_str().into(), name))));
        let keys = encode(&batch).map_err(|error| error.to_string())?.to_vec();
        Ok(ChunkContent { keys, fragment: None, to })
    }

    /// Returns the next fragment of a large key. If the key has changed since its first fragment was exported, skips
    /// the key, because a later round copies it again.
    fn export_fragment(&self, key: &str, offset: u64, stamp: u64, schema: u32) -> Result<ChunkContent, NotExported> {
        let bytes = self.encoded(&[Key::new(key)], schema)?;
        let (offset, now) = (usize::try_from(offset).unwrap_or(usize::MAX), fingerprint(&bytes));
        let to = Cursor::Key(key.to_owned());
        if now == stamp && offset < bytes.len() {
            return Ok(fragment(key.to_owned(), &bytes, offset, stamp));
        }
        if self.changed.keys.contains(key) {
            return Ok(ChunkContent { keys: Vec::new(), fragment: None, to });
        }
        // No command has written the key, but its encoding has changed since the first fragment was exported. So
        // restart from the key's first byte. The encoding can change for two reasons. This replica may run a newer
        // program than the replica that exported the first fragment. Or some of the key's idempotency records may have
        // expired and been dropped.
        if bytes.len() > MAX_BYTES_PER_CHUNK {
            return Ok(fragment(key.to_owned(), &bytes, 0, now));
        }
        Ok(ChunkContent { keys: bytes, fragment: None, to })
    }

    /// Returns how many of `keys` go into one chunk, based on the sizes that the values report; at least one.
    fn count_fitting(&self, keys: &[Key]) -> usize {
        let mut size = 0_u64;
        for (at, key) in keys.iter().enumerate() {
            let key = key.as_str();
            let record = self.record(key).map_or(0, |record| record.size);
            let clients = self.clients(key).map_or(0, |clients| clients.size());
            size = size.saturating_add(record).saturating_add(clients).saturating_add(key.len() as u64);
            if size >= MAX_SIZE_PER_CHUNK {
                return at + 1;
            }
        }
        keys.len()
    }

    /// Encodes the keys, with their values in version `schema`.
    fn encoded(&self, keys: &[Key], schema: u32) -> Result<Vec<u8>, NotExported> {
        let (mut records, mut clients) = (Entries::<Record<K>>::new(), Entries::<KeyClients>::new());
        let (mut without_record, mut without_clients) = (Vec::new(), Vec::new());
        for key in keys {
            match self.record(key.as_str()) {
                Some(record) => records.push((key.clone(), record)),
                None => without_record.push(key.clone()),
            }
            match self.clients(key.as_str()) {
                Some(known) => clients.push((key.clone(), known)),
                None => without_clients.push(key.clone()),
            }
        }
        let batch = Batch { records, clients, without_record, without_clients };
        if schema == K::VERSION { batch.encoded() } else { K::older(schema, WriteBatch { batch, schema }) }
    }

    /// Installs a chunk. On an error, the shard is unchanged.
    pub(super) fn install(&mut self, context: &Context<'_>, chunk: Chunk) -> Result<(), StepRefused> {
        let unreadable = |reason: String| StepRefused::Unreadable { reason };
        if !Self::reads_schema(chunk.schema) {
            let (found, known) = (chunk.schema, K::VERSION);
            return Err(unreadable(format!("the chunk has values of version {found}, but this program has {known}")));
        }
        // First check everything that may be refused, and only then change the shard.
        let mut ownership = self.ownership.clone();
        if !ownership.install(chunk.workflow, (chunk.round, chunk.chunk), &chunk.from, &chunk.to)? {
            return Ok(());
        }
        if let Cursor::Rows(_) = chunk.from {
            self.ownership = ownership;
            self.install_rows(&RowBatch(chunk.keys));
            return Ok(());
        }
        if let Cursor::Receipts(_) = chunk.from {
            let batch: ReceiptBatch = decode(&chunk.keys).map_err(|error| unreadable(error.to_string()))?;
            self.ownership = ownership;
            for (key, receipts) in batch.present {
                Receipt::all(&receipts).for_each(|receipt| self.received.put_receipt(key.as_str(), receipt));
            }
            batch.absent.into_iter().for_each(|(key, name)| self.received.remove_receipt(key.as_str(), name));
            return Ok(());
        }
        let (batch, partial) = self.decode_batch(chunk.schema, chunk.keys, chunk.fragment).map_err(unreadable)?;
        context.adopt_sessions(&chunk.sessions).map_err(|error| unreadable(error.to_string()))?;
        self.ownership = ownership;
        self.partial = partial;
        let Some(batch) = batch else { return Ok(()) };
        // An earlier round may have copied these keys, and they may be parked by now.
        for key in batch.records.iter().map(|(key, _)| key).chain(&batch.without_record).map(Key::as_str) {
            self.wake(KeyHash::of(key), key);
            self.wake_clients(KeyHash::of(key), key);
        }
        batch.without_record.iter().for_each(|key| self.erase_parked(KeyHash::of(key.as_str()), key.as_str()));
        batch.records.into_iter().for_each(|(key, record)| self.received.put(key, record));
        batch.clients.into_iter().for_each(|(key, clients)| self.received.put_clients(key, clients));
        batch.without_record.iter().for_each(|key| self.received.remove(key.as_str()));
        batch.without_clients.iter().for_each(|key| self.received.remove_clients(key));
        Ok(())
    }

    /// Decodes a chunk. Returns the chunk's complete keys, if any. If a key is still incomplete, also returns that
    /// key's bytes, which must be kept for the next chunk. Drops the fragments received earlier if this chunk does not
    /// continue them.
    fn decode_batch(
        &self,
        schema: u32,
        keys: Vec<u8>,
        fragment: Option<Fragment>,
    ) -> Result<(Option<Batch<K>>, Option<Partial>), String> {
        let whole = match fragment {
            None if keys.is_empty() => return Ok((None, None)),
            None => keys,
            Some(Fragment { offset, total, stamp }) => {
                let mut bytes = match &self.partial {
                    Some(partial) if offset > 0 && partial.stamp == stamp => partial.bytes.clone(),
                    _ => Vec::new(),
                };
                if bytes.len() as u64 != offset {
                    return Err(format!(
                        "the chunk begins at byte {offset} of a key, but {} bytes of that key have been received",
                        bytes.len()
                    ));
                }
                bytes.extend(keys);
                if (bytes.len() as u64) < total {
                    return Ok((None, Some(Partial { stamp, bytes })));
                }
                bytes
            }
        };
        let batch = if schema == K::VERSION {
            decode(&whole).map_err(|error| error.to_string())
        } else {
            K::older(schema, ReadBatch(&whole))
        };
        Ok((Some(batch?), None))
    }
}

impl<V: Wire + Clone> Batch<V> {
    fn encoded(&self) -> Result<Vec<u8>, NotExported> {
        encode(self).map(|bytes| bytes.to_vec()).map_err(|error| NotExported::NotNow(error.to_string()))
    }
}

/// Encodes the content of a chunk with an older version of the value type.
struct WriteBatch<K: Archive> {
    batch: Batch<K>,
    schema: u32,
}

impl<K: KeyedValue> OlderForms<K> for WriteBatch<K> {
    type Found = Result<Vec<u8>, NotExported>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        let Self { batch: Batch { records, clients, without_record, without_clients }, schema } = self;
        let records = if O::IS_WRITTEN || records.is_empty() { downgrade_all::<K, O>(records) } else { None };
        let Some(records) = records else { return no_older_form(schema) };
        Batch { records, clients, without_record, without_clients }.encoded()
    }

    fn unknown(self) -> Self::Found {
        no_older_form(self.schema)
    }
}

fn no_older_form(schema: u32) -> Result<Vec<u8>, NotExported> {
    Err(NotExported::NoOlderForm(format!(
        "other nodes may support only version {schema} of the values, and this program cannot convert every value to \
         that version (`OlderForm::downgrade`); the shard can be split or merged once the upgrade is released and the \
         shard has run another command"
    )))
}

/// Decodes the content of a chunk.
struct ReadBatch<'a>(&'a [u8]);

impl<K: KeyedValue> OlderForms<K> for ReadBatch<'_> {
    type Found = Result<Batch<K>, String>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        let Batch { records, clients, without_record, without_clients } =
            decode::<Batch<O>>(self.0).map_err(|error| error.to_string())?;
        Ok(Batch { records: upgrade_all(records), clients, without_record, without_clients })
    }

    fn unknown(self) -> Self::Found {
        Err("this program does not know the version of the chunk's values".to_owned())
    }
}

fn fragment(key: String, bytes: &[u8], offset: usize, stamp: u64) -> ChunkContent {
    let end = bytes.len().min(offset.saturating_add(MAX_BYTES_PER_CHUNK));
    let to = if end == bytes.len() { Cursor::Key(key) } else { Cursor::Within { key, offset: end as u64, stamp } };
    let fragment = Some(Fragment { offset: offset as u64, total: bytes.len() as u64, stamp });
    ChunkContent { keys: bytes[offset..end].to_vec(), fragment, to }
}
