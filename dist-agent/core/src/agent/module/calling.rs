//! Calls the handlers of a typed agent: decodes the state, binds its collections, and encodes the outcome.

use std::cell::RefCell;
use std::marker::PhantomData;

use raft_kv::Rows;
use rafted_value::{LogTime, encode_to_vec};

use super::catch_panic;
use crate::agent::collections::Field;
use crate::agent::floors::{Writing, floor_of};
use crate::agent::methods::Upgrade;
use crate::agent::methods::context::{Actions, Context};
use crate::agent::versions::conversions::{
    is_removed, read, read_command, retired_before, state_format_id, write_reply, write_state,
};
use crate::agent::{Agent, Outcome};
use crate::caller::Caller;
use crate::id::AgentId;
use crate::rules::{Rules, identifies_effects};
use crate::stored::named_timers::{NamedTimers, TIMERS};
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::state::{HandlerError, StoredState, failed, too_early, unable};
use crate::stored::timers::{Moment, OnTick};

/// The inputs of a handler, apart from the state and the request.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    pub id: &'a AgentId,
    pub moment: Moment,
    pub context: &'a rafted_value::Context<'a>,
    /// `None` if the agent has no cell.
    pub rows: Option<&'a Rows>,
}

impl<'a> Inputs<'a> {
    pub fn without_rows(id: &'a AgentId, moment: Moment, context: &'a rafted_value::Context<'a>) -> Self {
        Self { id, moment, context, rows: None }
    }

    /// Decodes a state, and binds its collections.
    pub(crate) fn read<A: Agent>(&self, state: StoredState<'_>) -> Result<A, HandlerError> {
        self.read_in(state, None)
    }

    /// Converts a state of the former agent, which may itself have to be converted first. Only a command has a context.
    pub fn convert<A: Upgrade>(
        &self,
        state: StoredState<'_>,
        cx: Option<&mut Context<'_, A>>,
    ) -> Result<A, HandlerError> {
        let mut former = cx.as_deref().map(|&Context { id, caller, moment, actions, .. }| Context {
            id,
            caller,
            moment,
            actions,
            agent: PhantomData,
        });
        let mut state = A::state(self.read_in(state, former.as_mut())?);
        cx.into_iter().for_each(|cx| state.converted(cx));
        Ok(state)
    }

    pub(super) fn read_in<A: Agent>(
        &self,
        state: StoredState<'_>,
        cx: Option<&mut Context<'_, A>>,
    ) -> Result<A, HandlerError> {
        if let Some(converted) = catch_panic(self.id, || A::read_converted(self, state, cx))? {
            return converted;
        }
        let mut state = read::<A>(state)?;
        // Earlier releases gave rows the version 1 even if the former agent had retired it.
        let oldest = A::versions().filter(|_| A::former().is_none()).map_or(0, |versions| versions.first());
        state.visit_collections(&mut |Field { name, collection, .. }| {
            (collection.rows, collection.oldest) = (self.open(name), oldest);
        });
        Ok(state)
    }

    pub(super) fn open(&self, name: &str) -> raft_kv::Collection {
        self.rows.map(|rows| rows.open(self.context, self.id.as_stored(), name)).unwrap_or_default()
    }

    pub(crate) fn timers(&self) -> NamedTimers {
        NamedTimers::new(self.open(TIMERS)).following_crontab(Rules::of(self.context).follows_crontab)
    }

    pub(super) fn actions(&self) -> Actions {
        // The timers of one tick share their seed.
        let run = self.moment.timer_run.map_or(0, |[run, _]| run);
        let random = identifies_effects(self.context).then(|| self.context.table_seed() ^ run);
        Actions { timers: self.timers(), random, ..Actions::default() }
    }

