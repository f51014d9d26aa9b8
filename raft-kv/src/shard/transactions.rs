//! Commits the commands of several keys together, across shards.
//!
//! A transaction is a list of *steps*, each a key with a command. The first key is the *root*, the last one is the
//! *anchor*, and the sending process is the *driver*. **A leader runs the steps that it owns, but the last step only
//! after all others. If none is left, the shard commits them. Otherwise it locks their keys.** Each such *hop* is one
//! command in the log. So one shard needs one command and no lock, and the last step is never locked.
//!
//! ```text
//!   driver       root's shard        another shard       anchor's shard
//!   hop -------> run, lock
//!   hop ---------------------------> run, lock
//!   hop -----------------------------------------------> run, commit, store the verdict
//!   unlock ------------------------> store
//!   unlock ----> store, remember the name
//!   reply to the caller; forget -----------------------> delete the verdict
//! ```
//!
//! A lock holds the result of its step (`locks.rs`). Each replica *tries* that result before it locks, and no other
//! command changes a locked key, so an unlock is never refused. The *verdict* says that the attempt has committed.
//!
//! A timeout alone never ends a lock. If a lock outlasts its lease, its leader asks the anchor. Without a verdict, the
//! anchor stores one that aborts the attempt, and keeps it until the attempt's deadline forbids the commit anyway. So
//! leases and deadlines each need the log time of only one shard (`routing/transactions.rs`).
//!
//! Nothing here reads `KeyedValue::TRANSACTIONS`, because the replicas may run different releases of a user's program.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use rafted_value::{Context, decode};

use super::Shard;
use super::erasing::is_being_erased;
use super::keys::Record;
use super::locks::{Lock, Locks, Postponed, Verdict, encoded};
use super::message::{Once, Refused, Reply, ShardCommand, ShardReply};
use super::moves::{Moved, Tracker};
use super::requests::{self, Admitted, KeptReply, KeyRequests, MAX_KEPT_REPLY_BYTES, RequestCells as _, RequestId};
use super::results::{HopResult, StepResult, or_stop, read_outcome, read_reply};
use super::schema_upgrade::upgrade;
use super::transaction_messages::{Failure, Hop, HopEnd, HopStep, Hopped, KeptStep, Receipt, Settle, Settled, Unlock};
use super::version::{join, reads_schema, schema_in};
use crate::forms::FORMAT;
use crate::hash::KeyHash;
use crate::keyed_value::{KeyOutcome, KeyResult, KeyedValue, Next, NextBytes, Outcome};

/// The kind of refusal with which a root remembers that its transaction has failed.
const FAILED: u8 = u8::MAX;

/// The hook gets this message before each change of a key that a step has made.
pub(crate) struct StepRan<K: KeyedValue> {
    pub(crate) command: K::Command,
    pub(crate) reply: K::Reply,
}

rafted_value::messages! {
    /// The content of [`Receipt::bytes`].
    struct Kept {
        replies: Vec<KeptStep>,
        failure: Option<Failure>,
    }
}

/// A result that this replica has decoded, and found fit to store.
struct Tried<K> {
    outcome: Outcome<K, Vec<u8>>,
    /// The size of the next value in the log.
    logged_bytes: Option<usize>,
}

/// One command of a transaction on its way into a shard.
pub(super) struct Transacting<'a, K: KeyedValue> {
    pub(super) shard: &'a mut Shard<K>,
    pub(super) context: &'a Context<'a>,
}

