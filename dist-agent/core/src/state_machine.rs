//! The state machine of one agent: applies commands, timeouts and queries to an [`AgentCell`]. The cell contains the
//! agent's encoded state, its timer, and the incarnation of its quota. A *quota* is a tenant with a limited number of
//! *slots*, one for each agent. A quota's *incarnation* is a number that increases when the quota is deleted and
//! created again.
//!
//! ```text
//!   absent --- command that sets a state, with a slot from its quota ---> active --- command ---> active
//!     ^                                                                      |   --- timeout ---> active
//!     +------ command or timeout that removes it, deactivation, drop --------+
//! ```
//!
//! An agent whose quota was deleted counts as absent, even if the quota was created again. Each request carries the
//! quota's incarnation. If the agent's cell has an older incarnation than the request, the replica knows that the agent
//! belongs to a deleted quota.
//!
//! # States that a program cannot read
//! Nodes may run different builds of the application, called *programs* here, with different versions of a module (an
//! agent type). Still, replicas must stay identical, and a command that ran must not be lost. Suppose that a replica
//! gets a command for an agent, and cannot read that agent's state. The replica may skip the command only if all other
//! replicas are certain to skip it, too. Otherwise the replica stops. A stopped replica is restarted every few seconds,
//! and tries the command again. It continues once it can run the command.
//!
//! | version of the state | result of a command | result of a timeout |
//! |---|---|---|
//! | newer than the program | the replica stops; replicas with newer programs run the command | the replica stops |
//! | too old for the program, and an older program may have run the command | the replica stops | the replica stops |
//! | too old for the program, and no node runs an older program | only this agent fails | the timeout is retried |
//!
//! To tell the last two rows apart, a replica looks at the command's version. A sender encodes each command in the
//! newest module version that all nodes support. So if a command has this program's own version, no node was running an
//! older program when the command was sent. A timeout has no version, so the replica instead checks the module versions
//! that the nodes publish.
//!
//! One risk remains. A future program may be able to read a state that is too old for this program. If the future
//! program replays the log, it runs the commands that this program skipped. Those commands then take effect, although
//! their callers received an error. To make this rare, a sender refuses a command unless all nodes can read the agent's
//! state (`CommandExecution::check_state`). A command for an unreadable state can still reach the log in two cases: an
//! older program sent it, or it was sent while the agent was being restored from a backup. The command is then skipped.
#![allow(missing_docs, reason = "public only for the node")]

pub(crate) mod hook_adapter;
mod page_queries;
#[cfg(feature = "node")]
mod selecting;
mod user_queries;
mod row_queries;
mod decision;
pub(crate) mod converting;
mod due_timeout;
mod restoring;
mod jobs;
mod firing;
mod sink_room;
pub(crate) mod indexing;
pub(crate) mod results;
pub(crate) mod history;
mod settling;
pub mod registry;
pub mod local_state;
pub mod size_warning;

use std::time::Duration;

use raft_kv::{
    Decided, Deciding, FurtherRows, HistoryEntry, KeyedValue, Label, Next, OlderForms, Outcome, Recorder, Recording,
    RemoteQueries, RequestRules, RowRole, Rows, Transactions,
};
use rafted_value::{Context, LogTime, PendingPermit};

use self::history::{erasing, reading, recording, rewinding};
use self::indexing::StateSource;
use self::local_state::LocalState;
use self::registry::{Registry, local};
use self::results::{
    check_growth, find_module, find_refusal, report_on_replica, run_decided, run_handled, unknown_module,
};
use self::user_queries::Asker;
use crate::agent::module::Inputs;
use crate::caller::Caller;
use crate::config::DEFAULT_HANDLER_LIMIT;
use crate::error::IdempotencyKey;
use crate::forms::{CELL, LEADER_DECIDES_SINCE};
use crate::released::command::AgentCommand;
use crate::released::older_cells;
use crate::rules::Rules;
use crate::runner_gate::RunnerGate;
use crate::stored::command::{Call, Command};
use crate::stored::effects::outbox::Outbox;
use crate::stored::history::{Cause, Reason};
use crate::stored::listeners::feed::{Feed, Position};
use crate::stored::listeners::stored_feed::StoredFeed;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, AgentReply, Outgoing, Refusal, TYPE_NAME, refuse};
use crate::stored::state::HandlerError;
use crate::stored::timers::{Schedule, tick_begins};

