//! Exponential backoff for failed attempts to create groups, by group name. This module does no I/O.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use rafted_value::Backoff;
use tokio::time::Instant;

/// The backoff after the first failure. It doubles with each further failure.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const BACKOFF: Backoff = Backoff::new(FIRST_PAUSE, Duration::from_secs(16));

/// The groups whose last attempt failed. All other groups can be tried immediately.
#[derive(Debug, Default)]
pub(super) struct Retries {
    failed: HashMap<String, Failed>,
}

#[derive(Debug)]
struct Failed {
    backoff: Backoff,
    next: Instant,
}

impl Retries {
    pub(super) fn is_due(&self, name: &str, now: Instant) -> bool {
        self.failed.get(name).is_none_or(|failed| failed.next <= now)
    }

    /// Returns the earliest time after `now` at which a backoff ends. Groups whose backoff has already ended are
    /// ignored, because they need no timer. They wait for something else, such as the end of another group's attempt.
    pub(super) fn next_at(&self, now: Instant) -> Option<Instant> {
        self.failed.values().map(|failed| failed.next).filter(|next| *next > now).min()
    }

    /// Records a failure. The backoff is multiplied by the jitter factor `jitter`, so that groups that fail together
    /// are not retried together.
    pub(super) fn failed(&mut self, name: String, now: Instant, jitter: f64) {
        self.failed.entry(name).or_insert(Failed { backoff: BACKOFF, next: now }).again(now, jitter);
    }

    /// Records that an attempt has chosen new founders. The *founders* are the nodes that create the group's first
    /// replicas. If this was the group's first recorded attempt, the next one can begin immediately. Otherwise the
    /// backoff grows as after a failure, because the new founders may fail, too.
    pub(super) fn changed(&mut self, name: String, now: Instant, jitter: f64) {
        let first = Failed { backoff: BACKOFF, next: now };
        self.failed.entry(name).and_modify(|failed| failed.again(now, jitter)).or_insert(first);
    }

    /// Forgets the failures of all groups that are not in `wanted`.
    pub(super) fn retain(&mut self, wanted: &HashSet<&str>) {
        self.failed.retain(|name, _| wanted.contains(name.as_str()));
    }

    /// Forgets all failures. Call this after a change that may let the attempts succeed.
    pub(super) fn clear(&mut self) {
        self.failed.clear();
    }
}

impl Failed {
    fn again(&mut self, now: Instant, jitter: f64) {
        self.next = now + self.backoff.step().mul_f64(jitter);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_until_it_is_cleared() {
        let now = Instant::now();
        let mut retries = Retries::default();
        assert!(retries.is_due("g", now));
        let (mut at, mut pauses) = (now, Vec::new());
        for _ in 0..8 {
            retries.failed("g".into(), at, 1.0);
            let next = retries.next_at(at).unwrap();
            assert!(!retries.is_due("g", next - Duration::from_millis(1)) && retries.is_due("g", next));
            pauses.push((next - at).as_millis());
            at = next;
        }
        assert_eq!(pauses, [250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 16_000]);
        assert!(retries.is_due("other", now), "each group has its own backoff");
        retries.clear();
        assert!(retries.is_due("g", at));
        retries.failed("g".into(), at, 0.5);
        assert_eq!(retries.next_at(at), Some(at + FIRST_PAUSE / 2));
    }

    #[test]
    fn next_at_ignores_groups_that_are_already_due() {
        let now = Instant::now();
        let mut retries = Retries::default();
        retries.failed("busy".into(), now, 1.0);
        retries.failed("later".into(), now, 4.0);
        let due = retries.next_at(now).unwrap();
        assert!(retries.is_due("busy", due) && !retries.is_due("later", due));
        for at in [due, due + FIRST_PAUSE] {
            assert_eq!(retries.next_at(at), Some(now + 4 * FIRST_PAUSE), "a group that is due is ignored");
        }
        assert_eq!(retries.next_at(now + 4 * FIRST_PAUSE), None);
    }

    #[test]
    fn new_founders_are_delayed_only_after_an_earlier_attempt() {
        let now = Instant::now();
        let mut retries = Retries::default();
        let pause = |retries: &Retries| retries.next_at(now).map(|next| next - now);
        retries.changed("g".into(), now, 1.0);
        assert!(retries.is_due("g", now), "a group that has not failed is not delayed");
        retries.failed("g".into(), now, 1.0);
        assert_eq!(pause(&retries), Some(FIRST_PAUSE));
        retries.changed("g".into(), now, 1.0);
        assert_eq!(pause(&retries), Some(2 * FIRST_PAUSE), "the backoff also grows if the founders keep changing");
    }

    #[test]
    fn retain_forgets_the_failures_of_other_groups() {
        let now = Instant::now();
        let mut retries = Retries::default();
        for name in ["a", "b"] {
            retries.failed(name.into(), now, 1.0);
        }
        retries.retain(&["b"].into());
        assert!(retries.is_due("a", now) && !retries.is_due("b", now));
        retries.retain(&HashSet::new());
        assert_eq!(retries.next_at(now), None);
    }
}
