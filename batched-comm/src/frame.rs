//! The wire format of batches and frames. A *frame* is one message with its header, and a *batch* is a sequence of
//! frames. Batches are sent over a *lane*: the QUIC stream that carries the messages between two nodes. A lane begins
//! with a *hello*, in which a node identifies itself.
//!
//! **Other versions read this format, so it must not change. The tests below check the exact bytes.**
//!
//! ```text
//! lane   = hello, batch, batch, ...
//! batch  = magic u16 | version u8 | compression u8 | messages u32 | wire_bytes u32 | raw_bytes u32, frame, ...
//! frame  = kind u8 | mailbox_bytes u8 | outline u16 | type u32 | call u64 | body_bytes u32 | outline_bytes u32,
//!          mailbox, zeros to 16, body, outline's text, zeros to 16
//! ```
//!
//! An [*outline*](crate::outline) describes the type of the body. The field `outline` is its
//! [number on this lane](crate::lane_outlines), and only the first frame with a number has the text. Both `outline` and
//! `outline_bytes` are 0 for plain bytes, and for a receiver whose hello does not announce that it reads outlines.
//!
//! The compression is 0 (none), 1 (LZ4) or 2 (zstd); see [`compression`](crate::compression). The field `messages` is
//! the number of frames in the batch, and `raw_bytes` is their total uncompressed length. Without compression, the
//! frames follow the header, and `wire_bytes` equals `raw_bytes`. With compression, the header is followed by
//! `wire_bytes` compressed bytes, padded with zeros to a multiple of 16. In this case, `wire_bytes` must be less than
//! `raw_bytes`, and the compressed bytes must decompress to exactly `raw_bytes` bytes of frames.
//!
//! All numbers are little-endian. "zeros to 16" means padding with zeros to a multiple of 16 bytes. Every batch, frame
//! and body begins at a multiple of 16 bytes, counted from the first batch. So a receiver with an aligned buffer can
//! read rkyv archives in place. A frame's header has 24 bytes, and the next multiple of 16 is 32. So a mailbox name of
//! up to 8 bytes only replaces padding, and takes no extra space.

use rkyv::util::AlignedVec;

use crate::compression::{self, Packer, Unpacker};
use crate::config::{Compression, MAX_BATCH_BYTES, MAX_BATCH_MESSAGES, MAX_MESSAGE_BYTES};
use crate::error::FrameError;
use crate::name::{ClusterId, MAX_MAILBOX_NAME_BYTES};

/// Every batch, frame and body begins at an offset that is a multiple of this alignment.
pub(crate) const ALIGNMENT: usize = 16;

/// The length of a batch's header.
pub(crate) const BATCH_HEADER_BYTES: usize = 16;

/// The length of a frame's header, excluding the mailbox name that follows it.
pub(crate) const FRAME_HEADER_BYTES: usize = 24;

/// The maximum total length of a batch's frames. A batch may exceed [`MAX_BATCH_BYTES`] by one message, including that
/// message's header and padding.
pub(crate) const MAX_BATCH_FRAMES_BYTES: usize = MAX_BATCH_BYTES
    + MAX_MESSAGE_BYTES
    + (FRAME_HEADER_BYTES + MAX_JOINED_NAMES_BYTES).next_multiple_of(ALIGNMENT)
    + ALIGNMENT;

/// The maximum number of mailboxes in a [`Kind::CastMany`] frame, which carries one message to several mailboxes.
pub(crate) const MAX_JOINED_NAMES: usize = 64;

/// Separates the mailboxes in a [`Kind::CastMany`]. The name of a mailbox never contains this character.
pub(crate) const MAILBOX_SEPARATOR: char = ',';

/// The maximum total length of the names in a [`Kind::CastMany`], including separators.
pub(crate) const MAX_JOINED_NAMES_BYTES: usize = 255;

/// The maximum length of an outline's text.
pub(crate) const MAX_OUTLINE_BYTES: usize = 256 * 1024;

const MAGIC: u16 = 0xba7c;
const VERSION: u8 = 1;

