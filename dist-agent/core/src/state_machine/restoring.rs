//! The commands that restore an agent from a backup. An agent is stored as a *cell*, which holds its state, its timer
//! and its *effects* (outgoing messages). A *dead letter* is an effect that is kept, but is no longer sent
//! automatically.
//!
//! A restored agent must not send a command to an agent that is not restored yet. The command would create the target
//! with a new state. The restore would then find that the target exists, and would not write its saved state. So an
//! agent with a timeout or with waiting effects is *held* until all agents are restored. A held agent runs commands,
//! but its timer and its effects wait.
//!
//! ```text
//!   RestoreHeld --> held --- Release, or HELD_FOR has passed ---> its timer and its effects continue
//! ```

use std::time::Duration;

use raft_kv::{Outcome, keeps_counters};
use rafted_value::{Context, LogTime};

use crate::forms::CELL;
use crate::rules::Rules;
use crate::state_machine::{jobs, settling};
use crate::stored::effects::outbox::Outbox;
use crate::stored::message::{Activation, AgentCell, AgentReply, NO_RESERVATION, Refusal, Restore, Restored, refuse};
use crate::stored::named_timers::keep_list_numbers;
use crate::stored::timers::Schedule;

/// A held agent is released after this time, even if its restore never ends.
const HELD_FOR: Duration = Duration::from_secs(24 * 3_600);

impl AgentCell {
    /// If the agent is held, returns the time at which the hold ends automatically.
    pub(super) fn held_until(&self) -> Option<LogTime> {
        Some(self.outbox.as_ref()?.held_since()?.saturating_add(HELD_FOR))
    }

    /// Whether this saved agent could send commands to other agents without first receiving a command.
    fn must_be_held(&self) -> bool {
        matches!(self.schedule, Schedule::Timeout { .. }) || self.outbox.iter().any(|outbox| !outbox.waiting.is_empty())
    }

    /// If the agent is held, returns the cell to put into a new backup. A held agent is still being restored, so it is
    /// not yet known whether its restored effects may be sent. The returned cell therefore has them as dead letters.
    pub fn without_hold(&self) -> Option<Self> {
        let context = Context::new(self.outbox.as_ref()?.held_since()?, 0, None).with_version(CELL.at(3));
        Some(Self { outbox: self.outbox.clone()?.released(&context, false), ..self.clone() })
    }
}

/// Restores an agent. With `holds`, the agent is held if it has a timeout or waiting effects. Without `holds`, its
/// waiting effects become dead letters.
pub(super) fn restore(
    context: &Context<'_>,
    (key, current): (&str, Option<&AgentCell>),
    saved: &Restore,
    holds: bool,
) -> Outcome<AgentCell, AgentReply> {
    let incarnation = saved.incarnation;
    if current.is_some_and(|cell| cell.activation.incarnation > incarnation) {
        return refuse(Refusal::OldIncarnation);
    }
    let (active, cell) =
        (current.filter(|cell| cell.activation.incarnation == incarnation), saved.read_cell(context, key));
    // Whether the existing agent still matches the backup. The states must be equal. If the saved agent has a timeout
    // or waiting effects, the existing agent must also be held. An agent that is not held has been running, and may
    // already have sent the saved effects.
    let is_as_saved = |active: &AgentCell, saved: &AgentCell| {
        let has_only_counters = keeps_counters(context) && saved.rows.stamp() == 0 && active.rows.bytes() == 0;
        active.state == saved.state
            && (active.rows.stamp() == saved.rows.stamp() || has_only_counters)
            && (active.held_until().is_some() || !saved.must_be_held())
    };
    let used = active.filter(|active| !jobs::is_untouched(context, key, active));
    let was_changed = used.is_some_and(|active| !cell.as_ref().is_ok_and(|cell| is_as_saved(active, cell)));
    let reply = |is_written, cell: &AgentCell| match holds {
        true => AgentReply::RestoredHeld(Restored { is_written, was_changed, is_held: cell.held_until().is_some() }),
        false => AgentReply::Restored { is_written },
    };
    if let Some(kept) = used.filter(|_| !saved.replace) {
        return Outcome::keep(reply(false, kept));
    }
    let mut cell = match cell {
        Ok(cell) => cell,
        Err(reason) => return refuse(Refusal::Malformed(reason)),
    };
    // A repeated command finds no staged rows, because the first one has used them.
    let same_rows = active.map(|active| active.rows.clone()).filter(|rows| rows.stamp() == cell.rows.stamp());
    let is_held = holds && cell.must_be_held();
    let stored = active.map(AgentCell::backlog_rows).unwrap_or_default();
    let is_complete = cell.outbox.as_mut().is_none_or(|outbox| outbox.restore_backlogs(context, key, &stored));
    let Some(rows) = cell.rows.restored(context, key).or(same_rows).filter(|_| is_complete) else {
        return refuse(Refusal::Malformed("not all of its rows have arrived: run the restore again".to_owned()));
    };
    cell.rows = rows;
    if let Some(active) = active.filter(|_| keeps_counters(context)) {
        keep_list_numbers(context, &mut cell.rows, &active.rows);
    }
    cell.activation = active.map_or(Activation { incarnation, reservation: NO_RESERVATION }, |cell| cell.activation);
    if Rules::of(context).keeps_delivery_ids {
        cell.outbox.iter_mut().for_each(|outbox| outbox.keep_delivery_ids(key));
    }
    cell.outbox = match is_held {
        true => Some(Outbox::held(cell.outbox, context)),
        false => cell.outbox.and_then(|outbox| outbox.restored(context)),
    };
    let reply = reply(true, &cell);
    match Rules::of(context).keeps_letters {
        true => settling::store(context, cell, reply),
        false => Outcome::set(cell, reply),
    }
}