impl KeyedValue for AgentCell {
    const NAME: &'static str = TYPE_NAME;
    const VERSION: u32 = CELL.newest();
    const IS_BUILT_IN: bool = true;
    const RECORDING: Option<&'static dyn Recording<Self>> = Some(&Features);
    const FURTHER_ROWS: Option<&'static dyn FurtherRows<Self>> = Some(&Features);
    const REMOTE_QUERIES: &'static dyn RemoteQueries<Self> = &Features;
    const REQUESTS: &'static dyn RequestRules<Self> = &Features;
    const TRANSACTIONS: Option<&'static dyn Transactions<Self>> = Some(&Features);
    type Command = AgentCommand;
    type Reply = AgentReply;
    type Query = AgentQuery;
    type Answer = AgentAnswer;

    fn version_in(forms: u32) -> u32 {
        CELL.at(forms)
    }

    fn older<F: OlderForms<Self>>(version: u32, forms: F) -> F::Found {
        older_cells::select(version, forms)
    }

    fn may_be_large(command: &AgentCommand) -> bool {
        command.may_be_large()
    }

    fn shares_entries(_: u32) -> bool {
        true
    }

    const PARKS: bool = true;
    const DECIDES: bool = true;
    const DECIDES_SINCE: u32 = LEADER_DECIDES_SINCE;

    fn decide(deciding: &Deciding<'_, Self>, key: &str, command: AgentCommand) -> Decided<Self> {
        decision::decide(deciding, key, command.into())
    }

    fn decide_timeout(deciding: &Deciding<'_, Self>, key: &str) -> Decided<Self> {
        decision::decide_timeout(deciding, key)
    }

    fn decision_limit(context: &Context<'_>) -> Duration {
        local(context).map_or(DEFAULT_HANDLER_LIMIT, LocalState::handler_limit)
    }

    /// Never called. A query needs the registry, so [`KeyedValue::query_in`] handles it and gets the registry from the
    /// context.
    fn query(&self, _: &str, _: AgentQuery) -> AgentAnswer {
        AgentAnswer::UnknownModule
    }

    fn command_in(
        context: &Context<'_>,
        current: Option<&Self>,
        key: &str,
        command: AgentCommand,
    ) -> Outcome<Self, AgentReply> {
        Features.command(context, current, key, command, &mut Recorder::default())
    }

    fn query_in(&self, context: &Context<'_>, key: &str, query: AgentQuery) -> AgentAnswer {
        Features.answer(self, context, Self::query_time(context), key, query)
    }

    fn size(&self) -> u64 {
        let state = self.state.as_ref().map_or(0, Vec::len);
        let feed = self.feed().map_or(0, StoredFeed::bytes);
        (state + self.outbox.as_ref().map_or(0, |outbox| outbox.bytes()) + feed) as u64
    }

    fn rows(&self) -> Option<&Rows> {
        Some(&self.rows)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.rows)
    }

    /// The leader carries out waiting effects, and reports dead letters and large agents.
    fn has_work(&self) -> bool {
        self.may_be_near_limit() || self.stays_in_memory()
    }

    fn deadline(&self) -> Option<LogTime> {
        let paused_until = self.rewinding().map(|rewinding| rewinding.next_step).or(self.held_until());
        paused_until.or_else(|| self.schedule.due().map(|tick| tick_begins(tick, self.tick_interval())))
    }

    fn account(key: &str) -> Option<&str> {
        key.split_once('/').map(|(quota, _)| quota)
    }

    fn timeout(context: &Context<'_>, current: &Self, key: &str) -> Outcome<Self, ()> {
        Features.timeout(context, current, key, &mut Recorder::default())
    }

    fn group(key: &str) -> Option<&str> {
        Self::history_group(key)
    }

    /// An idle agent does not grow, so the report of its size can wait for its next command.
    fn stays_in_memory(&self) -> bool {
        self.outbox.iter().any(|outbox| outbox.has_effects_to_send() || outbox.kept_letters().next().is_some())
    }

    /// Effects that wait only for sinks need no memory.
    fn parks_with_work(&self) -> bool {
        self.outbox.as_ref().is_some_and(|outbox| outbox.waiting.iter().all(|effect| effect.kind.sink().is_some()))
    }

    fn label(&self) -> Label {
        Label::new(self.activation.incarnation, self.activation.reservation, self.takes_slot())
    }
}

