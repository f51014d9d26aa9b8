//! Writes a shard to a snapshot and reads it back, in small pieces that each hold consecutive keys. So writing a large
//! shard needs only a few hundred KiB of additional memory. If commands change keys during the write, the old values of
//! those keys also stay in memory until the snapshot is complete.
//!
//! A *cell* holds the keys of one part of the shard's hash range. For each key, the shard also records which requests
//! have run, so that it can recognize retries. These records are grouped by the client that sent the requests, and this
//! file calls them the key's *clients*. A request without a serial number gets a separate, compact record, called a
//! *receipt*. A *move* transfers a hash range to another shard, and copies the keys in several *rounds*. The pieces
//! have this order:
//!
//! ```text
//! 1. the header
//! 2. the keys, clients and receipts of each cell that the shard owns, and the totals of its parked keys
//! 3. the keys, clients and receipts of each cell that the shard has received in an unfinished move
//! 4. the keys and receipts that were recorded as changed during a move
//! 5. the new owners of ranges that have moved to other shards
//! 6. the checkpoints, without their copies of the keys
//! 7. the table of rows, unless the replica stores it, its changes during a move, and its totals
//! ```

use std::sync::Arc;

use itertools::Itertools as _;
use rafted_value::rkyv::rancor::{Fallible, Source};
use rafted_value::rkyv::ser::{Allocator, Writer};
use rafted_value::rkyv::vec::{ArchivedVec, VecResolver};
use rafted_value::rkyv::{self, Archive, Deserialize, Serialize};
use rafted_value::{PieceError, PieceReader, PieceWriter, UpgradeError, Value, Wire, decode};

use super::Shard;
use super::archive::{AsList, Entries, Key};
use super::cells::Cells;
use super::checkpoints::{Checkpoints, Lease};
use super::copying::{Discarded, Incoming, Partial};
use super::histories::StoredHistories;
use super::indexes::{Indexes, StoredIndexes};
use super::keys::{Record, downgrade_all, upgrade_all};
use super::moves::{Destination, Moves, Ownership};
use super::requests::{KeyClients, NameHash, PageId, ReceiptRows, take_pages};
use super::tally::{ParkedTotals, StoredTotals};
use super::version::{declared, schema_of, unknown};
use crate::envelope::{envelope, opaque};
use crate::keyed_value::{KeyedValue, OlderForm, OlderForms};
use crate::rows::batch::RowBatch;

/// A piece ends as soon as its entries reach this size. The size is an estimate, based on the sizes that values report.
const PIECE_BYTES: u64 = 128 << 10;
/// The maximum number of entries in a piece. It limits a piece even if values report sizes that are too small.
const PIECE_ENTRIES: usize = 1_024;
/// The estimated overhead of an entry, in addition to its key and value.
const ENTRY_BYTES: u64 = 32;

/// The first piece: the shard's ownership, counters and other metadata.
#[derive(Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
struct ShardHeader {
    ownership: Ownership,
    last_version: u64,
    load: u64,
    partial: Option<Partial>,
    unswept: u64,
}

/// A piece after the header.
#[derive(Clone, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(super) enum Piece<K: Archive> {
    Keys(CellId, #[rkyv(with = AsList)] Entries<Record<K>>),
    Clients(CellId, #[rkyv(with = AsList)] Entries<KeyClients>),
    /// Keys that changed during a move. If the field `since` is `true`, they changed during the current round, and the
    /// next round will copy them. Otherwise they changed earlier, and the current round copies them.
    ChangedKeys {
        since: bool,
        keys: Vec<Key>,
    },
    /// The new owners of ranges that have moved from this shard.
    Redirects(Vec<Destination>),
    /// Pages of receipts (`receipts.rs`), each with its key and the lowest name hash that the page covers.
    Receipts(CellId, Vec<(Key, NameHash, Vec<u8>)>),
    /// Like `ChangedKeys`, but for receipts.
    ChangedReceipts {
        since: bool,
        receipts: Vec<(Key, NameHash)>,
    },
    Checkpoints(Vec<Lease>),
    Rows(RowBatch),
    /// Like `ChangedKeys`, but for the keys of the table.
    ChangedRows {
        since: bool,
        rows: Vec<Vec<u8>>,
    },
    /// `row_bytes` of the current and the next round, and `rate_used_until`. The box keeps the layout of this enum.
    RowCounters(Box<[u64; 3]>),
    Parked {
        is_received: bool,
        totals: Box<StoredTotals>,
    },
    ReceiptRows(Box<ReceiptRows>),
    Histories(Box<StoredHistories>),
    /// `Histories::indexed_after`.
    HistoryIndex(Box<u64>),
    Indexes(Box<StoredIndexes>),
}

/// Identifies the cell to which the entries of a piece belong.
#[derive(Debug, Clone, Copy, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub(super) struct CellId {
    lower: u32,
    is_received: bool,
}

