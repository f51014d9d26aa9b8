//! Leases for consistent registries, in which a name never has two running workers. A lease allows a node to *act*,
//! which means to assign names and run workers, for a limited time. There is no lease service, and leases are not
//! stored. Instead, a node regularly does a linearizable read of the cluster's list of nodes. Each time the list shows
//! the node as reachable, the node gets a lease.
//!
//! ```text
//! node A   starts a read -> the list shows A as reachable -> A may run workers until 1.75 s after its start
//! others   see A listed as unreachable -> wait 2.1 s -> read again: if A is still unreachable, its workers have ended
//! ```
//!
//! The protocol is safe for the following reasons. Suppose A holds a lease when it is listed as unreachable. The other
//! nodes wait 2.1 s, and then do a *final read* of the list. By then, A's lease has expired. A can get a new lease only
//! if it is listed as reachable again, which happens either before or after the final read. If it happens before, the
//! other nodes see A as reachable, and no node takes over A's names. If it happens after, A has already ended all of
//! its workers. Before A acts again, it asks all nodes for their records, and so learns what has happened to its names.
//!
//! The final read costs nothing extra, because each node reads the list anyway to renew its own lease.
//!
//! When a node restarts, the list shows a newer process with the same data directory. Only one process at a time can
//! lock that directory, so the older process has certainly ended. So no node waits for the older process's lease to
//! expire.
//!
//! With these leases, registering a name needs no consensus. A name has at most one running worker, as long as no clock
//! runs more than 9 % too fast or too slow. Time synchronization stays within this limit: chrony changes a clock's
//! speed by up to 8.3 % (`maxslewrate`), and ntpd and adjtime(3) change it by 0.05 %.
//!
//! If a process is paused beyond its lease, its workers get no further message (see `lease_timer.rs`). But when the
//! process resumes, they may finish their current work although the lease has expired. Fencing tokens protect against
//! this case: each start of a worker gets a higher token, and the store for worker state refuses older tokens. Any
//! database that checks the tokens gets the same protection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::run::{ProcessId, Time};
use super::slots::List;

/// How long a node may act, counted from the start of its read. Without [`STOP_MARGIN`], this must outlast the fast
/// failover of the cluster group. Otherwise, the crash of its leader's node would end all workers.
pub(crate) const LEASE: Duration = Duration::from_millis(1_750);
/// How long other nodes wait before they take over the names of an unreachable node. The value allows for clocks that
/// are 9 % off. If the unreachable node's clock is 9 % slow, its lease lasts 1.92 s of real time. If a waiting node's
/// clock is 9 % fast, its wait lasts 1.93 s of real time. So even then, the wait just outlasts the lease.
const TAKEOVER: Duration = Duration::from_millis(2_100);
/// Replaces [`TAKEOVER`] while a node may have a lease of 4 s, as in the previous release.
const LONG_TAKEOVER: Duration = Duration::from_millis(4_800);
/// A node begins to stop its workers this long before its lease expires.
pub(crate) const STOP_MARGIN: Duration = Duration::from_millis(300);
/// The `Directory` (the state machine that manages the names) normally stops the workers. If it is too busy to do so, a
/// watchdog task stops them this long before the lease expires.
const LATE_STOP_MARGIN: Duration = Duration::from_millis(200);
/// A node considers itself cut off after this time without a successful read of the list.
pub(crate) const CUT_OFF_AFTER: Duration = Duration::from_secs(3);

/// How long a node remembers the processes whose leases have ended. Forgetting a process is safe: at worst, the node
/// waits for that process's lease a second time.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// A placeholder for processes that this node may never have seen. While this node had no lease, it may have missed
/// updates of the list. One of those updates may have added a process, and a later one may have removed it again. That
/// process may still hold a lease.
const UNKNOWN: ProcessId = ProcessId { node_id: 0, boot: 0 };

/// How long to wait until another node's lease has certainly expired.
pub(crate) fn takeover(has_long_leases: bool) -> Duration {
    if has_long_leases { LONG_TAKEOVER } else { TAKEOVER }
}