/// The kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// A *cast*: a message that needs no answer.
    Cast = 1,
    /// A *call*: a message that needs an answer. The answer has the same call id.
    Call = 2,
    /// The answer to a call.
    Reply = 3,
    /// Tells the caller that its call will get no answer. The frame's `type` field holds the reason, a [`Refused`].
    /// If the receiver has refused the call's outline, the body has the explanation as text.
    Refused = 4,
    /// A cast to several mailboxes, whose names are joined by [`MAILBOX_SEPARATOR`].
    CastMany = 5,
    /// Announces that the sender has joined a cluster. The body has the cluster's id (u128) and generation (u64). The
    /// generation increases with each disaster recovery, and each time the cluster is restored from a backup.
    Cluster = 6,
    /// Opens a [flow](crate::flow) to the mailbox. It is sent only to a node whose hello announces flows.
    OpenFlow = 7,
    /// A message in an open flow.
    FlowMessage = 8,
    /// The receiver's report on a flow. The `type` field has the flow's state, and the body has the taken bytes (u64).
    FlowReport = 9,
}

const CLUSTER_BYTES: usize = 24;

/// The body of a [`Kind::Cluster`].
pub(crate) fn encode_cluster(cluster: ClusterId) -> [u8; CLUSTER_BYTES] {
    let mut body = [0; CLUSTER_BYTES];
    body[..16].copy_from_slice(&cluster.id.to_le_bytes());
    body[16..].copy_from_slice(&cluster.generation.to_le_bytes());
    body
}

/// Reads the body of a [`Kind::Cluster`].
pub(crate) fn decode_cluster(body: &[u8]) -> Result<ClusterId, FrameError> {
    let id = body.first_chunk().map(|bytes| u128::from_le_bytes(*bytes));
    let generation = body.last_chunk().map(|bytes| u64::from_le_bytes(*bytes));
    match (id, generation) {
        (Some(id), Some(generation)) if body.len() == CLUSTER_BYTES => Ok(ClusterId { id, generation }),
        _ => Err(FrameError::Shape("a frame with a cluster id must have 24 bytes")),
    }
}

/// The reason why a call gets no answer from its receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum Refused {
    /// There is no such mailbox, so the call was not handled.
    UnknownMailbox = 1,
    /// The mailbox is full, so the call was not handled.
    MailboxFull = 2,
    /// The receiver took the call from its mailbox, but dropped it without an answer.
    Unanswered = 3,
    /// The receiver cannot decode the call, so it was not handled.
    NotUnderstood = 4,
}

impl Refused {
    /// Converts a number from the wire into a reason. An unknown number is treated as [`Refused::Unanswered`]. That is
    /// the safe choice, because it tells the caller that the call may have been handled.
    pub(crate) fn from_number(number: u32) -> Refused {
        match number {
            1 => Refused::UnknownMailbox,
            2 => Refused::MailboxFull,
            4 => Refused::NotUnderstood,
            _ => Refused::Unanswered,
        }
    }
}

/// A frame without its body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Head<'a> {
    pub kind: Kind,
    /// The name of the receiving mailbox. It is empty for answers. For [`Kind::CastMany`], it is a list of names.
    pub mailbox: &'a str,
    /// The message's type number. In a [`Kind::Refused`] frame, this is the number of the [`Refused`] reason instead.
    pub type_number: u32,
    /// The id of the call or flow; zero for casts.
    pub call: u64,
}

/// The reference from a frame to the outline of its body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Tag<'a> {
    /// The outline's number on the lane, or 0 if the body has no outline.
    pub number: u16,
    /// The outline's text. It is empty if an earlier frame had the text.
    pub outline: &'a [u8],
}

/// A frame in a received batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    pub head: Head<'a>,
    pub tag: Tag<'a>,
    pub body: &'a [u8],
}

/// A received batch, before its frames are decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Batch<'a> {
    pub messages: u32,
    pub compression: Compression,
    /// The bytes after the header, without the padding.
    pub payload: &'a [u8],
    /// The length of the frames after decompression.
    pub raw_bytes: usize,
    /// The length of the whole batch, including header and padding. The next batch begins at this offset.
    pub total_bytes: usize,
}

