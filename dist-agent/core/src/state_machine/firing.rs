//! Runs an agent's timeout. If the agent has named timers, the commands of the due ones run one after the other, and
//! their outcomes are combined. A timer that fails is postponed and reported, so it does not block the others.
//!
//! A tick cannot begin a transaction. If a timer makes atomic calls, its outcome is dropped, and the agent sends the
//! timer's command to itself. Until that effect runs, the timer stays set, so that other commands can still cancel it.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_kv::Rows;
use rafted_value::{Context, LogTime};

use super::indexing::add_terms;
use super::local_state::LocalState;
use super::registry::{Registry, local};
use super::results::{check_app_calls, is_in_use_everywhere};
use super::sink_room;
use crate::agent::floors::floor_of;
use crate::agent::module::{Inputs, Module};
use crate::caller::Caller;
use crate::rules::{has_transactions, identifies_effects};
use crate::state_machine::local_state::failed_timeouts::key_of_timer;
use crate::stored::effects::outbox::{MAX_EFFECT_BYTES, MAX_EFFECTS, Outbox, check_size};
use crate::stored::effects::{EffectKind, TimerCall, timer_runs};
use crate::stored::named_timers::{MAX_READ_TIMERS, NamedTimers, StoredTimer, TIMERS};
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::state::{HandlerError, StoredState, failed, too_early};
use crate::stored::timers::{Moment, TIMEOUT_RETRY_AFTER};

/// The due timers of an agent share one outcome, up to this size and this time. The others fire at the next tick.
const MAX_SHARED_BYTES: usize = 512 << 10;
const MAX_SHARED_TIME: Duration = Duration::from_millis(200);

/// After this many failures, the other timers of the agent wait for the next tick. Postponing a timer writes rows, so
/// a large backlog would otherwise fill the log while a sink is down.
const MAX_FAILURES_PER_TICK: usize = 100;

/// The maximum size of one timer's outcome. It leaves room in the log entry for other timers and agents.
const MAX_TIMER_BYTES: usize = 7 << 20;

/// A timer that fires once is postponed by a century while its transaction waits, or is a dead letter.
const WHILE_SENT: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The effects that precede those of the next timer.
#[derive(Clone, Copy)]
struct Preceding<'a> {
    /// The number of bytes that further effects may have.
    room: usize,
    /// The predicted outbox.
    outbox: Option<&'a Outbox>,
    /// The outbox in the leader's replica.
    applied: Option<&'a Outbox>,
    /// The timers with deliveries in the outbox.
    undelivered: &'a BTreeSet<&'a str>,
    /// The effects of the earlier timers of this tick.
    new: &'a [EffectKind],
}

