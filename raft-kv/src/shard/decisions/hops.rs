//! Decides the commands of transactions on the leader (`transactions.rs`).
//!
//! A hop runs its steps until none is left for this shard. If a later step must wait, a first hop takes its steps back,
//! and runs again. So locks do not spread. After [`RUNS_BEFORE_LOCKING`], it locks the earlier keys instead, and the
//! step becomes the first one of the next hop. A slow step always does that, because its command may differ in each run.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use rafted_value::versioned_types::wire::with_encoded;
use rafted_value::{Decision, MAX_DECIDED_BYTES, Table, decode, encode_to_vec};

use super::{Command, InTime, Turn};
use crate::keyed_value::{AtomicStep, KeyResult, KeyedValue, MAX_STEPS, Transactions};
use crate::shard::Shard;
use crate::shard::keys::Record;
use crate::shard::locks::encoded;
use crate::shard::message::{Precondition, Run, ShardCommand};
use crate::shard::plan::calls::Call;
use crate::shard::plan::{Hindered, Planned, Saved};
use crate::shard::results::{self, HopResult, StepResult, read_reply};
use crate::shard::schema_upgrade::downgrade;
use crate::shard::steps::Trial;
use crate::shard::transaction_messages::{Attempt, FIRST_LEASE, Hop, HopStep, Settle};
use crate::shard::version::schema_in;

/// A hop ends before the step with which its results would exceed this size.
const MAX_HOP_BYTES: usize = 4 << 20;
const RUNS_BEFORE_LOCKING: u32 = 2;
/// How long `Settle::HoldBack` delays new transactions across shards, unless the pause comes first.
const HELD_BACK_FOR: Duration = Duration::from_secs(1);

pub(super) const UNDECIDED: &str =
    "the leader cannot decide a step of the transaction: run the same program on all nodes";

/// A hop whose steps are running. Those that have run are missing in `hop.steps`.
struct Running<K: KeyedValue> {
    hop: Hop<K::Command>,
    done: Vec<StepResult>,
    bytes: usize,
    /// The plan before each step.
    undo: Vec<Saved<K>>,
}

/// A step that the leader has run.
struct Ran<K: KeyedValue> {
    result: StepResult,
    added: Vec<AtomicStep<K::Command>>,
    has_failed: bool,
}

/// If a step cannot run, the error is the decision for its hop.
type Stepped<K> = Result<Ran<K>, Decision<Command<K>>>;

impl<K: KeyedValue> Running<K> {
    fn add(&mut self, step: &HopStep<()>, Ran { result, added, .. }: Ran<K>, before: Saved<K>) {
        for (AtomicStep { key, precondition, command }, at) in added.into_iter().zip(0..=u8::MAX) {
            let added = HopStep {
                path: [&step.path[..], &[at]].concat(),
                ..HopStep::new(step.place, key, precondition, command)
            };
            self.hop.steps.insert(self.hop.steps.partition_point(|other| other.rank() < added.rank()), added);
            self.hop.count += 1;
        }
        self.bytes += result.size();
        self.done.push(result);
        self.undo.push(before);
    }
}

impl StepResult {
    fn size(&self) -> usize {
        self.command.len() + self.result.as_ref().map_or(0, KeyResult::size)
    }
}

