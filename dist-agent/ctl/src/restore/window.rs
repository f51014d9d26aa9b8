//! Sends the requests of a restore concurrently, and handles their answers in the order of the requests.
//!
//! Only first attempts are concurrent. A failed request is retried when its answer is due, and no new request starts
//! meanwhile. So an overloaded cluster gets one request at a time.
//!
//! A request may have *parts*: requests that directly precede it, and must succeed first. Later requests do not wait.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Duration;

use crate::CtlError;
use crate::backup::retry_for;

/// The maximum number of requests in flight. A backup is sorted by hash, so neighboring blocks go to the same shard.
/// This many blocks keep that shard busy, and further ones would only wait in the node.
const MAX_REQUESTS: usize = 8;

/// The maximum total size of the requests in flight. A larger request is sent alone.
const MAX_BYTES: usize = 4 << 20;

/// Makes one attempt of a request.
type Attempt<'a, R, A> = &'a (dyn Fn(&R) -> Result<A, CtlError> + Sync);

/// The thread that makes the first attempt. It returns the request, and the answer if the attempt has succeeded.
type Flight<'scope, R, A> = ScopedJoinHandle<'scope, (R, Option<A>)>;

/// The parts of one request. Each has a clone of the sender, and reports if its first attempt succeeds.
struct Parts {
    count: usize,
    successes: (Sender<()>, Receiver<()>),
}

impl Parts {
    /// Waits for the first attempts.
    fn all_succeed(self) -> bool {
        let (sender, receiver) = self.successes;
        drop(sender);
        receiver.iter().count() == self.count
    }
}

/// The requests in flight. `R` is a request, which must be safe to repeat, and `A` is its answer.
pub(super) struct Window<'scope, 'env, R, A, F> {
    scope: &'scope Scope<'scope, 'env>,
    /// How long a failed request is retried.
    timeout: Duration,
    attempt: Attempt<'scope, R, A>,
    /// Gets each request with its final result.
    handle: F,
    /// Each request with its size in bytes, the oldest first.
    flights: VecDeque<(Flight<'scope, R, A>, usize)>,
    /// The parts of the next request.
    parts: Option<Parts>,
}

impl<'scope, 'env, R: Send + 'scope, A: Send + 'scope, F> Window<'scope, 'env, R, A, F>
where
    F: FnMut(R, Result<A, CtlError>) -> Result<(), CtlError>,
{
    pub(super) fn new(
        scope: &'scope Scope<'scope, 'env>,
        timeout: Duration,
        attempt: Attempt<'scope, R, A>,
        handle: F,
    ) -> Self {
        Self { scope, timeout, attempt, handle, flights: VecDeque::new(), parts: None }
    }

    /// Waits for room, and starts a request. An error belongs to an earlier request.
    pub(super) fn send(&mut self, request: R, bytes: usize) -> Result<(), CtlError> {
        let (parts, attempt) = (self.parts.take(), self.attempt);
        self.start(bytes, move || {
            // If a part fails, the request counts as failed too. So it is sent after the retry of that part.
            let answer = if parts.is_none_or(Parts::all_succeed) { attempt(&request).ok() } else { None };
            (request, answer)
        })
    }

    /// Like [`Self::send`], for a part of the next request.
    pub(super) fn send_part(&mut self, request: R, bytes: usize) -> Result<(), CtlError> {
        let parts = self.parts.get_or_insert_with(|| Parts { count: 0, successes: channel() });
        parts.count += 1;
        let (success, attempt) = (parts.successes.0.clone(), self.attempt);
        self.start(bytes, move || {
            let answer = attempt(&request).ok();
            if answer.is_some() {
                // The receiver is gone if the restore has failed.
                let _ = success.send(());
            }
            (request, answer)
        })
    }

    fn start(&mut self, bytes: usize, flight: impl FnOnce() -> (R, Option<A>) + Send + 'scope) -> Result<(), CtlError> {
        while !self.has_room(bytes) {
            self.finish_oldest()?;
        }
        self.flights.push_back((self.scope.spawn(flight), bytes));
        Ok(())
    }

    /// Waits until all requests are handled.
    pub(super) fn finish(&mut self) -> Result<(), CtlError> {
        (0..self.flights.len()).try_for_each(|_| self.finish_oldest())
    }

    fn has_room(&self, bytes: usize) -> bool {
        let in_flight: usize = self.flights.iter().map(|(_, bytes)| bytes).sum();
        self.flights.is_empty() || (self.flights.len() < MAX_REQUESTS && in_flight + bytes <= MAX_BYTES)
    }

    fn finish_oldest(&mut self) -> Result<(), CtlError> {
        let Some((flight, _)) = self.flights.pop_front() else { return Ok(()) };
        let (request, answer) = flight.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let result = answer.map_or_else(|| retry_for(self.timeout, || (self.attempt)(&request)), Ok);
        (self.handle)(request, result)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    use super::*;

    #[test]
    fn a_request_waits_for_its_parts_but_later_requests_do_not() {
        for fails_once in [false, true] {
            let (together, main, has_part) = (Barrier::new(2), thread::current().id(), AtomicBool::new(false));
            let (part, whole, later) = (0, 1, 2);
            let attempt = |request: &usize| {
                if *request == whole {
                    assert!(has_part.load(Ordering::SeqCst));
                } else if thread::current().id() != main {
                    together.wait();
                    if fails_once {
                        return Err(CtlError::Input("the first attempt fails".into()));
                    }
                }
                has_part.fetch_or(*request == part, Ordering::SeqCst);
                Ok(*request)
            };
            let mut handled = Vec::new();
            thread::scope(|scope| {
                let handle = |_, result: Result<usize, CtlError>| result.map(|number| handled.push(number));
                let mut window = Window::new(scope, Duration::ZERO, &attempt, handle);
                window.send_part(part, 1).unwrap();
                window.send(whole, 1).unwrap();
                window.send(later, 1).unwrap();
                window.finish().unwrap();
            });
            assert_eq!(handled, [part, whole, later]);
        }
    }

    #[test]
    fn requests_overlap_within_the_bounds_and_are_handled_in_order_despite_failures() {
        for (bytes, at_once) in [(1, MAX_REQUESTS), (MAX_BYTES / 2, 2), (MAX_BYTES + 1, 1)] {
            let (together, main, mut handled) = (Barrier::new(at_once), thread::current().id(), Vec::new());
            let attempt = |number: &usize| {
                if thread::current().id() != main && together.wait().is_leader() {
                    return Err(CtlError::Input("one first attempt of each round fails".into()));
                }
                Ok(*number)
            };
            thread::scope(|scope| {
                let handle = |_, result: Result<usize, CtlError>| result.map(|number| handled.push(number));
                let mut window = Window::new(scope, Duration::ZERO, &attempt, handle);
                for number in 0..3 * at_once {
                    window.send(number, bytes).unwrap();
                    assert_eq!(window.flights.len(), at_once.min(number + 1));
                }
                window.finish().unwrap();
            });
            assert_eq!(handled, Vec::from_iter(0..3 * at_once));
        }
    }
}
