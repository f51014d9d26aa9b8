//! Decides commands and timeouts on the leader of a shard. To *decide* a command is to compute its result before the
//! command is appended to the log ([`KeyedValue::decide`]). A *round* decides one batch of commands.
//!
//! The decision must be based on the value that the key will have when the command is applied. Earlier commands may
//! still be *pending* (decided, but not applied yet), so the leader predicts their results and keeps the predictions in
//! a *plan* (`plan.rs`):
//!
//! ```text
//!   command --> value of the key: predicted, or else applied --> K::decide --> log
//!                    ^                                              |
//!                    '------------- the next prediction ------------'
//! ```
//!
//! A wrong prediction does no harm. When a command is applied, the `KeyedValue` implementation compares the key's
//! actual value with the predicted one. If they differ, it rejects the command. The leader then decides the command
//! again, based on the key's *applied value*: the value in the leader's replica.
//!
//! If the commands run on the leader (`results.rs`), the shard itself compares the versions of the two values.
//!
//! A slow call of [`KeyedValue::decide`] delays only its own key (`plan/calls.rs`).
//!
//! A tick takes the earliest due keys. If a group keeps it from reaching all of them, that group *rests*: the
//! next tick takes the keys of other groups. So one group's backlog of timeouts does not delay the others.

mod hops;
mod contention;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::{Candidate, Decider, Decision, Late, MAX_DECIDED_BYTES, Round, Table, encode_to_vec};

use self::contention::Contention;
use super::Shard;
use super::backup_messages::{Entry, Import};
use super::keys::Record;
use super::message::{DueKey, Run, ShardCommand};
use super::parking::Found;
use super::plan::calls::{Call, LateResult, TIMEOUT_ID};
use super::plan::{Inputs, Plan, Planned};
use super::results::{self, Results};
use super::timeouts::due_keys;
use super::transaction_messages::Attempt;
use super::version::SCHEMA_MASK;
use crate::keyed_value::{Decided, Deciding, KeyResult, KeyedValue, MAX_STEPS, Spent};
use crate::rows::batch::RowBatch;

/// One command holds the timeouts of several keys. No more timeouts are added once the keys and values that they write
/// have reached this total size.
const MAX_TIMEOUT_BYTES: u64 = 256 << 10;

/// The time limit for deciding the timeouts of one command. The remaining timeouts wait for the next command.
const MAX_TIMEOUT_TIME: Duration = Duration::from_millis(50);

/// One round reads about this much of parked keys at most, because their values stay in memory until they are applied.
const MAX_LOADED_BYTES: u64 = 8 << 20;

/// One round computes about this much of results at most. The other commands wait for the next round.
const MAX_RESULT_BYTES: usize = 16 << 20;

type Command<K> = ShardCommand<<K as KeyedValue>::Command>;

/// A result, unless a call was so slow that its round has continued without it.
type InTime<T> = Result<T, Late<()>>;

/// Decides the commands of one replica while that replica is the leader.
pub(super) struct ShardDecider<K: KeyedValue>(Mutex<Plan<K>>);

impl<K: KeyedValue> Default for ShardDecider<K> {
    fn default() -> Self {
        Self(Mutex::new(Plan::new()))
    }
}

/// The decided timeouts of one tick.
struct DueTimeouts<K: KeyedValue> {
    keys: Vec<DueKey<K::Command>>,
    results: Vec<KeyResult>,
    more: bool,
    /// The group that has kept the tick from reaching further keys.
    blocking_group: Option<String>,
    /// Whether a due key was left out, because it has or gets a lock that should end soon.
    has_locked: bool,
}

/// The command at one place of a round, and the table on which its decisions are based.
struct Turn<'a, K: KeyedValue> {
    plan: &'a Mutex<Plan<K>>,
    round: &'a Round<'a, Shard<K>>,
    place: usize,
    /// The id of the command, and the maximum size of its decided form.
    id: u128,
    max_bytes: usize,
    remembered_for: Option<Duration>,
    /// See [`Candidate::rejected_in`].
    rejected_in: Option<u64>,
    /// For a step of a transaction, the number of steps so far.
    steps: Option<usize>,
    /// Whether the command's next run has the same inputs, and can thus use the result of a slow call.
    keeps_late: bool,
    table: &'a Table,
    spent: &'a Spent,
    contention: &'a Contention,
}

