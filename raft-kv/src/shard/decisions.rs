//! Decides commands and timeouts on the leader of a shard. To *decide* a command is to compute its result before the
//! command is appended to the log ([`KeyedValue::decide`]). A *round* decides one batch of commands.
//!
//! The decision must be based on the value that the key will have when the command is applied. Earlier commands may
//! still be *pending* (decided, but not applied yet), so the leader predicts their results and keeps the predictions in
//! a *plan*:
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
//! A slow call of [`KeyedValue::decide`] delays only its own key ([`Round::run`]). The round skips the slow command,
//! and continues with the other commands. When the slow call finally returns, its result is stored as a *late result*.
//! The skipped command is retried in each later round, until its late result is available. The command stops waiting if
//! the call takes longer than [`KeyedValue::decision_limit`].

mod planned_rows;

use std::cell::Cell;
use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rafted_value::{Candidate, Decider, Decision, Late, LogTime, MAX_DECIDED_BYTES, Round, Table};

use self::planned_rows::PlannedRows;
use super::keys::Record;
use super::message::{DueKey, Run, ShardCommand};
use super::parking::Found;
use super::{SCHEMA_BITS, SCHEMA_MASK, Shard, clamp_limit};
use crate::forms::DECISIONS_SINCE;
use crate::history::rules::HistoryRules;
use crate::keyed_value::{Basis, Decided, Deciding, KeyedValue, Next};

/// One command holds the timeouts of several keys. No more timeouts are added once the keys and values that they write
/// have reached this total size.
const MAX_TIMEOUT_BYTES: u64 = 256 << 10;

/// The time limit for deciding the timeouts of one command. The remaining timeouts wait for the next command.
const MAX_TIMEOUT_TIME: Duration = Duration::from_millis(50);

/// How long a late result is kept for the retry of its command. The retry may never come, because the caller may have
/// cancelled the command.
const LATE_RESULT_KEPT_FOR: Duration = Duration::from_secs(2);

/// The capacity to which the plan shrinks when it is idle. Each round scans the whole plan, so a plan that stayed large
/// after a burst of commands would slow down later rounds.
const IDLE_CAPACITY: usize = 1_024;

/// One round reads about this much of parked keys at most, because their values stay in memory until they are applied.
const MAX_LOADED_BYTES: u64 = 8 << 20;

/// The command id that is used for all timeouts. The commands of users have higher ids.
const TIMEOUT_COMMAND_ID: u128 = 0;

/// Decides the commands of one replica while that replica is the leader.
pub(super) struct ShardDecider<K: KeyedValue> {
    plan: Mutex<Plan<K>>,
}

/// The values that a shard's keys are expected to have after all pending commands are applied.
struct Plan<K: KeyedValue> {
    keys: HashMap<Box<str>, PlannedKey<K>>,
    /// The last round that had a command for the whole shard, such as `RemovePrefix`. Such a command may change any
    /// key.
    last_for_all: u64,
    /// The keys for which a decision is running, or for which a late result is waiting.
    busy: Vec<Busy<K>>,
    /// A copy of the rules for histories, with the term and the last ended round at the time of the copy.
    rules: HistoryRules,
    rules_read_after: Option<(u64, u64)>,
}

/// A key with pending commands.
struct PlannedKey<K> {
    /// The round of the key's last pending command.
    last: u64,
    /// The id of the key's last pending command.
    id: u128,
    expected: Expected<K>,
}

/// The value of a key after all its pending commands are applied.
enum Expected<K> {
    Predicted {
        /// The round in which this chain of predictions began. The first prediction of a chain is based on the applied
        /// value, and each later one is based on the previous prediction.
        since: u64,
        value: BaseValue<K>,
        rows: Option<Box<PlannedRows>>,
    },
    /// The pending commands were based on a wrong prediction, so they will be rejected. The key therefore keeps its
    /// applied value.
    Applied,
    Unknown,
}

/// A key's value, as the basis of a decision.
#[derive(Clone)]
enum BaseValue<K> {
    Nothing,
    Applied(Arc<Record<K>>),
    Predicted(Arc<K>),
}

/// A key for which a decision is running, or for which a late result is waiting.
struct Busy<K: KeyedValue> {
    key: Box<str>,
    /// Identifies the command.
    id: u128,
    round: u64,
    since: Duration,
    late: Option<LateResult<K>>,
}

/// The result of a decision that finished after its round had continued without it.
struct LateResult<K: KeyedValue> {
    at: Duration,
    decided: Decided<K>,
    /// The rows that the decision has read.
    rows: Option<Box<PlannedRows>>,
}

