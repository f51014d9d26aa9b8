//! Serves a connection with HTTP/2. Each request has a task, and gets the limits of a connection with HTTP/1.1.
//!
//! ```text
//!   open -- the node stops, or an answer has `Connection: close` --> closing (GOAWAY; open requests continue)
//!     |                                                                 |
//!     +-- no request for IDLE_TIMEOUT --> closed <-- no request is open-+
//! ```
//!
//! This code uses `h2` directly. hyper's server for HTTP/2 has no timeout for an unread answer, sends no
//! `100 Continue`, and drops a handler as soon as its client cancels the request.

mod answer;
mod request;
mod upload;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::http::{Method, Request, Response, StatusCode};
use axum::response::IntoResponse as _;
use checked_locks::Subscription;
use dist_agent_api::RefusalReason;
use dist_agent_core::error::refusal::Refused;
use futures_util::FutureExt as _;
use futures_util::future::Either;
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::server::TlsStream;

use self::answer::Part;
use super::intake::{Delayed, Turns, Wait};
use super::socket::{Socket, SocketWatch};
use super::{BUFFER_BYTES, CertifiedNames, HEADERS_TIMEOUT, IDLE_TIMEOUT, Routes, stopped};

/// The maximum number of open requests on one connection, including event streams. Chromium uses at most 256. With a
/// much higher limit, a few connections could take all of the node's slots.
const MAX_STREAMS: u32 = 1_024;

/// How much of a body a client may send before the handler reads it. It never grows, because `h2` has one size for
/// all streams, and shrinks it only if the client agrees.
const WINDOW_BYTES: u32 = BUFFER_BYTES as u32;

/// Limits the overhead of tiny frames that no handler has read. Beyond it, the connection is closed.
const MAX_FRAME_OVERHEAD_BYTES: usize = 4 << 20;

/// How long a handler may continue after its client has cancelled the request. With HTTP/1.1, it takes about as long
/// to detect that a client has closed its socket. If handlers ended immediately, a client could evade the limits on
/// open requests by cancelling each command as soon as it has begun.
const CANCELLED_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a closing connection without requests waits for the client's confirmation. Some clients do not read while
/// they are idle, and they must not delay the node's stop.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the socket of a closed connection waits for the client to close it, too.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);

type Connection<'a> = h2::server::Connection<&'a mut TlsStream<Socket>, Part>;
type Accepted = (Request<RecvStream>, SendResponse<Part>);

/// The state that the requests of one connection share.
struct Session {
    routes: Routes,
    names: Option<CertifiedNames>,
    socket: SocketWatch,
    turns: Turns,
    /// The node's slots for requests that share their connection with another request.
    slots: Arc<Semaphore>,
    /// Is notified by an answer with `Connection: close`.
    close: Notify,
}

pub(super) async fn serve(
    (mut stream, socket): (TlsStream<Socket>, SocketWatch),
    names: Option<CertifiedNames>,
    routes: Routes,
    slots: Arc<Semaphore>,
    mut stopping: Subscription<bool>,
) {
    let turns = stream.get_ref().0.turns().another();
    let session = Session { routes, names, socket, turns, slots, close: Notify::new() };
    let mut requests = JoinSet::new();
    let handshake = Builder::new()
        .max_concurrent_streams(MAX_STREAMS)
        // A client may cancel a whole burst of requests.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_header_list_size(BUFFER_BYTES as u32)
        .initial_window_size(WINDOW_BYTES)
        // With less, bodies that wait for admission could block the bodies that they wait for.
        .initial_connection_window_size(MAX_STREAMS * WINDOW_BYTES)
        .data_frame_budget(MAX_FRAME_OVERHEAD_BYTES)
        .handshake::<_, Part>(&mut stream);
    let Some(Ok(connection)) = wait_for_client(handshake, HEADERS_TIMEOUT, &mut stopping).await else {
        tracing::debug!("HTTP/2 handshake of a client failed or timed out");
        return;
    };
    match Arc::new(session).run(connection, &mut requests, &mut stopping).await {
        // A client sends frames while it reads. If the socket were closed, the kernel would answer them with a reset,
        // and discard the rest of the last answer.
        Ok(()) => {
            let mut discard = tokio::io::sink();
            wait_for_client(tokio::io::copy(&mut stream, &mut discard), LINGER_TIMEOUT, &mut stopping).await;
        }
        Err(error) => tracing::debug!(%error, "HTTP/2 connection broke"),
    }
    while requests.join_next().await.is_some() {}
}