/// The features of raft-kv that agents use.
struct Features;

impl RequestRules<AgentCell> for Features {
    fn finishes_work(&self, command: &AgentCommand) -> bool {
        command.finishes_work()
    }

    fn is_failure(&self, reply: &AgentReply) -> bool {
        !matches!(reply, AgentReply::Ran { .. })
    }

    fn refusal_of_kind(&self, kind: u8) -> Option<AgentReply> {
        AgentReply::of_refusal_kind(kind)
    }

    fn is_numbered(&self, client: &str) -> bool {
        IdempotencyKey::is_numbered(client)
    }
}

impl FurtherRows<AgentCell> for Features {
    fn list<'a>(&self, cell: &'a AgentCell) -> Vec<(RowRole, &'a Rows)> {
        let feed = cell.feed().map(|feed| (RowRole::Side, &feed.rows));
        let draft = cell.rewinding().and_then(|rewinding| Some((RowRole::Draft, rewinding.draft.as_ref()?)));
        feed.into_iter()
            .chain(draft)
            .chain(cell.backlog_rows().into_iter().map(|rows| (RowRole::Extra, rows)))
            .collect()
    }

    fn visit_mut(&self, cell: &mut AgentCell, visit: &mut dyn FnMut(RowRole, &mut Rows)) {
        if let Some(feed) = cell.feed_mut() {
            visit(RowRole::Side, &mut feed.rows);
        }
        if let Some(draft) = cell.rewinding_mut().and_then(|rewinding| rewinding.draft.as_mut()) {
            visit(RowRole::Draft, draft);
        }
        cell.backlog_rows_mut().into_iter().for_each(|rows| visit(RowRole::Extra, rows));
    }
}

impl RemoteQueries<AgentCell> for Features {
    fn permit(
        &self,
        context: &Context<'_>,
        (quota, module): (&str, &str),
        query: &AgentQuery,
    ) -> Option<PendingPermit> {
        let is_scan = matches!(query, AgentQuery::Select(select) if select.is_for_page || select.asked.is_some());
        let for_scan = || local(context).filter(|_| is_scan).map(|local| local.scans.enter());
        runner_gate(context, || module, query).map(|gate| gate.enter_query(quota, module)).or_else(for_scan)
    }

    fn time(&self, context: &Context<'_>) -> LogTime {
        AgentCell::query_time(context)
    }

    fn answer(
        &self,
        cell: &AgentCell,
        context: &Context<'_>,
        now: LogTime,
        key: &str,
        query: AgentQuery,
    ) -> AgentAnswer {
        cell.query_for(context, (now, &mut Asker::Single), key, query)
    }

    fn answer_in_page(
        &self,
        cell: &AgentCell,
        context: &Context<'_>,
        now: LogTime,
        key: &str,
        query: AgentQuery,
    ) -> (AgentAnswer, bool) {
        let mut asker = Asker::Search;
        (cell.query_for(context, (now, &mut asker), key, query), asker == Asker::StoppedSearch)
    }

    fn answer_page(
        &self,
        context: &Context<'_>,
        now: LogTime,
        module: &str,
        query: AgentQuery,
        cells: &mut dyn Iterator<Item = (String, AgentCell)>,
    ) -> Vec<(String, AgentAnswer)> {
        page_queries::answer(context, now, module, query, cells)
    }

    fn clock(&self, context: &Context<'_>) -> Duration {
        local(context).map(LocalState::monotonic_time).unwrap_or_default()
    }
}

