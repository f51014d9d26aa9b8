//! Ensures that each registered worker is running, and that it runs on its registrar (the node that owns its name).
//! After the list of nodes changes, all names must be checked. This is done in small steps, each of which checks a
//! limited number of slots (hash buckets of names). If a request arrives for an unchecked slot, that slot is checked
//! immediately.

use std::time::Duration;

use super::{Answer, Call, Directory, Name, PendingCall, Record, Run, Slot, Task};

/// How long the list of nodes must be stable before workers move. Workers on a leaving node move immediately.
const STABLE_PERIOD: Duration = Duration::from_secs(30);
/// A limit on the calls to other nodes that are in flight or queued. While this limit is reached, no further names are
/// checked. The pause gives priority to new requests.
const MAX_IN_FLIGHT: usize = 8_192;

impl Directory {
    /// Counts the names of a slot as checked. Returns whether this step may check more names.
    pub(super) fn count_checked(&mut self, slot: Slot) -> bool {
        self.checked += 1 + self.states.get(slot).map_or(0, |state| state.records.len());
        self.checked < self.max_checked
    }

    fn may_reconcile(&self) -> bool {
        !self.unreconciled.is_empty() && self.out.calls() + self.replication.waiting() < MAX_IN_FLIGHT
    }

    /// Does the next batch of the work that is left after a change to the list of nodes.
    pub(super) fn continue_work(&mut self) {
        if self.moves.is_urgent(&self.nodes) {
            self.move_workers();
        }
        while self.checked < self.max_checked
            && self.may_reconcile()
            && let Some(slot) = self.unreconciled.pop_first()
        {
            self.count_checked(slot);
            self.reconcile_now(slot);
        }
        let is_settled = self.nodes.is_active && self.nodes.is_settled();
        if is_settled {
            let count = self.parked.len().min(self.max_checked);
            self.parked.drain(..count).collect::<Vec<_>>().into_iter().for_each(|request| self.request(request));
        }
        self.has_more = self.may_reconcile()
            || (self.nodes.is_active && self.inquiry.is_opening())
            || (is_settled && !self.parked.is_empty());
    }

    /// Checks one slot after a change to the list of nodes: updates the slot's replicas, and restarts its lost workers
    /// (those that are registered but no longer run).
    pub(super) fn reconcile_now(&mut self, slot: Slot) {
        self.unreconciled.remove(&slot);
        if !self.nodes.is_open(slot) {
            return;
        }
        if self.replication.take_unreplicated(slot) {
            self.commit(slot, &[], None);
        } else if self.replication.is_misplaced(slot) {
            self.replicate(slot);
        }
        self.reconcile(slot);
    }

    /// Schedules a check of all names, because the nodes have changed.
    pub(super) fn reconcile_all(&mut self) {
        self.watchers.all_changed();
        self.unreconciled = self.states.slots().collect();
        for (name, run) in self.tasks.gone(&self.nodes) {
            self.has_ended(&name, run);
        }
    }

    /// Restarts the lost workers of a slot, and schedules a move for the workers that run on other nodes.
    pub(super) fn reconcile(&mut self, slot: Slot) {
        let Some(state) = self.states.get(slot).filter(|_| self.nodes.is_open(slot)) else { return };
        let is_healthy = |name: &Name, run: Run| run.host == self.nodes.here && self.runs.contains(name, run);
        let suspects = state.records.iter().filter(|(name, record)| !is_healthy(name, record.run));
        for (name, record) in suspects.map(|(name, record)| (name.clone(), record.clone())).collect::<Vec<_>>() {
            if !self.tasks.is_busy(&name) {
                self.reconcile_name(name, record);
            }
        }
    }

    pub(super) fn reconcile_name(&mut self, name: Name, record: Record) {
        let (host, is_here) = (record.run.host, record.run.host == self.nodes.here);
        let is_lost = if is_here { !self.runs.contains(&name, record.run) } else { !self.nodes.may_act(host) };
        // An attached worker (an existing task with a name) cannot be restarted. Keep its record while its node is
        // unreachable but still in the list of nodes, because the node may come back.
        let may_return = !is_here && record.args.is_none() && self.nodes.view().is_some_and(|view| view.lists(host));
        if is_lost && !may_return {
            if self.tasks.may_start(&name, self.nodes.now) {
                self.restart(name, record, None);
            }
        } else if !is_here {
            self.moves.add(name);
        }
    }

    /// Retries the failed worker starts whose backoff has expired.
    pub(super) fn retry_starts(&mut self) {
        if self.nodes.is_behind() {
            return;
        }
        for name in self.tasks.due(self.nodes.now) {
            if let Some(record) = self.states.record(&name).cloned() {
                self.reconcile_name(name.clone(), record);
            }
            // If no start was needed, clear the backoff. For example, the worker's node may have become reachable
            // again, with the worker still running on it.
            if !self.tasks.is_busy(&name) {
                self.tasks.recover(&name);
            }
        }
    }

    /// Starts to move the next batch of workers to this node.
    pub(super) fn move_workers(&mut self) {
        let is_stable = self.nodes.now >= self.inquiry.begun + STABLE_PERIOD;
        for (name, run) in self.moves.next(&self.nodes, is_stable, &self.states, &self.tasks) {
            if run.host != self.nodes.here && self.nodes.may_act(run.host) {
                self.tasks.begin(&name, Task::Moving);
                self.out.call(run.host, PendingCall::HandOver(name.clone(), run), Call::HandOver { name, run });
            }
        }
    }

    /// Handles the answer to [`Call::HandOver`].
    pub(super) fn handed_over(&mut self, name: &Name, run: Run, answer: Option<Answer>) {
        if !matches!(self.tasks.get(name), Some(Task::Moving)) {
            return;
        }
        match (answer, self.states.record(name).cloned()) {
            (Some(Answer::State(state)), Some(record)) if record.run == run && record.args.is_some() => {
                self.restart(name.clone(), record, Some(state.unwrap_or_default()));
            }
            (Some(Answer::Found(None)), Some(record)) if record.run == run => {
                self.restart_missing(name.clone(), record);
                if matches!(self.tasks.get(name), Some(Task::Moving)) {
                    self.free(name, None);
                }
            }
            (answer, _) => {
                self.free(name, None);
                if matches!(answer, Some(Answer::Done)) {
                    self.moves.stays(name);
                }
            }
        }
    }
}
