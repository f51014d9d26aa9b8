//! Runs an agent's timeout when it is due. A timeout that fails is retried after `TIMEOUT_RETRY_AFTER`.
//!
//! Normally, only the leader runs the handler, and all replicas store the leader's result, called the *decision*.
//! During some upgrades, each replica runs the handler instead (see `decision.rs`). In both cases, the result goes into
//! the agent's *cell*, the record that holds its state, its timer and its pending effects.

use raft_kv::Outcome;
use rafted_value::Context;

use super::registry::local;
use super::results::{find_module, is_in_use_everywhere, report_on_replica, take_outgoing, unknown_module, unreadable};
use crate::agent::module::Inputs;
use crate::rules::Rules;
use crate::state_machine::history::erasing;
use crate::stored::effects::outbox::check_size;
use crate::stored::message::{AgentCell, AgentReply, DecidedTimeout, Outgoing, Refusal, refuse};
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::state::HandlerError;
use crate::stored::timers::{Moment, Schedule};

/// Runs the handler of a due timeout on this replica.
pub(super) fn run(context: &Context<'_>, cell: &AgentCell, key: &str, moment: Moment) -> Outcome<AgentCell, ()> {
    let (Some((id, module)), Some(state)) = (find_module(context, key), cell.stored()) else {
        unknown_module(context, key);
        return with_schedule(cell, Schedule::Idle);
    };
    if cell.rows.stamp() != 0 || module.runner_gate().is_some() {
        return retry_later(context, cell, key, moment, "only the leader may run named timers");
    }
    let handled = module
        .code_for(state.version)
        .timeout(Inputs::without_rows(&id, moment, context), state)
        .and_then(|outcome| outcome.check_format(context));
    report_on_replica(context, &id, &handled);
    let handled = match handled {
        Err(HandlerError::Outdated(reason)) if is_in_use_everywhere(context, &id, module) => {
            return retry_later(context, cell, key, moment, &unreadable(&id, &reason));
        }
        Err(HandlerError::Unable(reason) | HandlerError::Outdated(reason)) => {
            context.cannot_run(format!("agent {id}: {reason}"));
            return with_schedule(cell, Schedule::Idle);
        }
        handled => handled,
    };
    if handled.as_ref().is_ok_and(|handled| handled.is_newer) {
        context.keep_log();
    }
    finish(context, cell, key, moment, handled, 0)
}

/// Applies the leader's decision for a timeout. Refuses the decision if the timeout is no longer due, or if the agent's
/// state has changed since the leader ran the handler.
pub(super) fn run_decided(
    context: &Context<'_>,
    cell: &AgentCell,
    key: &str,
    DecidedTimeout { decision, due }: DecidedTimeout,
) -> Outcome<AgentCell, AgentReply> {
    if cell.schedule != (Schedule::Timeout { due }) || !decision.on.is_of(Some(cell), context) {
        return refuse(Refusal::TooLate);
    }
    let name = decision.name;
    match decision.into_outcome(Some(cell)) {
        Ok(handled) => {
            let Outcome { next, load, ran, reply: () } =
                finish(context, cell, key, cell.moment(context), handled, name);
            Outcome { next, load, ran, reply: AgentReply::Ran { reply: Vec::new(), activated: false } }
        }
        Err(reason) => {
            context.cannot_run(format!("agent {key}: {reason}"));
            refuse(Refusal::TooLate)
        }
    }
}

/// Stores the handler's result, or handles its failure. `name` is the random id of the next state (`AgentCell::name`).
fn finish(
    context: &Context<'_>,
    cell: &AgentCell,
    key: &str,
    moment: Moment,
    handled: Result<HandlerOutcome, HandlerError>,
    name: u64,
) -> Outcome<AgentCell, ()> {
    let stored =
        handled.map_err(|error| error.to_string()).and_then(|handled| store(context, cell, moment, handled, name));
    match stored {
        Ok(outcome) => {
            if let Some(local) = local(context) {
                local.failed_timeouts.ran(key);
            }
            outcome
        }
        Err(reason) if Rules::of(context).retries_timeouts => retry_later(context, cell, key, moment, &reason),
        // The first two releases of dist-agent drop a failed timeout instead of retrying it. While the cluster can
        // still be rolled back to one of them, drop the timeout here, too. Replicas would diverge if only some of them
        // retried the timeout.
        Err(reason) => {
            tracing::error!(id = key, reason, "timeout dropped: it could not run, and the upgrade is not released yet");
            with_schedule(cell, Schedule::Idle)
        }
    }
}

/// Applies the handler's result to the agent's cell. Returns an error if the agent would have too many pending effects.
pub(super) fn store(
    context: &Context<'_>,
    cell: &AgentCell,
    moment: Moment,
    handled: HandlerOutcome,
    name: u64,
) -> Result<Outcome<AgentCell, ()>, String> {
    let forgets = handled.forgets() && handled.next != StateChange::Erase;
    let mut outcome = change(context, cell, moment, handled, name)?;
    if forgets {
        erasing::mark_forgetting(&mut outcome.next, Some(cell), cell.activation.incarnation);
    }
    Ok(outcome)
}

fn change(
    context: &Context<'_>,
    cell: &AgentCell,
    moment: Moment,
    mut handled: HandlerOutcome,
    name: u64,
) -> Result<Outcome<AgentCell, ()>, String> {
    check_size(context, &handled.effects)?;
    let outgoing =
        take_outgoing(context, Some(cell), &mut handled, None).map_err(|_| HandlerError::OutboxFull.to_string())?;
    let schedule = Schedule::after_timeout(handled.on_tick, moment.tick());
    let (name, rows) = cell.name_and_rows(&mut handled, name);
    let (version, state, form) = match handled.next {
        StateChange::Keep | StateChange::Refuse => (cell.version, cell.state.clone(), cell.form),
        StateChange::Set(state) | StateChange::SetAndRefuse(state) => (handled.version, Some(state), handled.form),
        StateChange::Remove => return Ok(cell.end_agent(context, outgoing, ())),
        StateChange::Erase => {
            erasing::check_letters(Some(cell))?;
            let mut ended = cell.end_agent(context, outgoing, ());
            erasing::mark(&mut ended.next, cell.activation.incarnation);
            return Ok(ended);
        }
    };
    let (activation, tick_millis, Outgoing { outbox, extras }) = (cell.activation, cell.tick_millis, outgoing);
    Ok(Outcome::set(
        AgentCell { activation, version, tick_millis, schedule, state, outbox, name, form, extras, rows },
        (),
    ))
}

fn retry_later(
    context: &Context<'_>,
    cell: &AgentCell,
    key: &str,
    moment: Moment,
    reason: &str,
) -> Outcome<AgentCell, ()> {
    tracing::warn!(id = key, reason, "timeout could not run; will retry");
    if let Some(local) = local(context) {
        local.failed_timeouts.failed(key, moment.log_time(), reason.to_owned());
    }
    with_schedule(cell, cell.retried(moment))
}

pub(super) fn with_schedule(cell: &AgentCell, schedule: Schedule) -> Outcome<AgentCell, ()> {
    Outcome::set(AgentCell { schedule, ..cell.clone() }, ())
}
