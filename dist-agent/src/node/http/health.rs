//! Collects the problems of the cluster, for the route that lists them and for the metrics.

use std::time::Duration;

use axum::extract::State;
use dist_agent_api::bodies::{Health, Problem};
use dist_agent_core::node_support::http_error::ApiError;

use super::Shared;
use super::peers::{ANSWER_TIMEOUT, NodeQuery, ask_all, own_problems};
use super::problems::{of_cluster, selected, shown_to};
use super::request::{ApiCaller, Options};
use super::state::Serving;
use crate::node::http::answer::Answer;

/// Returns the cluster-wide problems that this node knows of, plus the problems that each node reports about itself.
pub(super) async fn health(
    State(shared): State<Shared>,
    ApiCaller(caller): ApiCaller,
    options: Options,
) -> Result<Answer<Health>, ApiError> {
    let serving = shared.serving()?;
    let fleet = serving.fleet();
    let (common, (answers, missing), (counts, _)) = tokio::join!(
        cluster_wide(&shared, &serving, ANSWER_TIMEOUT.min(options.timeout())),
        ask_all::<Vec<Problem>>(&shared, fleet, options.timeout(), |_| NodeQuery::Problems),
        ask_all::<u64>(&shared, fleet, options.timeout(), |_| NodeQuery::FailureCount)
    );
    let own = answers.into_iter().flat_map(|reply| reply.answer);
    let (problems, omitted) =
        selected(common.into_iter().chain(own).map(|problem| shown_to(&caller, problem)).collect());
    let status = problems.iter().map(|problem| problem.severity).max().unwrap_or_default();
    let (node, backups) = (fleet.name().to_string(), shared.lasting.backup_status(fleet));
    let failures = counts.iter().map(|reply| reply.answer).sum();
    Answer::json(&Health { node, status, problems, omitted, missing, failures, backups })
}

/// Returns the cluster-wide problems, and this node's own. The results of all nodes together cover [`health`].
pub(super) async fn known_here(shared: &Shared) -> Vec<Problem> {
    let mut problems = own_problems(shared).unwrap_or_default();
    if let Ok(serving) = shared.serving() {
        problems.extend(cluster_wide(shared, &serving, ANSWER_TIMEOUT).await);
    }
    problems
}

async fn cluster_wide(shared: &Shared, serving: &Serving, timeout: Duration) -> Vec<Problem> {
    let (is_current, mut problems, of_backups) = tokio::join!(
        serving.fleet().catch_up(timeout),
        shared.lasting.of_restores(&serving.agents, timeout),
        shared.lasting.of_backups(&serving.agents, serving.fleet(), timeout)
    );
    problems.extend(of_backups);
    problems.extend(of_cluster(serving, is_current));
    problems
}
