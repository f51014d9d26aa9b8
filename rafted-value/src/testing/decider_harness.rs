//! Calls a value's decider as the leader of a group would, but without a group. Other crates use this to test their
//! deciders. A decider runs on the leader. It *decides* a command by computing the result in advance, and may replace
//! the command with one that contains this result. The replacement is then written to the log. The decider is called
//! once per *round*, which is a batch of commands.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::value::decider::progress::Progress;
use crate::value::decider::{AnyDecider, Decision, EncodedCandidate, RoundBasis};
use crate::value::erased_value::ValueFactory;
use crate::value::hook::ReadValue;
use crate::value::wire::{WireError, decode, encode_to_vec};
use crate::value::{Context, LogTime, Value};

/// Runs the decider of one replica.
pub struct DeciderHarness<V: Value> {
    decider: Arc<dyn AnyDecider>,
    now: Duration,
    gate: Arc<SlowCode>,
    environment: Option<Arc<dyn Any + Send + Sync>>,
    /// The threads of slow decider calls. The rounds did not wait for these calls. [`DeciderHarness::finish_slow`]
    /// joins these threads.
    late: Vec<JoinHandle<()>>,
    value: PhantomData<fn() -> V>,
}

/// The state of the leader in a round.
#[derive(Debug, Clone, Copy)]
pub struct HarnessRound {
    /// The number of the round.
    pub number: u64,
    /// The number of the last round that has ended. The outcomes of all commands up to and including that round are
    /// known.
    pub ended: u64,
    /// The leader's term.
    pub term: u64,
    /// Whether the leader has applied an entry of its current term.
    pub is_current: bool,
    /// The time that the leader writes into the log with the commands.
    pub log_time: LogTime,
}

/// A command for a round.
#[derive(Debug, Clone)]
pub struct HarnessCommand<C> {
    /// The command's id, which stays the same if the command is decided again in a later round.
    pub id: u128,
    /// The number of the round that made an earlier, rejected decision on this command, if any. A decision is rejected,
    /// for example, if the state has changed before the decision is applied.
    pub rejected_in: Option<u64>,
    /// The command.
    pub command: C,
}

/// The object that the decider gets from `Context::environment` in this harness. Call [`SlowCode::wait`] in the decider
/// to simulate slow code. The round then continues without waiting for that code.
#[derive(Debug, Default)]
pub struct SlowCode {
    events: Mutex<Option<Sender<Event>>>,
    is_open: Mutex<bool>,
    opened: Condvar,
}

#[derive(Debug)]
enum Event {
    Slow,
    Returned,
}

impl SlowCode {
    /// Blocks until [`DeciderHarness::finish_slow`] is called. Meanwhile, rounds continue without the command that is
    /// being decided.
    pub fn wait(&self) {
        if *lock(&self.is_open) {
            return;
        }
        let events = lock(&self.events).take();
        if let Some(events) = events {
            // The send cannot fail, because the harness is waiting for the event.
            let _ = events.send(Event::Slow);
        }
        let is_open = lock(&self.is_open);
        drop(self.opened.wait_while(is_open, |is_open| !*is_open).unwrap_or_else(PoisonError::into_inner));
    }
}

/// The value and the times that a decider can read.
struct Source<V> {
    value: V,
    log_time: LogTime,
    now: Duration,
    environment: Arc<dyn Any + Send + Sync>,
}

impl<V: Value> ReadValue for Source<V> {
    fn group(&self) -> &str {
        "harness"
    }

    fn environment(&self) -> Option<&(dyn Any + Send + Sync)> {
        Some(&*self.environment)
    }

    fn monotonic(&self) -> Duration {
        self.now
    }

    fn read_value(&self, read: &mut dyn FnMut(&dyn Any, &Context<'_>)) -> Option<()> {
        read(&self.value, &Context::new(self.log_time, 0, self.environment()));
        Some(())
    }
}

impl<V: Value + Clone> DeciderHarness<V> {
    /// Creates the decider of a new replica; `None` if the value has no decider.
    pub fn new() -> Option<Self> {
        let decider = Arc::from(ValueFactory::of::<V>(None).decider()?);
        Some(Self {
            decider,
            now: Duration::ZERO,
            gate: Arc::default(),
            environment: None,
            late: Vec::new(),
            value: PhantomData,
        })
    }

    /// Gives the decider this environment instead of a [`SlowCode`].
    #[must_use]
    pub fn with_environment(self, environment: Arc<dyn Any + Send + Sync>) -> Self {
        Self { environment: Some(environment), ..self }
    }

