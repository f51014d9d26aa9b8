//! Decides when a leader proposes its waiting commands as one batch. The decision is a pure function.
//!
//! ```text
//!   the oldest command has waited for MAX_WAIT --------> propose immediately
//!   at least LARGE_BATCH commands wait ----------------> propose immediately
//!   no batch is in flight -----------------------------> propose when the node's window has a free permit
//!   the majority is far away, and the spacing is over -> propose when the node's window has a free permit
//!   otherwise -----------------------------------------> wait until the batches in flight are done
//! ```
//!
//! A *round* is the replication of one batch. It costs nearly the same for one command as for a hundred: a message to
//! each follower, a disk sync on each member, and a dozen thread switches. So large batches are cheaper. In a
//! measurement with 256 clients, a leader that proposed commands as they arrived put only 55 commands into each round.
//! It used 10 % more CPU time per command than with this policy.
//!
//! If the majority is far away, waiting for the previous batch would add up to a round trip to each command. So batches
//! then follow each other at a fraction of the round trip, the *spacing* (`raft/network/pipeline.rs`).
//!
//! The *window* limits the rounds of all groups on a node (`runtime/round_window.rs`). It usually has free permits,
//! unless the node's processor is saturated.

use std::time::Duration;

use crate::runtime::round_window;

/// The maximum time that a command waits for the previous batch or for the window. Proposing the command earlier would
/// gain little. It would still queue behind the previous batch, because a nearby follower gets one request at a
/// time, and batches are applied one after another. And while the window is full, smaller batches would only add load.
pub(crate) const MAX_WAIT: Duration = round_window::MAX_WAIT;
/// The maximum number of commands in one message to openraft's core.
pub(crate) const MAX_BATCH: usize = 1_024;
/// The number of waiting commands at which a batch is proposed immediately. A larger batch would save little.
const LARGE_BATCH: usize = 128;
/// The number of batches per round trip to a distant majority.
const BATCHES_PER_ROUND_TRIP: u32 = 8;

/// A round is slow if it takes longer than `SLOW_FACTOR * the group's shortest round + SLOW_MARGIN`. Even on a calm
/// node, a round may take twice that time, because it may have to wait for the previous sync of the log.
const SLOW_FACTOR: u32 = 2;
const SLOW_MARGIN: Duration = Duration::from_millis(1);
/// If a ready task waits longer than this, the processor counts as saturated. An idle thread wakes in less time.
const MAX_CALM_DELAY: Duration = Duration::from_micros(150);
/// If a round takes longer than this even in the narrowest window, other rounds are not the cause. The group's shortest
/// round is then outdated, for example because its only nearby follower has failed.
const MAX_NARROW_ROUND: Duration = Duration::from_millis(25);

/// When a batch is proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Due {
    Later,
    /// As soon as the node's window has a free permit.
    InTurn,
    Now,
}

/// Returns the time between two batches, if the majority is far away and has this round trip.
pub(crate) fn spacing(round_trip: Duration) -> Duration {
    round_trip / BATCHES_PER_ROUND_TRIP
}

/// Returns when the `gathered` commands should be proposed. `is_clear` is set if no batch is in flight, or if the
/// spacing is over. `is_overdue` is set if the oldest command must not wait any longer.
pub(crate) fn due(is_clear: bool, gathered: usize, is_overdue: bool) -> Due {
    match gathered {
        0 => Due::Later,
        _ if is_overdue || gathered >= LARGE_BATCH => Due::Now,
        _ if is_clear => Due::InTurn,
        _ => Due::Later,
    }
}

/// The measurements of a round that was applied.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RoundTimes {
    /// The time from the proposal to the replies.
    pub(crate) took: Duration,
    /// How long the proposer's task has waited for the processor after the round was applied.
    pub(crate) delay: Duration,
}

/// The shortest round of one group on this node; `None` before the first round.
#[derive(Debug, Default)]
pub(crate) struct ShortestRound(Option<Duration>);

impl ShortestRound {
    /// Records a round, and returns whether it was *late*: it was slow, and the processor is saturated. Both
    /// conditions are needed. If only the disk or the network is slow, concurrent rounds hide that delay. And if the
    /// rounds are as fast as usual, something else keeps the processor busy.
    pub(crate) fn is_late(&mut self, RoundTimes { took, delay }: RoundTimes, is_narrowest: bool) -> bool {
        if is_narrowest && took > MAX_NARROW_ROUND {
            self.0 = None;
        }
        let shortest = *self.0.insert(self.0.map_or(took, |shortest| shortest.min(took)));
        took > shortest * SLOW_FACTOR + SLOW_MARGIN && delay > MAX_CALM_DELAY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_waits_for_the_previous_one_and_for_the_window_until_it_is_old_or_large() {
        let table = [
            ("nothing to propose", 0, 0, true, Due::Later),
            ("an idle group's command needs only a permit", 0, 1, false, Due::InTurn),
            ("a command waits for the batch in flight", 1, 1, false, Due::Later),
            ("127 commands still wait", 1, 127, false, Due::Later),
            ("128 commands need no permit", 0, 128, false, Due::Now),
            ("a stuck group takes no further permits", 7, 128, false, Due::Now),
            ("after the maximum wait, rounds overlap", 1, 1, true, Due::Now),
        ];
        for (name, under_way, gathered, is_overdue, expected) in table {
            assert_eq!(due(under_way == 0, gathered, is_overdue), expected, "{name}");
        }
    }

    #[test]
    fn a_round_is_late_only_if_it_is_slow_and_the_processor_is_saturated() {
        // Each row has the shortest round and the next round in ms, and the delay of the task in microseconds.
        let table = [
            ("rounds queue for the processor", 1, 20, 2_000, true),
            ("the disk or the network has become slow", 1, 200, 50, false),
            ("other work saturates the processor, and the followers are far away", 40, 45, 2_000, false),
            ("the round has waited for the previous sync", 10, 20, 2_000, false),
        ];
        for (name, shortest_ms, took_ms, delay_us, expected) in table {
            let times = |ms| RoundTimes { took: Duration::from_millis(ms), delay: Duration::from_micros(delay_us) };
            let mut shortest = ShortestRound::default();
            assert!(!shortest.is_late(times(1_000), false) && !shortest.is_late(times(shortest_ms), false), "{name}");
            assert_eq!(shortest.is_late(times(took_ms), false), expected, "{name}");
        }
    }

    #[test]
    fn a_group_whose_majority_has_moved_far_away_does_not_keep_the_window_narrow() {
        let mut shortest = ShortestRound::default();
        let rounds = [(1, false), (40, false), (40, true), (40, false), (1, false), (5, true)];
        let are_late = rounds.map(|(ms, is_narrowest)| {
            shortest.is_late(RoundTimes { took: Duration::from_millis(ms), delay: 2 * MAX_CALM_DELAY }, is_narrowest)
        });
        assert_eq!(are_late, [false, true, false, false, false, true]);
    }
}