/// The header of an uncompressed batch. `messages` is the number of its frames, and `frames_bytes` their total length.
pub(crate) fn batch_header(messages: u32, frames_bytes: u32) -> [u8; BATCH_HEADER_BYTES] {
    let mut header = [0; BATCH_HEADER_BYTES];
    header[0..2].copy_from_slice(&MAGIC.to_le_bytes());
    header[2] = VERSION;
    header[3] = Compression::None as u8;
    header[4..8].copy_from_slice(&messages.to_le_bytes());
    header[8..12].copy_from_slice(&frames_bytes.to_le_bytes());
    header[12..16].copy_from_slice(&frames_bytes.to_le_bytes());
    header
}

/// The header of a compressed batch whose `wire_bytes` bytes decompress to `raw_bytes` bytes.
fn packed_header(messages: u32, compression: Compression, wire_bytes: u32, raw_bytes: u32) -> [u8; BATCH_HEADER_BYTES] {
    let mut header = batch_header(messages, raw_bytes);
    header[3] = compression as u8;
    header[8..12].copy_from_slice(&wire_bytes.to_le_bytes());
    header
}

/// The header of a frame whose body has `body_bytes` bytes.
pub(crate) fn frame_header(head: &Head<'_>, tag: Tag<'_>, body_bytes: u32) -> [u8; FRAME_HEADER_BYTES] {
    let mut header = [0; FRAME_HEADER_BYTES];
    header[0] = head.kind as u8;
    // A single name has at most 64 bytes, and joined names have at most 255.
    header[1] = head.mailbox.len() as u8;
    header[2..4].copy_from_slice(&tag.number.to_le_bytes());
    header[4..8].copy_from_slice(&head.type_number.to_le_bytes());
    header[8..16].copy_from_slice(&head.call.to_le_bytes());
    header[16..20].copy_from_slice(&body_bytes.to_le_bytes());
    header[20..24].copy_from_slice(&(tag.outline.len() as u32).to_le_bytes());
    header
}

/// The offset of the body, counted from the beginning of the frame.
pub(crate) fn body_offset(mailbox: &str) -> usize {
    (FRAME_HEADER_BYTES + mailbox.len()).next_multiple_of(ALIGNMENT)
}

/// The batch at the beginning of `bytes`. Returns `None` if it is not complete yet.
pub(crate) fn next_batch(bytes: &[u8]) -> Result<Option<Batch<'_>>, FrameError> {
    let Some(header) = bytes.first_chunk::<BATCH_HEADER_BYTES>() else { return Ok(None) };
    let magic = u16::from_le_bytes([header[0], header[1]]);
    if magic != MAGIC {
        return Err(FrameError::Magic { given: magic, expected: MAGIC });
    }
    if header[2] != VERSION {
        return Err(FrameError::Version { given: header[2], known: VERSION });
    }
    let compression = match header[3] {
        0 => Compression::None,
        1 => Compression::Lz4,
        2 if cfg!(feature = "zstd") => Compression::Zstd,
        given => return Err(FrameError::Compression { given }),
    };
    let messages = number_u32(header, 4);
    if messages > MAX_BATCH_MESSAGES {
        return Err(FrameError::Shape("it has more than 65,536 messages"));
    }
    let wire_bytes = number_u32(header, 8) as usize;
    let raw_bytes = number_u32(header, 12) as usize;
    for given in [wire_bytes, raw_bytes] {
        if given > MAX_BATCH_FRAMES_BYTES {
            let max = MAX_BATCH_FRAMES_BYTES as u64;
            return Err(FrameError::Length { what: "a batch", given: given as u64, max });
        }
    }
    match compression {
        Compression::None if wire_bytes != raw_bytes => {
            return Err(FrameError::Shape("an uncompressed batch has two different sizes"));
        }
        Compression::Lz4 | Compression::Zstd if wire_bytes >= raw_bytes => {
            return Err(FrameError::Compressed("compression has not made it smaller"));
        }
        _ => {}
    }
    if !raw_bytes.is_multiple_of(ALIGNMENT) {
        return Err(FrameError::Shape("the size is no multiple of 16"));
    }
    // A compressed payload is padded to a multiple of 16 bytes.
    let total_bytes = BATCH_HEADER_BYTES + wire_bytes.next_multiple_of(ALIGNMENT);
    let Some(following) = bytes.get(BATCH_HEADER_BYTES..total_bytes) else { return Ok(None) };
    let payload = &following[..wire_bytes];
    Ok(Some(Batch { messages, compression, payload, raw_bytes, total_bytes }))
}