impl Recording<AgentCell> for Features {
    fn command(
        &self,
        context: &Context<'_>,
        current: Option<&AgentCell>,
        key: &str,
        command: AgentCommand,
        recorder: &mut Recorder,
    ) -> Outcome<AgentCell, AgentReply> {
        let mut command = Command::from(command);
        let source = StateSource::of(&mut command);
        let reason = recorder.earliest.and_then(|_| command.reason());
        let is_final = !matches!(&command, Command::Call(call) if call.command.origin.is_none());
        let mut outcome = match current.filter(|cell| cell.rewinding().is_some()) {
            None => run(context, current, key, command, recorder),
            Some(cell) => run_during_rewind(context, cell, key, command, recorder),
        };
        recorder.refusal = outcome.reply.refusal_kind().filter(|_| Rules::of(context).marks_refusals);
        // A key that forgets refusals forgets failures, too. So its command can run once the code is corrected.
        outcome.ran &= is_final || recorder.refusal.is_none();
        let reply = match &outcome.reply {
            AgentReply::Ran { reply, .. } | AgentReply::Declined(reply) => Some(&reply[..]),
            _ => None,
        };
        finish(context, (key, current), &mut outcome.next, reason.map(|reason| (reason, reply)), recorder);
        recorder.terms = source.term_change(current, &outcome.next, Some(&outcome.reply));
        outcome
    }

    fn timeout(
        &self,
        context: &Context<'_>,
        current: &AgentCell,
        key: &str,
        recorder: &mut Recorder,
    ) -> Outcome<AgentCell, ()> {
        if let Some(running) = current.rewinding() {
            let Outcome { next, reply, .. } =
                rewinding::step(context, (key, Some(current)), (running.request, current.refires_timers()), recorder);
            recorder.terms = StateSource::Rewind.term_change(Some(current), &next, Some(&reply));
            return Outcome { next, ..Outcome::keep(()) };
        }
        let moment = current.moment(context);
        let mut outcome = match current.schedule {
            _ if current.held_until().is_some() => restoring::release(context, Some(current), (false, None), ()),
            Schedule::Deactivate { due, .. } if due <= moment.tick() && current.state.is_none() => {
                settling::expire(context, key, current)
            }
            Schedule::Deactivate { due, .. } if due <= moment.tick() => {
                current.end_agent(context, Outgoing::of(current), ())
            }
            Schedule::Timeout { due } if due <= moment.tick() => due_timeout::run(context, current, key, moment),
            _ => Outcome::keep(()),
        };
        let cause = if matches!(current.schedule, Schedule::Timeout { .. }) { Cause::Timer } else { Cause::Expiry };
        let reason = recorder.earliest.filter(|_| current.held_until().is_none()).map(|_| (cause.into(), None));
        finish(context, (key, Some(current)), &mut outcome.next, reason, recorder);
        let source = if current.held_until().is_some() { StateSource::Kept } else { StateSource::Other };
        recorder.terms = source.term_change(Some(current), &outcome.next, None);
        outcome
    }

    fn removal_entry(&self, context: &Context<'_>, cell: &AgentCell, key: &str) -> Option<HistoryEntry> {
        recording::entry(context, key, (Some(cell), &Next::Remove), (Cause::End.into(), None))
    }

    fn read(
        &self,
        context: &Context<'_>,
        (now, earliest): (LogTime, Option<LogTime>),
        current: Option<&AgentCell>,
        key: &str,
        query: &[u8],
    ) -> Vec<u8> {
        reading::answer(context, now, (key, current), earliest, query).unwrap_or_default()
    }

    fn on_unindexed(&self, context: &Context<'_>) {
        indexing::wake_backfill(context);
    }
}

impl AgentCell {
    pub(crate) fn query_time(context: &Context<'_>) -> LogTime {
        let logged = context.log_time();
        local(context).map_or(logged, |local| local.query_time(logged))
    }

    fn query_for(
        &self,
        context: &Context<'_>,
        asked: (LogTime, &mut Asker),
        key: &str,
        query: AgentQuery,
    ) -> AgentAnswer {
        let gate = runner_gate(context, || Self::history_group(key).unwrap_or_default(), &query);
        let answer = self.answer_query(context, asked, key, query);
        // An outage says nothing about this agent, and another replica may have runners.
        if let Some(Err(cause)) = gate.map(RunnerGate::check) {
            context.cannot_run(cause);
        }
        answer
    }

