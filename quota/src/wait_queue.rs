//! A queue of waiting callers for each key. Only the first caller of a queue runs a timer, so a new token wakes one
//! task, and small requests cannot starve a large one. Each entry belongs to a caller's future, and ends with it.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Poll, Waker},
};

/// The callers, by the hash of their key and their position in its queue.
type Waiters = BTreeMap<(u64, u64), Option<Waker>>;

#[derive(Debug, Default)]
pub(crate) struct WaitQueues(Mutex<Waiters>);

/// A position in a queue. Dropping the ticket leaves the queue.
pub(crate) struct Ticket<'a> {
    queues: &'a WaitQueues,
    hash: u64,
    position: u64,
}

impl WaitQueues {
    pub(crate) fn enter(&self, hash: u64) -> Ticket<'_> {
        let mut waiters = self.lock();
        let position = waiters.range((hash, 0)..=(hash, u64::MAX)).next_back().map_or(0, |(last, _)| last.1 + 1);
        waiters.insert((hash, position), None);
        Ticket { queues: self, hash, position }
    }

    fn lock(&self) -> MutexGuard<'_, Waiters> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ticket<'_> {
    /// Waits until this ticket is the first of its queue.
    pub(crate) async fn turn(&self) {
        poll_fn(|context| {
            let mut waiters = self.queues.lock();
            if waiters.range((self.hash, 0)..(self.hash, self.position)).next().is_none() {
                return Poll::Ready(());
            }
            waiters.insert((self.hash, self.position), Some(context.waker().clone()));
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut waiters = self.queues.lock();
        waiters.remove(&(self.hash, self.position));
        let first = waiters.range_mut((self.hash, 0)..=(self.hash, u64::MAX)).next();
        let waker = first.and_then(|(_, waker)| waker.take());
        drop(waiters);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
