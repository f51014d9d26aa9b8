//! Runs an agent's handler on the leader of its shard, before the command is appended to the log. The log entry
//! contains the handler's outcome, called a *decision*. So the other replicas do not run the handler, and the handler
//! need not be pure.
//!
//! ```text
//!   UserCommand --> handler, on the leader --> Decision --> each replica: is this the state that the handler saw?
//!                      ^                                            |-- yes --> store the next state, and reply
//!                      '--------------------------------------------'-- no
//! ```
//!
//! **An outcome is stored only if the agent still has the state that the handler saw.** To make this check possible,
//! the leader gives each new state a random id, called its *name*. The name is stored in the agent's *cell*, the record
//! that also holds the state, the timer and the pending effects.
//!
//! A state has no name if it was restored from a backup, or written by an older release of dist-agent. It also has none
//! if each replica computed it by running the handler (see below). Replicas cannot detect that an unnamed state has
//! changed, so two rules replace the check. First, the leader runs a handler on an unnamed state only if no other
//! command for the agent is in flight. Second, the decision is valid only in the leader's current Raft term. The next
//! state gets a name as usual.
//!
//! In two cases, every replica still runs the handler, as in the first two releases of dist-agent:
//! - The replica replays a log entry that has the forms of those releases.
//! - Some node may run an older version of the module (the agent type), and [`Agent::downgrade`] cannot convert the
//!   state to that version. This case applies only to modules that do not use the macro `versions!()`.
//!
//! [`Agent::downgrade`]: crate::Agent::downgrade

mod calls;
mod atomic;
mod full_disks;
mod runners;

use std::time::Duration;

use dist_agent_api::RefusalReason;
use raft_kv::{Basis, Decided, Deciding, Next, Outcome};
use rafted_value::Context;
use rafted_value::error::NotHappened;

use self::runners::Purpose;
use super::local_state::{InUse, running_handlers};
use super::registry::{Registry, local};
use super::results::{find_module, is_in_use_everywhere, report_newer_state, report_other_format};
use super::{converting, due_timeout, firing, indexing, jobs};
use crate::agent::floors::with_floors;
use crate::agent::module::{Inputs, Module, catch_panic};
use crate::agent::versions::FIRST_VERSION;
use crate::error::cause::Cause;
use crate::id::AgentId;
use crate::stored::command::Command;
use crate::stored::conversion::OldBatch;
use crate::stored::effects::outbox::check_size;
use crate::stored::effects::timer_runs::undelivered;
use crate::stored::message::{AgentCell, DecidedTimeout, Decision, StateName};
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::patch;
use crate::stored::state::HandlerError;
use crate::stored::timers::{Moment, Schedule};

/// An upper bound on the bytes that a log entry needs in addition to the state, the reply and the effects.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// The maximum length of an error message in the log, in bytes.
const MAX_REASON_BYTES: usize = 4 << 10;

/// A larger outcome stays out of the log while its effects have no room, because its caller will retry it.
const MAX_REFUSED_BYTES: usize = 4 << 10;

impl StateName {
    /// Returns the name of an agent's state. `is_settled` is `true` if the command being decided is the agent's only
    /// command in flight. Returns `None` if the state has no name and another command is in flight. The other command
    /// could change the state first, and without a name the replicas could not detect the change.
    fn of(cell: Option<&AgentCell>, is_settled: bool, term: u64) -> Option<Self> {
        match cell.filter(|cell| cell.state.is_some()).map(|cell| cell.name) {
            None => Some(Self::Absent),
            Some(0) => is_settled.then_some(Self::Unnamed { term }),
            Some(name) => Some(Self::Named(name)),
        }
    }
}

