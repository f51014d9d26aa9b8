//! The table of pending calls to one peer, with their ids, wakers and deadlines. A *call* is a request that waits for
//! an answer.
//!
//! Each call has a slot in a table. A call that reuses a slot gets a new id, so a late answer to the old call is
//! ignored.
//!
//! All calls share one timer. Their deadlines are in a heap, and the timer fires at the earliest deadline. When a call
//! is answered, its deadline becomes *stale*, but stays in the heap. The timer is not reset. When it fires,
//! `Calls::expire` removes the stale deadlines from the top of the heap. The timer is then set to the earliest deadline
//! of an unanswered call. So the timer rarely fires: if all calls have a timeout of 5 s and are answered quickly, it
//! fires about once every 5 s. `Calls::insert` also removes stale deadlines if the heap has too many of them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::task::{Poll, Waker};
use std::time::Instant;

/// The maximum number of pending calls to one peer.
pub(crate) const MAX_CALLS: usize = 1 << 20;

/// Stale deadlines are removed when the heap has at least `2 * pending calls + SPARE_DEADLINES` entries.
const SPARE_DEADLINES: usize = 1 << 10;

/// The pending calls. `A` is the type of their answers.
pub(crate) struct Calls<A> {
    slots: Vec<Slot<A>>,
    free: Vec<u32>,
    /// The deadlines with the ids of their calls. The earliest deadline is at the top of the heap.
    deadlines: BinaryHeap<Reverse<(Instant, u64)>>,
}

struct Slot<A> {
    /// Increases each time the slot is freed. A call's id consists of its slot's generation (the upper 32 bits) and its
    /// slot's index (the lower 32 bits). In a free slot, this is the generation that the next call will get.
    generation: u32,
    state: SlotState<A>,
}

enum SlotState<A> {
    Free,
    Waiting { waker: Option<Waker> },
    Answered(A),
}

/// The result of [`Calls::insert`] for a new call.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Inserted {
    pub(crate) id: u64,
    /// The new call has the earliest deadline, so the task that manages this peer (its *driver*) must be woken to reset
    /// the timer.
    pub(crate) wake_driver: bool,
}

/// The result of [`Calls::answer`].
pub(crate) enum Delivered {
    /// The answer was stored for the caller. If there is a waker, it must be woken.
    To(Option<Waker>),
    /// The answer was discarded, because the call is unknown or already has an answer.
    Late,
}

impl<A> Calls<A> {
    pub(crate) fn new() -> Self {
        Calls { slots: Vec::new(), free: Vec::new(), deadlines: BinaryHeap::new() }
    }

    /// Adds a call that expires at `deadline`. Returns `None` if too many calls are pending.
    pub(crate) fn insert(&mut self, deadline: Instant) -> Option<Inserted> {
        let state = SlotState::Waiting { waker: None };
        let index = match self.free.pop() {
            Some(index) => {
                self.slots[index as usize].state = state;
                index
            }
            None if self.slots.len() < MAX_CALLS => {
                self.slots.push(Slot { generation: 1, state });
                (self.slots.len() - 1) as u32
            }
            None => return None,
        };
        let wake_driver = self.next_deadline().is_none_or(|next| deadline < next);
        let generation = self.slots[index as usize].generation;
        let id = (u64::from(generation) << 32) | u64::from(index);
        if self.deadlines.len() >= 2 * self.pending() + SPARE_DEADLINES {
            let mut deadlines = std::mem::take(&mut self.deadlines);
            deadlines.retain(|Reverse((_, id))| self.is_waiting(*id));
            self.deadlines = deadlines;
        }
        self.deadlines.push(Reverse((deadline, id)));
        Some(Inserted { id, wake_driver })
    }

