//! Gathers frames into batches. A *frame* is one encoded message with its header. The batches are built in a buffer,
//! which is then sent without being copied.
//!
//! Each batch has a header with its length and its number of frames. Adding a frame updates this header immediately, so
//! the batches in the buffer can be sent at any time. Taking the batches for sending is cheap: the batcher only
//! replaces its buffer with an empty one.

use rkyv::util::AlignedVec;

use crate::compression::Unpacker;
use crate::config::{Batching, Compression, MAX_BATCH_BYTES};
use crate::error::{EncodeError, SendError};
use crate::frame::{self, ALIGNMENT, BATCH_HEADER_BYTES, Head, Kind, Tag};

/// A buffer that has grown beyond this capacity is freed instead of reused.
const MAX_IDLE_BUFFER_BYTES: usize = 2 * 1024 * 1024;

/// The frames that wait to be sent, gathered into batches.
#[derive(Default)]
pub(crate) struct Batcher {
    buffer: AlignedVec,
    /// The number of valid bytes in `buffer`. Any further bytes are left over from a `push` that panicked.
    complete_bytes: usize,
    /// The offset of the last batch in `buffer`. While `open` is true, new frames are added to this batch.
    last_start: usize,
    last_messages: u32,
    /// The count that is compared with `max_batch_messages` to decide whether the last batch is full. A frame that is
    /// addressed to a list of `n` mailboxes adds `1 + n` to this count. Any other frame adds one.
    last_deliveries: u32,
    open: bool,
    messages: u64,
    batches: u64,
}

/// One or more batches that were taken from the batcher for sending.
#[derive(Default)]
pub(crate) struct Batches {
    pub(crate) buffer: AlignedVec,
    pub(crate) messages: u64,
    pub(crate) batches: u64,
    /// The compression setting at the time when the batches were taken. The batches in `buffer` are not compressed yet.
    pub(crate) compression: Compression,
}

/// The effects of a push.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Pushed {
    /// The batcher was empty before, so the task that writes batches to the connection must be woken.
    pub(crate) first: bool,
    /// The push filled a batch, so the writing task need not wait for more messages.
    pub(crate) is_full: bool,
}

impl Batcher {
    /// The number of bytes in the batcher.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.complete_bytes
    }

    /// The number of messages in the batcher.
    pub(crate) fn queued_messages(&self) -> u64 {
        self.messages
    }

    /// Adds a frame, and calls `encode` to append its body. On an error, the batches are unchanged.
    pub(crate) fn push(
        &mut self,
        head: &Head<'_>,
        tag: Tag<'_>,
        batching: &Batching,
        max_message_bytes: usize,
        encode: &impl Fn(&mut AlignedVec) -> Result<(), EncodeError>,
    ) -> Result<Pushed, SendError> {
        let end = self.complete_bytes;
        self.buffer.resize(end, 0);
        // A batch may exceed `MAX_BATCH_BYTES` by one message, but not by an outline as well.
        if !tag.outline.is_empty() && end - self.last_start + tag.outline.len() > MAX_BATCH_BYTES {
            self.open = false;
        }
        if !self.open {
            self.buffer.extend_from_slice(&[0; BATCH_HEADER_BYTES]);
        }
        let frame_start = self.buffer.len();
        self.buffer.resize(frame_start + frame::body_offset(head.mailbox), 0);
        let body_start = self.buffer.len();
        if let Err(error) = encode(&mut self.buffer) {
            self.buffer.resize(end, 0);
            return Err(error.into());
        }
        let body_bytes = self.buffer.len() - body_start;
        if body_bytes > max_message_bytes {
            self.buffer.resize(end, 0);
            return Err(SendError::TooLarge { given_bytes: body_bytes, max_bytes: max_message_bytes });
        }
        if !tag.outline.is_empty() {
            self.buffer.extend_from_slice(tag.outline);
        }
        self.buffer.resize(self.buffer.len().next_multiple_of(ALIGNMENT), 0);
        if !self.open {
            self.open = true;
            self.last_start = end;
            self.last_messages = 0;
            self.last_deliveries = 0;
            self.batches += 1;
        }
        self.last_messages += 1;
        self.last_deliveries += match head.kind {
            Kind::CastMany => 1 + head.mailbox.split(frame::MAILBOX_SEPARATOR).count() as u32,
            _ => 1,
        };
        self.messages += 1;
        let batch_bytes = self.write_headers(head, tag, frame_start, body_bytes);
        self.complete_bytes = self.buffer.len();
        let is_full =
            self.last_deliveries >= batching.max_batch_messages() || batch_bytes >= batching.max_batch_bytes();
        self.open = !is_full;
        Ok(Pushed { first: end == 0, is_full })
    }

    /// Writes the headers of a new frame and of its batch. Returns the size of the batch.
    fn write_headers(&mut self, head: &Head<'_>, tag: Tag<'_>, frame_start: usize, body_bytes: usize) -> usize {
        // The conversions to `u32` cannot overflow: a message has at most 8 MiB, and a batch has at most 1 MiB plus one
        // message.
        let frames_bytes = self.buffer.len() - self.last_start - BATCH_HEADER_BYTES;
        let batch_header = frame::batch_header(self.last_messages, frames_bytes as u32);
        let frame_header = frame::frame_header(head, tag, body_bytes as u32);
        let name_start = frame_start + frame_header.len();
        let buffer = self.buffer.as_mut_slice();
        buffer[frame_start..name_start].copy_from_slice(&frame_header);
        buffer[name_start..name_start + head.mailbox.len()].copy_from_slice(head.mailbox.as_bytes());
        buffer[self.last_start..self.last_start + BATCH_HEADER_BYTES].copy_from_slice(&batch_header);
        BATCH_HEADER_BYTES + frames_bytes
    }

    /// Takes all batches. The batcher reuses the buffer of `spare` for the next messages.
    pub(crate) fn take(&mut self, mut spare: Batches) -> Batches {
        if spare.buffer.capacity() > MAX_IDLE_BUFFER_BYTES {
            spare.buffer = AlignedVec::new();
        }
        spare.buffer.clear();
        let next = Batcher { buffer: spare.buffer, ..Batcher::default() };
        let mut full = std::mem::replace(self, next);
        full.buffer.resize(full.complete_bytes, 0);
        Batches { buffer: full.buffer, messages: full.messages, batches: full.batches, compression: Compression::None }
    }
}