    fn answer_query(
        &self,
        context: &Context<'_>,
        (now, asker): (LogTime, &mut Asker),
        key: &str,
        query: AgentQuery,
    ) -> AgentAnswer {
        let (query, caller) = match query {
            AgentQuery::User(query) => (query, Caller::Unknown),
            AgentQuery::From(parts) => (parts.0, parts.1.map_or(Caller::Program, Caller::from)),
            AgentQuery::CountOld(batch) => return converting::count(context, key, self, &batch),
            AgentQuery::Terms => return indexing::answer(context, key, self),
            AgentQuery::IsUntouched => return AgentAnswer::Answer(vec![jobs::is_untouched(context, key, self).into()]),
            #[cfg(feature = "node")]
            AgentQuery::Select(query) => {
                let (Ok(answer) | Err(answer)) = selecting::answer(context, (now, asker), (key, self), &query);
                return answer;
            }
            #[cfg(not(feature = "node"))]
            AgentQuery::Select(_) => return AgentAnswer::Malformed(crate::selecting::WHOLE_STATE.to_owned()),
            AgentQuery::Cell => return self.saved(context, key),
            AgentQuery::CellPart { offset } => return self.saved_part(context, key, offset),
            AgentQuery::SavedRows { from } => return self.saved_rows(context, key, &from),
            AgentQuery::Rows { incarnation, .. }
            | AgentQuery::CheckExists { incarnation }
            | AgentQuery::Told { incarnation, .. }
                if incarnation != self.activation.incarnation =>
            {
                return AgentAnswer::NotFound { newer: self.activation.incarnation > incarnation };
            }
            AgentQuery::Rows { .. } | AgentQuery::CheckExists { .. } if self.state.is_none() => {
                return AgentAnswer::NotFound { newer: false };
            }
            AgentQuery::CheckExists { .. } => return AgentAnswer::Answer(Vec::new()),
            AgentQuery::Rows { query, .. } => return self.page(context, key, &query),
            AgentQuery::Told { after, .. } => {
                let Some(feed) = self.feed() else { return AgentAnswer::NotFound { newer: false } };
                let after = Position { epoch: after.0, number: after.1 };
                if after == Position::END {
                    return AgentAnswer::Told(Box::new(Feed::empty_at(feed.newest.end())));
                }
                let kept = feed.after(context, key, after);
                return AgentAnswer::Told(Box::new(match local(context) {
                    Some(local) if kept.begin() != after => local.evicted_messages.after(key, &kept, after),
                    _ => kept,
                }));
            }
            AgentQuery::EffectFailures => {
                let failures = local(context).map(|local| local.effect_health.failures_of(key));
                return AgentAnswer::EffectFailures(failures.unwrap_or_default());
            }
            AgentQuery::Effects => {
                let outbox = self.outbox.clone().map(|outbox| outbox.unmarked());
                return AgentAnswer::Effects { log_time: context.log_time().as_millis(), outbox };
            }
        };
        user_queries::answer(context, (now, asker), (key, self), (&query, &caller))
    }

    pub(crate) fn history_group(key: &str) -> Option<&str> {
        key.split('/').nth(1)
    }
}

/// Returns the gate that a query must pass, if it calls a runner for the agents of `module`.
fn runner_gate<'a>(
    context: &Context<'_>,
    module: impl FnOnce() -> &'a str,
    query: &AgentQuery,
) -> Option<&'static RunnerGate> {
    let gates = &context.environment::<Registry>()?.runner_gates;
    match query {
        _ if gates.is_empty() => None,
        AgentQuery::User(_) | AgentQuery::From(_) | AgentQuery::Terms => gates.get(module()).copied(),
        AgentQuery::Select(select) if select.needs_code => gates.get(module()).copied(),
        AgentQuery::CountOld(batch) => gates.get(batch.module.as_str()).copied(),
        _ => None,
    }
}

