//! The stream of an agent's changes, as server-sent events.
//!
//! The id of an event depends only on the event's content. When a client reconnects, it can send the id of its last
//! event, as browsers do. It then does not get that event again.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, State};
use axum::http::HeaderMap;
use axum::response::{Response, sse};
use dist_agent_api::bodies::{AgentEvent, WatchQuery};
use dist_agent_auth::{Action, User};
use dist_agent_core::agents::{AgentUpdate, AgentWatch};
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_json::codec::Codec;
use dist_agent_monitor::stream_limit::StreamKind;
use futures_util::stream;
use raft_kv::fingerprint;

use super::{codec, malformed};
use crate::node::http::Shared;
use crate::node::http::request::{AgentPath, ApiCaller, ApiPath, ApiQuery, integers};
use crate::node::http::sse::{LAST_EVENT_ID, respond};

/// The pause before a retry when the agent could not be reached.
const RETRY: Duration = Duration::from_secs(1);

struct WatchStream {
    watch: AgentWatch,
    /// Decodes the answers to the query, if there is one.
    codec: Option<Arc<dyn Codec>>,
    first: Option<AgentUpdate>,
    /// The id of the last event that the client got before it reconnected. It is cleared once this stream sends its
    /// first event.
    known: Option<String>,
}

pub(in crate::node::http) async fn watch(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiQuery(asked): ApiQuery<WatchQuery>,
    ApiCaller(caller): ApiCaller,
    user: Option<Extension<Arc<User>>>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let serving = shared.serving()?;
    let id = id?;
    if let Some(Extension(user)) = user {
        user.check(&id, Action::Watch)?;
        asked.query.iter().try_for_each(|query| user.check(&id, Action::Query(query.as_bytes())))?;
    }
    let codec = codec(&shared, id.module())?;
    let integers = integers(&headers)?;
    let query = asked.query.map(|query| codec.query(query.as_bytes(), integers)).transpose();
    let query = query.map_err(|error| malformed("query", &id, &error))?;
    let permit = shared.monitor.streams.enter(StreamKind::Watch)?;
    let codec = query.is_some().then_some(codec);
    let mut watch = serving.agents.watch_bytes(&id, query)?.on_behalf_of(caller);
    // Read the first update before the stream begins, so that an error can still be reported as an HTTP status.
    let first = Some(watch.next().await?);
    let known = headers.get(LAST_EVENT_ID).and_then(|id| id.to_str().ok()).map(str::to_owned);
    let stream = WatchStream { watch, codec, first, known };
    let sent = stream::unfold(stream, |mut stream| async move { Some((stream.next().await?, stream)) });
    Ok(respond(shared.until_stop(permit, sent)))
}

impl WatchStream {
    /// The next event; `None` when the agent's quota (tenant) or module (type) was removed.
    async fn next(&mut self) -> Option<sse::Event> {
        loop {
            let seen = match self.first.take() {
                Some(first) => Ok(first),
                None => self.watch.next().await,
            };
            match seen {
                Ok(seen) => {
                    let (id, event) = self.event(seen)?;
                    let is_known = self.known.take().is_some_and(|known| known == id);
                    // If the client already has this event, send an SSE comment instead. The comment shows the client
                    // immediately that the stream has begun.
                    return Some(if is_known { sse::Event::default().comment("no change") } else { event.id(id) });
                }
                Err(error) if error.is_retryable() => tokio::time::sleep(RETRY).await,
                Err(_) => return None,
            }
        }
    }

    /// Converts an update to an event, and returns the event with its id. Returns `None` only if the module's answer
    /// cannot be converted to JSON.
    fn event(&self, seen: AgentUpdate) -> Option<(String, sse::Event)> {
        let event = sse::Event::default().event("agent");
        let Some((answer, version)) = seen.answer else {
            return Some(("inactive".to_owned(), event.json_data(AgentEvent::default()).ok()?));
        };
        let returned = self.codec.as_ref().map(|codec| codec.answer(&answer)).transpose().ok()?;
        let (answer, refusal) =
            returned.transpose().map_or_else(|error| (None, error.body().refusal), |json| (json, None));
        let id = match answer.as_ref().or(refusal.as_ref()) {
            Some(json) => format!("{:016x}", fingerprint(json.get().as_bytes()) ^ u64::from(refusal.is_some())),
            None => version.to_string(),
        };
        Some((id, event.json_data(AgentEvent { active: true, version: Some(version), answer, refusal }).ok()?))
    }
}
