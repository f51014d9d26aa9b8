//! The state machine that manages one registry's names on one node. Each *step* takes an event and returns effects,
//! without doing I/O or waiting. The caller passes in events in *batches*, and calls `Directory::finish` after each
//! batch. Unanswered calls are retried on each [`Event::Tick`].
//!
//! Each name hashes to a *slot*. The slot's *registrar* is the node that owns it, and two other nodes keep *copies*
//! (replicas) of it. A new registrar first asks the other nodes to *report* their data on the slot. Then the slot is
//! *open*, which means that the registrar serves requests for it. A *view* is the list of nodes that a node works with.
//! A *run* is one execution of a worker on one host.
//!
//! ```text
//! the view changes
//!   -> this node cancels its pending work in slots that it no longer owns
//!   -> it asks every node for its data on this node's slots  (`Call::Ask`; a node reports only if its view matches)
//!   -> when all nodes have reported, the new slots open      (until then, requests for these slots wait)
//!   -> this node restarts lost workers, updates the copies, and takes over the workers that run on other nodes
//! ```
//!
//! Each part of the state has its own module, and changes only by that module's methods. [`Directory`] dispatches
//! events to the parts, and coordinates them.

mod reconciliation;
mod requests;
mod reports;
mod moves;
mod tasks;
mod watchers;
mod inquiry;
mod replication;
mod received_copies;
mod local_runs;
mod outbox;
mod nodes;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use super::by_slot::BySlot;
use super::call::{Answer, Call, Changes, Copied, Cursor, Effect, EndReason, Event, Report, SlotReport, Ticket};
use super::run::{Bytes, Name, ProcessId, Record, Run, Time};
use super::slot_state::{Merged, SlotState, States};
use super::slots::{Slot, View};
use inquiry::Inquiry;
use local_runs::LocalRuns;
use moves::Moves;
use nodes::Nodes;
use outbox::{Asked, Outbox, PendingCall};
use received_copies::ReceivedCopies;
use replication::Replication;
use tasks::{Request, Task, Tasks};
use watchers::Watchers;

/// How long a registry in [`Mode::Available`] waits for a node's answer before it continues without that node. The
/// registry does not wait at all for a *silent* node, that is, a node that is already known to be unresponsive.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The maximum size of the names and records in one message. The limit must be well below 8 MiB, which is the largest
/// message that the transport accepts. It must also be above the size of one record, which contains up to 64 KiB of
/// worker arguments.
const MAX_BYTES: usize = 1 << 20;
/// After the view has changed, every name is checked, because its worker may have to be restarted or moved. This is the
/// maximum number of names to check per batch of events. Checking this many names takes a few milliseconds. The
/// remaining names are checked in later steps, so that requests are handled in between.
const MAX_CHECKED: usize = 4_096;
/// The maximum number of calls of each kind that are retried in one step.
const MAX_RETRIES: usize = 4_096;

/// A placeholder host for a worker that is not running on any node.
const NO_HOST: ProcessId = ProcessId { node_id: 0, boot: 0 };

/// The guarantee of a registry while nodes cannot reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// A node that is cut off keeps its workers, while the majority restarts them. It takes over no slots, and its
    /// tokens stay below those of the majority, whose list is newer. So the majority's workers win when the sides
    /// merge.
    Available,
    /// No name has two workers. A node needs a lease (a time-limited permission) to run workers. If the node is cut off
    /// and cannot renew the lease, it ends its workers.
    Consistent,
}

/// The names of one registry, on one node.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(crate) nodes: Nodes,
    out: Outbox,
    /// See [`MAX_BYTES`].
    max_bytes: usize,
    /// See [`MAX_CHECKED`].
    max_checked: usize,
    /// The number of names that were checked since the last [`Directory::finish`].
    checked: usize,
    /// Whether work remains for another step, even if no new event arrives.
    has_more: bool,
    inquiry: Inquiry,
    /// The slots that have not been checked since the view last changed. Their workers may need a restart, and their
    /// records may not be replicated yet.
    unreconciled: BTreeSet<Slot>,
    states: States,
    replication: Replication,
    received: ReceivedCopies,
    tasks: Tasks,
    moves: Moves,
    /// Requests that wait for slots to open.
    parked: Vec<Request>,
    watchers: Watchers,
    runs: LocalRuns,
}

