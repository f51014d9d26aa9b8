//! The queue of *waiters*: senders that wait for room in the buffer of messages to a peer.
//!
//! When room becomes free, many waiters are woken at the same time, so that their messages share a batch. Any sender
//! may then take the room, in any order. Strict FIFO order would be slow: as soon as one sender waited, all later
//! senders would have to queue behind it. Under load, the wait queue would never become empty, and each message would
//! cost two task switches.
//!
//! But a waiter must not wait forever. If a waiter has been woken [`MAX_FAILED_WAKEUPS`] times without finding room, it
//! is *overdue*. Overdue waiters have priority: as long as there are any, no other sender may take room. The overdue
//! waiters are ordered by the time at which they became overdue, and only the first [`WINDOW`] of them may take room.
//!
//! An overdue waiter whose future is no longer polled would block all other senders. So an overdue waiter loses its
//! priority if it is not polled soon after being woken. If it is polled later and finds no room, it becomes overdue
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;

/// A waiter becomes overdue when it was woken this many times and found no room.
const MAX_FAILED_WAKEUPS: u32 = 3;
/// The number of overdue waiters that may take room at the same time. With a window of one, the waiters would have to
/// wake each other one by one.
const WINDOW: usize = 64;
/// The maximum number of waiters that are woken together when room becomes free. It applies only while no waiter is
/// overdue. Each waiter that leaves the queue wakes one more waiter, if the buffer still has room.
const WAKE_BATCH_SIZE: usize = 256;

/// The senders that wait for room. Each waiter is identified by a number.
#[derive(Debug, Default)]
pub(crate) struct WaitQueue {
    waiters: BTreeMap<u64, Waiter>,
    /// The waiters that are asleep (they have a waker) and are not overdue.
    sleepers: BTreeSet<u64>,
    /// The overdue waiters. Each value is a waiter's number. The keys count up in the order of becoming overdue.
    overdue: BTreeMap<u64, u64>,
    /// The number of the next waiter.
    next: u64,
    /// The next key to use in `overdue`.
    next_order: u64,
    /// Set when `overdue` becomes empty. The other waiters may then take room again, and must be woken.
    overdue_drained: bool,
}

#[derive(Debug, Default)]
struct Waiter {
    /// The waker. It is `None` after the waiter was woken, until its future is polled again.
    waker: Option<Waker>,
    has_waited: bool,
    /// How often the waiter was woken and found no room.
    failed_wakeups: u32,
    /// The waiter's key in [`WaitQueue::overdue`], if the waiter is overdue.
    overdue: Option<u64>,
    /// Set when `maintain` finds that the waiter was woken but has not been polled yet. If the flag is still set at the
    /// next call of `maintain`, the waiter loses its overdue status.
    is_late: bool,
}

impl WaitQueue {
    /// Adds a waiter at the end, and returns its number.
    pub(crate) fn join(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        self.waiters.insert(number, Waiter::default());
        number
    }

    pub(crate) fn leave(&mut self, number: u64) {
        self.sleepers.remove(&number);
        if let Some(order) = self.waiters.remove(&number).and_then(|waiter| waiter.overdue) {
            self.remove_overdue(order);
        }
    }

    fn remove_overdue(&mut self, order: u64) {
        self.overdue.remove(&order);
        self.overdue_drained |= self.overdue.is_empty();
    }

    /// Whether a sender may take free room. `number` identifies the sender if it is waiting. While there are overdue
    /// waiters, only the first [`WINDOW`] of them may take room.
    pub(crate) fn may_take(&self, number: Option<u64>) -> bool {
        if self.overdue.is_empty() {
            return true;
        }
        let order = number.and_then(|number| self.waiters.get(&number)).and_then(|waiter| waiter.overdue);
        order.is_some_and(|order| self.overdue.range(..order).take(WINDOW).count() < WINDOW)
    }

