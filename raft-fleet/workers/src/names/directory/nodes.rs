//! This node's knowledge of the cluster's nodes and their leases (time-limited permissions to run workers). This
//! knowledge determines which nodes may run workers, and which node is the registrar (owner) of each slot. A slot is a
//! hash bucket of names.
//!
//! The *list* is the cluster's committed list of nodes. A *view* is the version of the list that this node works with.
//! After each new view, the other nodes *report* to this node: they send the data that they have about this node's
//! slots. The view is *settled* once this node has processed these reports and waits for no more.
//!
//! A node is *silent* if this node currently gets no response from it. A *token* is a number from a counter that only
//! increases. Each *run* (one execution of a worker) gets a token, and so does each version of a slot.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::super::lease::Lease;
use super::super::slots::{List, NODES_PER_SLOT};
use super::{Mode, ProcessId, Slot, Time, View};

/// The maximum number of views to keep. Old views keep reports short: a registrar can ask for only the slots that it
/// has taken over since an older view. This node needs that view and all later ones to find those slots.
const MAX_VIEWS: usize = 64;
/// The number of low bits in a token that are a counter. The high bits are the token's *epoch*: the revision of the
/// list under which it was issued, or a higher number if the counter has overflowed.
const COUNTER_BITS: u32 = 24;

/// This node's knowledge of all nodes. See the module documentation.
#[derive(Debug)]
pub(crate) struct Nodes {
    pub(super) here: ProcessId,
    pub(super) mode: Mode,
    pub(super) now: Time,
    /// Whether this node may assign names and run workers. In [`Mode::Consistent`], where no name ever has two workers,
    /// this requires a lease.
    pub(crate) is_active: bool,
    lease: Lease,
    /// The time by which all workers that ran under the previous lease will have ended.
    stopping_until: Time,
    silent: BTreeSet<ProcessId>,
    /// The greatest token that this node has seen.
    clock: u64,
    /// An epoch that `clock` had reached before a successful read began. Tokens up to it indicate no newer list.
    checked_epoch: u64,
    /// The next value of `checked_epoch`, and the time by which `clock` had reached it.
    unchecked_epoch: (u64, Time),
    /// Whether the list has changed since the last view was made.
    has_changed: bool,
    /// The recent views, oldest first. The last entry is the current view.
    views: Vec<Arc<View>>,
    /// The index in `views` of the latest settled view.
    settled: Option<usize>,
    /// The nodes that may send a short report next time. A short report covers only the slots whose registrar has
    /// changed. Each node in this set has sent a report for the latest settled view, and has stayed reachable since
    /// then.
    trusted: BTreeSet<ProcessId>,
}

impl Nodes {
    pub(super) fn new(here: ProcessId, mode: Mode, now: Time) -> Self {
        Self {
            here,
            mode,
            now,
            is_active: mode == Mode::Available,
            lease: Lease::new(here, now),
            stopping_until: now,
            silent: BTreeSet::new(),
            clock: 0,
            checked_epoch: 0,
            unchecked_epoch: (0, now),
            has_changed: false,
            views: Vec::new(),
            settled: None,
            trusted: BTreeSet::new(),
        }
    }

    /// The current view, or `None` until this node has received a list.
    pub(crate) fn view(&self) -> Option<&Arc<View>> {
        self.views.last()
    }

    /// The revision of the latest list. It can rise while the view stays the same, because not every change to the list
    /// creates a new view.
    pub(super) fn revision(&self) -> u64 {
        self.lease.list.revision
    }

    pub(super) fn registrar(&self, slot: Slot) -> Option<ProcessId> {
        self.view()?.registrar(slot)
    }

    /// The other nodes that are reachable according to the current view.
    pub(super) fn others(&self) -> impl Iterator<Item = ProcessId> {
        self.view().into_iter().flat_map(|view| view.reachable()).filter(|process| *process != self.here)
    }

    /// The nodes that keep copies of a slot.
    pub(super) fn copies(&self, slot: Slot) -> impl Iterator<Item = ProcessId> + use<> {
        self.view().map(|view| view.nodes_of(slot)).unwrap_or_default().into_iter().skip(1).flatten()
    }

    /// Whether this node may serve requests for the slot. This node must be the slot's registrar in the latest settled
    /// view and in every later view.
    pub(super) fn is_open(&self, slot: Slot) -> bool {
        let is_registrar = |view: &Arc<View>| view.registrar(slot) == Some(self.here);
        self.is_active && self.settled.is_some_and(|settled| self.views[settled..].iter().all(is_registrar))
    }

