//! Lets the root of a transaction remember its outcome (`transactions.rs`). A transaction that a command has begun has
//! the same record as any other command. A list of steps has a record with all its replies.

use std::num::NonZeroU8;
use std::sync::Arc;

use rafted_value::decode;

use super::locks::{Postponed, encoded};
use super::message::{Once, Refused, ShardReply};
use super::moves::Moved;
use super::requests::{
    Admitted, KeptReply, KeyRequests, MAX_KEPT_REPLY_BYTES, Mark, RequestCells as _, RequestId, Slot, Verdict,
};
use super::results::{or_stop, read_reply};
use super::steps::Transacting;
use super::transaction_messages::{Failure, Hop, HopEnd, Hopped, KeptOutcome, KeptStep, LIST_MARK, Receipt, Unlock};
use super::version::reads_schema;
use crate::hash::KeyHash;
use crate::keyed_value::KeyedValue;
use crate::rows::layout::Space;

/// The kind of refusal with which a root remembers that its list of steps has failed.
const FAILED: u8 = u8::MAX;
rafted_value::messages! {
    /// The content of [`KeptOutcome::List`].
    struct Kept {
        replies: Vec<KeptStep>,
        failure: Option<Failure>,
    }
}

impl<K: KeyedValue> Transacting<'_, K> {
    /// If the root remembers the transaction of a first hop, returns the reply to this retry.
    pub(super) fn repeat_transaction(
        &mut self,
        (root, once): (&str, &Once),
        hop: &Hop<K::Command>,
    ) -> Result<Option<ShardReply<K::Reply>>, Moved> {
        let now = self.context.log_time();
        if let RequestId::InSequence(at, sender) = once.clone().into() {
            self.shard.tracker(now).check_rate(KeyHash::of(root))?;
            let slot = self.mark_slot(root, &sender);
            let Some(mark) = Mark::find(&slot, at, now) else {
                return Ok(Some(ShardReply::Refused(Refused::SerialTooOld)));
            };
            // As for any command, each attempt renews the mark.
            self.shard.requests(now).write_mark(slot, &mark);
            return Ok(mark.repeat(at));
        }
        Ok(self.admit(root, once).map(|request| self.admitted = Some(request)).err().map(|verdict| match verdict {
            Verdict::Ran(kept) if hop.is_command => kept.repeat::<K>(),
            verdict => repeat_list::<K>(hop, verdict),
        }))
    }

    /// Stores the root's steps, each with its version, and the outcome of their transaction.
    pub(super) fn remember(
        &mut self,
        root: &str,
        Receipt { once, outcome }: Receipt,
        steps: Vec<(Postponed, Option<u64>)>,
    ) {
        let (context, hash, now) = (self.context, KeyHash::of(root), self.context.log_time());
        let failure = match &outcome {
            KeptOutcome::FailedCommand { reply, .. } => {
                Some(or_stop(context, read_reply::<K>(reply.schema, &reply.reply)))
            }
            _ => None,
        };
        // Since the first hop, only a restore can have added a record with this name.
        let mut request = self.admitted.take().or_else(|| self.admit(root, &once).ok());
        // The record comes first, because a step that erases the root must see it.
        if let Some(request) = request.take_if(|_| outcome != KeptOutcome::Command) {
            let kept = match outcome {
                KeptOutcome::List { is_failure: true, bytes } => {
                    KeptReply::Refusal { kind: FAILED, bytes: bytes.into() }
                }
                KeptOutcome::List { bytes, .. } if !bytes.is_empty() => {
                    KeptReply::Reply { bytes: Arc::from(bytes), version: None }
                }
                KeptOutcome::FailedCommand { kind, .. } => failure
                    .as_ref()
                    .map_or(KeptReply::Gone, |reply| KeptReply::of::<K, _>(context, reply, None, NonZeroU8::new(kind))),
                KeptOutcome::FailedPrecondition(version) => KeptReply::PreconditionFailed { version },
                _ => KeptReply::Gone,
            };
            self.shard.requests(now).record(hash, root, request, kept);
            self.shard.tracker(now).mark_key(hash, root);
            if steps.is_empty() {
                self.shard.hide_if_deleted(context, hash, root);
            }
        }
        steps
            .into_iter()
            .for_each(|(step, version)| self.shard.store_step(context, (root, step), version, request.take()));
        if let RequestId::InSequence(at, sender) = once.into() {
            let slot = self.mark_slot(root, &sender);
            self.shard.requests(now).write_mark(slot, &Mark::after(at, failure.as_ref()));
        }
    }

    fn mark_slot(&self, root: &str, sender: &str) -> Slot {
        KeyRequests::of(root, None, &self.shard.receipts, self.shard.table()).slot(Space::Marks, sender)
    }

    pub(super) fn admit(&mut self, root: &str, once: &Once) -> Result<Admitted, Verdict> {
        let RequestId::Named(named, retention, other) = once.clone().into() else {
            return Err(Verdict::Refused(Refused::IdempotencyConflict));
        };
        let (context, hash) = (self.context, KeyHash::of(root));
        self.shard.parker().wake_clients(hash, root);
        let rules = self.shard.receipts.rules::<K>(context, retention);
        let records = KeyRequests::of(root, self.shard.cells.requests(hash), &self.shard.receipts, self.shard.table());
        records.verdict((named, other), rules, context.log_time())
    }
}

