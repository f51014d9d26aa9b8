//! Tells an overload from a burst. Both fill a shard's queue. But after a burst, the queue stops growing, and its
//! commands can still succeed. The same holds for many callers that each wait for their reply.

use std::time::Duration;

use tokio::time::Instant;

/// The commands that arrive within this time after a queue has begun to move count as a burst.
const BURST_TIME: Duration = Duration::from_millis(500);
/// A shard is overloaded after this many commands in excess. Single impatient callers stay below this number.
const MIN_EXCESS: u32 = 64;
/// After this time without a command in excess, the count begins again.
const CALM_AFTER: Duration = Duration::from_secs(1);

/// Counts the commands *in excess*: those that found no room in time, or made the queue outgrow its burst.
#[derive(Debug, Default)]
pub(super) struct Overload {
    /// The count, and when it last rose.
    excess: Option<(u32, Instant)>,
    /// The end of the present queue's burst, and the length above which the queue counts as growing.
    burst: Option<(Instant, usize)>,
}

impl Overload {
    pub(super) fn is_present(&self, now: Instant) -> bool {
        self.excess(now) >= MIN_EXCESS
    }

    pub(super) fn count_excess(&mut self, now: Instant) {
        self.excess = Some((self.excess(now).saturating_add(1), now));
    }

    /// Records that a command has joined the queue, which now has the length `waiting`.
    pub(super) fn queue_grew(&mut self, waiting: usize, now: Instant) {
        match &mut self.burst {
            Some((end, allowed)) if now < *end => *allowed = (waiting + waiting / 4).max(*allowed),
            // Count each new length only once, because a queue of constant length is no overload.
            Some((_, allowed)) if waiting > *allowed => {
                *allowed = waiting;
                self.count_excess(now);
            }
            _ => {}
        }
    }

    /// Records that a command in flight has ended, and has left a queue of the length `waiting`.
    pub(super) fn queue_moved(&mut self, waiting: usize, now: Instant) {
        self.burst = (waiting > 0).then(|| self.burst.unwrap_or((now + BURST_TIME, waiting)));
    }

    fn excess(&self, now: Instant) -> u32 {
        self.excess.filter(|(_, at)| now.saturating_duration_since(*at) < CALM_AFTER).map_or(0, |(count, _)| count)
    }
}