/// A key's applied record, and the table at the same moment.
type Applied<'a, K> = (Option<Arc<Record<K>>>, &'a Table);

/// The value on which a decision is based, and the other inputs that the plan provides.
struct DecisionInputs<K> {
    /// The round in which the key's chain of predictions began.
    since: u64,
    /// The key's value; `None` if it cannot be predicted.
    base: Option<BaseValue<K>>,
    rows: Option<Box<PlannedRows>>,
    is_settled: bool,
    is_overdue: bool,
    has_history: bool,
}

/// The next step for a command, as returned by [`Plan::begin`].
enum NextStep<K: KeyedValue> {
    /// Run the code that decides the command.
    Run(DecisionInputs<K>),
    /// Use the late result from an earlier round.
    Late(DecisionInputs<K>, Decided<K>),
    /// Retry later, for one of three reasons: a decision for the key is still running; the key has a late result for
    /// another command; or this command is a duplicate of a pending command.
    Busy,
}

impl<K> BaseValue<K> {
    fn value(&self) -> Option<&K> {
        match self {
            Self::Nothing => None,
            Self::Applied(record) => Some(&record.value),
            Self::Predicted(value) => Some(value),
        }
    }
}

impl<K: KeyedValue> Default for ShardDecider<K> {
    fn default() -> Self {
        let (keys, busy, rules) = Default::default();
        Self { plan: Mutex::new(Plan { keys, last_for_all: 0, busy, rules, rules_read_after: None }) }
    }
}

impl<K: KeyedValue> Decider<Shard<K>> for ShardDecider<K> {
    fn decide(&self, round: &Round<'_, Shard<K>>, commands: Vec<Candidate<ShardCommand<K::Command>>>) {
        let (applied, table) = {
            let mut plan = self.plan.lock();
            plan.forget_ended(round.ended());
            plan.forget_late(round.monotonic(), &commands);
            commands.iter().for_each(|candidate| plan.forget_rejected(candidate));
            plan.read_rules(round);
            plan.read_applied(round, &commands)
        };
        let mut loaded_bytes = 0;
        for (Candidate { place, id, command, .. }, found) in commands.into_iter().zip(applied) {
            let is_parked = matches!(found, Found::MaybeParked);
            let decision = match command {
                ShardCommand::Run(_) if is_parked && loaded_bytes > MAX_LOADED_BYTES => Ok(Decision::Later),
                ShardCommand::Run(run) => {
                    let applied = found.load(&table, &run.key);
                    loaded_bytes += applied.as_ref().filter(|_| is_parked).map_or(0, |record| record.size);
                    self.decide_command(round, (place, id), run, (applied, &table))
                }
                ShardCommand::Tick { limit } => self.decide_timeouts(round, place, limit),
                // These commands change no value.
                ShardCommand::ForgetClient { .. }
                | ShardCommand::Pause { .. }
                | ShardCommand::Resume { .. }
                | ShardCommand::RestoreRequests(_)
                | ShardCommand::StageRows(_) => Ok(Decision::Unchanged),
                _ => {
                    self.plan.lock().last_for_all = round.number();
                    Ok(Decision::Unchanged)
                }
            };
            match decision {
                Ok(decision) => round.decided(place, decision),
                Err(Late(())) => return,
            }
        }
    }

    fn all_ended(&self, round: u64) {
        self.plan.lock().forget_ended(round);
    }

    fn decides_in(&self, version: u32) -> bool {
        version >> SCHEMA_BITS >= DECISIONS_SINCE && version & SCHEMA_MASK >= K::DECIDES_SINCE
    }
}

impl<K: KeyedValue> ShardDecider<K> {
    fn decide_command(
        &self,
        round: &Round<'_, Shard<K>>,
        at: (usize, u128),
        Run { key, precondition, once, command }: Run<K::Command>,
        applied: Applied<'_, K>,
    ) -> Result<Decision<ShardCommand<K::Command>>, Late<()>> {
        let decide = |deciding: &Deciding<'_, K>| K::decide(deciding, &key, command);
        let decided = self.decide_key(round, at, &key, applied, MAX_DECIDED_BYTES, decide)?;
        Ok(match decided {
            Planned::Command(command) => Decision::Decided(ShardCommand::Run(Run { key, precondition, once, command })),
            Planned::Unchanged => Decision::Unchanged,
            Planned::Later => Decision::Later,
            Planned::Busy => Decision::Busy,
            Planned::Elsewhere(reason) => Decision::Elsewhere(reason),
        })
    }

