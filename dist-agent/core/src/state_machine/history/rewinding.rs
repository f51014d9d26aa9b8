//! Rewinds one agent. Each replica builds the earlier rows as a *draft*, beside the current ones, in limited steps.
//!
//! ```text
//!   copy the rows --> undo their later writes --> skip the timers that have fired --> replace the agent
//! ```
//!
//! A rewind that *refires* skips no timer. The agent is then exactly as it was, and its overdue timers fire again.
//!
//! Until the last step, queries and backups see the unchanged agent, and commands are refused. The progress is in the
//! agent's cell, so the rewind continues after a crash or a move, even if no caller waits for it.

use std::time::Duration;

use raft_kv::{Outcome, Recorder, RowBatch, Rows, first_version_after, keeps_counters};
use rafted_value::Context;

use super::entries::Entries;
use super::recording;
use crate::state_machine::settling;
use crate::stored::history::{Before, Cause, RewindRequest, Rewinding, Rewound, Stage, Task};
use crate::stored::listeners::feed::{Feed, Position};
use crate::stored::message::{AgentCell, AgentReply, Extras, Refusal, refuse};
use crate::stored::named_timers::{NamedTimers, TIMERS, keep_list_numbers};
use crate::stored::timers::{OnTick, Schedule, tick_begins};

/// The work of one step, in bytes. Each row and each entry also has a fixed cost.
const STEP_BYTES: usize = if cfg!(test) { 16 << 10 } else { 2 << 20 };
const BYTES_PER_ROW: usize = 256;
const BYTES_PER_ENTRY: usize = 2 << 10;

/// The size of the rows that are read at a time.
const PAGE_BYTES: usize = STEP_BYTES / 32;

/// If no request has taken a step for this long, the agent's timeout takes one.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);

/// Begins a rewind, or takes its next step.
pub(crate) fn step(
    context: &Context<'_>,
    (key, current): (&str, Option<&AgentCell>),
    (request, refires): (RewindRequest, bool),
    recorder: &mut Recorder,
) -> Outcome<AgentCell, AgentReply> {
    let RewindRequest { incarnation, to, newest } = request;
    if current.is_some_and(|cell| cell.activation.incarnation > incarnation) {
        return refuse(Refusal::OldIncarnation);
    }
    let current = current.filter(|cell| cell.activation.incarnation == incarnation);
    let running = current.and_then(AgentCell::rewinding);
    if running
        .is_some_and(|running| running.request != request || current.is_some_and(AgentCell::refires_timers) != refires)
    {
        return refuse(Refusal::Rewinding);
    }
    let cell = current.cloned().unwrap_or_else(|| AgentCell::blank(incarnation)).with_task(None);
    let stop =
        |reply| if running.is_some() { settling::store(context, cell.clone(), reply) } else { Outcome::keep(reply) };
    let earliest = recorder.earliest.filter(|earliest| *earliest <= to);
    let Some(entries) = earliest.and_then(|_| Entries::open(context, key, incarnation, to)) else {
        return stop(AgentReply::Refused(Refusal::TooLate));
    };
    let Some((_, first, _)) = entries.oldest_first(0).next() else {
        return stop(AgentReply::Rewound(Rewound::Unchanged));
    };
    if first.reason.cause == Cause::Forget {
        return stop(AgentReply::Refused(Refusal::TooLate));
    }
    if let Some((_, later, _)) = entries.oldest_first(newest.saturating_add(1)).next() {
        let is_repeated = later.reason.cause == Cause::Rewind(to);
        return stop(AgentReply::Rewound(if is_repeated { Rewound::Done } else { Rewound::Changed }));
    }
    let next = match first.before {
        None => AgentCell { state: None, ..cell.clone() },
        Some(target) => {
            let mut step = Step { context, key, entries: &entries, cell: &cell, target, refires, left: STEP_BYTES };
            let mut progress = running.cloned().unwrap_or_else(|| step.begin(request));
            if !step.advance(&mut progress) {
                let progress = Box::new(progress);
                let task = if refires { Task::RewindAndRefire(progress) } else { Task::Rewind(progress) };
                return Outcome::set(cell.clone().with_task(Some(task)), AgentReply::Rewound(Rewound::Running));
            }
            let Some(next) = step.rewound(progress) else {
                return stop(AgentReply::Failed(format!("the history of agent {key} does not match its state")));
            };
            next
        }
    };
    let outcome = settling::store(context, with_gap_in_feed(context, next), AgentReply::Rewound(Rewound::Done));
    recorder.entry = recording::entry(context, key, (Some(&cell), &outcome.next), (Cause::Rewind(to).into(), None));
    outcome
}

/// Replaces the feed with one whose first message is missing, so that all listeners get `missed`.
fn with_gap_in_feed(context: &Context<'_>, cell: AgentCell) -> AgentCell {
    let mut feed = Feed::empty_at(Position { epoch: Feed::new(context).epoch, number: 1 });
    feed.told_at = context.log_time().as_millis();
    let feed = (cell.state.is_some() || cell.feed().is_some()).then(|| feed.into());
    AgentCell { extras: Extras::new(feed, cell.claims().to_vec()), ..cell }
}

struct Step<'a> {
    context: &'a Context<'a>,
    key: &'a str,
    /// The entries to undo.
    entries: &'a Entries<'a>,
    cell: &'a AgentCell,
    target: Before,
    refires: bool,
    /// The rest of [`STEP_BYTES`].
    left: usize,
}