impl<'a> Batch<'a> {
    /// The frames in order. If the batch is compressed, it is decompressed into the buffer of `unpacker`, and the
    /// frames borrow from that buffer. An error ends the iteration.
    pub(crate) fn frames<'b>(&self, unpacker: &'b mut Unpacker) -> Result<Frames<'b>, FrameError>
    where
        'a: 'b,
    {
        let frames = match self.compression {
            Compression::None => self.payload,
            Compression::Lz4 | Compression::Zstd => unpacker.unpack(self.compression, self.payload, self.raw_bytes)?,
        };
        Ok(Frames { rest: frames, left: self.messages })
    }

    /// Compresses this batch and appends it to `out`. If compression saves less than 10 %, appends the batch
    /// uncompressed. `self` must not be compressed already.
    pub(crate) fn pack(&self, compression: Compression, packer: &mut Packer, out: &mut AlignedVec) {
        let start = out.len();
        out.extend_from_slice(&[0; BATCH_HEADER_BYTES]);
        // The conversions to `u32` cannot overflow, because all lengths are below 10 MiB.
        let raw_bytes = self.raw_bytes as u32;
        let wire_bytes = packer.pack(compression, self.payload, out);
        let worthwhile =
            wire_bytes.filter(|bytes| compression::saves_enough(self.raw_bytes, bytes.next_multiple_of(ALIGNMENT)));
        let header = match worthwhile {
            Some(wire_bytes) => {
                let padding = wire_bytes.next_multiple_of(ALIGNMENT);
                out.resize(start + BATCH_HEADER_BYTES + padding, 0);
                packed_header(self.messages, compression, wire_bytes as u32, raw_bytes)
            }
            None => {
                out.resize(start + BATCH_HEADER_BYTES, 0);
                out.extend_from_slice(self.payload);
                batch_header(self.messages, raw_bytes)
            }
        };
        out[start..start + BATCH_HEADER_BYTES].copy_from_slice(&header);
    }
}

/// The frames of a batch.
pub(crate) struct Frames<'a> {
    rest: &'a [u8],
    left: u32,
}

impl<'a> Iterator for Frames<'a> {
    type Item = Result<Frame<'a>, FrameError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            let rest = std::mem::take(&mut self.rest);
            let error = FrameError::Shape("bytes after the last frame");
            return (!rest.is_empty()).then_some(Err(error));
        }
        let split = split_frame(self.rest);
        match &split {
            Ok((_, rest)) => {
                self.rest = rest;
                self.left -= 1;
            }
            Err(_) => *self = Frames { rest: &[], left: 0 },
        }
        Some(split.map(|(frame, _)| frame))
    }
}

