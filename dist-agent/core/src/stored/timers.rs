//! The timer of an agent. When the timer is due, it either runs the timeout handler or deactivates the agent, which
//! deletes its state. A handler sets the timer with [`OnTick`]. The timer is stored with the agent as a [`Schedule`].
//! `state_machine.rs` calls the handler when a timeout is due.
//!
//! Time is counted in ticks. The current tick is `floor(log_time / tick_interval)`, where `log_time` is the cluster's
//! own clock. "After `n` ticks" means at the start of tick `current + n`, which is between `n - 1` and `n` intervals
//! from now.
//!
//! ```text
//!            Timeout                    due: handle_timeout returns an OnTick
//!   Idle <------------> Timeout{due} ------------------------------------------> set by that OnTick (Keep: Idle)
//!     ^  None   Keep: unchanged
//!     |
//!     +---- None ------ Deactivate{ticks, due} --- due: the agent is deleted
//!                       Keep: due again after `ticks` from now
//! ```

use std::time::Duration;

use rafted_value::LogTime;

/// If an agent's timeout handler fails, it is run again after this delay.
pub const TIMEOUT_RETRY_AFTER: Duration = Duration::from_secs(10);

rafted_value::messages! {
    /// How an agent's timer changes after a handler has run.
    #[derive(Copy, Eq, Default)]
    pub enum OnTick {
        /// Keeps the timer. After a command, a pending timeout stays pending, and the countdown to a pending
        /// deactivation restarts. After the timeout handler, no timer is left, because a timeout fires only once.
        #[default]
        Keep,
        /// Cancels any pending timeout or deactivation.
        None,
        /// [`handle_timeout`](crate::Agent::handle_timeout) runs after `ticks` ticks. A value of 0 counts as 1.
        Timeout {
            /// The number of ticks.
            ticks: u64,
        },
        /// The agent is deleted if it receives no command for `ticks` ticks. A value of 0 counts as 1. Queries do not
        /// keep the agent alive.
        Deactivate {
            /// The number of ticks.
            ticks: u64,
        },
    }
}

rafted_value::messages! {
    /// The next event of an agent, and the tick at which it is due.
    #[derive(Copy, Eq)]
    pub enum Schedule {
        /// Nothing is due.
        Idle,
        /// The timeout handler runs.
        Timeout { due: u64 },
        /// The agent is deleted, unless a command arrives first.
        Deactivate { ticks: u64, due: u64 },
    }
}

impl Schedule {
    /// The schedule after a command at tick `now`.
    pub fn after_command(self, on_tick: OnTick, now: u64) -> Self {
        match (on_tick, self) {
            (OnTick::Keep, Self::Deactivate { ticks, .. }) => {
                Self::Deactivate { ticks, due: now.saturating_add(ticks) }
            }
            (OnTick::Keep, kept) => kept,
            (set, _) => Self::set(set, now),
        }
    }

    /// The schedule after a timeout fired at tick `now`.
    pub fn after_timeout(on_tick: OnTick, now: u64) -> Self {
        Self::set(on_tick, now)
    }

    /// Reschedules a timeout that failed at tick `now`, so that it is due again `pause` ticks later.
    pub(crate) fn retry_later(self, now: u64, pause: u64) -> Self {
        match self {
            Self::Timeout { .. } => Self::Timeout { due: now.saturating_add(pause) },
            other => other,
        }
    }

    /// Converts the schedule from the tick interval `from` to the interval `to`. The due time stays the same, rounded
    /// up to a whole tick.
    pub(crate) fn rescaled(self, from: Duration, to: Duration) -> Self {
        if from == to {
            return self;
        }
        let scale = |due| tick_begins(due, from).as_millis().div_ceil(millis(to));
        match self {
            Self::Idle => Self::Idle,
            Self::Timeout { due } => Self::Timeout { due: scale(due) },
            Self::Deactivate { ticks, due } => Self::Deactivate { ticks, due: scale(due) },
        }
    }

    /// The tick at which the timeout or deactivation is due.
    pub fn due(self) -> Option<u64> {
        match self {
            Self::Idle => None,
            Self::Timeout { due } | Self::Deactivate { due, .. } => Some(due),
        }
    }

    fn set(on_tick: OnTick, now: u64) -> Self {
        match on_tick {
            OnTick::Keep | OnTick::None => Self::Idle,
            OnTick::Timeout { ticks } => Self::Timeout { due: now.saturating_add(ticks.max(1)) },
            OnTick::Deactivate { ticks } => {
                let ticks = ticks.max(1);
                Self::Deactivate { ticks, due: now.saturating_add(ticks) }
            }
        }
    }
}

/// The time at which a handler runs. It is measured in log time, the cluster's own clock, which is the same on every
/// replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    pub(crate) log_time: LogTime,
    pub(crate) tick_interval: Duration,
    /// Identifies the run, if a named timer has called the handler.
    pub(crate) timer_run: Option<[u64; 2]>,
    /// Whether each replica runs the handler, because the log has the command, and not its result.
    pub(crate) is_replay: bool,
}

impl Moment {
    /// The start of log time.
    pub(crate) const ZERO: Self = Self {
        log_time: LogTime::from_millis(0),
        tick_interval: Duration::from_secs(1),
        timer_run: None,
        is_replay: false,
    };

    /// Creates a `Moment` for tests. In a running node, the runtime passes one to the handler. Log time is in
    /// milliseconds since 1970.
    pub fn new(log_time: LogTime, tick_interval: Duration) -> Self {
        Self { log_time, tick_interval, ..Self::ZERO }
    }

