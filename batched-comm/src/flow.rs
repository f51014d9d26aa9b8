//! Flow control for streams of messages. All streams from one node to one mailbox share a *flow*.
//!
//! The sender opens the flow, and the receiver reports how many bytes user code has taken from the mailbox. The sender
//! may send a message while it is less than [`STREAM_WINDOW_BYTES`] ahead of these reports. The mailbox always has room
//! for that window, in addition to its capacity. So no message is refused, and the task that reads the connection never
//! waits. A flow ends with its mailbox, its connection or an undecodable message, so the received messages have no gap.
//!
//! **The window and the way of counting are part of the protocol, so they must not change.**

pub(crate) mod sending;
pub(crate) mod receiving;

use crate::format::Label;

/// The streams from one node to one mailbox wait while this many of their bytes are unread. Each message counts as the
/// length of its body, plus 256 bytes, plus the description of its type if the previous message had another type.
pub const STREAM_WINDOW_BYTES: usize = 512 * 1024;
const MESSAGE_OVERHEAD_BYTES: u64 = 256;

/// The state of a flow.
///
/// ```text
/// Opening --> Open --> Closed, Undecodable, Lost
///    +------> UnknownMailbox, MailboxFull, Lost
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlowState {
    /// The receiver has not answered yet. This state is never sent.
    Opening = 0,
    Open = 1,
    UnknownMailbox = 2,
    /// The mailbox has too many unread messages of lost flows.
    MailboxFull = 3,
    /// The mailbox was dropped, or its endpoint was shut down.
    Closed = 4,
    /// The connection has ended. This state is never sent.
    Lost = 5,
    /// A typed mailbox could not decode the message after the taken ones.
    Undecodable = 6,
}

impl FlowState {
    /// Converts a number from the wire. An unknown number closes the flow.
    pub(crate) fn from_number(number: u32) -> FlowState {
        match number {
            1 => FlowState::Open,
            2 => FlowState::UnknownMailbox,
            3 => FlowState::MailboxFull,
            6 => FlowState::Undecodable,
            _ => FlowState::Closed,
        }
    }
}

/// The receiver's report on a flow. It replaces all earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) state: FlowState,
    pub(crate) taken_bytes: u64,
}

/// The way from a mailbox back to the sender of a flow.
pub(crate) trait Reporter: Send + Sync {
    /// Passes on a report without waiting.
    fn report(&self, flow: u64, report: Report);
}

/// Counts the bytes of a flow. The sender and the receiver get the same total.
#[derive(Default)]
pub(crate) struct Meter {
    pub(crate) bytes: u64,
    previous: Label,
}

impl Meter {
    /// Whether another message may be sent.
    pub(crate) fn has_room(&self, taken_bytes: u64) -> bool {
        self.bytes.saturating_sub(taken_bytes) < STREAM_WINDOW_BYTES as u64
    }

    /// Counts a message. Returns the label to store with it, and the bytes that were counted for its outline.
    pub(crate) fn count(&mut self, body_bytes: usize, label: Label) -> (Label, u32) {
        let is_repeated = outline(&label) == outline(&self.previous);
        let outline_bytes = if is_repeated { 0 } else { outline(&label).len() as u32 };
        // If the peer repeats an outline, keep only the copy that was counted.
        if !is_repeated || matches!(label, Label::Own(_)) {
            self.previous = label;
        }
        self.bytes += message_bytes(body_bytes, outline_bytes);
        (self.previous.clone(), outline_bytes)
    }
}

fn outline(label: &Label) -> &str {
    label.announced().map_or("", |announced| announced.text.as_str())
}

fn message_bytes(body_bytes: usize, outline_bytes: u32) -> u64 {
    body_bytes as u64 + u64::from(outline_bytes) + MESSAGE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::format::Announced;

    #[test]
    fn golden_counts_of_a_flow() {
        let other = |text: &str| Label::Other(Arc::new(Announced::new(text.to_owned())));
        let mut meter = Meter::default();
        let labels = [Label::Unknown, other("abc"), other("abc"), other("de"), Label::Unknown, other("de")];
        assert_eq!(labels.map(|label| meter.count(10, label).1), [0, 3, 0, 2, 0, 2]);
        assert_eq!((meter.bytes, STREAM_WINDOW_BYTES), (6 * 266 + 7, 524_288));
    }
}
