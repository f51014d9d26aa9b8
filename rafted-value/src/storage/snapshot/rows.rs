//! The table of a value, in and beside its snapshot. After the value's pieces, a snapshot names the table's *tree* of
//! files, if there is one, and lists the changes that the tree is missing.
//!
//! ```text
//! tree:  name | the tree's number of flushes u64 | the snapshot's id u64 | freed bytes u64 | (start | end) ..
//! rows:  (key | 0, or 1 and the value) .., in the order of their keys
//! ```
//!
//! Each start and end describe a long gap (`value/table/gaps.rs`). Releases with forms 4 ignore and drop the gaps.
//!
//! The changes are written to the tree only after the snapshot is durable. They give the same table on top of the old
//! tree and on top of the new one. So the log's pointer is the only commit point, and a failed flush loses nothing.
//! Large changes skip the snapshot: they go to a new tree first (`tables/replica_table/drafts.rs`).
//!
//! A snapshot that is sent to another node names no tree. The sender *exports* a copy with all rows, and the receiver
//! writes these rows to a new tree.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use rkyv::util::AlignedVec;

use super::damaged;
use super::file::{Source, SourceReader, Spool};
use super::format::{FrameReader, FrameWriter, Kind};
use crate::codec::{Coded, Malformed, Reader, Writer, coded};
use crate::storage::engine::Change;
use crate::storage::tables::{SalvagedBase, TreeBase};
use crate::value::table::Table;

/// Rows are added to a piece until it has this size.
const PIECE_BYTES: usize = 128 << 10;

/// A snapshot keeps gaps until their keys have this size. After a restart, scans step through the other gaps.
const MAX_GAP_BYTES: usize = 256 << 10;

pub(super) type Frames = FrameReader<SourceReader>;

/// The piece that names a tree.
pub(super) struct NamedTree {
    pub(super) name: String,
    pub(super) flushes: u64,
    pub(super) snapshot: u64,
    pub(super) freed_bytes: u64,
}

coded!(struct NamedTree { name, flushes, snapshot, freed_bytes });

impl NamedTree {
    pub(super) fn decode(piece: &[u8]) -> io::Result<Self> {
        Self::read(&mut Reader::new(Bytes::copy_from_slice(piece), "name of a table")).map_err(malformed)
    }

    /// Checks the number of flushes that the tree's files have.
    pub(super) fn check(&self, found: u64) -> io::Result<()> {
        let Self { name, flushes, .. } = self;
        if found != *flushes && Some(found) != flushes.checked_add(1) {
            return Err(damaged(&format!("it needs the table {name} after {flushes} flushes, but found {found}")));
        }
        Ok(())
    }
}

/// Writes the rest of the snapshot `id`.
pub(super) fn write(mut frames: FrameWriter<Spool>, id: u64, table: &Table) -> io::Result<Source> {
    if let Some(base) = table.base::<TreeBase>() {
        let (name, mut piece) = (base.tree.name().to_owned(), Writer::default());
        NamedTree { name, flushes: base.flushes(), snapshot: id, freed_bytes: table.freed_bytes() }.write(&mut piece);
        write_gaps(&mut piece, table);
        frames.piece(Kind::Tree, &piece.into_bytes())?;
    }
    write_changes(frames, table.changes())
}

/// Reads the rest of a snapshot. `open` finds a tree by its name.
pub(super) fn read(mut frames: Frames, open: impl FnOnce(&str) -> io::Result<TreeBase>) -> io::Result<Table> {
    let mut table = Table::default();
    if let Some(piece) = next_piece(&mut frames, Kind::Tree)? {
        let tree = NamedTree::decode(&piece)?;
        let base = open(&tree.name)?;
        tree.check(base.flushes())?;
        let is_complete = base.includes(tree.snapshot);
        table = Table::on(Arc::new(base));
        add_gaps(&piece, &table).map_err(malformed)?;
        if is_complete {
            return Ok(table);
        }
        table.note_freed(tree.freed_bytes);
    }
    add_changes(frames, table)
}

/// Like [`read`], but uses the changes even if the tree has them, because its copy may be damaged.
pub(super) fn read_salvaged(
    mut frames: Frames,
    open: impl FnOnce(&str) -> io::Result<SalvagedBase>,
) -> io::Result<Table> {
    let Some(piece) = next_piece(&mut frames, Kind::Tree)? else { return add_changes(frames, Table::default()) };
    let tree = NamedTree::decode(&piece)?;
    let base = open(&tree.name)?;
    base.flushes().map_or(Ok(()), |found| tree.check(found))?;
    add_changes(frames, Table::on(Arc::new(base)))
}

