//! Drains the unread rest of a request's body before the response is sent. Many clients send the whole request before
//! they read the response. If the connection is closed while such a client is still sending, the client never sees why
//! its request was refused.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderValue, Version, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper::body::{Frame, SizeHint};
use tokio::sync::oneshot;

use super::request::MAX_DRAINED_BYTES;

/// How long a response waits for the rest of the body.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the handler `answer`, and then drains the part of the body that the handler did not read.
pub(super) async fn read_rest<F: Future<Output = Response>>(
    request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Response {
    if request.body().is_end_stream() {
        return answer(request).await;
    }
    // A client that sends `Expect: 100-continue` waits for permission, and never sends the body if the request is
    // refused.
    let is_coming = !request.headers().contains_key(header::EXPECT);
    // With HTTP/2, an unread body ends only its own stream.
    let is_http1 = request.version() < Version::HTTP_2;
    let (give_back, mut left) = oneshot::channel();
    let lent = |body| Body::new(ReturnableBody { body: Some(body), is_coming, give_back: Some(give_back) });
    let mut response = answer(request.map(lent)).await;
    // If the rest of the body takes longer than this timeout, or is larger than `MAX_DRAINED_BYTES`, the client may
    // never see the response.
    if let Ok((body, is_coming)) = left.try_recv()
        && !(is_coming && tokio::time::timeout(READ_TIMEOUT, drain(body)).await == Ok(true))
        && is_http1
    {
        // hyper closes a connection with an unread body. Announce this, so that the client does not reuse it.
        response.headers_mut().entry(header::CONNECTION).or_insert(HeaderValue::from_static("close"));
    }
    response
}

/// Reads and discards `body`. Returns whether it has reached the end.
async fn drain(body: Body) -> bool {
    if body.size_hint().lower() > MAX_DRAINED_BYTES as u64 {
        return false;
    }
    let (mut stream, mut total) = (body.into_data_stream(), 0_usize);
    while let Some(chunk) = stream.next().await {
        let Ok(chunk) = chunk else { return false };
        total = total.saturating_add(chunk.len());
        if total > MAX_DRAINED_BYTES {
            return false;
        }
    }
    true
}

/// A request body that is lent to the handler. When the handler drops it, the unread rest is sent to `give_back`,
/// together with `is_coming`.
struct ReturnableBody {
    /// `None` once the body has ended.
    body: Option<Body>,
    /// Whether the client is sending the body.
    is_coming: bool,
    give_back: Option<oneshot::Sender<(Body, bool)>>,
}

impl HttpBody for ReturnableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // Reading the body sends `100 Continue` to a client that waits for it.
        self.is_coming = true;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = Pin::new(body).poll_frame(context);
        if matches!(frame, Poll::Ready(None | Some(Err(_)))) {
            self.body = None;
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for ReturnableBody {
    fn drop(&mut self) {
        let left = self.body.take().filter(|body| !body.is_end_stream());
        if let (Some(body), Some(give_back)) = (left, self.give_back.take()) {
            // Ignore the error: sending fails if the whole request was cancelled.
            let _ = give_back.send((body, self.is_coming));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use axum::Router;
    use axum::response::IntoResponse as _;
    use axum::routing::post;
    use checked_locks::Published;
    use dist_agent_api::bodies::MAX_BODY_BYTES;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::super::connections::{self, Routes};
    use super::super::request::Options;
    use super::*;

    /// Sends a request with the first four bytes of its body, and returns the head of the answer. `/read` reads the
    /// body, and `/ignore` does not.
    async fn ask(path: &str, headers: &str, length: usize) -> String {
        let read = async |request: Request| {
            let options = Options::read(request.headers(), Instant::now()).unwrap();
            options.body(request.into_body()).await.into_response()
        };
        let router = Router::new()
            .route("/read", post(move |request| read_rest(request, read)))
            .route("/ignore", post(|request| read_rest(request, async |_| Response::default())));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (_stop, stopping) = Published::channel(false);
        tokio::spawn(connections::serve(listener, None, Routes { router, shortcut: None }, stopping));
        let body = if headers.contains("Expect") { "" } else { "body" };
        let request = format!("POST {path} HTTP/1.1\r\nHost: node\r\nContent-Length: {length}\r\n{headers}\r\n{body}");
        client.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(client.read_u8().await.unwrap().into());
        }
        head
    }

    #[tokio::test]
    async fn an_answer_closes_the_connection_only_if_the_body_is_incomplete() {
        for (headers, length, closes) in [("", 4, false), ("", 5, true), ("Expect: 100-continue\r\n", 4, true)] {
            let head = ask("/ignore", headers, length).await;
            assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
            assert_eq!(head.contains("connection: close"), closes, "{head}");
        }
    }

    #[tokio::test]
    async fn an_oversized_body_is_refused_even_if_it_never_arrives() {
        for headers in ["Expect: 100-continue\r\n", "X-Timeout-Ms: 1\r\n"] {
            let head = ask("/read", headers, MAX_BODY_BYTES + 1).await;
            assert!(head.starts_with("HTTP/1.1 413 ") && head.contains("connection: close"), "{head}");
        }
    }
}
