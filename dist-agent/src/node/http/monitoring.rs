//! The routes that show the results of the node's [`Monitor`](dist_agent_monitor::Monitor).

use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::sse::Event;
use axum::response::{IntoResponse as _, Response};
use dist_agent_api::Code;
use dist_agent_api::bodies::{
    AllShards, EventsQuery, FailureList, Health, Hot, MAX_PAGE, RecentEvents, Stats, StatsQuery,
};
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_monitor::stream_limit::StreamKind;
use futures_util::stream;

use super::Shared;
use super::agents::codec;
use super::answer::Answer;
use super::request::{AgentPath, ApiCaller, ApiPath, ApiQuery, Options, Page};
use super::sse::{LAST_EVENT_ID, respond};

pub(super) async fn health(
    State(shared): State<Shared>,
    ApiCaller(caller): ApiCaller,
    options: Options,
) -> Result<Answer<Health>, ApiError> {
    let serving = shared.serving()?;
    Answer::json(&shared.monitor.health(&serving, &caller, options.timeout()).await)
}

pub(super) async fn failures(State(shared): State<Shared>, options: Options) -> Result<Answer<FailureList>, ApiError> {
    let serving = shared.serving()?;
    Answer::json(&shared.monitor.failures(&serving, None, options.timeout()).await)
}

pub(super) async fn failures_of_agent(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    options: Options,
) -> Result<Answer<FailureList>, ApiError> {
    let id = id?;
    // A mistyped module must not look healthy.
    codec(&shared, id.module())?;
    let serving = shared.serving()?;
    Answer::json(&shared.monitor.failures(&serving, Some(id.as_stored()), options.timeout()).await)
}

pub(super) async fn stats(
    State(shared): State<Shared>,
    ApiQuery(StatsQuery { after }): ApiQuery<StatsQuery>,
    options: Options,
) -> Result<Answer<Stats>, ApiError> {
    let serving = shared.serving()?;
    Answer::json(&shared.monitor.stats(&serving, after, options.timeout()).await)
}

pub(super) async fn hot(State(shared): State<Shared>, options: Options) -> Result<Answer<Hot>, ApiError> {
    let serving = shared.serving()?;
    Answer::json(&shared.monitor.hot(&serving, options.timeout()).await)
}

pub(super) async fn shards(
    State(shared): State<Shared>,
    ApiQuery(page): ApiQuery<Page>,
    options: Options,
) -> Result<Answer<AllShards>, ApiError> {
    let serving = shared.serving()?;
    let (rows, missing) = shared.monitor.shards(&serving, options.timeout()).await;
    let (rows, next) = page.of(rows, |(sort_key, _)| sort_key)?;
    Answer::json(&AllShards { shards: rows.into_iter().map(|(_, row)| row).collect(), missing, next })
}

pub(super) async fn events(
    State(shared): State<Shared>,
    ApiQuery(EventsQuery { last }): ApiQuery<EventsQuery>,
    headers: HeaderMap,
) -> Result<Answer<RecentEvents>, ApiError> {
    let serving = shared.serving()?;
    if let Some(last) = last {
        if !(1..=MAX_PAGE).contains(&last) {
            return Err(ApiError::invalid(format!("last={last} is not a number from 1 to {MAX_PAGE}")));
        }
        return Answer::json(&shared.monitor.recent_events(&serving, last as usize));
    }
    let permit = shared.monitor.streams.enter(StreamKind::Events)?;
    let last_id = headers.get(LAST_EVENT_ID).and_then(|id| id.to_str().ok());
    let sent = stream::unfold(shared.monitor.clone().listen(&serving, last_id), |mut events| async move {
        let (id, body) = events.next().await?;
        Some((Event::default().event(&body.event).id(id).json_data(body).ok()?, events))
    });
    Ok(Answer::stream(respond(shared.until_stop(permit, sent))))
}

pub(super) async fn metrics(State(shared): State<Shared>) -> Result<Response, ApiError> {
    let recorder = shared.metrics.as_ref();
    let recorder = recorder.ok_or_else(|| ApiError::new(Code::NotFound, "this program records no metrics"))?;
    let text = shared.monitor.metrics(recorder).await;
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}
