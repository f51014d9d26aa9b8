//! The on-disk format of the log. The log consists of files (*segments*), each of which contains batches of records.
//! Numbers are little endian. Records and batches are padded with zeros to a multiple of 8 bytes. In the headers below,
//! `8 version 4` means that the field `version` starts at byte 8 and has 4 bytes. The fields of a record's body are
//! shown with their size only.
//!
//! ```text
//! segment  0        4096                                                   segment_bytes
//!          | header | batch | batch | batch | bytes of an earlier use, or zeros |
//!
//! segment header (64 bytes; the rest of the first 4096 bytes is unused)
//!   0 magic 8 | 8 version 4 | 12 zero 4 | 16 salt 16 | 32 use 8 | 40 first sequence 8
//!   48 oldest use 8 | 56 zero 4 | 60 crc of 0..60
//!
//! batch header (48 bytes), then the body: `count` records
//!   0 magic 4 | 4 version 2 | 6 zero 2 | 8 use 8 | 16 sequence 8 | 24 oldest use 8
//!   32 count 4 | 36 body length 4 | 40 crc of the body 4 | 44 crc of 0..44
//!
//! record (a header of 24 bytes, then a body that depends on the kind)
//!   0 body length 4 | 4 crc of the record's other bytes 4 | 8 replica 8 | 16 kind 1 | 17 flag 1 | 18 zero 6
//!   created    incarnation 8 | group length 4 | group | detail
//!   removed    nothing
//!   entry      term 8 | index 8 | payload
//!   vote       term 8 | voted for 8                                   flag: committed
//!   truncate   index 8: drop the entries above it                     flag: 0 = drop all entries
//!   purge      term 8 | index 8
//!   committed  term 8 | index 8
//!   snapshot   term 8 | index 8 | file length 4 | meta length 4 | file | meta | inline
//!                                                                     flag: 0 = no position
//!   closed     nothing (replica 0): the log was closed properly
//! ```
//!
//! Segment files are reused. Each time a file becomes the active segment (the one being written), it gets the next *use
//! number* (`use` above), which is unique in the directory. `oldest use` is the use number of the oldest segment that
//! is still needed. The *salt* is a random value that all segments of a log share.
//!
//! The checksums of a batch's header and body also cover the salt, the use number and the file offset. So stale bytes
//! from an earlier use of the file cannot look like a valid batch, and neither can user data. Each record also has its
//! own checksum, so that a single record can be verified without reading its whole batch. A record's checksum does not
//! cover the offset. The record can therefore be copied unchanged to another segment.

use super::{ReplicaRecord, SnapshotPointer, VoteRecord};
use crate::status::LogPosition;
use bytes::{Buf, Bytes};

pub(crate) const FORMAT_VERSION: u16 = crate::formats::LOG;
/// The offset of a segment's first batch. It is large enough that the batch never shares a disk sector with the
/// segment's header.
pub(crate) const FIRST_OFFSET: u64 = 4096;
pub(crate) const SEGMENT_HEADER_BYTES: usize = 64;
pub(crate) const BATCH_HEADER_BYTES: usize = 48;
pub(crate) const RECORD_HEADER_BYTES: usize = 24;
/// Batches and records start at multiples of this.
pub(crate) const ALIGNMENT: usize = 8;
/// The use number of a preallocated segment that was never used.
pub(crate) const UNUSED: u64 = 0;
/// No log reaches this use number, sequence number or index. A higher one is invalid, so readers can add to them.
const MAX_NUMBER: u64 = u64::MAX / 2;

pub(super) const SEGMENT_MAGIC: [u8; 8] = *b"RV-WAL\r\n";
pub(super) const BATCH_MAGIC: [u8; 4] = *b"RVb\n";

