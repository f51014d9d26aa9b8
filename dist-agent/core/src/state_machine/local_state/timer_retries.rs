//! Decides when a named timer runs again after its method has failed.
//!
//! The pause grows with the time for which the timer has been failing. In addition, slow failures have a budget: each
//! one takes a turn in the node's queue, and delays the next turn by a multiple of its duration. The shards share this
//! queue, because they also share the node's threads and runners. A restart empties it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rafted_value::LogTime;

use crate::stored::timers::TIMEOUT_RETRY_AFTER;

/// A timer is postponed by at most this time, so that it runs soon after a corrected program has started.
const MAX_PAUSE: Duration = Duration::from_secs(300);
/// A shorter failure needs no turn.
const SLOW_FAILURE: Duration = Duration::from_millis(100);
/// Retries after slow failures take one part in this many of the time.
const BUDGET_DIVISOR: u32 = 10;
/// The maximum number of remembered turns. Further timers are retried after `MAX_PAUSE`.
const MAX_TURNS: usize = 65_536;

#[derive(Debug, Default)]
pub(crate) struct TimerRetries(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    /// The start of each timer's turn, by the hash of the timer's key.
    turns: BTreeMap<u64, LogTime>,
    end: LogTime,
}

impl TimerRetries {
    /// Records a failure that took `cost`, and returns the timer's next due time.
    pub(crate) fn failed(&self, timer: &str, now: LogTime, failing_for: Duration, cost: Duration) -> LogTime {
        let mut due = now.saturating_add(failing_for.clamp(TIMEOUT_RETRY_AFTER, MAX_PAUSE));
        if cost >= SLOW_FAILURE {
            let mut queue = self.0.lock();
            queue.end = queue.end.max(now).saturating_add(cost * BUDGET_DIVISOR);
            due = due.max(queue.end);
            queue.turns.retain(|_, turn| turn.saturating_add(MAX_PAUSE) > now);
            if queue.turns.len() < MAX_TURNS {
                queue.turns.insert(hash(timer), due);
            }
        }
        due.min(now.saturating_add(MAX_PAUSE))
    }

    /// If the timer must still wait for its turn, returns its next due time.
    pub(crate) fn waits_until(&self, timer: &str, now: LogTime) -> Option<LogTime> {
        let turn = self.0.lock().turns.get(&hash(timer)).copied().filter(|turn| *turn > now)?;
        Some(turn.min(now.saturating_add(MAX_PAUSE)))
    }

    /// Records a success. If the timer had a turn, the cause may also be gone for the others, so they stop waiting.
    pub(crate) fn ran(&self, timer: &str) {
        let mut queue = self.0.lock();
        if queue.turns.contains_key(&hash(timer)) {
            *queue = Queue::default();
        }
    }
}

fn hash(timer: &str) -> u64 {
    raft_kv::fingerprint(timer.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets timers fail for ten hours, and returns the seconds of each one's attempts.
    fn attempts(retries: &TimerRetries, count: usize, cost: Duration) -> Vec<Vec<u64>> {
        let (mut dues, mut attempts) = (vec![LogTime::default(); count], vec![Vec::new(); count]);
        for second in 0..36_000 {
            let now = LogTime::from_millis(second * 1_000);
            for (timer, due) in dues.iter_mut().enumerate().filter(|(_, due)| **due <= now) {
                *due = retries.waits_until(&timer.to_string(), now).unwrap_or_else(|| {
                    attempts[timer].push(second);
                    retries.failed(&timer.to_string(), now, Duration::from_secs(second), cost)
                });
                assert!(*due <= now.saturating_add(MAX_PAUSE));
            }
        }
        attempts
    }

    #[test]
    fn quick_failures_only_back_off() {
        let all = attempts(&TimerRetries::default(), 20, Duration::from_millis(1));
        assert!(all.iter().all(|one| one[..9] == [0, 10, 20, 40, 80, 160, 320, 620, 920]), "{all:?}");
    }

    #[test]
    fn slow_failures_share_a_tenth_of_the_time_until_one_succeeds() {
        let retries = TimerRetries::default();
        let counts = Vec::from_iter(attempts(&retries, 20, Duration::from_secs(4)).iter().map(|one| one.len() - 1));
        assert!(counts.iter().all(|count| (44..=45).contains(count)), "3,600 s are 20 times 45 times 4 s: {counts:?}");
        let waits = || retries.waits_until("7", LogTime::from_millis(36_000_000)).is_some();
        retries.ran("another timer");
        assert!(waits());
        retries.ran("3");
        assert!(!waits());
    }
}
