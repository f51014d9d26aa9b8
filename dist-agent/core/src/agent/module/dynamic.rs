//! The parts of a [`Module`](super::Module) whose types are known only at run time. Such a module encodes its own
//! values. Its rows, timers, effects and messages follow the same code as those of a typed agent.

use std::collections::BTreeMap;

use rafted_value::LogTime;

use super::calling::{Inputs, Ran, check_declared_timers, check_growth, check_outgoing, next_timeout};
use crate::agent::Outcome;
use crate::agent::collections::Untyped;
use crate::agent::effects::Effect;
use crate::agent::listeners::check_size;
use crate::agent::methods::context::{Actions, Times};
use crate::agent::versions::FIRST_VERSION;
use crate::agent::versions::conversions::{split_reply, with_version};
use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::id::AgentId;
use crate::stored::effects::{EffectKind, FollowUps, VersionedCommand};
use crate::stored::listeners::feed::Told;
use crate::stored::named_timers::{MAX_READ_TIMERS, TIMERS};
use crate::stored::outcome::StateChange;
use crate::stored::state::{HandlerError, StoredState, failed};

/// The version and the bytes of a command.
pub type Command = (u32, Vec<u8>);

/// The changes of one call. Dropping it discards them.
pub struct DynamicCall<'a> {
    inputs: Inputs<'a>,
    actions: Actions,
    collections: BTreeMap<&'a str, Untyped>,
    read_timers: usize,
}

impl<'a> DynamicCall<'a> {
    pub fn new(inputs: Inputs<'a>) -> Self {
        Self { inputs, actions: inputs.actions(), collections: BTreeMap::new(), read_timers: 0 }
    }

    /// Returns a collection with the changes of this call.
    pub fn collection(&mut self, stored_name: &'a str) -> &mut Untyped {
        let inputs = self.inputs;
        self.collections.entry(stored_name).or_insert_with(|| {
            let mut collection = Untyped::default();
            collection.rows = inputs.open(stored_name);
            collection
        })
    }

    pub fn timer(&self, name: &str) -> Option<LogTime> {
        self.actions.timers.get(name).map(|timer| timer.due)
    }

    /// Returns up to `count` timers after `last`, the earliest first.
    pub fn timers(
        &mut self,
        last: Option<&(String, LogTime)>,
        count: usize,
    ) -> Result<Vec<(String, LogTime)>, HandlerError> {
        let page = Vec::from_iter(self.actions.timers.after(last).take(count.min(MAX_READ_TIMERS + 1)));
        self.read_timers += page.len();
        if self.read_timers > MAX_READ_TIMERS {
            return Err(failed(format!(
                "one call may list only {MAX_READ_TIMERS} timers: look them up by name, or keep their number in the \
                 state"
            )));
        }
        Ok(page)
    }

    pub fn set_timer(
        &mut self,
        name: &str,
        is_declared: bool,
        times: &Times,
        command: Command,
    ) -> Result<(), HandlerError> {
        self.actions.set_timer((name, is_declared), times, versioned(command), self.inputs.moment.log_time())
    }

    pub fn cancel_timer(&mut self, name: String) {
        self.actions.cancel_timer(name);
    }

    pub fn effect(&mut self, effect: Effect) {
        self.actions.effects.push(effect);
    }

    pub fn tell(&mut self, form: u32, version: u32, message: Vec<u8>) {
        self.actions.told.push(check_size(Told { form, bytes: with_header(version, message) }));
    }

    pub fn end(&mut self) {
        self.actions.ends = true;
    }

    pub fn erase(&mut self) {
        self.actions.erases = true;
    }

    pub fn forget(&mut self) {
        self.actions.forget();
    }

    pub fn is_ending(&self) -> bool {
        self.actions.ends || self.actions.erases
    }

    /// Returns the outcome that stores the state `next` with all changes. Every node can read the version `writing`.
    pub fn commit(
        self,
        before: Option<StoredState<'_>>,
        next: StoredState<'_>,
        writing: u32,
        reply: Vec<u8>,
        max_collection_bytes: u64,
    ) -> Ran {
        let Self { inputs, mut actions, collections, .. } = self;
        let mut outcome = actions.commit(Vec::<u8>::new(), with_header(writing, reply));
        let mut rows = inputs.rows.cloned().unwrap_or_default();
        if matches!(outcome.next, StateChange::Set(_)) {
            check_declared_timers(inputs, &actions)?;
            outcome.on_tick = next_timeout(inputs, &actions.timers, false);
            let bytes_before = rows.bytes();
            rows.store(inputs.context, TIMERS, actions.timers.0).map_err(failed)?;
            for (name, collection) in collections {
                rows.store(inputs.context, name, collection.rows).map_err(failed)?;
            }
            check_growth(bytes_before, &rows, max_collection_bytes, "max_collection_bytes")?;
            let is_same = before.is_some_and(|state| state.version == next.version && state.bytes == next.bytes);
            outcome.next = if is_same { StateChange::Keep } else { StateChange::Set(next.bytes.to_vec()) };
        }
        Ok((check_outgoing(outcome, (next.version, next.form), next.version > writing)?, rows))
    }
}

/// Returns the outcome of a refusal.
pub fn refuse(inputs: Inputs<'_>, form: u32, writing: u32, reply: Vec<u8>) -> Ran {
    let outcome = check_outgoing(Outcome::refuse(with_header(writing, reply)), (writing, form), false)?;
    Ok((outcome, inputs.rows.cloned().unwrap_or_default()))
}

/// Creates the effect that calls another agent.
pub fn call(target: &AgentId, command: Command, then: Option<Command>, or_else: Option<Command>) -> Effect {
    let mut kind = EffectKind::to(target, versioned(command));
    if (then.is_some() || or_else.is_some())
        && let Some(follow_ups) = kind.follow_ups_mut()
    {
        *follow_ups = FollowUps { then: then.map(versioned), or_else: or_else.map(versioned) };
    }
    Effect(Ok(kind))
}

/// Marks a reply or a message with its version, by which `ctl convert` finds the old ones.
pub fn with_header(version: u32, encoded: Vec<u8>) -> Vec<u8> {
    if version > FIRST_VERSION { with_version(version, &encoded) } else { encoded }
}

/// Reverses [`with_header`].
pub fn without_header(bytes: &[u8]) -> &[u8] {
    split_reply(bytes).1
}

/// Returns the bytes of a message, if it has this format.
pub fn message(told: &Told, form: u32) -> Option<&[u8]> {
    (told.form == form).then(|| without_header(&told.bytes))
}

/// The error of a call whose method this app does not have.
pub fn missing_method(reason: &str) -> HandlerError {
    HandlerError::MissingMethod(advise_upgrade(reason))
}

/// Like [`missing_method`], for an effect that has not been sent yet.
pub fn refuse_missing_method(reason: &str) -> AgentError {
    Cause::UPGRADE_PENDING.not_happened(advise_upgrade(reason))
}

fn advise_upgrade(reason: &str) -> String {
    format!("{reason}. If a newer program has it, run that program on all nodes, or")
}

fn versioned((version, bytes): Command) -> VersionedCommand {
    VersionedCommand { version, bytes }
}
