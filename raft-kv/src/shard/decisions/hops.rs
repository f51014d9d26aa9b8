//! Decides the commands of transactions on the leader (`transactions.rs`), and lets commands wait at locked keys.
//!
//! Commands wait in the order of their arrival, and outside the log. A transaction that has locks waits only for a
//! younger one. Otherwise it *yields*: it drops its locks, and begins again with its original age. So no cycle of waits
//! can form, and the oldest transaction always proceeds.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rafted_value::versioned_types::wire::with_encoded;
use rafted_value::{Candidate, Decision, LogTime, Round, Table, Wire};

use super::{Command, InTime, Turn};
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::{KeyResult, KeyedValue, Transactions};
use crate::shard::Shard;
use crate::shard::locks::{Lock, Locks, encoded};
use crate::shard::message::{Precondition, Run, ShardCommand};
use crate::shard::parking::Found;
use crate::shard::plan::Planned;
use crate::shard::results::{self, HopResult, StepResult, read_reply};
use crate::shard::schema_upgrade::downgrade;
use crate::shard::transaction_messages::{Hop, HopStep, Settle};
use crate::shard::version::schema_in;

/// The maximum number and size of the commands that wait for locks in one shard. Further ones are refused, and their
/// senders retry. Otherwise they could fill the shard's queue, and keep the unlocks out.
const MAX_WAITING: usize = 256;
const MAX_WAITING_BYTES: usize = 8 << 20;
/// A hop ends before the step with which its results would exceed this size.
const MAX_HOP_BYTES: usize = 4 << 20;
/// How long `Settle::HoldBack` delays new transactions across shards, unless the pause comes first.
const HELD_BACK_FOR: Duration = Duration::from_secs(1);

/// The applied locks at the start of a round, and the commands that wait for them.
#[derive(Default)]
pub(super) struct Contention {
    served: Option<HashRange>,
    locks: Option<Table>,
    /// The number and the size of the waiting commands.
    waiting: Cell<(usize, usize)>,
    /// The keys of waiting transactions. New transactions queue behind these, so that none overtakes them for ever.
    reserved: RefCell<HashSet<String>>,
    /// For each key that transactions with locks need in this round, the age of the oldest. If a younger transaction
    /// locked the key first, it would probably have to yield in another shard.
    claims: HashMap<String, (u64, u128)>,
}

impl Contention {
    pub(super) fn read<K: KeyedValue>(round: &Round<'_, Shard<K>>, commands: &[Candidate<Command<K>>]) -> Self {
        let read = |shard: &Shard<K>| {
            let locks = Some(Locks::of(&shard.rows)).filter(|locks| !locks.is_empty()).map(|locks| locks.0.clone());
            Self { served: shard.served(), locks, ..Self::default() }
        };
        let Some(mut this) = K::RUNS_ON_LEADER.then(|| round.read(read)).flatten() else { return Self::default() };
        for candidate in commands {
            if let ShardCommand::Hop(hop) = &candidate.command
                && let Some(step) = hop.steps.first().filter(|_| !hop.held.is_empty())
            {
                let oldest = this.claims.entry(step.key.clone()).or_insert(hop.attempt.age);
                *oldest = hop.attempt.age.min(*oldest);
            }
        }
        this
    }

    pub(super) fn is_locked(&self, key: &str) -> bool {
        self.locks.as_ref().is_some_and(|locks| Locks(locks).has(key) && self.serves(key))
    }

    fn lock(&self, key: &str) -> Option<Lock> {
        Locks(self.locks.as_ref()?).get(key)
    }

    fn serves(&self, key: &str) -> bool {
        self.served.is_some_and(|served| served.contains(KeyHash::of(key)))
    }

    /// Whether the key has a lock that should end soon.
    pub(super) fn has_fresh_lock(&self, key: &str, now: LogTime) -> bool {
        self.lock(key).is_some_and(|lock| !lock.is_overdue(now))
    }

    /// Whether a transaction of this age must leave the key to one that waits for it, or to an older one.
    fn is_wanted(&self, key: &str, age: (u64, u128)) -> bool {
        self.reserved.borrow().contains(key) || self.claims.get(key).is_some_and(|oldest| *oldest < age)
    }

