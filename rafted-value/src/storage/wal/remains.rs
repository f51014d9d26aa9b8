//! Reads what is left of a damaged log, for a salvage. Unlike `replay.rs`, it corrects a flipped bit, and continues
//! after a batch that stays invalid. So a replica's entries may have gaps.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::index::{Index, Item, Location};
use super::record::{
    self, ALIGNMENT, BATCH_HEADER_BYTES, BatchHeader, FIRST_OFFSET, Record, SEGMENT_HEADER_BYTES, Salt, SegmentHeader,
    UNUSED, find_magic, location_crc,
};
use super::scan::{find_header, is_partial_batch};
use super::segment::segment_number;
use super::summary::{LogEntry, ReplicaLogState, ReplicaRecord};
use crate::disk::{Disk, DiskFile};
use crate::storage::correction;

const FIRST: usize = FIRST_OFFSET as usize;

/// The readable records of a log.
#[derive(Default)]
pub(crate) struct LogRemains {
    index: Index,
    /// The needed segments, by use number.
    segments: BTreeMap<u64, Segment>,
    /// One line for each damage, including the corrected ones.
    pub(crate) damage: Vec<String>,
    /// Whether records are missing.
    pub(crate) has_gaps: bool,
}

struct Segment {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    header: SegmentHeader,
    flipped_bits: Vec<usize>,
    has_bad_sectors: bool,
}

/// The valid batches of a segment, each with the offset of its body.
type Batches = Vec<(BatchHeader, usize)>;

impl LogRemains {
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let mut log = Self::default();
        let mut segments = log.find_segments(disk, dir)?;
        let Some((&newest_use, newest)) = segments.iter_mut().next_back() else { return Ok(log) };
        let oldest_use = newest.scan()?.1.last().map_or(newest.header.oldest_use, |(last, _)| last.oldest_use);
        if !segments.contains_key(&oldest_use) {
            log.add_gap(format!("{}: the oldest segment is missing", dir.display()));
        }
        let mut next_sequence = None;
        for (use_number, mut segment) in segments.split_off(&oldest_use.min(newest_use)) {
            let (bytes, batches) = segment.scan()?;
            let (path, mut end, mut expected) = (segment.path.display(), FIRST, segment.header.first_sequence);
            if next_sequence.is_some_and(|next| next != expected) {
                log.add_gap(format!("{path}: the records before this segment are damaged or missing"));
            }
            for (batch, body) in batches {
                if batch.sequence != expected {
                    log.add_gap(format!("{path}, byte {end}: records are damaged"));
                }
                (end, expected) = (body + batch.body_length as usize, batch.sequence + 1);
                for found in record::records(&bytes[body..end]).map_while(Result::ok) {
                    let (offset, length) = (body as u32 + found.offset, found.length);
                    let location = Location::Written { use_number, offset, length };
                    log.index.apply(found.replica, &found.record, location, None);
                }
            }
            // At the end of the log, no later batch reveals a gap.
            if use_number == newest_use && (segment.has_bad_sectors || is_partial_batch(&bytes, end, use_number)) {
                log.add_gap(format!("{path}, byte {end}: the end is damaged, or was torn by a power loss"));
            }
            let corrected = |bit: &usize| format!("{path}, byte {}: a flipped bit was corrected", bit / 8);
            log.damage.extend(segment.flipped_bits.iter().map(corrected));
            next_sequence = Some(expected);
            log.segments.insert(use_number, segment);
        }
        Ok(log)
    }

    pub(crate) fn replicas(&self) -> Vec<ReplicaRecord> {
        self.index.replicas()
    }

    pub(crate) fn state(&self, replica: u64) -> ReplicaLogState {
        self.index.state(replica).unwrap_or_default()
    }

    pub(crate) fn entry(&self, replica: u64, index: u64) -> Option<LogEntry> {
        let Location::Written { use_number, offset, length } = self.index.location(replica, Item::Entry(index))? else {
            return None;
        };
        let (segment, mut bytes) = (self.segments.get(&use_number)?, vec![0; length as usize]);
        segment.file.read_at(&mut bytes, offset.into()).ok()?;
        let bits = segment.flipped_bits.iter().filter_map(|bit| bit.checked_sub(8 * offset as usize));
        bits.filter(|bit| bit / 8 < length as usize).for_each(|bit| correction::flip(&mut bytes, bit));
        let (_, Record::Entry { term, index, payload }, _) = record::decode(&bytes)? else { return None };
        Some(LogEntry { term, index, payload: Bytes::copy_from_slice(payload) })
    }

    fn add_gap(&mut self, damage: String) {
        self.damage.push(damage);
        self.has_gaps = true;
    }

    fn find_segments(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<BTreeMap<u64, Segment>> {
        let mut files = Vec::new();
        for name in disk.list(dir)?.into_iter().filter(|name| segment_number(name).is_some()) {
            let (path, mut head) = (dir.join(name), [0; SEGMENT_HEADER_BYTES]);
            let file = disk.open_to_read(&path)?;
            let is_valid = |bytes: &[u8]| SegmentHeader::decode(bytes).is_ok();
            if file.read_at(&mut head, 0).is_ok()
                && !is_valid(&head)
                && let Some(bit) = correction::by_trial(&mut head, SEGMENT_HEADER_BYTES, is_valid)
            {
                self.damage.push(format!("{}, byte {}: a flipped bit was corrected", path.display(), bit / 8));
            }
            files.push((path, file, SegmentHeader::decode(&head).ok()));
        }
        let salt = files.iter().find_map(|(.., header)| header.map(|header| header.salt));
        let mut segments = BTreeMap::new();
        for (path, file, mut header) in files {
            if header.is_none() {
                let (bytes, has_bad_sectors) = correction::read_around_errors(&*file)?;
                if has_bad_sectors {
                    self.add_gap(format!("{}: the disk cannot read a part", path.display()));
                }
                // Without a batch, the node has stopped while it created the file.
                let Some(first) = find_magic(&bytes, FIRST) else { continue };
                header = salt.and_then(|salt| header_from_batch(&bytes, first, salt));
                self.damage.push(format!("{}: its header is damaged", path.display()));
                self.has_gaps |= header.is_none() || first != FIRST;
            }
            if header.is_some_and(|header| Some(header.salt) != salt) {
                let mixed = format!("{} and another segment belong to different nodes: remove one", path.display());
                return Err(io::Error::other(mixed));
            }
            if let Some(header) = header.filter(|header| header.use_number != UNUSED) {
                segments.insert(
                    header.use_number,
                    Segment { path, file, header, flipped_bits: Vec::new(), has_bad_sectors: false },
                );
            }
        }
        Ok(segments)
    }
}