    /// Decides the timeouts that are due, and combines them into one command.
    fn decide_timeouts(
        &self,
        round: &Round<'_, Shard<K>>,
        place: usize,
        limit: u32,
    ) -> Result<Decision<ShardCommand<K::Command>>, Late<()>> {
        let now = round.context().log_time();
        let ((due, mut more), table) =
            round.read(|shard| (shard.due_records(now, clamp_limit(limit)), shard.table.clone())).unwrap_or_default();
        let (mut keys, mut bytes) = (Vec::with_capacity(due.len()), 0);
        let started = round.monotonic();
        let mut has_late = false;
        for (key, found) in due {
            // Add no more timeouts once the size or time limit is reached. Also stop after a late result has been used,
            // because that result now exists only in the command that is being built here. If the next key's decision
            // were slow, the round would skip this whole command, and the late result would be lost.
            if has_late || bytes >= MAX_TIMEOUT_BYTES || round.monotonic().saturating_sub(started) > MAX_TIMEOUT_TIME {
                more = true;
                break;
            }
            let Some(record) = found.load(&table, &key) else { continue };
            has_late = self.plan.lock().has_late(&key);
            let max_bytes = MAX_DECIDED_BYTES.saturating_sub(usize::try_from(bytes).unwrap_or(usize::MAX));
            let decide = |deciding: &Deciding<'_, K>| K::decide_timeout(deciding, &key);
            let applied = (Some(record.clone()), &table);
            match self.decide_key(round, (place, TIMEOUT_COMMAND_ID), &key, applied, max_bytes, decide)? {
                Planned::Command(command) => {
                    bytes += key.len() as u64 + record.value.size().max(self.planned_size(&key));
                    keys.push(DueKey { key, command: Some(command) });
                }
                Planned::Unchanged => keys.push(DueKey { key, command: None }),
                // Skip the key. Its timeout is still due at the next tick.
                Planned::Later | Planned::Busy => {}
                Planned::Elsewhere(reason) => tracing::warn!(key, reason, "this node cannot decide a timeout"),
            }
        }
        Ok(Decision::Decided(ShardCommand::Timeouts { keys, more }))
    }

    fn planned_size(&self, key: &str) -> u64 {
        match self.plan.lock().keys.get(key).map(|planned| &planned.expected) {
            Some(Expected::Predicted { value, rows, .. }) => {
                value.value().map_or(0, K::size) + rows.as_ref().map_or(0, |rows| rows.last_bytes())
            }
            _ => 0,
        }
    }

    /// Runs `decide` for a key, and records the result in the plan.
    fn decide_key(
        &self,
        round: &Round<'_, Shard<K>>,
        (place, id): (usize, u128),
        key: &str,
        applied: Applied<'_, K>,
        max_bytes: usize,
        decide: impl FnOnce(&Deciding<'_, K>) -> Decided<K>,
    ) -> Result<Planned<K::Command>, Late<()>> {
        let (context, now) = (round.context(), round.monotonic());
        let next_step = self.plan.lock().begin((round, now), id, key, applied, K::decision_limit(&context));
        let (inputs, decided) = match next_step {
            NextStep::Busy => return Ok(Planned::Busy),
            NextStep::Late(inputs, decided) => (inputs, decided),
            NextStep::Run(inputs) => {
                let DecisionInputs { base, rows, is_settled, is_overdue, .. } = &inputs;
                let basis = match base {
                    Some(base) => Basis::Known { value: base.value(), is_settled: *is_settled },
                    None => Basis::Unknown,
                };
                let hands_over = Cell::new(false);
                let (random, is_overdue) = (round.random(), *is_overdue);
                let no_rows = Table::default();
                let context = context.with_table(rows.as_ref().map_or(&no_rows, |rows| &rows.table), random);
                let deciding = Deciding {
                    basis,
                    context,
                    now,
                    random,
                    max_bytes,
                    is_overdue,
                    hands_over: &hands_over,
                    has_history: inputs.has_history,
                };
                // The `KeyedValue` implementation should catch panics in user code, and return them as results. A panic
                // that reaches this point is a bug in that implementation. The command then goes into the log
                // unchanged.
                let code = || catch_unwind(AssertUnwindSafe(|| decide(&deciding))).unwrap_or(Decided::Unchanged);
                let ran = round.run(place, code);
                if hands_over.get() {
                    round.hand_over();
                }
                match ran {
                    Ok(decided) => (inputs, decided),
                    Err(Late(decided)) => {
                        let late = LateResult { at: round.monotonic(), decided, rows: inputs.rows };
                        self.plan.lock().store_late_result((id, round.number()), key, late);
                        return Err(Late(()));
                    }
                }
            }
        };
        Ok(self.plan.lock().record((round.number(), id), key, inputs, decided))
    }
}

/// The decision for a key, without the predicted value, which stays in the plan.
enum Planned<C> {
    Command(C),
    Unchanged,
    Later,
    Busy,
    Elsewhere(String),
}

impl<K: KeyedValue> Plan<K> {
    /// Removes the keys that have no pending commands left. All rounds up to and including `ended` are complete.
    fn forget_ended(&mut self, ended: u64) {
        self.keys.retain(|_, planned| planned.last > ended);
        self.keys.shrink_to(IDLE_CAPACITY.max(4 * self.keys.len()));
    }