pub(crate) type Salt = [u8; 16];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) salt: Salt,
    /// The use number: either [`UNUSED`], or larger than all earlier use numbers.
    pub(crate) use_number: u64,
    /// The sequence number of the segment's first batch.
    pub(crate) first_sequence: u64,
    /// The use number of the oldest segment that must be read at startup. If the segment has batches, the `oldest_use`
    /// of its last batch overrides this field.
    pub(crate) oldest_use: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SegmentHeaderError {
    /// The header is missing or damaged.
    Invalid,
    /// A newer program wrote the segment.
    Version(u32),
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        bytes[0..8].copy_from_slice(&SEGMENT_MAGIC);
        bytes[8..12].copy_from_slice(&u32::from(FORMAT_VERSION).to_le_bytes());
        bytes[16..32].copy_from_slice(&self.salt);
        put_u64(&mut bytes, 32, self.use_number);
        put_u64(&mut bytes, 40, self.first_sequence);
        put_u64(&mut bytes, 48, self.oldest_use);
        let crc = crc32c::crc32c(&bytes[..60]);
        put_u32(&mut bytes, 60, crc);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, SegmentHeaderError> {
        if bytes.len() < SEGMENT_HEADER_BYTES || bytes[0..8] != SEGMENT_MAGIC {
            return Err(SegmentHeaderError::Invalid);
        }
        let version = get_u32(bytes, 8);
        if version > u32::from(FORMAT_VERSION) {
            return Err(SegmentHeaderError::Version(version));
        }
        if get_u32(bytes, 60) != crc32c::crc32c(&bytes[..60]) || get_u64(bytes, 32).max(get_u64(bytes, 40)) > MAX_NUMBER
        {
            return Err(SegmentHeaderError::Invalid);
        }
        let mut salt = [0; 16];
        salt.copy_from_slice(&bytes[16..32]);
        Ok(Self {
            salt,
            use_number: get_u64(bytes, 32),
            first_sequence: get_u64(bytes, 40),
            oldest_use: get_u64(bytes, 48),
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) use_number: u64,
    /// The sequence number of the batch. The numbering continues from one segment to the next.
    pub(crate) sequence: u64,
    /// Once this batch is synced, segments with smaller use numbers are no longer needed.
    pub(crate) oldest_use: u64,
    pub(crate) count: u32,
    pub(crate) body_length: u32,
    pub(crate) body_crc: u32,
}

impl BatchHeader {
    /// Encodes the header into the space reserved at the start of `batch`. `offset` is the file offset at which the
    /// batch will be written.
    pub(crate) fn seal(mut self, batch: &mut [u8], salt: &Salt, offset: u64) {
        let (header, body) = batch.split_at_mut(BATCH_HEADER_BYTES);
        self.body_length = u32_of(body.len());
        self.body_crc = location_crc(salt, self.use_number, offset + BATCH_HEADER_BYTES as u64, body);
        header.fill(0);
        header[0..4].copy_from_slice(&BATCH_MAGIC);
        header[4..6].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        put_u64(header, 8, self.use_number);
        put_u64(header, 16, self.sequence);
        put_u64(header, 24, self.oldest_use);
        put_u32(header, 32, self.count);
        put_u32(header, 36, self.body_length);
        put_u32(header, 40, self.body_crc);
        let crc = location_crc(salt, self.use_number, offset, &header[..44]);
        put_u32(header, 44, crc);
    }

    /// Decodes a batch header that was read at `offset` in the segment `use_number`. Returns `None` if the header is
    /// invalid.
    pub(crate) fn decode(bytes: &[u8], salt: &Salt, use_number: u64, offset: u64) -> Option<Self> {
        let magic = bytes.len() >= BATCH_HEADER_BYTES && bytes[0..4] == BATCH_MAGIC;
        if !magic
            || bytes[4..6] != FORMAT_VERSION.to_le_bytes()
            || get_u64(bytes, 8) != use_number
            || use_number.max(get_u64(bytes, 16)) > MAX_NUMBER
            || get_u32(bytes, 44) != location_crc(salt, use_number, offset, &bytes[..44])
        {
            return None;
        }
        Some(Self {
            use_number,
            sequence: get_u64(bytes, 16),
            oldest_use: get_u64(bytes, 24),
            count: get_u32(bytes, 32),
            body_length: get_u32(bytes, 36),
            body_crc: get_u32(bytes, 40),
        })
    }

    /// Returns the format version of the batch header at the start of `bytes`, if the header is valid but the version
    /// is unknown. Such a header can still be validated, because every format stores the version, the use number and
    /// the checksum at the same offsets.
    pub(crate) fn other_version(bytes: &[u8], salt: &Salt, use_number: u64, offset: u64) -> Option<u16> {
        let magic = bytes.len() >= BATCH_HEADER_BYTES && bytes[0..4] == BATCH_MAGIC;
        let is_whole = magic
            && get_u64(bytes, 8) == use_number
            && get_u32(bytes, 44) == location_crc(salt, use_number, offset, &bytes[..44]);
        let version = is_whole.then(|| u16::from_le_bytes([bytes[4], bytes[5]]));
        version.filter(|&version| version != FORMAT_VERSION)
    }

    /// Whether `body` matches the checksum in this header. `offset` is the file offset of the header.
    pub(crate) fn matches(&self, body: &[u8], salt: &Salt, offset: u64) -> bool {
        let offset = offset + BATCH_HEADER_BYTES as u64;
        location_crc(salt, self.use_number, offset, body) == self.body_crc
    }
}

/// Searches for the magic bytes of a batch header, beginning at the offset `first`. Returns the first aligned offset at
/// which they occur.
pub(crate) fn find_magic(bytes: &[u8], first: usize) -> Option<usize> {
    let mut at = first;
    while at + BATCH_HEADER_BYTES <= bytes.len() {
        if bytes[at..at + 4] == BATCH_MAGIC {
            return Some(at);
        }
        at += ALIGNMENT;
    }
    None
}

/// Changes the version in a batch header and updates the checksum, as if a program with that format version had written
/// the header.
#[cfg(test)]
pub(crate) fn change_version(header: &mut [u8], version: u16, salt: &Salt, use_number: u64, offset: u64) {
    header[4..6].copy_from_slice(&version.to_le_bytes());
    let crc = location_crc(salt, use_number, offset, &header[..44]);
    put_u32(header, 44, crc);
}

pub(super) fn location_crc(salt: &Salt, use_number: u64, offset: u64, bytes: &[u8]) -> u32 {
    let mut seed = [0; 32];
    seed[..16].copy_from_slice(salt);
    seed[16..24].copy_from_slice(&use_number.to_le_bytes());
    seed[24..].copy_from_slice(&offset.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&seed), bytes)
}

/// A record of the log. Each record except `Closed` belongs to one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Record<'a> {
    Created(ReplicaRecord),
    Removed,
    Entry {
        term: u64,
        index: u64,
        payload: &'a [u8],
    },
    Vote(VoteRecord),
    /// Drops the entries above this index, or all entries if it is `None`.
    Truncate(Option<u64>),
    Purge(LogPosition),
    Committed(LogPosition),
    Snapshot(SnapshotPointer),
    Closed,
}

