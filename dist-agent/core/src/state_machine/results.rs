//! Applies the result of a handler to the agent's cell, which holds the agent's state, timer and pending effects.
//!
//! The result comes either from a handler that ran on this replica, or from a *decision*: the logged result of a
//! handler that ran on the leader (`decision.rs`). A state's *name* is the random number that identifies the state, or
//! 0 if the state is unnamed. A *quota* is a tenant with a limited number of *slots*, one for each agent. A *module* is
//! an agent type.

use raft_kv::{Outcome, Rows};
use rafted_value::Context;

use super::registry::{Registry, local};
use crate::agent::effects::UNVERSIONED;
use crate::agent::module::Module;
use crate::id::AgentId;
use crate::rules::Rules;
use crate::state_machine::history::erasing;
use crate::stored::effects::EffectKind;
use crate::stored::effects::outbox::{MAX_EFFECTS, MAX_EFFECTS_FOR_FOLLOW_UPS, Outbox, OutboxFull, check_size};
use crate::stored::effects::timer_runs::take_withdrawals;
use crate::stored::listeners::feed::Feed;
use crate::stored::message::{
    Activation, AgentCell, AgentReply, Decision, Extras, Origin, Outgoing, Refusal, StateName, UserCommand, refuse,
};
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::patch;
use crate::stored::state::HandlerError;
use crate::stored::timers::{Moment, Schedule};

impl StateName {
    /// Whether this name matches the agent's current state.
    pub(crate) fn is_of(self, cell: Option<&AgentCell>, context: &Context<'_>) -> bool {
        let name = cell.filter(|cell| cell.state.is_some()).map(|cell| cell.name);
        match self {
            Self::Absent => name.is_none(),
            Self::Named(expected) => name == Some(expected),
            Self::Unnamed { term } => name == Some(0) && term == context.term(),
            Self::Any => true,
        }
    }
}

impl Decision {
    /// Returns the handler's result. If the decision contains the next state as a patch, applies the patch to the
    /// current state. The outer `Result` is an error if the patch cannot be applied, which means that this replica's
    /// state differs from the leader's.
    pub(crate) fn into_outcome(self, cell: Option<&AgentCell>) -> Result<Result<HandlerOutcome, HandlerError>, String> {
        let Self { is_patch, mut outcome, .. } = self;
        if let Ok(HandlerOutcome { next: StateChange::Set(next), .. }) = &mut outcome
            && is_patch
        {
            let old = cell.and_then(AgentCell::stored).map_or(&[][..], |state| state.bytes);
            *next = patch::apply(old, next, patch::MAX_PATCHED_BYTES)
                .ok_or("its state differs from the leader's: remove this replica's data, so that it is copied again")?;
        }
        Ok(outcome)
    }
}

/// Applies the leader's decision for a command, if the agent still has the state that the handler saw. Otherwise,
/// requests that the leader run the handler again.
pub(crate) fn run_decided(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    key: &str,
    command: &UserCommand,
    decision: Decision,
) -> Outcome<AgentCell, AgentReply> {
    if let Some(refusal) = find_refusal(context, current, command) {
        return refuse(refusal);
    }
    let known = current.filter(|cell| cell.activation.incarnation == command.incarnation);
    if !decision.on.is_of(known, context) {
        context.decide_again();
        return Outcome::refuse(AgentReply::Failed("it was decided on another state".to_owned()));
    }
    let name = decision.name;
    match decision.into_outcome(known) {
        Ok(outcome) => run_handled(context, known, key, command, outcome, name),
        Err(reason) => {
            context.cannot_run(format!("agent {key}: {reason}"));
            Outcome::refuse(AgentReply::Failed(reason))
        }
    }
}

