//! Sends the requests of a restore concurrently, and handles their answers in the order of the requests.
//!
//! Only first attempts are concurrent. A failed request is retried when its answer is due, and no new request starts
//! meanwhile. So an overloaded cluster gets one request at a time.

use std::collections::VecDeque;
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
        Self { scope, timeout, attempt, handle, flights: VecDeque::new() }
    }

    /// Waits for room, and starts a request. An error belongs to an earlier request.
    pub(super) fn send(&mut self, request: R, bytes: usize) -> Result<(), CtlError> {
        while !self.has_room(bytes) {
            self.finish_oldest()?;
        }
        let attempt = self.attempt;
        let flight = self.scope.spawn(move || {
            let answer = attempt(&request).ok();
            (request, answer)
        });
        self.flights.push_back((flight, bytes));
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
    use std::thread;

    use super::*;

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