pub(super) fn write_gaps(piece: &mut Writer, table: &Table) {
    for (start, end) in table.long_gaps(MAX_GAP_BYTES) {
        piece.slice(&start);
        piece.slice(&end);
    }
}

/// Reads the gaps in the piece that names a tree.
pub(super) fn add_gaps(piece: &[u8], table: &Table) -> Result<(), Malformed> {
    let mut reader = Reader::new(Bytes::copy_from_slice(piece), "gaps of a table");
    NamedTree::read(&mut reader)?;
    while !reader.is_empty() {
        let (start, end) = (reader.slice()?, reader.slice()?);
        table.add_long_gap(&start, &end);
    }
    Ok(())
}

fn add_changes(mut frames: Frames, mut table: Table) -> io::Result<Table> {
    changes(&mut frames).try_for_each(|change| change.map(|(key, value)| table.set(key, value)))?;
    frames.end().map(|()| table)
}

/// Reads the changes one piece at a time.
pub(super) fn changes(frames: &mut Frames) -> impl Iterator<Item = io::Result<Change>> {
    let mut reader = Reader::new(Bytes::new(), "");
    let mut next = move || {
        if reader.is_empty() {
            let Some(piece) = next_piece(frames, Kind::Rows)? else { return Ok(None) };
            reader = Reader::new(Bytes::from_owner(piece), "rows of a snapshot");
        }
        let (key, value) = (reader.slice().map_err(malformed)?, reader.option(Reader::slice).map_err(malformed)?);
        Ok(Some((key[..].into(), value.map(|value| value[..].into()))))
    };
    std::iter::from_fn(move || next().transpose())
}

/// Copies the pieces before the table to a new snapshot. Returns both snapshots at that position.
pub(super) fn copy_value(source: &Source, id: u64, spool: Spool) -> io::Result<(Frames, FrameWriter<Spool>)> {
    let (mut frames, mut copy) = (FrameReader::begin(source.reader())?, FrameWriter::begin(spool, id)?);
    for kind in [Kind::Head, Kind::Sessions, Kind::Value] {
        while let Some(piece) = next_piece(&mut frames, kind)? {
            copy.piece(kind, &piece)?;
        }
    }
    Ok((frames, copy))
}

pub(super) fn write_changes(
    mut frames: FrameWriter<Spool>,
    changes: impl Iterator<Item = Change>,
) -> io::Result<Source> {
    let mut changes = changes.peekable();
    while changes.peek().is_some() {
        let mut piece = Writer::default();
        while piece.len() < PIECE_BYTES
            && let Some((key, value)) = changes.next()
        {
            piece.slice(&key);
            piece.option(value.as_deref(), Writer::slice);
        }
        frames.piece(Kind::Rows, &piece.into_bytes())?;
    }
    frames.end()?.finish()
}

fn next_piece(frames: &mut Frames, kind: Kind) -> io::Result<Option<AlignedVec>> {
    let mut piece = AlignedVec::new();
    (frames.peek()? == kind).then(|| frames.piece(kind, &mut piece).map(|()| piece)).transpose()
}

fn malformed(error: Malformed) -> io::Error {
    damaged(&error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_gaps_follow_the_name_of_the_tree_until_a_scrub() {
        let (table, restarted, mut piece) = (Table::default(), Table::default(), Writer::default());
        table.add_long_gap(b"a", b"c");
        table.add_long_gap(b"e", b"g");
        NamedTree { name: "tree".into(), flushes: 1, snapshot: 2, freed_bytes: 3 }.write(&mut piece);
        write_gaps(&mut piece, &table);
        let piece = piece.into_bytes();
        assert!(piece.ends_with(b"\x01\0\0\0e\x01\0\0\0g"));
        assert_eq!(NamedTree::decode(&piece).unwrap().freed_bytes, 3);
        add_gaps(&piece, &restarted).unwrap();
        assert_eq!(restarted.long_gaps(4), table.long_gaps(MAX_GAP_BYTES));
        assert_eq!(restarted.long_gaps(3).len(), 1);
        assert!(restarted.is_known_empty(b"e", b"g") && !restarted.is_known_empty(b"a", b"g"));
        restarted.forget_long_gaps();
        assert!(restarted.long_gaps(MAX_GAP_BYTES).is_empty());
    }
}