fn split_frame(bytes: &[u8]) -> Result<(Frame<'_>, &[u8]), FrameError> {
    let short = FrameError::Shape("a frame is longer than its batch");
    let Some(header) = bytes.first_chunk::<FRAME_HEADER_BYTES>() else { return Err(short) };
    let kind = match header[0] {
        1 => Kind::Cast,
        2 => Kind::Call,
        3 => Kind::Reply,
        4 => Kind::Refused,
        5 => Kind::CastMany,
        6 => Kind::Cluster,
        7 => Kind::OpenFlow,
        8 => Kind::FlowMessage,
        9 => Kind::FlowReport,
        other => return Err(FrameError::Kind(other)),
    };
    let mailbox_bytes = header[1] as usize;
    let allowed = match kind {
        Kind::Cast | Kind::Call | Kind::OpenFlow | Kind::FlowMessage => 1..=MAX_MAILBOX_NAME_BYTES,
        Kind::CastMany => 1..=MAX_JOINED_NAMES_BYTES,
        Kind::Reply | Kind::Refused | Kind::Cluster | Kind::FlowReport => 0..=0,
    };
    if !allowed.contains(&mailbox_bytes) {
        return Err(FrameError::MailboxName);
    }
    let body_bytes = number_u32(header, 16) as usize;
    if body_bytes > MAX_MESSAGE_BYTES {
        let max = MAX_MESSAGE_BYTES as u64;
        return Err(FrameError::Length { what: "a message", given: body_bytes as u64, max });
    }
    let mailbox = bytes
        .get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + mailbox_bytes)
        .and_then(|bytes| std::str::from_utf8(bytes).ok())
        .ok_or(FrameError::MailboxName)?;
    if kind == Kind::CastMany && !is_name_list(mailbox) {
        return Err(FrameError::MailboxName);
    }
    let outline_bytes = number_u32(header, 20) as usize;
    if outline_bytes > MAX_OUTLINE_BYTES {
        let max = MAX_OUTLINE_BYTES as u64;
        return Err(FrameError::Length { what: "a description", given: outline_bytes as u64, max });
    }
    let body_start = body_offset(mailbox);
    let end = body_start + body_bytes + outline_bytes;
    let (Some(content), Some(rest)) = (bytes.get(body_start..end), bytes.get(end.next_multiple_of(ALIGNMENT)..)) else {
        return Err(short);
    };
    let (body, outline) = content.split_at(body_bytes);
    let tag = Tag { number: u16::from_le_bytes([header[2], header[3]]), outline };
    let head = Head { kind, mailbox, type_number: number_u32(header, 4), call: number_u64(header, 8) };
    Ok((Frame { head, tag, body }, rest))
}

/// Whether `joined` is a valid list of mailboxes for a [`Kind::CastMany`]. Empty names are not valid.
fn is_name_list(joined: &str) -> bool {
    let mut names = joined.split(MAILBOX_SEPARATOR);
    names.by_ref().take(MAX_JOINED_NAMES).all(|name| !name.is_empty()) && names.next().is_none()
}

/// Reads the little-endian number at `offset`. Returns zero if `bytes` is too short. Callers check the length first, so
/// that never happens.
fn number_u32(bytes: &[u8], offset: usize) -> u32 {
    bytes.get(offset..).and_then(|b| b.first_chunk()).map_or(0, |b| u32::from_le_bytes(*b))
}

