//! The stored format of a window in rows (`window_rows.rs`). Each part is a mark (`receipts.rs`).
//!
//! ```text
//!   part:         highest serial (8) | used (8) | time (6) | kind and length (2) | tag (1) | content | padding
//!   head, saved:  has a floor (1) | floor (8) | number of blocks (1) | parents (8) | summaries | receipts
//!   block:        receipts
//!   summary:      id (1) | count (1) | lowest serial (8) | highest serial (8)
//! ```
//!
//! The name of each receipt is its serial. A row is deleted a day after its `time`. An older program takes a saved part
//! for the mark of an erasure, and refuses all serials up to the highest.

use rafted_value::LogTime;

use super::receipts::Receipt;
use crate::hash::KeyHash;

const SUMMARY_BYTES: usize = 18;
/// The size of a head's tag and content, without the summaries and receipts.
pub(super) const FIXED_HEAD_BYTES: usize = 19;
/// A decoded window has room for a further receipt of this size.
const SPARE_BYTES: usize = 128;

/// The tag of a part.
#[derive(Debug, Clone, Copy)]
pub(super) enum Part {
    /// The row of the client's name.
    Head = 0,
    /// A row with older receipts.
    Block = 1,
    /// An entry of a backup. It refers to no blocks.
    Saved = 2,
}

/// The content of a head, or of a saved part.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// No higher serial has run.
    pub(super) highest: u64,
    /// The client is forgotten a day after this time, like `ClientWindow::used`.
    pub(super) used: LogTime,
    /// Serials up to this one may have run, even if they have no receipt.
    pub(super) floor: Option<u64>,
    /// The result of [`parents_of`] for the key, by which a restore can select the windows of deleted keys.
    pub(super) parents: [u32; 2],
    pub(super) blocks: Vec<Block>,
    /// The receipts that are in no block, in the order of their arrival.
    pub(super) newest: Vec<u8>,
}

/// The summary of a block. If requests arrive out of order, the serials of several blocks overlap.
#[derive(Debug, Clone, Copy)]
pub(super) struct Block {
    /// At least 1.
    pub(super) id: u8,
    pub(super) count: u8,
    pub(super) lowest: u64,
    pub(super) highest: u64,
}

impl Part {
    /// Returns the content of a row, if it is such a part.
    pub(super) fn content(self, row: Receipt<'_>) -> Option<&[u8]> {
        row.mark().1.strip_prefix(&[self as u8]).filter(|_| row.is_window())
    }

    pub(super) fn matches(self, row: Receipt<'_>) -> bool {
        self.content(row).is_some()
    }
}

/// Returns the timestamp by which a row expires. A head may be deleted somewhat later.
pub(super) fn timestamp(row: Receipt<'_>) -> LogTime {
    if Part::Head.matches(row) { LogTime::from_millis(row.mark().0[1]) } else { row.time() }
}

/// Returns the hashes of a key's text before its first and its second slash. A missing slash gives 0.
pub(super) fn parents_of(key: &str) -> [u32; 2] {
    let mut hashes = key.match_indices('/').map(|(at, _)| KeyHash::of(&key[..at]).0);
    std::array::from_fn(|_| hashes.next().unwrap_or(0))
}

/// Whether a row is a head that refers to blocks.
pub(super) fn has_blocks(row: Receipt<'_>) -> bool {
    Part::Head.content(row).and_then(|content| content.get(1 + size_of::<u64>())).is_some_and(|count| *count > 0)
}

impl Window {
    pub(super) fn decode(part: Part, row: Receipt<'_>) -> Option<Self> {
        let (has_floor, rest) = part.content(row)?.split_first()?;
        let (floor, rest) = rest.split_first_chunk::<8>()?;
        let (count, rest) = rest.split_first()?;
        let (parents, rest) = rest.split_first_chunk::<8>()?;
        let (summaries, receipts) = rest.split_at_checked(usize::from(*count) * SUMMARY_BYTES)?;
        let mut newest: Vec<u8> = Vec::with_capacity(receipts.len() + SPARE_BYTES);
        newest.extend_from_slice(receipts);
        let [highest, used] = row.mark().0;
        Some(Self {
            highest,
            used: LogTime::from_millis(used),
            floor: (*has_floor != 0).then_some(u64::from_le_bytes(*floor)),
            parents: std::array::from_fn(|index| u32::from_le_bytes(parents.as_chunks::<4>().0[index])),
            blocks: summaries.as_chunks::<SUMMARY_BYTES>().0.iter().map(Block::decode).collect(),
            newest,
        })
    }

    pub(super) fn encode(&self, part: Part, time: LogTime) -> Vec<u8> {
        let length = FIXED_HEAD_BYTES + self.blocks.len() * SUMMARY_BYTES + self.newest.len();
        let mut content = Receipt::begin_window([self.highest, self.used.as_millis()], time, length);
        content.extend([part as u8, u8::from(self.floor.is_some())]);
        content.extend(self.floor.unwrap_or(0).to_le_bytes());
        content.push(self.blocks.len() as u8);
        content.extend_from_slice(self.parents.map(u32::to_le_bytes).as_flattened());
        for block in &self.blocks {
            content.extend([block.id, block.count]);
            content.extend(block.lowest.to_le_bytes());
            content.extend(block.highest.to_le_bytes());
        }
        content.extend_from_slice(&self.newest);
        content
    }
}

impl Block {
    /// Returns the key of the block's row. It differs from that of the head only in the last byte.
    pub(super) fn row(self, head: &[u8]) -> Vec<u8> {
        let mut row = head.to_vec();
        row[head.len() - 1] ^= self.id;
        row
    }

    pub(super) fn encode(self, receipts: &[u8], time: LogTime) -> Vec<u8> {
        let mut content = Receipt::begin_window([self.highest, 0], time, 1 + receipts.len());
        content.push(Part::Block as u8);
        content.extend_from_slice(receipts);
        content
    }

    /// Returns the receipts in a row, unless another block has taken this id.
    pub(super) fn receipts(self, row: Receipt<'_>) -> Option<&[u8]> {
        Part::Block.content(row).filter(|_| row.mark().0[0] == self.highest)
    }

    fn decode(summary: &[u8; SUMMARY_BYTES]) -> Self {
        let serial = |index: usize| u64::from_le_bytes(summary[2..].as_chunks::<8>().0[index]);
        Self { id: summary[0], count: summary[1], lowest: serial(0), highest: serial(1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_have_these_bytes() {
        let hex = |part: Vec<u8>| String::from_iter(part[16..].iter().map(|byte| format!("{byte:02x}")));
        let (block, time) = (Block { id: 1, count: 2, lowest: 4, highest: 5 }, LogTime::from_millis(8));
        let used = LogTime::from_millis(7);
        let window =
            Window { highest: 6, used, floor: Some(3), parents: [10, 11], blocks: vec![block], newest: vec![9] };
        let (mark, content) = (
            "0600000000000000070000000000000008000000000026e0",
            "010300000000000000010a0000000b00000001020400000000000000050000000000000009",
        );
        assert_eq!(hex(window.encode(Part::Head, time)), format!("{mark}00{content}"));
        assert_eq!(hex(window.encode(Part::Saved, time)), format!("{mark}02{content}"));
        assert_eq!(hex(block.encode(&[9], time)), "0500000000000000000000000000000008000000000002e00109");
        assert_eq!(block.row(&[3, 3]), [3, 2]);
    }
}
