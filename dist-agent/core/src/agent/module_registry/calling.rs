//! Calls the handlers of a typed agent: decodes the state, binds its collections, and encodes the outcome.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::time::Duration;

use raft_kv::Rows;
use rafted_value::{LogTime, encode_to_vec};

use super::{HandlerOutcome, Registry, catch_panic};
use crate::agent::timers::OnTick;
use crate::agent::{Agent, Moment, Outcome, StateChange};
use crate::caller::Caller;
use crate::collections::Field;
use crate::effects::outbox::{MAX_EFFECT_BYTES, MAX_EFFECTS, check_size};
use crate::id::AgentId;
use crate::methods::context::{Actions, Context};
use crate::methods::named_timers::{NamedTimers, TIMERS};
use crate::versions::conversions::{read, read_command, state_format_id, write_reply, write_state};
use crate::versions::stored_state::{HandlerError, StoredState, failed, unable};

/// The due timers of an agent share one outcome, up to this size and this time. The others fire at the next tick.
const MAX_SHARED_BYTES: usize = MAX_EFFECT_BYTES / 2;
const MAX_SHARED_TIME: Duration = Duration::from_millis(200);

/// The inputs of a handler, apart from the state and the request.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    pub(crate) id: &'a AgentId,
    pub(crate) moment: Moment,
    pub(crate) context: &'a rafted_value::Context<'a>,
    /// `None` if the agent has no cell.
    pub(crate) rows: Option<&'a Rows>,
}

impl<'a> Inputs<'a> {
    pub fn without_rows(id: &'a AgentId, moment: Moment, context: &'a rafted_value::Context<'a>) -> Self {
        Self { id, moment, context, rows: None }
    }

    /// Decodes a state, and binds its collections.
    pub(crate) fn read<A: Agent>(&self, state: StoredState<'_>) -> Result<A, HandlerError> {
        let mut state = read::<A>(state)?;
        state.visit_collections(&mut |Field { name, collection, .. }| {
            // `Upgrade::state` may have filled the collection.
            if collection.rows.written_bytes() == 0 {
                collection.rows = self.open(name);
            }
        });
        Ok(state)
    }

    fn open(&self, name: &str) -> raft_kv::Collection {
        self.rows.map(|rows| rows.open(self.context, self.id.as_stored(), name)).unwrap_or_default()
    }

    fn timers(&self) -> NamedTimers {
        NamedTimers(self.open(TIMERS))
    }