/// The time until which workers may run on this node. The `Directory` shares this value with a watchdog task, which
/// stops the workers in time if the `Directory` is busy for too long.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseDeadline {
    /// This node holds no lease.
    #[default]
    NoLease,
    Until(Time),
    /// The watchdog has ordered all workers to end, and the `Directory` does not know about this order yet.
    StoppedByWatchdog,
}

impl LeaseDeadline {
    /// Updates the lease's expiry time after a step of the `Directory`. Normally returns `true`. Returns `false` and
    /// changes nothing if the watchdog has ordered all workers to end during the step, but the `Directory` still has
    /// a lease (`end` is `Some`). The `Directory` does not know about that order yet, so the caller must notify it.
    pub(crate) fn renew(&mut self, end: Option<Time>) -> bool {
        let is_known = *self != Self::StoppedByWatchdog || end.is_none();
        if is_known {
            *self = end.map_or(Self::NoLease, Self::Until);
        }
        is_known
    }

    /// Called by the watchdog. If the lease is about to expire and the `Directory` has not stopped the workers, returns
    /// the deadline by which the workers must have ended.
    pub(crate) fn check_expiry(&mut self, now: Time) -> Option<Time> {
        let Self::Until(end) = *self else { return None };
        (now + LATE_STOP_MARGIN >= end).then(|| {
            *self = Self::StoppedByWatchdog;
            end
        })
    }
}

/// This node's lease, and this node's knowledge of the other nodes' leases.
#[derive(Debug)]
pub(crate) struct Lease {
    here: ProcessId,
    pub(crate) list: Arc<List>,
    /// The earliest time at which this node may act. By then, the workers from its earlier leases have ended.
    from: Time,
    until: Time,
    /// When the last successful read began.
    read: Time,
    /// Processes that are not listed as reachable, but may still hold a lease. Each value is the time at which that
    /// lease has certainly expired.
    expiring: BTreeMap<ProcessId, Time>,
    /// Processes whose leases have expired, each with the time at which this node confirmed the expiry. The record of a
    /// name may still say that the name's worker runs in one of these processes.
    gone: BTreeMap<ProcessId, Time>,
}

impl Lease {
    pub(crate) fn new(here: ProcessId, now: Time) -> Self {
        Self {
            here,
            list: Arc::default(),
            from: now,
            until: now,
            read: now,
            expiring: BTreeMap::new(),
            gone: BTreeMap::new(),
        }
    }

    /// Handles a new list.
    pub(crate) fn learn(&mut self, now: Time, list: Arc<List>) {
        if list.revision <= self.list.revision {
            // Finalizing an upgrade ends the long leases, but does not change the revision.
            if list.revision == self.list.revision && list.has_long_leases != self.list.has_long_leases {
                Arc::make_mut(&mut self.list).has_long_leases = list.has_long_leases;
            }
            return;
        }
        let old = std::mem::replace(&mut self.list, list);
        let lost = old.members.iter().filter(|member| member.is_reachable && member.process != self.here);
        for member in lost {
            self.expiring
                .entry(member.process)
                .or_insert(now + takeover(old.has_long_leases || self.list.has_long_leases));
        }
        let list = &self.list;
        self.expiring.retain(|process, _| !list.is_reachable(*process) && !list.has_ended(*process));
        self.gone.retain(|process, _| !list.is_reachable(*process));
    }

    /// Handles a completed linearizable read that started at `begun`. If the read returned a new list, call `learn`
    /// first.
    pub(crate) fn read(&mut self, now: Time, begun: Time) {
        let gone = self.expiring.iter().filter(|(_, end)| begun >= **end).map(|(process, _)| (*process, now));
        self.gone.extend(gone);
        self.expiring.retain(|_, end| begun < *end);
        self.gone.retain(|_, since| now < *since + REMEMBERED_FOR);
        self.read = begun.max(self.read);
        if !self.list.is_reachable(self.here) {
            return;
        }
        if now + STOP_MARGIN >= self.until {
            self.expiring.insert(UNKNOWN, now + takeover(self.list.has_long_leases));
            self.gone.clear();
            self.from = self.until.max(self.from);
        }
        self.until = (begun + LEASE).max(self.until);
    }