impl Directory {
    pub(crate) fn new(here: ProcessId, mode: Mode, now: Time) -> Self {
        Self {
            nodes: Nodes::new(here, mode, now),
            out: Outbox::default(),
            max_bytes: MAX_BYTES,
            max_checked: MAX_CHECKED,
            checked: 0,
            has_more: false,
            inquiry: Inquiry::default(),
            unreconciled: BTreeSet::new(),
            states: BySlot::default(),
            replication: Replication::default(),
            received: ReceivedCopies::default(),
            tasks: Tasks::default(),
            moves: Moves::default(),
            parked: Vec::new(),
            watchers: Watchers::default(),
            runs: LocalRuns::new(here),
        }
    }

    /// Handles an event, and returns the effects that cannot wait for the end of the batch. After the last event of a
    /// batch, call [`Self::finish`].
    pub(crate) fn handle(&mut self, now: Time, event: Event) -> Vec<Effect> {
        self.nodes.now = now;
        // Check the lease first, because it may have expired while this process was paused.
        self.update();
        match event {
            Event::List(list) => self.nodes.learn(list),
            Event::Read { begun } => {
                if self.nodes.read(begun) {
                    self.reconcile_all();
                }
            }
            Event::Silent(silent) => self.set_silent(silent),
            Event::Called { ticket, from, call } => self.called(ticket, from, call),
            Event::Answered { id, answer } => self.answered(id, answer),
            Event::Attach { ticket, name, replace } => self.attach(ticket, name, replace),
            Event::Started { name, token, result } => self.started(&name, token, result),
            Event::Ended { name, token, again } => self.runs.ended(&self.nodes, &mut self.out, &name, token, again),
            Event::Stays { name, token } => self.runs.stays(&mut self.out, &name, token),
            Event::Frozen { name, token, state } => self.runs.frozen(&mut self.out, &name, token, state),
            Event::LeaseUsedUp => self.nodes.use_up_lease(),
            Event::Tick => self.retry(),
            Event::More => {}
        }
        self.update();
        self.open_slots();
        self.continue_work();
        std::mem::take(&mut self.out.effects)
    }

    /// Ends a batch of events: sends the batch's changes to the copies, and answers the watchers (callers that wait for
    /// a change of a name's run).
    pub(crate) fn finish(&mut self) -> Vec<Effect> {
        self.checked = 0;
        self.replication.send(&self.nodes, &self.states, &mut self.out, self.max_bytes);
        self.answer_watchers();
        std::mem::take(&mut self.out.effects)
    }

    /// Whether work remains even if no new event arrives. If so, the caller should pass in [`Event::More`].
    pub(crate) fn has_more(&self) -> bool {
        self.has_more
    }

    /// Requests a name for the inbox of a task on this node.
    fn attach(&mut self, ticket: Ticket, name: Name, replace: bool) {
        if !self.nodes.is_active {
            return self.out.reply(ticket, Answer::CutOff);
        }
        let slot = Slot::of(&name);
        let key = (slot, name, self.next_token(slot));
        self.runs.attach(&self.nodes, &mut self.out, key, ticket, replace);
    }

    /// Cancels a task's request for a name. If the registrar has already registered the name, the registration is
    /// undone.
    pub(crate) fn withdraw(&mut self, name: &Name, ticket: Ticket) {
        self.runs.withdraw(&self.nodes, &mut self.out, name, ticket);
    }

    fn started(&mut self, name: &Name, token: u64, result: Result<(), Name>) {
        let has_failed = result.is_err();
        let Some(record) = self.runs.started(&mut self.out, name, token, result.as_ref().err()) else { return };
        let is_known = self.has_started(name, record, result);
        if has_failed {
            self.runs.remove(&self.nodes, &mut self.out, name, token, is_known);
        }
    }

    fn called(&mut self, ticket: Ticket, from: ProcessId, call: Call) {
        if self.nodes.is_stopping() {
            return self.out.reply(ticket, Answer::CutOff);
        }
        let elsewhere = Answer::Elsewhere { revision: self.nodes.revision() };
        let answer = match call {
            Call::Ask { stamp, since, from: position } if self.nodes.view().is_some_and(|view| view.stamp == stamp) => {
                let (slots, next) = self.report(from, &since, position);
                Answer::Report { stamp, slots, next }
            }
            Call::Ask { .. } | Call::CopyOne(_) => elsewhere,
            Call::Copy(copies) => Answer::Copied(copies.into_iter().map(|copy| self.receive(from, copy)).collect()),
            Call::End { ref name, .. } | Call::HandOver { ref name, .. }
                if self.nodes.registrar(Slot::of(name)) != Some(from) =>
            {
                elsewhere
            }
            Call::End { name, run, why } => return self.runs.end(&mut self.out, ticket, name, run, why),
            Call::HandOver { name, run } => return self.runs.freeze(&mut self.out, ticket, name, run),
            call => return self.request((ticket, from, call)),
        };
        self.out.reply(ticket, answer);
    }

