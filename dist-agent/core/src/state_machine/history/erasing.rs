//! *Erases* an agent: ends it, and makes its shard delete its history and its remembered replies. An agent that
//! *forgets* loses the same data and its messages, but stays. Its history then begins with an entry that says so.

use raft_kv::{Next, Outcome, Recorder};
use rafted_value::Context;

use crate::state_machine::settling;
use crate::stored::effects::dead_letter;
use crate::stored::history::Task;
use crate::stored::listeners::stored_feed::StoredFeed;
use crate::stored::message::{AgentCell, AgentReply, Extras, Refusal, refuse};

/// Erases an agent at a caller's request.
pub(crate) fn erase(
    current: Option<&AgentCell>,
    (incarnation, force): (u64, bool),
    recorder: &mut Recorder,
) -> Outcome<AgentCell, AgentReply> {
    if current.is_some_and(|cell| cell.activation.incarnation > incarnation) {
        return refuse(Refusal::OldIncarnation);
    }
    let current = current.filter(|cell| !force && cell.activation.incarnation == incarnation);
    if let Err(reason) = check_letters(current) {
        return refuse(Refusal::Malformed(reason));
    }
    if current.and_then(|cell| cell.outbox.as_ref()).is_some_and(|outbox| !outbox.waiting.is_empty()) {
        return refuse(Refusal::TooManyEffects);
    }
    recorder.erases = true;
    Outcome::remove(AgentReply::Dropped)
}

/// Fails if the agent has dead letters. They may stand for money, so only a person may drop them.
pub(crate) fn check_letters(cell: Option<&AgentCell>) -> Result<(), String> {
    match cell.and_then(|cell| cell.outbox.as_ref()).map_or(0, |outbox| dead_letter::count(outbox.kept_letters())) {
        0 => Ok(()),
        count => Err(format!(
            "the agent cannot be erased, because it has {count} dead letters: send or drop them (`ctl dead-letters`), \
             or force the erasure"
        )),
    }
}

/// Turns the next cell of an agent that its handler has ended into one that [`finish`] erases.
pub(crate) fn mark(next: &mut Next<AgentCell>, incarnation: u64) {
    let cell = if let Next::Set(cell) = next { cell.clone() } else { AgentCell::blank(incarnation) };
    *next = Next::Set(cell.with_task(Some(Task::Erase)));
}

/// Makes an agent forget at a caller's request.
pub(crate) fn forget(current: Option<&AgentCell>, incarnation: u64) -> Outcome<AgentCell, AgentReply> {
    if current.is_some_and(|cell| cell.activation.incarnation > incarnation) {
        return refuse(Refusal::OldIncarnation);
    }
    let mut outcome = Outcome::keep(AgentReply::Dropped);
    mark_forgetting(&mut outcome.next, current, incarnation);
    outcome
}

/// Turns the next cell of an agent into one whose past [`finish`] deletes.
pub(crate) fn mark_forgetting(next: &mut Next<AgentCell>, current: Option<&AgentCell>, incarnation: u64) {
    let cell = match next {
        Next::Set(cell) => Some(cell.clone()),
        Next::Keep => current.cloned(),
        Next::Remove => None,
    };
    *next = Next::Set(cell.unwrap_or_else(|| AgentCell::blank(incarnation)).with_task(Some(Task::Forget)));
}

/// Ends the task of a marked cell. An erased agent keeps only its pending effects, and its cell is deleted once they
/// are carried out.
pub(crate) fn finish(context: &Context<'_>, next: &mut Next<AgentCell>, recorder: &mut Recorder) {
    let Next::Set(cell) = next else { return };
    let cell = match cell.task() {
        Some(Task::Erase) => {
            let mut outbox = cell.outbox.take().filter(|outbox| !outbox.waiting.is_empty());
            if let Some(outbox) = &mut outbox {
                outbox.dead.clear();
                // A `then` would become a dead letter of another agent, and keep the erased data there.
                let bound = outbox.waiting.iter_mut().filter(|effect| effect.kind.instance().is_some());
                bound.filter_map(|effect| effect.kind.follow_ups_mut()).for_each(|follow_ups| follow_ups.then = None);
            }
            AgentCell { outbox, extras: Extras::new(None, cell.claims().to_vec()), ..cell.clone() }
        }
        Some(Task::Forget) => {
            cell.feed_mut().into_iter().for_each(StoredFeed::forget);
            cell.clone().with_task(None)
        }
        _ => return,
    };
    (*next, recorder.erases) = (settling::store(context, cell, ()).next, true);
}
