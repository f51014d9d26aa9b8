//! Runs each request of a *sequence* once. A sequence consists of the requests of one sender to one key. The sender
//! must follow two rules. It sends a request only after the previous one has ended. If a request has failed, the sender
//! also stores that failure before it sends the next request.
//!
//! So the key needs only one record per sender, called its *mark*: the position of the last request that has run. A
//! mark is stored like a receipt (`receipt_rows.rs`). It expires when the sender has made no attempt for a day.
//!
//! | request | result |
//! |---|---|
//! | after the mark | The request runs. |
//! | at the mark, and it has failed | its reply; `IdempotencyConflict` if the reply was too large to keep |
//! | at or before the mark, in the mark's epoch | `AlreadyDone` |
//! | in an earlier epoch than the mark | `SerialTooOld`: the request may have run |
//! | without a mark, and so young that its mark would still exist | The request runs. |
//! | without a mark, and older | `SerialTooOld`: the request may have run |

use std::cmp::Ordering;
use std::time::Duration;

use rafted_value::{LogTime, Wire, decode, encode_to_vec};

use super::id::Position;
use super::idempotency::MAX_KEPT_REPLY_BYTES;
use super::receipt_rows::Slot;
use super::receipts::Receipt;
use super::retention::has_expired;
use crate::shard::message::{Refused, ShardReply, VersionedReply};

/// How far the sender's clock may be ahead of the shard's clock.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3_600);

/// A key's record of one sender.
pub(crate) struct Mark {
    epoch: [u64; 2],
    serial: u64,
    /// If the request at `serial` has failed, its encoded reply. The reply is empty if it was too large.
    failure: Option<Vec<u8>>,
}

impl Mark {
    /// Returns the sender's mark, or a new one just before `position`. Returns `None` if the mark may have expired.
    pub(crate) fn find(slot: &Slot, position: Position, now: LogTime) -> Option<Self> {
        let is_young = !has_expired(position.since, now.saturating_add(MAX_CLOCK_SKEW));
        let new = Self { epoch: position.epoch, serial: position.serial.saturating_sub(1), failure: None };
        slot.live(now).and_then(Self::decode).or(is_young.then_some(new))
    }

    /// Returns the mark after the request at this position has run. If it has failed, `failure` is its reply.
    pub(crate) fn after(Position { epoch, serial, .. }: Position, failure: Option<&impl Wire>) -> Self {
        let kept = |reply| encode_to_vec(reply).ok().filter(|bytes| bytes.len() <= MAX_KEPT_REPLY_BYTES);
        Self { epoch, serial, failure: failure.map(|reply| kept(reply).unwrap_or_default()) }
    }

    /// A mark's content is its serial (8 bytes). After a failure, the byte 1 and the reply follow.
    pub(super) fn encode(&self, now: LogTime) -> Vec<u8> {
        let mut content = self.serial.to_le_bytes().to_vec();
        if let Some(reply) = &self.failure {
            content.push(1);
            content.extend(reply);
        }
        Receipt::encode_mark(0, self.epoch, now, &content)
    }

    fn decode(receipt: Receipt<'_>) -> Option<Self> {
        let (epoch, content) = receipt.mark();
        let (serial, rest) = content.split_first_chunk()?;
        Some(Self { epoch, serial: u64::from_le_bytes(*serial), failure: rest.get(1..).map(<[u8]>::to_vec) })
    }

    /// Returns the reply to a request that must not run, or `None` if the request may run.
    pub(crate) fn repeat<R: Wire>(&self, position: Position) -> Option<ShardReply<R>> {
        Some(match ((position.epoch, position.serial).cmp(&(self.epoch, self.serial)), &self.failure) {
            (Ordering::Greater, _) => return None,
            (Ordering::Equal, Some(reply)) => match decode(reply) {
                Ok(reply) => ShardReply::Ran(VersionedReply { reply, version: None, repeated: true }),
                Err(_) => ShardReply::Refused(Refused::IdempotencyConflict),
            },
            _ if position.epoch == self.epoch => ShardReply::Refused(Refused::AlreadyDone),
            _ => ShardReply::Refused(Refused::SerialTooOld),
        })
    }
}

#[cfg(test)]
mod tests;
