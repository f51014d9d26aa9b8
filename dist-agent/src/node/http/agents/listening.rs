//! The stream of an agent's messages, as server-sent events. The id of an event is the position of its message in the
//! agent's sequence of messages. When a client reconnects, it sends the id of its last event, as browsers do, and the
//! stream continues there.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use dist_agent_api::bodies::ListenQuery;
use dist_agent_auth::Action;
use dist_agent_core::agents::UntypedAgents;
use dist_agent_core::agents::listening::EncodedListener;
use dist_agent_core::agents::listening::feed_copy::CopiedMessage;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::listeners::feed::Position;
use dist_agent_json::codec::ShowMessage;
use dist_agent_monitor::stream_limit::StreamKind;
use futures_util::{StreamExt as _, stream};

use super::codec;
use crate::node::http::Shared;
use crate::node::http::request::{AgentPath, ApiPath, ApiQuery, Options};
use crate::node::http::sse::{KEEP_ALIVE, LAST_EVENT_ID, respond_encoded};

/// If a listener is behind, several events are combined into one write. Events are added until the write reaches this
/// size.
const MAX_WRITE_BYTES: usize = 16 << 10;

/// How long a browser waits before it reconnects. Its default is several seconds.
const RECONNECT_AFTER: Duration = Duration::from_millis(500);

struct MessageStream {
    listener: EncodedListener,
    show: ShowMessage,
}

pub(in crate::node::http) async fn listen(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiQuery(asked): ApiQuery<ListenQuery>,
    options: Options,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let serving = shared.serving()?;
    let id = id?;
    options.check_user(&id, Action::Listen)?;
    codec(&shared, id.module())?;
    let show = shared.codecs.messages(id.module()).ok_or_else(|| {
        let module = id.module();
        ApiError::invalid(format!(
            "the module {module:?} has no listeners: build the node with .listeners() for it, or in Python set \
             listeners=True"
        ))
    })?;
    let last_event = headers.get(LAST_EVENT_ID).map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    let after = [last_event, asked.after].into_iter().flatten().find(|after| !after.trim().is_empty());
    let after = after.map(|after| after.parse::<Position>()).transpose();
    let after = after.map_err(|error| ApiError::invalid(error.to_string()))?;
    let permit = shared.monitor.streams.enter(StreamKind::Listener)?;
    let listener = UntypedAgents::new(&serving.agents).listen_encoded(&id, after, options.timeout()).await?;
    let ready =
        format!("retry: {}\nevent: ready\nid: {}\ndata: {{}}\n\n", RECONNECT_AFTER.as_millis(), listener.position());
    let messages = MessageStream { listener, show };
    let messages = stream::unfold(messages, |mut messages| async move { Some((messages.next().await?, messages)) });
    Ok(respond_encoded(stream::iter([ready.into()]).chain(shared.until_stop(permit, messages))))
}

impl MessageStream {
    /// Returns the next events. Returns `None` if the node cannot read the agent. The client then reconnects,
    /// perhaps to another node that can read the agent.
    async fn next(&mut self) -> Option<Bytes> {
        let first = tokio::select! {
            next = self.listener.next() => next.ok()?,
            () = tokio::time::sleep(KEEP_ALIVE) => return Some(Bytes::from_static(b":\n\n")),
        };
        let (first, mut all) = (self.event(first), Vec::new());
        while first.len().max(all.len()) < MAX_WRITE_BYTES
            && let Some(more) = self.listener.try_next()
        {
            if all.is_empty() {
                all.extend_from_slice(&first);
            }
            all.extend_from_slice(&self.event(more));
        }
        Some(if all.is_empty() { first } else { all.into() })
    }

    /// Formats `message`, which was just read from `self.listener`, as an event. `None` becomes the event `missed`.
    fn event(&self, message: Option<Arc<CopiedMessage>>) -> Bytes {
        let position = self.listener.position();
        let missed = || Bytes::from(format!("event: missed\nid: {position}\ndata: {{}}\n\n"));
        let Some(message) = message else { return missed() };
        // The JSON contains no line breaks, so it fits into a single `data` line.
        let encode = || {
            (self.show)(&message.told).map_or_else(missed, |json| format!("id: {position}\ndata: {json}\n\n").into())
        };
        message.event.get_or_init(encode).clone()
    }
}
