//! The problems of the indexes in the shards that this node leads.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dist_agent_api::bodies::{Problem, Severity};
use dist_agent_core::state_machine::local_state::backfills::{Backlog, IndexFailure};

use super::BuildProblem as _;

/// Shorter work, such as the repair after a rewind, is not reported.
const REPORTED_AFTER: Duration = Duration::from_secs(5);

pub(super) fn of_module(node: &str, module: &str, backlog: Backlog, now: SystemTime) -> Vec<Problem> {
    let Backlog { since, waiting, obstacle, failed, blocking, failure } = backlog;
    let building = since.map(|since| since.elapsed()).filter(|age| *age >= REPORTED_AFTER).map(|age| {
        let paused = obstacle.map(|reason| format!(". The work has paused: {reason}")).unwrap_or_default();
        let message = format!(
            "{node} is building indexes of the module {module}, and at least {waiting} agents are left. Searches in \
             incomplete indexes wait or fail{paused}"
        );
        Problem::new(Severity::Warning, "index_building", node, message)
            .since(now.checked_sub(age).unwrap_or(UNIX_EPOCH))
    });
    let failing = failure.map(|IndexFailure { agent, index, reason }| {
        let result = if blocking > 0 { "fail in their quotas" } else { "omit them, or find them by earlier values" };
        let message = format!(
            "{node} cannot index {failed} agents of the module {module}, so searches {result}: correct the index \
             method, or change or end the agents. For {agent}, the index `{index}` fails"
        );
        Problem::new(Severity::Warning, "index_fails", node, message).cause(&reason)
    });
    building.into_iter().chain(failing).map(|problem| problem.command("ctl indexes".to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failed_index_is_reported_immediately_and_a_build_after_a_while() {
        let failure = Some(IndexFailure { agent: "q/m/k".into(), index: "i".into(), reason: "planned".into() });
        let (since, obstacle) = (Some(tokio::time::Instant::now()), Some("no room".to_owned()));
        let backlog = Backlog { since, waiting: 7, obstacle, failed: 1, blocking: 0, failure };
        let problems = || of_module("n1", "m", backlog.clone(), SystemTime::now());
        assert!(problems()[0].message.ends_with("For q/m/k, the index `i` fails"));
        assert_eq!(problems()[0].cause.as_deref(), Some("planned"));
        tokio::time::advance(REPORTED_AFTER).await;
        assert!(problems()[0].message.contains("7 agents") && problems()[0].message.ends_with("no room"));
    }
}
