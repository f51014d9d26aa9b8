//! The routes that send commands and queries to agents, and that list and end agents. In their paths, a *quota* is a
//! tenant, and a *module* is an agent type.

mod batch;
pub(super) mod effects;
mod inspecting;
mod listening;
mod query_all;
mod watching;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{Json, Response};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Shared;
use super::error::{ApiError, Code};
use super::request::{AgentPath, ApiCaller, ApiPath, ApiQuery, MaxAge, Options, Page, cursor, paged};
use super::state::Serving;
use crate::agents::{Cost, DeadLetterSummary, QueryOptions};
use crate::caller::Caller;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::node::json::codec::Codec;

pub(super) use self::batch::commands;
pub(super) use self::inspecting::inspect;
pub(super) use self::listening::listen;
pub(super) use self::query_all::query_all;
pub(super) use self::watching::watch;

/// The answer to a command or query: an object with one member, whose value is JSON text.
fn answer(member: &str, json: &str) -> Response {
    let mut response = Response::new(["{\"", member, "\":", json, "}"].concat().into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(super) async fn command(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiCaller(caller): ApiCaller,
    options: Options,
    body: Body,
) -> Result<Response, ApiError> {
    let serving = shared.serving()?;
    run_command(&shared, &serving, &id?, caller, options, body).await
}

/// Runs a command. Checks the module, the body, the rate limit and the quota, in this order.
pub(super) async fn run_command(
    shared: &Shared,
    serving: &Serving,
    id: &AgentId,
    caller: Caller,
    options: Options,
    body: Body,
) -> Result<Response, ApiError> {
    let codec = codec(shared, id.module())?;
    let command = codec.command(&options.json(body).await?, options.integers);
    let command = command.map_err(|error| malformed("command", id, &error))?;
    serving.agents.admit(id, options.rate_limit, Cost::Command, options.timeout()).await?;
    let timeout = options.timeout();
    let reply = serving.agents.command_from(caller, id, command, options.idempotency, timeout).await?;
    let reply = codec.reply(&reply).map_err(|error| ApiError::new(Code::INTERNAL, error.to_string()))?;
    Ok(answer("reply", &reply))
}

pub(super) async fn query(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    options: Options,
    MaxAge(max_age): MaxAge,
    body: Body,
) -> Result<Response, ApiError> {
    let serving = shared.serving()?;
    let id = id?;
    let codec = codec(&shared, id.module())?;
    let query = codec.query(&options.json(body).await?, options.integers);
    let query = query.map_err(|error| malformed("query", &id, &error))?;
    let options = QueryOptions { rate: options.rate_limit, max_age, timeout: options.timeout() };
    let found = serving.agents.query_with(&id, query, options).await?;
    let found = codec.answer(&found).map_err(|error| ApiError::new(Code::INTERNAL, error.to_string()))?;
    Ok(answer("answer", &found))
}

/// Ends (deletes) one agent. Its module must accept commands over HTTP.
///
/// This rule protects the internal agents that store the states of live workers (supervised async tasks). Their module
/// accepts no commands over HTTP, so they cannot be ended here. Such an agent rejects writes from a worker that has
/// been replaced. Without the agent, the replaced worker could overwrite its successor's state.
pub(super) async fn end(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    options: Options,
) -> Result<StatusCode, ApiError> {
    let serving = shared.serving()?;
    let id = id?;
    codec(&shared, id.module())?;
    let timeout = options.timeout();
    match serving.agents.end(&id, options.idempotency, timeout).await {
        Err(AgentError::AgentNotFound { .. }) => {
            Err(ApiError::new(Code::AGENT_NOT_FOUND, format!("nothing was ended, because there was no agent {id}")))
        }
        ended => Ok(ended.map(|()| StatusCode::NO_CONTENT)?),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AgentListQuery {
    module: Option<String>,
    cursor: Option<String>,
    limit: Option<u32>,
    /// Whether to list only the agents that have dead letters.
    #[serde(default)]
    dead_letters: bool,
    /// Whether to list only the agents that have waiting effects.
    #[serde(default)]
    effects_waiting: bool,
}

pub(super) async fn list(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    ApiQuery(listed): ApiQuery<AgentListQuery>,
    options: Options,
) -> Result<Json<Value>, ApiError> {
    let page = Page::new(listed.cursor, listed.limit);
    let (after, limit) = (page.after()?, page.limit()?);
    let module = listed.module.as_deref();
    let agents = &shared.serving()?.agents;
    if listed.effects_waiting {
        if listed.dead_letters {
            return Err(ApiError::invalid("dead_letters and effects_waiting are both set: send two requests"));
        }
        module.map(|module| codec(&shared, module)).transpose()?;
        let page = (after.as_deref(), limit);
        let (rows, next) =
            agents.search_outboxes((&quota, module), page, options.timeout(), effects::waiting_summary).await?;
        return Ok(paged(json!({"agents": rows}), next.map(|next| cursor(&next))));
    }
    if listed.dead_letters {
        module.map(|module| codec(&shared, module)).transpose()?;
        let found = agents.with_dead_letters(&quota, module, after.as_deref(), limit, options.timeout()).await?;
        let rows = found.agents.iter().map(|DeadLetterSummary { id, letters, last_reason }| {
            json!({"module": id.module(), "key": id.key(), "letters": letters, "last_reason": last_reason})
        });
        return Ok(paged(json!({"agents": rows.collect::<Vec<_>>()}), found.next.map(|next| cursor(&next))));
    }
    let found = agents.list(&quota, module, after.as_deref(), limit, options.timeout()).await?;
    let rows = found.agents.iter().map(|id| json!({"module": id.module(), "key": id.key()}));
    Ok(paged(json!({"agents": rows.collect::<Vec<_>>()}), found.next.map(|next| cursor(&next))))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AllAgentsQuery {
    module: Option<String>,
    cursor: Option<String>,
    limit: Option<u32>,
}

pub(super) async fn list_all(
    State(shared): State<Shared>,
    ApiQuery(listed): ApiQuery<AllAgentsQuery>,
    options: Options,
) -> Result<Json<Value>, ApiError> {
    let page = Page::new(listed.cursor, listed.limit);
    let (after, limit, agents) = (page.after()?, page.limit()?, &shared.serving()?.agents);
    let found = agents.list_all(listed.module.as_deref(), after.as_deref(), limit, options.timeout()).await?;
    let rows = found.agents.iter().map(|id| json!({"quota": id.quota(), "module": id.module(), "key": id.key()}));
    Ok(paged(json!({"agents": rows.collect::<Vec<_>>()}), found.next.map(|next| cursor(&next))))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AgentDeleteQuery {
    module: Option<String>,
    /// Whether to delete the agents of all modules. This must be requested explicitly. Otherwise, a caller who forgets
    /// the `module` parameter would delete more agents than intended.
    #[serde(default)]
    all: bool,
}

pub(super) async fn delete(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    ApiQuery(deleted): ApiQuery<AgentDeleteQuery>,
    options: Options,
) -> Result<StatusCode, ApiError> {
    let serving = shared.serving()?;
    if deleted.all == deleted.module.is_some() {
        return Err(ApiError::invalid("specify which agents to delete: ?module=M for one module, or ?all=true"));
    }
    serving.agents.remove_all(&quota, deleted.module.as_deref(), options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn codec(shared: &Shared, module: &str) -> Result<Arc<dyn Codec>, ApiError> {
    shared.codecs.get(module).ok_or_else(|| {
        let known = shared.codecs.names().join(", ");
        ApiError::new(Code::UNKNOWN_MODULE, format!("the module {module:?} is not known; known modules: {known}"))
    })
}

fn malformed(what: &str, id: &AgentId, error: &impl std::fmt::Display) -> ApiError {
    ApiError::invalid(format!("the body is not a {what} of the module {:?}: {error}", id.module()))
}
