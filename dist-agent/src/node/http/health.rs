//! The route that lists the problems of the cluster.

use axum::extract::State;
use dist_agent_api::bodies::{Health, Problem};
use dist_agent_core::node_support::http_error::ApiError;

use super::Shared;
use super::peers::{ANSWER_TIMEOUT, NodeQuery, ask_all};
use super::problems::{of_cluster, selected};
use super::request::Options;
use crate::node::http::answer::Answer;

/// Returns the cluster-wide problems that this node knows of, plus the problems that each node reports about itself.
pub(super) async fn health(State(shared): State<Shared>, options: Options) -> Result<Answer<Health>, ApiError> {
    let serving = shared.serving()?;
    let fleet = serving.fleet();
    let (is_current, (answers, missing)) = tokio::join!(
        fleet.catch_up(ANSWER_TIMEOUT.min(options.timeout())),
        ask_all::<Vec<Problem>>(&shared, fleet, options.timeout(), |_| NodeQuery::Problems)
    );
    let own = answers.into_iter().flat_map(|reply| reply.answer);
    let (problems, omitted) = selected(of_cluster(&serving, is_current).into_iter().chain(own).collect());
    let status = problems.iter().map(|problem| problem.severity).max().unwrap_or_default();
    let node = fleet.name().to_string();
    Answer::json(&Health { node, status, problems, omitted, missing })
}
