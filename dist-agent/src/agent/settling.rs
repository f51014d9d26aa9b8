//! The commands that change an agent's *outbox* without running a handler. The outbox holds the agent's *effects*
//! (outgoing messages) and its *dead letters* (effects that have failed permanently). The outbox is part of the agent's
//! *cell*, the record that also holds the state. The commands remove finished effects, send dead letters again, or drop
//! dead letters. They also *claim* effects. A claim records that a node is passing the effect to a *sink* (an external
//! system).

use raft_kv::{Next, Outcome};
use rafted_value::Context;

use super::message::{AgentCell, AgentReply, Claim, ClaimRequest, Extras, Outgoing, Refusal};
use super::outbox::{EffectId, Outbox, OutboxEpoch};
use super::results::refuse;

/// Removes the effects in `done`, and turns the effects in `dead` into dead letters.
pub(super) fn settle(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    epoch: OutboxEpoch,
    done: &[u64],
    dead: Vec<(u64, String)>,
) -> Outcome<AgentCell, AgentReply> {
    let outbox = current.and_then(|cell| Some((cell, cell.outbox.as_deref()?)));
    let Some((cell, before)) = outbox.filter(|(_, outbox)| outbox.epoch == epoch) else {
        return Outcome::keep(AgentReply::Settled { all: true });
    };
    let outbox = before.settled(context, done, dead);
    let reply = AgentReply::Settled { all: outbox.as_ref().is_none_or(|outbox| outbox.waiting.is_empty()) };
    store(context, with_outbox(cell, outbox), reply)
}

/// Runs a sink's *answer*: the command that the sink returns to the agent after handling an effect. Removes that effect
/// in the same step. So the answer runs at most once, even if the sink is called several times. `run` gets the agent's
/// cell after the effect has been removed.
pub(super) fn answer(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    (effect, incarnation): (EffectId, u64),
    run: impl FnOnce(Option<&AgentCell>) -> Outcome<AgentCell, AgentReply>,
) -> Outcome<AgentCell, AgentReply> {
    let Some((cell, outbox)) = current.and_then(|cell| Some((cell, cell.outbox.as_deref()?))) else {
        return refuse(Refusal::TooLate);
    };
    if !outbox.waits(effect) {
        return refuse(Refusal::TooLate);
    }
    let settled = with_outbox(cell, outbox.settled(context, &[effect.serial], Vec::new()));
    // The agent's quota (tenant) was deleted and created again. The answer must not create an agent in the new quota.
    if cell.activation.incarnation < incarnation {
        return store(context, settled, AgentReply::Refused(Refusal::TooLate));
    }
    match run(Some(&settled)) {
        Outcome { next: Next::Keep, reply: reply @ AgentReply::Ran { .. }, .. } => store(context, settled, reply),
        outcome => outcome,
    }
}

/// Takes or releases the claim on an effect.
pub(super) fn claim(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    ClaimRequest { effect, process, millis, replaces }: ClaimRequest,
) -> Outcome<AgentCell, AgentReply> {
    let now = context.log_time().as_millis();
    let is_free = |cell: &&AgentCell| {
        let held = cell.claims().iter().find(|claim| claim.effect == effect && claim.until > now);
        held.is_none_or(|held| held.process == process || Some(&held.process) == replaces.as_ref())
    };
    let waits = |cell: &&AgentCell| cell.outbox.as_ref().is_some_and(|outbox| outbox.waits(effect));
    let Some(cell) = current.filter(waits).filter(is_free) else { return Outcome::keep(AgentReply::Claimed(false)) };
    let others = cell.claims().iter().filter(|claim| claim.effect != effect).cloned();
    let new = (millis > 0).then(|| Claim { effect, process, until: now.saturating_add(millis) });
    let extras = Extras::new(cell.feed().cloned(), others.chain(new).collect());
    Outcome::set(AgentCell { extras, ..cell.clone() }, AgentReply::Claimed(true))
}

/// Turns dead letters into waiting effects again if `send` is `true`. Otherwise, drops the dead letters.
pub(super) fn dead_letters(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    incarnation: u64,
    send: bool,
) -> Outcome<AgentCell, AgentReply> {
    if current.is_some_and(|cell| cell.activation.incarnation > incarnation) {
        return refuse(Refusal::OldIncarnation);
    }
    let known = current.filter(|cell| cell.activation.incarnation == incarnation);
    let outbox = known.and_then(|cell| Some((cell, cell.outbox.as_deref()?)));
    let Some((cell, before)) = outbox.filter(|(_, outbox)| !outbox.dead.is_empty()) else {
        return Outcome::keep(AgentReply::DeadLetters { removed: 0, left: 0 });
    };
    let outbox = if send { before.with_letters_sent(context) } else { before.without_letters() };
    let left = outbox.as_ref().map_or(0, |outbox| outbox.dead.len());
    let reply = AgentReply::DeadLetters { removed: (before.dead.len() - left) as u64, left: left as u64 };
    store(context, with_outbox(cell, outbox), reply)
}

/// Copies the cell, and replaces the copy's outbox with `outbox`. The copy keeps only the claims on effects that are
/// still waiting.
fn with_outbox(cell: &AgentCell, outbox: Option<Box<Outbox>>) -> AgentCell {
    let waits = |claim: &&Claim| outbox.as_ref().is_some_and(|outbox| outbox.waits(claim.effect));
    let extras = Extras::new(cell.feed().cloned(), cell.claims().iter().filter(waits).cloned().collect());
    AgentCell { outbox, extras, state: cell.state.clone(), ..*cell }
}

/// Stores a cell. If the agent has ended, and the cell has nothing left to keep, deletes the cell instead.
pub(super) fn store<R>(context: &Context<'_>, cell: AgentCell, reply: R) -> Outcome<AgentCell, R> {
    match cell.state {
        Some(_) => Outcome::set(cell, reply),
        None => cell.end_agent(context, Outgoing::of(&cell), reply),
    }
}

#[cfg(test)]
mod tests;