/// Runs an agent's due timers, or else its timeout handler, which was due at `due`. `undelivered`
/// has the timers whose deliveries still wait.
pub(super) fn timeout(
    module: &dyn Module,
    inputs: Inputs<'_>,
    (state, due): (StoredState<'_>, LogTime),
    (outbox, applied): (Option<&Outbox>, Option<&Outbox>),
    undelivered: &BTreeSet<&str>,
) -> Result<HandlerOutcome, HandlerError> {
    let code = module.code_for(state.version);
    let Some(before) = inputs.rows.filter(|_| !inputs.timers().0.is_empty()) else {
        let mut one = code.timeout(inputs, state)?;
        if identifies_effects(inputs.context) {
            timer_runs::derive_ids(&mut one.effects, "", due, None);
        }
        return one.check_sinks(inputs.context, applied).map(|()| one);
    };
    let clock = || local(inputs.context).map(LocalState::monotonic_time).unwrap_or_default();
    let (now, began) = (inputs.moment.log_time(), clock());
    // `rows` has its writes in `table`, for the next timer. `logged` collects the same writes for the log.
    let (mut rows, mut logged) = (before.clone(), before.clone());
    let (mut table, seed) = (inputs.context.table().cloned().unwrap_or_default(), inputs.context.table_seed());
    let (mut all, mut bytes, mut room) =
        (HandlerOutcome::unchanged(state), 0, outbox.map_or(MAX_EFFECT_BYTES, |outbox| outbox.room(inputs.context)));
    let mut failure_count = 0;
    for (name, due) in inputs.timers().after(None).take(MAX_READ_TIMERS).take_while(|(_, due)| *due <= now) {
        let current = Inputs { context: &inputs.context.with_table(&table, seed), ..inputs };
        let preceding = Preceding { room, outbox, applied, undelivered, new: &all.effects };
        let mut one = fire(
            current,
            (all.next_state().unwrap_or(state), &rows),
            (&name, due, preceding),
            code,
            &mut failure_count,
        )?;
        let Some(changes) = one.rows.take() else { continue };
        let size = changes.bytes() + one.outgoing_bytes();
        if bytes > 0 && (bytes + size > MAX_SHARED_BYTES || all.effects.len() + one.effects.len() > MAX_EFFECTS) {
            break;
        }
        (logged, rows) = (logged.with((*changes).clone()), rows.with(*changes));
        (bytes, room) = (bytes + size, room - one.effect_bytes());
        rows.write_to(&mut table, inputs.id.as_stored());
        all.append(one);
        if matches!(all.next, StateChange::Remove | StateChange::Erase)
            || failure_count == MAX_FAILURES_PER_TICK
            || clock().saturating_sub(began) > MAX_SHARED_TIME
        {
            break;
        }
    }
    let timers = Inputs { context: &inputs.context.with_table(&table, seed), rows: Some(&rows), ..inputs }.timers();
    let rows = logged.changes_since(before).map(Box::new);
    Ok(HandlerOutcome { on_tick: inputs.timeout_at(timers.earliest()), rows, ..all })
}

/// Fires, skips or postpones one timer. Changes nothing if an earlier timer has cancelled or moved it. Reports only the
/// first failure of a tick, so that one agent cannot crowd the others out of the health report.
fn fire(
    inputs: Inputs<'_>,
    (state, rows): (StoredState<'_>, &Rows),
    (name, due_at, Preceding { room, outbox, applied, undelivered, new }): (&str, LogTime, Preceding<'_>),
    code: &dyn Module,
    failure_count: &mut usize,
) -> Result<HandlerOutcome, HandlerError> {
    let (inputs, now) = (Inputs { rows: Some(rows), ..inputs }, inputs.moment.log_time());
    let with_timers = |timers: NamedTimers| {
        let mut rows = rows.clone();
        rows.store(inputs.context, TIMERS, timers.0).map(|()| rows).map_err(failed)
    };
    let with_rows =
        |(outcome, after): (_, Rows)| HandlerOutcome { rows: after.changes_since(rows).map(Box::new), ..outcome };
    let Some((due, mut timers)) = inputs.timers().fire(name, now) else { return Ok(HandlerOutcome::unchanged(state)) };
    let Some(is_dropped) = (if due.is_job() { is_dropped_job(inputs, name) } else { Some(false) }) else {
        return Ok(HandlerOutcome::unchanged(state));
    };
    if is_dropped
        || code.is_removed((due.command.version, &due.command.bytes), state.version.max(floor_of(code.name())))
    {
        tracing::warn!(
            id = inputs.id.as_stored(),
            name,
            "timer was cancelled, because its job or its method is removed"
        );
        timers.cancel(name);
        return Ok(with_rows((HandlerOutcome::unchanged(state), with_timers(timers)?)));
    }
    report_old_calendar(inputs, name, &due);
    let moved = timers.follow_calendar(name, &due, now);
    let (fired, caller) = (with_timers(timers)?, Caller::Agent(inputs.id.clone()));
    let waits_for_sink = due.is_declared && due.repeats() && undelivered.contains(name);
    let mut calls = outbox.into_iter().flat_map(|outbox| &outbox.waiting).filter_map(|sent| sent.kind.timer_call());
    let waits_for_run = due.repeats() && calls.any(|call| call.name == name && call.times == due.hash_of_times());
    if moved.is_ok() && (waits_for_sink || waits_for_run || due.has_already_run()) {
        return Ok(with_rows((HandlerOutcome::unchanged(state), fired)));
    }
    let (local, timer) = (local(inputs.context), key_of_timer(inputs.id.as_stored(), name));
    let postpone = |until: LogTime| {
        local.inspect(|local| local.failed_timeouts.postponed(&timer, until));
        Ok(with_rows((HandlerOutcome::unchanged(state), with_timers(inputs.timers().postponed(name, until)?)?)))
    };
    // A timer that a command has set again is no retry. The retry of a repeating timer may have no delay.
    let delay = due.delay_of(due_at);
    let may_be_retry = due.period > 0 || !delay.is_zero();
    if let Some(until) =
        local.filter(|_| may_be_retry).and_then(|local| local.timer_retries.waits_until((code.name(), &timer), now))
    {
        return postpone(until);
    }
    let began = local.map(LocalState::monotonic_time).unwrap_or_default();
    let call = (due.command.version, &due.command.bytes[..]);
    let moment = Moment { timer_run: Some(due.run_id(inputs.id.as_stored(), name, due_at)), ..inputs.moment };
    let mut ran = moved
        .and_then(|()| code.run(Inputs { rows: Some(&fired), moment, ..inputs }, Some(state), call, &caller))
        .map(with_rows);
    if ran.as_ref().is_ok_and(|one| one.effects.iter().any(EffectKind::is_atomic)) {
        let (time, run) = (due.regular_time(due_at), moment.timer_run.unwrap_or_default());
        let call = TimerCall { name: name.to_owned(), times: due.hash_of_times(), time, salt: due.salt, run };
        let effects = vec![EffectKind::of_timer(inputs.id.as_stored(), due.command.clone(), call)];
        let until = now.saturating_add(WHILE_SENT);
        let after = if due.repeats() { fired } else { with_timers(inputs.timers().postponed(name, until)?)? };
        let outcome = with_rows((HandlerOutcome { effects, ..HandlerOutcome::unchanged(state) }, after));
        ran = if has_transactions(inputs.context) { Ok(outcome) } else { Err(too_early("`atomic`")) };
    }
    if let Ok(HandlerOutcome { effects, .. }) = &mut ran {
        let undelivered = undelivered.iter().copied().chain(new.iter().filter_map(EffectKind::timer));
        timer_runs::drop_needless_withdrawals(effects, undelivered);
        if due.is_declared {
            timer_runs::mark(effects, name);
        }
        if identifies_effects(inputs.context) {
            timer_runs::derive_ids(effects, name, due.regular_time(due_at), due.salt);
        }
    }
    // If an index method fails, only this timer must be postponed.
    let ran = ran.and_then(|mut one| add_terms(inputs, Some(state), false, &mut one).map(|()| one));
    let has_code_failed = matches!(ran, Err(HandlerError::Failed(_) | HandlerError::Malformed(_)));
    match ran.and_then(|one| {
        one.check_sizes(inputs.context, state, room)?;
        one.check_sinks(inputs.context, applied)?;
        check_app_calls(inputs.context, &one)?;
        if sink_room::has_too_many_timer_runs(outbox, new, &one.effects) {
            return Err(HandlerError::OutboxFull);
        }
        one.check_hold(inputs).and_then(|()| one.check_format(inputs.context))
    }) {
        Err(
            error @ (HandlerError::Failed(_)
            | HandlerError::Malformed(_)
            | HandlerError::TooEarly(_)
            | HandlerError::OutboxFull
            | HandlerError::Exists),
        ) => {
            if let (Some(local), HandlerError::Failed(_) | HandlerError::Malformed(_)) = (local, &error) {
                local.record_failure(inputs.id.as_stored(), "timer", &error.to_string());
            }
            let is_first = *failure_count == 0;
            *failure_count += 1;
            // A sink that is down may hold up many timers, and is logged already.
            if is_first && error != HandlerError::OutboxFull {
                tracing::warn!(
                    id = inputs.id.as_stored(),
                    name,
                    reason = error.to_string(),
                    "timer could not run; will retry"
                );
            }
            if let Some(local) = local.filter(|_| is_first) {
                local.failed_timeouts.failed(&timer, now, format!("the timer {name:?}: {error}"));
            }
            postpone(match local.filter(|_| has_code_failed) {
                Some(local) => back_off(local, (code, &timer), (now, began), may_be_retry.then_some(delay)),
                // The timer waits for a sink or an upgrade, and should run soon afterwards.
                None => now.saturating_add(TIMEOUT_RETRY_AFTER),
            })
        }
        result => {
            local.inspect(|local| local.failed_timeouts.ran(&timer));
            local.filter(|_| result.is_ok()).inspect(|local| local.timer_retries.ran((code.name(), &timer)));
            result
        }
    }
}

/// Runs the command of a timer that makes atomic calls, unless the timer was cancelled, or has got other times.
pub(super) fn run_later(
    module: &dyn Module,
    inputs: Inputs<'_>,
    state: Option<StoredState<'_>>,
    TimerCall { name, times, time, salt, run }: &TimerCall,
) -> Result<HandlerOutcome, HandlerError> {
    let ((state, before), mut timers) = (state.zip(inputs.rows).ok_or(HandlerError::NotFound)?, inputs.timers());
    let Some(timer) = timers.get(name).filter(|timer| timer.hash_of_times() == *times) else {
        return Ok(HandlerOutcome::unchanged(state));
    };
    let mut fired = before.clone();
    if !timer.repeats() {
        timers.cancel(name);
        fired.store(inputs.context, TIMERS, timers.0).map_err(failed)?;
    }
    let inputs = Inputs { rows: Some(&fired), moment: Moment { timer_run: Some(*run), ..inputs.moment }, ..inputs };
    let command = (timer.command.version, &timer.command.bytes[..]);
    let code = module.code_for(state.version.max(command.0).max(floor_of(module.name())));
    let (mut outcome, mut after) = code.run(inputs, Some(state), command, &Caller::Agent(inputs.id.clone()))?;
    // If the method itself returns `Err`, the timer counts as fired.
    if outcome.is_refusal() {
        (outcome, after) = (HandlerOutcome::unchanged(state), fired.clone());
    }
    if timer.is_declared {
        timer_runs::mark(&mut outcome.effects, name);
    }
    timer_runs::derive_ids(&mut outcome.effects, name, *time, *salt);
    let on_tick = inputs.timeout_at(Inputs { rows: Some(&after), ..inputs }.timers().earliest());
    Ok(HandlerOutcome { on_tick, rows: after.changes_since(before).map(Box::new), ..outcome })
}

fn report_old_calendar(inputs: Inputs<'_>, name: &str, timer: &StoredTimer) {
    let old = timer.calendar.as_deref().filter(|calendar| calendar.as_in_crontab().is_some());
    if let Some((calendar, local)) = old.zip(local(inputs.context))
        && local.old_cron_timers.record(inputs.id.module(), inputs.moment.log_time())
    {
        let (id, expression) = (inputs.id.as_stored(), calendar.expression());
        tracing::warn!(id, name, expression, "a cron timer runs on more days than in crontab; set it again");
    }
}

/// Returns the next due time of a timer whose code has failed. `began` is the start of that code on the monotonic
/// clock. If the run may have been a retry, `delay` is how far it was postponed.
fn back_off(
    local: &LocalState,
    (code, timer): (&dyn Module, &str),
    (now, began): (LogTime, Duration),
    delay: Option<Duration>,
) -> LogTime {
    let since = local.failed_timeouts.since(timer).unwrap_or(now);
    let seen_for = Duration::from_millis(now.as_millis().saturating_sub(since.as_millis()));
    let spent = local.monotonic_time().saturating_sub(began);
    let cost = code.runner_gate().map_or(spent, |gate| gate.timer_cost(code.name(), spent));
    local.timer_retries.failed(
        (code.name(), timer),
        now,
        delay.map_or(Duration::ZERO, |delay| delay.max(seen_for)),
        cost,
    )
}

/// Whether no node declares this job any more. Returns `None` if this node is still starting, and cannot know.
fn is_dropped_job(inputs: Inputs<'_>, name: &str) -> Option<bool> {
    let registry = inputs.context.environment::<Registry>()?;
    if registry.jobs.contains(inputs.id, name) {
        return Some(false);
    }
    // The job may have a new name, which cannot be declared until the module's newest version is in use.
    let module = registry.module(inputs.id.module())?;
    Some(registry.local.has_common_jobs()? && is_in_use_everywhere(inputs.context, inputs.id, module))
}

impl HandlerOutcome {
    pub(crate) fn unchanged(StoredState { version, form, .. }: StoredState<'_>) -> Self {
        let (reply, on_tick, effects, told, rows, terms) = Default::default();
        Self {
            next: StateChange::Keep,
            version,
            form,
            is_newer: false,
            reply,
            on_tick,
            effects,
            told,
            rows,
            terms,
            newer_item: None,
        }
    }

    fn next_state(&self) -> Option<StoredState<'_>> {
        let StateChange::Set(bytes) = &self.next else { return None };
        Some(StoredState { version: self.version, form: self.form, bytes })
    }

    /// Checks the sizes that could make the whole timeout fail. `room` is the number of bytes that effects may have.
    fn check_sizes(&self, context: &Context<'_>, before: StoredState<'_>, room: usize) -> Result<(), HandlerError> {
        self.too_large(context, Some(before))
            .map_or_else(|| check_size(context, &self.effects), Err)
            .map_err(failed)?;
        if self.bytes() > MAX_TIMER_BYTES {
            return Err(failed(format!("it writes {} bytes, and at most {MAX_TIMER_BYTES} are allowed", self.bytes())));
        }
        if self.effect_bytes() > room { Err(HandlerError::OutboxFull) } else { Ok(()) }
    }

    fn check_hold(&self, inputs: Inputs<'_>) -> Result<(), HandlerError> {
        let local = local(inputs.context).filter(|_| self.is_newer);
        match local.and_then(|local| local.in_use(inputs.id.module())) {
            Some(in_use) if in_use.is_held && in_use.version < self.version => Err(failed(format!(
                "it needs version {}, and upgrades are on hold: run `ctl upgrade hold --end`",
                self.version
            ))),
            _ => Ok(()),
        }
    }

    fn check_sinks(&self, context: &Context<'_>, outbox: Option<&Outbox>) -> Result<(), HandlerError> {
        if sink_room::is_full(context, outbox, &self.effects, false) { Err(HandlerError::OutboxFull) } else { Ok(()) }
    }

    /// The size of the effects that need room in the outbox.
    fn effect_bytes(&self) -> usize {
        self.effects.iter().filter(|kind| kind.sink().is_none()).map(EffectKind::bytes).sum()
    }

    fn append(&mut self, later: Self) {
        self.told.take_if(|_| later.forgets());
        if !matches!(later.next, StateChange::Keep | StateChange::Refuse) {
            (self.next, self.version, self.form) = (later.next, later.version, later.form);
            self.is_newer |= later.is_newer;
        }
        self.terms = later.terms.or(self.terms.take());
        self.effects.extend(later.effects);
        if let Some(told) = later.told {
            self.told = Some(self.told.take().into_iter().flatten().chain(told).collect());
        }
    }
}
