//! An agent's *feed*: the latest messages that it has sent to its listeners ([`Outcome::tell`](crate::Outcome::tell)).
//! It is stored with the agent (`stored_feed.rs`), so a listener can continue on any node and after any election.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use raft_kv::fingerprint;
use rafted_value::Context;

/// The maximum number of messages in a feed. A new message evicts the oldest one.
pub(crate) const MAX_KEPT_MESSAGES: u64 = 1_000;
/// The maximum total size of a feed.
pub(crate) const MAX_KEPT_BYTES: usize = 128 << 10;
/// The maximum size of one encoded message.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// A message above this size is *large*. Only this many of its bytes count toward [`MAX_KEPT_BYTES`]. Otherwise, it
/// would evict its neighbours, or be evicted by the next message, before listeners have read them. A feed thus has at
/// most three large messages.
pub(crate) const SMALL_MESSAGE_BYTES: usize = 32 << 10;
/// When an agent ends (is deleted), its feed is kept until the last message is this old. This gives listeners time to
/// receive that message.
pub(crate) const KEPT_AFTER_END: Duration = Duration::from_secs(60);

/// Messages are added to a page until it has this size.
const PAGE_BYTES: usize = 256 << 10;

/// The size of a record's header, which has the length and the format id of the message.
pub(super) const HEAD_BYTES: usize = 2 * size_of::<u32>();

rafted_value::messages! {
    /// An encoded message.
    #[derive(Eq)]
    pub struct Told {
        /// The id of the message's format (`Description::form`).
        pub(crate) form: u32,
        pub(crate) bytes: Vec<u8>,
    }

    /// Consecutive messages of one agent.
    pub struct Feed {
        /// Distinguishes this feed from the feeds of earlier agents with the same address. It is never 0.
        pub(crate) epoch: u64,
        /// The number of the oldest message. An agent's first message has the number 1.
        pub(crate) first: u64,
        /// The number that the next message will get.
        pub(crate) next: u64,
        /// The log time of the last message, in ms.
        pub(crate) told_at: u64,
        /// One record for each message: a header, and the message. A single buffer is much faster to copy than a list.
        pub(super) records: Vec<u8>,
    }
}

/// A position in the messages of one agent: just after a certain message. Pass it to
/// [`AgentHandle::listen`](crate::AgentHandle::listen) to continue there. To store a position, use its text form, which
/// is also the `id` of a server-sent event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Position {
    pub(crate) epoch: u64,
    pub(crate) number: u64,
}

impl Position {
    /// The position before an agent's first message. Its text form is `0`.
    pub const START: Self = Self { epoch: 0, number: 0 };
    /// Asks for the end of a feed, without its messages.
    pub(crate) const END: Self = Self { epoch: 0, number: u64::MAX };
}

/// The error for a text that is not a [`Position`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{given:?} is not a position: give the id of an event, or 0 to begin at the oldest message")]
#[non_exhaustive]
pub struct PositionError {
    /// The given text, shortened for the message.
    pub given: String,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::START { f.write_str("0") } else { write!(f, "{:x}-{}", self.epoch, self.number) }
    }
}

impl FromStr for Position {
    type Err = PositionError;

    fn from_str(text: &str) -> Result<Self, PositionError> {
        const MAX_SHOWN_CHARS: usize = 64;
        let read = || match text.trim() {
            "0" => Some(Self::START),
            text => {
                let (epoch, number) = text.split_once('-')?;
                let epoch = u64::from_str_radix(epoch, 16).ok().filter(|epoch| *epoch != 0)?;
                Some(Self { epoch, number: number.parse().ok()? })
            }
        };
        read().ok_or_else(|| PositionError { given: text.chars().take(MAX_SHOWN_CHARS).collect() })
    }
}

impl Feed {
    /// Creates an empty feed, whose epoch is derived from the current command.
    pub(crate) fn new(context: &Context<'_>) -> Self {
        let entry = [context.log_time().as_millis().to_le_bytes(), context.index().to_le_bytes()];
        Self::empty_at(Position { epoch: fingerprint(entry.as_flattened()).max(1), number: 0 })
    }

    pub(crate) fn empty_at(Position { epoch, number }: Position) -> Self {
        Self { epoch, first: number + 1, next: number + 1, told_at: 0, records: Vec::new() }
    }

    /// Appends a message, without regard to the limits.
    pub(super) fn push(&mut self, form: u32, message: &[u8]) {
        self.records.reserve(HEAD_BYTES + message.len());
        // The cast is lossless, because a message has at most `MAX_MESSAGE_BYTES`.
        self.records.extend((message.len() as u32).to_le_bytes().into_iter().chain(form.to_le_bytes()));
        self.records.extend_from_slice(message);
        self.next += 1;
    }

    /// Appends the messages of `part` that follow this page, until the page is full. Returns whether the page then
    /// reaches the end of `part`.
    pub(crate) fn fill_from(&mut self, part: &Self) -> bool {
        let Some(known) = self.next.checked_sub(part.first) else { return false };
        for (form, message) in split_records(&part.records).skip(usize::try_from(known).unwrap_or(usize::MAX)) {
            if self.may_continue() {
                return false;
            }
            self.push(form, message);
        }
        true
    }

    /// Whether this page is full, so that its reader must ask for the messages after it.
    pub(crate) fn may_continue(&self) -> bool {
        self.records.len() >= PAGE_BYTES
    }

    /// Returns the part of this feed that follows `position`. If the position belongs to another feed, returns the
    /// whole feed.
    pub(crate) fn after(&self, position: Position) -> Self {
        let (mut first, mut records) = (self.first, &self.records[..]);
        while position.epoch == self.epoch
            && first <= position.number
            && let Some((.., rest)) = split_record(records)
        {
            (first, records) = (first + 1, rest);
        }
        Self { first, records: records.to_vec(), ..*self }
    }

    /// The position before the oldest message.
    pub(crate) fn begin(&self) -> Position {
        Position { epoch: self.epoch, number: self.first - 1 }
    }

    /// The position after the last message.
    pub(crate) fn end(&self) -> Position {
        Position { epoch: self.epoch, number: self.next - 1 }
    }

    /// The messages, oldest first.
    pub(crate) fn messages(&self) -> impl Iterator<Item = Told> {
        split_records(&self.records).map(|(form, bytes)| Told { form, bytes: bytes.to_vec() })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.records.len()
    }
}

impl Told {
    /// The bytes that this message takes in a feed.
    pub(crate) fn size(&self) -> usize {
        HEAD_BYTES + self.bytes.len()
    }
}

/// Returns the format id and the message of each record.
pub(super) fn split_records(mut records: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        let (form, message, rest) = split_record(records)?;
        records = rest;
        Some((form, message))
    })
}

/// Returns the format id and the message of the first record, and the remaining records.
pub(super) fn split_record(records: &[u8]) -> Option<(u32, &[u8], &[u8])> {
    let (length, rest) = records.split_first_chunk()?;
    let (form, rest) = rest.split_first_chunk()?;
    let (message, rest) = rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
    Some((u32::from_le_bytes(*form), message, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_read_from_its_text() {
        for position in [Position::START, Position { epoch: u64::MAX, number: u64::MAX }] {
            assert_eq!(format!(" {position}\n").parse(), Ok(position));
        }
        for wrong in ["", "1", "0-1", "a-", "a--1", "g-1", "a-1-1"] {
            assert!(wrong.parse::<Position>().is_err(), "{wrong}");
        }
    }
}
