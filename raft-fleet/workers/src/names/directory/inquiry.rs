//! After each change to the list of nodes, this node starts an *inquiry*: it asks every other node to report its data
//! on the slots (hash buckets of names) that this node owns. A report arrives in parts that each fit into a message.
//! The next change to the list resets all state in this module.
//!
//! When the reports have arrived, this node cleans up the stale data of each slot that it has newly taken over. The
//! slot is then *clean*, and can *open*, which means that it starts to serve requests. A *run* is one execution of a
//! worker, and its *host* is the node on which it executes. A *registration* gives a name to a worker. It lasts until
//! the name is freed, and can span several runs. A slot has one *record* per registered name. The record says which run
//! has the name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{
    Asked, Call, Cursor, Merged, Mode, NO_HOST, Name, Nodes, Outbox, PendingCall, ProcessId, REPORT_TIMEOUT, Record,
    Report, Run, Slot, SlotReport, SlotState, States, Time,
};

/// How long this node keeps a slot's records after the slot has moved to other nodes. By then, those nodes have
/// received the records.
const RETENTION: Duration = Duration::from_secs(60);
/// How long a returning node (see [`Nodes::is_returning`]) waits for the reports. It also waits for unresponsive nodes,
/// because its connections are restored one by one. The limit matters only if a link between two nodes stays broken.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's report that has not arrived completely yet.
#[derive(Debug, Default)]
struct PartialReport {
    /// The stamps (ids) of earlier views of the node list. If this node owned a slot in all of these views, it already
    /// has the slot's data, so the report skips that slot. If `since` is empty, all slots are reported.
    since: Vec<u64>,
    /// The position from which the report continues.
    next: Option<Cursor>,
    /// The slot whose report is incomplete and continues in the next part.
    part: Option<SlotReport>,
    runs: BTreeSet<Run>,
}

impl PartialReport {
    /// Adds a part, and returns the slots that are complete.
    fn add(&mut self, (slots, next): Report) -> Vec<SlotReport> {
        let mut complete = Vec::new();
        for report in slots {
            self.runs.extend(runs(&report));
            match &mut self.part {
                Some(part) if part.slot == report.slot => append(part, report),
                part => complete.extend(part.replace(report)),
            }
        }
        let continues = |part: &SlotReport| next.as_ref().is_some_and(|next| next.slot == part.slot);
        complete.extend(self.part.take_if(|part| !continues(part)));
        self.next = next;
        complete
    }
}

/// The runs on the reporting node, including those that still wait for the slot's owner to grant their names.
fn runs(report: &SlotReport) -> impl Iterator<Item = Run> {
    report.runs.iter().map(|(_, record)| record.run).chain(report.attaching.iter().copied())
}

/// Appends a later part of a slot's report. Each part carries the slot's *history*, which says which registrations the
/// reporting node has seen. If a registration is in the history but has no record, it counts as ended.
///
/// This function keeps only the first part's history. To see why, suppose that the first part covers the names from "a"
/// to "m". After that part was sent, the name "b" is registered. No part contains the record of "b", but the second
/// part's history lists its registration. With that history, the registration would wrongly count as ended.
fn append(part: &mut SlotReport, rest: SlotReport) {
    if let Some(state) = rest.state {
        part.state.get_or_insert_default().records.append(state.records);
    }
    part.runs.extend(rest.runs);
    part.attaching.extend(rest.attaching);
    part.over.extend(rest.over);
}

/// The result of adding one part of a report. The first element has the slots that are now fully reported. The second
/// has all runs from the whole report. It is `None` until the last part has arrived, and always `None` if `since` lets
/// the report skip slots.
type Complete = (Vec<SlotReport>, Option<BTreeSet<Run>>);

