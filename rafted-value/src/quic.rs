//! The transport over a batched-comm endpoint. Each request is a call to a mailbox. A snapshot or a large log
//! entry is streamed as the *body* of a request, over the separate connection that batched-comm uses for bulk
//! transfers.

use std::future::Future;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::error::{MailboxError, NameError};
use batched_comm::{Address, BulkReceiver, CallError, Endpoint, Incoming, Mailbox, MailboxName, NodeName};
use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::rpc::{ClientRequest, is_for_any_replica, not_for_clients, not_processed, overloaded, peek_request};
use crate::stats;
use crate::transport::{Body, BoxFuture, Handler, Transport, TransportError};

const _: () = assert!(batched_comm::FORMS as u32 == crate::forms::Forms::NEWEST, "a hello has the newest forms");

/// The type number that batched-comm attaches to this crate's messages. The mailbox receives only requests, so one type
/// number is enough.
const REQUEST: u32 = 1;
/// The maximum number of requests that wait in the mailbox. Further requests are refused.
const MAILBOX_CAPACITY: usize = 8_192;
/// The maximum number of requests that are taken from the mailbox in one batch.
const MAX_RECEIVED: usize = 256;
/// How many requests from replicas may be handled concurrently. Further requests wait in the mailbox.
const MAX_REPLICAS_IN_FLIGHT: usize = 16_384;
/// How many requests from clients may be handled concurrently. Further requests are refused. They must not wait in the
/// mailbox, which all groups share: requests for one stuck group would then delay the votes and heartbeats of all other
/// groups.
const MAX_CLIENTS_IN_FLIGHT: usize = 16_384;
/// If a client's request has waited longer than this in the mailbox, it is refused without being run. The client then
/// retries, if it has time left. This limit is just below one second, the timeout of a query's first attempt. Without
/// the limit, a node with a backlog would spend all its time on requests whose clients have stopped waiting.
const MAX_CLIENT_WAIT: Duration = Duration::from_millis(750);
/// If a replica's request has waited longer than this in the mailbox, it is dropped. With a group's default timeouts,
/// the sender has already timed out by then. With longer timeouts, the sender retries.
const MAX_REPLICA_WAIT: Duration = Duration::from_secs(2);
/// The maximum number of bodies that are received concurrently. The same number of bodies may also wait in a queue.
const BULK_BACKLOG: usize = 4;
/// The received packets of a body are joined until a chunk has this size.
const JOINED_CHUNK_BYTES: usize = 256 << 10;

/// Sends requests to other nodes. They arrive in a mailbox that has the same name on every node.
#[derive(Debug, Clone)]
pub struct QuicTransport {
    endpoint: Endpoint,
    /// The mailbox's name, or why it is not valid.
    mailbox: Result<MailboxName, NameError>,
}

impl QuicTransport {
    /// Creates a transport that sends requests from `endpoint` to the mailbox `mailbox` on other nodes.
    pub fn new(endpoint: Endpoint, mailbox: &str) -> Self {
        Self { endpoint, mailbox: mailbox.parse() }
    }

    /// Creates a transport for a client of a standalone group, that is, a group that was started with
    /// [`Replica`](crate::Replica). The transport sends requests from `endpoint` to the group's members.
    pub fn to_group(endpoint: Endpoint, group: &str) -> Self {
        Self::new(endpoint, &Self::mailbox_of(group))
    }

    /// Returns the name of a standalone group's mailbox.
    pub(crate) fn mailbox_of(group: &str) -> String {
        format!("raft.{group}")
    }

    fn address(&self, node: &str) -> Result<Address, TransportError> {
        let not_sent = |error: NameError| TransportError::NotSent(error.to_string());
        Ok(Address::from_parts(node.parse().map_err(not_sent)?, self.mailbox.clone().map_err(not_sent)?))
    }
}

