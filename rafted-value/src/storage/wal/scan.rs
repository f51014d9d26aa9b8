//! Scans a single segment (one file of the log): reads its batches and their records, as long as the batches are valid
//! and in sequence. A scan needs nothing from other segments, so many segments can be scanned in parallel.
//!
//! Segment files are reused, and a file gets a higher *use number* (`use_number`) with each reuse. A file may
//! therefore contain stale batches with an older use number.

use super::record::{
    ALIGNMENT, BATCH_HEADER_BYTES, BatchHeader, FIRST_OFFSET, FoundRecord, Record, Salt, SegmentHeader, find_magic,
    records,
};

/// The valid part of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) batches: u64,
    /// The offset of the last valid batch; `None` if the segment has no batch.
    pub(super) last: Option<usize>,
    /// The offset at which the last valid batch ends. If there is no batch, the offset at which the first batch would
    /// start.
    pub(super) end: usize,
    /// The use number of the oldest segment that the log still needs. Each batch stores such a number, and this field
    /// has the one from the last valid batch. If there is no batch, the number comes from the segment's header.
    pub(super) oldest_use: u64,
    /// Whether the last record is `Closed`, which means that the log was closed properly.
    pub(super) closed: bool,
}

/// A problem in a batch whose checksums are valid: the batch is malformed, or has an unknown format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Flaw {
    Damage {
        offset: u64,
        what: String,
    },
    /// A batch has a format that this program does not know.
    Version {
        offset: u64,
        found: u16,
    },
}

/// Reads the batches of a segment up to the first one that is invalid, is out of sequence, or has a [`Flaw`]. Calls
/// `visit` with each record and its offset in the segment.
pub(super) fn scan(
    bytes: &[u8],
    salt: &Salt,
    header: &SegmentHeader,
    mut visit: impl FnMut(u32, FoundRecord<'_>),
) -> (Extent, Option<Flaw>) {
    let end = FIRST_OFFSET as usize;
    let mut extent = Extent { batches: 0, last: None, end, oldest_use: header.oldest_use, closed: false };
    while let Some((batch, end)) = next_batch(bytes, salt, header, &extent) {
        let start = extent.end;
        let body_offset = start + BATCH_HEADER_BYTES;
        let mut count = 0;
        for record in records(&bytes[body_offset..end]) {
            let record = match record {
                Ok(record) => record,
                Err(bad) => {
                    let offset = (body_offset + bad.offset as usize) as u64;
                    let what = "a record is invalid or of an unknown kind".into();
                    return (Extent { closed: false, ..extent }, Some(Flaw::Damage { offset, what }));
                }
            };
            count += 1;
            extent.closed = record.record == Record::Closed;
            // The cast is lossless, because offsets in a segment fit into 32 bits.
            visit(body_offset as u32 + record.offset, record);
        }
        if count != batch.count {
            let what = format!("a batch should have {} records, but has {count}", batch.count);
            return (Extent { closed: false, ..extent }, Some(Flaw::Damage { offset: start as u64, what }));
        }
        extent = Extent { batches: extent.batches + 1, last: Some(start), end, oldest_use: batch.oldest_use, ..extent };
    }
    // Check whether the next bytes are a valid batch header of another format version. Such a batch is not an
    // interrupted write, so it must not be dropped. Only a program that knows that version can read the batch.
    let rest = bytes.get(extent.end..).unwrap_or_default();
    let offset = extent.end as u64;
    let other = BatchHeader::other_version(rest, salt, header.use_number, offset);
    (extent, other.map(|found| Flaw::Version { offset, found }))
}

/// Returns the header and the end offset of the next batch, if the batch is valid and has the expected sequence number.
fn next_batch(bytes: &[u8], salt: &Salt, header: &SegmentHeader, extent: &Extent) -> Option<(BatchHeader, usize)> {
    let at = extent.end;
    let batch = BatchHeader::decode(bytes.get(at..)?, salt, header.use_number, at as u64)?;
    let body_offset = at + BATCH_HEADER_BYTES;
    let end = body_offset.checked_add(batch.body_length as usize)?;
    let body = bytes.get(body_offset..end)?;
    let is_next = batch.sequence == header.first_sequence + extent.batches;
    (is_next && batch.matches(body, salt, at as u64)).then_some((batch, end))
}

/// Searches for a batch header, beginning at the offset `from`. The header must be valid for `use_number`, and `wanted`
/// must accept it. Returns the offset of the first such header.
pub(super) fn find_header(
    bytes: &[u8],
    from: usize,
    salt: &Salt,
    use_number: u64,
    wanted: impl Fn(&BatchHeader) -> bool,
) -> Option<usize> {
    let mut at = from;
    while let Some(candidate) = find_magic(bytes, at) {
        match BatchHeader::decode(&bytes[candidate..], salt, use_number, candidate as u64) {
            Some(header) if wanted(&header) => return Some(candidate),
            _ => at = candidate + ALIGNMENT,
        }
    }
    None
}

/// Whether the bytes at offset `at` are the start of a partly written batch. The caller must already have checked that
/// there is no valid batch at `at`. A partly written batch begins with the magic bytes and the current use number,
/// while stale batches have an older use number.
pub(super) fn is_partial_batch(bytes: &[u8], at: usize, use_number: u64) -> bool {
    let header = bytes.get(at..at + BATCH_HEADER_BYTES).unwrap_or_default();
    find_magic(header, 0) == Some(0) && header[8..16] == use_number.to_le_bytes()
}