impl Decision {
    /// Builds the decision for the log from a handler's result. `called` is the caller's encoded command, which counts
    /// towards the size limit of the log entry. `called` is empty if the entry omits the command.
    fn new(
        on: StateName,
        deciding: &Deciding<'_, AgentCell>,
        (cell, called): (Option<&AgentCell>, &[u8]),
        mut handled: Handled,
    ) -> Self {
        let state = cell.and_then(AgentCell::stored);
        // Effects that can never fit stay out of the log. The error itself must be logged: only the replicas can tell
        // whether the handler saw the right state, and whether the command is a retry of one that has run.
        if let Ok(Err(reason)) = handled.as_ref().map(|outcome| check_size(&deciding.context, &outcome.effects)) {
            handled = Err(HandlerError::Failed(reason));
        }
        let mut is_patch = false;
        match (&mut handled, state, on) {
            // Write the whole state to the log even though the handler left it unchanged. The encoding of an unnamed
            // state may differ from replica to replica, and this write gives all replicas the same bytes.
            (Ok(handled), Some(state), StateName::Unnamed { .. }) if handled.next == StateChange::Keep => {
                handled.next = StateChange::Set(state.bytes.to_vec());
                (handled.version, handled.form) = (state.version, state.form);
            }
            (Ok(HandlerOutcome { next: StateChange::Set(next), .. }), Some(state), StateName::Named(_)) => {
                if let Some(patch) = patch::make(state.bytes, next) {
                    (*next, is_patch) = (patch, true);
                }
            }
            _ => {}
        }
        if let Err(HandlerError::Failed(reason)) = &mut handled {
            truncate_reason(reason);
        }
        if let Ok(outcome) = &handled
            && outcome.bytes() + called.len() + MAX_HEAD_BYTES > deciding.max_bytes
        {
            let reason = format!(
                "the agent's next state, reply, rows, effects and messages would have {} bytes together, and at most {} \
                 are allowed",
                outcome.bytes(),
                deciding.max_bytes.saturating_sub(called.len() + MAX_HEAD_BYTES)
            );
            handled = Err(HandlerError::Failed(reason));
        }
        Self { on, name: (deciding.random % jobs::UNTOUCHED).max(1), is_patch, outcome: handled, answers: None }
    }
}

/// Records the failure of a handler on this node.
fn record_failure(context: &Context<'_>, (key, kind): (&str, &'static str), decision: &Decision) {
    use HandlerError::{Failed, OtherFormat, Outdated};
    if let (Err(Failed(reason) | OtherFormat(reason) | Outdated(reason)), Some(local)) =
        (&decision.outcome, local(context))
        && !reason.is_empty()
    {
        local.record_failure(key, kind, reason);
    }
}

/// Truncates an error message to at most [`MAX_REASON_BYTES`].
fn truncate_reason(reason: &mut String) {
    let end = (0..=MAX_REASON_BYTES.min(reason.len())).rev().find(|end| reason.is_char_boundary(*end));
    reason.truncate(end.unwrap_or_default());
}

/// The result of a handler.
type Handled = Result<HandlerOutcome, HandlerError>;

/// The next step for a command that cannot be decided now.
enum Undecided {
    /// Each replica runs the handler.
    Unchanged,
    Later,
    /// The sender tries other replicas until its timeout.
    Elsewhere(Obstacle),
    /// Like `Elsewhere`, but the sender stops trying, because only an operator can end the hold.
    Held(Obstacle),
}

/// The reason why this replica does not run a handler.
pub(super) struct Obstacle {
    cause: Option<Cause>,
    /// The message, or its start if there is a cause.
    text: String,
}

impl Obstacle {
    fn new(cause: Cause, text: String) -> Self {
        Self { cause: Some(cause), text }
    }

    /// Describes an error that another program may not have.
    pub(super) fn of(id: &AgentId, error: &HandlerError) -> Self {
        match error {
            HandlerError::MissingMethod(start) => Self::new(Cause::UPGRADE_PENDING, format!("agent {id}: {start}")),
            other => format!("agent {id}: {other}").into(),
        }
    }

    fn into_message(self) -> String {
        let Some(cause) = self.cause else { return self.text };
        cause.complete(self.text)
    }

    pub(super) fn for_sender(self) -> String {
        let Some(cause) = self.cause else { return self.text };
        cause.for_sender(self.text)
    }
}

impl From<String> for Obstacle {
    fn from(text: String) -> Self {
        Self { cause: None, text }
    }
}

impl Undecided {
    fn into_decided(self) -> Decided<AgentCell> {
        match self {
            Self::Unchanged => Decided::Unchanged,
            Self::Later => Decided::Later,
            Self::Elsewhere(obstacle) => Decided::Elsewhere(obstacle.for_sender()),
            Self::Held(obstacle) => Decided::Elsewhere(format!("{}{}", NotHappened::HELD, obstacle.for_sender())),
        }
    }
}

/// Decides a command: runs its handler, and returns the decision together with the cell that the agent will have if the
/// decision is applied.
pub(super) fn decide(deciding: &Deciding<'_, AgentCell>, key: &str, command: Command) -> Decided<AgentCell> {
    let decided = match command {
        Command::Call(call) if call.decision.is_none() => calls::decide(deciding, key, call),
        Command::Convert(batch) => decide_conversion(deciding, key, &batch),
        // The state stays unchanged, so decisions that are based on it stay valid.
        other if other.keeps_state() => Ok(Decided::Neutral),
        _ => Ok(Decided::Unchanged),
    };
    decided.unwrap_or_else(Undecided::into_decided)
}