/// Completes the next cell of a command or timeout. With a reason and the reply, it also records the change.
fn finish(
    context: &Context<'_>,
    (key, current): (&str, Option<&AgentCell>),
    next: &mut Next<AgentCell>,
    reason: Option<(Reason, Option<&[u8]>)>,
    recorder: &mut Recorder,
) {
    erasing::finish(context, next, recorder);
    if let Some(local) = local(context).filter(|_| recorder.erases) {
        local.forget(key);
    }
    store_messages(context, key, next);
    report_new_effects(context, current, key, next);
    recorder.entry = match reason {
        Some((reason, _)) if recorder.erases => recording::entry_of_forgetting(context, next, reason),
        Some(reason) => recording::entry(context, key, (current, next), reason),
        None => recorder.entry.take(),
    };
    // This comes last, because the steps above read the new effects in the outbox.
    if let Next::Set(AgentCell { outbox: Some(outbox), .. }) = next {
        outbox.store_backlogs(context, key, current.and_then(|cell| cell.outbox.as_deref()));
    }
}

/// While an agent is being rewound, it can only be deleted, and its effects continue.
fn run_during_rewind(
    context: &Context<'_>,
    cell: &AgentCell,
    key: &str,
    command: Command,
    recorder: &mut Recorder,
) -> Outcome<AgentCell, AgentReply> {
    if matches!(command, Command::Rewind { .. } | Command::Erase { .. } | Command::Drop { .. } | Command::End { .. }) {
        return run(context, Some(cell), key, command, recorder);
    }
    if command.reason().is_some() {
        return refuse(Refusal::Rewinding);
    }
    let outcome = run(context, Some(cell), key, command, recorder);
    let next = match outcome.next {
        Next::Keep => return outcome,
        Next::Set(next) => next,
        Next::Remove => AgentCell::blank(cell.activation.incarnation),
    };
    Outcome { next: Next::Set(next.with_task(cell.task().cloned())), ..outcome }
}

fn run(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    key: &str,
    command: Command,
    recorder: &mut Recorder,
) -> Outcome<AgentCell, AgentReply> {
    match command {
        Command::Call(call) => run_call(context, current, key, call),
        Command::Timeout(decided) => match current {
            Some(cell) => due_timeout::run_decided(context, cell, key, decided),
            None => refuse(Refusal::TooLate),
        },
        Command::End { incarnation } if current.is_some_and(|cell| has_unsent_effects(cell, incarnation)) => {
            refuse(Refusal::TooManyEffects)
        }
        Command::Drop { incarnation } | Command::End { incarnation } => match current {
            Some(cell) if cell.activation.incarnation <= incarnation => {
                // The quota may be deleted, and its name may go to another tenant.
                local(context).inspect(|local| local.failures.retain(|failure| failure.agent != key));
                Outcome::remove(AgentReply::Dropped)
            }
            _ => Outcome::keep(AgentReply::Dropped),
        },
        Command::Erase { incarnation, force } => erasing::erase(current, (incarnation, force), recorder),
        Command::Forget { incarnation, .. } => erasing::forget(current, incarnation),
        Command::Rewind { request, refires } => rewinding::step(context, (key, current), (request, refires), recorder),
        Command::Restore { saved, is_held, undoes_after } => {
            let outcome = restoring::restore(context, (key, current), &saved, is_held);
            let is_written = matches!(outcome.next, Next::Set(_));
            recorder.undoes_after = undoes_after.filter(|_| is_written).map(LogTime::from_millis);
            outcome
        }
        Command::Release { sends_effects, restore } => {
            restoring::release(context, current, (sends_effects, restore), AgentReply::Released)
        }
        // The leader leaves a conversion undecided only if the module is retired.
        Command::Convert(_) => refuse(Refusal::UnknownModule),
        Command::Converted(decision) => converting::apply(context, current, decision),
        Command::Settle(settlement) => settling::settle(context, current, settlement),
        Command::Claim(request) => settling::claim(context, current, *request),
        Command::OrElse { effect, completed } => settling::or_else(context, (key, current), (effect, completed)),
        Command::Repair { incarnation, repair, id } => {
            settling::repair(context, (key, current), incarnation, (repair, id.as_deref()))
        }
        Command::ReplaceEffects(pairs) => converting::replace_effects(current, &pairs),
        Command::RequireNewestFormat => Outcome::keep(AgentReply::HasNewestFormat),
    }
}

