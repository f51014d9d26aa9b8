//! The routes for an agent's dead letters: its outgoing messages (effects) that have failed permanently.

use axum::extract::State;
use axum::response::Json;
use serde_json::{Value, json};

use crate::node::http::Shared;
use crate::node::http::error::ApiError;
use crate::node::http::request::{AgentPath, ApiPath, Options};

pub(in crate::node::http) async fn list(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    options: Options,
) -> Result<Json<Value>, ApiError> {
    let id = id?;
    let dead = shared.serving()?.agents.dead_letters(&id, options.timeout()).await?;
    let rows: Vec<Value> = dead.iter().map(|dead| json!({"effect": dead.effect, "reason": dead.reason})).collect();
    Ok(Json(json!({"dead_letters": rows})))
}

pub(in crate::node::http) async fn send(
    State(shared): State<Shared>,
    ApiPath(path): ApiPath<AgentPath>,
    options: Options,
) -> Result<Json<Value>, ApiError> {
    let (sent, left) = remove(&shared, path, true, options).await?;
    Ok(Json(json!({"sent": sent, "left": left})))
}

pub(in crate::node::http) async fn delete(
    State(shared): State<Shared>,
    ApiPath(path): ApiPath<AgentPath>,
    options: Options,
) -> Result<Json<Value>, ApiError> {
    let (dropped, _) = remove(&shared, path, false, options).await?;
    Ok(Json(json!({"dropped": dropped})))
}

async fn remove(
    shared: &Shared,
    AgentPath(id): AgentPath,
    send: bool,
    options: Options,
) -> Result<(u64, u64), ApiError> {
    let (serving, id, timeout) = (shared.serving()?, id?, options.timeout());
    super::codec(shared, id.module())?;
    Ok(serving.agents.remove_dead_letters(&id, send, options.idempotency, timeout).await?)
}
