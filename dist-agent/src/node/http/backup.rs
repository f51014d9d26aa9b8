//! The routes of backups and restores. The crate `dist-agent-backup` answers them.

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use dist_agent_api::Code;
use dist_agent_api::bodies::{
    BackupQuery, RestoreCounts, RestoreQuery, RestoreState, RestoredLetters, SavedRowsQuery, SavedValuesQuery,
    TakenCheckpoint, TypeConflicts, UnfinishedRestores,
};
use dist_agent_api::headers::NEXT_CURSOR;
use dist_agent_backup::format::{BLOCK_HEAD_BYTES, Block, MAX_BLOCK_BYTES};
use dist_agent_backup::serving::reading::{self, checkpoint};
use dist_agent_backup::serving::{Node, letters, restores, writing};
use dist_agent_core::node_support::http_error::ApiError;

use super::Shared;
use super::request::{ApiQuery, Options, from_json};
use crate::node::http::answer::Answer;

type Json<A> = Result<Answer<A>, ApiError>;

pub(super) async fn take(State(shared): State<Shared>, options: Options, body: Bytes) -> Json<TakenCheckpoint> {
    Answer::json(&checkpoint::take(&node(&shared, &options)?, from_json(&body)?).await?)
}

pub(super) async fn keep(State(shared): State<Shared>, options: Options, body: Bytes) -> Result<StatusCode, ApiError> {
    checkpoint::keep(&node(&shared, &options)?, from_json(&body)?).await.map(|()| StatusCode::NO_CONTENT)
}

pub(super) async fn read(
    State(shared): State<Shared>,
    ApiQuery(asked): ApiQuery<BackupQuery>,
    options: Options,
) -> Result<Response, ApiError> {
    let (block, next) = reading::read(&node(&shared, &options)?, asked).await?;
    respond(block.to_bytes(), next)
}

pub(super) async fn rows(
    State(shared): State<Shared>,
    ApiQuery(asked): ApiQuery<SavedRowsQuery>,
    options: Options,
) -> Result<Response, ApiError> {
    let (block, next) = checkpoint::rows(&node(&shared, &options)?, asked).await?;
    respond(block.to_bytes(), next)
}

pub(super) async fn values(
    State(shared): State<Shared>,
    ApiQuery(asked): ApiQuery<SavedValuesQuery>,
    options: Options,
) -> Result<Response, ApiError> {
    respond(reading::values::read(&node(&shared, &options)?, asked).await?, None)
}

pub(super) async fn check_types(State(shared): State<Shared>, options: Options, body: Body) -> Json<TypeConflicts> {
    let node = node(&shared, &options)?;
    Answer::json(&writing::check_types(&node, from_json(&block_bytes(body, &options).await?)?))
}

pub(super) async fn begin(State(shared): State<Shared>, options: Options, body: Bytes) -> Json<RestoreState> {
    Answer::json(&restores::begin(&node(&shared, &options)?, from_json(&body)?).await?)
}

pub(super) async fn end(State(shared): State<Shared>, options: Options, body: Bytes) -> Json<RestoreState> {
    Answer::json(&restores::end(&node(&shared, &options)?, from_json(&body)?).await?)
}

pub(super) async fn go_live(State(shared): State<Shared>, options: Options) -> Json<RestoreState> {
    Answer::json(&restores::go_live(&node(&shared, &options)?).await?)
}

pub(super) async fn unfinished(State(shared): State<Shared>, options: Options) -> Json<UnfinishedRestores> {
    Answer::json(&restores::unfinished(&node(&shared, &options)?).await?)
}

pub(super) async fn restore(
    State(shared): State<Shared>,
    ApiQuery(query): ApiQuery<RestoreQuery>,
    options: Options,
    body: Body,
) -> Json<RestoreCounts> {
    let node = node(&shared, &options)?;
    let block = Block::from_bytes(&block_bytes(body, &options).await?);
    let block = block.map_err(|error| ApiError::invalid(format!("invalid backup block: {error}")))?;
    Answer::json(&writing::restore(&node, query, block).await?)
}

pub(super) async fn release(
    State(shared): State<Shared>,
    options: Options,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    writing::release(&node(&shared, &options)?, from_json(&body)?).await.map(|()| StatusCode::NO_CONTENT)
}

pub(super) async fn letters(State(shared): State<Shared>, options: Options, body: Bytes) -> Json<RestoredLetters> {
    Answer::json(&letters::handle(&node(&shared, &options)?, from_json(&body)?).await?)
}

fn node(shared: &Shared, options: &Options) -> Result<Node, ApiError> {
    let serving = shared.serving()?;
    Ok(Node::new(serving.kv.clone(), serving.agents.clone(), options.timeout()))
}

async fn block_bytes(body: Body, options: &Options) -> Result<Bytes, ApiError> {
    let body = tokio::time::timeout(options.timeout(), to_bytes(body, BLOCK_HEAD_BYTES + MAX_BLOCK_BYTES)).await;
    let body = body.map_err(|_| ApiError::invalid("the block did not arrive before the request's deadline"))?;
    body.map_err(|error| ApiError::invalid(format!("the block could not be read: {error}")))
}

fn respond(bytes: Vec<u8>, next: Option<String>) -> Result<Response, ApiError> {
    let mut response = ([(header::CONTENT_TYPE, "application/octet-stream")], bytes).into_response();
    if let Some(next) = next {
        let next = HeaderValue::from_str(&next).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
        response.headers_mut().insert(NEXT_CURSOR, next);
    }
    Ok(response)
}