    /// Lets a command wait for a later round, if there is room.
    pub(super) fn wait<C>(&self, command: &impl Wire) -> Decision<C> {
        let (count, bytes) = self.waiting.get();
        let fits = |size: &usize| count == 0 || bytes + size <= MAX_WAITING_BYTES;
        let Some(size) = (count < MAX_WAITING).then(|| with_encoded(command, <[u8]>::len).unwrap_or(0)).filter(fits)
        else {
            return Decision::Elsewhere(format!(
                "{count} commands with {bytes} bytes already wait for locked keys; retry, and make the busiest key the \
                 last step of its transactions"
            ));
        };
        self.waiting.set((count + 1, bytes + size));
        Decision::Later
    }
}

impl<K: KeyedValue> Turn<'_, K> {
    pub(super) fn decide_settle(&self, settle: Settle) -> Decision<Command<K>> {
        let mut plan = self.plan.lock();
        match settle {
            Settle::Unlock(unlock) if unlock.commits => {
                let first_version = plan.last_version + 1;
                plan.last_version += unlock.keys.len() as u64;
                let locked = unlock.keys.iter().filter(|key| self.contention.serves(key));
                locked.for_each(|key| plan.set_unknown(key, self.round.number(), self.id));
                return self.round.result(first_version.to_le_bytes().to_vec());
            }
            Settle::HoldBack => plan.holds_back_until = self.round.monotonic() + HELD_BACK_FOR,
            Settle::Unlock(_) | Settle::Ask(_) | Settle::Forget(_) => {}
        }
        Decision::Unchanged
    }

    pub(super) fn decide_hop(&self, hop: Hop<K::Command>) -> InTime<Decision<Command<K>>> {
        let Some(rules) = K::TRANSACTIONS else {
            self.round.hand_over();
            let reason = "the leader's program has no `KeyedValue::TRANSACTIONS`: run the new program on all nodes";
            return Ok(Decision::Elsewhere(reason.to_owned()));
        };
        let front = hop.steps.iter().take_while(|step| self.contention.serves(&step.key)).count();
        match self.find_obstacle(&hop, front) {
            Some(HopResult::Wait) if front > 0 => Ok(self.contention.wait(&hop)),
            Some(obstacle) => Ok(self.round.result(encoded(&obstacle))),
            None => self.run_steps(rules, hop, front),
        }
    }

    /// Returns why the hop cannot begin. The shard serves its first `front` steps, which must all be free.
    fn find_obstacle(&self, hop: &Hop<K::Command>, front: usize) -> Option<HopResult> {
        let (plan, is_first, now) = (self.plan.lock(), hop.held.is_empty(), self.round.context().log_time());
        if front == 0 || (is_first && front < hop.steps.len() && self.round.monotonic() < plan.holds_back_until) {
            return Some(HopResult::Wait);
        }
        let (contention, keys) = (self.contention, hop.steps[..front].iter().map(|step| &step.key));
        let locks = Vec::from_iter(keys.clone().filter_map(|key| self.contention.lock(key)));
        if !is_first && locks.iter().any(|lock| lock.attempt.age <= hop.attempt.age) {
            return Some(HopResult::Yield);
        }
        let comes_later = |key: &str| match front < hop.steps.len() {
            true => contention.is_wanted(key, hop.attempt.age),
            false => contention.reserved.borrow().contains(key),
        };
        if locks.is_empty() && !keys.clone().any(|key| plan.is_unknown(key) || (is_first && comes_later(key))) {
            return None;
        }
        // An overdue lock may stay for long, and must not block the other keys of its waiters.
        if !locks.iter().any(|lock| lock.is_overdue(now)) {
            contention.reserved.borrow_mut().extend(keys.cloned());
        }
        Some(HopResult::Wait)
    }

    /// Runs the first `front` steps. Later ones *overtake* the steps of other shards, but only if they succeed. So the
    /// caller gets the same failure wherever the keys are.
    fn run_steps(
        &self,
        rules: &dyn Transactions<K>,
        Hop { steps, attempt, .. }: Hop<K::Command>,
        front: usize,
    ) -> InTime<Decision<Command<K>>> {
        let read = |shard: &Shard<K>| {
            let find = |key| if self.contention.serves(key) { shard.keys().find(key) } else { Found::Known(None) };
            (Vec::from_iter(steps.iter().map(|step| find(&step.key))), shard.table().clone())
        };
        let Some((found, table)) = self.round.read(read) else { return Ok(Decision::Later) };
        let (turn, count) = (Turn { table: &table, ..*self }, steps.len());
        let (mut done, mut undo, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (at, (step, found)) in steps.into_iter().zip(found).enumerate() {
            let (overtakes, precondition) = (at >= front, step.precondition);
            let is_free = |key| self.contention.serves(key) && !self.contention.is_locked(key);
            if overtakes
                && (at + 1 == count || !is_free(&step.key) || self.contention.is_wanted(&step.key, attempt.age))
            {
                continue;
            }
            let (has_late, is_running, before) = {
                let mut plan = self.plan.lock();
                plan.refresh_rows(self.round.number(), &step.key, &found, &table);
                (plan.calls.has_late(&step.key), plan.calls.is_busy_with(&step.key, self.id), plan.save(&step.key))
            };
            let (command, planned) = turn.run_step(step, &found)?;
            let mut result = match planned {
                Planned::Result(result) => *result,
                // A later hop has another id, so it could not use the result of a slow call that this one has begun.
                _ if overtakes && !is_running => continue,
                undecided => {
                    self.plan.lock().restore(undo);
                    return Ok(match undecided {
                        Planned::Elsewhere(reason) => Decision::Elsewhere(reason),
                        Planned::TooEarly => Decision::TooEarly,
                        Planned::Busy => Decision::Busy,
                        _ => Decision::Later,
                    });
                }
            };
            let (has_failed, size) =
                (!self.has_succeeded(rules, precondition, &mut result), result.size() + command.len());
            if (has_failed && overtakes) || (bytes + size > MAX_HOP_BYTES && !done.is_empty()) {
                self.plan.lock().restore([before]);
                if overtakes { continue } else { break }
            }
            bytes += size;
            undo.push(before);
            done.push(StepResult { at: at as u32, result, command });
            if has_failed {
                self.plan.lock().restore(undo);
                return Ok(self.round.result(encoded(&HopResult::Ran { steps: done, has_failed })));
            }
            // If the next step were slow, too, the round would skip this hop again, and lose the late result.
            if has_late {
                break;
            }
        }
        if done.len() == count {
            done.iter_mut().for_each(|step| step.command = Vec::new());
        } else {
            let mut plan = self.plan.lock();
            done.iter().for_each(|step| plan.set_unknown(&step.result.key, self.round.number(), self.id));
        }
        Ok(self.round.result(encoded(&HopResult::Ran { steps: done, has_failed: false })))
    }

    /// Runs one step, and predicts its key's next value. Also returns the encoded command, in case the key gets locked.
    fn run_step(&self, step: HopStep<K::Command>, found: &Found<K>) -> InTime<(Vec<u8>, Planned<K::Command>)> {
        let HopStep { key, precondition, command, .. } = step;
        let run = ShardCommand::Run(Run { key, precondition, once: None, command });
        let bytes = self.round.context().written_version().and_then(|version| downgrade::<K>(version, &run));
        let ShardCommand::Run(Run { key, command, .. }) = run else { unreachable!("this variant was just created") };
        let applied = found.load(self.table, &key);
        let planned =
            self.decide_key(&key, applied, |deciding| results::of_step(deciding, &key, precondition, command))?;
        Ok((bytes.unwrap_or_default(), planned))
    }

    /// Whether a step lets its transaction continue. If the user's code panics, the result becomes that failure.
    fn has_succeeded(&self, rules: &dyn Transactions<K>, precondition: Precondition, result: &mut KeyResult) -> bool {
        let schema = schema_in::<K>(&self.round.context());
        let judged = match &result.outcome {
            _ if !precondition.holds(result.basis) => Ok(false),
            Ok(outcome) => read_reply::<K>(schema, &outcome.reply).and_then(|reply| {
                let judge = AssertUnwindSafe(|| outcome.ran && rules.has_succeeded(&reply));
                catch_unwind(judge).map_err(|_| "`has_succeeded` has panicked".to_owned())
            }),
            Err(message) => Err(message.clone()),
        };
        judged.unwrap_or_else(|message| {
            result.outcome = Err(format!("the step of the key {:?}: {message}", result.key));
            false
        })
    }
}
