//! Merges the reports that this node receives, and builds the reports that it sends.
//!
//! A *slot* is a hash bucket of names, and its *registrar* is the node that owns it. After the list of nodes changes,
//! each registrar asks all other nodes to report the data that they have about the registrar's slots. The registrar
//! merges these reports, and then *opens* the slots that it has newly taken over: it starts to serve requests for them.
//! A report is sent in slot order, in parts that each fit into a message.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::{Asked, Cursor, Directory, Merged, Name, ProcessId, Report, Run, Slot, SlotReport, SlotState};

impl Directory {
    /// Works on opening the slots that this node has taken over. First, all nodes must report. Then the stale records
    /// of each slot are cleaned up, which may take several calls of this method. Finally, all slots open at the same
    /// time.
    pub(super) fn open_slots(&mut self) {
        if self.nodes.view().is_none() || self.nodes.is_settled() || !self.nodes.is_active {
            return;
        }
        let is_new = |slot: &Slot| self.nodes.registrar(*slot) == Some(self.nodes.here) && !self.nodes.is_open(*slot);
        let slots = self.states.slots().chain(self.runs.slots_from(Slot(0))).filter(is_new);
        if !self.inquiry.open(&self.nodes, slots) {
            return;
        }
        while let Some(slot) = self.inquiry.next_to_clean() {
            let report = self.report_slot(slot, None, None);
            self.merge_report(self.nodes.here, report);
            if let Some(state) = self.states.get_mut(slot) {
                self.inquiry.clean_up(&self.nodes, state);
            }
            if !self.count_checked(slot) && !self.inquiry.is_clean() {
                return;
            }
        }
        self.replication.open(self.inquiry.finish(&mut self.nodes));
        self.end_lost();
        self.reconcile_all();
    }

    /// Handles a part of a node's report.
    pub(super) fn reported(&mut self, from: ProcessId, asked: Asked, report: Report) {
        let Some((complete, runs)) = self.inquiry.add(&mut self.nodes, from, asked, report) else { return };
        if let Some(runs) = runs {
            self.find_stale(from, &runs);
        }
        complete.into_iter().for_each(|report| self.merge_report(from, report));
        self.end_lost();
        self.moves.mark_stale(self.inquiry.take_stale(&self.states));
        self.inquiry.ask_one(&self.nodes, &mut self.out, from);
    }

    /// Searches the open slots for missing workers. `runs` lists the workers that the node `host` has reported. A
    /// worker is missing if its record places it on `host`, but it is not in `runs`. A worker may only seem to be
    /// missing, because it started after the report was made. So this method keeps the worker's record, and schedules a
    /// move of the worker to this node. The host's answer to the move request shows whether the worker exists.
    fn find_stale(&mut self, host: ProcessId, runs: &BTreeSet<Run>) {
        let open = self.states.iter().filter(|(slot, _)| self.nodes.is_open(*slot));
        let stale = open
            .flat_map(|(_, state)| state.records.iter())
            .filter(|(_, record)| record.run.host == host && !runs.contains(&record.run));
        let stale: Vec<Name> = stale.map(|(name, _)| name.clone()).collect();
        stale.iter().for_each(|name| self.moves.add(name.clone()));
        self.moves.mark_stale(stale);
    }

    /// Merges what a node has reported about one slot.
    fn merge_report(&mut self, from: ProcessId, mut report: SlotReport) {
        let (slot, is_open) = (report.slot, self.nodes.is_open(report.slot));
        let state = self.states.get_or_insert_with(slot, SlotState::default);
        let mut merged = Merged::default();
        if let Some(theirs) = report.state.take().filter(|_| from != self.nodes.here) {
            merged = state.merge(&theirs);
            self.replication.distrust(from, slot);
            if !is_open {
                self.inquiry.reopen(slot);
            }
        }
        report.runs.iter().for_each(|(name, record)| state.claim(name, record, &mut merged));
        state.record_ended(&mut merged);
        self.nodes.advance_clock(state.version);
        state.records.iter().for_each(|(_, record)| self.nodes.assume_lease(record.run.host));
        self.inquiry.note(report, &mut merged, is_open);
        if is_open && !merged.changed.is_empty() {
            self.commit(slot, &merged.changed, None);
            // End the workers that have lost their names before starting their replacements.
            self.end_lost();
            self.reconcile(slot);
        }
    }

