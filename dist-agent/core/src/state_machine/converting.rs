//! The part of `ctl convert` that runs in a shard. The leader decides each batch like a command, so a batch never
//! overwrites a concurrent change. Unlike a command, it calls no hook, and does not keep an idle agent alive.

use raft_kv::Outcome;
use rafted_value::{Context, encode_to_vec};

use super::history::erasing;
use super::results::{find_module, take_outgoing};
use crate::agent::module::{Inputs, Module, Work};
use crate::agent::versions::conversions::split_reply;
use crate::id::AgentId;
use crate::stored::conversion::{OldBatch, OldData, OldKind, RowPlace};
use crate::stored::effects::EffectKind;
use crate::stored::listeners::feed::Position;
use crate::stored::message::{AgentAnswer, AgentCell, AgentReply, Decision, Outgoing, Refusal, refuse};
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::state::{HandlerError, failed};
use crate::stored::timers::OnTick;

/// One query reads this much of an agent's tasks, because a backlog can have gigabytes. The tasks in the rest of a
/// backlog count as old.
const MAX_READ_TASK_BYTES: usize = 1 << 20;

/// Returns the oldest version of `module` in an effect that an agent of the module `sender` has sent.
pub(crate) fn oldest_in(effect: &EffectKind, module: &str, sender: &str) -> Option<u32> {
    let mut effect = effect.command().map(|_| effect.clone())?;
    let (commands, reply) = effect.parts_of(module, sender);
    commands.into_iter().map(|(version, _)| *version).chain(reply.map(|reply| split_reply(reply).0)).min()
}

/// Counts a batch. The agent may belong to another module, because its effects count, too.
pub(super) fn count(context: &Context<'_>, key: &str, cell: &AgentCell, batch: &OldBatch) -> AgentAnswer {
    let (sender, is_first) = (AgentCell::history_group(key).unwrap_or_default(), batch.from == RowPlace::default());
    let count = || {
        let mut found = OldData::default();
        if sender == batch.module && cell.rewinding().is_some() {
            return Err(failed("it is being rewound: wait for the end of the rewind"));
        }
        if let Some(state) = cell.stored().filter(|_| sender == batch.module) {
            let (id, module) =
                find_module(context, key).ok_or_else(|| failed("its leader does not know the module"))?;
            let inputs = Inputs { id: &id, moment: cell.moment(context), context, rows: Some(&cell.rows) };
            found =
                module.code_for(state.version).visit_rows(inputs, state, &batch.from, batch.version, Work::Count)?.0;
            found.add(OldKind::Agents, state.version, u64::from(is_first && state.version < batch.version));
        }
        if let Some(feed) = cell.feed().filter(|_| is_first && sender == batch.module) {
            let kept = feed.after(context, key, Position::START);
            found.messages = kept.messages().filter(|told| split_reply(&told.bytes).0 < batch.version).count() as u64;
        }
        let effects = cell.outbox.iter().filter(|_| is_first).flat_map(|outbox| outbox.kinds());
        for version in effects.filter_map(|effect| oldest_in(effect, &batch.module, sender)) {
            found.add(OldKind::Effects, version, u64::from(version < batch.version));
        }
        if is_first && sender == batch.module {
            count_tasks(context, (key, cell), batch.version, &mut found);
        }
        encode_to_vec(&found).map_err(failed)
    };
    count().map_or_else(|error| AgentAnswer::Failed(error.to_string()), AgentAnswer::Answer)
}

/// Counts the tasks from before `version` that wait, run, or are dead letters. They are never converted, because a
/// running task has its own copy of the arguments.
fn count_tasks(context: &Context<'_>, (key, cell): (&str, &AgentCell), version: u32, found: &mut OldData) {
    let Some((outbox, (_, module))) = cell.outbox.as_ref().zip(find_module(context, key)) else { return };
    let mut counter = TaskCounter { found, version, read_bytes: 0 };
    for (sink, effect) in outbox.kinds().filter_map(|effect| Some((effect.sink()?, effect))) {
        let mut unread = effect.count();
        effect.visit_payloads(context, key, |payload| {
            unread = unread.saturating_sub(1);
            counter.count(module.task_version(sink, payload)?, payload.len(), unread)
        });
    }
}

/// Counts the tasks of one agent that are older than `version`.
struct TaskCounter<'a> {
    found: &'a mut OldData,
    version: u32,
    read_bytes: usize,
}

impl TaskCounter<'_> {
    /// Counts a task of the version `own`. At the limit, also counts the `unread` tasks that follow it in its backlog,
    /// and returns `None`.
    fn count(&mut self, own: u32, bytes: usize, unread: u64) -> Option<()> {
        self.found.add(OldKind::Tasks, own, u64::from(own < self.version));
        self.read_bytes += bytes;
        if self.read_bytes < MAX_READ_TASK_BYTES {
            return Some(());
        }
        if self.version > 1 {
            self.found.add(OldKind::Tasks, own.min(self.version - 1), unread);
        }
        None
    }
}

