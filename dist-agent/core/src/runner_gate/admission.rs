//! The queues of the calls that `shares.rs` has not admitted yet. Each lane has its own, and the lanes take turns.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use checked_locks::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::shares::{Admitted, Kind, Lane, SLOW_CALL, Shares};

/// A waiting call checks its lane at least this often, because time alone can admit it.
const MAX_CHECK_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Admission {
    state: Mutex<State>,
    /// Counts the runners that are not being replaced.
    pub(super) alive: Box<dyn Fn() -> usize + Send + Sync>,
}

struct State {
    shares: Shares,
    waiting: BTreeMap<Lane, VecDeque<oneshot::Sender<Ticket>>>,
    last_served: Lane,
}

/// The admission of one call. Dropping it ends the call.
pub(super) struct Ticket {
    admission: Arc<Admission>,
    call: Admitted,
    /// For how long the call has occupied a runner.
    pub(super) time: Duration,
}

impl Admission {
    pub(super) fn new(runners: usize, alive: Box<dyn Fn() -> usize + Send + Sync>) -> Arc<Self> {
        let state = State { shares: Shares::new(runners), waiting: BTreeMap::new(), last_served: Lane::default() };
        Arc::new(Self { state: Mutex::new(state), alive })
    }

    pub(super) fn is_slow(&self, lane: Lane) -> bool {
        self.state.lock().shares.is_slow(lane, Instant::now())
    }

    /// Admits a call, or adds it to the queue of its lane.
    pub(super) fn request(self: &Arc<Self>, lane: Lane) -> Result<Ticket, oneshot::Receiver<Ticket>> {
        let mut state = self.state.lock();
        if !state.has_waiting(lane)
            && let Some(call) = state.shares.admit(lane, Instant::now(), &*self.alive)
        {
            return Ok(self.ticket(call));
        }
        let (sender, receiver) = oneshot::channel();
        state.waiting.entry(lane).or_default().push_back(sender);
        Err(receiver)
    }

    /// Waits until a call is admitted.
    pub(super) async fn wait(self: &Arc<Self>, lane: Lane) -> Option<Ticket> {
        let (mut queued, mut pause) = match self.request(lane) {
            Ok(ticket) => return Some(ticket),
            Err(queued) => (queued, SLOW_CALL),
        };
        loop {
            if let Ok(ticket) = tokio::time::timeout(pause, &mut queued).await {
                return ticket.ok();
            }
            self.serve(self.state.lock(), [lane]);
            pause = MAX_CHECK_PAUSE.min(2 * pause);
        }
    }

    /// Admits one waiting call, from the first of these lanes that may have one.
    fn serve(self: &Arc<Self>, mut state: MutexGuard<'_, State>, lanes: impl IntoIterator<Item = Lane>) {
        let now = Instant::now();
        for lane in lanes {
            if state.has_waiting(lane)
                && let Some(call) = state.shares.admit(lane, now, &*self.alive)
            {
                let first = state.waiting.get_mut(&lane).and_then(VecDeque::pop_front);
                state.last_served = lane;
                // If the caller has just left, the ticket is dropped here, which needs the lock.
                drop(state);
                let ticket = self.ticket(call);
                if let Some(first) = first {
                    drop(first.send(ticket));
                }
                return;
            }
        }
    }

    fn ticket(self: &Arc<Self>, call: Admitted) -> Ticket {
        Ticket { admission: self.clone(), call, time: Duration::ZERO }
    }
}

impl State {
    /// Also removes the callers at the front that have stopped waiting.
    fn has_waiting(&mut self, lane: Lane) -> bool {
        let Some(queue) = self.waiting.get_mut(&lane) else { return false };
        while queue.front().is_some_and(oneshot::Sender::is_closed) {
            queue.pop_front();
        }
        let has_waiting = !queue.is_empty();
        if !has_waiting {
            self.waiting.remove(&lane);
        }
        has_waiting
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let (mut state, now) = (self.admission.state.lock(), Instant::now());
        state.shares.end(self.call, self.time, now);
        // A quick command has kept no call from being admitted.
        if self.call.lane.kind != Kind::Command || self.call.is_slow(now) {
            let (waiting, last) = (&state.waiting, state.last_served);
            let in_turn = waiting.range((Excluded(last), Unbounded)).chain(waiting.range(..=last));
            let lanes = Vec::from_iter(in_turn.map(|(lane, _)| *lane));
            self.admission.serve(state, lanes);
        }
    }
}
