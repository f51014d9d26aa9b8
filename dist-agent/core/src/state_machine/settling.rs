//! The commands that change an agent's *outbox* without running a handler. The outbox holds the agent's *effects*
//! (outgoing messages) and its *dead letters* (effects that have failed permanently). The outbox is part of the agent's
//! *cell*, the record that also holds the state. The commands remove finished effects, send dead letters again, or drop
//! dead letters. They also *claim* effects. A claim records that a node is passing the effect to a *sink* (an external
//! system).

use raft_kv::{Next, Outcome};
use rafted_value::Context;

use super::registry::local;
use crate::stored::effects::outbox::{Buried, EffectId, Outbox};
use crate::stored::effects::{VersionedCommand, dead_letter};
use crate::stored::message::{
    AgentCell, AgentReply, Claim, ClaimRequest, Extras, Outgoing, Refusal, Repair, Settlement, refuse,
};

/// Removes the finished effects, and turns the failed ones into dead letters.
pub(crate) fn settle(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    Settlement { epoch, mut done, mut dead, owner_suffixes, kept_ids }: Settlement,
) -> Outcome<AgentCell, AgentReply> {
    // Drop the failed deliveries whose sink has got them, if their agent is erased. The check is part of the command,
    // because an erasure could otherwise come between the two, and the letter would keep the erased data. Settlements
    // without `kept_ids` cannot tell an erasure from an end.
    let is_erased = |serial: &&u64| {
        let outbox = current.and_then(|cell| cell.outbox.as_ref());
        outbox.is_some_and(|outbox| outbox.is_erased(**serial))
    };
    let has_ended = |suffix| current.and_then(AgentCell::stored).is_none_or(|state| !state.bytes.ends_with(suffix));
    let ended = owner_suffixes.iter().filter(|(serial, suffix)| !kept_ids.contains(serial) && has_ended(suffix));
    for serial in kept_ids.iter().filter(is_erased).chain(ended.map(|(serial, _)| serial)) {
        dead.retain(|(failed, _)| failed != serial);
        done.push(*serial);
    }
    // After `Settled`, the sender counts each failed effect as a new letter, which is wrong for a dropped one.
    let reply = |all, buried: Option<Buried>| match buried {
        None if owner_suffixes.is_empty() && kept_ids.is_empty() => AgentReply::Settled { all },
        buried => AgentReply::Buried { all, buried: Box::new(buried.unwrap_or_default()) },
    };
    let outbox = current.and_then(|cell| Some((cell, cell.outbox.as_deref()?)));
    let Some((cell, before)) = outbox.filter(|(_, outbox)| outbox.epoch == epoch) else {
        return Outcome::keep(reply(true, None));
    };
    let buries = !dead.is_empty() && before.is_lossless(context);
    let mut before = before.keeping_ids(&kept_ids);
    if !dead.is_empty() {
        let is_rejected = |serial| dead.iter().any(|(failed, _)| *failed == serial) && !kept_ids.contains(&serial);
        before.to_mut().drop_derived_ids(is_rejected);
    }
    let (outbox, buried) = before.settled(context, &done, dead);
    let all = outbox.as_ref().is_none_or(|outbox| outbox.waiting.is_empty());
    store(context, with_outbox(cell, outbox), reply(all, buries.then_some(buried)))
}

/// Replaces a rejected effect with its `or_else`. Does nothing if the effect no longer waits.
pub(crate) fn or_else(
    context: &Context<'_>,
    (key, current): (&str, Option<&AgentCell>),
    (effect, completed): (EffectId, Option<VersionedCommand>),
) -> Outcome<AgentCell, AgentReply> {
    let reply = AgentReply::Settled { all: false };
    match current.and_then(|cell| Some((cell, cell.outbox.as_ref()?.with_or_else(context, key, effect, completed)?))) {
        Some((cell, outbox)) => store(context, with_outbox(cell, Some(outbox)), reply),
        None => Outcome::keep(reply),
    }
}

