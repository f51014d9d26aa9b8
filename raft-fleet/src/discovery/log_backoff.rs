//! Decides when to log a persistent problem: first after a delay, and then with exponential backoff. If the problem
//! changes, the backoff starts again: the new problem is logged as soon as the last log message is ten seconds old.
//! This module does no I/O and reads no clock.

use std::time::{Duration, Instant};

/// The time between the first two *reports* (log messages) about a problem. It doubles with each further report.
const FIRST_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(300);

/// Decides when to log one kind of problem.
#[derive(Debug)]
pub(crate) struct LogBackoff {
    /// How long a problem must last before it is logged.
    delay: Duration,
    problem: Option<Problem>,
}

#[derive(Debug)]
struct Problem {
    what: String,
    since: Instant,
    interval: Duration,
    /// When the problem was last logged.
    logged_at: Option<Instant>,
}

/// A report that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DueReport {
    /// How long the problem has lasted.
    pub(crate) lasts: Duration,
    /// The time until the next report, if the problem stays the same.
    pub(crate) again_in: Duration,
}

impl LogBackoff {
    pub(crate) fn after(delay: Duration) -> Self {
        Self { delay, problem: None }
    }

    /// Records the current problem, `what`, which is `None` if there is no problem. Returns a report if one is due at
    /// the time `at`.
    pub(crate) fn next(&mut self, at: Instant, what: Option<&str>) -> Option<DueReport> {
        let Some(what) = what else {
            self.problem = None;
            return None;
        };
        let interval = FIRST_INTERVAL;
        let problem =
            self.problem.get_or_insert_with(|| Problem { what: what.to_owned(), since: at, interval, logged_at: None });
        if problem.what != what {
            (problem.what, problem.interval) = (what.to_owned(), FIRST_INTERVAL);
        }
        let is_due = match problem.logged_at {
            None => at - problem.since >= self.delay,
            Some(logged_at) => at - logged_at >= problem.interval,
        };
        is_due.then(|| {
            if problem.logged_at.replace(at).is_some() {
                problem.interval = (problem.interval * 2).min(MAX_INTERVAL);
            }
            DueReport { lasts: at - problem.since, again_in: problem.interval }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which the problem is logged, with one check each second.
    fn logged_at(delay: u64, what: impl Fn(u64) -> Option<&'static str>) -> Vec<u64> {
        let (start, mut backoff) = (Instant::now(), LogBackoff::after(Duration::from_secs(delay)));
        let at = |second| start + Duration::from_secs(second);
        (0..1_000).filter(|&second| backoff.next(at(second), what(second)).is_some()).collect()
    }

    #[test]
    fn a_lasting_problem_is_logged_at_growing_intervals() {
        assert_eq!(logged_at(3, |_| Some("a")), [3, 13, 33, 73, 153, 313, 613, 913]);
        assert_eq!(logged_at(0, |_| Some("a"))[..3], [0, 10, 30]);
    }

    #[test]
    fn a_brief_problem_is_not_logged_and_a_recurring_one_resets_the_backoff() {
        assert_eq!(logged_at(3, |second| (second % 3 != 0).then_some("a")), [0; 0]);
        assert_eq!(logged_at(0, |second| (second != 5).then_some("a"))[..3], [0, 6, 16]);
    }

    #[test]
    fn a_changed_problem_is_logged_soon_but_does_not_flood_the_log() {
        assert_eq!(logged_at(3, |second| Some(if second < 40 { "a" } else { "b" }))[..5], [3, 13, 33, 43, 63]);
        let in_turn = logged_at(3, |second| Some(if second % 2 == 0 { "a" } else { "b" }));
        assert_eq!(in_turn.len(), 100, "one report every ten seconds");
    }
}