impl<K: KeyedValue> Decider<Shard<K>> for ShardDecider<K> {
    fn decide(&self, round: &Round<'_, Shard<K>>, commands: Vec<Candidate<Command<K>>>) {
        let (applied, table) = begin_round(&mut self.0.lock(), round, &commands);
        if std::mem::take(&mut self.0.lock().has_late_hand_over) {
            round.hand_over();
        }
        let overtime = self.0.lock().overtime(round.number(), round.monotonic());
        let contention = Contention::read(round, &commands, &self.0);
        let (mut loaded_bytes, mut result_bytes, spent) = (0, 0, Spent::new(overtime));
        for (Candidate { place, id, command, rejected_in, .. }, found) in commands.into_iter().zip(applied) {
            let turn = Turn {
                plan: &self.0,
                round,
                place,
                id,
                max_bytes: MAX_DECIDED_BYTES,
                remembered_for: None,
                rejected_in,
                steps: None,
                keeps_late: true,
                table: &table,
                spent: &spent,
                contention: &contention,
            };
            let is_parked = matches!(found, Found::MaybeParked);
            // Unknown commands and new owners could give a key the version that a rejected result has predicted.
            let must_wait = || !round.is_current() || self.0.lock().last_step > round.ended();
            let decision = match command {
                ShardCommand::Run(_) | ShardCommand::Tick { .. } | ShardCommand::Hop(_) | ShardCommand::Settle(_)
                    if K::RUNS_ON_LEADER && (result_bytes > MAX_RESULT_BYTES || must_wait()) =>
                {
                    Ok(Decision::Later)
                }
                ShardCommand::Run(run)
                    if (contention.is_locked(&run.key) && !super::locks::passes_locks::<K>(&run.command))
                        || contention.blocks(id, &run.key) =>
                {
                    Ok(contention.wait(&run))
                }
                ShardCommand::Run(_) if is_parked && loaded_bytes > MAX_LOADED_BYTES => Ok(Decision::Later),
                ShardCommand::Run(run) => {
                    let applied = found.load(&table, &run.key);
                    loaded_bytes += applied.as_ref().filter(|_| is_parked).map_or(0, |record| record.size);
                    let remembered_for = run.once.as_ref().map(|once| once.remembered_for());
                    Turn { remembered_for, ..turn }.decide_command(run, applied, None)
                }
                ShardCommand::Tick { limit } => turn.decide_timeouts(limit),
                ShardCommand::Import(page) => turn.decide_import(&page),
                ShardCommand::Hop(hop) => turn.decide_hop(*hop),
                ShardCommand::Settle(settle) => Ok(turn.decide_settle(*settle)),
                ShardCommand::Pause { .. } => {
                    self.0.lock().holds_back_until = Duration::ZERO;
                    Ok(Decision::Unchanged)
                }
                // These commands change no value.
                ShardCommand::ForgetClient { .. }
                | ShardCommand::Resume { .. }
                | ShardCommand::RestoreRequests(_)
                | ShardCommand::IndexGroup(_)
                | ShardCommand::SetTerms(_)
                | ShardCommand::StageRows(_) => Ok(Decision::Unchanged),
                command => {
                    let mut plan = self.0.lock();
                    plan.note_command_for_all(round.number());
                    if matches!(command, ShardCommand::Take(_)) {
                        plan.last_step = round.number();
                    }
                    Ok(Decision::Unchanged)
                }
            };
            // After a slow call, another thread has taken over the rest of the round.
            let Ok(decision) = decision else { return };
            if let Decision::Result(result) = &decision {
                result_bytes += result.size();
            }
            round.decided(place, decision);
        }
    }

    fn all_ended(&self, round: u64) {
        self.0.lock().forget_ended(round);
    }

    fn decides_in(&self, version: u32) -> bool {
        version & SCHEMA_MASK >= K::DECIDES_SINCE
    }
}

