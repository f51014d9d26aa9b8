//! The routes that send commands and queries to agents, and that list and end agents. In their paths, a *quota* is a
//! tenant, and a *module* is an agent type.

mod batch;
pub(in crate::node) mod atomic;
pub(super) mod effects;
pub(super) mod erasure;
pub(super) mod history;
pub(super) mod indexes;
mod inspecting;
mod listening;
mod watching;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use dist_agent_api::Code;
use dist_agent_api::bodies::{
    AgentDeleteQuery, AgentList, AgentListQuery, AgentRow, AllAgentsQuery, ForceQuery, QueryAnswer, Reply,
};
use dist_agent_auth::Action;
use dist_agent_core::agents::delivery::dead_letters::DeadLetterSummary;
use dist_agent_core::agents::{CommandDetails, Cost, Inspector, Outboxes, QueryOptions, UntypedAgents};
use dist_agent_core::caller::Caller;
use dist_agent_core::error::AgentError;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_json::codec::{Codec, CodecError};
use dist_agent_monitor::serving::Serving;

use super::Shared;
use super::leader_hint::LeaderHint;
use super::request::{AgentPath, ApiCaller, ApiPath, ApiQuery, MaxAge, Options, Page, cursor};
use crate::node::http::answer::Answer;

pub(super) use self::batch::commands;
pub(super) use self::indexes::query_all;
pub(super) use self::inspecting::{inspect, rows};
pub(super) use self::listening::listen;
pub(super) use self::watching::watch;

pub(super) async fn command(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiCaller(caller): ApiCaller,
    options: Options,
    body: Body,
) -> Result<Answer<Reply>, ApiError> {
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
) -> Result<Answer<Reply>, ApiError> {
    options.check_user(id, Action::Address)?;
    let codec = codec(shared, id.module())?;
    let (command, json_bytes) = {
        let json = options.json(body).await?;
        options.check_user(id, Action::Command(&json))?;
        let command =
            codec.command(&json, options.integers).map_err(|error| match codec.query(&json, options.integers) {
                Ok(_) => malformed("command", id, &format_args!("{error}. If you mean a query, post it to …/query")),
                Err(_) => malformed("command", id, &error),
            })?;
        (command, json.len())
    };
    let agents = UntypedAgents::new(&serving.agents);
    agents.check_admission(id, options.rate_limit, Cost::Command, options.timeout()).await?;
    let hint = LeaderHint::of_agent(&serving.kv, id, &options);
    let (timeout, bytes) = (options.timeout(), command.len());
    let sent = agents.command_in_detail((caller, id), (command, options.idempotency), (false, false), timeout);
    let reply = reply_of(&*codec, sent.await?, (json_bytes, bytes), |error| match codec.description() {
        Some(_) => reply_without_json(error),
        // Users' agents on the trait keep their released code.
        None => ApiError::new(Code::Internal, error.to_string()),
    })?;
    let bytes = r#"{"reply":}"#.len() + reply.reply.get().len();
    Ok(Answer::sized_json(&reply, bytes)?.with_hint(hint))
}

/// Converts the result of a command, which had these sizes as JSON and in the node. `without_json` makes the error for
/// a command that has run, but whose reply JSON cannot express.
fn reply_of(
    codec: &dyn Codec,
    CommandDetails { reply, is_refusal, is_repeated, .. }: CommandDetails,
    (json_bytes, bytes): (usize, usize),
    without_json: impl FnOnce(CodecError) -> ApiError,
) -> Result<Reply, ApiError> {
    let returned = match reply.map(|reply| codec.reply(&reply)) {
        Ok(Ok(returned)) => returned,
        Ok(Err(error)) if is_refusal => Err(refused_without_reply(&format!("is not valid JSON: {error}"))),
        Ok(Err(error)) => return Err(without_json(error)),
        Err(error) if error.is_unknown() => return Err(error.into()),
        Err(error) => Err(ApiError::of_command(error, json_bytes, bytes)),
    };
    let (refused, remembered) = (is_refusal.then_some(true), (is_refusal && is_repeated).then_some(true));
    match returned {
        Ok(reply) => Ok(Reply { reply, refused, remembered }),
        Err(error) => Err(if is_repeated { error.remembered() } else { error }),
    }
}

