//! The interface of the network that connects the replicas of a group. This crate has an implementation over QUIC
//! (feature `quic`). For tests or other networks, implement [`Transport`] yourself.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;

/// A boxed future.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The timeouts of requests assume that each link has at least this speed.
const MIN_BYTES_PER_SECOND: usize = 1 << 20;

/// Returns the time to add to the timeout of a request of this size, in whole seconds. Without the extra time, a large
/// request could time out on every attempt. Each retry would then queue another copy of the request behind the copy
/// that is still being sent.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_secs((bytes / MIN_BYTES_PER_SECOND) as u64)
}

/// Carries requests to replicas on other nodes. A request consists of opaque bytes. The receiving node passes the
/// request to [`UntypedReplica::handle`](crate::hosting::UntypedReplica::handle), and sends back the answer.
pub trait Transport: Send + Sync + 'static {
    /// Sends one request to the node with this name, and returns its answer.
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>>;

    /// Sends a request that is followed by a large body. `timeout` applies to each step separately: connecting, sending
    /// each chunk, and waiting for the answer. The transfer as a whole has no timeout.
    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        body: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>>;
}

/// A body that is read in chunks, in order.
pub trait Body: Send + 'static {
    /// Returns the next chunk, or `None` at the end. An error means that the rest of the body is lost.
    fn next(&mut self) -> Pin<Box<dyn Future<Output = io::Result<Option<Bytes>>> + Send + '_>>;
}

/// Answers the requests that reach a node. A handler is either a single replica or a router in front of many replicas.
pub trait Handler: Send + Sync + 'static {
    /// Answers a request.
    fn handle(&self, request: Bytes) -> BoxFuture<Bytes>;
    /// Answers a request that is followed by a body.
    fn handle_with_body(&self, request: Bytes, body: Box<dyn Body>) -> BoxFuture<Bytes>;
    /// Whether clients may send commands to this group. A client is a process outside the cluster. The result affects
    /// only commands. Clients may always send queries. They may never send the internal requests that replicas
    /// exchange.
    fn takes_commands_of_clients(&self, group: &str) -> bool {
        let _ = group;
        true
    }
}

/// Why a request got no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The request was not sent, so the other node has not received it.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request was sent, or may have been, and there is no answer.
    #[error("no answer: {0}")]
    Lost(String),
}