fn predicted(context: &Context<'_>, current: Option<&AgentCell>, mut next: Next<AgentCell>) -> Next<AgentCell> {
    if let Next::Set(AgentCell { outbox: Some(outbox), .. }) = &mut next {
        outbox.predict_backlogs(context, current.and_then(|cell| cell.outbox.as_deref()));
    }
    next
}

/// Decides one batch of `ctl convert`.
fn decide_conversion(
    deciding: &Deciding<'_, AgentCell>,
    key: &str,
    batch: &OldBatch,
) -> Result<Decided<AgentCell>, Undecided> {
    let (context, (id, module)) = (&deciding.context, deciding_module(deciding, key)?);
    let Basis::Known { value: cell, is_settled, .. } = deciding.basis else { return Err(Undecided::Later) };
    let decision = if deciding.is_overdue {
        decide_timed_out(deciding, &id)
    } else {
        let on = StateName::of(cell, is_settled, context.term()).ok_or(Undecided::Later)?;
        let code = || converting::convert(context, (&id, module), cell, batch);
        let handled = run_handler(deciding, (&id, module), (on, cell), Purpose::Command, code)?;
        Decision::new(on, deciding, (cell, &[]), handled)
    };
    let next = converting::apply(context, cell, decision.clone()).next;
    Ok(Decided::Command { command: Command::Converted(decision).into(), next })
}

/// Whether an outcome whose effects have no room should be replaced by [`HandlerError::OutboxFull`].
fn is_worth_omitting(decision: &Decision) -> bool {
    decision.outcome.as_ref().is_ok_and(|outcome| outcome.bytes() > MAX_REFUSED_BYTES)
}

/// Decides a timeout that is due: runs its handler, and returns the decision together with the cell that the agent will
/// have if the decision is applied.
pub(super) fn decide_timeout(deciding: &Deciding<'_, AgentCell>, key: &str) -> Decided<AgentCell> {
    let context = &deciding.context;
    let Basis::Known { value: Some(cell), is_settled, .. } = deciding.basis else { return Decided::Later };
    let at = cell.moment(context);
    let due = match cell.schedule {
        // The agent was restored from a backup, and its timer is paused for a limited time (`restoring.rs`). This
        // timeout marks the end of the pause, so no handler runs.
        _ if cell.held_until().is_some() => return Decided::Unchanged,
        _ if cell.rewinding().is_some() => return Decided::Unchanged,
        Schedule::Timeout { due } if due <= at.tick() => due,
        // A deactivation deletes an idle agent without running a handler, so there is nothing to decide.
        Schedule::Deactivate { due, .. } if due <= at.tick() => return Decided::Unchanged,
        _ => return Decided::Later,
    };
    let mut decision = match decide_handler(deciding, cell, is_settled, at, key) {
        Ok(decision) => decision,
        // Record the timeout as failed. It is then retried after a pause, and does not block the timeouts of other
        // agents.
        Err(Undecided::Elsewhere(obstacle)) => {
            Decision::new(StateName::Any, deciding, (None, &[]), Err(HandlerError::Failed(obstacle.into_message())))
        }
        Err(undecided) => return undecided.into_decided(),
    };
    record_failure(context, (key, "timer"), &decision);
    let stored = match decision.clone().into_outcome(Some(cell)) {
        Ok(Ok(handled)) => due_timeout::store(context, cell, at, handled, decision.name),
        Ok(Err(error)) => Err(error.to_string()),
        Err(reason) => Err(reason),
    };
    if stored.is_err() && is_settled && is_worth_omitting(&decision) {
        decision.outcome = Err(HandlerError::OutboxFull);
    }
    let next = match stored {
        Ok(Outcome { next, .. }) => predicted(context, Some(cell), next),
        Err(_) => Next::Set(AgentCell { schedule: cell.retried(at), ..cell.clone() }),
    };
    Decided::Command { command: Command::Timeout(DecidedTimeout { decision, due }).into(), next }
}