impl Batches {
    /// The ids of the calls (requests that wait for an answer) in these batches.
    pub(crate) fn calls(&self) -> Vec<u64> {
        let mut calls = Vec::new();
        let mut rest = &self.buffer[..];
        // Decoding errors are ignored here. This node has written the batches itself, so they are well-formed and not
        // compressed yet.
        let mut unpacker = Unpacker::default();
        while let Ok(Some(batch)) = frame::next_batch(rest) {
            let frames = batch.frames(&mut unpacker).into_iter().flatten();
            let heads = frames.filter_map(Result::ok).map(|frame| frame.head);
            calls.extend(heads.filter(|head| head.kind == Kind::Call).map(|head| head.call));
            rest = &rest[batch.total_bytes..];
        }
        calls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 1000;

    fn head(call: u64) -> Head<'static> {
        let kind = if call == 0 { Kind::Cast } else { Kind::Call };
        Head { kind, mailbox: "m", type_number: 1, call }
    }

    fn push(batcher: &mut Batcher, batching: &Batching, call: u64, body: &[u8]) -> Result<Pushed, SendError> {
        batcher.push(&head(call), Tag::default(), batching, MAX, &|buffer: &mut AlignedVec| {
            buffer.extend_from_slice(body);
            Ok(())
        })
    }

    fn sizes(gathered: &Batches) -> Vec<u32> {
        let mut sizes = Vec::new();
        let mut rest = &gathered.buffer[..];
        while let Some(batch) = frame::next_batch(rest).unwrap() {
            let mut unpacker = Unpacker::default();
            let frames = batch.frames(&mut unpacker).unwrap();
            assert_eq!(frames.map(Result::unwrap).count(), batch.messages as usize);
            sizes.push(batch.messages);
            rest = &rest[batch.total_bytes..];
        }
        assert!(rest.is_empty());
        sizes
    }

    #[test]
    fn messages_gather_until_they_are_taken() {
        let batching = Batching::default();
        let mut batcher = Batcher::default();
        assert_eq!(push(&mut batcher, &batching, 0, b"a"), Ok(Pushed { first: true, is_full: false }));
        assert_eq!(push(&mut batcher, &batching, 5, b"b"), Ok(Pushed { first: false, is_full: false }));
        let gathered = batcher.take(Batches::default());
        assert_eq!((gathered.messages, gathered.batches), (2, 1));
        assert_eq!(sizes(&gathered), [2]);
        assert_eq!(gathered.calls(), [5]);
        assert_eq!(batcher.queued_bytes(), 0);
        assert!(push(&mut batcher, &batching, 0, b"c").unwrap().first);
    }

    #[test]
    fn a_full_batch_is_followed_by_another_in_the_same_buffer() {
        let rows = [
            (Batching::default().with_max_batch_messages(2).unwrap(), vec![2, 2, 1]),
            (Batching::default().with_max_batch_bytes(1024).unwrap(), vec![3, 2]),
        ];
        for (batching, expected) in rows {
            let mut batcher = Batcher::default();
            for call in 1..=5 {
                push(&mut batcher, &batching, call, &[7; 400]).unwrap();
            }
            let gathered = batcher.take(Batches::default());
            assert_eq!(sizes(&gathered), expected);
            assert_eq!(gathered.batches, expected.len() as u64);
            assert_eq!(gathered.calls(), [1, 2, 3, 4, 5]);
        }
    }

    #[test]
    fn a_value_that_panics_leaves_no_trace() {
        let batching = Batching::default();
        let mut batcher = Batcher::default();
        push(&mut batcher, &batching, 1, b"x").unwrap();
        let panicking = std::panic::AssertUnwindSafe(|| {
            batcher.push(&head(2), Tag::default(), &batching, MAX, &|buffer: &mut AlignedVec| {
                buffer.extend_from_slice(b"half");
                panic!("planted")
            })
        });
        assert!(std::panic::catch_unwind(panicking).is_err());
        assert_eq!(sizes(&batcher.take(Batches::default())), [1]);
    }

    #[test]
    fn a_refused_message_leaves_no_trace() {
        let batching = Batching::default();
        let mut batcher = Batcher::default();
        let too_large = push(&mut batcher, &batching, 1, &[0; MAX + 1]);
        assert_eq!(too_large, Err(SendError::TooLarge { given_bytes: MAX + 1, max_bytes: MAX }));
        assert_eq!(batcher.queued_bytes(), 0);
        push(&mut batcher, &batching, 2, b"x").unwrap();
        let reason = EncodeError { reason: "no".into() };
        let failed = batcher.push(&head(3), Tag::default(), &batching, MAX, &|buffer: &mut AlignedVec| {
            buffer.extend_from_slice(b"half");
            Err(reason.clone())
        });
        assert_eq!(failed, Err(reason.into()));
        assert_eq!(sizes(&batcher.take(Batches::default())), [1]);
    }
}
