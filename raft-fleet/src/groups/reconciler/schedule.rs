//! Decides when to check each group that this node leads. A check runs the next *step* that moves the group's replicas
//! towards their assigned nodes. *Urgent* groups come first. These are the groups that are being created or recovered,
//! and the cluster group, which stores which nodes and groups exist. Among groups of equal urgency, the one that has
//! been due the longest comes first. This module does no I/O.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use rafted_value::{Backoff, ReplicaId};
use tokio::time::Instant;

/// The backoff after a failed step. It doubles with each further failure.
const AFTER_FAILURE: Duration = Duration::from_millis(500);
const BACKOFF: Backoff = Backoff::new(AFTER_FAILURE, Duration::from_secs(4));

/// The state of one group.
#[derive(Debug)]
struct Entry {
    /// When the group should be checked next. `None` for a hibernating group that needs no change: such a group becomes
    /// due only when it wakes, or when the cluster's nodes change.
    at: Option<Instant>,
    running: bool,
    /// Whether the group is urgent (see `step::is_urgent`).
    urgent: bool,
    /// When the group may transfer its leadership again.
    may_transfer: Instant,
    /// The backoff for consecutive failed steps.
    backoff: Backoff,
}

/// The groups that this node leads, and when they are due.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    entries: HashMap<ReplicaId, Entry>,
    /// The queue of non-urgent groups, ordered by due time. It excludes groups with a running step.
    waiting: BTreeSet<(Instant, ReplicaId)>,
    /// The queue of urgent groups, ordered by due time. It excludes groups with a running step.
    urgent: BTreeSet<(Instant, ReplicaId)>,
}

impl Schedule {
    /// Makes a group due now. If the group is new to the schedule, `may_transfer` is the earliest time at which it may
    /// transfer its leadership.
    pub(super) fn add(&mut self, id: ReplicaId, now: Instant, may_transfer: Instant) {
        let new = Entry { at: None, running: false, urgent: false, may_transfer, backoff: BACKOFF };
        self.entries.entry(id).or_insert(new);
        self.set(id, Some(now));
    }

    pub(super) fn contains(&self, id: ReplicaId) -> bool {
        self.entries.contains_key(&id)
    }