/// Adds a reply to those that the root will keep. Drops all of them once they are too large.
pub(super) fn keep(kept: &mut Option<Vec<KeptStep>>, step: impl FnOnce() -> Option<KeptStep>) {
    *kept = kept.take().and_then(|mut all| {
        all.push(step()?);
        Some(all).filter(|all| all.iter().map(|step| step.reply.len()).sum::<usize>() <= MAX_KEPT_REPLY_BYTES)
    });
}

pub(super) fn list_receipt(once: Once, replies: Option<Vec<KeptStep>>, failure: Option<Failure>) -> Receipt {
    let encode = |replies| {
        let all = [&encoded(&Kept { replies, failure: failure.clone() }), LIST_MARK].concat();
        Some(all).filter(|all| all.len() <= MAX_KEPT_REPLY_BYTES)
    };
    let bytes = replies.and_then(encode).or_else(|| failure.as_ref().and_then(|_| encode(Vec::new())));
    Receipt { once, outcome: KeptOutcome::List { is_failure: failure.is_some(), bytes: bytes.unwrap_or_default() } }
}

/// Returns the reply to the retry of a list of steps.
fn repeat_list<K: KeyedValue>(hop: &Hop<K::Command>, verdict: Verdict) -> ShardReply<K::Reply> {
    let (bytes, mut is_failure) = match verdict {
        Verdict::Ran(KeptReply::Reply { bytes, .. }) => (bytes, false),
        Verdict::Ran(KeptReply::Refusal { bytes, .. }) => (bytes, true),
        Verdict::Refused(refused) => return ShardReply::Refused(refused),
        _ => return ShardReply::Refused(Refused::AlreadyDone),
    };
    let read = |step: KeptStep| {
        let reply = read_reply::<K>(Some(step.schema).filter(|schema| reads_schema::<K>(*schema))?, &step.reply);
        Some((step.place, reply.ok()?))
    };
    if let Some(Ok(Kept { replies, failure })) = bytes.strip_suffix(LIST_MARK).map(decode) {
        is_failure = failure.is_some();
        let lacks_reply = replies.is_empty() && failure.as_ref().is_some_and(|failure| failure.has_run);
        if let Some(replies) = replies.into_iter().map(read).collect::<Option<_>>().filter(|_| !lacks_reply) {
            let end = HopEnd::Ended { failure, unlock: Unlock::dropping(&hop.attempt, Vec::new()) };
            return ShardReply::Hopped(Box::new(Hopped { replies, is_repeated: true, end }));
        }
    }
    // A failure without its reply must not look like a commit.
    ShardReply::Refused(if is_failure { Refused::SerialTooOld } else { Refused::AlreadyDone })
}
