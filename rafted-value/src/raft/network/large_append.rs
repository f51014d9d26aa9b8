//! Sends a large append request as a *body*: a stream of chunks that has its own connection, like a snapshot.
//!
//! Ordinary requests to a node arrive in order. If a large request were among them, the heartbeats of all groups would
//! wait behind it. On a slow link, the followers would elect a new leader before the request had arrived.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;

use super::RaftClient;
use crate::error::NotHappened;
use crate::rpc::{Answer, Append, RequestBody};
use crate::transport::Body;

/// A request above this size is sent as a body. Only a large command makes a request this large.
pub(super) const MAX_ORDINARY_BYTES: usize = 2 << 20;
/// The size of a chunk. Each chunk has its own timeout, so a slow transfer continues as long as it makes progress.
const CHUNK_BYTES: usize = 256 << 10;

impl RaftClient {
    /// First sends `head`, which is a copy of the request without its entries. Then sends the whole encoded `request`
    /// as the body.
    ///
    /// Returns `None` if the caller must send an ordinary request instead. That is necessary if the other node is busy
    /// with its maximum number of snapshot transfers. The request may then arrive twice, which does no harm.
    pub(super) async fn send_as_body(&self, head: Append, request: Bytes, timeout: Duration) -> Option<Bytes> {
        let (head, body) = (self.request(RequestBody::Append(head)), Box::new(Chunks(request)));
        let answer = self.network.transport.call_with_body(&self.node, head, body, timeout).await.ok()?;
        let is_refused = matches!(Answer::decode(answer.clone()), Ok(Answer::NotHappened(NotHappened::Malformed(_))));
        (!is_refused).then_some(answer)
    }
}

/// The part of a request that has not been sent yet.
struct Chunks(Bytes);

impl Body for Chunks {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = io::Result<Option<Bytes>>> + Send + '_>> {
        let chunk = self.0.split_to(self.0.len().min(CHUNK_BYTES));
        Box::pin(async move { Ok((!chunk.is_empty()).then_some(chunk)) })
    }
}
