//! Chooses which workers move to this node. A worker should run on its registrar, which is the node that owns its name.
//! This module tracks the workers that have this node as their registrar but run on another node. The node on which a
//! worker runs is its *host*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Name, Nodes, Run, Slot, States, Tasks, Time, next_batch};

/// If a scan of the names finds no worker that can move, the next scan waits this long. A scan is expensive, because
/// there can be 100,000 names.
const CHECK_PAUSE: Duration = Duration::from_millis(500);
/// The maximum number of names that one scan checks.
const MAX_REMOTE_CHECKED: usize = 32_768;
/// The maximum number of workers that move to this node at the same time.
const MAX_MOVING: usize = 64;
/// If a moving worker fails to start on this node, the move is retried after this delay. The delay is needed because
/// each attempt interrupts the worker.
const MOVE_PAUSE: Duration = Duration::from_secs(1);

/// The names whose workers may have to move to this node.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// Names whose workers run on other nodes.
    remote: BTreeSet<Name>,
    last_checked: Option<Name>,
    next_check: Time,
    /// Names whose records are stale: the record places the worker on a host, but that host did not report the worker.
    stale: BTreeSet<Name>,
    /// Names whose workers failed to start on this node, each with the earliest time for another attempt to move.
    failed: BTreeMap<Name, Time>,
    /// The number of workers that have arrived since the last call of `next`.
    arrived: usize,
}

impl Moves {
    /// Lets the next scan of the names start immediately. Called when the cluster's list of nodes has changed.
    pub(super) fn begin(&mut self, now: Time) {
        self.next_check = now;
    }

    /// Records that the name's worker runs on another node.
    pub(super) fn add(&mut self, name: Name) {
        self.remote.insert(name);
    }

    /// Marks the records of these names as stale.
    pub(super) fn mark_stale(&mut self, names: Vec<Name>) {
        self.stale.extend(names);
    }

    pub(super) fn remove(&mut self, name: &Name) {
        self.remote.remove(name);
        self.stale.remove(name);
    }

    /// Stops trying to move the name's worker. The attempts resume when the list of nodes changes again.
    pub(super) fn stays(&mut self, name: &Name) {
        self.remote.remove(name);
    }

    pub(super) fn arrived(&mut self, count: usize) {
        self.arrived += count;
    }

    pub(super) fn failed(&mut self, name: Name, now: Time) {
        self.failed.insert(name, now + MOVE_PAUSE);
    }

    /// Forgets the names that this node no longer owns.
    pub(super) fn close(&mut self, nodes: &Nodes) {
        self.remote.retain(|name| nodes.is_open(Slot::of(name)));
        self.stale.retain(|name| nodes.is_open(Slot::of(name)));
    }

    /// Whether the next batch of workers must move now instead of on the next tick of the periodic timer. A node that
    /// is leaving the cluster waits only a few seconds for its workers to move. One batch per tick might be too slow
    /// for that.
    pub(super) fn is_urgent(&self, nodes: &Nodes) -> bool {
        self.arrived >= MAX_MOVING / 2 && nodes.view().is_some_and(|view| view.has_leaving_node())
    }

    /// Returns the next batch of workers to move. Workers on a leaving node move immediately. Other workers move only
    /// if `is_stable` is true, which means that the list of nodes has been stable for a while. A worker with a stale
    /// record is also returned immediately. The attempt to move it shows whether it still runs on the host that the
    /// record names.
    pub(super) fn next(&mut self, nodes: &Nodes, is_stable: bool, states: &States, tasks: &Tasks) -> Vec<(Name, Run)> {
        self.arrived = 0;
        let Some(view) = nodes.view() else { return Vec::new() };
        if self.stale.is_empty() && (nodes.now < self.next_check || !(is_stable || view.has_leaving_node())) {
            return Vec::new();
        }
        self.failed.retain(|_, until| *until > nodes.now);
        let free = MAX_MOVING.saturating_sub(tasks.moving());
        if free == 0 {
            return Vec::new();
        }
        let checked = next_batch(&self.remote, &mut self.last_checked, MAX_REMOTE_CHECKED);
        let stale = self.stale.iter().filter(|name| self.remote.contains(*name));
        let others = checked.iter().filter(|name| !self.stale.contains(*name));
        let is_free = |name: &&Name| !tasks.is_busy(name) && !self.failed.contains_key(*name);
        let is_due = |name: &Name, run: Run| is_stable || !view.serves(run.host) || self.stale.contains(name);
        let names = stale.chain(others).filter(is_free);
        let runs = names.filter_map(|name| Some((name.clone(), states.record(name)?.run)));
        let due: Vec<_> = runs.filter(|(name, run)| is_due(name, *run)).take(free).collect();
        if due.is_empty() && checked.len() < MAX_REMOTE_CHECKED {
            self.next_check = nodes.now + CHECK_PAUSE;
        }
        due.iter().for_each(|(name, _)| self.remove(name));
        due
    }
}