const CREATED: u8 = 1;
const REMOVED: u8 = 2;
const ENTRY: u8 = 3;
const VOTE: u8 = 4;
const TRUNCATE: u8 = 5;
const PURGE: u8 = 6;
const COMMITTED: u8 = 7;
const SNAPSHOT: u8 = 8;
const CLOSED: u8 = 9;

impl Record<'_> {
    /// Appends the record to `bytes` and returns its length, without the padding.
    pub(crate) fn encode(&self, replica: u64, bytes: &mut Vec<u8>) -> u32 {
        let start = bytes.len();
        bytes.resize(start + RECORD_HEADER_BYTES, 0);
        let (kind, flag) = self.encode_body(bytes);
        let end = bytes.len();
        let record = &mut bytes[start..];
        put_u32(record, 0, u32_of(end - start - RECORD_HEADER_BYTES));
        put_u64(record, 8, replica);
        record[16] = kind;
        record[17] = u8::from(flag);
        let crc = record_crc(record);
        put_u32(record, 4, crc);
        bytes.resize(padded(bytes.len()), 0);
        u32_of(end - start)
    }

    fn encode_body(&self, bytes: &mut Vec<u8>) -> (u8, bool) {
        match self {
            Record::Created(created) => {
                bytes.extend_from_slice(&created.incarnation.to_le_bytes());
                bytes.extend_from_slice(&u32_of(created.group.len()).to_le_bytes());
                bytes.extend_from_slice(created.group.as_bytes());
                bytes.extend_from_slice(&created.detail);
                (CREATED, false)
            }
            Record::Removed => (REMOVED, false),
            Record::Entry { term, index, payload } => {
                push_pair(bytes, *term, *index);
                bytes.extend_from_slice(payload);
                (ENTRY, false)
            }
            Record::Vote(vote) => {
                push_pair(bytes, vote.term, vote.voted_for);
                (VOTE, vote.committed)
            }
            Record::Truncate(after) => {
                bytes.extend_from_slice(&after.unwrap_or(0).to_le_bytes());
                (TRUNCATE, after.is_some())
            }
            Record::Purge(position) => {
                push_pair(bytes, position.term, position.index);
                (PURGE, false)
            }
            Record::Committed(position) => {
                push_pair(bytes, position.term, position.index);
                (COMMITTED, false)
            }
            Record::Snapshot(pointer) => {
                let position = pointer.position.unwrap_or(LogPosition { term: 0, index: 0 });
                push_pair(bytes, position.term, position.index);
                bytes.extend_from_slice(&u32_of(pointer.file.len()).to_le_bytes());
                bytes.extend_from_slice(&u32_of(pointer.meta.len()).to_le_bytes());
                bytes.extend_from_slice(pointer.file.as_bytes());
                bytes.extend_from_slice(&pointer.meta);
                bytes.extend_from_slice(&pointer.inline);
                (SNAPSHOT, pointer.position.is_some())
            }
            Record::Closed => (CLOSED, false),
        }
    }

    /// An upper bound on the number of bytes that [`Record::encode`] appends.
    pub(crate) fn encoded_bound(&self) -> usize {
        let variable = match self {
            Record::Created(created) => created.group.len() + created.detail.len(),
            Record::Entry { payload, .. } => payload.len(),
            Record::Snapshot(pointer) => pointer.file.len() + pointer.meta.len() + pointer.inline.len(),
            _ => 0,
        };
        RECORD_HEADER_BYTES + 24 + variable + ALIGNMENT
    }
}