    /// Builds one part of the report on the slots of `registrar`. The part starts at the position `from`, and has as
    /// much data as fits into a message. `since` identifies earlier views of the node list. If `registrar` owned a slot
    /// in all of these views, the report skips that slot. But if one of the views is unknown to this node, the report
    /// skips nothing.
    pub(super) fn report(&self, registrar: ProcessId, since: &[u64], from: Option<Cursor>) -> Report {
        let views = self.nodes.views_since(since);
        let is_theirs = |slot: Slot| self.nodes.registrar(slot) == Some(registrar);
        let has_moved =
            |slot: Slot| views.is_none_or(|views| views.iter().any(|view| view.registrar(slot) != Some(registrar)));

        let (mut report, mut bytes) = (Vec::new(), 0);
        let mut next = self.next_position(from.unwrap_or(Cursor { slot: Slot(0), after: None }));
        while let Some(Cursor { slot, after }) = next {
            if is_theirs(slot) && has_moved(slot) {
                let (last, is_all) = self.fitting(slot, after.as_ref(), &mut bytes, report.is_empty());
                if last.is_none() && !is_all {
                    return (report, Some(Cursor { slot, after }));
                }
                report.push(self.report_slot(slot, after.as_ref(), last.as_ref().filter(|_| !is_all)));
                if !is_all {
                    return (report, Some(Cursor { slot, after: last }));
                }
            }
            next = slot.0.checked_add(1).and_then(|slot| self.next_position(Cursor { slot: Slot(slot), after: None }));
        }
        (report, None)
    }

    /// Returns `position` if this node has data for that position's slot. Otherwise returns the start of the next slot
    /// for which this node has data.
    fn next_position(&self, position: Cursor) -> Option<Cursor> {
        let state = self.states.iter_from(position.slot).next().map(|(slot, _)| slot);
        let slot = state.into_iter().chain(self.runs.slots_from(position.slot).next()).min()?;
        Some(if slot == position.slot { position } else { Cursor { slot, after: None } })
    }

    /// Returns the last name of the slot that still fits into the message, and whether the whole slot fits. The first
    /// name in a message is always included, regardless of its size.
    fn fitting(&self, slot: Slot, after: Option<&Name>, bytes: &mut usize, is_first: bool) -> (Option<Name>, bool) {
        let (state, mut sizes) = (self.states.get(slot), BTreeMap::<&Name, usize>::new());
        let recorded = state.into_iter().flat_map(|state| state.records.iter());
        let all = recorded.map(|(name, record)| (name, record.bytes(name))).chain(self.runs.sizes(slot));
        let later = all.filter(|(name, _)| after.is_none_or(|after| *name > after));
        later.for_each(|(name, size)| *sizes.entry(name).or_default() += size);
        let mut last = None;
        *bytes += size_of::<SlotReport>() + state.map_or(0, |state| state.history.bytes());
        for (name, size) in sizes {
            if *bytes + size > self.max_bytes && !(is_first && last.is_none()) {
                return (last, false);
            }
            *bytes += size;
            last = Some(name.clone());
        }
        (last, is_first || *bytes <= self.max_bytes)
    }

    /// Builds a report on the slot's names from `after` (exclusive) to `last` (inclusive).
    fn report_slot(&self, slot: Slot, after: Option<&Name>, last: Option<&Name>) -> SlotReport {
        let names = (after.map_or(Bound::Unbounded, Bound::Excluded), last.map_or(Bound::Unbounded, Bound::Included));
        let state = self.states.get(slot).map(|state| SlotState {
            version: state.version,
            history: state.history.clone(),
            records: state.records.part(names),
        });
        let mut report = SlotReport { slot, state, runs: vec![], attaching: vec![], over: vec![] };
        self.runs.report(&mut report, names);
        report
    }
}