/// Waits for `step` for at most `limit`. A stopping node waits for at most [`GOAWAY_TIMEOUT`].
async fn wait_for_client<F: Future>(step: F, limit: Duration, stopping: &mut Subscription<bool>) -> Option<F::Output> {
    let cut_off = async {
        stopped(stopping).await;
        sleep(GOAWAY_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        done = timeout(limit, step) => done.ok(),
        () = cut_off => None,
    }
}

impl Session {
    /// Spawns a task for each request, until the connection is closed.
    async fn run(
        self: Arc<Self>,
        mut connection: Connection<'_>,
        requests: &mut JoinSet<()>,
        stopping: &mut Subscription<bool>,
    ) -> Result<(), h2::Error> {
        let mut is_closing = false;
        let mut idle = pin!(sleep(IDLE_TIMEOUT));
        let mut must_close = pin!(self.must_close(stopping));
        loop {
            let is_idle = requests.is_empty();
            if is_idle {
                idle.as_mut().reset(Instant::now() + if is_closing { GOAWAY_TIMEOUT } else { IDLE_TIMEOUT });
            }
            tokio::select! {
                biased;
                () = &mut must_close, if !is_closing => {
                    is_closing = true;
                    connection.graceful_shutdown();
                }
                Some(_) = requests.join_next() => {}
                first = connection.accept() => {
                    // Each poll may read many requests, but returns only one. So take them all before this task
                    // yields. Otherwise they would pile up in `h2`, without slots. tokio's budget ends the reading.
                    let mut next = Poll::Ready(first);
                    while let Poll::Ready(accepted) = next {
                        let Some(accepted) = accepted else { return Ok(()) };
                        self.begin(accepted?, requests);
                        next = poll_fn(|context| Poll::Ready(connection.poll_accept(context))).await;
                    }
                }
                () = &mut idle, if is_idle => {
                    // Input that waits for its turn may be a request.
                    if !(is_closing && matches!(self.socket.last_wait(), Wait::Began { .. })) {
                        break;
                    }
                }
            }
        }
        // This names the last request that was read, so the client can safely retry any later one.
        connection.abrupt_shutdown(Reason::NO_ERROR);
        poll_fn(|context| connection.poll_closed(context)).await
    }

    async fn must_close(&self, stopping: &mut Subscription<bool>) {
        tokio::select! {
            () = stopped(stopping) => {}
            () = self.close.notified() => {}
        }
    }

    fn begin(self: &Arc<Self>, (request, mut reply): Accepted, requests: &mut JoinSet<()>) {
        match (!requests.is_empty()).then(|| self.slots.clone().try_acquire_owned()).transpose() {
            Ok(slot) => {
                requests.spawn(self.clone().exchange((request, reply), self.socket.last_wait(), slot));
            }
            Err(_) => {
                Refused::Http.count(Some(RefusalReason::OpenRequests));
                reply.send_reset(Reason::REFUSED_STREAM);
            }
        }
    }

    /// Answers one request. `read` is the wait of the read that has received it.
    async fn exchange(
        self: Arc<Self>,
        (request, mut reply): Accepted,
        read: Wait,
        _slot: Option<OwnedSemaphorePermit>,
    ) {
        let delayed = self.take_turn(read).await;
        let is_cancelled = poll_fn(|context| Poll::Ready(reply.poll_reset(context).is_ready())).await;
        if is_cancelled {
            return;
        }
        let is_head = request.method() == Method::HEAD;
        let (invite, invited) = request::expects_continue(request.headers()).then(oneshot::channel::<()>).unzip();
        let response = tokio::select! {
            biased;
            // With the box, an event stream does not keep the memory of this future.
            response = Box::pin(self.handle(request, delayed, invite)) => response,
            () = cancelled(&mut reply, invited) => return,
        };
        if answer::closes_connection(response.headers()) {
            self.close.notify_one();
        }
        if let Err(error) = answer::send(response, is_head, &mut reply).await {
            tracing::debug!(%error, "an HTTP/2 answer was cut off");
            reply.send_reset(error.reason().unwrap_or(Reason::INTERNAL_ERROR));
        }
    }

    /// Waits for a request's own turn. One read may hold hundreds of requests, because their headers are compressed.
    async fn take_turn(&self, read: Wait) -> Option<Delayed> {
        let mut turns = self.turns.another();
        poll_fn(|context| turns.poll_take(context)).await;
        let waits = [read, *turns.wait.lock()];
        let delays = waits.into_iter().filter_map(|wait| if let Wait::Ended(delayed) = wait { delayed } else { None });
        delays.reduce(|first, second| Delayed(first.0 + second.0))
    }

    async fn handle(
        &self,
        request: Request<RecvStream>,
        delayed: Option<Delayed>,
        invite: Option<oneshot::Sender<()>>,
    ) -> axum::response::Response {
        let (mut head, body) = request.into_parts();
        if let Err(status) = request::translate(&mut head, !body.is_end_stream()) {
            return status.into_response();
        }
        if let Some(names) = &self.names {
            head.extensions.insert(names.clone());
        }
        if let Some(delayed) = delayed {
            head.extensions.insert(delayed);
        }
        let body = upload::body(body, &head.headers, invite);
        match self.routes.take_shortcut(Request::from_parts(head, body)) {
            Either::Left(answer) => answer.await,
            Either::Right(request) => {
                let answer = TowerToHyperService::new(self.routes.router.clone()).call(request);
                answer.await.into_response()
            }
        }
    }
}

/// Returns [`CANCELLED_TIMEOUT`] after the client has cancelled its request. Until the client cancels, this sends
/// `100 Continue` when `invited` gets its message.
async fn cancelled(reply: &mut SendResponse<Part>, mut invited: Option<oneshot::Receiver<()>>) {
    poll_fn(|context| {
        if let Some(Poll::Ready(message)) = invited.as_mut().map(|invited| invited.poll_unpin(context)) {
            invited = None;
            if message.is_ok() {
                let mut invitation = Response::new(());
                *invitation.status_mut() = StatusCode::CONTINUE;
                // This fails only if the request is cancelled.
                let _ = reply.send_informational(invitation);
            }
        }
        reply.poll_reset(context).map(drop)
    })
    .await;
    sleep(CANCELLED_TIMEOUT).await;
}

#[cfg(test)]
mod tests;