/// A record in the body of a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FoundRecord<'a> {
    /// The offset from the body's start.
    pub(crate) offset: u32,
    /// The length without the padding.
    pub(crate) length: u32,
    pub(crate) replica: u64,
    pub(crate) record: Record<'a>,
}

/// The record at `offset` in a batch's body is invalid, although the body's checksum is correct.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BadRecord {
    pub(crate) offset: u32,
}

/// Iterates over the records of a body. Stops after the first invalid record.
pub(crate) fn records(body: &[u8]) -> impl Iterator<Item = Result<FoundRecord<'_>, BadRecord>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        if at >= body.len() {
            return None;
        }
        let offset = u32_of(at);
        let Some((replica, record, length)) = decode(&body[at..]) else {
            at = body.len();
            return Some(Err(BadRecord { offset }));
        };
        at += padded(length);
        Some(Ok(FoundRecord { offset, length: u32_of(length), replica, record }))
    })
}

/// Decodes the record at the start of `bytes`. Returns its replica, the record, and its length without the padding.
pub(crate) fn decode(bytes: &[u8]) -> Option<(u64, Record<'_>, usize)> {
    if bytes.len() < RECORD_HEADER_BYTES {
        return None;
    }
    let length = RECORD_HEADER_BYTES.checked_add(get_u32(bytes, 0) as usize)?;
    let bytes = bytes.get(..length)?;
    if record_crc(bytes) != get_u32(bytes, 4) || bytes[17] > 1 {
        return None;
    }
    let replica = get_u64(bytes, 8);
    let record = decode_body(replica, bytes[16], bytes[17] == 1, &bytes[RECORD_HEADER_BYTES..])?;
    Some((replica, record, length))
}

