//! Collects the problems of the cluster, for the route that lists them and for the metrics.

use std::time::Duration;

use dist_agent_api::bodies::{Health, Problem};
use dist_agent_core::caller::Caller;
use raft_fleet::info::NodeState;

use crate::Monitor;
use crate::peers::{ANSWER_TIMEOUT, NodeQuery, ask_all, own_problems};
use crate::problems::{apps, of_cluster, selected, shown_to};
use crate::serving::Serving;

impl Monitor {
    /// Returns the cluster-wide problems that this node knows of, plus the problems that each node reports about
    /// itself. Only an admin gets the causes that users' code has produced.
    pub async fn health(&self, serving: &Serving, caller: &Caller, timeout: Duration) -> Health {
        let fleet = serving.fleet();
        let (common, (answers, missing), (counts, _)) = tokio::join!(
            cluster_wide(self, serving, ANSWER_TIMEOUT.min(timeout)),
            ask_all::<Vec<Problem>>(self, fleet, timeout, |_| NodeQuery::Problems),
            ask_all::<u64>(self, fleet, timeout, |_| NodeQuery::FailureCount)
        );
        let own = answers.into_iter().flat_map(|reply| reply.answer);
        let (problems, omitted) =
            selected(common.into_iter().chain(own).map(|problem| shown_to(caller, problem)).collect());
        let status = problems.iter().map(|problem| problem.severity).max().unwrap_or_default();
        let (node, backups) = (fleet.name().to_string(), self.lasting.backup_status(fleet));
        let failures = counts.iter().map(|reply| reply.answer).sum();
        Health { node, status, problems, omitted, missing, failures, backups }
    }

    /// Returns the reason why the app of a node forbids restarting the next node. With `asks_all`, the other nodes
    /// are asked about their runners, too.
    pub async fn app_problem(&self, serving: &Serving, asks_all: bool, timeout: Duration) -> Option<String> {
        let (mut problems, mut silent) = (apps::missing(serving), None);
        if asks_all && self.app.is_some() {
            let (answers, missing) =
                ask_all::<Vec<Problem>>(self, serving.fleet(), timeout, |_| NodeQuery::Problems).await;
            problems.extend(answers.into_iter().flat_map(|reply| reply.answer));
            let mut nodes = serving.fleet().nodes().into_iter();
            silent = nodes.find(|node| node.state == NodeState::Active && missing.contains(&node.name));
        }
        let problem = problems.into_iter().find(apps::stops_rollout).map(|problem| problem.message);
        problem.or(silent.map(|node| format!("{} has not reported the state of its app", node.name)))
    }
}

/// Returns the cluster-wide problems, and this node's own. The results of all nodes together cover [`Monitor::health`].
pub(crate) async fn known_here(monitor: &Monitor) -> Vec<Problem> {
    let mut problems = own_problems(monitor).unwrap_or_default();
    if let Some(serving) = monitor.serving() {
        problems.extend(cluster_wide(monitor, &serving, ANSWER_TIMEOUT).await);
    }
    problems
}

async fn cluster_wide(monitor: &Monitor, serving: &Serving, timeout: Duration) -> Vec<Problem> {
    let (is_current, mut problems, of_backups) = tokio::join!(
        serving.fleet().catch_up(timeout),
        monitor.lasting.of_restores(&serving.agents, timeout),
        monitor.lasting.of_backups(&serving.agents, serving.fleet(), timeout)
    );
    problems.extend(of_backups);
    problems.extend(of_cluster(serving, is_current));
    problems
}