/// A batch repeats all fields of its segment's header, except for the salt.
fn header_from_batch(bytes: &[u8], at: usize, salt: Salt) -> Option<SegmentHeader> {
    let use_number = u64::from_le_bytes(*bytes[at + 8..].first_chunk()?);
    let BatchHeader { sequence, oldest_use, .. } = BatchHeader::decode(&bytes[at..], &salt, use_number, at as u64)?;
    Some(SegmentHeader { salt, use_number, first_sequence: sequence, oldest_use })
}

impl Segment {
    /// Returns the corrected content, and its batches.
    fn scan(&mut self) -> io::Result<(Vec<u8>, Batches)> {
        let (mut bytes, has_bad_sectors) = correction::read_around_errors(&*self.file)?;
        let (mut next, mut expected, mut batches) = (Some(FIRST), self.header.first_sequence, Batches::new());
        self.has_bad_sectors = has_bad_sectors;
        self.flipped_bits.clear();
        while let Some(at) = next {
            if let Some(batch) = self.batch_at(&mut bytes, at).filter(|batch| batch.sequence >= expected) {
                batches.push((batch, at + BATCH_HEADER_BYTES));
                (next, expected) = (Some(at + BATCH_HEADER_BYTES + batch.body_length as usize), batch.sequence + 1);
            } else {
                let SegmentHeader { salt, use_number, .. } = self.header;
                next = find_header(&bytes, at + ALIGNMENT, &salt, use_number, |later| later.sequence > expected);
            }
        }
        Ok((bytes, batches))
    }

    fn batch_at(&mut self, bytes: &mut [u8], at: usize) -> Option<BatchHeader> {
        let SegmentHeader { salt, use_number, .. } = self.header;
        let (head, rest) = bytes.get_mut(at..)?.split_at_mut_checked(BATCH_HEADER_BYTES)?;
        let decode = |head: &[u8]| BatchHeader::decode(head, &salt, use_number, at as u64);
        if decode(head).is_none() {
            let bit = correction::by_trial(head, BATCH_HEADER_BYTES, |head| decode(head).is_some())?;
            self.flipped_bits.push(8 * at + bit);
        }
        let (batch, start) = (decode(head)?, at + BATCH_HEADER_BYTES);
        let body = rest.get_mut(..batch.body_length as usize)?;
        let difference = location_crc(&salt, use_number, start as u64, body) ^ batch.body_crc;
        let bit = if difference == 0 { None } else { Some(correction::by_crc(body, difference)?) };
        record::records(body).all(|record| record.is_ok()).then(|| {
            self.flipped_bits.extend(bit.map(|bit| 8 * start + bit));
            batch
        })
    }
}