    /// Sets whether the group is urgent.
    pub(super) fn set_urgent(&mut self, id: ReplicaId, urgent: bool) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        if entry.urgent != urgent {
            let at = entry.at;
            self.set(id, None);
            if let Some(entry) = self.entries.get_mut(&id) {
                entry.urgent = urgent;
            }
            self.set(id, at);
        }
    }

    /// Removes a group that this node no longer leads.
    pub(super) fn remove(&mut self, id: ReplicaId) {
        self.set(id, None);
        self.entries.remove(&id);
    }

    /// Makes all groups due now, and resets their backoff. Call this after a change that may let failed steps succeed.
    pub(super) fn all_due(&mut self, now: Instant) {
        for entry in self.entries.values_mut() {
            entry.backoff = BACKOFF;
        }
        for id in self.entries.keys().copied().collect::<Vec<_>>() {
            self.set(id, Some(now));
        }
    }

    /// Returns the earliest time at which [`Schedule::begin`] will return a group.
    pub(super) fn next_at(&self, only_urgent: bool) -> Option<Instant> {
        let waiting = self.waiting.first().filter(|_| !only_urgent);
        waiting.into_iter().chain(self.urgent.first()).map(|(at, _)| *at).min()
    }

    /// Takes the next due group from the queues, and marks its step as running. Returns the id of the group's local
    /// replica, and whether the group may transfer its leadership now.
    pub(super) fn begin(&mut self, now: Instant, only_urgent: bool) -> Option<(ReplicaId, bool)> {
        let due = |queue: &BTreeSet<(Instant, ReplicaId)>| queue.first().copied().filter(|(at, _)| *at <= now);
        let next = due(&self.urgent).or_else(|| due(&self.waiting).filter(|_| !only_urgent));
        let (_, id) = next?;
        self.set(id, None);
        let entry = self.entries.get_mut(&id)?;
        entry.running = true;
        Some((id, now >= entry.may_transfer))
    }

    /// Handles the end of a group's step. The group is next due at `again`, or immediately if it was made due while the
    /// step ran.
    pub(super) fn end(&mut self, id: ReplicaId, again: Option<Instant>) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        (entry.running, entry.backoff) = (false, BACKOFF);
        let at = entry.at.into_iter().chain(again).min();
        self.set(id, at);
    }

    /// Schedules the retry of a failed step. The backoff is multiplied by the jitter factor `jitter`, so that groups
    /// that fail together are not retried together.
    pub(super) fn failed(&mut self, id: ReplicaId, now: Instant, jitter: f64) {
        let Some(mut backoff) = self.entries.get(&id).map(|entry| entry.backoff) else { return };
        self.end(id, Some(now + backoff.step().mul_f64(jitter)));
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.backoff = backoff;
        }
    }

    /// Returns the earliest time at which the group may transfer its leadership. If `from` is `Some`, first sets that
    /// time to `from`.
    pub(super) fn may_transfer(&mut self, id: ReplicaId, from: Option<Instant>) -> Option<Instant> {
        let entry = self.entries.get_mut(&id)?;
        entry.may_transfer = from.unwrap_or(entry.may_transfer);
        Some(entry.may_transfer)
    }

    fn set(&mut self, id: ReplicaId, at: Option<Instant>) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let queue = if entry.urgent { &mut self.urgent } else { &mut self.waiting };
        if let Some(at) = entry.at {
            queue.remove(&(at, id));
        }
        entry.at = at;
        if let Some(at) = at.filter(|_| !entry.running) {
            queue.insert((at, id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn begin_all(schedule: &mut Schedule, now: Instant) -> Vec<u64> {
        std::iter::from_fn(|| schedule.begin(now, false)).map(|(id, _)| id.get()).collect()
    }

    #[test]
    fn the_group_that_is_due_longest_comes_first() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut schedule = Schedule::default();
        for (n, ms) in [(1, 30), (2, 10), (3, 20)] {
            schedule.add(id(n), at(ms), start);
        }
        assert_eq!((schedule.next_at(false), schedule.begin(at(9), false)), (Some(at(10)), None));
        for ms in 30..1_000 {
            let (first, _) = schedule.begin(at(ms), false).unwrap();
            assert_eq!(first.get(), [2, 3, 1][(ms - 30) as usize % 3]);
            schedule.end(first, Some(at(ms)));
        }
        schedule.remove(id(2));
        assert_eq!(begin_all(&mut schedule, at(2_000)).len(), 2);
        assert_eq!(schedule.next_at(false), None, "the steps of both groups are still running");
    }

    #[test]
    fn urgent_groups_come_before_those_that_are_due_longer() {
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let mut schedule = Schedule::default();
        for (n, at) in [(1, now), (2, now), (3, later), (4, later)] {
            schedule.add(id(n), at, now);
        }
        schedule.set_urgent(id(4), true);
        assert_eq!(schedule.begin(now, true), None, "the urgent group is not due yet");
        assert_eq!((schedule.next_at(true), schedule.next_at(false)), (Some(later), Some(now)));
        assert_eq!(schedule.begin(later, true).unwrap().0, id(4));
        assert_eq!(schedule.begin(later, true), None, "no other group is urgent");
        schedule.set_urgent(id(4), false);
        schedule.end(id(4), Some(later));
        assert_eq!(begin_all(&mut schedule, later), [1, 2, 3, 4]);
    }

    #[test]
    fn a_group_that_becomes_due_during_a_step_is_checked_afterwards() {
        let now = Instant::now();
        let mut schedule = Schedule::default();
        schedule.add(id(1), now, now);
        assert_eq!(begin_all(&mut schedule, now), [1]);
        schedule.end(id(1), None);
        assert_eq!(schedule.next_at(false), None);
        schedule.add(id(1), now, now);
        assert_eq!(begin_all(&mut schedule, now), [1]);
        schedule.all_due(now);
        assert_eq!(schedule.next_at(false), None, "a group runs only one step at a time");
        schedule.end(id(1), None);
        assert_eq!(schedule.next_at(false), Some(now));
    }

    #[test]
    fn the_backoff_doubles_until_all_groups_are_made_due() {
        let now = Instant::now();
        let mut schedule = Schedule::default();
        schedule.add(id(1), now, now);
        let mut pauses = Vec::new();
        let mut at = now;
        for _ in 0..6 {
            schedule.begin(at, false).unwrap();
            schedule.failed(id(1), at, 1.0);
            let next = schedule.next_at(false).unwrap();
            pauses.push((next - at).as_millis());
            at = next;
        }
        assert_eq!(pauses, [500, 1_000, 2_000, 4_000, 4_000, 4_000]);
        schedule.all_due(at);
        schedule.begin(at, false).unwrap();
        schedule.failed(id(1), at, 1.0);
        assert_eq!(schedule.next_at(false), Some(at + AFTER_FAILURE));
    }

    #[test]
    fn a_leadership_transfer_is_allowed_only_after_its_pause() {
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let mut schedule = Schedule::default();
        schedule.add(id(1), now, later);
        assert_eq!(schedule.begin(now, false), Some((id(1), false)));
        let from = schedule.may_transfer(id(1), None);
        schedule.end(id(1), from);
        assert_eq!((schedule.next_at(false), schedule.begin(later, false)), (Some(later), Some((id(1), true))));
    }
}