impl<K: KeyedValue> Transacting<'_, K> {
    pub(super) fn hop(&mut self, hop: Hop<K::Command>) -> Reply<K> {
        let (context, ended) = (self.context, |end| Ok(hopped(Vec::new(), end)));
        let Some(first) = hop.steps.first() else { return ended(HopEnd::Unsupported) };
        self.shard.moves.serves(KeyHash::of(&first.key))?;
        if let Some(once) = hop.once.as_ref().filter(|_| hop.held.is_empty())
            && let Err(verdict) = self.admit(&first.key, once)
        {
            return Ok(repeat::<K>(&hop, verdict));
        }
        let Some(result) = context.result() else { return ended(HopEnd::Unsupported) };
        let (results, has_failed) = match or_stop(context, decode(result).map_err(|error| error.to_string())) {
            HopResult::Wait => return Err(Moved::WAIT),
            HopResult::Yield => return ended(HopEnd::Yielded),
            HopResult::Ran { steps, has_failed } => (steps, has_failed),
        };
        results.iter().try_for_each(|step| self.check(&step.result))?;
        let now = context.log_time().as_millis();
        let is_aborted = || now > hop.attempt.deadline || self.locks().verdict(&hop.attempt).is_some();
        if has_failed {
            Ok(self.fail(hop, results))
        } else if results.len() < hop.steps.len() {
            Ok(self.lock(hop, results))
        } else if !hop.held.is_empty() && is_aborted() {
            ended(HopEnd::TooLate(now))
        } else {
            Ok(self.commit(hop, results))
        }
    }

    pub(super) fn settle(&mut self, settle: Settle) -> Reply<K> {
        let now = self.context.log_time().as_millis();
        let settled = match settle {
            Settle::Unlock(unlock) => self.unlock(unlock)?,
            Settle::Ask(attempt) => {
                self.shard.moves.serves(attempt.anchor)?;
                let verdict = self.locks().verdict(&attempt);
                if verdict.is_none() && now <= attempt.deadline {
                    self.write(&Verdict::row(&attempt), Some(&encoded(&Verdict { attempt, since: now, unlock: None })));
                }
                Settled::Verdict(verdict.and_then(|verdict| verdict.unlock))
            }
            Settle::Forget(attempt) => {
                self.shard.moves.serves(attempt.anchor)?;
                let is_done = |verdict: Verdict| verdict.unlock.is_some() || now > attempt.deadline;
                if self.locks().verdict(&attempt).is_some_and(is_done) {
                    self.write(&Verdict::row(&attempt), None);
                }
                Settled::Forgot
            }
            Settle::HoldBack => Settled::HeldBack(self.shard.locks_and_verdicts().0 > 0),
        };
        Ok(ShardReply::Settled(Box::new(settled)))
    }

    /// Checks that the leader has computed a result from the present value of a key that is free to change.
    fn check(&mut self, result: &KeyResult) -> Result<(), Moved> {
        let (key, hash, context) = (&result.key, KeyHash::of(&result.key), self.context);
        if self.shard.moves.serves(hash).is_ok() && !self.locks().has(key) {
            let is_throttled = self.shard.tracker(context.log_time()).is_throttled(hash);
            if is_throttled || is_being_erased::<K>(&self.shard.rows, &self.shard.moves, key) {
                return Err(Moved::WAIT);
            }
            let mut change = self.shard.prepare(context, hash, key);
            if self.shard.accept(result, &mut change) {
                return Ok(());
            }
        }
        context.decide_again();
        Err(Moved::WAIT)
    }

    /// Runs all code that could panic when the result is stored. `context` has the version of the result's entry.
    fn try_result(&self, context: &Context<'_>, result: KeyResult) -> Tried<K> {
        let KeyResult { key, version, outcome, .. } = result;
        let logged_bytes = match &outcome {
            Ok(KeyOutcome { next: NextBytes::Set(value), .. }) => Some(value.len()),
            _ => None,
        };
        let (mut outcome, hash) = (read_outcome::<K>(context, outcome), KeyHash::of(&key));
        let current = self.shard.cells.get(hash, &key).map(|record| &record.value);
        self.shard.rows.assert_present(&context.with_table(self.shard.table(), version), hash, current, &outcome.next);
        self.shard.size_check.assert_storable(context, &outcome.next);
        if let Next::Set(value) = outcome.next {
            outcome.next = Next::Set(Record::tried(&key, value));
        }
        Tried { outcome, logged_bytes }
    }

    fn reply(&self, schema: u32, bytes: &[u8]) -> K::Reply {
        or_stop(self.context, read_reply::<K>(schema, bytes))
    }

    /// Ends a hop whose last result is a failure. No value changes.
    fn fail(&mut self, hop: Hop<K::Command>, mut results: Vec<StepResult>) -> ShardReply<K::Reply> {
        let Some(StepResult { at, result, .. }) = results.pop() else { return hopped(Vec::new(), HopEnd::Unsupported) };
        let (step, schema) = (&hop.steps[at as usize], schema_in::<K>(self.context));
        let has_run = step.precondition.holds(result.basis);
        let failure = Failure { place: step.place, has_run, version: result.basis };
        let Outcome { reply, ran, load, .. } = read_outcome::<K>(self.context, result.outcome);
        let kept = Vec::from_iter(has_run.then_some(KeptStep { place: step.place, schema, reply }));
        let replies = Vec::from_iter(kept.iter().map(|kept| (kept.place, self.reply(schema, &kept.reply))));
        self.shard.load = self.shard.load.saturating_add(u64::from(load));
        let receipt = hop.once.filter(|_| ran).map(|once| receipt(once, Some(kept), Some(failure.clone())));
        let mut unlock = Unlock { receipt, ..Unlock::dropping(&hop.attempt, hop.held) };
        if let Some(receipt) = unlock.receipt.take_if(|_| unlock.keys.is_empty()) {
            self.remember(&hop.steps[0].key, receipt);
        }
        hopped(replies, HopEnd::Ended { failure: Some(failure), unlock })
    }

    fn lock(&mut self, mut hop: Hop<K::Command>, results: Vec<StepResult>) -> ShardReply<K::Reply> {
        let (context, schema) = (self.context, schema_in::<K>(self.context));
        let lock = Lock { attempt: hop.attempt, since: context.log_time().as_millis() };
        let (mut rows, mut replies) = (Vec::new(), Vec::new());
        for StepResult { at, result, command } in results {
            let postponed =
                Postponed { version: context.written_version().unwrap_or(join(FORMAT, schema)), result, command };
            rows.push((Lock::row(&postponed.result.key), lock.to_bytes(&postponed)));
            let (place, reply) =
                (hop.steps[at as usize].place, self.try_result(context, postponed.result).outcome.reply);
            replies.push((place, self.reply(schema, &reply)));
            keep(&mut hop.kept, KeptStep { place, schema, reply });
        }
        rows.iter().for_each(|(row, lock)| self.write(row, Some(lock)));
        hopped(replies, HopEnd::Locked(hop.kept))
    }

    /// Stores the results of all steps of a hop, and thereby commits the transaction.
    fn commit(&mut self, hop: Hop<K::Command>, results: Vec<StepResult>) -> ShardReply<K::Reply> {
        let (Hop { attempt, once, held, mut kept, steps }, context) = (hop, self.context);
        let (schema, mut all, mut replies) = (schema_in::<K>(context), Vec::new(), Vec::new());
        let root = (held.is_empty() && once.is_some()).then(|| steps[0].key.clone());
        for (HopStep { place, key, command, .. }, StepResult { result, .. }) in steps.into_iter().zip(results) {
            let (version, mut tried) = (result.version, self.try_result(context, result));
            let reply = std::mem::take(&mut tried.outcome.reply);
            replies.push((place, self.reply(schema, &reply)));
            let step = context.is_hooked().then(|| StepRan { command, reply: self.reply(schema, &reply) });
            keep(&mut kept, KeptStep { place, schema, reply });
            all.push((key, version, tried, step));
        }
        must_succeed(context, || {
            all.into_iter().for_each(|(key, version, tried, step)| self.store(&key, Some(version), tried, step))
        });
        let receipt = once.map(|once| receipt(once, kept, None));
        let mut unlock = Unlock { commits: true, receipt, ..Unlock::dropping(&attempt, held) };
        if !unlock.keys.is_empty() {
            let verdict = Verdict { attempt, since: context.log_time().as_millis(), unlock: Some(unlock.clone()) };
            self.write(&Verdict::row(&verdict.attempt), Some(&encoded(&verdict)));
        } else if let Some((root, receipt)) = root.zip(unlock.receipt.take()) {
            self.remember(&root, receipt);
        }
        hopped(replies, HopEnd::Ended { failure: None, unlock })
    }

    fn unlock(&mut self, Unlock { attempt, keys, commits, mut receipt }: Unlock) -> Result<Settled, Moved> {
        let context = self.context;
        keys.first().map(|first| self.shard.moves.serves(KeyHash::of(first))).transpose()?;
        // The leader chooses the versions, so that none equals a version that it has predicted for another value.
        let first_version = context.result().and_then(|bytes| Some(u64::from_le_bytes(bytes.try_into().ok()?)));
        if first_version.is_some_and(|version| version <= self.shard.last_version) {
            context.decide_again();
            return Err(Moved::WAIT);
        }
        let (count, mut rest, mut has_found_all) = (keys.len(), Vec::new(), true);
        for (at, key) in keys.into_iter().enumerate() {
            let is_last = at + 1 == count;
            if self.shard.moves.serves(KeyHash::of(&key)).is_err() || (is_last && !rest.is_empty()) {
                rest.push(key);
                continue;
            }
            if self.locks().get(&key).is_none_or(|lock| lock.attempt.id != attempt) {
                has_found_all = false;
                continue;
            }
            if commits && let Some(postponed) = self.locks().postponed(&key) {
                let version = first_version.map(|first| first + at as u64);
                must_succeed(context, || self.store_postponed(&key, version, postponed));
            }
            self.write(&Lock::row(&key), None);
            // If an attempt has lost a lock, its failure may rest on a value that has changed since.
            if let Some(receipt) = receipt.take_if(|_| is_last && (commits || has_found_all)) {
                self.remember(&key, receipt);
            }
        }
        Ok(Settled::Unlocked { rest, has_found_all })
    }

    fn store_postponed(&mut self, key: &str, version: Option<u64>, postponed: Postponed) {
        let earlier = self.context.with_version(postponed.version);
        self.shard.parker().wake(KeyHash::of(key), key);
        let tried = self.try_result(&earlier, postponed.result);
        let for_hook = AssertUnwindSafe(|| {
            let ShardCommand::Run(run) = upgrade::<K>(postponed.version, &postponed.command).ok()? else { return None };
            Some(StepRan {
                command: run.command,
                reply: read_reply::<K>(schema_in::<K>(&earlier), &tried.outcome.reply).ok()?,
            })
        });
        // Only the leader runs these conversions, so their panics must not affect the key.
        let step = earlier.is_hooked().then(|| catch_unwind(for_hook).ok()?).flatten();
        self.store(key, version, tried, step);
    }

    fn store(&mut self, key: &str, version: Option<u64>, tried: Tried<K>, step: Option<StepRan<K>>) {
        let mut change = self.shard.prepare(self.context, KeyHash::of(key), key);
        change.version = version.unwrap_or(change.version);
        (change.logged_bytes, change.is_hooked) = (tried.logged_bytes, step.is_some());
        step.into_iter().for_each(|step| self.context.tell_hook(step, size_of::<StepRan<K>>() as u64));
        self.shard.commit(self.context, change, |_, _, _| tried.outcome);
    }

    /// Checks whether a root remembers the name of its transaction.
    fn admit(&mut self, root: &str, once: &Once) -> Result<Admitted, requests::Verdict> {
        let RequestId::Named(named, retention, other) = once.clone().into() else {
            return Err(requests::Verdict::Refused(Refused::IdempotencyConflict));
        };
        let (shard, hash) = (&mut *self.shard, KeyHash::of(root));
        shard.parker().wake_clients(hash, root);
        let rules = shard.receipts.rules::<K>(self.context, retention);
        let records = KeyRequests::of(root, shard.cells.requests(hash), &shard.receipts, shard.table());
        records.verdict((named, other), rules, self.context.log_time())
    }

    fn remember(&mut self, root: &str, Receipt { once, is_failure, bytes }: Receipt) {
        // Since the first hop, only a restore can have added a record with this name.
        let Ok(request) = self.admit(root, &once) else { return };
        let (hash, now, bytes) = (KeyHash::of(root), self.context.log_time(), Arc::<[u8]>::from(bytes));
        let reply = match is_failure {
            true => KeptReply::Refusal { kind: FAILED, bytes },
            false if bytes.is_empty() => KeptReply::Gone,
            false => KeptReply::Reply { bytes, version: None },
        };
        self.shard.requests(now).record(hash, root, request, reply);
        self.shard.tracker(now).mark_key(hash, root);
        self.shard.hide_if_deleted(self.context, hash, root);
    }

    fn locks(&self) -> Locks<'_> {
        Locks::of(&self.shard.rows)
    }

    fn write(&mut self, row: &[u8], value: Option<&[u8]>) {
        let shard = &mut *self.shard;
        let mut tracker = Tracker::new(&mut shard.moves, self.context.log_time(), !shard.checkpoints.is_empty());
        shard.rows.write(&mut tracker, row, value);
    }
}