fn decode_body(replica: u64, kind: u8, flag: bool, body: &[u8]) -> Option<Record<'_>> {
    let fixed = match kind {
        CREATED => 12,
        REMOVED | CLOSED => 0,
        TRUNCATE => 8,
        ENTRY | VOTE | PURGE | COMMITTED => 16,
        SNAPSHOT => 24,
        _ => return None,
    };
    if body.len() < fixed {
        return None;
    }
    let (body, rest) = body.split_at(fixed);
    if !rest.is_empty() && !matches!(kind, CREATED | ENTRY | SNAPSHOT) {
        return None;
    }
    if matches!(kind, ENTRY | PURGE) && get_u64(body, 8) > MAX_NUMBER {
        return None;
    }
    let position = || LogPosition { term: get_u64(body, 0), index: get_u64(body, 8) };
    Some(match kind {
        CREATED => {
            let (group, detail) = rest.split_at_checked(get_u32(body, 8) as usize)?;
            Record::Created(ReplicaRecord {
                replica,
                group: String::from_utf8(group.to_vec()).ok()?,
                incarnation: get_u64(body, 0),
                detail: Bytes::copy_from_slice(detail),
            })
        }
        REMOVED => Record::Removed,
        ENTRY => Record::Entry { term: get_u64(body, 0), index: get_u64(body, 8), payload: rest },
        VOTE => Record::Vote(VoteRecord { term: get_u64(body, 0), voted_for: get_u64(body, 8), committed: flag }),
        TRUNCATE => Record::Truncate(flag.then(|| get_u64(body, 0))),
        PURGE => Record::Purge(position()),
        COMMITTED => Record::Committed(position()),
        SNAPSHOT => {
            let (file, rest) = rest.split_at_checked(get_u32(body, 16) as usize)?;
            let (meta, inline) = rest.split_at_checked(get_u32(body, 20) as usize)?;
            Record::Snapshot(SnapshotPointer {
                position: flag.then(position),
                meta: Bytes::copy_from_slice(meta),
                file: String::from_utf8(file.to_vec()).ok()?,
                inline: Bytes::copy_from_slice(inline),
            })
        }
        _ => Record::Closed,
    })
}

pub(super) fn record_crc(record: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&record[..4]), &record[8..])
}

/// Returns the length of a record or batch with its padding.
pub(crate) fn padded(length: usize) -> usize {
    length.next_multiple_of(ALIGNMENT)
}

fn push_pair(bytes: &mut Vec<u8>, first: u64, second: u64) {
    bytes.extend_from_slice(&first.to_le_bytes());
    bytes.extend_from_slice(&second.to_le_bytes());
}