    /// Registers `waker` for waiter `number`, whose future was polled and found no room.
    pub(crate) fn wait(&mut self, number: u64, waker: &Waker) {
        let waiter = self.waiters.entry(number).or_default();
        if waiter.waker.is_none() && waiter.has_waited && waiter.overdue.is_none() {
            waiter.failed_wakeups += 1;
            if waiter.failed_wakeups >= MAX_FAILED_WAKEUPS {
                waiter.overdue = Some(self.next_order);
                self.overdue.insert(self.next_order, number);
                self.next_order += 1;
            }
        }
        waiter.has_waited = true;
        waiter.is_late = false;
        waiter.waker = Some(waker.clone());
        if waiter.overdue.is_none() {
            self.sleepers.insert(number);
        }
    }

    /// Returns the wakers of the waiters that may take the free room. The caller must wake them.
    pub(crate) fn take_wakers(&mut self) -> Vec<Waker> {
        self.overdue_drained = false;
        self.take_wakers_up_to(WAKE_BATCH_SIZE)
    }

    /// Returns the wakers of all waiters, whether there is room or not.
    pub(crate) fn take_all_wakers(&mut self) -> Vec<Waker> {
        self.overdue_drained = false;
        self.sleepers.clear();
        self.waiters.values_mut().filter_map(|waiter| waiter.waker.take()).collect()
    }

    /// Call this after a waiter has left. Returns the wakers of the waiters whose turn it is to take the free room.
    pub(crate) fn take_next_wakers(&mut self) -> Vec<Waker> {
        if self.waiters.is_empty() {
            return Vec::new();
        }
        if std::mem::take(&mut self.overdue_drained) {
            self.take_wakers_up_to(WAKE_BATCH_SIZE)
        } else {
            self.take_wakers_up_to(1)
        }
    }

    fn take_wakers_up_to(&mut self, count: usize) -> Vec<Waker> {
        if self.overdue.is_empty() {
            let woken = (0..count).map_while(|_| self.sleepers.pop_first());
            return woken.filter_map(|number| self.waiters.get_mut(&number)?.waker.take()).collect();
        }
        let window = self.overdue.values().take(WINDOW);
        window.filter_map(|number| self.waiters.get_mut(number)?.waker.take()).collect()
    }