    /// Notes that some worker is recorded as running in the process `host`. This node may never have seen `host` in a
    /// list. If `host` is not listed as reachable and may still hold a lease, starts to wait for that lease to expire.
    pub(crate) fn assume_lease(&mut self, now: Time, host: ProcessId) {
        let is_over = self.list.has_ended(host) || self.gone.contains_key(&host);
        if !self.list.is_reachable(host) && !is_over && host != self.here {
            self.expiring.entry(host).or_insert(now + takeover(self.list.has_long_leases));
        }
    }

    /// Gives up the current lease. No worker may run until this lease has expired and this node has a new lease.
    pub(crate) fn use_up(&mut self) {
        self.from = self.until.max(self.from);
    }

    /// Whether this node may act. When the result becomes false, the node must end all workers before [`Lease::end`].
    pub(crate) fn holds(&self, now: Time) -> bool {
        self.from <= now && now + STOP_MARGIN < self.until
    }

    pub(crate) fn end(&self) -> Time {
        self.until
    }

    /// Whether another process may act, as far as this node knows.
    pub(crate) fn may_act(&self, process: ProcessId) -> bool {
        self.list.is_reachable(process) || self.expiring.contains_key(&process)
    }

    /// The number of processes that are not listed as reachable but may still hold a lease.
    pub(crate) fn expiring(&self) -> usize {
        self.expiring.len()
    }

