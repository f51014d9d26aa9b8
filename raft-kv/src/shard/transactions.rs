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
//! A lock holds the steps of its key (`locks.rs`). Each replica *tries* a step before it locks (`steps.rs`), and no other
//! command changes a locked key, so an unlock is never refused. The *verdict* says that the attempt has committed.
//!
//! If a type decides its commands, a step may add steps, also for keys that are locked already. A plain command that
//! adds steps becomes the first hop of a transaction. The first lock fixes the anchor. If the last step ends in another
//! shard, a hop without steps commits at the anchor.
//!
//! A timeout alone never ends a lock. If a lock outlasts its lease, its leader asks the anchor. Without a verdict, the
//! anchor stores one that aborts the attempt, and keeps it until the attempt's deadline forbids the commit anyway. So
//! leases and deadlines each need the log time of only one shard (`routing/transactions.rs`).
//!
//! For the results of a leader, nothing here reads `KeyedValue::TRANSACTIONS`, because the replicas may run different
//! releases of a user's program.

use std::collections::HashMap;
use std::num::NonZeroU8;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use rafted_value::{Context, decode};

use super::erasing::is_being_erased;
use super::locks::{Lock, Locks, Postponed, Verdict, encoded};
use super::message::{Reply, ShardCommand, ShardReply};
use super::moves::{Moved, Tracker};
use super::results::{HopResult, StepResult, or_stop, read_outcome, read_reply, write_reply};
use super::run_once::{keep, list_receipt};
use super::schema_upgrade::downgrade;
pub(super) use super::steps::Transacting;
use super::steps::Trial;
use super::transaction_messages::{
    Failure, Hop, HopEnd, HopStep, Hopped, KeptOutcome, KeptStep, Receipt, Settle, Settled, Unlock,
};
use super::version::{join, schema_in};
use crate::forms::FORMAT;
use crate::hash::KeyHash;
use crate::keyed_value::{KeyedValue, Outcome};

/// A step that has succeeded in its trial.
struct Tried<R> {
    key: String,
    step: Postponed,
    /// The place and the reply, if the step is one of the caller's.
    reply: Option<(u32, R)>,
}

/// A step that has failed in its trial.
struct Failed<R> {
    failure: Failure,
    /// The reply for the caller, unless a precondition has failed.
    reply: Option<R>,
    /// Whether the root remembers the failure, and its `Recorder::refusal`.
    is_final: bool,
    kind: Option<NonZeroU8>,
}

type Trials<R> = Result<Vec<Tried<R>>, Failed<R>>;