    /// Runs one round of the decider on `commands`, with `value` as the replica's state. Returns one decision per
    /// command. A command's decision is `None` in two cases: the decider took too long for that command, or the decider
    /// panicked before it had decided the command.
    pub fn decide(
        &mut self,
        value: &V,
        round: HarnessRound,
        commands: Vec<HarnessCommand<V::Command>>,
    ) -> Result<Vec<Option<Decision<V::Command>>>, WireError> {
        let HarnessRound { number, ended, term, is_current, log_time } = round;
        let mut waiting = Vec::with_capacity(commands.len());
        for (place, HarnessCommand { id, rejected_in, command }) in commands.into_iter().enumerate() {
            let payload = encode_to_vec(&command)?.into();
            waiting.push(EncodedCandidate { place, id, schema: V::VERSION, payload, rejected_in });
        }
        let environment = self.environment.clone().unwrap_or_else(|| self.gate.clone());
        let source = Arc::new(Source { value: value.clone(), log_time, now: self.now, environment });
        let progress = Arc::new(Progress::new(source.clone(), waiting.len()));
        let mut basis = RoundBasis {
            source,
            number,
            ended,
            term,
            version: V::VERSION,
            log_time,
            is_current,
            progress: progress.clone(),
            call: 0,
        };
        loop {
            let (events, happened) = mpsc::channel();
            *lock(&self.gate.events) = Some(events.clone());
            let (decider, basis_of_call, commands) = (self.decider.clone(), basis.clone(), waiting.clone());
            let call = thread::spawn(move || {
                // Catch a panic, so that the event below is always sent. Without the event, the harness would wait
                // forever, because `gate.events` holds a second sender and keeps the channel open. After a panic, the
                // remaining commands have no decision.
                let _ = catch_unwind(AssertUnwindSafe(|| decider.decide(&basis_of_call, commands)));
                // If the call was slow, the harness no longer waits for this event.
                let _ = events.send(Event::Returned);
            });
            let slow = match happened.recv() {
                Ok(Event::Slow) => progress.abandon_slow_call(Duration::ZERO),
                _ => None,
            };
            let Some(slow) = slow else {
                // The thread catches panics of the decider, so this does not fail.
                let _ = call.join();
                break;
            };
            self.late.push(call);
            waiting.retain(|candidate| candidate.place > slow);
            basis.call += 1;
        }
        let decoded = |decision: Decision<Vec<u8>>| decision.try_map(|bytes| decode(&bytes));
        progress.take().into_iter().map(|decision| decision.map(decoded).transpose()).collect()
    }

    /// Advances the decider's monotonic clock. A decider may read this clock to measure how long slow code has been
    /// running.
    pub fn pass(&mut self, time: Duration) {
        self.now += time;
    }

    /// Unblocks all calls of [`SlowCode::wait`], and waits for the slow decider calls to finish. From then on, `wait`
    /// returns immediately.
    pub fn finish_slow(&mut self) {
        *lock(&self.gate.is_open) = true;
        self.gate.opened.notify_all();
        for call in self.late.drain(..) {
            // The thread catches panics of the decider, so this does not fail.
            let _ = call.join();
        }
    }
}

impl<V: Value> fmt::Debug for DeciderHarness<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeciderHarness").field("late", &self.late.len()).finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::decider::{Candidate, Decider, Round};

    crate::messages! {
        #[derive(Default)]
        struct Empty;
    }

    impl Value for Empty {
        crate::testing::no_requests!();

        fn decider() -> Option<Box<dyn Decider<Self>>> {
            Some(Box::new(PanicsAfterOne))
        }
    }

    struct PanicsAfterOne;

    impl Decider<Empty> for PanicsAfterOne {
        fn decide(&self, round: &Round<'_, Empty>, commands: Vec<Candidate<()>>) {
            round.decided(commands[0].place, Decision::Unchanged);
            panic!("asked to panic in decide");
        }
    }

    #[test]
    fn a_panic_of_the_decider_leaves_the_remaining_commands_undecided() {
        let round = HarnessRound { number: 1, ended: 0, term: 1, is_current: true, log_time: LogTime::default() };
        let commands = [1, 2].map(|id| HarnessCommand { id, rejected_in: None, command: () });
        let decisions = DeciderHarness::new().unwrap().decide(&Empty, round, commands.into()).unwrap();
        assert!(matches!(decisions[..], [Some(Decision::Unchanged), None]), "{decisions:?}");
    }
}