/// Refuses a command that is too late, meets a rewind, or has a lower *incarnation* than the agent.
/// An incarnation is a number that increases when a quota is deleted and created again. Commands and agents both carry
/// the incarnation of their quota.
pub(crate) fn find_refusal(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    command: &UserCommand,
) -> Option<Refusal> {
    if current.is_some_and(|cell| cell.activation.incarnation > command.incarnation) {
        return Some(Refusal::OldIncarnation);
    }
    if current.and_then(AgentCell::rewinding).is_some() {
        return Some(Refusal::Rewinding);
    }
    let log_time = context.log_time().as_millis();
    if command.origin.is_some_and(|origin| log_time > origin.use_by) {
        return Some(Refusal::TooLate);
    }
    // In a long queue, the handlers of all new agents would otherwise run in vain, and so keep the queue long.
    let is_expired = current.is_none() && command.grant.is_some_and(|grant| log_time > grant.use_by);
    (is_expired && Rules::of(context).checks_slots_early).then_some(Refusal::SlotExpired { log_time })
}

/// Stores the outcome of a handler. The next state gets the name `name`.
pub(crate) fn run_handled(
    context: &Context<'_>,
    known: Option<&AgentCell>,
    key: &str,
    command: &UserCommand,
    outcome: Result<HandlerOutcome, HandlerError>,
    name: u64,
) -> Outcome<AgentCell, AgentReply> {
    let is_lossless = Rules::of(context).is_lossless;
    let is_effect = is_lossless && command.origin.is_some_and(|origin| origin.hops > 0);
    let erases = outcome.as_ref().is_ok_and(|handled| handled.next == StateChange::Erase);
    let outcome = erasing::check_letters(known.filter(|_| erases)).map_err(HandlerError::Malformed).and(outcome);
    // The effect becomes a dead letter, so a delayed copy must not run later.
    let malformed = |reason| Outcome { ran: is_effect, ..refuse(Refusal::Malformed(reason)) };
    let mut handled = match outcome {
        Ok(handled) => handled,
        Err(HandlerError::OutboxFull) => return refuse(Refusal::TooManyEffects),
        Err(HandlerError::WouldGrow) => return refuse(Refusal::WouldGrow),
        Err(error @ (HandlerError::NotFound | HandlerError::Exists)) => {
            let refusal = if error == HandlerError::Exists { Refusal::Exists } else { Refusal::NotFound };
            return Outcome { ran: command.origin.is_some(), ..refuse(refusal) };
        }
        Err(HandlerError::Malformed(reason)) => return malformed(reason),
        Err(error @ HandlerError::TooEarly(_)) => return malformed(error.to_string()),
        Err(error @ HandlerError::MissingMethod(_)) => return Outcome::keep(AgentReply::Failed(error.to_string())),
        Err(HandlerError::Failed(reason) | HandlerError::OtherFormat(reason) | HandlerError::Unable(reason)) => {
            return Outcome::keep(AgentReply::Failed(reason));
        }
        Err(HandlerError::Outdated(reason)) => {
            let reason = AgentId::from_stored(key).map_or(reason.clone(), |id| unreadable(&id, &reason));
            return Outcome::keep(AgentReply::Failed(reason));
        }
    };
    let declined =
        (handled.is_refusal() && (is_effect || Rules::of(context).marks_refusals)).then(|| handled.reply.clone());
    // If a refusal is not remembered, a retry runs the handler again. In two cases it must be remembered, so the
    // refusal is treated as `Keep`.
    //
    // The first case is a command with an `origin`: an effect, or a command whose key keeps refusals. Its sender takes
    // a refusal as final, so a delayed copy must not run later.
    //
    // The second case is a log entry in an older format. Another replica may apply that entry with an earlier release
    // of dist-agent, which remembers the key of every command. This replica must do the same.
    if handled.next == StateChange::Refuse {
        if command.origin.is_none() && Rules::of(context).reruns_refusals {
            let unmarked = AgentReply::Ran { reply: handled.reply, activated: false };
            return Outcome::refuse(declined.map_or(unmarked, AgentReply::Declined));
        }
        handled.next = StateChange::Keep;
    }
    if let Some(reason) = handled.too_large(context, known.and_then(AgentCell::stored)) {
        return Outcome::keep(AgentReply::Failed(reason));
    }
    if is_lossless && let Err(reason) = check_size(context, &handled.effects) {
        return Outcome::keep(AgentReply::Failed(reason));
    }
    let forgets = handled.forgets();
    let sends = handled.effects.iter().any(|kind| !kind.is_erasure());
    let needs_slot = matches!(handled.next, StateChange::Set(_)) || sends;
    let Ok(outgoing) = take_outgoing(context, known, &mut handled, command.origin) else {
        return refuse(Refusal::TooManyEffects);
    };
    let moment = command.moment(context);
    let ran = command.origin.is_some() || !matches!(handled.next, StateChange::SetAndRefuse(_));
    let mut outcome = match known.filter(|cell| !needs_slot || cell.takes_slot()) {
        Some(cell) => Outcome { ran, ..change(context, cell, (handled, outgoing), command, moment, name) },
        None => activate(context, (handled, outgoing), command, moment, name),
    };
    if erases && outcome.ran {
        erasing::mark(&mut outcome.next, command.incarnation);
    } else if forgets && outcome.ran {
        erasing::mark_forgetting(&mut outcome.next, known, command.incarnation);
    }
    // A caller must learn that its command has used a slot.
    let is_marked =
        matches!(outcome.reply, AgentReply::Ran { activated, .. } if is_effect || !activated || context.is_trial());
    if let Some(reply) = declined.filter(|_| is_marked) {
        outcome.reply = AgentReply::Declined(reply);
    }
    outcome
}

