//! The *plan*: the values that a shard's keys are expected to have after all pending commands are applied.

pub(super) mod calls;
mod planned_rows;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use rafted_value::{LogTime, Round, Table, Value};

use self::calls::{Call, Calls, Claim, TIMEOUT_ID};
use self::planned_rows::PlannedRows;
use super::keys::Record;
use super::parking::Found;
use crate::history::rules::HistoryRules;
use crate::keyed_value::{AtomicStep, Basis, Decided, KeyResult, KeyedValue, Next};
use crate::rows::Identity;

/// The capacity to which the plan shrinks when it is idle. Each round scans the whole plan, so a plan that stayed large
/// after a burst of commands would slow down later rounds.
const IDLE_CAPACITY: usize = 1_024;

pub(super) struct Plan<K: KeyedValue> {
    keys: HashMap<Box<str>, PlannedKey<K>>,
    /// The last round that had a command for the whole shard, such as `RemovePrefix`. Such a command may change any
    /// key.
    last_for_all: u64,
    /// The last round with a step that may change which keys the shard serves.
    pub(super) last_step: u64,
    /// An upper bound on the versions that the shard has used, and on those of all results.
    pub(super) last_version: u64,
    pub(super) calls: Calls<K>,
    /// How many of the earliest due keys the next tick skips, because they have stayed due in the ticks before it.
    pub(super) stuck_timeouts: usize,
    /// The groups of keys that the next tick leaves out, if it finds other timeouts.
    pub(super) resting_groups: BTreeSet<String>,
    /// Whether a slow call has requested another leader after the end of its round. The next round passes that on.
    pub(super) has_late_hand_over: bool,
    /// The monotonic time until which new transactions across shards wait, so that a checkpoint finds no lock.
    pub(super) holds_back_until: Duration,
    /// The hops that a later step has kept from finishing, by their ids.
    pub(super) hindered: HashMap<u128, Hindered>,
    /// A copy of the rules for histories, with the term and the last ended round at the time of the copy.
    rules: HistoryRules,
    rules_read_after: Option<(u64, u64)>,
    /// The current round, and the time at which it has first continued without a slow call.
    continued: (u64, Option<Duration>),
}

/// The earlier runs of a hop that is still waiting.
#[derive(Default)]
pub(super) struct Hindered {
    pub(super) runs: u32,
    /// The locked key at which the last run has ended.
    pub(super) key: Option<String>,
    /// The number of steps before a slow one.
    pub(super) quick_steps: Option<usize>,
    /// The monotonic time of the last run.
    pub(super) at: Duration,
}

/// The plan for one key before a decision that may be taken back.
pub(super) struct Saved<K>(Box<str>, Option<PlannedKey<K>>);

/// A key with pending commands.
#[derive(Clone)]
struct PlannedKey<K> {
    /// The round of the key's last pending command.
    last: u64,
    /// The id of the key's last pending command.
    id: u128,
    expected: Expected<K>,
}

/// The value of a key after all its pending commands are applied.
#[derive(Clone)]
enum Expected<K> {
    Predicted(Prediction<K>),
    /// The pending commands were based on a wrong prediction, so they will be rejected. The key therefore keeps its
    /// applied value.
    Applied,
    Unknown,
    /// A pending command takes or ends a lock.
    Locking,
}

#[derive(Clone)]
struct Prediction<K> {
    /// The round in which this chain of predictions began. The first prediction of a chain is based on the applied
    /// value, and each later one is based on the previous prediction.
    since: u64,
    value: BaseValue<K>,
    /// The version of the value. It is predicted only for commands that run on the leader.
    version: Option<u64>,
    rows: Option<Box<PlannedRows>>,
}

/// A key's value, as the basis of a decision.
#[derive(Clone)]
enum BaseValue<K> {
    Nothing,
    Applied(Arc<Record<K>>),
    Predicted(Arc<K>),
}