opaque!(CellId);

envelope! {
    enum Piece<K> {
        Keys(0, 1 as AsList), Clients(0, 1 as AsList), ChangedKeys(since, keys), Redirects(0), Receipts(0, 1),
        ChangedReceipts(since, receipts), Checkpoints(0), Rows(0), ChangedRows(since, rows), RowCounters(0),
        Parked(is_received, totals), ReceiptRows(0), Histories(0), HistoryIndex(0), Indexes(0),
    }
}

type WritePiece<'a, V> = &'a dyn Fn(&mut PieceWriter<'_>, &Piece<V>) -> Result<(), PieceError>;
type ReadPiece<'a, V> = &'a dyn Fn(&[u8]) -> Result<Piece<V>, UpgradeError>;

fn write_plain<V: Wire>(pieces: &mut PieceWriter<'_>, piece: &Piece<V>) -> Result<(), PieceError> {
    pieces.write(piece)
}

fn read_plain<V: Wire>(bytes: &[u8]) -> Result<Piece<V>, UpgradeError> {
    Ok(decode::<Piece<V>>(bytes).map_err(PieceError::from)?)
}

fn side<K: KeyedValue>(shard: &mut Shard<K>, is_received: bool) -> &mut Cells<K> {
    if is_received { shard.incoming.cells_mut() } else { &mut shard.cells }
}

/// Implements `Value::write_pieces_as`.
pub(super) fn write<K: KeyedValue>(
    shard: &Shard<K>,
    version: u32,
    pieces: &mut PieceWriter<'_>,
) -> Result<bool, PieceError> {
    match schema_of(version) {
        Some(schema) if schema == K::VERSION => write_as::<K, K>(shard, pieces, &write_plain::<K>, Ok).map(|()| true),
        Some(schema) => {
            let Some(part) = declared::<K, Piece<K>>(schema) else {
                return K::older(schema, WritePieces { shard, pieces });
            };
            let write = |pieces: &mut PieceWriter<'_>, piece: &Piece<K>| {
                pieces.write_bytes(&part.write(schema, piece).map_err(|error| PieceError::Failed(error.to_string()))?)
            };
            write_as::<K, K>(shard, pieces, &write, Ok).map(|()| true)
        }
        None => Ok(false),
    }
}

/// Writes the pieces with values of the type `V`.
fn write_as<K: KeyedValue, V: Wire>(
    shard: &Shard<K>,
    pieces: &mut PieceWriter<'_>,
    write_piece: WritePiece<'_, V>,
    downgrade: impl Fn(Entries<Record<K>>) -> Result<Entries<Record<V>>, PieceError>,
) -> Result<(), PieceError> {
    let (&Shard { last_version, load, .. }, ownership) = (shard, shard.moves.ownership().clone());
    let (partial, unswept) = (shard.incoming.partial().cloned(), shard.discarded.unswept());
    pieces.write(&ShardHeader { ownership, last_version, load, partial, unswept })?;
    let mut write = |piece: Piece<V>| write_piece(pieces, &piece);
    for (is_received, cells) in [(false, &shard.cells), (true, shard.incoming.cells())] {
        for (lower, cell) in cells.cells() {
            let id = CellId { lower, is_received };
            let write_keys = |batch| write(Piece::Keys(id, downgrade(batch)?));
            in_batches(cell.keys.entries(), Record::bytes, write_keys)?;
            let write_clients = |batch| write(Piece::Clients(id, batch));
            in_batches(cell.requests.clients.entries(), KeyClients::size, write_clients)?;
            let mut pages = cell.requests.receipts.pages(None).peekable();
            while pages.peek().is_some() {
                write(Piece::Receipts(id, take_pages(&mut pages, PIECE_BYTES)))?;
            }
        }
        if let Some(totals) = cells.parked.to_stored() {
            write(Piece::Parked { is_received, totals: Box::new(totals) })?;
        }
    }
    for (since, changed) in [(false, shard.moves.round()), (true, shard.moves.changed())] {
        for keys in &changed.keys.iter().cloned().chunks(PIECE_ENTRIES) {
            write(Piece::ChangedKeys { since, keys: keys.collect() })?;
        }
        for receipts in &changed.receipts.iter().cloned().chunks(PIECE_ENTRIES) {
            write(Piece::ChangedReceipts { since, receipts: receipts.collect() })?;
        }
    }
    if !shard.moves.redirects().is_empty() {
        write(Piece::Redirects(shard.moves.redirects().to_vec()))?;
    }
    if !shard.checkpoints.is_empty() {
        write(Piece::Checkpoints(shard.checkpoints.leases()))?;
    }
    write_rows::<K, V>(shard, write)
}