/// Converts the state if it is old, and otherwise a batch of rows and timers.
pub(super) fn convert(
    context: &Context<'_>,
    (id, module): (&AgentId, &dyn Module),
    cell: Option<&AgentCell>,
    batch: &OldBatch,
) -> Result<HandlerOutcome, HandlerError> {
    let (cell, state) = cell.zip(cell.and_then(AgentCell::stored)).ok_or(HandlerError::NotFound)?;
    if module.version() != batch.version {
        return Err(failed(format!("its leader runs version {}: run one program on all nodes", module.version())));
    }
    let inputs = Inputs { id, moment: cell.moment(context), context, rows: Some(&cell.rows) };
    let (outcome, (found, rows)) = if state.version < batch.version {
        let (outcome, rows) = module.convert_state(inputs, state).map_err(failed)?;
        let next = (rows.bytes() > 0).then(RowPlace::default);
        (outcome, (OldData { counts: vec![(OldKind::Agents, state.version, 1)], messages: 0, next }, rows))
    } else {
        let visited = module.visit_rows(inputs, state, &batch.from, batch.version, Work::Convert);
        (HandlerOutcome::unchanged(state), visited.map_err(failed)?)
    };
    if let Some(reason) = outcome.too_large(context, Some(state)) {
        return Err(failed(reason));
    }
    let (reply, rows) = (encode_to_vec(&found).map_err(failed)?, rows.changes_since(&cell.rows).map(Box::new));
    Ok(HandlerOutcome { reply, rows, ..outcome })
}

/// Stores the result of [`convert`], if the agent has not changed since.
pub(super) fn apply(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    decision: Decision,
) -> Outcome<AgentCell, AgentReply> {
    if current.and_then(AgentCell::rewinding).is_some() {
        return refuse(Refusal::Rewinding);
    }
    if !decision.on.is_of(current, context) {
        context.decide_again();
        return Outcome::refuse(AgentReply::Failed("it was decided on another state".to_owned()));
    }
    let Some(cell) = current.filter(|cell| cell.state.is_some()) else { return refuse(Refusal::NotFound) };
    let name = decision.name;
    let mut handled = match decision.into_outcome(current) {
        Ok(Ok(handled)) => handled,
        Ok(Err(error)) => return Outcome::refuse(AgentReply::Failed(error.to_string())),
        Err(reason) => {
            context.cannot_run(format!("a converted agent: {reason}"));
            return Outcome::refuse(AgentReply::Failed(reason));
        }
    };
    let forgets = handled.forgets();
    let Ok(Outgoing { outbox, extras }) = take_outgoing(context, current, &mut handled, None) else {
        return refuse(Refusal::TooManyEffects);
    };
    let (name, rows) = cell.name_and_rows(&mut handled, name);
    let reply = AgentReply::Ran { reply: handled.reply, activated: false };
    let (version, form, state) = match handled.next {
        StateChange::Set(state) => (handled.version, handled.form, Some(state)),
        StateChange::Keep if rows == cell.rows && !forgets => return Outcome::keep(reply),
        StateChange::Keep => (cell.version, cell.form, cell.state.clone()),
        _ => return Outcome::refuse(AgentReply::Failed("`Upgrade::converted` ends it: send it a command".to_owned())),
    };
    let schedule = match handled.on_tick {
        OnTick::Keep => cell.schedule,
        changed => cell.schedule.after_command(changed, cell.moment(context).tick()),
    };
    let mut outcome =
        Outcome::set(AgentCell { version, form, state, schedule, name, rows, outbox, extras, ..*cell }, reply);
    if forgets {
        erasing::mark_forgetting(&mut outcome.next, current, cell.activation.incarnation);
    }
    outcome
}

/// The effects keep their serial numbers, so a target still recognizes one that has run.
pub(super) fn replace_effects(
    current: Option<&AgentCell>,
    pairs: &[(EffectKind, EffectKind)],
) -> Outcome<AgentCell, AgentReply> {
    let reply = AgentReply::Settled { all: false };
    let Some(mut cell) = current.cloned() else { return Outcome::keep(reply) };
    let Some(outbox) = cell.outbox.as_deref_mut() else { return Outcome::keep(reply) };
    let waiting = outbox.waiting.iter_mut().map(|effect| &mut effect.kind);
    for kind in waiting.chain(outbox.dead.iter_mut().map(|letter| &mut letter.kind)) {
        if let Some((_, new)) = pairs.iter().find(|(old, _)| *old == *kind) {
            kind.clone_from(new);
        }
    }
    Outcome::set(cell, reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unread_tasks_of_a_long_backlog_count_as_old() {
        for (tasks, old) in [(4_u64, None), (10, Some((OldKind::Tasks, 1, 6)))] {
            let mut found = OldData::default();
            let mut counter = TaskCounter { found: &mut found, version: 2, read_bytes: 0 };
            let end = (0..tasks).rev().try_for_each(|unread| counter.count(2, MAX_READ_TASK_BYTES / 4, unread));
            assert_eq!((end, found.counts), (None, Vec::from_iter(old)));
        }
    }
}
