//! Numbers the outlines (descriptions of types) on a *lane*, the QUIC stream between two nodes. Only the first frame of
//! each type has the outline's text. Numbers count up from 1. If the table is full, the sender begins again at 1, and
//! both sides forget all earlier numbers.

use std::sync::Arc;

use crate::error::{EncodeError, FrameError};
use crate::format::{Announced, Format, Label};
use crate::frame::{MAX_OUTLINE_BYTES, Tag};
use crate::outline::MAX_VERSIONS;

/// The maximum number of outlines in a lane's table.
const MAX_OUTLINES: u16 = 1024;
/// The maximum total length of the outlines in a lane's table.
const MAX_TABLE_BYTES: usize = 1024 * 1024;

/// The outlines that this node has sent over a lane.
#[derive(Default)]
pub(crate) struct SentOutlines {
    /// For each [`Format::index`], its number on the lane, or 0.
    numbers: Vec<u16>,
    count: u16,
    bytes: usize,
}

impl SentOutlines {
    /// The tag for the next frame. If that frame is queued, call [`Self::sent`].
    pub(crate) fn tag(&self, format: &'static Format) -> Result<Tag<'static>, EncodeError> {
        if let Some(number @ 1..) = self.numbers.get(format.index).copied() {
            return Ok(Tag { number, outline: &[] });
        }
        let (outline, versions) = (format.announced.text.as_bytes(), format.outline.versions.len());
        if outline.len() > MAX_OUTLINE_BYTES || versions > MAX_VERSIONS {
            let reason = format!(
                "the description of its type has {} bytes and {versions} versions, and the limits are \
                 {MAX_OUTLINE_BYTES} and {MAX_VERSIONS}: retire old versions, or split the type",
                outline.len()
            );
            return Err(EncodeError { reason });
        }
        let is_full = self.count == MAX_OUTLINES || self.bytes + outline.len() > MAX_TABLE_BYTES;
        Ok(Tag { number: if is_full { 1 } else { self.count + 1 }, outline })
    }

    pub(crate) fn sent(&mut self, format: &Format, tag: Tag<'_>) {
        if tag.outline.is_empty() {
            return;
        }
        if tag.number == 1 {
            *self = SentOutlines::default();
        }
        self.numbers.resize(self.numbers.len().max(format.index + 1), 0);
        self.numbers[format.index] = tag.number;
        (self.count, self.bytes) = (tag.number, self.bytes + tag.outline.len());
    }
}

/// The outlines that a peer has sent over a lane. The code that decodes a message parses its outline, so the lane's
/// reader only copies the text.
#[derive(Default)]
pub(crate) struct ReceivedOutlines {
    all: Vec<Arc<Announced>>,
    bytes: usize,
}

impl ReceivedOutlines {
    /// Checks the tag of a frame, and stores its outline, if it has one.
    pub(crate) fn receive(&mut self, tag: Tag<'_>) -> Result<(), FrameError> {
        if tag.outline.is_empty() {
            let is_known = usize::from(tag.number) <= self.all.len();
            return if is_known { Ok(()) } else { Err(FrameError::Shape("a frame has a type that was not described")) };
        }
        if tag.number == 1 {
            *self = ReceivedOutlines::default();
        }
        self.bytes += tag.outline.len();
        if usize::from(tag.number) != self.all.len() + 1 || tag.number > MAX_OUTLINES || self.bytes > MAX_TABLE_BYTES {
            return Err(FrameError::Shape("descriptions of types are out of order, or exceed their limits"));
        }
        let text = std::str::from_utf8(tag.outline).map_err(|_| FrameError::Shape("a description is not UTF-8"))?;
        self.all.push(Arc::new(Announced::new(text.to_owned())));
        Ok(())
    }

    pub(crate) fn label(&self, number: u16) -> Label {
        let announced = usize::from(number).checked_sub(1).and_then(|index| self.all.get(index));
        announced.map_or(Label::Unknown, Announced::label)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_begins_again_on_both_sides() {
        let (mut sent, mut received) = (SentOutlines::default(), ReceivedOutlines::default());
        let mut send = |format: &'static Format| {
            let tag = sent.tag(format).unwrap();
            sent.sent(format, tag);
            received.receive(tag).unwrap();
            assert_eq!(received.label(tag.number).announced().unwrap().text, format.announced.text);
            (tag.number, !tag.outline.is_empty())
        };
        let first = Format::plain::<u8>();
        assert_eq!([send(first), send(first)], [(1, true), (1, false)]);
        for number in (2..=MAX_OUTLINES).chain([1]) {
            assert_eq!(send(Box::leak(Box::new(Format::converted::<u8>(1, number.into())))), (number, true));
        }
        assert_eq!(send(first), (2, true));
    }

    #[test]
    fn a_peer_cannot_exceed_the_table_or_use_an_unknown_number() {
        for (bytes, allowed) in [(0, 0), (1, 1024), (MAX_OUTLINE_BYTES, 4)] {
            let (mut received, outline) = (ReceivedOutlines::default(), vec![b'x'; bytes]);
            let tags = (1..2000).map(|number| Tag { number, outline: &outline });
            assert_eq!(tags.take_while(|tag| received.receive(*tag).is_ok()).count(), allowed);
        }
    }
}
