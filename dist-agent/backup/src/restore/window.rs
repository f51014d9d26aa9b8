//! Decides which requests of a restore are in flight, and returns their answers in the order of the requests.
//!
//! Only first attempts are concurrent. A failed request is retried when it is the oldest, and no new request starts
//! meanwhile. So an overloaded cluster gets one request at a time.

use std::collections::VecDeque;
use std::mem::replace;
use std::time::Duration;

use crate::Error;
use crate::nodes::{PAUSE, Reply, Request, Retries, Ticket};

/// The maximum number of requests in flight. A backup is sorted by hash, so neighboring blocks go to the same shard.
/// This many blocks keep that shard busy, and further ones would only wait in the node.
const MAX_REQUESTS: usize = 8;

/// The maximum total size of the requests in flight. A larger request is sent alone.
const MAX_BYTES: usize = 4 << 20;

/// The place of a request among its neighbors.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Order {
    pub(super) bytes: usize,
    /// This request, and so all later ones, wait until all earlier ones have succeeded.
    pub(super) follows_all: bool,
    /// The next request that is no part waits for this one. Later requests do not.
    pub(super) is_part: bool,
}

/// `T` says what an answer is needed for.
pub(super) struct Window<T> {
    /// How long a failed request is retried.
    timeout: Duration,
    flights: VecDeque<Flight<T>>,
    /// The ticket of the oldest flight.
    first: Ticket,
}

struct Flight<T> {
    purpose: T,
    request: Request,
    order: Order,
    state: State,
    /// `None` until an attempt has failed.
    retries: Option<Retries>,
}

enum State {
    /// The next attempt begins after this pause.
    Unsent(Duration),
    Sent,
    Ended(Result<Reply, Error>),
}

/// The final result of a request.
pub(super) struct Ended<T> {
    pub(super) purpose: T,
    pub(super) result: Result<Reply, Error>,
    pub(super) was_repeated: bool,
}

impl<T> Window<T> {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, flights: VecDeque::new(), first: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.flights.is_empty()
    }

    pub(super) fn has_room(&self) -> bool {
        self.flights.len() < MAX_REQUESTS && self.flights.iter().map(|it| it.order.bytes).sum::<usize>() < MAX_BYTES
    }

    pub(super) fn push(&mut self, purpose: T, request: Request, order: Order) {
        self.flights.push_back(Flight { purpose, request, order, state: State::Unsent(Duration::ZERO), retries: None });
    }

    /// Returns an attempt that can begin now, with its pause.
    pub(super) fn next_attempt(&mut self) -> Option<(Ticket, Request, Duration)> {
        let is_troubled = self.flights.iter().any(|it| it.retries.is_some() && !matches!(it.state, State::Ended(_)));
        let (mut bytes, mut lacks_part) = (0, false);
        for (at, flight) in self.flights.iter_mut().enumerate().take(MAX_REQUESTS) {
            bytes += flight.order.bytes;
            if at > 0 && (is_troubled || bytes > MAX_BYTES || flight.order.follows_all) {
                break;
            }
            if let State::Unsent(pause) = flight.state
                && (flight.order.is_part || !lacks_part)
            {
                flight.state = State::Sent;
                return Some((self.first + at as Ticket, flight.request.clone(), pause));
            }
            lacks_part = flight.order.is_part && (lacks_part || !matches!(flight.state, State::Ended(Ok(_))));
        }
        None
    }

    /// Takes the result of an attempt. May return a note about a retry.
    pub(super) fn answer(&mut self, ticket: Ticket, result: Result<Reply, Error>, now: Duration) -> Option<String> {
        let flight = self.flights.get_mut(ticket.checked_sub(self.first)? as usize)?;
        let (state, note) = match (result, &mut flight.retries) {
            (Ok(reply), _) => (State::Ended(Ok(reply)), None),
            // Any first error may come from the overlap with other requests.
            (Err(_), retries @ None) => {
                *retries = Some(Retries::default());
                (State::Unsent(Duration::ZERO), None)
            }
            (Err(error), Some(retries)) => match retries.after(error, now, self.timeout) {
                Ok(note) => (State::Unsent(PAUSE), note),
                Err(error) => (State::Ended(Err(error)), None),
            },
        };
        if let Request::Restore { is_single, .. } = &mut flight.request {
            *is_single = false;
        }
        flight.state = state;
        note
    }

    /// Removes the oldest request if it has ended.
    pub(super) fn pop(&mut self) -> Option<Ended<T>> {
        let mut flight = self.flights.pop_front_if(|flight| matches!(flight.state, State::Ended(_)))?;
        self.first += 1;
        let State::Ended(result) = replace(&mut flight.state, State::Sent) else { return None };
        Some(Ended { purpose: flight.purpose, result, was_repeated: flight.retries.is_some() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(orders: &[Order]) -> Window<usize> {
        let mut window = Window::new(Duration::from_secs(1));
        orders.iter().enumerate().for_each(|(at, order)| window.push(at, Request::HistorySettings, *order));
        window
    }

    fn started(window: &mut Window<usize>) -> Vec<Ticket> {
        std::iter::from_fn(|| window.next_attempt()).map(|(ticket, ..)| ticket).collect()
    }

    fn end(window: &mut Window<usize>, ticket: Ticket, succeeds: bool, seconds: u64) -> Vec<usize> {
        let error = Error::NoNode { message: String::new(), answered: true };
        window.answer(ticket, if succeeds { Ok(Reply::Done) } else { Err(error) }, Duration::from_secs(seconds));
        std::iter::from_fn(|| window.pop()).map(|ended| ended.purpose).collect()
    }

    #[test]
    fn a_request_waits_for_its_parts_but_later_requests_do_not() {
        let (plain, part) = (Order::default(), Order { is_part: true, ..Order::default() });
        let window = &mut window(&[plain, part, part, plain, plain, Order { follows_all: true, ..plain }, plain]);
        assert_eq!(started(window), [0, 1, 2, 4]);
        assert_eq!((end(window, 2, true, 0), started(window)), (vec![], vec![]));
        assert_eq!((end(window, 1, true, 0), started(window)), (vec![], vec![3]));
        assert_eq!((end(window, 4, true, 0), end(window, 3, true, 0), started(window)), (vec![], vec![], vec![]));
        assert_eq!((end(window, 0, true, 0), started(window)), (vec![0, 1, 2, 3, 4], vec![5, 6]));
    }

    #[test]
    fn requests_overlap_within_the_bounds() {
        for (bytes, at_once) in [(1, MAX_REQUESTS), (MAX_BYTES / 2, 2), (MAX_BYTES + 1, 1)] {
            let window = &mut window(&[Order { bytes, ..Order::default() }; 20]);
            assert_eq!((started(window).len(), window.has_room()), (at_once, false));
        }
    }

    #[test]
    fn a_failed_request_is_retried_alone_until_the_timeout() {
        let window = &mut window(&[Order::default(); 2]);
        assert_eq!(started(window), [0, 1]);
        window.push(2, Request::HistorySettings, Order::default());
        assert_eq!((end(window, 1, false, 0), started(window)), (vec![], vec![]));
        assert_eq!((end(window, 0, true, 0), started(window)), (vec![0], vec![1]));
        assert_eq!((end(window, 1, false, 5), started(window)), (vec![], vec![1]));
        assert_eq!((end(window, 1, false, 6), started(window)), (vec![1], vec![2]));
    }
}