    /// Whether this node has been unable to read the list for so long that it may now be listed as unreachable.
    pub(crate) fn is_cut_off(&self, now: Time) -> bool {
        now > self.read + CUT_OFF_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::slots::Participant;

    const HERE: ProcessId = ProcessId { node_id: 1, boot: 1 };
    const OTHER: ProcessId = ProcessId { node_id: 2, boot: 1 };

    fn list(revision: u64, members: &[(ProcessId, bool)]) -> Arc<List> {
        let member = |&(process, is_reachable): &(ProcessId, bool)| Participant {
            process,
            name: process.node_id.to_string().into(),
            zone: "".into(),
            serves: true,
            is_starting: false,
            is_reachable,
            changed: 0,
            generation: 0,
        };
        Arc::new(List { revision, members: members.iter().map(member).collect(), has_long_leases: false })
    }

    fn at(ms: u64) -> Time {
        Time::from_millis(ms)
    }

    /// Both nodes are listed, and all earlier leases have ended.
    fn settled() -> Lease {
        let mut lease = Lease::new(HERE, at(0));
        lease.learn(at(0), list(1, &[(HERE, true), (OTHER, true)]));
        for begun in (0..=9_000).step_by(200) {
            lease.read(at(begun + 1), at(begun));
        }
        assert_eq!((lease.expiring(), lease.holds(at(9_001))), (0, true));
        lease
    }

    #[test]
    fn a_lease_begins_before_the_read_and_ends_early_enough_to_stop_all_workers() {
        let mut lease = settled();
        assert!(lease.holds(at(10_449)) && !lease.holds(at(10_450)) && lease.end() == at(10_750));
        assert!(!lease.is_cut_off(at(12_000)) && lease.is_cut_off(at(12_001)));
        lease.learn(at(10_000), list(2, &[(HERE, false), (OTHER, true)]));
        lease.read(at(10_100), at(10_000));
        assert_eq!(lease.end(), at(10_750), "a node that is recorded as unreachable gets no lease");
        lease.learn(at(10_500), list(3, &[(HERE, true), (OTHER, true)]));
        lease.read(at(10_600), at(10_500));
        assert!(!lease.holds(at(10_749)) && lease.holds(at(10_750)), "the old lease's workers must end first");
        assert_eq!(lease.expiring(), 1, "this node may have missed the removal of a node");
        lease.read(at(10_700), at(10_650));
        assert!(lease.holds(at(10_750)), "another read should not delay the start of the new lease");
    }

    #[test]
    fn workers_end_in_time_while_their_directory_is_busy_and_stay_ended() {
        let mut lease_deadline = LeaseDeadline::default();
        assert!(lease_deadline.renew(Some(at(4_000))) && lease_deadline.check_expiry(at(3_750)).is_none());
        assert_eq!(lease_deadline.check_expiry(at(3_800)), Some(at(4_000)));
        assert_eq!(lease_deadline.check_expiry(at(3_850)), None, "the deadline should be returned only once");
        // The `Directory` finishes a long step, during which a read has renewed the lease.
        assert!(!lease_deadline.renew(Some(at(7_000))) && lease_deadline == LeaseDeadline::StoppedByWatchdog);
        let mut lease = settled();
        assert!(lease.holds(at(10_000)));
        lease.use_up();
        assert!(!lease.holds(at(10_000)) && lease_deadline.renew(None));
        lease.read(at(10_400), at(10_390));
        assert!(!lease.holds(at(10_749)) && lease.holds(at(10_750)), "the old lease must expire first");
    }

    #[test]
    fn a_read_that_began_before_a_long_pause_gives_no_lease_after_it() {
        let mut lease = settled();
        lease.read(at(19_000), at(10_000));
        assert!(!lease.holds(at(19_000)) && lease.end() == at(11_750));
    }

    #[test]
    fn others_wait_for_the_end_of_a_lease_and_then_for_one_more_read() {
        assert!(TAKEOVER.div_f64(1.09) > LEASE.div_f64(0.91));
        for (has_long_leases, expiry) in [(false, 12_100), (true, 14_800)] {
            let mut lease = settled();
            for has_long_leases in [true, has_long_leases] {
                lease.learn(at(9_500), Arc::new(List { revision: 2, has_long_leases, ..List::clone(&lease.list) }));
            }
            lease.learn(at(10_000), list(3, &[(HERE, true), (OTHER, false)]));
            (10_000..expiry).step_by(100).for_each(|begun| lease.read(at(begun), at(begun)));
            lease.read(at(expiry + 100), at(expiry - 1));
            assert!(lease.may_act(OTHER), "the read began before the other node's lease had surely expired");
            lease.read(at(expiry + 200), at(expiry));
            assert!(!lease.may_act(OTHER));
            lease.assume_lease(at(15_000), OTHER);
            assert!(!lease.may_act(OTHER), "finding the node's workers should not restart the wait");
            lease.learn(at(15_100), list(4, &[(HERE, true), (OTHER, true)]));
            lease.learn(at(15_200), list(5, &[(HERE, true)]));
            assert!(lease.may_act(OTHER), "the node was reachable again, so it may hold a new lease");
        }
    }

    #[test]
    fn a_node_that_is_back_by_the_last_read_keeps_its_names() {
        let mut lease = settled();
        lease.learn(at(10_000), list(2, &[(HERE, true), (OTHER, false)]));
        [10_000, 11_000].into_iter().for_each(|begun| lease.read(at(begun + 1), at(begun)));
        lease.learn(at(12_100), list(3, &[(HERE, true), (OTHER, true)]));
        lease.read(at(12_200), at(12_100));
        assert!(lease.may_act(OTHER) && lease.expiring() == 0);
    }

    #[test]
    fn no_node_waits_for_a_process_whose_successor_is_listed() {
        let (again, replaced) = (ProcessId { boot: 2, ..OTHER }, ProcessId { node_id: 3, boot: 1 });
        for (next, waits) in [(again, false), (replaced, true)] {
            let mut lease = settled();
            lease.learn(at(10_000), list(2, &[(HERE, true), (next, true)]));
            assert_eq!(lease.may_act(OTHER), waits, "{next:?}");
        }
        let mut lease = settled();
        lease.assume_lease(at(10_000), replaced);
        assert!(lease.may_act(replaced), "a host that this node never saw in the list may still hold a lease");
    }
}
