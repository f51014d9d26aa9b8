//! Watches all keys that have a given prefix, and streams their changes as server-sent events. Events need no ids for
//! resuming, because each new stream begins by sending all keys.

use std::time::Duration;

use axum::response::{Response, sse::Event};
use dist_agent_api::bodies::KeyEvent;
use dist_agent_api::headers::to_etag;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_monitor::stream_limit::StreamKind;
use futures_util::{StreamExt as _, stream};
use raft_kv::request::KeyChange;
use serde_json::json;

use crate::node::http::Shared;
use crate::node::http::sse::respond;

/// Answers with the stream. It ends if the node stops, or after an error. The client then reconnects, perhaps to
/// another node. If the error persists, the client gets it as the status of the new request.
pub(super) async fn watch(
    shared: &Shared,
    keyspace: &str,
    prefix: &str,
    timeout: Duration,
) -> Result<Response, ApiError> {
    let keys = shared.serving()?.agents.keys(keyspace)?.with_timeout(timeout);
    let permit = shared.monitor.streams.enter(StreamKind::Watch)?;
    let deadline = rafted_value::deadline_in(timeout / 2);
    let mut watch = keys.watch_prefix(prefix).await?;
    // The first event comes when all keys have been read. Until then, an error can be reported as an HTTP status. But
    // very many keys may take longer than the timeout. It is then enough that all shards answer.
    let first = tokio::time::timeout_at(deadline, watch.next()).await.ok().transpose()?;
    if first.is_none() {
        keys.with_timeout(timeout / 2).list(prefix, None, 1).await?;
    }
    let later = stream::unfold(watch, |mut watch| async move { Some((watch.next().await.ok()?, watch)) });
    Ok(respond(shared.until_stop(permit, stream::iter(first).chain(later)).map(event)))
}

fn event(change: KeyChange) -> Event {
    let (name, data) = match change {
        KeyChange::Put { key, version } => ("put", KeyEvent { key: Some(key), etag: Some(to_etag(version)) }),
        KeyChange::Removed { key } => ("removed", KeyEvent { key: Some(key), etag: None }),
        KeyChange::Ready => ("ready", KeyEvent::default()),
        _ => return Event::default().comment(""),
    };
    // JSON escapes line breaks, so a key cannot end the `data` line.
    Event::default().event(name).data(json!(data).to_string())
}