    /// The number of occupied slots. An answered call occupies its slot until the caller reads the answer.
    pub(crate) fn pending(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Stores the answer to call `id`.
    pub(crate) fn answer(&mut self, id: u64, answer: A) -> Delivered {
        let Some(slot) = self.slot(id) else { return Delivered::Late };
        // A second answer changes nothing.
        let SlotState::Waiting { waker } = &mut slot.state else { return Delivered::Late };
        let waker = waker.take();
        slot.state = SlotState::Answered(answer);
        Delivered::To(waker)
    }

    /// Returns the answer to call `id`, and frees the call's slot. If there is no answer yet, `waker` is woken when the
    /// answer arrives. Returns `None` if there is no such call.
    pub(crate) fn poll(&mut self, id: u64, waker: &Waker) -> Poll<Option<A>> {
        let Some(slot) = self.slot(id) else {
            return Poll::Ready(None);
        };
        if let SlotState::Waiting { waker: waiting } = &mut slot.state {
            match waiting {
                Some(old) => old.clone_from(waker),
                None => *waiting = Some(waker.clone()),
            }
            return Poll::Pending;
        }
        Poll::Ready(self.remove(id))
    }

    /// Frees the slot of call `id`, so that a later answer is ignored. Returns the answer if it has already arrived.
    pub(crate) fn remove(&mut self, id: u64) -> Option<A> {
        let slot = self.slot(id)?;
        let state = std::mem::replace(&mut slot.state, SlotState::Free);
        slot.generation = slot.generation.wrapping_add(1).max(1);
        self.free.push(id as u32);
        match state {
            SlotState::Answered(answer) => Some(answer),
            SlotState::Waiting { .. } | SlotState::Free => None,
        }
    }

    /// The time at which [`Calls::expire`] must be called next.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.peek().map(|Reverse((deadline, _))| *deadline)
    }

    /// Completes each unanswered call whose deadline has passed. `answer()` creates the answer for each such call.
    /// Returns the wakers of their callers.
    pub(crate) fn expire(&mut self, now: Instant, answer: impl Fn() -> A) -> Vec<Waker> {
        let mut wakers = Vec::new();
        while let Some(Reverse((deadline, id))) = self.deadlines.peek().copied() {
            if self.is_waiting(id) {
                if deadline > now {
                    break;
                }
                if let Delivered::To(waker) = self.answer(id, answer()) {
                    wakers.extend(waker);
                }
            }
            self.deadlines.pop();
        }
        wakers
    }

    /// Completes each unanswered call with the result of `answer()`. Returns the wakers of their callers.
    pub(crate) fn answer_all(&mut self, answer: impl Fn() -> A) -> Vec<Waker> {
        let mut wakers = Vec::new();
        for slot in &mut self.slots {
            if let SlotState::Waiting { waker } = &mut slot.state {
                wakers.extend(waker.take());
                slot.state = SlotState::Answered(answer());
            }
        }
        self.deadlines.clear();
        wakers
    }

    /// Whether the call has no answer yet.
    fn is_waiting(&self, id: u64) -> bool {
        let slot = self.slots.get(id as u32 as usize).filter(|slot| u64::from(slot.generation) == id >> 32);
        slot.is_some_and(|slot| matches!(slot.state, SlotState::Waiting { .. }))
    }