fn write_rows<K: KeyedValue, V: Wire>(
    shard: &Shard<K>,
    mut write: impl FnMut(Piece<V>) -> Result<(), PieceError>,
) -> Result<(), PieceError> {
    let mut rows = shard.rows.all().peekable();
    while rows.peek().is_some() {
        let mut batch = RowBatch::default();
        while (batch.0.len() as u64) < PIECE_BYTES
            && let Some((key, value)) = rows.next()
        {
            batch.push(&key, Some(&value));
        }
        write(Piece::Rows(batch))?;
    }
    for (since, changed) in [(false, shard.moves.round()), (true, shard.moves.changed())] {
        for rows in &changed.rows.iter().map(|row| row.to_vec()).chunks(PIECE_ENTRIES) {
            write(Piece::ChangedRows { since, rows: rows.collect() })?;
        }
    }
    if shard.receipts.is_in_use() {
        write(Piece::ReceiptRows(Box::new(shard.receipts.clone())))?;
    }
    if let Some(stored) = shard.histories.to_stored() {
        write(Piece::Histories(Box::new(stored)))?;
    }
    if let Some(version) = shard.histories.indexed_after {
        write(Piece::HistoryIndex(Box::new(version)))?;
    }
    if let Some(stored) = shard.indexes.to_stored() {
        write(Piece::Indexes(Box::new(stored)))?;
    }
    if shard.moves.counters() != [0; 3] {
        write(Piece::RowCounters(Box::new(shard.moves.counters())))?;
    }
    Ok(())
}

pub(super) fn read<K: KeyedValue>(version: u32, pieces: &mut PieceReader<'_>) -> Result<Shard<K>, UpgradeError> {
    match schema_of(version) {
        Some(schema) if schema == K::VERSION => read_as::<K, K>(pieces, &read_plain::<K>, |batch| batch),
        Some(schema) => {
            let Some(part) = declared::<K, Piece<K>>(schema) else {
                return K::older(schema, ReadPieces { version, pieces });
            };
            let read = |bytes: &[u8]| part.read(schema, bytes).map_err(UpgradeError::from);
            read_as::<K, K>(pieces, &read, |batch| upgrade_all(batch, |value| value))
        }
        None => Err(unknown::<K>(version)),
    }
}

/// Reads pieces with values of the type `V`.
fn read_as<K: KeyedValue, V: Wire>(
    pieces: &mut PieceReader<'_>,
    read_piece: ReadPiece<'_, V>,
    upgrade: fn(Entries<Record<V>>) -> Entries<Record<K>>,
) -> Result<Shard<K>, UpgradeError> {
    let ShardHeader { ownership, last_version, load, partial, unswept } = pieces.read()?.ok_or(PieceError::Missing)?;
    let (moves, incoming, discarded) = (Moves::new(ownership), Incoming::new(partial), Discarded::new(unswept));
    let mut shard = Shard { moves, incoming, discarded, last_version, load, ..Shard::default() };
    while let Some(bytes) = pieces.read_bytes()? {
        match read_piece(bytes)? {
            Piece::Keys(id, batch) => side(&mut shard, id.is_received).restore(id.lower, |cell| {
                upgrade(batch).into_iter().for_each(|(key, record)| cell.keys.insert_new(key, record))
            }),
            Piece::Clients(id, batch) => side(&mut shard, id.is_received).restore(id.lower, |cell| {
                batch.into_iter().for_each(|(key, clients)| cell.requests.clients.put(key, clients))
            }),
            Piece::Receipts(id, pages) => side(&mut shard, id.is_received).restore(id.lower, |cell| {
                for (key, lower, page) in pages {
                    cell.requests.receipts.put_page(PageId::new(key, lower), page.into());
                }
            }),
            Piece::Parked { is_received, totals } => {
                side(&mut shard, is_received).parked = ParkedTotals::from_stored(*totals)
            }
            Piece::ChangedKeys { since, keys } => shard.moves.changes_mut(since).keys.extend(keys),
            Piece::ChangedReceipts { since, receipts } => shard.moves.changes_mut(since).receipts.extend(receipts),
            Piece::ChangedRows { since, rows } => shard.moves.changes_mut(since).rows.extend(rows),
            Piece::RowCounters(counters) => shard.moves.restore_counters(*counters),
            Piece::Redirects(redirects) => shard.moves.restore_redirects(redirects),
            Piece::Rows(rows) => rows.iter().for_each(|(row, value)| shard.rows.put(row, value)),
            Piece::ReceiptRows(totals) => shard.receipts = *totals,
            Piece::Histories(histories) => shard.histories.restore(*histories),
            Piece::HistoryIndex(version) => shard.histories.indexed_after = Some(*version),
            Piece::Indexes(stored) => shard.indexes = Indexes::from_stored(*stored),
            Piece::Checkpoints(leases) => shard.checkpoints = Checkpoints::without_copies(leases),
        }
    }
    Ok(shard)
}