impl<K: KeyedValue> Turn<'_, K> {
    pub(super) fn decide_settle(&self, settle: Settle) -> Decision<Command<K>> {
        let mut plan = self.plan.lock();
        match settle {
            Settle::Unlock(unlock) if unlock.commits => {
                let locked = unlock.keys.iter().filter(|key| self.contention.serves(key));
                locked.for_each(|key| plan.set_locking(key, self.round.number(), self.id));
                if K::RUNS_ON_LEADER {
                    let first_version = plan.last_version + 1;
                    plan.last_version += unlock.keys.len() as u64;
                    return self.round.result(first_version.to_le_bytes().to_vec());
                }
            }
            Settle::HoldBack => plan.holds_back_until = self.round.monotonic() + HELD_BACK_FOR,
            Settle::Unlock(_) | Settle::Ask(_) | Settle::Forget(_) => {}
        }
        Decision::Unchanged
    }

    pub(super) fn decide_hop(&self, mut hop: Hop<K::Command>) -> InTime<Decision<Command<K>>> {
        let Some(rules) = K::TRANSACTIONS else { return Ok(self.without_rules()) };
        if !self.contention.serves_hash(hop.target()) {
            return Ok(self.logged(hop, &HopResult::Wait));
        }
        match self.find_obstacle(&hop) {
            Some(HopResult::Wait) => return Ok(self.contention.wait(&hop)),
            Some(obstacle) => return Ok(self.logged(hop, &obstacle)),
            None => {}
        }
        // This time, the command may add no steps.
        if let Some(root) = hop.steps.pop_if(|_| hop.is_command && hop.held.is_empty()) {
            let remembered_for = hop.once.as_ref().map(|once| once.remembered_for());
            let Some((applied, table)) = self.read_key(&root.key) else { return Ok(Decision::Later) };
            let turn = Turn { table: &table, remembered_for, ..*self };
            return turn.decide_command(Run { once: hop.once, ..root.into_run() }, applied, Some(hop.attempt));
        }
        self.run_steps(rules, Running { hop, done: Vec::new(), bytes: 0, undo: Vec::new() })
    }

    /// Continues after a decided command that has added steps. `before` is the plan without that command.
    pub(super) fn begin_transaction(
        &self,
        Run { key, precondition, once, command }: Run<K::Command>,
        (added, before): (Vec<AtomicStep<K::Command>>, Saved<K>),
        attempt: Option<Attempt>,
    ) -> InTime<Decision<Command<K>>> {
        let id = || u128::from(self.round.random()) << 64 | u128::from(self.round.random());
        let attempt = attempt.unwrap_or_else(|| Attempt::new(id(), self.round.context().log_time(), None, FIRST_LEASE));
        let (root, hop) = (HopStep::new(0, key, precondition, ()), Hop::first(attempt, once, true, Vec::new()));
        let (Some(rules), true) = (K::TRANSACTIONS, self.contention.serves(&root.key)) else {
            self.plan.lock().restore(vec![before]);
            let hop = Hop { steps: vec![root.with_command(command)], ..hop };
            return Ok(K::TRANSACTIONS.map_or_else(|| self.without_rules(), |_| self.logged(hop, &HopResult::Wait)));
        };
        let mut running = Running { hop: Hop { count: 1, ..hop }, done: Vec::new(), bytes: 0, undo: Vec::new() };
        running.add(&root, self.decided(rules, &root, command, added), before);
        self.run_steps(rules, running)
    }

    fn without_rules(&self) -> Decision<Command<K>> {
        self.round.hand_over();
        let reason = "the leader's program has no `KeyedValue::TRANSACTIONS`: run the new program on all nodes";
        Decision::Elsewhere(reason.to_owned())
    }

    fn logged(&self, hop: Hop<K::Command>, result: &HopResult) -> Decision<Command<K>> {
        match result {
            _ if K::RUNS_ON_LEADER => self.round.result(encoded(result)),
            HopResult::Ran { steps, .. } if steps.iter().any(|step| step.command.is_empty()) => {
                Decision::Elsewhere(UNDECIDED.to_owned())
            }
            _ => Decision::Decided(ShardCommand::Hop(Box::new(Hop { result: encoded(result), ..hop }))),
        }
    }

    /// Returns why the hop cannot begin. The steps before the first one of another shard must all be free.
    fn find_obstacle(&self, hop: &Hop<K::Command>) -> Option<HopResult> {
        let (contention, is_first, now) = (self.contention, hop.held.is_empty(), self.round.context().log_time());
        let keys = hop.steps.iter().map(|step| step.key.as_str()).take_while(|key| contention.serves(key));
        let (plan, will_lock) = (self.plan.lock(), keys.clone().count() < hop.steps.len());
        if is_first && will_lock && self.round.monotonic() < plan.holds_back_until {
            return Some(HopResult::Wait);
        }
        let locks = keys.clone().filter_map(|key| contention.lock(key));
        let locks = Vec::from_iter(locks.filter(|lock| lock.attempt.id != hop.attempt.id));
        if !is_first && locks.iter().any(|lock| lock.attempt.age <= hop.attempt.age) {
            return Some(HopResult::Yield);
        }
        let comes_later =
            |key| if will_lock { contention.is_wanted(key, hop.attempt.age) } else { contention.is_reserved(key) };
        let is_busy = |key| plan.is_locking(key) || (is_first && (comes_later(key) || contention.blocks(self.id, key)));
        if locks.is_empty() && !keys.clone().any(is_busy) {
            return None;
        }
        // An overdue lock may stay for long, and must not block the other keys of its waiters.
        if !locks.iter().any(|lock| lock.is_overdue(now)) {
            contention.reserve(keys);
        }
        Some(HopResult::Wait)
    }

    /// Runs the steps of this shard. They *overtake* the steps of other shards if they succeed, and if those can add no
    /// earlier step. So the caller gets the same result wherever the keys are.
    fn run_steps(&self, rules: &dyn Transactions<K>, mut running: Running<K>) -> InTime<Decision<Command<K>>> {
        let hindered = self.plan.lock().hindered.get(&self.id).map(|it| (it.runs, it.quick_steps));
        let ((runs, quick_steps), contention, mut skipped) = (hindered.unwrap_or_default(), self.contention, 0);
        while let Some(HopStep { place, key, path, .. }) = running.hop.steps.get(skipped) {
            let (Running { hop, done, .. }, overtakes) = (&running, skipped > 0);
            if hop.count as usize > MAX_STEPS {
                self.plan.lock().restore(running.undo);
                return Ok(Decision::Malformed(format!("a transaction has more than {MAX_STEPS} steps: split it")));
            }
            let adds_earlier = |other: &HopStep<K::Command>| {
                (other.place, other.path.len()) != (*place, path.len()) && rules.may_add_steps(&other.command)
            };
            let is_last = skipped + 1 == hop.steps.len() || hop.steps[..skipped].iter().any(adds_earlier);
            if (overtakes && is_last) || quick_steps == Some(done.len()) {
                break;
            }
            let is_foreign = contention.lock(key).is_some_and(|lock| lock.attempt.id != hop.attempt.id);
            let is_locked = is_foreign || self.plan.lock().is_locking(key);
            let must_follow = || hop.steps[..skipped].iter().any(|earlier| earlier.key == *key);
            if !contention.serves(key)
                || (overtakes && (is_locked || contention.is_wanted(key, hop.attempt.age) || must_follow()))
            {
                skipped += 1;
                continue;
            }
            let may_run_again = done.is_empty() || (hop.held.is_empty() && runs < RUNS_BEFORE_LOCKING);
            if is_locked && may_run_again {
                let key = Some(key.clone());
                return Ok(self.run_again(running, key, None));
            } else if is_locked {
                break;
            }
            let HopStep { place, path, key, precondition, command } = running.hop.steps.remove(skipped);
            let (step, before) =
                (HopStep { path, ..HopStep::new(place, key, precondition, ()) }, encode_to_vec(&command));
            let (ran, saved) = self.run_step(rules, &running, &step, command).inspect_err(|_| {
                let quick_steps = Some(running.done.len()).filter(|count| *count > 0 && !is_planted!(KeepLateSteps));
                self.note_run(|hindered| hindered.quick_steps = quick_steps.or(hindered.quick_steps));
            })?;
            let is_too_large = |ran: &Ran<K>| running.bytes + ran.result.size() > MAX_HOP_BYTES && running.bytes > 0;
            let undecided = match ran {
                Ok(ran) if !(is_too_large(&ran) || overtakes && ran.has_failed) => {
                    let has_failed = ran.has_failed;
                    running.add(&step, ran, saved);
                    if has_failed {
                        self.plan.lock().restore(running.undo);
                        running.hop.steps.clear();
                        return Ok(self.logged(running.hop, &HopResult::Ran { steps: running.done, has_failed }));
                    }
                    continue;
                }
                ran => ran.err(),
            };
            self.plan.lock().restore(vec![saved]);
            let Ok(command) = before.and_then(|bytes| decode(&bytes)) else {
                return Ok(self.run_again(
                    running,
                    None,
                    Some(Decision::Malformed(format!("{:?} cannot be encoded", step.key))),
                ));
            };
            running.hop.steps.insert(skipped, step.with_command(command));
            match undecided {
                _ if overtakes => skipped += 1,
                Some(decision) if may_run_again || !matches!(decision, Decision::Later | Decision::Busy) => {
                    return Ok(self.run_again(running, None, Some(decision)));
                }
                _ => break,
            }
        }
        Ok(self.finish(running))
    }

    /// Logs the steps that have run, unless a first hop would take locks that others should get.
    fn finish(&self, running: Running<K>) -> Decision<Command<K>> {
        let (Running { hop, done, .. }, mut plan) = (&running, self.plan.lock());
        let bytes = running.bytes + if K::DECIDES { with_encoded(hop, <[u8]>::len).unwrap_or(0) } else { 0 };
        if K::DECIDES && bytes > MAX_DECIDED_BYTES {
            plan.restore(running.undo);
            return Decision::Malformed(format!(
                "a transaction's results and remaining commands have {bytes} bytes, and at most {MAX_DECIDED_BYTES} are \
                 allowed: split it"
            ));
        }
        let commits = hop.steps.is_empty() && (hop.held.is_empty() || self.contention.serves_hash(hop.attempt.anchor));
        let is_wanted = |step: &StepResult| self.contention.is_wanted(&step.key, hop.attempt.age);
        if !commits
            && hop.held.is_empty()
            && (self.round.monotonic() < plan.holds_back_until || done.iter().any(is_wanted))
        {
            plan.restore(running.undo);
            return self.contention.wait(&running.hop);
        }
        let Running { hop, mut done, .. } = running;
        plan.hindered.remove(&self.id);
        for step in &mut done {
            if !commits || hop.held.contains(&step.key) {
                plan.set_locking(&step.key, self.round.number(), self.id);
            } else if step.result.is_some() {
                step.command = Vec::new();
            }
        }
        drop(plan);
        self.logged(hop, &HopResult::Ran { steps: done, has_failed: false })
    }

    /// Takes back all steps. Without a decision, the hop waits for the lock of `key`.
    fn run_again(
        &self,
        Running { hop, done, undo, .. }: Running<K>,
        key: Option<String>,
        decision: Option<Decision<Command<K>>>,
    ) -> Decision<Command<K>> {
        self.plan.lock().restore(undo);
        if !done.is_empty() {
            self.note_run(|hindered| (hindered.runs, hindered.key) = (hindered.runs + 1, key));
        }
        decision.unwrap_or_else(|| self.contention.wait(&hop))
    }

    fn note_run(&self, change: impl FnOnce(&mut Hindered)) {
        let mut plan = self.plan.lock();
        let hindered = plan.hindered.entry(self.id).or_default();
        hindered.at = self.round.monotonic();
        change(hindered);
    }

    /// Reads the applied record of a key that the round has not read in advance.
    fn read_key(&self, key: &str) -> Option<(Option<Arc<Record<K>>>, Table)> {
        let (found, table) = self.round.read(|shard: &Shard<K>| (shard.keys().find(key), shard.table().clone()))?;
        let mut plan = self.plan.lock();
        self.rejected_in.inspect(|round| plan.forget_rejected(key, *round));
        plan.refresh_rows(self.round.number(), key, &found, &table);
        drop(plan);
        Some((found.load(&table, key), table))
    }

    /// Runs one step, and predicts its key's next value. Also returns the plan before the step.
    fn run_step(
        &self,
        rules: &dyn Transactions<K>,
        Running { hop, done, .. }: &Running<K>,
        step: &HopStep<()>,
        command: K::Command,
    ) -> InTime<(Stepped<K>, Saved<K>)> {
        let (key, precondition, read) = (&step.key, step.precondition, self.read_key(&step.key));
        let before = self.plan.lock().save(key);
        let Some((applied, table)) = read else { return Ok((Err(Decision::Later), before)) };
        if hop.held.contains(key) && done.iter().all(|earlier| earlier.key != *key) {
            let (stored, postponed) = (applied.as_ref().map(|record| &record.value), self.contention.postponed(key));
            let replay = AssertUnwindSafe(|| Trial::new(&self.round.context(), &table, stored, &postponed).next);
            let Ok(next) = catch_unwind(replay) else {
                return Ok((Err(Decision::Elsewhere(UNDECIDED.into())), before));
            };
            let call = Call { key, id: self.id, round: self.round.number(), began: self.round.monotonic() };
            self.plan.lock().assume(call, applied.clone(), &table, next);
        }
        // Each step needs its own id, because the plan postpones a second command with the same one.
        let (id, steps) = (self.id ^ ((done.len() as u128) << 112), Some(hop.count as usize));
        let keeps_late = done.is_empty() || is_planted!(KeepLateSteps);
        let turn = Turn { table: &table, id, steps, keeps_late, ..*self };
        let (command, for_lock) = match K::RUNS_ON_LEADER {
            true => self.encode(step, command),
            false => (command, Vec::new()),
        };
        let planned = turn.decide_key(key, applied, |deciding| match K::RUNS_ON_LEADER {
            true => results::of_step(deciding, key, precondition, command),
            false => K::decide(deciding, key, command),
        })?;
        let ran = match planned {
            Planned::Command(command) => Ok(self.decided(rules, step, command, Vec::new())),
            Planned::WithSteps(command, added, _) => Ok(self.decided(rules, step, command, added)),
            Planned::Result(mut result) => {
                let has_failed = !self.has_succeeded(rules, precondition, &mut result);
                Ok(Ran { result: result_of(step, Some(*result), for_lock), added: Vec::new(), has_failed })
            }
            Planned::Unchanged => Err(Decision::Elsewhere(UNDECIDED.to_owned())),
            Planned::Elsewhere(reason) => Err(Decision::Elsewhere(reason)),
            Planned::TooEarly => Err(Decision::TooEarly),
            Planned::Busy => Err(Decision::Busy),
            Planned::Later => Err(Decision::Later),
        };
        Ok((ran, before))
    }

    fn decided(
        &self,
        rules: &dyn Transactions<K>,
        step: &HopStep<()>,
        command: K::Command,
        added: Vec<AtomicStep<K::Command>>,
    ) -> Ran<K> {
        let (has_failed, (_, bytes)) = (rules.will_fail(&command), self.encode(step, command));
        Ran { result: result_of(step, None, bytes), added, has_failed }
    }

    /// Returns the command, and its step in the version of the log.
    fn encode(&self, step: &HopStep<()>, command: K::Command) -> (K::Command, Vec<u8>) {
        let run = ShardCommand::Run(step.with_command(command).into_run());
        let bytes = self.round.context().written_version().and_then(|version| downgrade::<K>(version, &run));
        let ShardCommand::Run(Run { command, .. }) = run else { unreachable!("this variant was just created") };
        (command, bytes.unwrap_or_default())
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

fn result_of(step: &HopStep<()>, result: Option<KeyResult>, command: Vec<u8>) -> StepResult {
    StepResult { place: step.place, is_added: !step.path.is_empty(), key: step.key.clone(), result, command }
}