/// Runs a sink's *answer*: the command that the sink returns to the agent after handling an effect. Removes that effect
/// in the same step. So the answer runs at most once, even if the sink is called several times. `run` gets the agent's
/// cell after the effect has been removed.
pub(crate) fn answer(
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
    let settled = with_outbox(cell, outbox.settled(context, &[effect.serial], Vec::new()).0);
    // The agent's quota (tenant) was deleted and created again. The answer must not create an agent in the new quota.
    if cell.activation.incarnation < incarnation {
        return store(context, settled, AgentReply::Refused(Refusal::TooLate));
    }
    match run(Some(&settled)) {
        Outcome { next: Next::Keep, reply: reply @ (AgentReply::Ran { .. } | AgentReply::Declined(_)), .. } => {
            store(context, settled, reply)
        }
        outcome => outcome,
    }
}

/// Takes or releases the claim on an effect.
pub(crate) fn claim(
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

/// Applies an operator's change to the effect or letter `id` of the agent `key`. Without an id, sends or drops all
/// letters.
pub(crate) fn repair(
    context: &Context<'_>,
    (key, current): (&str, Option<&AgentCell>),
    incarnation: u64,
    (repair, id): (Repair, Option<&str>),
) -> Outcome<AgentCell, AgentReply> {
    if current.is_some_and(|cell| cell.activation.incarnation > incarnation) {
        return refuse(Refusal::OldIncarnation);
    }
    let repaired = || {
        let cell = current.filter(|cell| cell.activation.incarnation == incarnation)?;
        let before = cell.outbox.as_deref()?;
        let letters = match (repair, id) {
            (Repair::GiveUp | Repair::GiveUpAndKeepId, id) => {
                let (outbox, buried) = before.given_up(context, (key, id?), repair != Repair::GiveUp)?;
                return Some((with_outbox(cell, outbox), AgentReply::Buried { all: false, buried: Box::new(buried) }));
            }
            _ if before.dead.is_empty() => return None,
            (_, Some(id)) => before.dead.iter().position(|letter| letter.id() == id).map(|at| at..at + 1)?,
            (Repair::Send, None) => 0..before.sendable_letters(context),
            (Repair::Drop, None) => 0..before.dead.len(),
        };
        let removed = dead_letter::count(&before.dead[letters.clone()]);
        let left = dead_letter::count(&before.dead) - removed;
        let outbox = before.without_letters(context, letters, repair == Repair::Send);
        Some((with_outbox(cell, outbox), AgentReply::DeadLetters { removed, left }))
    };
    match repaired() {
        Some((cell, reply)) => store(context, cell, reply),
        None => Outcome::keep(AgentReply::DeadLetters { removed: 0, left: 0 }),
    }
}

/// Deletes the cell of an ended agent, whose time has run out. An earlier release may have set that time for dead
/// letters that must now be kept.
pub(crate) fn expire(context: &Context<'_>, key: &str, cell: &AgentCell) -> Outcome<AgentCell, ()> {
    match (cell.outbox.as_deref(), local(context)) {
        (Some(outbox), _) if outbox.is_lossless(context) && outbox.must_stay(context) => {
            return store(context, cell.clone(), ());
        }
        (Some(outbox), Some(local)) if outbox.has_only_refusals() => {
            local.effect_health.count_refusals(key, 0, outbox.dead.len() as u64, context.log_time());
        }
        _ => {}
    }
    Outcome::remove(())
}

/// Copies the cell, and replaces the copy's outbox with `outbox`. The copy keeps only the claims on effects that are
/// still waiting.
fn with_outbox(cell: &AgentCell, outbox: Option<Box<Outbox>>) -> AgentCell {
    let waits = |claim: &&Claim| outbox.as_ref().is_some_and(|outbox| outbox.waits(claim.effect));
    let extras = Extras::new(cell.feed().cloned(), cell.claims().iter().filter(waits).cloned().collect());
    AgentCell { outbox, extras, state: cell.state.clone(), rows: cell.rows.clone(), ..*cell }
}

/// Stores a cell. If the agent has ended, and the cell has nothing left to keep, deletes the cell instead.
pub(crate) fn store<R>(context: &Context<'_>, cell: AgentCell, reply: R) -> Outcome<AgentCell, R> {
    match cell.state {
        Some(_) => Outcome::set(cell, reply),
        None => cell.end_agent(context, Outgoing::of(&cell), reply),
    }
}

#[cfg(test)]
mod tests;