impl Transport for QuicTransport {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        let (endpoint, address) = (self.endpoint.clone(), self.address(node));
        Box::pin(async move {
            match endpoint.call_bytes(&address?, REQUEST, &request, timeout).await {
                Ok(answer) => Ok(Bytes::from_owner(answer.into_aligned())),
                Err(CallError::NotSent(error)) => Err(TransportError::NotSent(error.to_string())),
                Err(error) => Err(TransportError::Lost(error.to_string())),
            }
        })
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        mut body: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let (endpoint, address) = (self.endpoint.clone(), self.address(node));
        Box::pin(async move {
            let address = address?;
            let too_late = |what: &str| format!("{what} within {timeout:?}");
            let opened = tokio::time::timeout(timeout, endpoint.open_bulk(&address, &request)).await;
            let opened = opened.map_err(|_| TransportError::NotSent(too_late("no connection")))?;
            let mut sender = opened.map_err(|error| TransportError::NotSent(error.to_string()))?;
            while let Some(chunk) = body.next().await.map_err(lost)? {
                let written = tokio::time::timeout(timeout, sender.write(chunk)).await;
                written.map_err(|_| lost(too_late("a chunk could not be sent")))?.map_err(lost)?;
            }
            let answer = tokio::time::timeout(timeout, sender.finish()).await;
            answer.map_err(|_| lost(too_late("no answer")))?.map_err(lost)
        })
    }
}

fn lost(error: impl std::fmt::Display) -> TransportError {
    TransportError::Lost(error.to_string())
}

/// Answers the requests that arrive in `mailbox` by calling `handler`. Spawns two tasks on `tasks`: one serves ordinary
/// requests, and the other serves requests with a body.
pub fn serve(
    endpoint: &Endpoint,
    mailbox: &str,
    handler: Arc<dyn Handler>,
    tasks: &mut JoinSet<()>,
) -> Result<(), MailboxError> {
    let requests = endpoint.mailbox(mailbox, MAILBOX_CAPACITY)?;
    let mut bodies = endpoint.bulk_listener(mailbox, BULK_BACKLOG)?;
    let for_bodies = handler.clone();
    tasks.spawn(answer_requests(requests, handler));
    tasks.spawn(async move {
        let mut answering = JoinSet::new();
        loop {
            tokio::select! {
                body = bodies.accept(), if answering.len() < BULK_BACKLOG => match body {
                    Some(body) => {
                        answering.spawn(answer_body(for_bodies.clone(), body));
                    }
                    None => return,
                },
                Some(_) = answering.join_next(), if !answering.is_empty() => {}
            }
        }
    });
    Ok(())
}

/// Answers all requests in one task. A request needs little CPU time here, and spends most of its time waiting.
/// Spawning a task for each request would cost several times as much CPU time.
async fn answer_requests(mut requests: Mailbox, handler: Arc<dyn Handler>) {
    let (mut replicas, mut clients) = (FuturesUnordered::new(), FuturesUnordered::new());
    let mut received = Vec::new();
    loop {
        let room = (MAX_REPLICAS_IN_FLIGHT - replicas.len()).min(MAX_RECEIVED);
        tokio::select! {
            count = requests.recv_many(&mut received, room), if room > 0 => {
                if count == 0 {
                    return;
                }
                let now = Instant::now();
                for request in received.drain(..) {
                    let waited = now.saturating_duration_since(request.received_at());
                    let is_client = request.from.is_client() || is_for_any_replica(request.body());
                    if is_stale(is_client, waited) {
                        refuse_stale(request, is_client);
                    } else if !is_client {
                        replicas.push(answer(handler.clone(), request));
                    } else if clients.len() < MAX_CLIENTS_IN_FLIGHT {
                        clients.push(answer(handler.clone(), request));
                    } else {
                        // If the refusal cannot be sent, the client sees a lost connection.
                        drop(request.reply_bytes(&overloaded(MAX_CLIENTS_IN_FLIGHT)));
                    }
                }
            }
            Some(()) = replicas.next(), if !replicas.is_empty() => {}
            Some(()) = clients.next(), if !clients.is_empty() => {}
        }
    }
}