/// The inputs that the plan provides for a decision.
pub(super) struct Inputs<K> {
    /// The key's value. Unless `is_known`, this is a new chain without a value.
    prediction: Prediction<K>,
    is_known: bool,
    is_settled: bool,
    is_locking: bool,
    pub(super) is_overdue: bool,
    pub(super) has_history: bool,
    /// A number that is higher than in all earlier calls.
    pub(super) index: u64,
}

/// The decision for a key, without the predicted value, which stays in the plan.
pub(super) enum Planned<K: KeyedValue> {
    Command(K::Command),
    /// A command, the steps that it adds, and the plan without it.
    WithSteps(K::Command, Vec<AtomicStep<K::Command>>, Box<Saved<K>>),
    Result(Box<KeyResult>),
    TooEarly,
    Unchanged,
    Later,
    Busy,
    Elsewhere(String),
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

impl<K: KeyedValue> Prediction<K> {
    /// Begins a chain in this round.
    fn applied(round: u64, applied: Option<Arc<Record<K>>>, table: &Table) -> Self {
        let rows = PlannedRows::applied(applied.as_ref().and_then(|record| record.value.rows()), table);
        let version = applied.as_ref().map(|record| record.version);
        Self { since: round, value: applied.map_or(BaseValue::Nothing, BaseValue::Applied), version, rows }
    }
}

impl<K> Inputs<K> {
    pub(super) fn basis(&self) -> Basis<'_, K> {
        let (value, is_settled) = (self.prediction.value.value(), self.is_settled);
        if self.is_known { Basis::Known { value, is_settled } } else { Basis::Unknown }
    }

    pub(super) fn version(&self) -> Option<u64> {
        self.prediction.version
    }

    /// Returns the table with the key's predicted rows, if it has any.
    pub(super) fn table(&self) -> Option<&Table> {
        self.prediction.rows.as_ref().map(|rows| &rows.table)
    }

    /// Identifies the key's predicted rows.
    pub(super) fn rows(&self) -> Option<Identity> {
        self.prediction.rows.as_ref()?.identity()
    }
}

impl<K: KeyedValue> Plan<K> {
    pub(super) fn new() -> Self {
        let (keys, rules) = Default::default();
        Self {
            keys,
            last_for_all: 0,
            last_step: 0,
            last_version: 0,
            calls: Calls::new(),
            stuck_timeouts: 0,
            resting_groups: BTreeSet::new(),
            has_late_hand_over: false,
            holds_back_until: Duration::ZERO,
            hindered: HashMap::new(),
            rules,
            rules_read_after: None,
            continued: (0, None),
        }
    }

    /// Notes that a round begins or continues. Returns the time since it has first continued without a slow call.
    pub(super) fn overtime(&mut self, round: u64, now: Duration) -> Duration {
        if self.continued.0 != round {
            self.continued = (round, None);
            return Duration::ZERO;
        }
        now.saturating_sub(*self.continued.1.get_or_insert(now))
    }

    /// Removes the keys that have no pending commands left. All rounds up to and including `ended` are complete.
    pub(super) fn forget_ended(&mut self, ended: u64) {
        self.keys.retain(|_, planned| planned.last > ended);
        self.keys.shrink_to(IDLE_CAPACITY.max(4 * self.keys.len()));
    }

    /// Drops the chain of predictions on which a rejected command of this round was based. The rejection shows that the
    /// chain is wrong, so all later commands based on it will be rejected too.
    pub(super) fn forget_rejected(&mut self, key: &str, round: u64) {
        if let Some(planned) = self.keys.get_mut(key)
            && matches!(&planned.expected, Expected::Predicted(prediction) if prediction.since <= round)
        {
            planned.expected = Expected::Applied;
        }
    }

    /// Makes a key's commands wait until this round has ended.
    pub(super) fn set_locking(&mut self, key: &str, round: u64, id: u128) {
        self.keys.insert(key.into(), PlannedKey { last: round, id, expected: Expected::Locking });
    }

