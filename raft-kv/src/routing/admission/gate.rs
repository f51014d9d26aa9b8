//! Decides whether a command for one shard is sent, waits, or is refused.
//!
//! ```text
//!   arrival --> few keys are in flight ----------------------------> send
//!               overload, and the wait would be long --------------> refuse
//!               the window has room, and no command waits ---------> send
//!               otherwise --> wait --> too little time is left ----> refuse
//!                                 \--> the window has room --------> send
//! ```
//!
//! The *window* limits the commands in flight, so that the shard answers them long before their deadlines. Its size is
//! counted in *units*. A small command is one unit.
//!
//! The window of *bulk* commands holds only [`BULK_TIME`] of work, so other commands never wait long behind them. If
//! those take more of the shard, the measured rate falls, and the window with it. Bulk commands cause no overload.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::fair_queue::FairQueue;
use super::overload::Overload;
use super::pace::{Mark, Pace, Speed};
use crate::hash::KeyHash;
use crate::routing::request::TimeLimit;

/// The size of a unit. The largest window holds 4 MiB.
pub(super) const UNIT_BYTES: usize = 8 << 10;
/// The largest window. It is enough for the shard to write its log in full batches.
pub(super) const MAX_WINDOW: u32 = 512;
/// Replaces [`MAX_WINDOW`] for small commands if the shard is so far away that the window would limit its rate.
const MAX_DISTANT_WINDOW: u32 = 2_048;
const MIN_WINDOW: u32 = 16;
/// The window holds the work that the shard does in `timeout / WINDOW_DIVISOR`.
const WINDOW_DIVISOR: u32 = 4;
/// Under overload, a command is refused if it would wait longer than `timeout / WAIT_DIVISOR`.
const WAIT_DIVISOR: u32 = 8;
/// Reply times vary, so a command needs `REPLY_MARGIN * the estimated reply time`.
const REPLY_MARGIN: u32 = 2;
/// While fewer keys than this have commands in flight, each key may have [`MIN_PER_KEY`] small commands in flight,
/// regardless of the window. So a few slow keys cannot shut out the others, and an outdated estimate gets corrected.
const FEW_KEYS: usize = 16;
const MIN_PER_KEY: u32 = 4;
/// The same for large commands: while fewer keys than this have some in flight, a further key may have one, as long as
/// they all fit into the largest window.
const FEW_LARGE_KEYS: usize = 3;
/// After this time without commands, the estimate is dropped.
const ESTIMATE_KEPT_FOR: Duration = Duration::from_secs(1);

/// The window of bulk commands holds the work that the shard does in this time.
const BULK_TIME: Duration = Duration::from_millis(50);

/// The commands that a gate admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    Ordinary,
    /// The window has this size until the shard's speed is known.
    Bulk {
        first_window: u32,
    },
}

/// The properties of a command that matter for its admission.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) key: KeyHash,
    pub(super) units: u32,
    pub(super) limit: TimeLimit,
}

/// The decision for an arriving command.
pub(super) enum Entered {
    Sent(Mark),
    /// The command has this ticket in the queue. The channel is closed if the command is refused at its turn.
    Waits(u64, oneshot::Receiver<Mark>),
    Refused,
}

/// How a command in flight has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Answered,
    Unanswered,
    /// The command was refused or cancelled, so its duration says nothing about the shard's speed.
    Unmeasured,
}

/// The small, the large or the bulk commands of this process for one shard.
pub(super) struct Gate {
    traffic: Traffic,
    units_in_flight: u32,
    /// The number of commands in flight for each key.
    keys: HashMap<KeyHash, u32>,
    waiting: FairQueue<(Demand, oneshot::Sender<Mark>)>,
    pace: Pace,
    overload: Overload,
    last_end: Instant,
}

impl Gate {
    pub(super) fn new(traffic: Traffic, now: Instant) -> Self {
        let (keys, pace, overload) = Default::default();
        Self { traffic, units_in_flight: 0, keys, waiting: FairQueue::new(), pace, overload, last_end: now }
    }

    /// The number of commands that are in flight or wait.
    pub(super) fn commands(&self) -> usize {
        self.keys.values().sum::<u32>() as usize + self.waiting.len()
    }

    pub(super) fn enter(&mut self, party: &str, demand: Demand, now: Instant) -> Entered {
        if self.units_in_flight == 0 && now.saturating_duration_since(self.last_end) > ESTIMATE_KEPT_FOR {
            self.pace = Pace::default();
        }
        if self.is_exempt(demand) {
            return Entered::Sent(self.send(demand, now));
        }
        if self.refuses(party, demand, now) {
            return Entered::Refused;
        }
        if self.has_room(demand) {
            return Entered::Sent(self.send(demand, now));
        }
        let (turn, called) = oneshot::channel();
        let ticket = self.waiting.push(party, (demand, turn));
        self.overload.queue_grew(self.waiting.len(), now);
        Entered::Waits(ticket, called)
    }

    /// Whether a command of `party` for a further key would be refused immediately. If so, the command counts as
    /// refused.
    pub(super) fn sheds(&mut self, party: &str, limit: TimeLimit, now: Instant) -> bool {
        let demand = Demand { key: KeyHash(0), units: 1, limit };
        self.keys.len() >= FEW_KEYS && self.refuses(party, demand, now)
    }