/// Brings the plan up to date. Returns the applied record of each command's key, unless the plan does not need it, and
/// the table at the same moment.
fn begin_round<K: KeyedValue>(
    plan: &mut Plan<K>,
    round: &Round<'_, Shard<K>>,
    commands: &[Candidate<Command<K>>],
) -> (Vec<Found<K>>, Table) {
    plan.forget_ended(round.ended());
    plan.calls.forget_late(round.monotonic(), |id| commands.iter().any(|candidate| candidate.id == id));
    for candidate in commands {
        if let (Some(round), ShardCommand::Run(run)) = (candidate.rejected_in, &candidate.command) {
            plan.forget_rejected(&run.key, round);
        }
    }
    if K::RUNS_ON_LEADER {
        let next = round.read(|shard| shard.next_version(round.context().log_time()));
        plan.last_version = plan.last_version.max(next.unwrap_or(0));
    }
    plan.renew_rules(round, |shard| shard.histories.rules().clone());
    let keys = Vec::from_iter(commands.iter().map(|candidate| match &candidate.command {
        ShardCommand::Run(run) if plan.needs_applied(&run.key) => Some(run.key.as_str()),
        _ => None,
    }));
    let read = |shard: &Shard<K>| {
        let found = keys.iter().map(|key| key.map_or(Found::Known(None), |key| shard.keys().find_own(key)));
        (Vec::from_iter(found), shard.table().clone())
    };
    let Some((records, table)) = keys.iter().any(Option::is_some).then(|| round.read(read)).flatten() else {
        return (commands.iter().map(|_| Found::Known(None)).collect(), Table::default());
    };
    for (key, found) in keys.iter().zip(&records).filter_map(|(key, found)| Some(((*key)?, found))) {
        plan.refresh_rows(round.number(), key, found, &table);
    }
    (records, table)
}