    /// Whether the current view is settled.
    pub(super) fn is_settled(&self) -> bool {
        self.settled.is_some_and(|settled| settled + 1 == self.views.len())
    }

    /// In [`Mode::Available`]: whether this node's entry in the list has changed since the latest settled view. Other
    /// nodes may have owned its slots meanwhile.
    pub(super) fn is_returning(&self) -> bool {
        let entry = |view: &Arc<View>| view.changed(self.here);
        self.mode == Mode::Available
            && !self.is_settled()
            && self.settled.and_then(|settled| entry(&self.views[settled])) != self.view().and_then(entry)
    }

    /// In [`Mode::Available`]: whether this node may have the majority's high tokens, but not yet its records. This
    /// node must then delay requests and restarts, because a new run would take the name from the majority's worker.
    pub(super) fn is_behind(&self) -> bool {
        let has_old_list = (self.clock >> COUNTER_BITS) > self.revision().max(self.checked_epoch);
        (self.mode == Mode::Available && has_old_list) || self.is_returning()
    }

    /// Whether `process` is reachable. If the list may be outdated, this node's own observations count, too.
    pub(crate) fn reaches(&self, process: ProcessId) -> bool {
        let is_lost = self.lease.is_cut_off(self.now) && self.is_silent(process);
        !is_lost && self.view().is_some_and(|view| view.is_reachable(process))
    }

    /// Whether `process` may run workers, as far as this node knows.
    pub(super) fn may_act(&self, process: ProcessId) -> bool {
        match self.mode {
            Mode::Available => self.view().is_some_and(|view| view.is_reachable(process)),
            Mode::Consistent => self.lease.may_act(process),
        }
    }

    /// Whether this node must wait for leases to expire. This is the case while a process that is unreachable or
    /// missing from the list may still hold a lease.
    pub(super) fn awaits_leases(&self) -> bool {
        self.mode == Mode::Consistent && self.lease.expiring() > 0
    }

    /// Whether this node must not open its first slots yet, because the nodes for their copies are still starting.
    /// Otherwise the first node that serves would take all names, and its failure would lose them.
    pub(super) fn awaits_copies(&self) -> bool {
        let reachable = || self.lease.list.members.iter().filter(|member| member.is_reachable);
        self.mode == Mode::Consistent
            && self.settled.is_none()
            && reachable().any(|member| member.serves && member.process == self.here)
            && reachable().any(|member| member.is_starting)
            && reachable().filter(|member| member.serves).count() < NODES_PER_SLOT
    }

    pub(super) fn is_silent(&self, process: ProcessId) -> bool {
        self.silent.contains(&process)
    }

    /// Whether workers that ran under the previous lease may still be running. This node sends no reports until those
    /// workers have ended.
    pub(super) fn is_stopping(&self) -> bool {
        self.now < self.stopping_until
    }

    pub(super) fn has_lease(&self) -> bool {
        self.mode == Mode::Available || self.lease.holds(self.now)
    }

    /// The time at which this node's lease expires, or `None` if this node has no lease or needs no lease.
    pub(crate) fn lease_end(&self) -> Option<Time> {
        (self.is_active && self.mode == Mode::Consistent).then(|| self.lease.end())
    }

    pub(super) fn use_up_lease(&mut self) {
        self.lease.use_up();
    }

    /// The greatest token that this node has seen, used as a logical clock. Each message between nodes carries the
    /// sender's clock. For example, suppose this node restarts a worker and then sends a message. Every token that the
    /// receiver issues afterwards is greater than the restarted worker's token.
    pub(crate) fn clock(&self) -> u64 {
        self.clock
    }

    pub(crate) fn advance_clock(&mut self, token: u64) {
        self.clock = self.clock.max(token);
    }

    /// Issues a token for a slot whose current version is `version`. The token is greater than every token that this
    /// node has seen. It is also greater than every token that any node issued under an earlier revision of the list.
    pub(super) fn next_token(&mut self, version: u64) -> u64 {
        self.clock = (self.clock + 1).max(self.revision() << COUNTER_BITS).max(version + 1);
        self.clock
    }

    pub(super) fn learn(&mut self, list: Arc<List>) {
        self.has_changed |= list.revision > self.revision();
        self.lease.learn(self.now, list);
    }