    fn slot(&mut self, id: u64) -> Option<&mut Slot<A>> {
        let slot = self.slots.get_mut(id as u32 as usize)?;
        let used = !matches!(slot.state, SlotState::Free);
        (used && u64::from(slot.generation) == id >> 32).then_some(slot)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn poll(calls: &mut Calls<&'static str>, id: u64) -> Poll<Option<&'static str>> {
        calls.poll(id, Waker::noop())
    }

    #[test]
    fn an_answer_reaches_its_call_once() {
        let mut calls = Calls::new();
        let now = Instant::now();
        let first = calls.insert(now).unwrap().id;
        let second = calls.insert(now).unwrap().id;
        assert_eq!(poll(&mut calls, second), Poll::Pending);
        assert!(matches!(calls.answer(second, "two"), Delivered::To(Some(_))));
        assert!(matches!(calls.answer(second, "again"), Delivered::Late));
        assert_eq!(poll(&mut calls, second), Poll::Ready(Some("two")));
        assert_eq!(poll(&mut calls, second), Poll::Ready(None));
        assert_eq!(poll(&mut calls, first), Poll::Pending);
    }

    #[test]
    fn a_late_answer_never_reaches_the_next_call_in_the_slot() {
        let mut calls = Calls::new();
        let old = calls.insert(Instant::now()).unwrap().id;
        calls.remove(old);
        let new = calls.insert(Instant::now()).unwrap().id;
        assert_eq!(old as u32, new as u32);
        assert!(matches!(calls.answer(old, "late"), Delivered::Late));
        assert_eq!(poll(&mut calls, new), Poll::Pending);
        assert!(matches!(calls.answer(u64::MAX, "nobody"), Delivered::Late));
    }

    #[test]
    fn at_the_limit_calls_are_refused_until_one_is_removed() {
        let mut calls = Calls::<&str>::new();
        let now = Instant::now();
        let ids: Vec<_> = (0..MAX_CALLS).map(|_| calls.insert(now).unwrap().id).collect();
        assert_eq!(calls.insert(now), None);
        assert_eq!(calls.pending(), MAX_CALLS);
        // An answer that its caller has not read yet still occupies a slot.
        calls.answer(ids[7], "answer");
        assert_eq!(calls.insert(now), None);
        assert_eq!(poll(&mut calls, ids[7]), Poll::Ready(Some("answer")));
        assert!(calls.insert(now).is_some());
        assert_eq!(calls.insert(now), None);
        for id in ids {
            calls.remove(id);
        }
        assert_eq!(calls.pending(), 1);
    }

    #[test]
    fn calls_expire_at_their_deadlines() {
        let mut calls = Calls::new();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let late = calls.insert(at(20)).unwrap();
        let early = calls.insert(at(10)).unwrap();
        let later = calls.insert(at(30)).unwrap();
        assert_eq!((late.wake_driver, early.wake_driver, later.wake_driver), (true, true, false));
        assert_eq!(calls.next_deadline(), Some(at(10)));
        calls.expire(at(10), || "late");
        assert_eq!(calls.next_deadline(), Some(at(20)));
        assert_eq!(poll(&mut calls, early.id), Poll::Ready(Some("late")));
        assert_eq!(poll(&mut calls, late.id), Poll::Pending);
        calls.answer_all(|| "lost");
        assert_eq!(calls.next_deadline(), None);
        assert_eq!(poll(&mut calls, late.id), Poll::Ready(Some("lost")));
        assert_eq!(poll(&mut calls, later.id), Poll::Ready(Some("lost")));
    }

    /// A regression test. Each expired call used to cause a scan of all calls, which made this test take minutes.
    #[test]
    fn many_calls_expire_one_after_another_in_a_short_time() {
        const CALLS: u64 = 1 << 17;
        let mut calls = Calls::new();
        let start = Instant::now();
        let at = |us| start + Duration::from_micros(us);
        let ids: Vec<_> = (0..CALLS).map(|us| calls.insert(at(us)).unwrap().id).collect();
        for (us, id) in (0..).zip(ids) {
            assert_eq!(calls.next_deadline(), Some(at(us)));
            calls.expire(at(us), || "late");
            assert_eq!(poll(&mut calls, id), Poll::Ready(Some("late")));
        }
    }

    #[test]
    fn deadlines_of_answered_calls_are_removed_from_the_heap() {
        let mut calls = Calls::new();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        for ms in 0..10_000 {
            let id = calls.insert(at(ms)).unwrap().id;
            calls.answer(id, "answer");
            calls.remove(id);
            assert!(calls.deadlines.len() <= SPARE_DEADLINES + 2);
        }
        calls.insert(at(20_000)).unwrap();
        calls.expire(start, || "late");
        assert_eq!(calls.next_deadline(), Some(at(20_000)));
    }
}