/// Converts a length within a segment to `u32`. It always fits: a segment has at most 1 GiB, and records that are too
/// large were refused earlier.
fn u32_of(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

fn put_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

fn get_u32(bytes: &[u8], at: usize) -> u32 {
    (&bytes[at..]).get_u32_le()
}

fn get_u64(bytes: &[u8], at: usize) -> u64 {
    (&bytes[at..]).get_u64_le()
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::*;

    const SALT: Salt = *b"0123456789abcdef";

    fn hex(bytes: &[u8]) -> String {
        let words: Vec<String> =
            bytes.chunks(8).map(|word| word.iter().map(|byte| format!("{byte:02x}")).collect()).collect();
        words.chunks(4).map(|line| line.join(" ")).collect::<Vec<_>>().join("\n")
    }

    fn check(record: &Record<'_>, expected: Expect) {
        let mut bytes = Vec::new();
        let length = record.encode(0x1122_3344_5566_7788, &mut bytes);
        assert!(bytes.len() <= record.encoded_bound() && bytes.len() % ALIGNMENT == 0);
        expected.assert_eq(&hex(&bytes));
        let (replica, found, found_length) = decode(&bytes).unwrap();
        assert_eq!(replica, 0x1122_3344_5566_7788);
        assert_eq!((&found, found_length), (record, length as usize));
        for bit in 0..length as usize * 8 {
            let mut changed = bytes.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&changed), None, "bit {bit} of {record:?}");
        }
    }

    #[test]
    fn the_bytes_of_each_record_are_fixed() {
        check(
            &Record::Created(ReplicaRecord {
                replica: 0x1122_3344_5566_7788,
                group: "orders".into(),
                incarnation: 3,
                detail: Bytes::from_static(b"\x01\x02"),
            }),
            expect![[r#"
                14000000975c90d4 8877665544332211 0100000000000000 0300000000000000
                060000006f726465 7273010200000000"#]],
        );
        check(&Record::Removed, expect!["000000009e593c00 8877665544332211 0200000000000000"]);
        check(
            &Record::Entry { term: 5, index: 6, payload: b"hello" },
            expect![[r#"
            15000000d6008e61 8877665544332211 0300000000000000 0500000000000000
            0600000000000000 68656c6c6f000000"#]],
        );
        check(
            &Record::Vote(VoteRecord { term: 5, voted_for: 9, committed: true }),
            expect![[r#"
            1000000099ec130e 8877665544332211 0401000000000000 0500000000000000
            0900000000000000"#]],
        );
        check(
            &Record::Truncate(Some(4)),
            expect!["08000000de33560b 8877665544332211 0501000000000000 0400000000000000"],
        );
        check(&Record::Truncate(None), expect!["08000000b24cc54d 8877665544332211 0500000000000000 0000000000000000"]);
        check(
            &Record::Purge(LogPosition { term: 5, index: 6 }),
            expect![[r#"
            1000000092eed1b2 8877665544332211 0600000000000000 0500000000000000
            0600000000000000"#]],
        );
        check(
            &Record::Committed(LogPosition { term: 5, index: 6 }),
            expect![[r#"
            100000001c2c9e08 8877665544332211 0700000000000000 0500000000000000
            0600000000000000"#]],
        );
        check(
            &Record::Snapshot(SnapshotPointer {
                position: Some(LogPosition { term: 5, index: 6 }),
                meta: Bytes::from_static(b"meta"),
                file: "7.snapshot".into(),
                inline: Bytes::new(),
            }),
            expect![[r#"
                26000000b28321f6 8877665544332211 0801000000000000 0500000000000000
                0600000000000000 0a00000004000000 372e736e61707368 6f746d6574610000"#]],
        );
    }

    #[test]
    fn the_bytes_of_a_batch_are_fixed() {
        let mut bytes = vec![0; BATCH_HEADER_BYTES];
        Record::Closed.encode(0, &mut bytes);
        let header = BatchHeader { use_number: 3, sequence: 17, oldest_use: 2, count: 1, body_length: 0, body_crc: 0 };
        header.seal(&mut bytes, &SALT, 4096);
        expect![[r#"
            5256620a01000000 0300000000000000 1100000000000000 0200000000000000
            0100000018000000 6a7d5ba000d4e77f 00000000c32fc2b7 0000000000000000
            0900000000000000"#]]
        .assert_eq(&hex(&bytes));
        let found = BatchHeader::decode(&bytes, &SALT, 3, 4096).unwrap();
        assert_eq!((found.sequence, found.oldest_use, found.count, found.body_length), (17, 2, 1, 24));
        assert!(found.matches(&bytes[BATCH_HEADER_BYTES..], &SALT, 4096));
        let records: Vec<_> = records(&bytes[BATCH_HEADER_BYTES..]).map(|found| found.unwrap().record).collect();
        assert_eq!(records, [Record::Closed]);
        // The header must be invalid with a different offset, use number or salt.
        assert_eq!(BatchHeader::decode(&bytes, &SALT, 3, 4104), None);
        assert_eq!(BatchHeader::decode(&bytes, &SALT, 4, 4096), None);
        assert_eq!(BatchHeader::decode(&bytes, b"fedcba9876543210", 3, 4096), None);
        for bit in 0..BATCH_HEADER_BYTES * 8 {
            let mut changed = bytes.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(BatchHeader::decode(&changed, &SALT, 3, 4096), None, "bit {bit}");
        }
    }

    #[test]
    fn the_bytes_of_a_segment_header_are_fixed() {
        let header = SegmentHeader { salt: SALT, use_number: 3, first_sequence: 17, oldest_use: 2 };
        let bytes = header.encode();
        expect![[r#"
            52562d57414c0d0a 0100000000000000 3031323334353637 3839616263646566
            0300000000000000 1100000000000000 0200000000000000 000000007b229912"#]]
        .assert_eq(&hex(&bytes));
        assert_eq!(SegmentHeader::decode(&bytes), Ok(header));
        for bit in 0..SEGMENT_HEADER_BYTES * 8 {
            let mut changed = bytes;
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode(&changed).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_record_with_an_impossible_length_is_invalid() {
        let mut bytes = Vec::new();
        Record::Entry { term: 1, index: 1, payload: b"" }.encode(1, &mut bytes);
        assert_eq!(decode(&bytes[..RECORD_HEADER_BYTES]), None);
        assert_eq!(decode(&[]), None);
        bytes[0..4].fill(0xff);
        assert_eq!(decode(&bytes), None);
        assert_eq!(records(&bytes).collect::<Vec<_>>(), [Err(BadRecord { offset: 0 })]);
    }
}
