//! Decides when a named timer runs again after its method has failed.
//!
//! The pause grows with the time for which the timer has been failing. In addition, slow failures have a budget: each
//! one takes a turn in its module's queue, and delays the next turn by a multiple of its duration. The node's shards
//! share this queue, because they also share its threads and runners. A restart empties it.

use std::collections::BTreeMap;
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::LogTime;

use crate::stored::timers::TIMEOUT_RETRY_AFTER;

/// A timer is postponed by at most this time, so that it runs soon after a corrected program has started.
const MAX_PAUSE: Duration = Duration::from_secs(300);
/// A shorter failure needs no turn.
const SLOW_FAILURE: Duration = Duration::from_millis(100);
/// Retries after slow failures take one part in this many of the time.
const BUDGET_DIVISOR: u32 = 10;
/// The maximum number of turns in a queue. Further timers are retried after `MAX_PAUSE`.
const MAX_TURNS: usize = 65_536;

/// A timer's module and key.
type Timer<'a> = (&'static str, &'a str);

#[derive(Debug, Default)]
pub(crate) struct TimerRetries(Mutex<BTreeMap<&'static str, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    /// The start of each timer's turn, by the hash of the timer's key.
    turns: BTreeMap<u64, LogTime>,
    end: LogTime,
    /// If no turn is used until this time, the timers at the front are gone, and the others need not wait for them.
    expiry: LogTime,
}

impl TimerRetries {
    /// Records a failure that took `cost`, and returns the timer's next due time. The first retry needs no turn, so
    /// that a single accident does not put a timer behind those that always fail.
    pub(crate) fn failed(
        &self,
        (module, timer): Timer<'_>,
        now: LogTime,
        failing_for: Duration,
        cost: Duration,
    ) -> LogTime {
        let mut due = now.saturating_add(failing_for.clamp(TIMEOUT_RETRY_AFTER, MAX_PAUSE));
        if cost >= SLOW_FAILURE && !failing_for.is_zero() {
            let mut queues = self.0.lock();
            queues.retain(|_, queue| now < queue.expiry);
            let queue = queues.entry(module).or_default();
            queue.end = queue.end.max(now).saturating_add(cost * BUDGET_DIVISOR);
            queue.expiry = now.saturating_add(cost * BUDGET_DIVISOR + MAX_PAUSE);
            due = due.max(queue.end);
            queue.turns.retain(|_, turn| turn.saturating_add(MAX_PAUSE) > now);
            if queue.turns.len() < MAX_TURNS {
                queue.turns.insert(hash(timer), due);
            }
        }
        due.min(now.saturating_add(MAX_PAUSE))
    }

    /// If the timer must still wait for its turn, returns its next due time.
    pub(crate) fn waits_until(&self, (module, timer): Timer<'_>, now: LogTime) -> Option<LogTime> {
        let turn = *self.0.lock().get(module).filter(|queue| now < queue.expiry)?.turns.get(&hash(timer))?;
        (turn > now).then(|| turn.min(now.saturating_add(MAX_PAUSE)))
    }

    /// Records a success. If the timer had a turn, the cause may also be gone for the others, so they stop waiting.
    pub(crate) fn ran(&self, (module, timer): Timer<'_>) {
        self.0.lock().retain(|own, queue| *own != module || !queue.turns.contains_key(&hash(timer)));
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
                *due = retries.waits_until(("m", &timer.to_string()), now).unwrap_or_else(|| {
                    attempts[timer].push(second);
                    retries.failed(("m", &timer.to_string()), now, Duration::from_secs(second), cost)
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
        let counts = Vec::from_iter(attempts(&retries, 20, Duration::from_secs(4)).iter().map(|one| one.len() - 2));
        assert!(counts.iter().all(|count| (44..=45).contains(count)), "3,600 s are 20 times 45 times 4 s: {counts:?}");
        let waits = || retries.waits_until(("m", "7"), LogTime::from_millis(36_000_000)).is_some();
        retries.ran(("m", "another timer"));
        assert!(waits());
        assert_eq!(retries.waits_until(("m", "17"), LogTime::from_millis(36_400_000)), None, "the others were deleted");
        let (now, cost) = (LogTime::from_millis(36_000_000), Duration::from_secs(1));
        let others =
            [("m", Duration::ZERO), ("n", cost)].map(|(module, time)| retries.failed((module, "new"), now, time, cost));
        assert_eq!(others, [now.saturating_add(TIMEOUT_RETRY_AFTER); 2]);
        retries.ran(("m", "3"));
        assert!(!waits());
    }
}
