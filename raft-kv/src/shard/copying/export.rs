//! Encodes the chunks of a move, at its source.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use itertools::Either;
use rafted_value::rkyv::Archive;
use rafted_value::{Context, Wire, encode};

use super::batch::{Batch, ReceiptBatch};
use crate::hash::{HashRange, KeyHash, fingerprint};
use crate::history::rules::HistoryRules;
use crate::index::layout::{derived_rows, is_terms};
use crate::keyed_value::{KeyedValue, OlderForm, OlderForms};
use crate::rows::OVERHEAD_BYTES_PER_ROW;
use crate::rows::batch::RowBatch;
use crate::rows::layout::{HISTORY_RULES, INDEX_RULES, Space};
use crate::shard::archive::{Entries, Key};
use crate::shard::indexes::Indexes;
use crate::shard::keys::{Record, downgrade_all};
use crate::shard::message::{Chunk, Fragment};
use crate::shard::moves::Cursor;
use crate::shard::parking::{KeyReader, copy_of};
use crate::shard::requests::{KeyClients, NameHash, PageId, RequestCells as _, SavedKeys as _, take_pages};
use crate::shard::row_store::RowStore;
use crate::shard::version::{declared, schema_in};

/// The maximum number of keys in a chunk.
const MAX_KEYS_PER_CHUNK: usize = 512;
/// The intended size of a chunk in bytes, based on the sizes that the values report. Keys are added until the chunk
/// reaches this size, so the last key may push the chunk over it.
const MAX_SIZE_PER_CHUNK: u64 = 256 << 10;
/// The maximum encoded size of a chunk's keys. A single key that is larger is sent in fragments.
const MAX_BYTES_PER_CHUNK: usize = 512 << 10;
/// The approximate size of a chunk of receipts. It is small, because the target shard inserts the receipts one by one.
const MAX_RECEIPT_BYTES_PER_CHUNK: u64 = 128 << 10;
/// The maximum memory of a chunk's rows, unless it has only one. A move copies one chunk per round trip, which takes
/// long on busy nodes. So this is close to the limit on commands.
const MAX_ROW_BYTES_PER_CHUNK: usize = 1_792 << 10;
/// The maximum number of keys in a block. The target's other commands wait while it inserts them.
const MAX_KEYS_PER_BLOCK: usize = 2_048;
/// A block ends once its parked records have this size.
const PARKED_BYTES_PER_BLOCK: usize = 896 << 10;

/// The parts of a shard that a move copies.
pub(crate) struct Export<'a, K> {
    pub(in crate::shard) keys: KeyReader<'a, K>,
    pub(in crate::shard) rows: &'a RowStore,
    pub(in crate::shard) rules: &'a HistoryRules,
    pub(in crate::shard) indexes: &'a Indexes,
}

/// Why a shard does not export a chunk.
#[derive(Debug)]
pub(crate) enum NotExported {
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

/// The round that a chunk belongs to.
#[derive(Clone, Copy)]
struct Round {
    range: HashRange,
    /// The first round copies everything in the range, and later rounds copy only the changes.
    is_first: bool,
    /// Whether parked records are copied without being decoded.
    has_blocks: bool,
    /// The version in which values are encoded.
    schema: u32,
}

type Exported = Result<ChunkContent, NotExported>;

/// The encoded keys of one chunk, and the position at which the chunk ends.
struct ChunkContent {
    keys: Vec<u8>,
    fragment: Option<Fragment>,
    to: Cursor,
}

impl<K: KeyedValue> Export<'_, K> {
    /// Returns the chunk that begins at position `from` of the given round.
    pub(crate) fn chunk(
        &self,
        context: &Context<'_>,
        workflow: u64,
        round: u32,
        chunk: u32,
        from: Cursor,
    ) -> Result<Chunk, NotExported> {
        let exported = self.keys.moves.ownership().exported(workflow).filter(|(_, current, _)| *current == round);
        let Some((range, _, is_last)) = exported else {
            let phase = self.keys.moves.ownership().phase();
            return Err(format!("round {round} of workflow {workflow} cannot be exported: this shard {phase}").into());
        };
        let schema = schema_in::<K>(context);
        let has_blocks = round == 0 && self.keys.has_parked();
        let (pass, mut sessions) = (Round { range, is_first: round == 0, has_blocks, schema }, Vec::new());
        let after_rows = if is_last { Cursor::Sessions(None) } else { Cursor::End };
        let has_rows = self.rows_to_copy(pass, &[]).next().is_some();
        let after_receipts = if has_rows { Cursor::Rows(Vec::new()) } else { after_rows.clone() };
        let content = match &from {
            Cursor::Rows(from) => {
                let (RowBatch(keys), next) = self.export_rows(pass, from);
                ChunkContent { keys, fragment: None, to: next.map_or(after_rows, Cursor::Rows) }
            }
            Cursor::Sessions(after) => {
                let found = context.session_records(range.lower().0..=range.upper().0, *after);
                sessions = found.bytes;
                let to = found.next.map_or(Cursor::End, |next| Cursor::Sessions(Some(next)));
                ChunkContent { keys: Vec::new(), fragment: None, to }
            }
            Cursor::Start => self.export_keys(pass, None, after_receipts)?,
            Cursor::Key(key) => self.export_keys(pass, Some(key), after_receipts)?,
            Cursor::Within { key, offset, stamp } => self.export_fragment(key, *offset, *stamp, schema)?,
            Cursor::Receipts(from) => self.export_receipts(pass, from.as_ref(), after_receipts)?,
            Cursor::End => return Err(format!("round {round} of workflow {workflow} has no more chunks").into()),
        };
        let ChunkContent { keys, fragment, to } = content;
        Ok(Chunk { workflow, round, chunk, from, to, schema, keys, fragment, sessions })
    }