    fn with_context<A, T>(&self, caller: &Caller, handler: impl FnOnce(&mut Context<'_, A>) -> T) -> (T, Actions) {
        let actions = RefCell::new(Actions { timers: self.timers(), ..Actions::default() });
        let result =
            handler(&mut Context { id: self.id, caller, moment: self.moment, actions: &actions, agent: PhantomData });
        (result, actions.into_inner())
    }

    fn timeout_at(&self, due: Option<LogTime>) -> OnTick {
        due.map_or(OnTick::None, |due| OnTick::Timeout { ticks: self.moment.ticks_until(due) })
    }
}

pub(super) fn query<A: Agent>(
    inputs: Inputs<'_>,
    state: StoredState<'_>,
    query: A::Query,
) -> Result<A::Answer, HandlerError> {
    let state = inputs.read::<A>(state)?;
    Ok(inputs.with_context(&Caller::Unknown, |cx| state.handle_query_in(cx, query)).0)
}

/// The outcome of a command, and the agent's rows afterwards.
type Ran = Result<(HandlerOutcome, Rows), HandlerError>;

pub(super) fn command<A: Agent>(
    inputs: Inputs<'_>,
    stored: Option<StoredState<'_>>,
    (version, command): (u32, &[u8]),
    caller: &Caller,
) -> Ran {
    let command = read_command::<A>(version, command).map_err(unable)?;
    // Encode the next state in the command's version. All nodes can read that version, because senders use only
    // versions that all nodes support. If the current state has a newer version, use the state's version instead.
    let written = stored.map_or(version, |state| state.version.max(version));
    let is_converted = stored.zip(A::former()).is_some_and(|(state, former)| state.version <= former.0.version());
    let mut state = stored.map(|state| inputs.read::<A>(state)).transpose()?;
    catch_panic(inputs.id, || {
        let (outcome, actions) = inputs.with_context(caller, |cx| {
            state.iter_mut().filter(|_| is_converted).for_each(|state| state.handle_conversion(cx));
            A::handle_command_in(cx, state, command)
        });
        let (mut outcome, is_committed) = (outcome?, actions.is_committed);
        if let Some(reason) = A::invalid_command(&outcome.reply) {
            return Err(HandlerError::Malformed(reason.to_owned()));
        }
        let (mut rows, mut needed) = (inputs.rows.cloned().unwrap_or_default(), written);
        if let (true, StateChange::Set(state)) = (is_committed, &mut outcome.next) {
            outcome.on_tick = next_timeout(inputs, &actions.timers, is_converted);
            needed = store_rows(inputs, state, actions, &mut rows)?.max(written);
        }
        let mut handled = encode_outcome(outcome, needed, |reply| write_reply::<A>(version, reply))?;
        handled.is_newer |= needed > written;
        let is_same = |next: &[u8]| stored.is_some_and(|state| (state.version, state.bytes) == (handled.version, next));
        if is_committed && matches!(&handled.next, StateChange::Set(next) if is_same(next)) {
            handled.next = StateChange::Keep;
        }
        Ok((handled, rows))
    })?
}

/// Returns how a command changes the agent's timeout.
fn next_timeout(inputs: Inputs<'_>, timers: &NamedTimers, is_converted: bool) -> OnTick {
    // A new timeout is at least a tick away. So keep one that is due, or a busy agent would postpone it for ever.
    let due = |timers: &NamedTimers| Some(timers.earliest()?.max(inputs.moment.log_time()));
    let is_changed = is_converted || (timers.0.written_bytes() > 0 && due(timers) != due(&inputs.timers()));
    if is_changed { inputs.timeout_at(due(timers)) } else { OnTick::Keep }
}

/// Stores the collections and the timers in `rows`. Returns the oldest version of the module that can read the changes.
/// The state gets at least that version, so the rules for upgrades of states cover rows, too.
fn store_rows<A: Agent>(
    inputs: Inputs<'_>,
    state: &mut A,
    actions: Actions,
    rows: &mut Rows,
) -> Result<u32, HandlerError> {
    let (before, mut version) = (rows.bytes(), actions.version);
    let mut result = rows.store(inputs.context, TIMERS, actions.timers.0);
    state.visit_collections(&mut |Field { name, since, collection }| {
        if collection.rows.written_bytes() > 0 {
            version = version.max(since).max(collection.version);
        }
        if result.is_ok() {
            result = rows.store(inputs.context, name, std::mem::take(&mut collection.rows));
        }
    });
    result.map_err(failed)?;
    if rows.bytes() > before.max(A::MAX_COLLECTION_BYTES) {
        return Err(failed(format!(
            "the agent's collections would have {} bytes, and at most {} are allowed: remove old rows, or raise \
             Agent::MAX_COLLECTION_BYTES",
            rows.bytes(),
            A::MAX_COLLECTION_BYTES
        )));
    }
    Ok(version)
}

pub(super) fn timeout<A: Agent>(inputs: Inputs<'_>, state: StoredState<'_>) -> Result<HandlerOutcome, HandlerError> {
    if let Some(rows) = inputs.rows.filter(|_| !inputs.timers().0.is_empty()) {
        return fire_timers(inputs, (state, rows), command::<A>);
    }
    let (written, state) = (state.version, read::<A>(state)?);
    catch_panic(inputs.id, || {
        encode_outcome(state.handle_timeout_at(inputs.moment, inputs.id), written, |()| {
            encode_to_vec(&()).map_err(failed)
        })
    })?
}

type RunCommand = fn(Inputs<'_>, Option<StoredState<'_>>, (u32, &[u8]), &Caller) -> Ran;

/// Runs the commands of the due timers one after the other, and combines their outcomes. A timer that fails stays due,
/// and does not block the others. If all of them fail, so does the timeout, which is then retried and reported.
fn fire_timers(
    inputs: Inputs<'_>,
    (state, before): (StoredState<'_>, &Rows),
    run: RunCommand,
) -> Result<HandlerOutcome, HandlerError> {
    let clock = || inputs.context.environment::<Registry>().map(Registry::monotonic_time).unwrap_or_default();
    let (now, began, caller) = (inputs.moment.log_time(), clock(), Caller::Agent(inputs.id.clone()));
    // `rows` has its writes in `table`, for the next timer. `logged` collects the same writes for the log.
    let (mut rows, mut logged) = (before.clone(), before.clone());
    let (mut table, seed) = (inputs.context.table().cloned().unwrap_or_default(), inputs.context.table_seed());
    let (mut all, mut bytes, mut failure) = (HandlerOutcome::unchanged(state), 0, None);
    for (name, _) in inputs.timers().after(None).take_while(|(_, due)| *due <= now) {
        let context = &inputs.context.with_table(&table, seed);
        let Some((call, timers)) = Inputs { context, rows: Some(&rows), ..inputs }.timers().fire(&name, now) else {
            continue;
        };
        let mut fired = rows.clone();
        fired.store(context, TIMERS, timers.0).map_err(failed)?;
        let state = all.next_state().unwrap_or(state);
        let ran =
            run(Inputs { context, rows: Some(&fired), ..inputs }, Some(state), (call.version, &call.bytes), &caller);
        let (one, after) = match ran.and_then(|ran| ran.0.check_sizes(context, state).map(|()| ran)) {
            Ok(ran) => ran,
            Err(error) => {
                failure.get_or_insert(error);
                continue;
            }
        };
        let Some(changes) = after.changes_since(&rows) else { continue };
        let size = changes.bytes() + one.outgoing_bytes();
        if bytes > 0 && (bytes + size > MAX_SHARED_BYTES || all.effects.len() + one.effects.len() > MAX_EFFECTS) {
            break;
        }
        (logged, rows, bytes) = (logged.with(changes.clone()), rows.with(changes), bytes + size);
        rows.write_to(&mut table, inputs.id.as_stored());
        all.append(one);
        if all.next == StateChange::Remove || clock().saturating_sub(began) > MAX_SHARED_TIME {
            break;
        }
    }
    if let Some(error) = failure.filter(|_| bytes == 0) {
        return Err(error);
    }
    let timers = Inputs { context: &inputs.context.with_table(&table, seed), rows: Some(&rows), ..inputs }.timers();
    let rows = logged.changes_since(before).map(Box::new);
    Ok(HandlerOutcome { on_tick: inputs.timeout_at(timers.earliest()), rows, ..all })
}

impl HandlerOutcome {
    fn unchanged(StoredState { version, form, .. }: StoredState<'_>) -> Self {
        let (reply, on_tick, effects, told, rows) = Default::default();
        Self { next: StateChange::Keep, version, form, is_newer: false, reply, on_tick, effects, told, rows }
    }

    fn next_state(&self) -> Option<StoredState<'_>> {
        let StateChange::Set(bytes) = &self.next else { return None };
        Some(StoredState { version: self.version, form: self.form, bytes })
    }

    fn check_sizes(&self, context: &rafted_value::Context<'_>, before: StoredState<'_>) -> Result<(), HandlerError> {
        self.too_large(context, Some(before)).map_or_else(|| check_size(context, &self.effects), Err).map_err(failed)
    }

    fn append(&mut self, later: Self) {
        if !matches!(later.next, StateChange::Keep | StateChange::Refuse) {
            (self.next, self.version, self.form) = (later.next, later.version, later.form);
            self.is_newer |= later.is_newer;
        }
        self.effects.extend(later.effects);
        if let Some(told) = later.told {
            self.told = Some(self.told.take().into_iter().flatten().chain(told).collect());
        }
    }
}

/// Encodes the outcome of a handler. The next state is written in the format of `version`. If that would lose data, the
/// state is written in a newer format instead.
fn encode_outcome<A: Agent, R>(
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
    let effects = outcome.effects.into_iter().map(|effect| effect.0).collect::<Result<_, _>>();
    let effects = effects.map_err(|reason| HandlerError::Failed(format!("an effect is invalid: {reason}")))?;
    let told = (!outcome.told.is_empty())
        .then(|| outcome.told.into_iter().collect())
        .transpose()
        .map_err(HandlerError::Malformed)?;
    let form = state_format_id::<A>(version);
    Ok(HandlerOutcome { next, version, form, is_newer, reply, on_tick: outcome.on_tick, effects, told, rows: None })
}