/// Fails a handler whose `call_app` has an unknown method or argument. After the commit, the call could only become a
/// dead letter, because an `or_else` needs a failure that the target has committed.
pub(crate) fn check_app_calls(context: &Context<'_>, outcome: &HandlerOutcome) -> Result<(), HandlerError> {
    for effect in &outcome.effects {
        if let Some((UNVERSIONED, json)) = effect.command()
            && let Ok(id) = AgentId::from_stored(&effect.target())
            && let Some(module) = context.environment::<Registry>().and_then(|registry| registry.module(id.module()))
            && let Err(error) = module.versioned_command(json)
        {
            return Err(HandlerError::Failed(format!("its call to {id} is invalid: {error}")));
        }
    }
    Ok(())
}

/// Unless the agent `may_grow`, replaces an outcome that adds data with an error.
pub(crate) fn check_growth(
    module: &dyn Module,
    may_grow: bool,
    cell: Option<&AgentCell>,
    outcome: Result<HandlerOutcome, HandlerError>,
) -> Result<HandlerOutcome, HandlerError> {
    let grows = |handled: &HandlerOutcome| {
        let before = cell.and_then(AgentCell::stored).map(|state| module.counted_bytes(state.bytes));
        let is_larger = matches!(&handled.next, StateChange::Set(next) if Some(module.counted_bytes(next)) > before);
        let has_more_rows =
            handled.rows.as_ref().zip(cell).is_some_and(|(rows, cell)| rows.growth_bytes(&cell.rows) > 0);
        let sends = handled.effects.iter().any(|kind| !kind.is_withdrawal() && !kind.is_erasure());
        is_larger || has_more_rows || sends || handled.told.is_some()
    };
    if !may_grow && outcome.as_ref().is_ok_and(grows) { Err(HandlerError::WouldGrow) } else { outcome }
}