/// Whether a request has waited for too long.
fn is_stale(is_client: bool, waited: Duration) -> bool {
    waited > if is_client { MAX_CLIENT_WAIT } else { MAX_REPLICA_WAIT }
}

fn refuse_stale(request: Incoming, is_client: bool) {
    metrics::counter!(stats::STALE_REQUESTS, "from" => if is_client { "client" } else { "replica" }).increment(1);
    if is_client {
        // If the refusal cannot be sent, the client sees a lost connection.
        drop(request.reply_bytes(&not_processed()));
    }
}

async fn answer(handler: Arc<dyn Handler>, request: Incoming) {
    let (from, _, body, reply) = request.into_parts();
    let request = Bytes::from_owner(body.into_aligned());
    let answering = match refusal(&*handler, &from, &request) {
        Some(refusal) => Box::pin(std::future::ready(refusal)),
        None => handler.handle(request),
    };
    let Ok(answer) = AssertUnwindSafe(answering).catch_unwind().await else {
        // The panic was already printed. The caller sees a lost connection, and other requests are answered as before.
        return tracing::error!("request not answered: its handler panicked");
    };
    if let Some(reply) = reply
        && let Err(error) = reply.reply_bytes_waiting(&answer).await
    {
        tracing::debug!(%error, "answer not sent; the caller sees a lost connection");
    }
}

/// Returns a refusal if a client has sent a request that only nodes may send. Returns `None` if the request is allowed.
fn refusal(handler: &dyn Handler, from: &NodeName, request: &Bytes) -> Option<Bytes> {
    if !from.is_client() {
        return None;
    }
    let reason = match peek_request(request) {
        Some(ClientRequest::Command { group }) if !handler.takes_commands_of_clients(&group) => {
            format!("only nodes may change the group {group}; a client may read it")
        }
        Some(_) => return None,
        None => "a client may send only commands and queries".to_owned(),
    };
    tracing::warn!(%from, reason, "client request refused");
    Some(not_for_clients(&reason))
}

async fn answer_body(handler: Arc<dyn Handler>, receiver: BulkReceiver) {
    if receiver.from.is_client() {
        // Only replicas send snapshots. The client sees that the transfer was cancelled.
        return tracing::warn!(from = %receiver.from, "client request refused: only replicas send snapshots");
    }
    let request = receiver.header.clone();
    let receiver = Arc::new(Mutex::new(Some(receiver)));
    let answer = handler.handle_with_body(request, Box::new(Received(receiver.clone()))).await;
    let receiver = receiver.lock().await.take();
    if let Some(receiver) = receiver
        && let Err(error) = receiver.reply(&answer).await
    {
        tracing::debug!(%error, "answer to a request with a body not sent");
    }
}

/// A body that arrives over the connection for bulk transfers. The `BulkReceiver` is also needed to send the answer. So
/// once the body has been read, [`answer_body`] takes the `BulkReceiver` out of this struct.
struct Received(Arc<Mutex<Option<BulkReceiver>>>);

impl Body for Received {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = io::Result<Option<Bytes>>> + Send + '_>> {
        Box::pin(async move {
            let mut receiver = self.0.lock().await;
            let Some(receiver) = receiver.as_mut() else { return Ok(None) };
            let Some(first) = receiver.read_chunk().await.map_err(io::Error::other)? else { return Ok(None) };
            // QUIC returns one packet at a time, and the reader passes each chunk to another thread. So join the
            // packets that have already arrived. If the body ends or fails here, the next call sees that again.
            let mut joined = first.to_vec();
            while joined.len() < JOINED_CHUNK_BYTES
                && let Some(Ok(Some(next))) = receiver.read_chunk().now_or_never()
            {
                joined.extend_from_slice(&next);
            }
            Ok(Some(joined.into()))
        })
    }
}

#[cfg(test)]
mod tests;