    /// Drops the late results that are older than [`LATE_RESULT_KEPT_FOR`], unless their command is in `commands`.
    fn forget_late(&mut self, now: Duration, commands: &[Candidate<ShardCommand<K::Command>>]) {
        let is_asked_for = |id| id != TIMEOUT_COMMAND_ID && commands.iter().any(|candidate| candidate.id == id);
        self.busy.retain(|Busy { id, late, .. }| match late {
            Some(late) => now.saturating_sub(late.at) < LATE_RESULT_KEPT_FOR || is_asked_for(*id),
            None => true,
        });
    }

    /// Whether a late result is waiting for the key.
    fn has_late(&self, key: &str) -> bool {
        self.busy.iter().any(|busy| *busy.key == *key && busy.late.is_some())
    }

    /// If `candidate` is the retry of a rejected command, drops the chain of predictions on which that command was
    /// based. The rejection shows that the chain is wrong, so all later commands based on it will be rejected too.
    fn forget_rejected(&mut self, candidate: &Candidate<ShardCommand<K::Command>>) {
        if let (Some(rejected_in), ShardCommand::Run(run)) = (candidate.rejected_in, &candidate.command)
            && let Some(planned) = self.keys.get_mut(run.key.as_str())
            && matches!(planned.expected, Expected::Predicted { since, .. } if since <= rejected_in)
        {
            planned.expected = Expected::Applied;
        }
    }

    /// Renews the copy of the rules, if a command for the whole shard may have changed them.
    fn read_rules(&mut self, round: &Round<'_, Shard<K>>) {
        let term = round.context().term();
        if self.rules_read_after < Some((term, self.last_for_all))
            && let Some(rules) = round.read(|shard| shard.histories.rules.clone())
        {
            (self.rules, self.rules_read_after) = (rules, round.is_current().then(|| (term, round.ended())));
        }
    }

    /// Returns the applied record of each command's key, and the table. A record is `None` if the key has no value. It
    /// may also be `None` if the plan has a prediction for the key. Brings the predicted rows up to date.
    fn read_applied(
        &mut self,
        round: &Round<'_, Shard<K>>,
        commands: &[Candidate<ShardCommand<K::Command>>],
    ) -> (Vec<Found<K>>, Table) {
        let keys: Vec<Option<&str>> = commands.iter().map(|candidate| self.key_to_read(&candidate.command)).collect();
        let record = |shard: &Shard<K>, key: Option<&str>| key.map_or(Found::Known(None), |key| shard.find(key));
        let read =
            |shard: &Shard<K>| (keys.iter().map(|key| record(shard, *key)).collect::<Vec<_>>(), shard.table.clone());
        let Some((records, table)) = keys.iter().any(Option::is_some).then(|| round.read(read)).flatten() else {
            return (commands.iter().map(|_| Found::Known(None)).collect(), Table::default());
        };
        for (key, record) in keys.iter().zip(&records) {
            if let Some(key) = *key
                && let Some(PlannedKey { expected: Expected::Predicted { rows: Some(rows), .. }, .. }) =
                    self.keys.get_mut(key)
            {
                let applied = record.load(&table, key).and_then(|record| record.value.rows()?.identity());
                rows.refresh(round.number(), key, applied, &table);
            }
        }
        (records, table)
    }