    /// Encodes the next complete keys after `after`, or the first fragment of a large key.
    fn export_keys(&self, round: Round, after: Option<&str>, after_receipts: Cursor) -> Exported {
        if round.has_blocks
            && let Some(block) = self.export_block(round, after)?
        {
            return Ok(block);
        }
        let following = (after.map_or(Unbounded, Excluded), Unbounded);
        let mut keys: Vec<Key> = if round.is_first {
            self.keys.walk(round.range, after, MAX_KEYS_PER_CHUNK)
        } else {
            self.keys.moves.round().keys.range::<_, str>(following).take(MAX_KEYS_PER_CHUNK).cloned().collect()
        };
        let is_full = keys.len() == MAX_KEYS_PER_CHUNK;
        let fitting = self.count_fitting(&keys);
        let is_cut = fitting < keys.len();
        keys.truncate(fitting);
        let mut bytes = self.encoded(&keys, round.schema)?;
        let mut was_halved = false;
        // The encoded values may be larger than `KeyedValue::size` has reported, so check the real size.
        while bytes.len() > MAX_BYTES_PER_CHUNK && keys.len() > 1 {
            keys.truncate(keys.len() / 2);
            bytes = self.encoded(&keys, round.schema)?;
            was_halved = true;
        }
        let has_receipts = || match round.is_first {
            true => self.keys.cells.receipt_pages(round.range, None).next().is_some(),
            false => !self.keys.moves.round().receipts.is_empty(),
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

    /// Returns the next keys as a block, in one scan of the table. Returns `None` if none of them can be copied as it
    /// is stored, or if the others are too large.
    fn export_block(&self, round: Round, after: Option<&str>) -> Result<Option<ChunkContent>, NotExported> {
        let (mut parked, mut others, mut size, mut last) = (RowBatch::default(), Vec::new(), 0_u64, None);
        for ((_, key), row) in self.keys.walk_rows(round.range, after, MAX_KEYS_PER_BLOCK) {
            match row.and_then(|row| copy_of(self.keys.table, key.as_str(), row, round.schema, MAX_SIZE_PER_CHUNK)) {
                Some(copy) => parked.push(key.as_str().as_bytes(), Some(&copy[..])),
                None => {
                    size = size.saturating_add(self.reported_size(key.as_str()));
                    if size > MAX_SIZE_PER_CHUNK || others.len() == MAX_KEYS_PER_CHUNK {
                        break;
                    }
                    others.push(key.clone());
                }
            }
            last = Some(key);
            if parked.0.len() >= PARKED_BYTES_PER_BLOCK {
                break;
            }
        }
        let Some(last) = last.filter(|_| !parked.is_empty()) else { return Ok(None) };
        let (others, mut block) = (self.encoded(&others, round.schema)?, RowBatch::default());
        if others.len() > MAX_BYTES_PER_CHUNK {
            return Ok(None);
        }
        block.push(&[], Some(&others[..]));
        block.0.extend_from_slice(&parked.0);
        let to = Cursor::Key(last.as_str().to_owned());
        Ok(Some(ChunkContent { keys: block.0, fragment: Some(Fragment::BLOCK), to }))
    }

    /// Encodes the next receipts. The first round copies whole pages of receipts, and later rounds copy single
    /// receipts.
    fn export_receipts(&self, round: Round, from: Option<&(String, NameHash)>, after_receipts: Cursor) -> Exported {
        let from = from.map(|(key, name)| (Key::new(key), *name));
        let mut batch = ReceiptBatch::default();
        let next = if round.is_first {
            let from = from.map(|(key, name)| PageId::new(key, name));
            let mut pages = self.keys.cells.receipt_pages(round.range, from);
            let taken = take_pages(&mut pages, MAX_RECEIPT_BYTES_PER_CHUNK);
            batch.present.extend(taken.into_iter().map(|(key, _, page)| (key, page)));
            pages.next().map(|(id, _)| (id.key.clone(), id.lower))
        } else {
            let (mut changed, mut bytes) =
                (self.keys.moves.round().receipts.range((from.map_or(Unbounded, Included), Unbounded)), 0);
            while bytes < MAX_RECEIPT_BYTES_PER_CHUNK
                && let Some((key, name)) = changed.next()
            {
                let (in_cell, mut encoded) = (self.keys.cells.requests(KeyHash::of(key.as_str())), Vec::new());
                if let Some(receipt) = in_cell.and_then(|in_cell| in_cell.receipts.find(key.as_str(), *name)) {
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

    /// Returns the rows of one chunk, and the key at which the next chunk begins.
    fn export_rows(&self, round: Round, from: &[u8]) -> (RowBatch, Option<Vec<u8>>) {
        let (mut batch, mut bytes) = (RowBatch::default(), 0);
        for (key, value) in self.rows_to_copy(round, from) {
            let rows = 1 + value.as_deref().filter(|_| is_terms(&key)).map_or(0, derived_rows);
            bytes += rows * (key.len() + OVERHEAD_BYTES_PER_ROW as usize) + value.as_deref().map_or(0, <[u8]>::len);
            if bytes > MAX_ROW_BYTES_PER_CHUNK && !batch.is_empty() {
                return (batch, Some(key.to_vec()));
            }
            batch.push(&key, value.as_deref());
        }
        (batch, None)
    }

    /// Returns the rows that a round copies, beginning at the key `from`.
    fn rows_to_copy(&self, round: Round, from: &[u8]) -> impl Iterator<Item = (Arc<[u8]>, Option<Arc<[u8]>>)> {
        if !round.is_first {
            let keys = self.keys.moves.round().rows.range::<_, [u8]>((Included(from), Unbounded));
            return Either::Left(keys.map(|key| match &key[..] {
                HISTORY_RULES => (key.clone(), encode(self.rules).ok().map(|rules| Arc::from(&rules[..]))),
                INDEX_RULES => (key.clone(), self.indexes.encoded_rules()),
                _ => (key.clone(), self.rows.table_of(key).get(key)),
            }));
        }
        let ranges = Space::ALL.map(|space| space.range(round.range)).into_iter();
        let rows = ranges.flat_map(move |(start, end)| self.rows.table_of(&start).range(from.max(&start), &end));
        Either::Right(rows.map(|(key, value)| (key, Some(value))))
    }

    /// Returns the next fragment of a large key. If the key has changed since its first fragment was exported, skips
    /// the key, because a later round copies it again.
    fn export_fragment(&self, key: &str, offset: u64, stamp: u64, schema: u32) -> Exported {
        let bytes = self.encoded(&[Key::new(key)], schema)?;
        let (offset, now) = (usize::try_from(offset).unwrap_or(usize::MAX), fingerprint(&bytes));
        let to = Cursor::Key(key.to_owned());
        if now == stamp && offset < bytes.len() {
            return Ok(fragment(key.to_owned(), &bytes, offset, stamp));
        }
        if self.keys.moves.changed().keys.contains(key) {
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
            size = size.saturating_add(self.reported_size(key.as_str()));
            if size >= MAX_SIZE_PER_CHUNK {
                return at + 1;
            }
        }
        keys.len()
    }

    fn reported_size(&self, key: &str) -> u64 {
        let record = self.keys.record(key).map_or(0, |record| record.bytes());
        let clients = self.keys.clients(key).map_or(0, |clients| clients.size());
        record.saturating_add(clients).saturating_add(key.len() as u64)
    }

    /// Encodes the keys, with their values in version `schema`.
    fn encoded(&self, keys: &[Key], schema: u32) -> Result<Vec<u8>, NotExported> {
        let (mut records, mut clients) = (Entries::<Record<K>>::new(), Entries::<KeyClients>::new());
        let (mut without_record, mut without_clients) = (Vec::new(), Vec::new());
        for key in keys {
            match self.keys.record(key.as_str()) {
                Some(record) => records.push((key.clone(), record)),
                None => without_record.push(key.clone()),
            }
            match self.keys.clients(key.as_str()) {
                Some(known) => clients.push((key.clone(), known)),
                None => without_clients.push(key.clone()),
            }
        }
        let batch = Batch { records, clients, without_record, without_clients };
        if let Some(part) = declared::<K, Batch<K>>(schema) {
            return part.write(schema, &batch).or_else(|error| no_older_form(schema, &error.to_string()));
        }
        if schema == K::VERSION { batch.encoded() } else { K::older(schema, WriteBatch { batch, schema }) }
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
        let Some(records) = records else { return no_older_form(schema, "`OlderForm::downgrade`") };
        Batch { records, clients, without_record, without_clients }.encoded()
    }

    fn unknown(self) -> Self::Found {
        no_older_form(self.schema, "`KeyedValue::older`")
    }
}

fn no_older_form(schema: u32, cause: &str) -> Result<Vec<u8>, NotExported> {
    Err(NotExported::NoOlderForm(format!(
        "other nodes may support only version {schema} of the values, and this program cannot convert every value to \
         that version ({cause}); the shard can be split or merged once the upgrade is released and the \
         shard has run another command"
    )))
}

fn fragment(key: String, bytes: &[u8], offset: usize, stamp: u64) -> ChunkContent {
    let end = bytes.len().min(offset.saturating_add(MAX_BYTES_PER_CHUNK));
    let to = if end == bytes.len() { Cursor::Key(key) } else { Cursor::Within { key, offset: end as u64, stamp } };
    let fragment = Some(Fragment { offset: offset as u64, total: bytes.len() as u64, stamp });
    ChunkContent { keys: bytes[offset..end].to_vec(), fragment, to }
}
