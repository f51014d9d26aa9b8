//! Decides when to wake sleeping (hibernating) replicas. A replica is called "demanded" if a request is waiting for its
//! group. Demanded replicas are woken immediately. Other wake-ups are rate-limited, so that the failure of a node does
//! not start thousands of elections at the same time. This module does no I/O.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::time::Duration;

use rafted_value::ReplicaId;
use tokio::time::Instant;

/// The maximum number of replicas in one rate-limited batch of wake-ups.
const BATCH_SIZE: usize = 25;
/// The pause between two batches. With [`BATCH_SIZE`] replicas per batch, at most 500 replicas are woken per second.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// How long a *deferred* replica delays its election. A demanded replica is deferred if another member should start the
/// first election. The request that waits for the group reaches all members, so all of them are demanded. If they all
/// started elections immediately, the vote would be split, and a late candidate would depose the new leader.
const DEFERRED: Duration = Duration::from_secs(1);

/// How to wake a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WakeUp {
    pub(crate) replica: ReplicaId,
    /// Whether the replica starts an election immediately, unless it has a leader.
    pub(crate) elects: bool,
    /// Whether the replica is woken even if it has a leader or is the leader.
    pub(crate) is_needed: bool,
    /// Whether a request waits for the group.
    pub(crate) is_demanded: bool,
}

/// A scheduled wake-up: the time at which it is due, and the flags for its [`WakeUp`].
#[derive(Debug, Clone, Copy)]
struct Scheduled {
    at: Instant,
    elects: bool,
    is_needed: bool,
}

/// The pending wake-ups. A replica appears at most once in each of `waiting`, `demanded` and `deferred`.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiting: HashMap<ReplicaId, Scheduled>,
    by_time: BTreeSet<(Instant, ReplicaId)>,
    demanded: VecDeque<ReplicaId>,
    /// The replicas in `demanded`, for fast lookup.
    is_demanded: HashSet<ReplicaId>,
    /// The demanded replicas that let another member start the election first, ordered by the time at which they are
    /// due.
    deferred: VecDeque<(Instant, ReplicaId)>,
    /// The replicas in `deferred`, for fast lookup.
    is_deferred: HashSet<ReplicaId>,
    /// The end of the pause after the last batch. Until then, only demanded and deferred replicas are woken.
    paced_until: Option<Instant>,
}

impl Queue {
    /// Schedules a replica to be woken at `at`. If the replica is already scheduled, the earlier time wins.
    pub(crate) fn push(&mut self, replica: ReplicaId, at: Instant, elects: bool) {
        let mut scheduled = Scheduled { at, elects, is_needed: !elects };
        if let Some(before) = self.waiting.get(&replica) {
            self.by_time.remove(&(before.at, replica));
            let is_needed = scheduled.is_needed || before.is_needed;
            scheduled = Scheduled { at: before.at.min(at), elects: elects || before.elects, is_needed };
        }
        self.waiting.insert(replica, scheduled);
        self.by_time.insert((scheduled.at, replica));
    }

    /// Makes a replica due now, because a request waits for its group.
    pub(crate) fn demand(&mut self, replica: ReplicaId) {
        if self.is_demanded.insert(replica) {
            // The demand normally replaces a scheduled wake-up. But a demand wakes only a replica without a leader. So
            // keep the scheduled wake-up if it has `is_needed` set: it must also wake a replica that has a leader.
            if self.waiting.get(&replica).is_some_and(|scheduled| !scheduled.is_needed) {
                self.remove(replica);
            }
            self.demanded.push_back(replica);
        }
    }

    /// Makes a replica due after [`DEFERRED`], because a request waits for its group. Further requests do not change
    /// the time.
    pub(crate) fn defer(&mut self, replica: ReplicaId, now: Instant) {
        if self.is_deferred.insert(replica) {
            self.deferred.push_back((now + DEFERRED, replica));
        }
    }

    /// Cancels a wake-up that was scheduled with `push`. Demanded and deferred wake-ups stay in the queue.
    pub(crate) fn remove(&mut self, replica: ReplicaId) {
        if let Some(scheduled) = self.waiting.remove(&replica) {
            self.by_time.remove(&(scheduled.at, replica));
        }
    }

    /// Returns the earliest time at which [`Queue::take`] will have replicas to return.
    pub(crate) fn next_at(&self, now: Instant, room: usize) -> Option<Instant> {
        if !self.demanded.is_empty() {
            return Some(now);
        }
        let next_batch = self.by_time.first().filter(|_| room > 0).map(|(first, _)| *first);
        let next_batch = next_batch.map(|first| self.paced_until.map_or(first, |paced| paced.max(first)));
        self.deferred.front().map(|(at, _)| *at).into_iter().chain(next_batch).min()
    }