/// Lets the timer and the effects of a held agent continue. If `sends_effects` is `false`, the effects from the backup
/// become dead letters. All letters that the restore has made get the id `restore`.
pub(super) fn release<R>(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    (sends_effects, restore): (bool, Option<u32>),
    reply: R,
) -> Outcome<AgentCell, R> {
    let Some(cell) = current.filter(|cell| cell.held_until().is_some()) else { return Outcome::keep(reply) };
    let mut cell = cell.clone();
    cell.outbox = cell.outbox.and_then(|outbox| outbox.released(context, sends_effects));
    if let (Some(outbox), Some(restore)) = (&mut cell.outbox, restore) {
        outbox.dead.iter_mut().for_each(|letter| letter.name_restore(restore));
    }
    settling::store(context, cell, reply)
}

#[cfg(test)]
mod tests {
    use raft_kv::{KeyedValue as _, Next};

    use super::*;
    use crate::stored::effects::EffectKind;
    use crate::stored::effects::dead_letter::DeadLetter;
    use crate::stored::effects::outbox::{EffectId, PendingEffect};
    use crate::stored::message::Repair;

    fn at(millis: u64) -> Context<'static> {
        Context::new(LogTime::from_millis(millis), millis, None).with_version(CELL.at(3))
    }

    fn to_agent(key: &str) -> EffectKind {
        EffectKind::Command { quota: "q".into(), module: "m".into(), key: key.into(), version: 1, command: Vec::new() }
    }

    fn to_sink() -> EffectKind {
        EffectKind::Deliver { sink: "s".into(), payload: Vec::new() }
    }

    fn saved(schedule: Schedule, effects: Vec<EffectKind>) -> Restore {
        let (activation, state) = (Activation { incarnation: 1, reservation: 1 }, Some(vec![1]));
        let (outbox, extras) = (Outbox::with(None, &at(1), effects, 1).unwrap(), None);
        let cell = AgentCell {
            activation,
            version: 1,
            tick_millis: 1,
            schedule,
            state,
            outbox,
            name: 0,
            form: 0,
            extras,
            rows: Default::default(),
        };
        Restore { incarnation: 1, cell: cell.to_saved().unwrap(), replace: false }
    }

    fn stored<R>(outcome: Outcome<AgentCell, R>) -> AgentCell {
        let Next::Set(cell) = outcome.next else { panic!("the cell is not stored") };
        cell
    }

    /// Returns the waiting effects and the dead letters.
    fn effects(cell: &AgentCell) -> (Vec<EffectKind>, Vec<EffectKind>) {
        let Outbox { waiting, dead, .. } = *cell.outbox.clone().unwrap();
        (waiting.into_iter().map(|effect| effect.kind).collect(), dead.into_iter().map(|letter| letter.kind).collect())
    }

    #[test]
    fn effects_wait_for_the_release_and_only_saved_ones_can_become_dead_letters() {
        let mut held =
            stored(restore(&at(5), ("k", None), &saved(Schedule::Idle, vec![to_sink(), to_agent("a")]), true));
        held.outbox = Outbox::with(held.outbox.as_deref(), &at(6), vec![to_agent("new")], 1).unwrap();
        assert!(!held.outbox.as_ref().unwrap().has_effects_to_send());
        let sent = stored(release(&at(7), Some(&held), (true, None), ()));
        assert_eq!(effects(&sent), (vec![to_agent("a"), to_agent("new")], vec![to_sink()]));
        assert!(sent.has_work() && sent.outbox.as_ref().unwrap().epoch.index == 7, "the effects get new names");
        assert!(
            matches!(release(&at(8), Some(&sent), (false, None), ()).next, Next::Keep),
            "a second release does nothing"
        );
        let not_sent = stored(release(&at(7), Some(&held), (false, None), ()));
        assert_eq!(effects(&not_sent), (vec![to_agent("new")], vec![to_sink(), to_agent("a")]));
        let backed_up = held.without_hold().unwrap();
        assert_eq!((effects(&backed_up), backed_up.held_until()), (effects(&not_sent), None));
    }

    #[test]
    fn a_release_names_its_restore_only_in_the_letters_that_the_restore_has_made() {
        let saved = saved(Schedule::Idle, vec![to_sink(), to_agent("a")]);
        let mut held = stored(restore(&at(5), ("k", None), &saved, true));
        held.outbox.as_mut().unwrap().dead.push(DeadLetter { kind: to_sink(), reason: "rejected".into() });
        let released = stored(release(&at(6), Some(&held), (false, Some(12)), ()));
        assert!(matches!(release(&at(7), Some(&released), (false, Some(1)), ()).next, Next::Keep));
        let mut letters = released.outbox.unwrap().dead;
        let of = |letters: &[DeadLetter], id| Vec::from_iter(letters.iter().map(|letter| letter.is_restored_by(id)));
        assert_eq!((of(&letters, 12), of(&letters, 1)), (vec![true, false, true], vec![false; 3]));
        assert!(letters[0].mark_as_earlier() && !letters[0].is_restored_by(12));
    }

    /// Returns the ids that the sinks get.
    fn delivery_ids(cell: &AgentCell) -> Vec<String> {
        let Outbox { epoch, waiting, .. } = *cell.outbox.clone().unwrap();
        let id = |PendingEffect { serial, kind, .. }| kind.kept_id().unwrap_or(EffectId { epoch, serial }).name("k");
        waiting.into_iter().map(id).collect()
    }

    /// Restores an agent that has only deliveries, and sends its letters.
    fn restore_and_send(context: &Context<'_>, cell: &AgentCell, holds: bool) -> AgentCell {
        let saved = Restore { incarnation: 1, cell: cell.to_saved().unwrap(), replace: false };
        let mut cell = stored(restore(context, ("k", None), &saved, holds));
        if holds {
            cell = stored(release(context, Some(&cell), (true, None), ()));
        }
        assert!(delivery_ids(&cell).is_empty(), "the deliveries wait for an operator");
        stored(settling::repair(context, ("k", Some(&cell)), 1, (Repair::Send, None)))
    }

    #[test]
    fn a_delivery_keeps_its_id_through_two_restores_from_forms_5_on() {
        let first = AgentCell::from_saved(&saved(Schedule::Idle, vec![to_sink(), to_sink()]).cell).unwrap();
        for (forms, holds) in [(4, false), (4, true), (5, false), (5, true)] {
            let mut cell = first.clone();
            for millis in [5, 6] {
                cell = restore_and_send(&at(millis).with_version(CELL.at(forms)), &cell, holds);
                assert_eq!(delivery_ids(&cell) == delivery_ids(&first), forms == 5);
            }
        }
    }

    #[test]
    fn a_delivery_of_a_held_agent_has_the_same_id_in_a_backup() {
        let at = |millis| at(millis).with_version(CELL.at(5));
        let mut held = stored(restore(&at(5), ("k", None), &saved(Schedule::Timeout { due: 2 }, Vec::new()), true));
        held.outbox = Outbox::with(held.outbox.as_deref(), &at(6), vec![to_sink()], 1).unwrap();
        let sent = delivery_ids(&stored(release(&at(7), Some(&held), (true, None), ())));
        assert_eq!(delivery_ids(&restore_and_send(&at(8), &held.without_hold().unwrap(), true)), sent);
    }

    #[test]
    fn a_timeout_waits_for_the_release_but_not_forever() {
        let held = stored(restore(&at(5), ("k", None), &saved(Schedule::Timeout { due: 2 }, Vec::new()), true));
        let end = held.deadline().unwrap();
        assert_eq!(end, LogTime::from_millis(5).saturating_add(HELD_FOR));
        let expired = AgentCell::timeout(&at(end.as_millis()), &held, "q/m/k");
        for released in [stored(expired), stored(release(&at(6), Some(&held), (true, None), ()))] {
            assert_eq!((released.deadline(), released.outbox), (Some(LogTime::from_millis(2)), None));
        }
    }

    #[test]
    fn an_existing_agent_is_compared_with_the_saved_one() {
        let saved = saved(Schedule::Idle, vec![to_agent("a")]);
        let held = stored(restore(&at(5), ("k", None), &saved, true));
        let other = AgentCell { state: Some(vec![2]), ..held.clone() };
        let released = stored(release(&at(6), Some(&held), (true, None), ()));
        for (existing, was_changed) in [(held, false), (other, true), (released, true)] {
            for replace in [false, true] {
                let reply = restore(&at(7), ("k", Some(&existing)), &Restore { replace, ..saved.clone() }, true).reply;
                let is_held = replace || existing.held_until().is_some();
                assert_eq!(reply, AgentReply::RestoredHeld(Restored { is_written: replace, was_changed, is_held }));
            }
        }
    }
}
