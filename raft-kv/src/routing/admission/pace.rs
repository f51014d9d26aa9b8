//! Measures how fast a shard answers the commands of this process.
//!
//! Each command gives a *sample*: its reply time, and the work that the shard has finished during that time. A *round*
//! ends with the first outcome of a command that was sent in this round. The estimate is the best of the current and
//! the previous round. So neither one slow handler nor one pause, such as an election, makes a shard seem slow.

use std::time::Duration;

use tokio::time::Instant;

/// The measurements of one shard.
#[derive(Debug, Default)]
pub(super) struct Pace {
    round: u64,
    /// The units of all answered commands.
    answered: u64,
    /// The samples with the highest rate, of the previous and of the current round.
    best: [Option<Speed>; 2],
    /// The reply time of a command that does not queue at the shard.
    shortest: Option<Duration>,
}

/// The state of a [`Pace`] when a command was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mark {
    round: u64,
    answered: u64,
    sent: Instant,
    was_alone: bool,
}

/// A sample, or an estimate.
#[derive(Debug, Clone, Copy)]
pub(super) struct Speed {
    pub(super) units_per_second: f64,
    pub(super) reply_time: Duration,
}

/// Shorter reply times are rounded up, so that a rate is always finite.
const MIN_REPLY_TIME: Duration = Duration::from_micros(10);

impl Pace {
    /// `is_alone` says that too few commands are in flight to delay each other.
    pub(super) fn mark(&self, is_alone: bool, now: Instant) -> Mark {
        Mark { round: self.round, answered: self.answered, sent: now, was_alone: is_alone }
    }

    /// Records the outcome of a command. `answered` is its number of units, or 0 if it got no reply.
    pub(super) fn record(&mut self, mark: Mark, answered: u32, is_alone: bool, now: Instant) {
        self.answered += u64::from(answered);
        let reply_time = now.saturating_duration_since(mark.sent).max(MIN_REPLY_TIME);
        let units_per_second = (self.answered - mark.answered) as f64 / reply_time.as_secs_f64();
        if mark.round == self.round {
            self.round += 1;
            self.best = [self.best[1], None];
        }
        if self.best[1].is_none_or(|best| best.units_per_second <= units_per_second) {
            self.best[1] = Some(Speed { units_per_second, reply_time });
        }
        // A longer time may replace the shortest one, because the leader may have moved far away. But the command
        // must have been alone from the start: the last commands of a large batch also end alone.
        let is_alone = is_alone && mark.was_alone;
        if answered > 0 && (is_alone || self.shortest.is_none_or(|shortest| reply_time < shortest)) {
            self.shortest = Some(reply_time);
        }
    }

    /// Returns the estimate; `None` until two rounds have ended.
    pub(super) fn speed(&self) -> Option<Speed> {
        let (previous, current) = self.best[0].zip(self.best[1])?;
        Some(Speed {
            units_per_second: previous.units_per_second.max(current.units_per_second),
            reply_time: previous.reply_time.min(current.reply_time),
        })
    }

    pub(super) fn shortest_reply_time(&self) -> Duration {
        self.shortest.unwrap_or_default()
    }
}