    /// Handles a completed linearizable read of the list. Returns whether the number of nodes that may still run
    /// workers has dropped.
    pub(super) fn read(&mut self, begun: Time) -> bool {
        if begun >= self.unchecked_epoch.1 {
            self.checked_epoch = self.unchecked_epoch.0;
            self.unchecked_epoch = (self.clock >> COUNTER_BITS, self.now);
        }
        let expiring = self.lease.expiring();
        self.lease.read(self.now, begun);
        self.mode == Mode::Consistent && self.lease.expiring() < expiring
    }

    /// Notes that some worker is recorded as running on `host`. If `host` is unreachable or missing from the list, it
    /// may still hold a lease. This node then waits for that lease to expire, unless it knows that the lease has ended.
    pub(super) fn assume_lease(&mut self, host: ProcessId) {
        self.lease.assume_lease(self.now, host);
    }

    /// Updates the set of silent nodes. In [`Mode::Available`], a silent node may assign names without this node's
    /// knowledge. So it is removed from `trusted`, and has to send a full report next time.
    pub(super) fn set_silent(&mut self, silent: BTreeSet<ProcessId>) {
        if self.mode == Mode::Available {
            self.trusted.retain(|process| !silent.contains(process));
        }
        self.silent = silent;
    }

    /// Stops serving requests because the lease is about to expire. Returns the deadline by which all workers must have
    /// ended.
    pub(super) fn stop(&mut self) -> Time {
        self.is_active = false;
        self.stopping_until = self.lease.end();
        self.forget_views();
        self.stopping_until
    }

    /// Drops all views except the current view, so that all nodes must send full reports again.
    fn forget_views(&mut self) {
        self.views.drain(..self.views.len().saturating_sub(1));
        self.settled = None;
        self.trusted.clear();
    }

    /// Creates a new view if the nodes have changed, and otherwise returns `None`.
    ///
    /// The first element of the returned pair is the previous view. It is `None` if there was no view. The second
    /// element lists the processes that have lost their data since the previous view. A process loses its data when it
    /// replaces its `Directory`, the state machine that manages its names.
    pub(super) fn change_view(&mut self) -> Option<(Option<Arc<View>>, Vec<ProcessId>)> {
        if !std::mem::take(&mut self.has_changed) {
            return None;
        }
        let view = View::new(&self.lease.list);
        let former = self.view().cloned();
        if self.revision() == 0 || former.as_ref().is_some_and(|former| former.stamp == view.stamp) {
            return None;
        }
        let restarted = former.as_ref().map(|former| view.reset_since(former)).unwrap_or_default();
        // If a node is unreachable or has lost its data, its next report must be a full one. Such a node may have
        // missed decisions that affect its workers.
        self.trusted.retain(|process| view.is_reachable(*process) && !restarted.contains(process));
        self.views.push(Arc::new(view));
        if former.is_none() {
            self.forget_views();
        } else if self.views.len() > MAX_VIEWS {
            self.views.remove(0);
            self.settled = self.settled.and_then(|settled| settled.checked_sub(1));
        }
        Some((former, restarted))
    }

    /// Returns the stamps (ids) of views to send to `process` with a request for a report. If `process` is in
    /// `trusted`, these are the latest settled view and all later views. The report can then skip the slots that this
    /// node owned in all of them. If `process` is not in `trusted`, the result is empty, which asks for a full report.
    pub(super) fn stamps_since_report(&self, process: ProcessId) -> Vec<u64> {
        let settled = self.settled.filter(|_| self.trusted.contains(&process));
        settled.map(|settled| self.views[settled..].iter().map(|view| view.stamp).collect()).unwrap_or_default()
    }

    /// Returns the view whose stamp is the first one in `stamps`, and all later views. Returns `None` if `stamps` is
    /// empty or contains a stamp that this node does not know.
    pub(super) fn views_since(&self, stamps: &[u64]) -> Option<&[Arc<View>]> {
        let position = |stamp: &u64| self.views.iter().position(|view| view.stamp == *stamp);
        let positions: Option<Vec<usize>> = stamps.iter().map(position).collect();
        Some(&self.views[*positions?.first()?..])
    }

    /// Records that a node has completed its report.
    pub(super) fn has_reported(&mut self, process: ProcessId) {
        if self.is_settled() {
            self.trusted.insert(process);
        }
    }

    /// Marks the current view as settled. `reported` has the nodes whose reports are complete. This node has stopped
    /// waiting for the remaining nodes.
    pub(super) fn mark_settled(&mut self, reported: BTreeSet<ProcessId>) {
        self.settled = self.views.len().checked_sub(1);
        self.trusted = reported;
    }
}