    pub(super) fn is_locking(&self, key: &str) -> bool {
        self.keys.get(key).is_some_and(|planned| matches!(planned.expected, Expected::Locking))
    }

    /// Predicts that the postponed steps of a locked key give it the value `next`.
    pub(super) fn assume(&mut self, call: Call<'_>, applied: Option<Arc<Record<K>>>, table: &Table, next: Next<K>) {
        let expected = self.predict(call.key, Prediction::applied(call.round, applied, table), next);
        self.keys.insert(call.key.into(), PlannedKey { last: call.round, id: TIMEOUT_ID, expected });
    }

    pub(super) fn save(&self, key: &str) -> Saved<K> {
        Saved(key.into(), self.keys.get(key).cloned())
    }

    /// Takes back the decisions on these keys since they were saved. `saved` has the earliest first.
    pub(super) fn restore(&mut self, saved: Vec<Saved<K>>) {
        for Saved(key, planned) in saved.into_iter().rev() {
            match planned {
                Some(planned) => self.keys.insert(key, planned),
                None => self.keys.remove(&key),
            };
        }
    }

    pub(super) fn note_command_for_all(&mut self, round: u64) {
        self.last_for_all = round;
    }

    /// Renews the copy of the rules, if a command for the whole shard may have changed them.
    pub(super) fn renew_rules<V: Value>(&mut self, round: &Round<'_, V>, read: impl FnOnce(&V) -> HistoryRules) {
        let term = round.context().term();
        if self.rules_read_after < Some((term, self.last_for_all))
            && let Some(rules) = round.read(read)
        {
            (self.rules, self.rules_read_after) = (rules, round.is_current().then(|| (term, round.ended())));
        }
    }

    /// Whether a decision needs the key's applied record. That is so unless the plan predicts a value without rows and
    /// without work. Neutral commands finish such work, so a prediction may have much more of it than the record.
    pub(super) fn needs_applied(&self, key: &str) -> bool {
        self.prediction(key).is_none_or(|it| it.rows.is_some() || it.value.value().is_some_and(K::has_work))
    }

    /// Bases the key's predicted rows on a newer table.
    pub(super) fn refresh_rows(&mut self, round: u64, key: &str, applied: &Found<K>, table: &Table) {
        if let Some(PlannedKey { expected: Expected::Predicted(Prediction { rows: Some(rows), .. }), .. }) =
            self.keys.get_mut(key)
        {
            rows.refresh(
                round,
                key,
                applied.load(table, key).and_then(|record| record.value.rows()?.identity()),
                table,
            );
        }
    }

    /// Whether a due key is still due after its pending commands.
    pub(super) fn stays_due(&self, key: &str, now: LogTime) -> bool {
        self.prediction(key).is_none_or(|it| it.value.value().and_then(K::deadline).is_some_and(|due| due <= now))
    }

    /// Returns the size of the key's predicted value, and of its latest writes to rows.
    pub(super) fn predicted_size(&self, key: &str) -> u64 {
        let Some(Prediction { value, rows, .. }) = self.prediction(key) else { return 0 };
        value.value().map_or(0, K::size) + rows.as_ref().map_or(0, |rows| rows.last_bytes())
    }