fn refused_without_reply(reason: &str) -> ApiError {
    ApiError::new(Code::Refused, format!("the agent has refused the command, but its reply {reason}"))
}

pub(super) async fn query(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiCaller(caller): ApiCaller,
    options: Options,
    max_age: MaxAge,
    body: Body,
) -> Result<Answer<QueryAnswer>, ApiError> {
    let serving = shared.serving()?;
    run_query(&shared, &serving, &id?, caller, max_age, options, body).await
}

pub(super) async fn run_query(
    shared: &Shared,
    serving: &Serving,
    id: &AgentId,
    caller: Caller,
    MaxAge(max_age): MaxAge,
    options: Options,
    body: Body,
) -> Result<Answer<QueryAnswer>, ApiError> {
    options.check_user(id, Action::Address)?;
    let codec = codec(shared, id.module())?;
    let json = options.json(body).await?;
    options.check_user(id, Action::Query(&json))?;
    let query = codec.query(&json, options.integers).map_err(|error| match codec.command(&json, options.integers) {
        Ok(_) => malformed("query", id, &format_args!("{error}. If you mean a command, post it to …/command")),
        Err(_) => malformed("query", id, &error),
    })?;
    let hint = if max_age.is_zero() { LeaderHint::of_agent(&serving.kv, id, &options) } else { LeaderHint::default() };
    let options = QueryOptions { caller, rate: options.rate_limit, max_age, timeout: options.timeout() };
    let found = UntypedAgents::new(&serving.agents).query_with(id, query, options).await?;
    let found = codec.answer(&found).map_err(|error| ApiError::new(Code::Internal, error.to_string()))??;
    let bytes = r#"{"answer":}"#.len() + found.get().len();
    Ok(Answer::sized_json(&QueryAnswer { answer: found }, bytes)?.with_hint(hint))
}

/// Ends (deletes) one agent. Its module must accept commands over HTTP, or be missing on all nodes.
///
/// This rule protects the internal agents that store the states of live workers (supervised async tasks). Their module
/// accepts no commands over HTTP, so they cannot be ended here. Such an agent rejects writes from a worker that has
/// been replaced. Without the agent, the replaced worker could overwrite its successor's state.
pub(super) async fn end(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiQuery(ForceQuery { force }): ApiQuery<ForceQuery>,
    ApiCaller(caller): ApiCaller,
    options: Options,
) -> Result<StatusCode, ApiError> {
    check_force(&caller, force)?;
    let serving = shared.serving()?;
    let id = id?;
    let timeout = options.timeout();
    check_deletable(&shared, &serving, &id, timeout).await?;
    match UntypedAgents::new(&serving.agents).end(&id, options.idempotency, force, timeout).await {
        Err(AgentError::AgentNotFound { .. }) => {
            Err(ApiError::new(Code::AgentNotFound, format!("nothing was ended, because there was no agent {id}")))
        }
        ended => Ok(ended.map(|()| StatusCode::NO_CONTENT)?),
    }
}