    pub(super) fn with_context<A, T>(
        &self,
        caller: &Caller,
        handler: impl FnOnce(&mut Context<'_, A>) -> T,
    ) -> (T, Actions) {
        let actions = RefCell::new(self.actions());
        let result =
            handler(&mut Context { id: self.id, caller, moment: self.moment, actions: &actions, agent: PhantomData });
        (result, actions.into_inner())
    }

    pub(crate) fn timeout_at(&self, due: Option<LogTime>) -> OnTick {
        due.map_or(OnTick::None, |due| OnTick::Timeout { ticks: self.moment.ticks_until(due) })
    }
}

pub(super) fn query<A: Agent>(
    inputs: Inputs<'_>,
    state: StoredState<'_>,
    query: A::Query,
    caller: &Caller,
) -> Result<A::Answer, HandlerError> {
    let state = inputs.read::<A>(state)?;
    Ok(inputs.with_context(caller, |cx| state.handle_query_in(cx, query)).0)
}

/// Returns how a handler writes if its state or its command has this version.
pub(super) fn writing<A: Agent>(version: u32) -> Writing {
    let floor = if A::VERSION > 1 { floor_of(A::MODULE).max(retired_before::<A>()).min(A::VERSION) } else { 1 };
    Writing { module: A::MODULE, version: version.max(floor), floor }
}

/// The outcome of a command, and the agent's rows afterwards.
pub type Ran = Result<(HandlerOutcome, Rows), HandlerError>;

pub(super) fn command<A: Agent>(
    inputs: Inputs<'_>,
    stored: Option<StoredState<'_>>,
    (version, command): (u32, &[u8]),
    caller: &Caller,
) -> Ran {
    let command = read_command::<A>(version, command).map_err(unable)?;
    // Encode the next state in the command's version. All nodes can read that version, because senders use only
    // versions that all nodes support. If the current state has a newer version, use the state's version instead.
    let writing = writing::<A>(stored.map_or(version, |state| state.version.max(version)));
    let written = writing.version;
    let is_converted = stored.zip(A::former()).is_some_and(|(state, former)| state.version <= former.0.version());
    let run = || {
        if is_removed::<A>(&command, version, written) {
            return Err(HandlerError::Malformed(format!(
                "this command of version {version} is `#[removed]` in version {written}: stop sending it"
            )));
        }
        let (outcome, actions) = inputs.with_context(caller, |cx| {
            let state = stored.map(|state| inputs.read_in::<A>(state, Some(cx))).transpose()?;
            A::handle_command_in(cx, state, command)
        });
        let (mut outcome, is_committed) = (outcome?, actions.is_committed);
        if let Some(reason) = (A::BUILT_IN.invalid_command)(&outcome.reply) {
            return Err(HandlerError::Malformed(reason.to_owned()));
        }
        let (mut rows, mut needed) = (inputs.rows.cloned().unwrap_or_default(), written);
        if let (true, StateChange::Set(state)) = (is_committed, &mut outcome.next) {
            check_declared_timers(inputs, &actions)?;
            outcome.on_tick = next_timeout(inputs, &actions.timers, is_converted);
            needed = store_rows(inputs, state, actions, &mut rows)?.max(written);
            if is_converted {
                clear_former_collections(inputs, state, &mut rows)?;
            }
        }
        let mut handled = encode_outcome(outcome, needed, |reply| write_reply::<A>(version, reply))?;
        handled.is_newer |= needed > written;
        let is_same = |next: &[u8]| stored.is_some_and(|state| (state.version, state.bytes) == (handled.version, next));
        if is_committed && matches!(&handled.next, StateChange::Set(next) if is_same(next)) {
            handled.next = StateChange::Keep;
        }
        Ok((handled, rows))
    };
    catch_panic(inputs.id, || writing.run(run))?
}

/// Creates an agent with its default state, in the newest version.
pub(crate) fn create_default<A: Agent + Default>(inputs: Inputs<'_>) -> Ran {
    writing::<A>(A::VERSION).run(|| {
        let (mut state, mut rows) = (A::default(), inputs.rows.cloned().unwrap_or_default());
        store_rows(inputs, &mut state, inputs.actions(), &mut rows)?;
        Ok((encode_outcome(Outcome::set(state, ()), A::VERSION, |()| Ok(Vec::new()))?, rows))
    })
}

pub(super) fn check_declared_timers(inputs: Inputs<'_>, actions: &Actions) -> Result<(), HandlerError> {
    let is_early = actions.declares_timers && !Rules::of(inputs.context).has_declared_timers;
    if is_early { Err(too_early_to_declare()) } else { Ok(()) }
}

/// The error of a handler that declares a timer before the cluster's formats allow that.
fn too_early_to_declare() -> HandlerError {
    too_early("a cron timer or a declared timer")
}

/// Returns how a command changes the agent's timeout.
pub(crate) fn next_timeout(inputs: Inputs<'_>, timers: &NamedTimers, is_converted: bool) -> OnTick {
    if !is_converted && timers.0.written_bytes() == 0 {
        return OnTick::Keep;
    }
    // A new timeout is at least a tick away. So keep one that is due, or a busy agent would postpone it for ever.
    let due = |earliest: Option<LogTime>| Some(earliest?.max(inputs.moment.log_time()));
    let next = due(timers.earliest());
    if is_converted || next != due(timers.earliest_before(|| inputs.timers())) {
        inputs.timeout_at(next)
    } else {
        OnTick::Keep
    }
}

/// Stores the collections and the timers in `rows`. Returns the oldest version of the module that can read the changes.
/// The state gets at least that version, so the rules for upgrades of states cover rows, too.
pub(super) fn store_rows<A: Agent>(
    inputs: Inputs<'_>,
    state: &mut A,
    actions: Actions,
    rows: &mut Rows,
) -> Result<u32, HandlerError> {
    let (before, mut version) = (rows.bytes(), actions.version);
    let mut result = rows.store(inputs.context, TIMERS, actions.timers.0);
    state.visit_collections(&mut |Field { name, since, collection, .. }| {
        if collection.rows.written_bytes() > 0 {
            version = version.max(since).max(collection.version);
        }
        if result.is_ok() {
            result = rows.store(inputs.context, name, std::mem::take(&mut collection.rows));
        }
    });
    result.map_err(failed)?;
    check_growth(before, rows, A::MAX_COLLECTION_BYTES, "Agent::MAX_COLLECTION_BYTES").map(|()| version)
}

/// Rows that already exceed the `limit` may keep their size or shrink. `setting` is the name of the limit.
pub(super) fn check_growth(before: u64, rows: &Rows, limit: u64, setting: &str) -> Result<(), HandlerError> {
    if rows.bytes() > before.max(limit) {
        return Err(failed(format!(
            "the agent's collections and timers would have {} bytes, and at most {limit} are allowed: remove old rows, \
             or raise {setting}",
            rows.bytes()
        )));
    }
    Ok(())
}

pub(super) fn clear_former_collections<A: Agent>(
    inputs: Inputs<'_>,
    state: &mut A,
    rows: &mut Rows,
) -> Result<(), HandlerError> {
    let mut names = Vec::from_iter(rows.collections().map(|(name, ..)| name.to_owned()).filter(|name| name != TIMERS));
    state.visit_collections(&mut |field| names.retain(|name| name != field.name));
    names.iter().try_for_each(|name| rows.store(inputs.context, name, Default::default())).map_err(failed)
}

/// Encodes the outcome of a handler. The next state is written in the format of `version`. If that would lose data, the
/// state is written in a newer format instead.
pub(super) fn encode_outcome<A: Agent, R>(
    outcome: Outcome<A, R>,
    mut version: u32,
    write_reply: impl FnOnce(&R) -> Result<Vec<u8>, HandlerError>,
) -> Result<HandlerOutcome, HandlerError> {
    let mut is_newer = false;
    let is_refusal = matches!(outcome.next, StateChange::SetAndRefuse(_));
    let next = match outcome.next {
        StateChange::Keep => StateChange::Keep,
        StateChange::Set(state) | StateChange::SetAndRefuse(state) => {
            // With `versions!()`, try each version from `version` upwards, and use the first one that can represent the
            // state. The older the version, the more nodes can read the state.
            let tried = if A::versions().is_some() { A::VERSION } else { A::VERSION.min(version.saturating_add(1)) };
            let older = (version..tried).find_map(|older| Some((older, write_state(older, &state)?)));
            let (written, bytes) = match older {
                Some(older) => older,
                None => (A::VERSION, encode_to_vec(&state).map_err(failed)?),
            };
            (is_newer, version) = (written > version, written);
            if is_refusal { StateChange::SetAndRefuse(bytes) } else { StateChange::Set(bytes) }
        }
        StateChange::Remove => StateChange::Remove,
        StateChange::Erase => StateChange::Erase,
        StateChange::Refuse
            if outcome.effects.is_empty() && outcome.told.is_empty() && outcome.on_tick == OnTick::Keep =>
        {
            StateChange::Refuse
        }
        StateChange::Refuse => {
            return Err(failed(
                "Outcome::refuse cannot have effects, tell or set the timer: use Outcome::keep for that",
            ));
        }
    };
    let reply = write_reply(&outcome.reply)?;
    let (on_tick, effects, told) = (outcome.on_tick, outcome.effects, outcome.told);
    check_outgoing(Outcome { next, reply, on_tick, effects, told }, (version, state_format_id::<A>(version)), is_newer)
}

/// Completes an outcome whose state and reply are encoded. Fails if an effect or a message is invalid.
pub(super) fn check_outgoing(
    outcome: Outcome<Vec<u8>, Vec<u8>>,
    (version, form): (u32, u32),
    is_newer: bool,
) -> Result<HandlerOutcome, HandlerError> {
    let Outcome { next, reply, on_tick, effects, told } = outcome;
    let effects = effects.into_iter().map(|effect| effect.0).collect::<Result<_, _>>();
    let effects = effects.map_err(|reason| HandlerError::Failed(format!("an effect is invalid: {reason}")))?;
    let told = (!told.is_empty()).then(|| told.into_iter().collect()).transpose().map_err(HandlerError::Malformed)?;
    Ok(HandlerOutcome {
        next,
        version,
        form,
        is_newer,
        reply,
        on_tick,
        effects,
        told,
        rows: None,
        terms: None,
        newer_item: None,
    })
}