/// Writes a snapshot with the values converted to an older version. The result is `false` if this program cannot write
/// that version.
struct WritePieces<'a, 'b, K: KeyedValue> {
    shard: &'a Shard<K>,
    pieces: &'a mut PieceWriter<'b>,
}

impl<K: KeyedValue> OlderForms<K> for WritePieces<'_, '_, K> {
    type Found = Result<bool, PieceError>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        if O::IS_WRITTEN {
            let newer = || PieceError::Failed("a value cannot be written in its older format".to_owned());
            write_as::<K, O>(self.shard, self.pieces, &write_plain::<O>, |batch| {
                downgrade_all(batch).ok_or_else(newer)
            })?;
        }
        Ok(O::IS_WRITTEN)
    }

    fn unknown(self) -> Self::Found {
        Ok(false)
    }
}

/// Reads a snapshot whose values have an older version, and upgrades them.
struct ReadPieces<'a, 'b> {
    version: u32,
    pieces: &'a mut PieceReader<'b>,
}

impl<K: KeyedValue> OlderForms<K> for ReadPieces<'_, '_> {
    type Found = Result<Shard<K>, UpgradeError>;

    fn form<O: OlderForm<K>>(self) -> Self::Found {
        read_as::<K, O>(self.pieces, &read_plain::<O>, |batch| upgrade_all(batch, O::upgrade))
    }

    fn unknown(self) -> Self::Found {
        Err(unknown::<K>(self.version))
    }
}

/// Archives a whole shard as the list of its pieces. Snapshots do not use this impl, because they write the pieces one
/// by one. The impl is used only if a whole shard is encoded as one message.
impl<K: KeyedValue> Archive for Shard<K> {
    type Archived = ArchivedVec<ArchivedVec<u8>>;
    type Resolver = (usize, VecResolver);

    fn resolve(&self, (count, resolver): Self::Resolver, out: rkyv::Place<Self::Archived>) {
        ArchivedVec::resolve_from_len(count, resolver, out);
    }
}

impl<K: KeyedValue, S: Fallible<Error: Source> + Allocator + Writer + ?Sized> Serialize<S> for Shard<K> {
    fn serialize(&self, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
        let mut list = Vec::new();
        write_as::<K, K>(self, &mut PieceWriter::to_list(&mut list), &write_plain::<K>, Ok).map_err(S::Error::new)?;
        Ok((list.len(), ArchivedVec::serialize_from_slice(&list, serializer)?))
    }
}

impl<K: KeyedValue, D: Fallible<Error: Source> + ?Sized> Deserialize<Shard<K>, D> for ArchivedVec<ArchivedVec<u8>> {
    fn deserialize(&self, _: &mut D) -> Result<Shard<K>, D::Error> {
        let list: Vec<Vec<u8>> = self.iter().map(|piece| piece.to_vec()).collect();
        let mut list = list.into_iter();
        read(<Shard<K> as Value>::VERSION, &mut PieceReader::of_list(&mut list)).map_err(D::Error::new)
    }
}

/// Divides the entries into batches of about [`PIECE_BYTES`], and calls `put` with each batch. The values are shared
/// with the shard, not copied.
fn in_batches<'a, V: 'a>(
    entries: impl Iterator<Item = (&'a Key, &'a Arc<V>)>,
    size: impl Fn(&V) -> u64,
    mut put: impl FnMut(Entries<V>) -> Result<(), PieceError>,
) -> Result<(), PieceError> {
    let (mut batch, mut bytes) = (Vec::new(), 0_u64);
    for (key, value) in entries {
        batch.push((key.clone(), value.clone()));
        bytes = bytes.saturating_add(size(value)).saturating_add(key.as_str().len() as u64 + ENTRY_BYTES);
        if bytes >= PIECE_BYTES || batch.len() >= PIECE_ENTRIES {
            put(std::mem::take(&mut batch))?;
            bytes = 0;
        }
    }
    if batch.is_empty() { Ok(()) } else { put(batch) }
}