fn decide_handler(
    deciding: &Deciding<'_, AgentCell>,
    cell: &AgentCell,
    is_settled: bool,
    at: Moment,
    key: &str,
) -> Result<Decision, Undecided> {
    let context = &deciding.context;
    let (id, module) = deciding_module(deciding, key)?;
    if deciding.is_overdue {
        return Ok(decide_timed_out(deciding, &id));
    }
    let (Some(state), Some(on)) = (cell.stored(), StateName::of(Some(cell), is_settled, context.term())) else {
        return Err(Undecided::Later);
    };
    let inputs = Inputs { id: &id, moment: at, context, rows: Some(&cell.rows) };
    // While an agent is busy, its predicted outbox keeps the effects that are done. The applied one lacks a timer's
    // deliveries only while an earlier timeout is in flight, and that timeout changes the schedule.
    let recent = deciding.applied.filter(|applied| applied.schedule == cell.schedule).unwrap_or(cell);
    let undelivered = undelivered(recent.outbox.as_deref()).collect();
    let due = raft_kv::KeyedValue::deadline(cell).unwrap_or_default();
    let delay = Duration::from_millis(context.log_time().as_millis().saturating_sub(due.as_millis()));
    let handled = run_handler(deciding, (&id, module), (on, Some(cell)), Purpose::Timeout { delay }, || {
        let applied = deciding.applied.unwrap_or(cell).outbox.as_deref();
        firing::timeout(module, inputs, (state, due), (cell.outbox.as_deref(), applied), &undelivered)
    })?;
    if full_disks::delays_timeout(deciding, (key, cell), &handled) {
        return Err(Undecided::Later);
    }
    Ok(Decision::new(on, deciding, (Some(cell), &[]), handled))
}

/// Runs a handler and the index methods. `on` is the name of the state that the handler sees. Returns the
/// handler's result if the leader may write that result to the log. Otherwise, returns an `Undecided` that says what to
/// do with the command instead.
fn run_handler(
    deciding: &Deciding<'_, AgentCell>,
    (id, module): (&AgentId, &dyn Module),
    (on, cell): (StateName, Option<&AgentCell>),
    purpose: Purpose,
    code: impl FnOnce() -> Handled,
) -> Result<Handled, Undecided> {
    let (context, state) = (&deciding.context, cell.and_then(AgentCell::stored));
    // A decision on an unnamed state writes the whole state to the log, even if the handler does not change it.
    if let (StateName::Unnamed { .. }, Some(state)) = (on, state) {
        check_may_log(context, module, state.version, None)?;
    }
    let code = || {
        let mut outcome = code()?;
        // An index method has no context, so it cannot see the length of a tick.
        let moment = Moment::new(context.log_time(), Duration::from_millis(1));
        let inputs = Inputs { id, moment, context, rows: cell.map(|cell| &cell.rows) };
        indexing::add_terms(inputs, state, matches!(on, StateName::Unnamed { .. }), &mut outcome)?;
        Ok(outcome)
    };
    let handled = run_code(deciding, id, module, purpose, code)?.and_then(|outcome| outcome.check_format(context));
    match &handled {
        Ok(outcome) if outcome.is_newer => {
            check_may_log(context, module, outcome.version, outcome.newer_item.as_deref())?
        }
        Err(HandlerError::TooEarly(start)) => {
            return Err(Undecided::Elsewhere(Obstacle::new(Cause::UPGRADE_PENDING, start.clone())));
        }
        Err(HandlerError::OtherFormat(_)) => report_other_format(context, id),
        Err(HandlerError::Outdated(_)) if is_in_use_everywhere(context, id, module) => {}
        Err(error @ (HandlerError::Unable(_) | HandlerError::Outdated(_) | HandlerError::MissingMethod(_))) => {
            if state.is_some_and(|state| state.version > module.version()) {
                report_newer_state(context, id);
            }
            return Err(leave_to_other_replica(deciding, Obstacle::of(id, error)));
        }
        _ => {}
    }
    Ok(handled)
}