fn has_unsent_effects(cell: &AgentCell, incarnation: u64) -> bool {
    let is_needed = |outbox: &Outbox| !outbox.waiting.is_empty() || outbox.kept_letters().next().is_some();
    cell.activation.incarnation == incarnation && cell.outbox.as_deref().is_some_and(is_needed)
}

fn run_call(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    key: &str,
    mut call: Call,
) -> Outcome<AgentCell, AgentReply> {
    let decision = call.decision.take();
    let run = |current: Option<&AgentCell>| match decision {
        Some(decision) => run_decided(context, current, key, &call.command, decision),
        None => run_user_command(context, current, key, &call),
    };
    match call.answers {
        None => run(current),
        Some(effect) => settling::answer(context, current, (effect, call.command.incarnation), run),
    }
}

/// Reports the targets of the agent's new effects to the task that carries effects out.
fn report_new_effects(context: &Context<'_>, before: Option<&AgentCell>, key: &str, next: &Next<AgentCell>) {
    if let Next::Set(AgentCell { outbox: Some(outbox), .. }) = next
        && let Some(local) = local(context)
    {
        let added = outbox.added_since(before.and_then(|cell| cell.outbox.as_deref()));
        local.new_effects.report(key, added.iter().map(|effect| effect.kind.lane()));
    }
}

/// Stores the new messages for listeners, and keeps those that they evict for a short time.
fn store_messages(context: &Context<'_>, key: &str, next: &mut Next<AgentCell>) {
    if let Next::Set(cell) = next
        && let Some(evicted) = cell.feed_mut().and_then(|feed| feed.apply(context, key))
        && let Some(local) = local(context)
    {
        local.evicted_messages.add(key, evicted);
    }
}

fn run_user_command(
    context: &Context<'_>,
    current: Option<&AgentCell>,
    key: &str,
    call @ Call { caller, command, then, may_grow, .. }: &Call,
) -> Outcome<AgentCell, AgentReply> {
    if let Some(refusal) = find_refusal(context, current, command) {
        return refuse(refusal);
    }
    let Some((id, module)) = find_module(context, key) else {
        unknown_module(context, key);
        return refuse(Refusal::UnknownModule);
    };
    let known = current.filter(|cell| cell.activation.incarnation == command.incarnation);
    let moment = command.moment(context).in_replay();
    if !call.reaches(known) {
        return run_handled(context, known, key, command, Err(HandlerError::NotFound), 0);
    }
    // A runner must never delay the log, and its result could differ between replicas.
    if module.runner_gate().is_some() {
        let reason = "the leader has logged this command without running it: see the leader's log, and send it again";
        return Outcome::refuse(AgentReply::Failed(reason.to_owned()));
    }
    // Methods need not be deterministic. Only a sender that still writes older formats can get here.
    if then.is_some() || known.is_some_and(|cell| cell.rows.stamp() != 0) {
        return Outcome::keep(AgentReply::Failed(
            "only the leader may run this command: upgrade its sender".to_owned(),
        ));
    }
    let outcome = module.command(
        Inputs::without_rows(&id, moment, context),
        known.and_then(AgentCell::stored),
        (command.version, &command.command),
        caller,
    );
    let outcome = outcome.and_then(|outcome| outcome.check_format(context));
    let outcome = check_growth(module, *may_grow, known, outcome);
    report_on_replica(context, &id, &outcome);
    match &outcome {
        // Let the command fail without stopping the replica. The command has this program's module version, so all
        // nodes had that version or a newer one when the command was sent. The state is therefore too old for every
        // replica, and none of them has run the command.
        Err(HandlerError::Outdated(_)) if command.version == module.version() => {}
        Err(HandlerError::Unable(reason) | HandlerError::Outdated(reason)) => {
            context.cannot_run(format!("agent {id}: {reason}"));
            return Outcome::keep(AgentReply::Failed(reason.clone()));
        }
        _ => {}
    }
    if outcome.as_ref().is_ok_and(|handled| handled.is_newer) {
        context.keep_log();
    }
    run_handled(context, known, key, command, outcome, 0)
}

#[cfg(test)]
mod tests;