pub(crate) fn number_u64(bytes: &[u8], offset: usize) -> u64 {
    bytes.get(offset..).and_then(|b| b.first_chunk()).map_or(0, |b| u64::from_le_bytes(*b))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(head: &Head<'_>, body: &[u8]) -> Vec<u8> {
        let mut bytes = frame_header(head, Tag::default(), body.len() as u32).to_vec();
        bytes.extend_from_slice(head.mailbox.as_bytes());
        bytes.resize(body_offset(head.mailbox), 0);
        bytes.extend_from_slice(body);
        bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
        bytes
    }

    fn batch(frames: &[Vec<u8>]) -> Vec<u8> {
        let frames_bytes: usize = frames.iter().map(Vec::len).sum();
        let mut bytes = batch_header(frames.len() as u32, frames_bytes as u32).to_vec();
        frames.iter().for_each(|frame| bytes.extend_from_slice(frame));
        bytes
    }

    fn hex(bytes: &[u8]) -> String {
        bytes
            .chunks(16)
            .map(|line| line.iter().map(|b| format!("{b:02x}")).collect::<String>())
            .collect::<Vec<_>>()
            .join("\n")
    }

    const CALL: Head<'_> = Head { kind: Kind::Call, mailbox: "raft", type_number: 0x0102_0304, call: 7 };
    const REPLY: Head<'_> = Head { kind: Kind::Reply, mailbox: "", type_number: 0, call: 0x0a0b_0c0d_0e0f };

    #[test]
    fn golden_numbers_of_refusals() {
        let numbers: Vec<_> = (0..6).map(|number| format!("{number} {:?}", Refused::from_number(number))).collect();
        let expected =
            ["0 Unanswered", "1 UnknownMailbox", "2 MailboxFull", "3 Unanswered", "4 NotUnderstood", "5 Unanswered"];
        assert_eq!(numbers, expected);
    }

    #[test]
    fn golden_bytes() {
        let bytes = batch(&[frame(&CALL, b"hello"), frame(&REPLY, b"")]);
        expect_test::expect![[r#"
            7cba0100020000005000000050000000
            02040000040302010700000000000000
            05000000000000007261667400000000
            68656c6c6f0000000000000000000000
            03000000000000000f0e0d0c0b0a0000
            00000000000000000000000000000000"#]]
        .assert_eq(&hex(&bytes));
    }

    #[test]
    fn golden_bytes_of_a_frame_with_an_outline() {
        let tag = Tag { number: 0x0102, outline: b"text" };
        let header = frame_header(&CALL, tag, 5);
        assert_eq!(hex(&header), "02040201040302010700000000000000\n0500000004000000");
        let mut bytes = frame(&CALL, b"hellotext");
        bytes[..FRAME_HEADER_BYTES].copy_from_slice(&header);
        assert_eq!(split_frame(&bytes).unwrap().0, Frame { head: CALL, tag, body: b"hello" });
    }

    #[test]
    fn golden_headers_of_compressed_batches() {
        let headers = [Compression::Lz4, Compression::Zstd].map(|c| hex(&packed_header(3, c, 0x0121, 0x0203_0400)));
        expect_test::expect![[r#"
            7cba0101030000002101000000040302
            7cba0102030000002101000000040302"#]]
        .assert_eq(&headers.join("\n"));
    }

    #[cfg(feature = "zstd")]
    const COMPRESSIONS: [Compression; 2] = [Compression::Lz4, Compression::Zstd];
    #[cfg(not(feature = "zstd"))]
    const COMPRESSIONS: [Compression; 1] = [Compression::Lz4];

    fn pack(compression: Compression, bytes: &[u8]) -> Vec<u8> {
        let mut out = AlignedVec::new();
        next_batch(bytes).unwrap().unwrap().pack(compression, &mut Packer::default(), &mut out);
        out.to_vec()
    }

    #[test]
    fn a_compressed_batch_is_shorter_and_has_the_same_frames() {
        let frames: Vec<_> = (0..50).map(|n| frame(&CALL, &[n; 100])).collect();
        let bytes = batch(&frames);
        for compression in COMPRESSIONS {
            let packed = pack(compression, &bytes);
            assert!(packed.len() < bytes.len() / 2);
            assert!(packed.len().is_multiple_of(ALIGNMENT), "the next batch stays aligned");
            for cut in 0..packed.len() {
                assert_eq!(next_batch(&packed[..cut]).unwrap(), None, "{cut} bytes are not a complete batch");
            }
            let two = [packed.clone(), bytes.clone()].concat();
            let first = next_batch(&two).unwrap().unwrap();
            assert_eq!((first.compression, first.total_bytes), (compression, packed.len()));
            let mut unpacker = Unpacker::default();
            let read: Vec<_> = first.frames(&mut unpacker).unwrap().collect::<Result<_, _>>().unwrap();
            assert!(read.iter().enumerate().all(|(n, frame)| frame.head == CALL && frame.body == [n as u8; 100]));
            assert_eq!(read.len(), 50);
            assert!(read.iter().all(|frame| (frame.body.as_ptr() as usize).is_multiple_of(ALIGNMENT)));
            assert_eq!(next_batch(&two[first.total_bytes..]).unwrap().unwrap().compression, Compression::None);
        }
    }

    #[test]
    fn a_batch_that_would_shrink_by_less_than_a_tenth_stays_uncompressed() {
        // Each number differs from its neighbours, so nothing repeats.
        let noise = |count: u32| (0..count).flat_map(|n| n.wrapping_mul(0x9e37_79b1).rotate_left(11).to_le_bytes());
        for compression in COMPRESSIONS {
            for (zeros, goes_packed) in [(0, false), (600, false), (1800, true)] {
                let body: Vec<u8> = noise(2500).chain(std::iter::repeat_n(0, zeros)).collect();
                let bytes = batch(&[frame(&CALL, &body)]);
                let packed = pack(compression, &bytes);
                if goes_packed {
                    assert!(packed.len() * 10 <= bytes.len() * 9 + 10 * ALIGNMENT, "{compression:?} {zeros}");
                } else {
                    assert!(packed == bytes, "{compression:?} {zeros}: {} of {}", packed.len(), bytes.len());
                }
            }
        }
    }

    #[test]
    fn claims_of_a_compressed_batch_are_compared_with_the_bounds() {
        let header = |wire_bytes, raw_bytes| packed_header(1, Compression::Lz4, wire_bytes, raw_bytes);
        let largest = MAX_BATCH_FRAMES_BYTES as u32;
        let rows = [
            (header(100, largest + 16), "a batch of 9437504 bytes: at most 9437488 are allowed"),
            (header(u32::MAX, 1600), "a batch of 4294967295 bytes: at most 9437488 are allowed"),
            (header(100, u32::MAX), "a batch of 4294967295 bytes: at most 9437488 are allowed"),
            (header(1600, 1600), "a compressed batch cannot be unpacked: compression has not made it smaller"),
            (header(0, 0), "a compressed batch cannot be unpacked: compression has not made it smaller"),
            (header(100, 1601), "malformed batch: the size is no multiple of 16"),
        ];
        for (header, expected) in rows {
            assert_eq!(next_batch(&header).unwrap_err().to_string(), expected);
        }
        assert_eq!(next_batch(&header(100, largest)), Ok(None), "a batch of the largest allowed size is accepted");
    }

    #[test]
    fn golden_bytes_of_a_cluster() {
        let cluster = ClusterId { id: 0x0102, generation: 3 };
        let body = encode_cluster(cluster);
        let head = Head { kind: Kind::Cluster, mailbox: "", type_number: 0, call: 0 };
        expect_test::expect![[r#"
            06000000000000000000000000000000
            18000000000000000000000000000000
            02010000000000000000000000000000
            03000000000000000000000000000000"#]]
        .assert_eq(&hex(&frame(&head, &body)));
        assert_eq!(decode_cluster(&body), Ok(cluster));
        for bytes in [&body[..0], &body[..23], &[0; 25]] {
            assert!(decode_cluster(bytes).is_err());
        }
    }

    #[test]
    fn golden_kinds_of_a_flow() {
        for (kind, mailbox, number) in
            [(Kind::OpenFlow, "in", 7), (Kind::FlowMessage, "in", 8), (Kind::FlowReport, "", 9)]
        {
            let head = Head { kind, mailbox, type_number: 1, call: 2 };
            let bytes = frame(&head, b"");
            assert_eq!((bytes[0], split_frame(&bytes).unwrap().0.head), (number, head));
        }
    }

    #[test]
    fn frames_survive_a_round_trip() {
        let long = "m".repeat(MAX_MAILBOX_NAME_BYTES);
        let many = vec!["m"; MAX_JOINED_NAMES].join(",");
        let heads = [
            CALL,
            REPLY,
            Head { kind: Kind::Cast, mailbox: &long, type_number: 9, call: 0 },
            Head { kind: Kind::CastMany, mailbox: &many, type_number: 9, call: 0 },
        ];
        let frames: Vec<_> = heads.iter().map(|head| frame(head, b"0123456789abcdefg")).collect();
        let bytes = batch(&frames);
        for cut in 0..bytes.len() {
            assert_eq!(next_batch(&bytes[..cut]).unwrap(), None, "{cut} bytes are not a complete batch");
        }
        let read = next_batch(&bytes).unwrap().unwrap();
        assert_eq!(read.total_bytes, bytes.len());
        let mut unpacker = Unpacker::default();
        let read: Vec<_> = read.frames(&mut unpacker).unwrap().collect::<Result<_, _>>().unwrap();
        assert_eq!(read.iter().map(|f| f.head).collect::<Vec<_>>(), heads);
        assert!(read.iter().all(|f| f.body == b"0123456789abcdefg"));
    }

    #[test]
    fn a_mailbox_list_is_refused_if_it_is_too_long_or_has_an_empty_name() {
        let many = |count| vec!["m"; count].join(",");
        for (names, is_allowed) in [
            ("a,b".to_owned(), true),
            (many(MAX_JOINED_NAMES), true),
            (many(MAX_JOINED_NAMES + 1), false),
            (",".repeat(MAX_JOINED_NAMES_BYTES), false),
            ("a,".to_owned(), false),
            (",a".to_owned(), false),
        ] {
            let head = Head { kind: Kind::CastMany, mailbox: &names, type_number: 9, call: 0 };
            assert_eq!(split_frame(&frame(&head, b"")).is_ok(), is_allowed, "{names}");
        }
    }

    #[test]
    fn a_batch_of_too_many_messages_is_refused_before_decoding() {
        let mut bytes = batch(&[frame(&CALL, b"hello")]);
        bytes[4..8].copy_from_slice(&(MAX_BATCH_MESSAGES + 1).to_le_bytes());
        let error = next_batch(&bytes).unwrap_err().to_string();
        assert!(error.ends_with("it has more than 65,536 messages"), "{error}");
    }

    #[test]
    fn garbage_is_an_error_that_says_what_is_wrong() {
        let good = batch(&[frame(&CALL, b"hello")]);
        let rows: [(usize, u8, &str); 14] = [
            (0, 0xff, "a batch begins with 0xbaff instead of 0xba7c"),
            (2, 9, "batch version 9 is not supported, only version 1 is"),
            (3, 1, "a compressed batch cannot be unpacked: compression has not made it smaller"),
            (3, 3, "compression 3 is not supported"),
            (12, 0x51, "malformed batch: an uncompressed batch has two different sizes"),
            (11, 0xff, "a batch of 4278190128 bytes: at most 9437488 are allowed"),
            (8, 0x40, "malformed batch: an uncompressed batch has two different sizes"),
            (4, 0, "malformed batch: bytes after the last frame"),
            (4, 2, "malformed batch: a frame is longer than its batch"),
            (16, 0, "frame kind 0 is not known"),
            (17, 0, "a mailbox's name is not valid"),
            (17, 200, "a mailbox's name is not valid"),
            (35, 0xff, "a message of 4278190085 bytes: at most 8388608 are allowed"),
            (39, 0xff, "a description of 4278190080 bytes: at most 262144 are allowed"),
        ];
        for (offset, value, expected) in rows {
            let mut bytes = good.clone();
            bytes[offset] = value;
            let error = match next_batch(&bytes) {
                Err(error) => error,
                Ok(batch) => {
                    let mut unpacker = Unpacker::default();
                    batch.unwrap().frames(&mut unpacker).unwrap().find_map(Result::err).unwrap()
                }
            };
            assert_eq!(error.to_string(), expected, "byte {offset} = {value}");
        }
    }

    #[test]
    fn decoding_a_corrupt_batch_never_panics() {
        let good = batch(&[frame(&CALL, b"hello"), frame(&REPLY, b"there")]);
        for offset in 0..good.len() {
            for value in [0, 1, 3, 0x10, 0x7f, 0x80, 0xff] {
                let mut bytes = good.clone();
                bytes[offset] = value;
                if let Ok(Some(batch)) = next_batch(&bytes) {
                    let mut unpacker = Unpacker::default();
                    let count = batch.frames(&mut unpacker).map(Iterator::count);
                    assert!(count.is_ok_and(|count| count <= batch.messages as usize + 1));
                }
            }
        }
    }
}