/// Stores results that have been tried. If the code of another release still panics, this stops the replica, because
/// other keys or replicas already have their part of the transaction.
fn must_succeed(context: &Context<'_>, store: impl FnOnce()) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(store)) {
        context.cannot_run("the value's code has panicked during the commit of a transaction: correct that code");
        resume_unwind(panic);
    }
}

fn hopped<R>(replies: Vec<(u32, R)>, end: HopEnd) -> ShardReply<R> {
    ShardReply::Hopped(Box::new(Hopped { replies, end }))
}

/// Adds a reply to those that the root will keep. Drops all of them once they are too large.
fn keep(kept: &mut Option<Vec<KeptStep>>, step: KeptStep) {
    if let Some(all) = kept {
        all.push(step);
    }
    kept.take_if(|all| all.iter().map(|step| step.reply.len()).sum::<usize>() > MAX_KEPT_REPLY_BYTES);
}

fn receipt(once: Once, replies: Option<Vec<KeptStep>>, failure: Option<Failure>) -> Receipt {
    let encode = |replies| {
        Some(encoded(&Kept { replies, failure: failure.clone() })).filter(|all| all.len() <= MAX_KEPT_REPLY_BYTES)
    };
    let bytes = replies.and_then(encode).or_else(|| failure.as_ref().and_then(|_| encode(Vec::new())));
    Receipt { once, is_failure: failure.is_some(), bytes: bytes.unwrap_or_default() }
}