    /// Whether an overload forbids a command that is not exempt. If so, the command counts as refused.
    fn refuses(&mut self, party: &str, demand: Demand, now: Instant) -> bool {
        if self.traffic != Traffic::Ordinary || !self.overload.is_present(now) {
            return false;
        }
        let has_room = self.has_room(demand);
        let wait = if has_room { Duration::ZERO } else { self.expected_wait(party, demand) };
        let refuses = self.is_too_long(wait, demand, now);
        // A refusal despite free room must not prolong the overload. Otherwise an overload would never end for callers
        // whose deadlines are close to the round trip.
        if refuses && !has_room {
            self.overload.count_excess(now);
        }
        refuses
    }

    fn has_room(&self, demand: Demand) -> bool {
        self.waiting.is_empty() && self.fits(demand)
    }

    /// Removes a command that has stopped waiting, if it is still in the queue.
    pub(super) fn withdraw(&mut self, party: &str, ticket: u64, now: Instant) {
        if self.waiting.remove(party, ticket).is_some() {
            self.overload.count_excess(now);
        }
    }

    /// Records the end of a command in flight, and serves the queue.
    pub(super) fn leave(&mut self, demand: Demand, mark: Mark, end: End, now: Instant) {
        self.remove(demand);
        self.last_end = now;
        if end != End::Unmeasured {
            let answered = if end == End::Answered { demand.units } else { 0 };
            self.pace.record(mark, answered, self.is_alone(self.units_in_flight), now);
        }
        while let Some(&(next, _)) = self.waiting.peek() {
            let is_late = self.is_late(next, now);
            if !is_late && !self.fits(next) && !self.is_exempt(next) {
                break;
            }
            let Some((_, turn)) = self.waiting.pop() else { break };
            if is_late {
                self.overload.count_excess(now);
            } else if turn.send(self.send(next, now)).is_err() {
                self.remove(next);
            }
        }
        self.overload.queue_moved(self.waiting.len(), now);
    }

    fn send(&mut self, demand: Demand, now: Instant) -> Mark {
        self.units_in_flight += demand.units;
        *self.keys.entry(demand.key).or_default() += 1;
        self.mark(demand, now)
    }

    /// Begins to measure a command that already counts as in flight.
    pub(super) fn mark(&self, demand: Demand, now: Instant) -> Mark {
        self.pace.mark(self.is_alone(self.units_in_flight - demand.units), now)
    }

    /// Whether a command's reply time counts as the round trip, if so many other units are in flight.
    fn is_alone(&self, others: u32) -> bool {
        others < if self.traffic == Traffic::Ordinary { MIN_WINDOW } else { 1 }
    }

    fn remove(&mut self, demand: Demand) {
        self.units_in_flight -= demand.units;
        if let Entry::Occupied(mut count) = self.keys.entry(demand.key) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Whether a command may be sent regardless of the window and the queue.
    fn is_exempt(&self, Demand { key, units, .. }: Demand) -> bool {
        let is_rare = || self.keys.len() < FEW_KEYS && self.keys.get(&key).is_none_or(|&count| count < MIN_PER_KEY);
        let is_rare_large = || {
            self.keys.len() < FEW_LARGE_KEYS
                && !self.keys.contains_key(&key)
                && self.units_in_flight + units <= MAX_WINDOW
        };
        self.units_in_flight == 0
            || (self.traffic == Traffic::Ordinary && if units == 1 { is_rare() } else { is_rare_large() })
    }

    /// Whether the window has room for a command.
    fn fits(&self, demand: Demand) -> bool {
        let (first, time, smallest) = match self.traffic {
            Traffic::Ordinary => (MAX_WINDOW, demand.limit.timeout / WINDOW_DIVISOR, MIN_WINDOW),
            Traffic::Bulk { first_window } => (first_window, BULK_TIME, 1),
        };
        let window = self.pace.speed().map_or(first, |speed| {
            // A window below the round trip would lower the measured rate, and so shrink further in each round.
            let units_in = |time: Duration| (speed.units_per_second * time.as_secs_f64()).round() as u32;
            let largest = if demand.units == 1 { MAX_DISTANT_WINDOW } else { MAX_WINDOW };
            let least = units_in(self.pace.shortest_reply_time() * REPLY_MARGIN).min(largest);
            units_in(time).clamp(smallest, MAX_WINDOW).max(least)
        });
        self.units_in_flight + demand.units <= window
    }

    /// Whether a command that is sent at the time `at` would probably miss its deadline.
    fn is_late(&self, demand: Demand, at: Instant) -> bool {
        let needed = self.pace.speed().map_or(Duration::ZERO, |speed| speed.reply_time * REPLY_MARGIN);
        demand.limit.deadline.saturating_duration_since(at) <= needed
    }

    /// Whether a command must be refused under overload, if it would have to wait for this time.
    fn is_too_long(&self, wait: Duration, demand: Demand, now: Instant) -> bool {
        wait > demand.limit.timeout / WAIT_DIVISOR || self.is_late(demand, now + wait)
    }

    /// Estimates the wait in the queue, assuming that the commands ahead are as large as this one.
    fn expected_wait(&self, party: &str, demand: Demand) -> Duration {
        let units = self.waiting.ahead_of(party) as f64 * f64::from(demand.units);
        // Callers that give up early measure a rate of zero, but have only seen that the shard was briefly silent.
        let rate = |speed: Speed| speed.units_per_second.max(speed.reply_time.as_secs_f64().recip()).max(1.0);
        Duration::from_secs_f64(self.pace.speed().map_or(0.0, |speed| units / rate(speed)))
    }
}