    /// Returns the command's key, unless the plan predicts a value without rows for that key.
    fn key_to_read<'a>(&self, command: &'a ShardCommand<K::Command>) -> Option<&'a str> {
        let ShardCommand::Run(Run { key, .. }) = command else { return None };
        match self.keys.get(key.as_str()) {
            Some(PlannedKey { expected: Expected::Predicted { rows: None, .. }, .. }) => None,
            _ => Some(key),
        }
    }

    /// Determines the next step for the command `id` on `key`. If the next step is to decide the command, marks the key
    /// as busy.
    fn begin(
        &mut self,
        (round, now): (&Round<'_, Shard<K>>, Duration),
        id: u128,
        key: &str,
        (applied, table): Applied<'_, K>,
        limit: Duration,
    ) -> NextStep<K> {
        let planned = self.keys.get(key);
        // Postpone a duplicate of a pending command. Once the original has been applied, the duplicate gets the same
        // reply.
        if let Some(PlannedKey { id: last, expected: Expected::Predicted { .. }, .. }) = planned
            && *last == id
            && id != TIMEOUT_COMMAND_ID
        {
            return NextStep::Busy;
        }
        let mut late = None;
        let mut is_overdue = false;
        if let Some(at) = self.busy.iter().position(|busy| *busy.key == *key) {
            let busy = &self.busy[at];
            let is_same = busy.id == id;
            let waits = match busy.late {
                Some(_) => !is_same,
                None => now.saturating_sub(busy.since) <= limit,
            };
            if waits {
                return NextStep::Busy;
            }
            let busy = self.busy.swap_remove(at);
            is_overdue = is_same && busy.late.is_none();
            // A command for the whole shard, such as `RemovePrefix`, may change this key. If such a command came after
            // the round in which the slow decision began, discard the late result.
            late = busy.late.filter(|_| self.last_for_all <= busy.round);
        }
        let (since, rows, base) = match planned.map(|planned| &planned.expected) {
            None | Some(Expected::Applied) => {
                let rows = PlannedRows::applied(applied.as_ref().and_then(|record| record.value.rows()), table);
                (round.number(), rows, Some(applied.map_or(BaseValue::Nothing, BaseValue::Applied)))
            }
            Some(Expected::Predicted { since, value, rows }) => (*since, rows.clone(), Some(value.clone())),
            Some(Expected::Unknown) => (round.number(), None, None),
        };
        let is_settled = planned.is_none() && round.is_current() && self.last_for_all <= round.ended();
        let has_history = self.rules.earliest(|| (K::EXTENSION.history_group)(key), LogTime::default()).is_some();
        let inputs = DecisionInputs { since, base, rows, is_settled, is_overdue, has_history };
        match late {
            // The writes of the new value continue the rows that its decision has read.
            Some(LateResult { decided: decided @ Decided::Command { next: Next::Set(_), .. }, rows, .. }) => {
                NextStep::Late(DecisionInputs { rows, ..inputs }, decided)
            }
            Some(LateResult { decided, .. }) => NextStep::Late(inputs, decided),
            None => {
                let (key, round) = (key.into(), round.number());
                self.busy.push(Busy { key, id, round, since: now, late: None });
                NextStep::Run(inputs)
            }
        }
    }

    /// Stores a late result, so that the retry of its command can use it.
    fn store_late_result(&mut self, (id, round): (u128, u64), key: &str, late: LateResult<K>) {
        let mut busy = self.busy.iter_mut();
        if let Some(busy) = busy.find(|busy| *busy.key == *key && busy.id == id && busy.round == round) {
            busy.late = Some(late);
        }
    }

    /// Records a decision in the plan, and marks the key as no longer busy.
    fn record(
        &mut self,
        (round, id): (u64, u128),
        key: &str,
        inputs: DecisionInputs<K>,
        decided: Decided<K>,
    ) -> Planned<K::Command> {
        let busy_key = self.busy.iter().rposition(|busy| *busy.key == *key).map(|at| self.busy.swap_remove(at).key);
        let key = busy_key.unwrap_or_else(|| key.into());
        let DecisionInputs { since, base, rows, .. } = inputs;
        let (planned, expected) = match decided {
            Decided::Later => return Planned::Later,
            Decided::Elsewhere(reason) => return Planned::Elsewhere(reason),
            Decided::Unchanged => (Planned::Unchanged, Expected::Unknown),
            Decided::Neutral => {
                (Planned::Unchanged, base.map_or(Expected::Unknown, |value| Expected::Predicted { since, value, rows }))
            }
            Decided::Command { command, next } => {
                let (rows, value) = match next {
                    Next::Keep => (rows, base.unwrap_or(BaseValue::Nothing)),
                    Next::Set(mut value) => {
                        // Drop the previous prediction first, so that the table is not shared while it changes.
                        if rows.is_some() {
                            self.keys.remove(&key);
                        }
                        (PlannedRows::followed_by(rows, &key, value.rows_mut()), BaseValue::Predicted(Arc::new(value)))
                    }
                    Next::Remove => (None, BaseValue::Nothing),
                };
                (Planned::Command(command), Expected::Predicted { since, value, rows })
            }
        };
        self.keys.insert(key, PlannedKey { last: round, id, expected });
        planned
    }
}

#[cfg(test)]
mod tests;