/// Checks whether the leader may write a state of `version` to the log. This is always allowed if the whole cluster
/// already uses `version`. Otherwise, the older program could not read the state after a rollback. The result then
/// depends on whether the module uses `versions!()`.
///
/// A module without `versions!()` may have been written for an early release of dist-agent. Those releases guaranteed
/// that the upgrade of a module could always be rolled back. To keep that guarantee, the state is not logged, and each
/// replica runs the handler instead.
///
/// A module with `versions!()` was written for a later release, so its handler need not be deterministic. Replicas that
/// each ran the handler could get different results. So the leader logs the state, even though the older program cannot
/// read it. The exception is a *hold*, which the operator sets to keep a rollback possible. During a hold, the command
/// is refused.
fn check_may_log(
    context: &Context<'_>,
    module: &dyn Module,
    version: u32,
    item: Option<&str>,
) -> Result<(), Undecided> {
    if version <= FIRST_VERSION {
        return Ok(());
    }
    // For a short time, a shard's leader may not yet know which versions the other nodes run, or whether there is a
    // hold. In that case, postpone the decision.
    let in_use = local(context).and_then(|local| local.in_use(module.name()));
    let InUse { version: in_use, is_held, .. } = in_use.ok_or(Undecided::Later)?;
    let held = |start| Err(Undecided::Elsewhere(Obstacle::new(Cause::Held, start)));
    match (version <= in_use, module.knows_versions(), is_held) {
        (true, ..) | (false, true, false) => Ok(()),
        (false, false, _) => Err(Undecided::Unchanged),
        (false, true, true) if module.runner_gate().is_some() => held(format!(
            "the new data{} needs version {version} of module {:?}, because it uses an item with `Since`, or a \
             `Changed` value cannot go back, and upgrades are on hold:",
            item.map(|item| format!(" in `{item}`")).unwrap_or_default(),
            module.name()
        )),
        (false, true, true) => held(format!(
            "the new state needs version {version} of module {:?}, because it has a new field, a `#[changed]` value \
             cannot go back, or Agent::downgrade is missing, and upgrades are on hold:",
            module.name()
        )),
    }
}

/// Runs code of a module, unless too many slow handlers of the module are running, or it finds no runner.
fn run_code(
    deciding: &Deciding<'_, AgentCell>,
    id: &AgentId,
    module: &dyn Module,
    purpose: Purpose,
    code: impl FnOnce() -> Handled,
) -> Result<Handled, Undecided> {
    let floors = local(&deciding.context).and_then(|local| local.retirements.floors());
    // Catch panics here as well, because decoding the state and the command can also call the user's code.
    let run = || with_floors(floors, || catch_panic(id, code)).and_then(|handled| handled);
    if let Some(gate) = module.runner_gate() {
        return runners::run(deciding, (gate, id), purpose, run);
    }
    let running = local(&deciding.context).map(|local| &local.running);
    let _running = match running.map(|running| running.begin(module.name(), deciding.now)) {
        Some(None) => {
            let (cause, start) = (Cause::Refused(RefusalReason::SlowHandlers), running_handlers::refusal(id.module()));
            return Err(leave_to_other_replica(deciding, Obstacle::new(cause, start)));
        }
        begun => begun.flatten(),
    };
    Ok(run())
}

/// Returns the agent's id and module. If this node does not know the module, returns an `Undecided` that says what to
/// do with the command instead.
fn deciding_module<'a>(deciding: &Deciding<'a, AgentCell>, key: &str) -> Result<(AgentId, &'a dyn Module), Undecided> {
    let context = &deciding.context;
    if let Some((id, module)) = find_module(context, key) {
        return Ok((id, module));
    }
    let module = AgentId::from_stored(key).map(|id| id.module().to_owned()).unwrap_or_default();
    match context.environment::<Registry>().is_some_and(|registry| registry.is_retired(&module)) {
        true => Err(Undecided::Unchanged),
        // Another leader would not help, and each transfer delays the shard's other agents.
        false if local(context).and_then(|local| local.in_use(&module)).is_some_and(|in_use| !in_use.is_known) => {
            let reason = format!("no node has the module {module:?}: run a program that has it, or end its agents");
            Err(Undecided::Elsewhere(reason.into()))
        }
        false => Err(leave_to_other_replica(
            deciding,
            format!(
                "the program of this node does not know the module {module:?}: run a program that has the module, or \
                 retire the module (Registry::retire)"
            ),
        )),
    }
}

/// Refuses the command on this node. Also requests a leadership transfer, because another replica may be able to run
/// the handler.
fn leave_to_other_replica(deciding: &Deciding<'_, AgentCell>, obstacle: impl Into<Obstacle>) -> Undecided {
    deciding.hands_over.set(true);
    Undecided::Elsewhere(obstacle.into())
}

/// The decision on a command whose handler has not returned within its time limit.
fn decide_timed_out(deciding: &Deciding<'_, AgentCell>, id: &AgentId) -> Decision {
    let limit = <AgentCell as raft_kv::KeyedValue>::decision_limit(&deciding.context);
    tracing::error!(%id, ?limit, "a handler exceeded its time limit; its thread may stay blocked until a restart");
    let reason = format!("the code of agent {id} has not returned within {limit:?}");
    Decision::new(StateName::Any, deciding, (None, &[]), Err(HandlerError::Failed(reason)))
}

#[cfg(test)]
mod tests;