    fn answered(&mut self, id: u64, answer: Option<Answer>) {
        let Some(sent) = self.out.ended(id) else { return };
        match (sent, answer) {
            (PendingCall::Ask(from, asked), Some(Answer::Report { stamp, slots, next }))
                if self.nodes.view().is_some_and(|view| view.stamp == stamp) =>
            {
                self.reported(from, asked, (slots, next));
            }
            (PendingCall::Copy(_, to, slots), answer) => {
                for slot in self.replication.answered(id, to, slots, answer) {
                    self.replicate(slot);
                }
            }
            (PendingCall::End(name, run), Some(Answer::Done)) => self.has_ended(&name, run),
            (PendingCall::Ask(..) | PendingCall::End(..), _) => {}
            (PendingCall::HandOver(name, run), answer) => self.handed_over(&name, run, answer),
            (PendingCall::Run(key), answer) => {
                if let Some((above, ticket, replace)) = self.runs.handle_answer(&mut self.out, &key, answer) {
                    self.nodes.advance_clock(above);
                    self.attach(ticket, key.1, replace);
                }
            }
        }
    }

    /// Updates the set of silent (unresponsive) nodes. In [`Mode::Available`], a silent node may assign names without
    /// this node's knowledge, so it must send a new report when it answers again.
    fn set_silent(&mut self, silent: BTreeSet<ProcessId>) {
        if self.nodes.mode == Mode::Available {
            self.inquiry.discard_reports(&silent);
        }
        self.nodes.set_silent(silent);
        for slot in self.replication.behind() {
            let done = self.replication.release(&self.nodes, &self.states, slot);
            self.copied(done);
        }
    }

    /// Reacts if this node has lost or gained its lease, or if the view has changed.
    fn update(&mut self) {
        let has_lease = self.nodes.has_lease();
        if self.nodes.is_active && !has_lease {
            let by = self.nodes.stop();
            self.out.effects.push(Effect::Stop { by });
            self.close_slots();
            self.runs.stop(&mut self.out);
        }
        if let Some((former, restarted)) = self.nodes.change_view() {
            restarted.into_iter().for_each(|process| self.replication.distrust_all(process));
            self.close_slots();
            self.received.change_view(&self.nodes, former.as_deref());
            self.runs.cancel_attaching(&self.nodes, &mut self.out, former.as_deref());
            self.begin();
            self.replication.mark_misplaced();
            self.reconcile_all();
        }
        if has_lease && !self.nodes.is_active {
            self.nodes.is_active = true;
            self.begin();
        }
    }

    fn receive(&mut self, from: ProcessId, copy: Changes) -> Copied {
        self.received.receive(&mut self.nodes, &mut self.states, from, copy)
    }

    /// Starts an inquiry: asks all nodes for their data on this node's slots.
    fn begin(&mut self) {
        self.moves.begin(self.nodes.now);
        self.inquiry.begin(self.nodes.now);
        self.inquiry.ask(&self.nodes, &mut self.out);
    }

    /// Retries the calls, worker starts and moves that have not succeeded yet.
    fn retry(&mut self) {
        self.inquiry.ask(&self.nodes, &mut self.out);
        for slot in self.replication.next_behind() {
            self.replicate(slot);
        }
        self.tasks.retry(&mut self.out);
        self.runs.retry(&self.nodes, &mut self.out);
        self.retry_starts();
        self.move_workers();
        if let Some(view) = self.nodes.view()
            && self.inquiry.expires(self.nodes.now)
        {
            self.states.retain(|slot| view.nodes_of(slot).contains(&Some(self.nodes.here)));
            self.tasks.shrink();
        }
    }
}

/// Iterates over a set in batches. Returns up to `wanted` elements that follow the cursor `last`, and advances the
/// cursor. If fewer than `wanted` elements were left, the next call starts again at the beginning of the set.
fn next_batch<K: Ord + Clone>(all: &BTreeSet<K>, last: &mut Option<K>, wanted: usize) -> Vec<K> {
    let after = last.take().map_or(Bound::Unbounded, Bound::Excluded);
    let part: Vec<K> = all.range((after, Bound::Unbounded)).take(wanted).cloned().collect();
    *last = part.last().filter(|_| part.len() == wanted).cloned();
    part
}