pub(super) async fn list(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    ApiQuery(listed): ApiQuery<AgentListQuery>,
    ApiCaller(caller): ApiCaller,
    options: Options,
) -> Result<Answer<AgentList>, ApiError> {
    let page = Page::new(listed.cursor, listed.limit);
    let (after, limit) = (page.after()?, page.limit()?);
    let module = listed.module.as_deref();
    let agents = &shared.serving()?.agents;
    if listed.effects_waiting {
        if listed.dead_letters {
            return Err(ApiError::invalid("dead_letters and effects_waiting are both set: send two requests"));
        }
        module.map(|module| codec(&shared, module)).transpose()?;
        let deadline = rafted_value::deadline_in(options.timeout());
        let page = agents.list(&quota, module, after.as_deref(), limit, options.timeout()).await?;
        let (rows, next) = Outboxes::new(agents).search_outboxes(page, deadline, effects::waiting_summary).await?;
        return listed_page(rows, next);
    }
    if listed.dead_letters {
        module.map(|module| codec(&shared, module)).transpose()?;
        let found = agents.with_dead_letters(&quota, module, after.as_deref(), limit, options.timeout()).await?;
        let rows = found.agents.into_iter().map(|DeadLetterSummary { id, letters, last_reason, .. }| AgentRow {
            letters: Some(letters),
            last_reason: Some(reason_for(&caller, &last_reason)),
            ..row(&id)
        });
        return listed_page(rows.collect(), found.next);
    }
    let found = agents.list(&quota, module, after.as_deref(), limit, options.timeout()).await?;
    let rows = found.agents.iter().map(row);
    listed_page(rows.collect(), found.next)
}

pub(super) async fn list_all(
    State(shared): State<Shared>,
    ApiQuery(listed): ApiQuery<AllAgentsQuery>,
    options: Options,
) -> Result<Answer<AgentList>, ApiError> {
    let page = Page::new(listed.cursor, listed.limit);
    let (after, limit, agents) = (page.after()?, page.limit()?, &shared.serving()?.agents);
    let found =
        Inspector::new(agents).list_all(listed.module.as_deref(), after.as_deref(), limit, options.timeout()).await?;
    let rows = found.agents.iter().map(|id| AgentRow { quota: Some(id.quota().to_owned()), ..row(id) });
    listed_page(rows.collect(), found.next)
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
    let (agents, module) = (&serving.agents, deleted.module.as_deref());
    match deleted.force {
        true => agents.force_remove_all(&quota, module, options.timeout()).await?,
        false => agents.remove_all(&quota, module, options.timeout()).await?,
    };
    Ok(StatusCode::NO_CONTENT)
}

/// Refuses `force` unless the caller is an admin, because it drops effects and dead letters.
fn check_force(caller: &Caller, force: bool) -> Result<(), ApiError> {
    let message =
        "`force` drops effects and dead letters, so it requires the role admin: omit it, or use an admin's token";
    if force && !caller.is_admin() { Err(ApiError::new(Code::Forbidden, message)) } else { Ok(()) }
}

/// Shows the reason why an effect or an index has failed. It may quote an exception, a reply or a sink's answer.
fn reason_for(caller: &Caller, reason: &str) -> String {
    if caller.is_admin() { reason } else { "for admins only" }.to_owned()
}

fn row(id: &AgentId) -> AgentRow {
    AgentRow { module: id.module().to_owned(), key: id.key().to_owned(), ..AgentRow::default() }
}

fn listed_page(agents: Vec<AgentRow>, last: Option<String>) -> Result<Answer<AgentList>, ApiError> {
    Answer::json(&AgentList { agents, next: last.as_deref().map(cursor) })
}

pub(super) fn codec(shared: &Shared, module: &str) -> Result<Arc<dyn Codec>, ApiError> {
    shared.codecs.get(module).ok_or_else(|| {
        let known = shared.codecs.names().join(", ");
        ApiError::new(Code::UnknownModule, format!("the module {module:?} is not known; known modules: {known}"))
    })
}

/// Also accepts an existing agent whose module no node has, so that it can still be deleted.
async fn check_deletable(shared: &Shared, serving: &Serving, id: &AgentId, timeout: Duration) -> Result<(), ApiError> {
    let Err(unknown) = codec(shared, id.module()) else { return Ok(()) };
    if Inspector::new(&serving.agents).is_orphan(id, timeout).await? { Ok(()) } else { Err(unknown) }
}

fn reply_without_json(error: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::AlreadyDone, format!("the command has run, but its reply is not valid JSON: {error}"))
}

fn malformed(what: &str, id: &AgentId, error: &impl std::fmt::Display) -> ApiError {
    ApiError::invalid(format!("the body is not a {what} of the module {:?}: {error}", id.module()))
}