/// Copies the agent's *outbox* (its pending effects) and the cell's part of its *feed* (its recent messages to
/// listeners). Moves the handler's effects and messages into the copies, and returns the copies.
pub(crate) fn take_outgoing(
    context: &Context<'_>,
    cell: Option<&AgentCell>,
    handled: &mut HandlerOutcome,
    origin: Option<Origin>,
) -> Result<Outgoing, OutboxFull> {
    let (mut effects, before) = (std::mem::take(&mut handled.effects), cell.and_then(|cell| cell.outbox.as_deref()));
    let is_erased = effects.contains(&EffectKind::Erased);
    effects.retain(|kind| !kind.is_erasure());
    let withdrawn = take_withdrawals(&mut effects, before);
    let (most, hops) =
        origin.map_or((MAX_EFFECTS, 1), |origin| (MAX_EFFECTS_FOR_FOLLOW_UPS, origin.hops.saturating_add(1)));
    let mut outbox = Outbox::with_up_to(most, before, context, effects, hops)?;
    outbox.iter_mut().filter(|_| is_erased).for_each(|outbox| outbox.mark_erased());
    let mut claims = cell.map_or(&[][..], AgentCell::claims).to_vec();
    if !withdrawn.is_empty() {
        outbox = outbox.and_then(|outbox| outbox.settled(context, &withdrawn, Vec::new()).0);
        claims.retain(|claim| !withdrawn.contains(&claim.effect.serial));
    }
    // Only the new format of cells has a feed. So if the log entry has an older format, the handler's messages are
    // normally dropped. No listener misses them, because listening is refused until the shard has switched to the new
    // format.
    //
    // But a command that was in flight during the switch can still have an older format, and listeners may exist by
    // now. So if the agent already has a feed, keep the messages.
    let can_store = |_: &_| Rules::of(context).keeps_messages || cell.and_then(AgentCell::feed).is_some();
    let Some(told) = handled.told.take().filter(can_store) else {
        let extras = match withdrawn.is_empty() {
            true => cell.and_then(|cell| cell.extras.clone()),
            false => Extras::new(cell.and_then(AgentCell::feed).cloned(), claims),
        };
        return Ok(Outgoing { outbox, extras });
    };
    let feed = cell.and_then(AgentCell::feed).cloned().unwrap_or_else(|| Feed::new(context).into()).with(context, told);
    Ok(Outgoing { outbox, extras: Extras::new(Some(feed), claims) })
}

fn change(
    context: &Context<'_>,
    cell: &AgentCell,
    (mut handled, outgoing): (HandlerOutcome, Outgoing),
    command: &UserCommand,
    moment: Moment,
    name: u64,
) -> Outcome<AgentCell, AgentReply> {
    let (name, rows) = cell.name_and_rows(&mut handled, name);
    let reply = AgentReply::Ran { reply: handled.reply, activated: false };
    let tick_millis = command.tick_millis;
    // The timer of an ended agent only deletes its cell. If the agent is created again, it must not inherit that timer.
    let before = if cell.state.is_some() { cell.schedule } else { Schedule::Idle };
    let counted = before.rescaled(cell.tick_interval(), moment.tick_interval);
    let schedule = counted.after_command(handled.on_tick, moment.tick());
    let (version, state, form) = match handled.next {
        StateChange::Refuse => return Outcome::keep(reply),
        StateChange::Keep if schedule == before && outgoing.is_of(cell) && rows == cell.rows => {
            return Outcome::keep(reply);
        }
        StateChange::Keep if cell.state.is_none() => return cell.end_agent(context, outgoing, reply),
        StateChange::Keep => (cell.version, cell.state.clone(), cell.form),
        StateChange::Set(state) | StateChange::SetAndRefuse(state) => (handled.version, Some(state), handled.form),
        StateChange::Remove | StateChange::Erase => return cell.end_agent(context, outgoing, reply),
    };
    let (activation, Outgoing { outbox, extras }) = (cell.activation, outgoing);
    Outcome::set(
        AgentCell { activation, version, tick_millis, schedule, state, outbox, name, form, extras, rows },
        reply,
    )
}

