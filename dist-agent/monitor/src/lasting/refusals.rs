//! Decides which refusals last. A short burst of refusals is normal, because clients retry.

use std::time::Duration;

use dist_agent_api::RefusalReason;
use dist_agent_api::bodies::{Problem, Severity};
use tokio::time::Instant;

use super::wall_time;
use crate::problems::BuildProblem as _;

/// Refusals with the same reason form a *streak*, which ends after this long without a refusal.
const MAX_GAP: Duration = Duration::from_secs(20);
/// A streak is a problem if its first and its last refusal are at least this far apart.
const MIN_LENGTH: Duration = Duration::from_secs(30);

/// The refusals of HTTP requests, and those of the program's own requests. One refusal may be in both numbers.
type Totals = [u64; 2];

/// For each reason, the totals of the last reading and the current streak.
#[derive(Default)]
pub(super) struct RefusalStreaks([(Totals, Option<Streak>); RefusalReason::ALL.len()]);

#[derive(Clone, Copy)]
struct Streak {
    first: Instant,
    last: Instant,
    count: u64,
}

impl RefusalStreaks {
    pub(super) fn observe(&mut self, totals: impl Fn(RefusalReason) -> Totals, now: Instant) {
        for (&reason, (known, streak)) in RefusalReason::ALL.iter().zip(&mut self.0) {
            let before = std::mem::replace(known, totals(reason));
            let new = (known[0] - before[0]).max(known[1] - before[1]);
            streak.take_if(|streak| now - streak.last > MAX_GAP);
            if new > 0 {
                let streak = streak.get_or_insert(Streak { first: now, last: now, count: 0 });
                (streak.last, streak.count) = (now, streak.count + new);
            }
        }
    }

    pub(super) fn problems(&self, node: &str) -> Vec<Problem> {
        let problems = RefusalReason::ALL.iter().zip(&self.0).filter_map(|(reason, (_, streak))| {
            let Streak { first, last, count } = streak.filter(|streak| streak.last - streak.first >= MIN_LENGTH)?;
            let (name, remedy, seconds) = (reason.name(), reason.remedy()?, (last - first).as_secs());
            let message = format!("{node} has refused {count} requests in {seconds} s ({name}). {remedy}");
            Some(Problem::new(Severity::Warning, "requests_refused", node, message).since(wall_time(first)))
        });
        problems.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Refuses 100 requests in each of the given seconds. Returns the seconds that have a problem.
    fn reported(reason: RefusalReason, seconds: &[u64]) -> Vec<u64> {
        let (mut streaks, start, mut total) = (RefusalStreaks::default(), Instant::now(), 0);
        let has_problem = |second: &u64| {
            total += 100 * u64::from(seconds.contains(second));
            streaks.observe(|of| [0, total * u64::from(of == reason)], start + Duration::from_secs(*second));
            !streaks.problems("n1").is_empty()
        };
        (0..100).filter(has_problem).collect()
    }

    #[test]
    fn refusals_are_a_problem_only_while_they_last() {
        assert_eq!(reported(RefusalReason::QueueFull, &[0, 15, 30, 40]), Vec::from_iter(30..=60));
        assert!(reported(RefusalReason::QueueFull, &[0, 1, 2, 30, 31, 60]).is_empty(), "separate bursts");
        assert!(reported(RefusalReason::RateLimit, &[0, 15, 30, 40]).is_empty(), "a tenant's own limit");
    }
}