    /// Takes the overdue status away from stalled waiters. A waiter is *stalled* if it was woken before the previous
    /// call of `maintain`, and has not been polled since. Returns the wakers of the waiters that may take room. Call
    /// this method regularly while the buffer has room.
    pub(crate) fn maintain(&mut self) -> Vec<Waker> {
        let window: Vec<_> = self.overdue.iter().take(WINDOW).map(|(order, number)| (*order, *number)).collect();
        for (order, number) in window {
            let Some(waiter) = self.waiters.get_mut(&number).filter(|waiter| waiter.waker.is_none()) else { continue };
            if !waiter.is_late {
                waiter.is_late = true;
                continue;
            }
            waiter.overdue = None;
            waiter.failed_wakeups = MAX_FAILED_WAKEUPS - 1;
            self.remove_overdue(order);
        }
        self.take_wakers()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wake_without_room(queue: &mut WaitQueue, number: u64, wakeups: u32) {
        queue.wait(number, Waker::noop());
        for _ in 0..wakeups {
            queue.take_all_wakers();
            queue.wait(number, Waker::noop());
        }
    }

    /// Adds waiters that are all overdue.
    fn overdue(queue: &mut WaitQueue, count: usize) -> Vec<u64> {
        let numbers: Vec<_> = (0..count).map(|_| queue.join()).collect();
        numbers.iter().for_each(|number| queue.wait(*number, Waker::noop()));
        for _ in 0..MAX_FAILED_WAKEUPS {
            queue.take_all_wakers();
            numbers.iter().for_each(|number| queue.wait(*number, Waker::noop()));
        }
        numbers
    }

    #[test]
    fn any_sender_may_take_room_until_a_waiter_is_overdue() {
        let mut queue = WaitQueue::default();
        let (first, second) = (queue.join(), queue.join());
        wake_without_room(&mut queue, second, MAX_FAILED_WAKEUPS - 1);
        queue.wait(first, Waker::noop());
        assert!(queue.may_take(None) && queue.may_take(Some(first)) && queue.may_take(Some(second)));
        wake_without_room(&mut queue, second, 1);
        assert!(!queue.may_take(None) && !queue.may_take(Some(first)) && queue.may_take(Some(second)));
        queue.wait(first, Waker::noop());
        queue.leave(second);
        assert!(queue.may_take(None) && queue.may_take(Some(first)));
        assert_eq!(queue.take_next_wakers().len(), 1, "the waiter that was blocked is woken");
    }

    #[test]
    fn a_newly_overdue_waiter_does_not_overtake_an_earlier_one() {
        let mut queue = WaitQueue::default();
        let (earlier, later) = (queue.join(), queue.join());
        wake_without_room(&mut queue, later, MAX_FAILED_WAKEUPS);
        queue.wait(earlier, Waker::noop());
        for _ in 1..MAX_FAILED_WAKEUPS {
            queue.take_all_wakers();
            queue.wait(later, Waker::noop());
            queue.wait(earlier, Waker::noop());
        }
        assert_eq!(queue.take_all_wakers().len(), 2);
        queue.wait(earlier, Waker::noop());
        assert!(queue.may_take(Some(later)), "the waiter that became overdue first may still take room");
    }

    #[test]
    fn overdue_waiters_take_room_in_the_order_of_becoming_overdue() {
        let mut queue = WaitQueue::default();
        let numbers = overdue(&mut queue, WINDOW + 2);
        assert_eq!(queue.take_wakers().len(), WINDOW);
        assert!(queue.may_take(Some(numbers[WINDOW - 1])) && !queue.may_take(Some(numbers[WINDOW])));
        queue.leave(numbers[3]);
        assert_eq!(queue.take_next_wakers().len(), 1, "the next waiter may take room now");
        assert!(queue.may_take(Some(numbers[WINDOW])) && !queue.may_take(Some(numbers[WINDOW + 1])));
    }

    #[test]
    fn a_poll_without_a_wakeup_is_not_a_failed_wakeup() {
        let mut queue = WaitQueue::default();
        let number = queue.join();
        for _ in 0..10 {
            queue.wait(number, Waker::noop());
        }
        assert!(queue.may_take(None));
    }

    #[test]
    fn one_batch_of_waiters_is_woken_and_each_that_leaves_wakes_one_more() {
        let mut queue = WaitQueue::default();
        let numbers: Vec<_> = (0..WAKE_BATCH_SIZE as u64 + 2).map(|_| queue.join()).collect();
        numbers.iter().for_each(|number| queue.wait(*number, Waker::noop()));
        assert_eq!(queue.take_wakers().len(), WAKE_BATCH_SIZE);
        queue.leave(numbers[0]);
        assert_eq!(queue.take_next_wakers().len(), 1);
        assert_eq!(queue.take_all_wakers().len(), 1, "only the last waiter is left");
    }

    #[test]
    fn overdue_waiters_that_are_not_polled_are_skipped_together() {
        let mut queue = WaitQueue::default();
        let idle = overdue(&mut queue, WINDOW);
        let waiting = queue.join();
        queue.wait(waiting, Waker::noop());
        assert_eq!(queue.take_wakers().len(), WINDOW);
        assert!(queue.maintain().is_empty());
        assert!(!queue.may_take(Some(waiting)));
        assert_eq!(queue.maintain().len(), 1, "the other waiter is woken");
        assert!(queue.may_take(Some(waiting)) && queue.may_take(None));
        // A waiter that has lost its overdue status is polled after all, so it becomes overdue again.
        queue.wait(idle[0], Waker::noop());
        assert!(!queue.may_take(Some(waiting)) && queue.may_take(Some(idle[0])));
        idle.iter().for_each(|number| queue.leave(*number));
        assert!(queue.may_take(None));
    }
}