impl<K: KeyedValue> Transacting<'_, K> {
    pub(super) fn hop(&mut self, mut hop: Hop<K::Command>) -> Reply<K> {
        let (context, ended) = (self.context, |end| Ok(hopped(Vec::new(), end)));
        let decided = std::mem::take(&mut hop.result);
        let result = context.result().or((!decided.is_empty()).then_some(&decided));
        let read = |result| or_stop(context, decode(result).map_err(|error| error.to_string()));
        let (mut results, has_failed) = match result.map(read) {
            None => return self.shard.moves.serves(hop.target()).and_then(|_| ended(HopEnd::Unsupported)),
            Some(HopResult::Wait) => return self.shard.moves.serves(hop.target()).and(Err(Moved::WAIT)),
            Some(HopResult::Yield) => return ended(HopEnd::Yielded),
            Some(HopResult::Ran { steps, has_failed }) => (steps, has_failed),
        };
        let root = results.first().filter(|_| hop.held.is_empty()).map(|first| first.key.clone());
        if let Some((root, once)) = root.as_deref().zip(hop.once.as_ref())
            && self.shard.moves.serves(KeyHash::of(root)).is_ok()
            && let Some(reply) = self.repeat_transaction((root, once), &hop)?
        {
            return Ok(reply);
        }
        let now = context.log_time().as_millis();
        let is_own = |key: &str| self.locks().get(key).is_some_and(|lock| lock.attempt.id == hop.attempt.id);
        let is_lost = |key: &String| self.shard.moves.serves(KeyHash::of(key)).is_ok() && !is_own(key);
        if results.iter().any(|step| hop.held.contains(&step.key) && is_lost(&step.key)) {
            return ended(HopEnd::TooLate(now));
        }
        let mut checked = results.iter().take(if is_planted!(CheckFirstKey) { 1 } else { usize::MAX });
        checked.try_for_each(|step| self.check(step, hop.held.contains(&step.key)))?;
        let tried = match results.first().is_some_and(|first| first.result.is_some()) {
            true => self.try_results(&mut hop, &mut results, has_failed),
            false => self.try_commands(results),
        };
        let tried = match tried {
            Err(failed) => return Ok(self.fail(hop, root, failed)),
            Ok(_) if has_failed => return Err(self.decide_again()),
            Ok(tried) => tried,
        };
        let is_aborted = || now > hop.attempt.deadline || self.locks().verdict(&hop.attempt).is_some();
        if !hop.steps.is_empty() || (!hop.held.is_empty() && self.shard.moves.serves(hop.attempt.anchor).is_err()) {
            // A hop without steps has come too late for a move of the anchor.
            self.shard.moves.serves(tried.first().map_or(hop.attempt.anchor, |first| KeyHash::of(&first.key)))?;
            Ok(self.lock(hop, tried))
        } else if !hop.held.is_empty() && is_aborted() {
            ended(HopEnd::TooLate(now))
        } else {
            Ok(self.commit(hop, tried))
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
            Settle::Forget(attempts) => {
                attempts.first().map(|first| self.shard.moves.serves(first.anchor)).transpose()?;
                for attempt in attempts {
                    let is_done = |verdict: Verdict| verdict.unlock.is_some() || now > attempt.deadline;
                    if self.shard.moves.serves(attempt.anchor).is_ok()
                        && self.locks().verdict(&attempt).is_some_and(is_done)
                    {
                        self.write(&Verdict::row(&attempt), None);
                    }
                }
                Settled::Forgot
            }
            Settle::HoldBack => Settled::HeldBack(self.shard.locks_and_verdicts().0 > 0),
        };
        Ok(ShardReply::Settled(Box::new(settled)))
    }

    /// Checks that a step's key is free to change, and that the leader has computed a result from its present value.
    fn check(&mut self, StepResult { key, result, .. }: &StepResult, is_held: bool) -> Result<(), Moved> {
        let (hash, context) = (KeyHash::of(key), self.context);
        if self.shard.moves.serves(hash).is_ok() && (is_held || !self.locks().has(key)) {
            let is_throttled = self.shard.tracker(context.log_time()).is_throttled(hash);
            if is_throttled || is_being_erased::<K>(&self.shard.rows, &self.shard.moves, key) {
                return Err(Moved::WAIT);
            }
            let mut change = self.shard.prepare(context, hash, key);
            if result.as_ref().is_none_or(|result| self.shard.accept(result, &mut change)) {
                return Ok(());
            }
        }
        Err(self.decide_again())
    }

    fn decide_again(&self) -> Moved {
        self.context.decide_again();
        Moved::WAIT
    }

    /// Tries the results of a leader, and takes their steps out of the hop.
    fn try_results(
        &mut self,
        hop: &mut Hop<K::Command>,
        results: &mut Vec<StepResult>,
        has_failed: bool,
    ) -> Trials<K::Reply> {
        let (context, mut tried) = (self.context, Vec::new());
        let mut take = |place| hop.steps.extract_if(.., |step| step.place == place).next();
        if let Some(StepResult { place, result: Some(result), .. }) = results.pop_if(|_| has_failed) {
            let has_run = take(place).is_some_and(|step| step.precondition.holds(result.basis));
            let Outcome { reply, ran, load, .. } = read_outcome::<K>(context, result.outcome);
            let reply = has_run.then(|| or_stop(context, read_reply::<K>(schema_in::<K>(context), &reply)));
            self.shard.load = self.shard.load.saturating_add(u64::from(load));
            let failure = Failure { place, has_run, version: result.basis };
            return Err(Failed { failure, reply, is_final: ran, kind: None });
        }
        for StepResult { place, key, result, mut command, .. } in results.drain(..) {
            if let Some(step) = take(place).filter(|_| command.is_empty() && context.is_hooked()) {
                command = downgrade::<K>(self.version(), &ShardCommand::Run(step.into_run())).unwrap_or_default();
            }
            let reply = result.clone().map(|result| (place, self.shard.try_result(context, result).reply));
            tried.push(Tried { key, step: Postponed::new::<K>(context, result, command), reply });
        }
        Ok(tried)
    }

    /// Tries decided commands, up to the first failure. An outdated one fails, and has the hop decided again.
    fn try_commands(&mut self, results: Vec<StepResult>) -> Trials<K::Reply> {
        let (context, shard, mut tried) = (self.context, &*self.shard, Vec::with_capacity(results.len()));
        let rules = or_stop(context, K::TRANSACTIONS.ok_or_else(|| "the type has no `TRANSACTIONS`".to_owned()));
        let mut trials = HashMap::new();
        for StepResult { place, is_added, key, command, .. } in results {
            let (mut step, hash) = (Postponed::new::<K>(context, None, command), KeyHash::of(&key));
            let (run, record) = (or_stop(context, step.run::<K>()), shard.cells.get(hash, &key));
            let (stored, version) = record.map(|record| (&record.value, record.version)).unzip();
            let failure = Failure { place, has_run: run.precondition.holds(version), version };
            if !failure.has_run {
                return Err(Failed { failure, reply: None, is_final: true, kind: None });
            }
            let begin = || Trial::new(context, shard.table(), stored, &Locks::of(&shard.rows).postponed(&key));
            let trial = trials.entry(key.clone()).or_insert_with(begin);
            step.seed = shard.next_version(context.log_time()).max(trial.seed + 1);
            let (Outcome { reply, ran, .. }, mut kind) = trial.run(context, &step, run);
            if !ran || !rules.has_succeeded(&reply) {
                let reply = Some(if is_added { rules.passed_on(&key, reply, &mut kind) } else { reply });
                return Err(Failed { failure, reply, is_final: ran, kind });
            }
            shard.rows.assert_present(&context.with_table(shard.table(), 0), hash, stored, &trial.next);
            shard.size_check.assert_storable(context, &trial.next);
            tried.push(Tried { key, step, reply: (!is_added).then_some((place, reply)) });
        }
        Ok(tried)
    }

    /// Ends a hop in which a step has failed. No value changes. `root` is set if it has no lock.
    fn fail(&mut self, hop: Hop<K::Command>, root: Option<String>, failed: Failed<K::Reply>) -> ShardReply<K::Reply> {
        let Failed { failure, reply, is_final, kind } = failed;
        let receipt = hop.once.filter(|_| is_final).and_then(|once| {
            let kept = reply.as_ref().and_then(|reply| self.kept(failure.place, reply));
            if !hop.is_command {
                return Some(list_receipt(once, Some(Vec::from_iter(kept)), Some(failure.clone())));
            }
            let outcome = match failure.has_run {
                true => KeptOutcome::FailedCommand { reply: kept?, kind: kind.map_or(0, NonZeroU8::get) },
                false => KeptOutcome::FailedPrecondition(failure.version),
            };
            Some(Receipt { once, outcome })
        });
        let mut unlock = Unlock { receipt, ..Unlock::dropping(&hop.attempt, hop.held) };
        if let Some((root, receipt)) = root.and_then(|root| Some((root, unlock.receipt.take()?))) {
            self.remember(&root, receipt, Vec::new());
        }
        let replies = Vec::from_iter(reply.map(|reply| (failure.place, reply)));
        hopped(replies, HopEnd::Ended { failure: Some(failure), unlock })
    }

    fn lock(&mut self, mut hop: Hop<K::Command>, mut tried: Vec<Tried<K::Reply>>) -> ShardReply<K::Reply> {
        let replies = self.take_replies(&mut hop, &mut tried);
        if let Some(last) = hop.steps.last().filter(|_| hop.held.is_empty()) {
            hop.attempt.anchor = KeyHash::of(&last.key);
        }
        for Tried { key, .. } in &tried {
            hop.held.extend((!hop.held.contains(key)).then(|| key.clone()));
        }
        let lock = self.new_lock(&hop);
        tried.into_iter().for_each(|step| self.postpone(&lock, step));
        let next = encoded(&hop.with_steps(hop.steps.iter().map(|step| step.with_command(())).collect()));
        let write = |step: HopStep<K::Command>| {
            let run = ShardCommand::Run(step.into_run());
            let mut versions = [self.version(), join(FORMAT, K::VERSION)].into_iter();
            versions.find_map(|version| Some((version, downgrade::<K>(version, &run)?))).unwrap_or_default()
        };
        let added = hop.steps.into_iter().filter(|step| !step.path.is_empty()).map(write).collect();
        hopped(replies, HopEnd::Locked { next, added })
    }

    /// Stores all steps of a hop, and thereby commits the transaction. Only a locked key waits for its unlock.
    fn commit(&mut self, mut hop: Hop<K::Command>, mut tried: Vec<Tried<K::Reply>>) -> ShardReply<K::Reply> {
        let (context, replies, lock) = (self.context, self.take_replies(&mut hop, &mut tried), self.new_lock(&hop));
        let Hop { attempt, once, is_command, held, kept, .. } = hop;
        let receipt = once.map(|once| match is_command {
            true => Receipt { once, outcome: KeptOutcome::Command },
            false => list_receipt(once, kept, None),
        });
        let mut unlock = Unlock { commits: true, receipt, ..Unlock::dropping(&attempt, held) };
        must_succeed(context, || {
            for step in tried {
                if unlock.keys.contains(&step.key) {
                    self.postpone(&lock, step);
                    continue;
                }
                let version = step.step.result.as_ref().map(|result| result.version);
                match unlock.receipt.take_if(|_| unlock.keys.is_empty()) {
                    Some(receipt) => self.remember(&step.key, receipt, vec![(step.step, version)]),
                    None => self.shard.store_step(context, (&step.key, step.step), version, None),
                }
            }
        });
        if !unlock.keys.is_empty() {
            let verdict = Verdict { attempt, since: context.log_time().as_millis(), unlock: Some(unlock.clone()) };
            self.write(&Verdict::row(&verdict.attempt), Some(&encoded(&verdict)));
        }
        hopped(replies, HopEnd::Ended { failure: None, unlock })
    }

    /// Returns the replies of the caller's steps, and adds them to those that the root will keep.
    fn take_replies(&self, hop: &mut Hop<K::Command>, tried: &mut [Tried<K::Reply>]) -> Vec<(u32, K::Reply)> {
        let replies = Vec::from_iter(tried.iter_mut().filter_map(|step| step.reply.take()));
        replies.iter().for_each(|(place, reply)| keep(&mut hop.kept, || self.kept(*place, reply)));
        replies
    }

    fn kept(&self, place: u32, reply: &K::Reply) -> Option<KeptStep> {
        let schema = schema_in::<K>(self.context);
        Some(KeptStep { place, schema, reply: write_reply::<K>(schema, reply).ok()? })
    }

    fn new_lock(&self, hop: &Hop<K::Command>) -> Lock {
        Lock { attempt: hop.attempt.clone(), since: self.context.log_time().as_millis() }
    }

    /// Adds a step to its key's lock, which is `new` if the key has none.
    fn postpone(&mut self, new: &Lock, Tried { key, step, .. }: Tried<K::Reply>) {
        let (lock, mut steps) = (self.locks().get(&key), self.locks().postponed(&key));
        steps.push(step);
        self.write(&Lock::row(&key), Some(&lock.as_ref().unwrap_or(new).to_bytes(steps)));
    }

    fn version(&self) -> u32 {
        self.context.written_version().unwrap_or(join(FORMAT, K::VERSION))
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
            let Some(lock) = self.locks().get(&key).filter(|lock| lock.attempt.id == attempt) else {
                has_found_all = false;
                continue;
            };
            debug_assert!(self.is_unchanged(&key), "the key {key:?} has changed while it was locked");
            let version = first_version.map(|first| first + at as u64);
            let steps = commits.then(|| self.locks().postponed(&key)).into_iter().flatten();
            let steps = steps.map(|step| (step, version));
            // If an attempt has lost a lock, its failure may rest on a value that has changed since.
            must_succeed(context, || match receipt.take_if(|_| is_last && (commits || has_found_all)) {
                Some(receipt) => self.remember(&key, receipt, steps.collect()),
                None => steps.for_each(|(step, version)| self.shard.store_step(context, (&key, step), version, None)),
            });
            self.write(&Lock::row(&key), None);
            self.shard.lock_times.add(&key, lock.since, context.log_time().as_millis());
        }
        Ok(Settled::Unlocked { rest, has_found_all })
    }

    /// Whether a locked key still has the version on which its first decided command was tried.
    fn is_unchanged(&self, key: &str) -> bool {
        let (first, record) = (self.locks().postponed(key).into_iter().next(), self.shard.keys().find(key));
        let both = first.filter(|step| step.result.is_none()).zip(record.load(self.shard.table(), key));
        both.is_none_or(|(step, record)| record.version < step.seed)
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
    ShardReply::Hopped(Box::new(Hopped { replies, is_repeated: false, end }))
}

#[cfg(test)]
mod tests;
