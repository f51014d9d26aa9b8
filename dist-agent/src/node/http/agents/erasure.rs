//! The routes that erase an agent or its past, and that remove deleted data from the nodes' files.

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use dist_agent_api::Code;
use dist_agent_api::bodies::{FailedPurge, ForceQuery, Purge, Purged};
use dist_agent_api::time::rfc3339;
use dist_agent_core::agents::Histories;
use dist_agent_core::node_support::http_error::ApiError;
use raft_fleet::PurgeReport;

use super::{Shared, check_deletable, check_force};
use crate::node::http::answer::Answer;
use crate::node::http::request::{AgentPath, ApiCaller, ApiPath, ApiQuery, Options, from_json, time};

/// Erases an agent. Its module must meet the condition of [`super::end`].
pub(in crate::node::http) async fn erase(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiQuery(ForceQuery { force }): ApiQuery<ForceQuery>,
    ApiCaller(caller): ApiCaller,
    options: Options,
) -> Result<StatusCode, ApiError> {
    check_force(&caller, force)?;
    let (serving, id) = (shared.serving()?, id?);
    check_deletable(&shared, &serving, &id, options.timeout()).await?;
    serving.agents.erase(&id, force, options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(in crate::node::http) async fn forget(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiCaller(caller): ApiCaller,
    options: Options,
) -> Result<StatusCode, ApiError> {
    let (serving, id) = (shared.serving()?, id?);
    check_deletable(&shared, &serving, &id, options.timeout()).await?;
    Histories::new(&serving.agents).forget_for(caller, &id, options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(in crate::node::http) async fn purge(
    State(shared): State<Shared>,
    options: Options,
    body: Body,
) -> Result<Answer<Purged>, ApiError> {
    let (serving, body) = (shared.serving()?, options.json(body).await?);
    let Purge { since } = if body.is_empty() { Purge::default() } else { from_json(&body)? };
    if since.is_none() {
        serving.agents.quotas().await_deletions(options.timeout()).await?;
    }
    let report = serving.fleet().purge(since.as_deref().map(time).transpose()?, options.timeout()).await;
    let PurgeReport { since, done, running, down, failed, .. } =
        report.map_err(|error| ApiError::new(Code::NotReady, error.to_string()))?;
    let failed = failed.into_iter().map(|(node, reason)| FailedPurge { node, reason }).collect();
    Answer::json(&Purged { since: rfc3339(since), done, running, down, failed })
}
