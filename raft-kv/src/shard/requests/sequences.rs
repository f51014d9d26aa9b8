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

use rafted_value::{Context, LogTime, Wire, decode, encode_to_vec};

use super::idempotency::{MAX_KEPT_REPLY_BYTES, Retention, has_expired};
use super::named_requests::Rules;
use super::receipt_rows::{Slot, value_of};
use super::receipts::{NameHash, Receipt, hash_name};
use crate::hash::KeyHash;
use crate::keyed_value::KeyedValue;
use crate::rows::layout::Space;
use crate::shard::Shard;
use crate::shard::message::{Once, Refused, Remembered, Run, ShardReply, VersionedReply};
use crate::shard::moves::ownership::Owner;

/// The first character of [`Once::client`] in a request of a sequence. No other client's name contains it.
const SEQUENCE: char = '>';

/// How far the sender's clock may be ahead of the shard's clock.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3_600);

/// The place of a request in its sequence. Requests are ordered by epoch, and then by serial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Rises whenever the sender restarts its serials.
    pub epoch: [u64; 2],
    /// At least 1. Serials may have gaps.
    pub serial: u64,
    /// The request was not sent before this time.
    pub since: LogTime,
}

/// A key's record of one sender.
struct Mark {
    epoch: [u64; 2],
    serial: u64,
    /// If the request at `serial` has failed, its encoded reply. The reply is empty if it was too large.
    failure: Option<Vec<u8>>,
}

impl Position {
    /// Encodes the position in a [`Once`], because that public type cannot get new fields.
    pub fn to_once(self, sender: &str) -> Once {
        let Self { epoch: [high, low], serial, since } = self;
        Once { client: format!("{SEQUENCE}{high} {low} {sender}"), serial, fingerprint: since.as_millis() }
    }

    /// Returns the position, and the name of the sender's mark.
    fn from_once(once: &Once) -> Option<(Self, NameHash)> {
        let mut parts = once.client.strip_prefix(SEQUENCE)?.splitn(3, ' ');
        let epoch = [parts.next()?.parse().ok()?, parts.next()?.parse().ok()?];
        let position = Self { epoch, serial: once.serial, since: LogTime::from_millis(once.fingerprint) };
        Some((position, hash_name(&format!("{SEQUENCE}{}", parts.next()?))))
    }
}

impl Mark {
    /// Returns the sender's mark, or a new one just before `position`. Returns `None` if the mark may have expired.
    fn find(slot: &Slot, position: Position, now: LogTime) -> Option<Self> {
        let is_young = !has_expired(position.since, now.saturating_add(MAX_CLOCK_SKEW));
        let new = Self { epoch: position.epoch, serial: position.serial.saturating_sub(1), failure: None };
        slot.live(now).and_then(Self::decode).or(is_young.then_some(new))
    }

    /// A mark's content is its serial (8 bytes). After a failure, the byte 1 and the reply follow.
    fn encode(&self, name: NameHash, now: LogTime) -> Vec<u8> {
        let mut content = self.serial.to_le_bytes().to_vec();
        if let Some(reply) = &self.failure {
            content.push(1);
            content.extend(reply);
        }
        Receipt::encode_mark(name, self.epoch, now, &content)
    }

    fn decode(receipt: Receipt<'_>) -> Option<Self> {
        let (epoch, content) = receipt.mark();
        let (serial, rest) = content.split_first_chunk()?;
        Some(Self { epoch, serial: u64::from_le_bytes(*serial), failure: rest.get(1..).map(<[u8]>::to_vec) })
    }

    /// Returns the reply to a request that must not run, or `None` if the request may run.
    fn repeat<R: Wire>(&self, position: Position) -> Option<ShardReply<R>> {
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

impl<C> Run<C> {
    pub(crate) fn is_in_sequence(&self) -> bool {
        self.once.as_ref().is_some_and(|once| once.client.starts_with(SEQUENCE))
    }
}

impl<K: KeyedValue> Shard<K> {
    pub(crate) fn run_in_sequence(&mut self, context: &Context<'_>, mut run: Run<K::Command>) -> ShardReply<K::Reply> {
        let (key, hash, now) = (run.key.clone(), KeyHash::of(&run.key), context.log_time());
        if let Owner::Moved { wait } = self.ownership.owner(hash) {
            return ShardReply::Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) };
        }
        let Some((position, name)) = run.once.take().as_ref().and_then(Position::from_once) else {
            return ShardReply::Refused(Refused::IdempotencyConflict);
        };
        if self.is_throttled(hash, now) {
            return ShardReply::Moved { wait: true, to: None };
        }
        let slot = self.slot(Space::Marks, &key, name);
        let Some(mut mark) = Mark::find(&slot, position, now) else {
            return ShardReply::Refused(Refused::SerialTooOld);
        };
        let (rules, mut has_run) = (Rules::new(Retention::FirstRelease, false), false);
        let reply = mark.repeat(position).unwrap_or_else(|| self.run(context, run, rules, &mut has_run));
        if has_run && let ShardReply::Ran(VersionedReply { reply, .. }) = &reply {
            let kept = || encode_to_vec(reply).ok().filter(|bytes| bytes.len() <= MAX_KEPT_REPLY_BYTES);
            let Position { epoch, serial, .. } = position;
            mark =
                Mark { epoch, serial, failure: (K::EXTENSION.is_failure)(reply).then(|| kept().unwrap_or_default()) };
        }
        // An erasure writes receipts, which makes the slot outdated.
        let slot = if self.is_being_erased(&key) { self.slot(Space::Marks, &key, name) } else { slot };
        // Renew the mark even if nothing ran. So a request can be retried for many days, and its outcome stays known.
        self.write_receipt(slot, Some(value_of(&mark.encode(name, now))), now);
        reply
    }

    /// Returns whether a request has succeeded, or `None` if it is not part of a sequence.
    pub(crate) fn remembered_in_sequence(&self, key: &str, once: &Once, now: LogTime) -> Option<Remembered> {
        let (position, name) = Position::from_once(once)?;
        let mark = Mark::find(&self.slot(Space::Marks, key, name), position, now);
        Some(match mark.map(|mark| mark.repeat::<K::Reply>(position)) {
            None | Some(Some(ShardReply::Refused(Refused::SerialTooOld))) => Remembered::Reply(Vec::new()),
            Some(Some(ShardReply::Refused(Refused::AlreadyDone))) => Remembered::WithoutReply,
            Some(_) => Remembered::No,
        })
    }
}

#[cfg(test)]
mod tests;