    /// Returns the inputs for a call, and its late result if there is one. Without a late result, the key is busy from
    /// now on. Returns `None` if the call must wait.
    pub(super) fn begin<V: Value>(
        &mut self,
        round: &Round<'_, V>,
        call: Call<'_>,
        applied: Option<Arc<Record<K>>>,
        table: &Table,
    ) -> Option<(Inputs<K>, Option<Decided<K>>)> {
        let planned = self.keys.get(call.key);
        let expected = planned.map_or(&Expected::Applied, |planned| &planned.expected);
        // Postpone a duplicate of a pending command. Once the original has been applied, the duplicate gets the same
        // reply.
        let is_duplicate = call.id != TIMEOUT_ID && planned.is_some_and(|planned| planned.id == call.id);
        if is_duplicate && matches!(expected, Expected::Predicted(_)) {
            return None;
        }
        let (is_overdue, late) = match self.calls.claim(call, K::decision_limit(&round.context())) {
            Claim::Busy => return None,
            Claim::Overdue => (true, None),
            Claim::Late(late, began_in) if self.last_for_all <= began_in => (false, Some(late)),
            // A command for the whole shard may have changed the key since the slow call began. So discard its result.
            Claim::Late(..) | Claim::Free => (false, None),
        };
        let prediction = match expected {
            Expected::Predicted(prediction) => prediction.clone(),
            Expected::Applied => Prediction::applied(call.round, applied, table),
            Expected::Unknown | Expected::Locking => Prediction::applied(call.round, None, table),
        };
        // The writes of a late result fit only the rows that its call has read.
        let rows = prediction.rows.as_deref().and_then(PlannedRows::identity);
        let late = late.filter(|late| !K::RUNS_ON_LEADER || late.version == round.context().written_version());
        let decided = late.filter(|late| late.rows == rows).map(|late| late.decided);
        if decided.is_none() {
            self.calls.start(call);
        }
        let is_locking = matches!(expected, Expected::Locking);
        let is_known = !is_locking && !matches!(expected, Expected::Unknown);
        let is_settled = planned.is_none() && round.is_current() && self.last_for_all <= round.ended();
        let has_history = self.rules.earliest(|| K::group(call.key), LogTime::default()).is_some();
        let index = self.next_version();
        Some((Inputs { prediction, is_known, is_settled, is_locking, is_overdue, has_history, index }, decided))
    }

    /// Records a decision, and frees its key.
    pub(super) fn record(&mut self, call: Call<'_>, inputs: Inputs<K>, decided: Decided<K>) -> Planned<K> {
        let (key, mut prediction) = (self.calls.finish(call.key), inputs.prediction);
        let (planned, expected) = match decided {
            Decided::Later => return Planned::Later,
            Decided::Elsewhere(reason) => return Planned::Elsewhere(reason),
            _ if inputs.is_locking => return Planned::Later,
            Decided::Neutral if inputs.is_known => (Planned::Unchanged, Expected::Predicted(prediction)),
            Decided::Neutral | Decided::Unchanged => (Planned::Unchanged, Expected::Unknown),
            Decided::TooEarly => return Planned::TooEarly,
            Decided::Command { command, next } => (Planned::Command(command), self.predict(&key, prediction, next)),
            Decided::WithSteps { command, next, steps } => {
                (Planned::WithSteps(command, steps, Box::new(self.save(&key))), self.predict(&key, prediction, next))
            }
            Decided::Result(mut result, next) => {
                result.version = self.next_version();
                if !matches!(next, Next::Keep) {
                    prediction.version = matches!(next, Next::Set(_)).then_some(result.version);
                }
                (Planned::Result(result), self.predict(&key, prediction, next))
            }
        };
        self.keys.insert(key, PlannedKey { last: call.round, id: call.id, expected });
        planned
    }

    fn next_version(&mut self) -> u64 {
        self.last_version += 1;
        self.last_version
    }

    fn predict(&mut self, key: &str, mut prediction: Prediction<K>, next: Next<K>) -> Expected<K> {
        match next {
            Next::Keep => {}
            Next::Remove => (prediction.value, prediction.rows) = (BaseValue::Nothing, None),
            Next::Set(mut value) => {
                // Drop the previous prediction first, so that the table is not shared while it changes.
                if prediction.rows.is_some() {
                    self.keys.remove(key);
                }
                prediction.rows = PlannedRows::followed_by(prediction.rows, key, value.rows_mut());
                prediction.value = BaseValue::Predicted(Arc::new(value));
            }
        }
        Expected::Predicted(prediction)
    }

    fn prediction(&self, key: &str) -> Option<&Prediction<K>> {
        let Expected::Predicted(prediction) = &self.keys.get(key)?.expected else { return None };
        Some(prediction)
    }
}