fn activate(
    context: &Context<'_>,
    (handled, outgoing): (HandlerOutcome, Outgoing),
    command: &UserCommand,
    moment: Moment,
    name: u64,
) -> Outcome<AgentCell, AgentReply> {
    let (state, schedule) = match handled.next {
        StateChange::Set(state) | StateChange::SetAndRefuse(state) => {
            (Some(state), Some(Schedule::Idle.after_command(handled.on_tick, moment.tick())))
        }
        StateChange::Keep | StateChange::Remove | StateChange::Erase | StateChange::Refuse => {
            (None, outgoing.schedule_after_end(context, moment))
        }
    };
    let Some(schedule) = schedule else {
        return Outcome::keep(AgentReply::Ran { reply: handled.reply, activated: false });
    };
    // A new cell needs a slot in its quota. This is true even if the handler has set no state, and the cell only stores
    // effects and messages.
    let Some(grant) = &command.grant else { return refuse(Refusal::NeedsSlot) };
    let log_time = moment.log_time().as_millis();
    if log_time > grant.use_by {
        return refuse(Refusal::SlotExpired { log_time });
    }
    let cell = AgentCell {
        activation: Activation { incarnation: command.incarnation, reservation: grant.reservation },
        version: handled.version,
        tick_millis: command.tick_millis,
        schedule,
        state,
        outbox: outgoing.outbox,
        name,
        form: handled.form,
        extras: outgoing.extras,
        rows: handled.rows.map(|changes| Rows::default().with(*changes)).unwrap_or_default(),
    };
    Outcome::set(cell, AgentReply::Ran { reply: handled.reply, activated: true })
}

/// Normally only the leader runs a handler, but during some upgrades every replica does. This function records such a
/// run on this node. Operators see these runs in a metric, in the node's log and in `ctl upgrade status`.
pub(crate) fn report_on_replica(context: &Context<'_>, id: &AgentId, result: &Result<HandlerOutcome, HandlerError>) {
    let module = id.module();
    metrics::counter!("dist_agent_handlers_on_replicas_total", "module" => module.to_owned()).increment(1);
    if local(context).is_some_and(|local| local.on_replicas.record(module, context.log_time())) {
        tracing::warn!(
            module,
            "every replica runs handlers of this module, so they must be deterministic until the upgrade is complete: \
             see `ctl upgrade status`"
        );
    }
    if let Err(HandlerError::OtherFormat(_)) = result {
        report_other_format(context, id);
    }
}

/// Records that a state of the agent's module has an unexpected format, so that this node's health report lists the
/// module.
pub(crate) fn report_other_format(context: &Context<'_>, id: &AgentId) {
    if let Some(local) = local(context) {
        local.other_forms.record(id.module(), context.log_time());
    }
}

/// Records that a newer program has written a state of the agent's module, so that this node's health report lists the
/// module.
pub(crate) fn report_newer_state(context: &Context<'_>, id: &AgentId) {
    if let Some(local) = local(context) {
        local.newer_states.record(id.module(), context.log_time());
    }
}

/// Whether every node runs the same version of the module as this node, or a newer version. In that case, a state that
/// is too old for this replica is also too old for all other replicas.
pub(crate) fn is_in_use_everywhere(context: &Context<'_>, id: &AgentId, module: &dyn Module) -> bool {
    local(context).and_then(|it| it.in_use(id.module())).is_some_and(|in_use| in_use.version >= module.version())
}

/// Returns the error message for an agent whose state has a version that this program no longer reads.
pub(crate) fn unreadable(id: &AgentId, reason: &str) -> String {
    format!("the state of agent {id} cannot be read: {reason}")
}

/// Stops this replica because it does not know the agent's module. Other replicas may know the module and run the
/// handler, so this replica would diverge if it continued. The exception is a module that was declared as permanently
/// removed (`Registry::retire`): the replica then continues.
pub(crate) fn unknown_module(context: &Context<'_>, key: &str) {
    let module = AgentId::from_stored(key).map(|id| id.module().to_owned()).unwrap_or_default();
    let is_retired = context.environment::<Registry>().is_some_and(|registry| registry.is_retired(&module));
    if !is_retired {
        context.cannot_run(format!(
            "the module {module:?} is not known to this program: run a program that has the module, or retire the \
             module (Registry::retire)"
        ));
    }
}

pub(crate) fn find_module<'a>(context: &Context<'a>, key: &str) -> Option<(AgentId, &'a dyn Module)> {
    let id = AgentId::from_stored(key).ok()?;
    let module = context.environment::<Registry>()?.module(id.module())?;
    Some((id, module))
}