    /// Takes the replicas to wake now: all demanded replicas, the deferred replicas that are due, and at most `room`
    /// others.
    pub(crate) fn take(&mut self, now: Instant, room: usize) -> Vec<WakeUp> {
        self.is_demanded.clear();
        let demanded = self.demanded.drain(..);
        let demand = |replica| WakeUp { replica, elects: true, is_needed: false, is_demanded: true };
        let mut wake_ups: Vec<_> = demanded.map(demand).collect();
        while let Some(&(_, replica)) = self.deferred.front().filter(|(at, _)| *at <= now) {
            self.deferred.pop_front();
            self.is_deferred.remove(&replica);
            wake_ups.push(WakeUp { replica, elects: true, is_needed: false, is_demanded: false });
        }
        if self.paced_until.is_some_and(|paced| now < paced) {
            return wake_ups;
        }
        let before = wake_ups.len();
        while wake_ups.len() < before + BATCH_SIZE.min(room)
            && let Some(&(at, replica)) = self.by_time.first().filter(|(at, _)| *at <= now)
        {
            self.by_time.remove(&(at, replica));
            if let Some(Scheduled { elects, is_needed, .. }) = self.waiting.remove(&replica) {
                wake_ups.push(WakeUp { replica, elects, is_needed, is_demanded: false });
            }
        }
        self.paced_until = (wake_ups.len() > before).then(|| now + BATCH_PAUSE);
        wake_ups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u64) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn taken(queue: &mut Queue, now: Instant) -> Vec<(u64, bool)> {
        queue.take(now, usize::MAX).into_iter().map(|call| (call.replica.get(), call.elects)).collect()
    }

    #[test]
    fn each_replica_is_woken_once_at_its_earliest_time() {
        let now = Instant::now();
        let later = |ms| now + Duration::from_millis(ms);
        let mut queue = Queue::default();
        assert_eq!((queue.next_at(now, 1), taken(&mut queue, now)), (None, vec![]));
        queue.push(id(1), later(300), false);
        queue.push(id(1), later(100), true);
        queue.push(id(1), later(200), false);
        queue.push(id(2), later(200), false);
        queue.push(id(3), later(150), false);
        queue.remove(id(3));
        assert_eq!(queue.next_at(now, 1), Some(later(100)));
        assert_eq!(taken(&mut queue, later(99)), []);
        assert_eq!(taken(&mut queue, later(100)), [(1, true)]);
        assert_eq!(queue.next_at(now, 1), Some(later(200)));
        assert_eq!(taken(&mut queue, later(500)), [(2, false)]);
        assert_eq!(queue.next_at(now, 1), None);
    }

    #[test]
    fn a_needed_wake_up_survives_merging_with_others() {
        let now = Instant::now();
        let call = |elects, is_needed, is_demanded| WakeUp { replica: id(1), elects, is_needed, is_demanded };
        let mut queue = Queue::default();
        queue.push(id(1), now, true);
        queue.push(id(1), now, false);
        queue.push(id(1), now, true);
        assert_eq!(queue.take(now, 1), [call(true, true, false)]);
        queue.push(id(1), now + BATCH_PAUSE, false);
        queue.demand(id(1));
        assert_eq!(queue.take(now + BATCH_PAUSE, 1), [call(true, false, true), call(false, true, false)]);
        queue.push(id(1), now, true);
        queue.demand(id(1));
        assert_eq!(queue.take(now + BATCH_PAUSE * 2, 1), [call(true, false, true)]);
    }

    #[test]
    fn a_deferred_replica_is_woken_on_time_despite_new_demands_and_a_long_queue() {
        let now = Instant::now();
        let mut queue = Queue::default();
        (10..100).for_each(|number| queue.push(id(number), now, true));
        for ms in 0..DEFERRED.as_millis() as u64 {
            let now = now + Duration::from_millis(ms);
            queue.demand(id(1));
            assert_eq!(taken(&mut queue, now)[0].0, 1);
            queue.defer(id(1), now);
        }
        assert_eq!(queue.next_at(now, 0), Some(now + DEFERRED));
        assert_eq!(queue.take(now + DEFERRED, 0).len(), 1);
        assert_eq!((queue.next_at(now, 0), queue.take(now + DEFERRED * 2, 0).len()), (None, 0));
    }

    #[test]
    fn without_room_only_demanded_replicas_are_woken() {
        let now = Instant::now();
        let mut queue = Queue::default();
        (1..=5).for_each(|number| queue.push(id(number), now, true));
        assert_eq!((queue.next_at(now, 0), queue.take(now, 0).len()), (None, 0));
        queue.demand(id(5));
        assert_eq!((queue.next_at(now, 0), queue.take(now, 0).len()), (Some(now), 1));
        assert_eq!((queue.next_at(now, 3), queue.take(now, 3).len()), (Some(now), 3));
        assert_eq!(queue.take(now + BATCH_PAUSE, 3).len(), 1, "each replica should be woken only once");
    }

    #[test]
    fn five_hundred_are_woken_per_second_and_demanded_ones_immediately() {
        let start = Instant::now();
        let mut queue = Queue::default();
        for number in 1..=2_000 {
            queue.push(id(number), start, false);
        }
        queue.demand(id(1_999));
        queue.demand(id(1_999));
        let mut counts = Vec::new();
        for ms in 0..1_000 {
            let now = start + Duration::from_millis(ms);
            let woken = taken(&mut queue, now);
            if ms == 0 {
                assert_eq!(woken[0], (1_999, true));
                assert_eq!(woken.len(), 1 + BATCH_SIZE);
            }
            if ms == 10 {
                queue.demand(id(1_500));
                assert_eq!(queue.next_at(now, 1), Some(now));
            }
            if ms == 11 {
                assert_eq!(woken, [(1_500, true)]);
            }
            counts.push(woken.len());
        }
        assert_eq!(counts.iter().sum::<usize>(), 500 + 2);
    }
}