impl Step<'_> {
    fn begin(&self, request: RewindRequest) -> Rewinding {
        // If the agent has no rows now, and had none then, it may still have had some in between.
        let may_differ =
            self.target.rows != self.cell.rows || (self.target.rows.stamp() == 0 && keeps_counters(self.context));
        let mut draft = may_differ.then(|| self.target.rows.draft(self.context));
        draft.iter_mut().for_each(|draft| self.keep_counters(draft, &self.cell.rows));
        // Even without rows to copy, the entries may have higher counters.
        let is_built = draft.as_ref().is_some_and(|draft| draft.bytes() > 0 || keeps_counters(self.context));
        let stage = if is_built { Stage::Copying(Vec::new()) } else { Stage::Timers(0) };
        Rewinding { request, draft, stage, has_fired: false, next_step: self.context.log_time() }
    }

    /// Returns whether the draft is complete.
    fn advance(&mut self, progress: &mut Rewinding) -> bool {
        let mut no_rows = Rows::default();
        let draft = progress.draft.as_mut().unwrap_or(&mut no_rows);
        while self.left > 0 {
            progress.stage = match &progress.stage {
                Stage::Copying(from) => {
                    let (page, next) = self.target.rows.page(self.context, self.key, from, PAGE_BYTES);
                    self.fill(draft, &page);
                    next.map_or(Stage::Undoing(u64::MAX), Stage::Copying)
                }
                Stage::Undoing(end) => self.undo(draft, *end),
                Stage::Timers(first) => self.skip_fired(draft, *first, &mut progress.has_fired),
                Stage::Complete => return true,
            };
        }
        progress.next_step = self.context.log_time().saturating_add(STEP_TIMEOUT);
        false
    }

    fn fill(&mut self, draft: &mut Rows, writes: &RowBatch) {
        draft.fill(self.context, writes);
        self.left = self.left.saturating_sub(writes.0.len() + writes.iter().count() * BYTES_PER_ROW);
    }

    /// A reader may still know the numbers that a list has used in the undone changes.
    fn keep_counters(&self, draft: &mut Rows, later: &Rows) {
        if keeps_counters(self.context) {
            keep_list_numbers(self.context, draft, later);
        }
    }

    fn undo(&mut self, draft: &mut Rows, end: u64) -> Stage {
        let entries = self.entries;
        for (id, entry, stored) in entries.newest_first(0, end) {
            entry.before.iter().for_each(|before| self.keep_counters(draft, &before.rows));
            if let Some((before, details)) = entry.before.zip(entry.details)
                && before.rows.has_place_of(&self.target.rows)
            {
                self.fill(draft, &details.undo);
            }
            if self.count_entry(stored.weight) {
                return Stage::Undoing(id);
            }
        }
        Stage::Timers(0)
    }

    fn skip_fired(&mut self, draft: &mut Rows, first: u64, has_fired: &mut bool) -> Stage {
        let (now, entries, tick) = (self.context.log_time(), self.entries, self.target.tick_millis);
        let is_due = |due| tick_begins(due, Duration::from_millis(tick)) <= now;
        if self.refires || !matches!(self.target.schedule, Schedule::Timeout { due } if is_due(due)) {
            return Stage::Complete;
        }
        let current = NamedTimers::new(self.cell.rows.open(self.context, self.key, TIMERS));
        let (mut timers, mut next) = (NamedTimers::new(draft.open(self.context, self.key, TIMERS)), Stage::Complete);
        for (id, entry, stored) in entries.oldest_first(first) {
            for name in entry.details.iter().flat_map(|details| &details.fired) {
                *has_fired |= timers.skip(name, now, &current) || name.is_empty();
            }
            if self.count_entry(stored.weight) {
                next = Stage::Timers(id + 1);
                break;
            }
        }
        draft.store(self.context, TIMERS, timers.0).expect("the collection was opened from these rows");
        next
    }

    /// Returns whether the step must end.
    fn count_entry(&mut self, weight: u32) -> bool {
        self.left = self.left.saturating_sub(BYTES_PER_ENTRY + weight as usize);
        self.left == 0
    }

    /// Returns the agent after the rewind. It keeps its pending effects. Its state is unnamed, as after a restore.
    fn rewound(&self, progress: Rewinding) -> Option<AgentCell> {
        let cell = self.cell;
        let (version, state) = self.entries.state_before(first_version_after(progress.request.to), Some(cell))?;
        let (Before { form, tick_millis, schedule, .. }, state) = (&self.target, Some(state));
        let rows = progress.draft.unwrap_or_else(|| cell.rows.clone());
        let next = AgentCell { version, form: *form, tick_millis: *tick_millis, state, name: 0, rows, ..cell.clone() };
        let moment = next.moment(self.context);
        let schedule = if !progress.has_fired {
            // This restarts the countdown of an agent that ends when it is idle.
            schedule.after_command(OnTick::Keep, moment.tick())
        } else if recording::count(&self.target.rows, TIMERS) > 0 {
            let due = NamedTimers::new(next.rows.open(self.context, self.key, TIMERS)).earliest();
            due.map_or(Schedule::Idle, |due| Schedule::Timeout { due: moment.tick() + moment.ticks_until(due) })
        } else if cell.state.is_some() {
            // Keep the latest timeout, so that an agent which always sets its next timeout continues to run.
            cell.schedule.rescaled(cell.tick_interval(), next.tick_interval())
        } else {
            let (_, end, _) = self.entries.newest_first(0, u64::MAX).next()?;
            end.before
                .filter(|_| !matches!(end.reason.cause, Cause::Timer | Cause::Expiry))
                .map_or(Schedule::Idle, |last| {
                    last.schedule.rescaled(Duration::from_millis(last.tick_millis), next.tick_interval())
                })
        };
        Some(AgentCell { schedule, ..next })
    }
}