/// Returns the reply to the retry of a named transaction.
fn repeat<K: KeyedValue>(hop: &Hop<K::Command>, verdict: requests::Verdict) -> ShardReply<K::Reply> {
    let (bytes, mut is_failure) = match verdict {
        requests::Verdict::Ran(KeptReply::Reply { bytes, .. }) => (bytes, false),
        requests::Verdict::Ran(KeptReply::Refusal { bytes, .. }) => (bytes, true),
        requests::Verdict::Refused(refused) => return ShardReply::Refused(refused),
        _ => return ShardReply::Refused(Refused::AlreadyDone),
    };
    let read = |step: KeptStep| {
        let reply = read_reply::<K>(Some(step.schema).filter(|schema| reads_schema::<K>(*schema))?, &step.reply);
        Some((step.place, reply.ok()?))
    };
    if let Ok(Kept { replies, failure }) = decode(&bytes) {
        is_failure = failure.is_some();
        let lacks_reply = replies.is_empty() && failure.as_ref().is_some_and(|failure| failure.has_run);
        if let Some(replies) = replies.into_iter().map(read).collect::<Option<_>>().filter(|_| !lacks_reply) {
            return hopped(replies, HopEnd::Ended { failure, unlock: Unlock::dropping(&hop.attempt, Vec::new()) });
        }
    }
    // A failure without its reply must not look like a commit.
    ShardReply::Refused(if is_failure { Refused::SerialTooOld } else { Refused::AlreadyDone })
}

#[cfg(test)]
mod tests;