/// The reports of the other nodes since the list of nodes last changed.
#[derive(Debug, Default)]
pub(super) struct Inquiry {
    number: u64,
    pub(super) begun: Time,
    /// The nodes whose reports are complete.
    reported: BTreeSet<ProcessId>,
    partial: BTreeMap<ProcessId, PartialReport>,
    /// The runs that are confirmed, which means that their own hosts have reported them.
    confirmed: BTreeSet<Run>,
    /// Names in open slots whose records were changed by a report. The host in each such record must still confirm that
    /// it runs the worker.
    unconfirmed: BTreeSet<Name>,
    /// The slots that are about to open. They open together, once all of them are clean.
    opening: Option<BTreeSet<Slot>>,
    to_clean: BTreeSet<Slot>,
    /// Ended registrations in slots that are not open yet.
    over: BTreeSet<Run>,
    /// Runs that have lost their names: each name now belongs to another run, or is no longer registered. Each of these
    /// runs must be ended once its slot is open.
    lost: Vec<(Name, Run)>,
    /// Whether this node has already dropped the records of the slots that moved to other nodes.
    is_over: bool,
}

impl Inquiry {
    /// Starts a new inquiry, and discards the state of the previous inquiry.
    pub(super) fn begin(&mut self, now: Time) {
        *self = Self { number: self.number + 1, begun: now, ..Self::default() };
    }

    /// Requests the next part from each node whose report is incomplete.
    pub(super) fn ask(&mut self, nodes: &Nodes, out: &mut Outbox) {
        nodes.others().for_each(|process| self.ask_one(nodes, out, process));
    }

    /// Asks a node for the next part of its report, unless the report is complete.
    pub(super) fn ask_one(&mut self, nodes: &Nodes, out: &mut Outbox, process: ProcessId) {
        let Some(view) = nodes.view().filter(|_| !self.reported.contains(&process)) else { return };
        let new = || PartialReport { since: nodes.stamps_since_report(process), ..PartialReport::default() };
        let report = self.partial.entry(process).or_insert_with(new);
        let (since, from) = (report.since.clone(), report.next.clone());
        let sent = PendingCall::Ask(process, (self.number, since.is_empty(), from.clone()));
        out.call(process, sent, Call::Ask { stamp: view.stamp, since, from });
    }

    /// Adds one part of a node's report. `asked` identifies the request that the part answers. Returns the slots that
    /// are now complete (see [`Complete`]), or `None` if the part is not the expected next part.
    pub(super) fn add(&mut self, nodes: &mut Nodes, from: ProcessId, asked: Asked, report: Report) -> Option<Complete> {
        let (number, is_all, position) = asked;
        // Also compare the inquiry's number. Otherwise a late answer to an earlier inquiry could be accepted, because
        // two inquiries can use the same view of the nodes.
        let is_next = |partial: &&mut PartialReport| {
            number == self.number && partial.next == position && partial.since.is_empty() == is_all
        };
        let partial = self.partial.get_mut(&from).filter(is_next)?;
        let complete = partial.add(report);
        if partial.next.is_some() {
            return Some((complete, None));
        }
        let runs = self.partial.remove(&from)?.runs;
        self.reported.insert(from);
        nodes.has_reported(from);
        Some((complete, is_all.then_some(runs)))
    }

    /// Discards the reports of the `silent` (unresponsive) nodes. These nodes must report again, because they may
    /// assign names while this node cannot reach them.
    pub(super) fn discard_reports(&mut self, silent: &BTreeSet<ProcessId>) {
        self.reported.retain(|process| !silent.contains(process));
        self.partial.retain(|process, _| !silent.contains(process));
    }

    pub(super) fn has_reported(&self, nodes: &Nodes, process: ProcessId) -> bool {
        process == nodes.here || self.reported.contains(&process)
    }

    /// Call this after one slot's report was merged into this node's state of that slot. Records the runs that are
    /// confirmed or lost, the names that need confirmation, and the registrations that have ended.
    pub(super) fn note(&mut self, report: SlotReport, merged: &mut Merged, is_open: bool) {
        self.confirmed.extend(runs(&report));
        self.lost.append(&mut merged.lost);
        if is_open {
            self.unconfirmed.extend(merged.changed.iter().cloned());
        } else {
            // Keep the list of ended registrations only if the slot is not open yet. For an open slot, the host reports
            // each ended registration in a separate call.
            self.over.extend(report.over);
        }
    }

    /// Withdraws the confirmation of a run that has ended. If a later report brings the run's record back, that record
    /// counts as stale.
    pub(super) fn has_ended(&mut self, run: Run) {
        self.confirmed.remove(&run);
    }

    /// Schedules a slot to be cleaned up again. This is needed if another node reports more records after the cleanup
    /// has begun.
    pub(super) fn reopen(&mut self, slot: Slot) {
        if let Some(opening) = &mut self.opening {
            opening.insert(slot);
            self.to_clean.insert(slot);
        }
    }

