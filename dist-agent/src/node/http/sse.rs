//! Streams of server-sent events.

use std::convert::Infallible;
use std::task::Poll;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use dist_agent_api::headers::Header;
use futures_util::{Stream, StreamExt as _, stream};

/// How often an idle stream sends a keep-alive comment.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(15);

/// The header in which a reconnecting reader sends the id of its last event.
pub(super) const LAST_EVENT_ID: HeaderName = HeaderName::from_static(Header::LastEventId.name());

/// The header that prevents nginx and other proxies from buffering the answer.
const UNBUFFERED: (&str, &str) = ("x-accel-buffering", "no");

/// Returns a response that sends each event as it arrives, until `events` ends.
pub(super) fn respond(events: impl Stream<Item = Event> + Send + 'static) -> Response {
    let events = Sse::new(events.map(Ok::<_, Infallible>));
    let response = ([UNBUFFERED], events.keep_alive(KeepAlive::new().interval(KEEP_ALIVE))).into_response();
    // Copy each event into a buffer of its exact size. The original buffer may be twice as large, and would stay in
    // memory while the event waits for a slow reader.
    let in_its_size = |event: Result<Bytes, _>| event.map(|event| Bytes::copy_from_slice(&event));
    response.map(|events| Body::from_stream(events.into_data_stream().map(in_its_size)))
}

/// Like [`respond`], for events that are already encoded. `events` must include the keep-alive comments.
pub(super) fn respond_encoded(events: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    let headers = [("content-type", "text/event-stream"), UNBUFFERED];
    (headers, Body::from_stream(events.map(Ok::<_, Infallible>))).into_response()
}

pub(super) fn is_stream(answer: &Response) -> bool {
    answer.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "text/event-stream")
}

/// If `answer` is an event stream, closes the stream when the future `end` completes. For instance, that future may
/// signal that the client has disconnected. The number of open streams is limited, so closing this stream makes room
/// for another one.
pub(super) fn until(answer: Response, end: impl Future<Output = ()> + Send + 'static) -> Response {
    if !is_stream(&answer) {
        return answer;
    }
    answer.map(|body| {
        let (mut events, mut end) = (body.into_data_stream(), Box::pin(end));
        // The number of events that may still be sent; `None` until `end` has completed.
        let mut left: Option<u32> = None;
        Body::from_stream(stream::poll_fn(move |context| {
            if left.is_none() && end.as_mut().poll(context).is_ready() {
                left = Some(MAX_EVENTS_AFTER_END);
            }
            match &mut left {
                None => events.poll_next_unpin(context),
                Some(0) => Poll::Ready(None),
                Some(left) => {
                    *left -= 1;
                    Poll::Ready(if let Poll::Ready(event) = events.poll_next_unpin(context) { event } else { None })
                }
            }
        }))
    })
}

/// When a stream is closed, it still sends up to this many events that are ready. Without a limit, a busy stream would
/// never close, even after its client has lost the permission to read it.
const MAX_EVENTS_AFTER_END: u32 = 16;

/// How long a browser waits before it reconnects after a temporary error.
const RETRY: Duration = Duration::from_secs(1);

/// Whether the client's `Accept` header allows only an event stream. A browser's `EventSource` sends such a header.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    headers.get(header::ACCEPT).is_some_and(|types| types == "text/event-stream")
}

/// Replaces a temporary error with a stream that ends immediately, so that a browser retries. An `EventSource` never
/// retries after a status other than 200, but it does reconnect when a stream ends.
pub(super) fn retry_on_temporary_error(response: Response) -> Response {
    match response.status() {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
            respond(stream::iter([Event::default().retry(RETRY)]))
        }
        _ => response,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stream_that_always_has_an_event_is_closed_too() {
        let endless = until(respond_encoded(stream::repeat(Bytes::from_static(b"x"))), async {});
        let sent = axum::body::to_bytes(endless.into_body(), 1_000).await.unwrap();
        assert_eq!(sent.len(), MAX_EVENTS_AFTER_END as usize);
    }
}
