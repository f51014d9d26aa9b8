//! Small backups and points for the fuzz targets, and access to the bytes behind the checksums of a point.
#![allow(clippy::unwrap_used, reason = "a panic reports a failure to the fuzzer")]

use dist_agent_core::agents::CELL_VERSION;
use dist_agent_core::agents::saved_rows::MissingPart;
use raft_kv::RowBatch;
use rafted_value::blocks::put;

use super::layer::Layer;
use super::layout::{RECEIPT_ENTRY, ROWS_ENTRY, VALUE_ENTRY, entry_name, push_row, typed_page};
use super::objects::SeriesWriter;
use super::pieces::MAX_WHOLE_BYTES;
use super::writing::{self, Blocks, Pages};
use crate::Error;
use crate::format::Block;
use crate::store::Store;

/// Small enough that each series of a full point has several objects.
const OBJECT_BYTES: u64 = 2 << 10;
const STAMP: u64 = 9;

fn batch(rows: &[(&[u8], &[u8])]) -> RowBatch {
    let mut batch = RowBatch::default();
    rows.iter().for_each(|(key, value)| push_row(&mut batch, key, value));
    batch
}

/// Returns all kinds of blocks, as a point returns them. Each `edition` changes and deletes some records.
pub(crate) fn blocks(edition: u8) -> Vec<Block> {
    let (rows, mut types) = (batch(&[(&[edition], b"row"), (b"kept", b"row")]), Vec::new());
    put(&mut types, b"order");
    types.extend(1_u64.to_le_bytes());
    put(&mut types, b"struct Order");
    let typed_rows = [&STAMP.to_le_bytes()[..], &rows.0].concat();
    let entries = batch(&[(&entry_name(ROWS_ENTRY, "k"), &typed_rows), (&entry_name(VALUE_ENTRY, "k"), b"value")]);
    // Only the later edition has a value with pieces, so that edits of a backup file mostly hit its structure.
    let value = Vec::from_iter((0..=MAX_WHOLE_BYTES * usize::from(edition)).map(|at| (at * at / 7) as u8));
    let agents = vec![("q/m/a".to_owned(), vec![edition])];
    vec![
        Block::Moment { time: edition.into() },
        Block::Quotas(vec![("q".into(), br#"{"limit":7}"#.to_vec())]),
        Block::Keyspace { name: "a".into(), policy: b"{}".to_vec() },
        Block::of_keys("a".into(), vec![(format!("key {edition}"), value, None)]),
        Block::Requests { keyspace: "a".into(), requests: batch(&[(&entry_name(RECEIPT_ENTRY, "k"), b"reply")]) },
        Block::Keyspace { name: "agents".into(), policy: br#"{"histories":{"*":7}}"#.to_vec() },
        Block::Rows { agent: "q/m/a".into(), stamp: STAMP + u64::from(edition), rows },
        Block::Agents { version: CELL_VERSION, agents },
        Block::Keyspace { name: "b".into(), policy: b"{}".to_vec() },
        Block::of_keys("b".into(), vec![("k".into(), b"value".to_vec(), Some(7))]),
        Block::TypedKeyspace { name: "own".into(), page: typed_page(&types, &RowBatch::default()) },
        Block::TypedKeys { keyspace: "own".into(), keys: 1, page: typed_page(&types, &entries) },
        Block::End,
    ]
}

struct Source {
    blocks: std::vec::IntoIter<Block>,
    /// The stamp and the rows of the next agent.
    rows: (u64, RowBatch),
}

impl Blocks for Source {
    fn next_block(&mut self) -> Result<Block, Error> {
        match self.blocks.next().unwrap() {
            Block::Rows { stamp, rows, .. } => self.rows = (stamp, rows),
            block => return Ok(block),
        }
        self.next_block()
    }

    fn parts(&self, _: &[u8]) -> Vec<MissingPart> {
        vec![MissingPart { number: 1, stamp: self.rows.0, count: self.rows.1.iter().count() as u64 }]
    }

    fn rows(&mut self, _: &str, _: u64, page: Pages<'_>) -> Result<(), Error> {
        page(self.rows.1.clone())
    }
}

/// Writes the point with the [`blocks`] of this edition.
pub(crate) fn write(store: &dyn Store, folder: &str, base: &[Layer], edition: u8) -> Layer {
    let mut source = Source { blocks: blocks(edition).into_iter(), rows: Default::default() };
    writing::write(store, Layer::new(folder, OBJECT_BYTES), base, &mut source).unwrap().layer
}

/// Returns the index and the values of a layer.
pub(crate) fn streams(store: &dyn Store, layer: &Layer) -> [Vec<u8>; 2] {
    layer.series().map(|series| series.numbers().flat_map(|number| series.get(store, number).unwrap()).collect())
}

/// The reverse of [`streams`].
pub(crate) fn put_streams(store: &dyn Store, folder: &str, streams: [&[u8]; 2]) {
    for (series, stream) in Layer::new(folder, OBJECT_BYTES).series().into_iter().zip(streams) {
        let mut writer = SeriesWriter::new(store, series);
        writer.write(stream).and_then(|()| writer.finish()).unwrap();
    }
}