    /// Returns the names whose records turned out to be stale: the recorded host has completed its report, and the
    /// report does not contain the worker.
    pub(super) fn take_stale(&mut self, states: &States) -> Vec<Name> {
        let mut stale = Vec::new();
        self.unconfirmed.retain(|name| {
            let run = states.record(name).map(|record| record.run);
            let has_reported = run.is_some_and(|run| self.reported.contains(&run.host));
            stale.extend(run.filter(|run| has_reported && !self.confirmed.contains(run)).map(|_| name.clone()));
            run.is_some() && !has_reported
        });
        stale
    }

    /// Removes and returns the runs that have lost their names, but only those in open slots.
    pub(super) fn take_lost(&mut self, nodes: &Nodes) -> Vec<(Name, Run)> {
        let lost = std::mem::take(&mut self.lost).into_iter();
        let (open, closed) = lost.partition(|(name, _)| nodes.is_open(Slot::of(name)));
        self.lost = closed;
        open
    }

    /// Begins to open `slots` once all required reports have arrived. Returns whether slots are opening.
    pub(super) fn open(&mut self, nodes: &Nodes, slots: impl Iterator<Item = Slot>) -> bool {
        let is_late = nodes.now >= self.begun + REPORT_TIMEOUT;
        let needs_all =
            nodes.mode == Mode::Consistent || (nodes.is_returning() && nodes.now < self.begun + RETURN_TIMEOUT);
        let may_miss = |process| !needs_all && (is_late || nodes.is_silent(process));
        let is_missed = |process| !self.reported.contains(&process) && !may_miss(process);
        if self.opening.is_none() && !nodes.others().any(is_missed) && !nodes.awaits_leases() && !nodes.awaits_copies()
        {
            self.to_clean = slots.collect();
            self.opening = Some(self.to_clean.clone());
        }
        self.is_opening()
    }

    pub(super) fn is_opening(&self) -> bool {
        self.opening.is_some()
    }

    pub(super) fn next_to_clean(&mut self) -> Option<Slot> {
        self.to_clean.pop_first()
    }

    /// Whether all opening slots are clean.
    pub(super) fn is_clean(&self) -> bool {
        self.to_clean.is_empty()
    }

    /// Cleans up a slot that is about to open. Removes the registrations that have ended, and handles missing workers.
    /// A worker is missing if it is not in its host's complete report. If a missing worker can be restarted, its host
    /// is set to `NO_HOST`. Otherwise its registration is removed.
    pub(super) fn clean_up(&mut self, nodes: &Nodes, state: &mut SlotState) {
        state.history.forget(|process| nodes.view().is_some_and(|view| view.lists(process)));
        let is_missing = |run: Run| self.has_reported(nodes, run.host) && !self.confirmed.contains(&run);
        let is_over =
            |record: &Record| self.over.contains(&record.origin) || (record.args.is_none() && is_missing(record.run));
        let over: Vec<Name> =
            state.records.iter().filter(|(_, record)| is_over(record)).map(|(name, _)| name.clone()).collect();
        let lost = over.into_iter().filter_map(|name| state.remove(&name).map(|record| (name, record.run)));
        let lost: Vec<_> = lost.collect();
        state.records.values_mut().filter(|record| is_missing(record.run)).for_each(|record| record.run.host = NO_HOST);
        self.lost.extend(lost);
    }

    /// Completes the inquiry after all slots are clean. Returns the slots that open now.
    pub(super) fn finish(&mut self, nodes: &mut Nodes) -> BTreeSet<Slot> {
        nodes.mark_settled(self.reported.clone());
        self.over.clear();
        self.opening.take().unwrap_or_default()
    }

    /// Whether it is time to drop the records of the slots that moved to other nodes. Returns `true` only once per
    /// inquiry.
    pub(super) fn expires(&mut self, now: Time) -> bool {
        let expires = !self.is_over && now >= self.begun + RETENTION;
        if expires {
            self.is_over = true;
            self.unconfirmed.clear();
            self.confirmed.clear();
        }
        expires
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Inquiry {
        pub(crate) fn lost(&self) -> usize {
            self.lost.len()
        }
    }
}