    /// See [`Context::timer_key`](crate::Context::timer_key).
    pub fn timer_key(&self) -> Option<String> {
        self.timer_run.map(|[first, second]| format!("{first:016x}{second:016x}"))
    }

    /// Marks the moment of a command that each replica runs. Built-in modules then keep their earlier rules.
    #[doc(hidden)]
    #[must_use]
    pub fn in_replay(self) -> Self {
        Self { is_replay: true, ..self }
    }

    /// The log time.
    pub fn log_time(&self) -> LogTime {
        self.log_time
    }

    /// Returns the log time at which a timer of `ticks` ticks would be due if it were set now. A tick is the unit of
    /// timers, by default one second (see [`OnTick`]).
    pub fn after(&self, ticks: u64) -> LogTime {
        tick_begins(self.tick().saturating_add(ticks), self.tick_interval)
    }

    /// Returns the number of ticks for a timer that should be due at `time`. The number is rounded up, so that the
    /// timer is never early, and is at least 1.
    pub fn ticks_until(&self, time: LogTime) -> u64 {
        let due = tick_at(time, self.tick_interval);
        let begins = tick_begins(due, self.tick_interval) >= time;
        due.saturating_add(u64::from(!begins)).saturating_sub(self.tick()).max(1)
    }

    /// Returns the current tick: `floor(log_time / tick_interval)`.
    pub(crate) fn tick(&self) -> u64 {
        tick_at(self.log_time, self.tick_interval)
    }
}

/// The tick at `time`.
pub(crate) fn tick_at(time: LogTime, interval: Duration) -> u64 {
    time.as_millis() / millis(interval)
}

/// Returns `ceil(time / interval)`, and at least 1.
pub(crate) fn ticks_of(time: Duration, interval: Duration) -> u64 {
    millis(time).div_ceil(millis(interval))
}

/// The log time at which the tick begins.
pub(crate) fn tick_begins(tick: u64, interval: Duration) -> LogTime {
    LogTime::from_millis(tick.saturating_mul(millis(interval)))
}

fn millis(interval: Duration) -> u64 {
    u64::try_from(interval.as_millis()).unwrap_or(u64::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_timer_change_applies_to_each_schedule() {
        let idle = Schedule::Idle;
        let timeout = Schedule::Timeout { due: 7 };
        let deactivate = Schedule::Deactivate { ticks: 3, due: 7 };
        // (schedule before, what a command at tick 5 sets, schedule after)
        let rows = [
            (idle, OnTick::Keep, idle),
            (timeout, OnTick::Keep, timeout),
            (deactivate, OnTick::Keep, Schedule::Deactivate { ticks: 3, due: 8 }),
            (idle, OnTick::None, idle),
            (timeout, OnTick::None, idle),
            (deactivate, OnTick::None, idle),
            (idle, OnTick::Timeout { ticks: 4 }, Schedule::Timeout { due: 9 }),
            (timeout, OnTick::Timeout { ticks: 0 }, Schedule::Timeout { due: 6 }),
            (deactivate, OnTick::Timeout { ticks: 1 }, Schedule::Timeout { due: 6 }),
            (timeout, OnTick::Deactivate { ticks: 2 }, Schedule::Deactivate { ticks: 2, due: 7 }),
            (idle, OnTick::Deactivate { ticks: 0 }, Schedule::Deactivate { ticks: 1, due: 6 }),
            (idle, OnTick::Timeout { ticks: u64::MAX }, Schedule::Timeout { due: u64::MAX }),
        ];
        for (before, wish, after) in rows {
            assert_eq!(before.after_command(wish, 5), after, "{before:?} {wish:?}");
        }
    }

    #[test]
    fn a_timeout_that_fired_is_over_unless_it_is_set_again() {
        assert_eq!(Schedule::after_timeout(OnTick::Keep, 5), Schedule::Idle);
        assert_eq!(Schedule::after_timeout(OnTick::Timeout { ticks: 2 }, 5), Schedule::Timeout { due: 7 });
    }

    #[test]
    fn ticks_of_another_length_are_due_at_the_same_time() {
        let (second, half) = (Duration::from_secs(1), Duration::from_millis(500));
        let timeout = Schedule::Timeout { due: 7 };
        assert_eq!(timeout.rescaled(second, half), Schedule::Timeout { due: 14 });
        assert_eq!(timeout.rescaled(half, second), Schedule::Timeout { due: 4 });
        assert_eq!(timeout.rescaled(second, second), timeout);
    }

    #[test]
    fn ticks_are_numbered_by_rounding_down() {
        let second = Duration::from_secs(1);
        assert_eq!(tick_at(LogTime::from_millis(999), second), 0);
        assert_eq!(tick_at(LogTime::from_millis(1_000), second), 1);
        assert_eq!(tick_begins(2, second), LogTime::from_millis(2_000));
        assert_eq!(tick_at(tick_begins(41, second), second), 41);
    }

    #[test]
    fn ticks_until_rounds_up_and_is_at_least_one() {
        let moment = Moment::new(LogTime::from_millis(10_400), Duration::from_secs(1));
        assert_eq!(moment.after(3), LogTime::from_millis(13_000));
        for (time, ticks) in [(13_000, 3), (13_001, 4), (12_999, 3), (10_400, 1), (0, 1), (11_000, 1)] {
            assert_eq!(moment.ticks_until(LogTime::from_millis(time)), ticks, "until {time}");
        }
    }
}
