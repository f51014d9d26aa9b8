//! Tracks the progress of a *round*. In a round, the leader *decides* one batch of commands: it runs the user's code to
//! compute each command's result before the command is logged. This module detects when that code is slow for one
//! command, so that the round can continue without the command.
//!
//! A *call* is one call of `Decider::decide`. If the code for a command is too slow, the call is abandoned, and a new
//! call decides the remaining commands. An abandoned call keeps running, but its further decisions are ignored.

use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;

use super::Decision;
use crate::value::hook::ReadValue;

#[cfg(any(test, feature = "test-store"))]
thread_local! {
    static SEEMS_SLOW: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Makes the code that a leader is running on this thread count as slow. No code can be slow in virtual time.
#[cfg(any(test, feature = "test-store"))]
pub fn seem_slow() {
    SEEMS_SLOW.set(true);
}

/// The decisions of a round so far.
pub(crate) struct Progress {
    source: Arc<dyn ReadValue>,
    state: Mutex<State>,
}

struct State {
    /// The decision on each command, indexed by the command's position in the batch.
    decisions: Vec<Option<Decision<Vec<u8>>>>,
    /// The number of the current call. Calls with lower numbers were abandoned.
    call: u32,
    /// The position of the command whose code is running, and the time at which the code started.
    running: Option<(usize, Duration)>,
    /// The position of a command that has ended its call by `seem_slow`.
    seemed_slow: Option<usize>,
    hands_over: bool,
}

impl Progress {
    pub(crate) fn new(source: Arc<dyn ReadValue>, commands: usize) -> Self {
        let decisions = (0..commands).map(|_| None).collect();
        Self {
            source,
            state: Mutex::new(State { decisions, call: 0, running: None, seemed_slow: None, hands_over: false }),
        }
    }

    pub(crate) fn monotonic(&self) -> Duration {
        self.source.monotonic()
    }

    /// Records that the code for the command at position `place` starts now.
    pub(crate) fn begin(&self, call: u32, place: usize) {
        let now = self.monotonic();
        let mut state = self.state.lock();
        if state.call == call {
            state.running = Some((place, now));
        }
    }

    /// Records that the code has returned. Returns `false` if `call` was abandoned in the meantime.
    pub(crate) fn end(&self, call: u32) -> bool {
        let mut state = self.state.lock();
        #[cfg(any(test, feature = "test-store"))]
        if SEEMS_SLOW.take() && state.call == call {
            (state.call, state.seemed_slow) = (call + 1, state.running.take().map(|(place, _)| place));
        }
        if state.call == call {
            state.running = None;
        }
        state.call == call
    }

    /// Records a decision, unless `call` was abandoned.
    pub(crate) fn decided(&self, call: u32, place: usize, decision: Decision<Vec<u8>>) {
        let mut state = self.state.lock();
        if state.call == call
            && let Some(slot) = state.decisions.get_mut(place)
        {
            *slot = Some(decision);
        }
    }

    /// Requests a transfer of the leadership to another replica.
    pub(crate) fn hand_over(&self) {
        self.state.lock().hands_over = true;
    }

    /// Whether the decider has requested a leadership transfer.
    pub(crate) fn hands_over(&self) -> bool {
        self.state.lock().hands_over
    }

    /// Removes and returns the recorded decisions.
    pub(crate) fn take(&self) -> Vec<Option<Decision<Vec<u8>>>> {
        std::mem::take(&mut self.state.lock().decisions)
    }

    /// Waits until `call` returns. If the code for one command takes longer than `timeout`, abandons the call and
    /// returns `Err` with that command's position in the batch.
    pub(crate) async fn watch(
        &self,
        call: impl Future<Output = io::Result<()>>,
        timeout: Duration,
    ) -> Result<(), usize> {
        let mut call = pin!(call);
        loop {
            tokio::select! {
                biased;
                ended = &mut call => {
                    if let Err(error) = ended {
                        tracing::error!(group = %self.source.group(), %error, "the value's decider failed");
                    }
                    return self.state.lock().seemed_slow.take().map_or(Ok(()), Err);
                }
                () = tokio::time::sleep(timeout) => {
                    if let Some(slow) = self.abandon_slow_call(timeout) {
                        return Err(slow);
                    }
                }
            }
        }
    }

    /// If the running code has taken at least `timeout`, abandons the current call, and returns the position of the
    /// slow command.
    pub(crate) fn abandon_slow_call(&self, timeout: Duration) -> Option<usize> {
        let now = self.monotonic();
        let mut state = self.state.lock();
        let (place, _) = state.running.take_if(|(_, since)| now.saturating_sub(*since) >= timeout)?;
        state.call += 1;
        Some(place)
    }
}