impl<K: KeyedValue> Turn<'_, K> {
    /// `attempt` is set if an earlier run of the command has begun a transaction, and has lost its locks.
    fn decide_command(
        &self,
        run: Run<K::Command>,
        applied: Option<Arc<Record<K>>>,
        attempt: Option<Attempt>,
    ) -> InTime<Decision<Command<K>>> {
        let Run { key, precondition, once, command } = run;
        let decide = if K::RUNS_ON_LEADER { results::of_command::<K> } else { K::decide };
        Ok(match self.decide_key(&key, applied, |deciding| decide(deciding, &key, command))? {
            Planned::Result(result) => self.results(vec![*result], false),
            Planned::TooEarly => Decision::TooEarly,
            Planned::Command(command) => Decision::Decided(ShardCommand::Run(Run { key, precondition, once, command })),
            Planned::WithSteps(command, steps, before) => {
                return self.begin_transaction(Run { key, precondition, once, command }, (steps, *before), attempt);
            }
            Planned::Unchanged if attempt.is_some() => Decision::Elsewhere(hops::UNDECIDED.to_owned()),
            Planned::Unchanged => Decision::Unchanged,
            Planned::Later => Decision::Later,
            Planned::Busy => Decision::Busy,
            Planned::Elsewhere(reason) => Decision::Elsewhere(reason),
        })
    }

    fn results(&self, keys: Vec<KeyResult>, more: bool) -> Decision<Command<K>> {
        let encoded = encode_to_vec(&Results { keys, more });
        encoded.map_or_else(|error| Decision::Elsewhere(error.to_string()), |bytes| self.round.result(bytes))
    }

    /// Treats each imported key as if it had an undecided command, so that a long restore does not delay other keys.
    /// The page is cut before the first busy key, and its sender repeats the rest.
    fn decide_import(&self, page: &Import) -> InTime<Decision<Command<K>>> {
        for (at, (name, bytes)) in page.entries.iter().enumerate() {
            if let Some((key, Entry::Value(_) | Entry::StagedValue { .. } | Entry::Command(_))) =
                Entry::read(name, bytes)
                && !matches!(self.decide_key(key, None, |_| Decided::Unchanged)?, Planned::Unchanged)
            {
                let mut entries = RowBatch::default();
                page.entries.iter().take(at).for_each(|(name, bytes)| entries.push(name, bytes));
                let first = ShardCommand::Import(Box::new(Import { entries, ..*page }));
                return Ok(if at == 0 { Decision::Busy } else { Decision::Decided(first) });
            }
        }
        Ok(Decision::Unchanged)
    }

    /// Decides the timeouts that are due, and combines them into one command.
    fn decide_timeouts(&self, limit: u32) -> InTime<Decision<Command<K>>> {
        let mut resting = self.plan.lock().resting_groups.clone();
        let mut due = self.decide_due(limit, &resting)?;
        if !resting.is_empty() && due.keys.is_empty() {
            resting.clear();
            due = self.decide_due(limit, &resting)?;
        }
        let DueTimeouts { keys, results, more, blocking_group, has_locked } = due;
        if has_locked && results.is_empty() && keys.is_empty() && !more {
            // Wait like a command. Otherwise the ticks could miss each short gap between a busy key's locks.
            return Ok(Decision::Later);
        }
        if K::RUNS_ON_LEADER {
            return Ok(self.results(results, more));
        }
        let more = more || !resting.is_empty();
        self.plan.lock().resting_groups =
            blocking_group.map_or_else(BTreeSet::new, |group| resting.into_iter().chain([group]).collect());
        Ok(Decision::Decided(ShardCommand::Timeouts { keys, more }))
    }

    /// Decides the earliest timeouts outside the resting groups.
    fn decide_due(&self, limit: u32, resting: &BTreeSet<String>) -> InTime<DueTimeouts<K>> {
        let (now, mut stuck) = (self.round.context().log_time(), self.plan.lock().stuck_timeouts);
        let skipped = stuck;
        let read = |shard: &Shard<K>| {
            let (due, more) = due_keys(&shard.keys(), now, (skipped, resting), limit);
            let found = due.into_iter().map(|due| (shard.keys().find(&due.key), due.key));
            (Vec::from_iter(found), more, shard.table().clone())
        };
        let (due, mut more, table) = self.round.read(read).unwrap_or_default();
        let (started, spent) = (self.round.monotonic(), Spent::default());
        let (mut keys, mut bytes, mut has_late) = (Vec::with_capacity(due.len()), 0, false);
        let (decide, mut results) =
            (if K::RUNS_ON_LEADER { results::of_timeout::<K> } else { K::decide_timeout }, Vec::new());
        let (mut last_key, mut is_blocked, mut has_locked) = (String::new(), false, false);
        for (found, key) in due {
            // Add no more timeouts once the size or time limit is reached. Also stop after a late result has been used,
            // because that result now exists only in the command that is being built here. If the next key's decision
            // were slow, the round would skip this whole command, and the late result would be lost.
            let passed = self.round.monotonic().saturating_sub(started);
            if has_late || bytes >= MAX_TIMEOUT_BYTES || passed > MAX_TIMEOUT_TIME {
                (more, is_blocked) = (true, bytes < MAX_TIMEOUT_BYTES);
                break;
            }
            if self.contention.is_locked(&key) || self.plan.lock().is_locking(&key) {
                has_locked |= !self.contention.is_locked(&key) || self.contention.has_fresh_lock(&key, now);
                stuck += 1;
                continue;
            }
            let Some(record) = found.load(&table, &key) else { continue };
            has_late = self.plan.lock().calls.has_late(&key);
            let (size, max_bytes) = (record.value.size(), MAX_DECIDED_BYTES.saturating_sub(bytes as usize));
            let turn = Turn { id: TIMEOUT_ID, max_bytes, table: &table, spent: &spent, ..*self };
            let planned = turn.decide_key(&key, Some(record), |deciding| decide(deciding, &key))?;
            stuck += usize::from(K::RUNS_ON_LEADER && self.plan.lock().stays_due(&key, now));
            last_key.clone_from(&key);
            is_blocked = matches!(planned, Planned::Later | Planned::Busy);
            match planned {
                Planned::Result(result) => {
                    bytes += result.size() as u64;
                    results.push(*result);
                }
                Planned::Command(command) => {
                    bytes += key.len() as u64 + size.max(self.plan.lock().predicted_size(&key));
                    keys.push(DueKey { key, command: Some(command) });
                }
                Planned::Unchanged => keys.push(DueKey { key, command: None }),
                // Skip the key. Its timeout is still due at the next tick.
                Planned::Later | Planned::Busy | Planned::TooEarly => {}
                Planned::WithSteps(.., before) => {
                    self.plan.lock().restore(vec![*before]);
                    tracing::error!(key, "a timeout cannot add steps: correct `decide_timeout`");
                }
                Planned::Elsewhere(reason) => tracing::warn!(key, reason, "this node cannot decide a timeout"),
            }
        }
        if K::RUNS_ON_LEADER {
            self.plan.lock().stuck_timeouts = if more { stuck } else { 0 };
        }
        let blocking_group = K::group(&last_key).filter(|_| more && is_blocked).map(str::to_owned);
        Ok(DueTimeouts { keys, results, more, blocking_group, has_locked })
    }

    /// Runs `decide` for a key, unless it has a late result, and records the result in the plan.
    fn decide_key(
        &self,
        key: &str,
        applied: Option<Arc<Record<K>>>,
        decide: impl FnOnce(&Deciding<'_, K>) -> Decided<K>,
    ) -> InTime<Planned<K>> {
        let call = Call { key, id: self.id, round: self.round.number(), began: self.round.monotonic() };
        let stored = applied.clone();
        let Some((inputs, late)) = self.plan.lock().begin(self.round, call, applied, self.table) else {
            return Ok(Planned::Busy);
        };
        match late
            .map_or_else(|| self.run(&inputs, stored.as_ref().map(|record| &record.value), call.began, decide), Ok)
        {
            Ok(decided) => Ok(self.plan.lock().record(call, inputs, decided)),
            Err(Late(_)) if !self.keeps_late => {
                self.plan.lock().calls.discard(call);
                Err(Late(()))
            }
            Err(Late(decided)) => {
                let version = self.round.context().written_version();
                let late = LateResult { at: self.round.monotonic(), decided, rows: inputs.rows(), version };
                self.plan.lock().calls.store_late(call, late);
                Err(Late(()))
            }
        }
    }

    /// Runs `decide` without the lock on the plan.
    fn run(
        &self,
        inputs: &Inputs<K>,
        applied: Option<&K>,
        now: Duration,
        decide: impl FnOnce(&Deciding<'_, K>) -> Decided<K>,
    ) -> Result<Decided<K>, Late<Decided<K>>> {
        let (hands_over, random, no_rows) = (&Cell::new(false), self.round.random(), Table::default());
        let context = self.round.context().with_table(inputs.table().unwrap_or(&no_rows), random);
        let context = if K::RUNS_ON_LEADER { context.with_index(inputs.index) } else { context };
        let (basis, max_bytes, &Inputs { is_overdue, has_history, .. }) = (inputs.basis(), self.max_bytes, inputs);
        let remembered_for = self.remembered_for;
        let deciding = Deciding {
            basis,
            remembered_for,
            context,
            now,
            random,
            max_bytes,
            is_overdue,
            hands_over,
            has_history,
            applied,
            spent: Some(self.spent),
            is_step: self.steps.is_some(),
            steps_left: MAX_STEPS.saturating_sub(self.steps.unwrap_or(1)),
            version: inputs.version(),
        };
        // The `KeyedValue` implementation should catch panics in user code, and return them as results. A panic that
        // reaches this point is a bug in that implementation. The command then goes into the log unchanged.
        let fallback =
            || if K::RUNS_ON_LEADER { Decided::Elsewhere("`deadline` panicked".into()) } else { Decided::Unchanged };
        let code = || catch_unwind(AssertUnwindSafe(|| decide(&deciding))).unwrap_or_else(|_| fallback());
        let decided = self.round.run(self.place, code);
        if hands_over.get() {
            self.round.hand_over();
            self.plan.lock().has_late_hand_over |= decided.is_err();
        }
        decided
    }
}

#[cfg(test)]
mod tests;
