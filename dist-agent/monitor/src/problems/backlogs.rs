//! The problems with *backlogs*, the effects that wait for a sink, in the shards that this node leads.

use std::time::{Duration, SystemTime};

use dist_agent_core::state_machine::local_state::effect_health::SinkBacklog;

use super::effects::listing;
use super::{BuildProblem as _, Problem, Serving, Severity};

/// A younger backlog is no problem, because a healthy sink needs some time for a burst.
const REPORTED_AGE: Duration = Duration::from_secs(60);
/// A backlog is reported from this percentage of its limit on, whatever its age.
const REPORTED_PERCENT: u64 = 80;

pub(super) fn of_this_node(serving: &Serving) -> Vec<Problem> {
    let (node, now) = (serving.fleet().name().as_str(), SystemTime::from(serving.fleet().store().clock().wall()));
    let backlogs = serving.agents.registry().local.effect_health.backlogs.lock();
    backlogs
        .iter()
        .flat_map(|(sink, backlog)| {
            of_sink(node, (sink, serving.agents.registry().sink_timeout(sink).unwrap_or_default()), backlog, now)
        })
        .collect()
}

/// `timeout` is the time that one call of the sink may take.
fn of_sink(node: &str, (sink, timeout): (&str, Duration), backlog: &SinkBacklog, now: SystemTime) -> Vec<Problem> {
    let SinkBacklog { effects, bytes, agent, fullest_agent, fullest_bytes, limit, .. } = backlog;
    let since = SystemTime::from(backlog.oldest);
    let (age, mut problems) = (now.duration_since(since).unwrap_or_default(), Vec::new());
    if age >= REPORTED_AGE.max(timeout) {
        let message = format!(
            "{effects} effects ({bytes} bytes) wait for the sink {sink:?}, the oldest for {} s (from {agent}). If the \
             sink works but is too slow, raise --sink-concurrency. An HTTP sink can also use --sink-batch",
            age.as_secs()
        );
        let problem = Problem::new(Severity::Warning, "sink_behind", node, message);
        problems.push(problem.since(since).command(listing("effects", agent)));
    }
    if *fullest_bytes >= limit / 100 * REPORTED_PERCENT {
        let message = format!(
            "the backlog of {fullest_agent} for the sink {sink:?} has {fullest_bytes} bytes. From {limit} bytes on, \
             its commands that send to this sink are refused, and such timers wait. Repair the sink, or raise \
             --sink-backlog {sink}=SIZE"
        );
        let severity = if fullest_bytes < limit { Severity::Warning } else { Severity::Critical };
        let problem = Problem::new(severity, "backlog_near_limit", node, message);
        problems.push(problem.command(listing("effects", fullest_agent)));
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_is_reported_when_it_is_old_or_nearly_full() {
        let problems = |seconds, fullest_bytes| {
            let backlog = SinkBacklog { fullest_bytes, limit: 1_000, ..SinkBacklog::default() };
            of_sink(
                "n1",
                ("s", Duration::from_secs(5)),
                &backlog,
                SystemTime::from(backlog.oldest) + Duration::from_secs(seconds),
            )
        };
        assert!(problems(59, 799).is_empty());
        assert!(problems(7_200, 0)[0].message.contains("the oldest for 7200 s"));
        assert!(problems(0, 800)[0].severity == Severity::Warning);
        assert!(problems(0, 1_000)[0].severity == Severity::Critical);
    }

    #[test]
    fn a_task_may_take_as_long_as_its_timeout() {
        let (backlog, task) =
            (SinkBacklog { limit: 1_000, ..SinkBacklog::default() }, ("ask", Duration::from_secs(600)));
        let at = |seconds| SystemTime::from(backlog.oldest) + Duration::from_secs(seconds);
        assert_eq!([90, 599, 600].map(|seconds| of_sink("n1", task, &backlog, at(seconds)).len()), [0, 0, 1]);
    }
}
