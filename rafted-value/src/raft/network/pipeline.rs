//! Sends the appends of one stream to a follower, and reports the answers to openraft in the order of the requests.
//!
//! On a short link, one request is in flight at a time, and the entries that arrive meanwhile share the next request.
//! On a long link (`round_trips.rs`), new entries are *pipelined*: they are sent while earlier requests are in flight.
//! The follower sees ordinary requests in both cases.
//!
//! **A conflict counts only for a request that was sent alone.** A [`Transport`](crate::routing::Transport) promises no
//! order, so a pipelined request may have overtaken its predecessor. openraft would conclude that the follower has lost
//! entries that it has acknowledged. So the stream just ends, and openraft begins the next one after the last
//! acknowledged entry.

use std::collections::VecDeque;
use std::future::Future;
use std::time::Duration;

use checked_locks::Subscription;
use futures_util::stream::{self, Fuse, FuturesOrdered};
use futures_util::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};

use super::commit_coalescing::Coalescing;
use crate::raft_types::{LogId, RpcResult, Types};

/// The maximum number of requests in flight. This is twice what `replica/batch_policy.rs` proposes in a round trip.
const MAX_IN_FLIGHT: usize = 16;
/// While this many bytes are in flight, no further request is sent. Heartbeats queue behind these bytes.
const MAX_BYTES_IN_FLIGHT: usize = 256 << 10;
/// The minimum timeout of a pipelined request, which may have to wait for the earlier ones.
const MIN_PIPELINED_TIMEOUT: Duration = super::MIN_APPEND_TIMEOUT.saturating_mul(2);

type Request = AppendEntriesRequest<Types>;
type Response = RpcResult<AppendResult<Types>>;

/// The receiver of a stream's requests.
pub(super) trait Follower: Sync {
    /// Whether the link to the follower is long.
    fn is_far(&self) -> bool;
    /// Sends a request, and waits for its answer for at least `timeout`.
    fn append(&self, request: Request, timeout: Duration) -> impl Future<Output = Response> + Send;
}

/// The properties of a request in flight.
struct Sent {
    last: Option<LogId>,
    bytes: usize,
    is_pipelined: bool,
}

/// The requests of one stream, and the state that decides when the next one is taken.
pub(super) struct Pipeline<S> {
    requests: Fuse<S>,
    coalescing: Coalescing,
    /// The index after the last entry of the leader's log.
    log_end: Subscription<u64>,
    /// The requests in flight, the oldest first.
    sent: VecDeque<Sent>,
}

impl<S: Stream<Item = Request> + Send + Unpin> Pipeline<S> {
    pub(super) fn new(requests: S, coalescing: Coalescing, log_end: Subscription<u64>) -> Self {
        Self { requests: requests.fuse(), coalescing, log_end, sent: VecDeque::new() }
    }

    /// Sends the requests to `follower`. The returned stream ends after the first answer that is not a full success.
    pub(super) fn run(self, follower: &impl Follower, timeout: Duration) -> impl Stream<Item = Response> + Send {
        stream::unfold(Some((self, FuturesOrdered::new())), move |state| async move {
            let (mut this, mut answers) = state?;
            loop {
                let request = if answers.is_empty() {
                    this.coalescing.next(&mut this.requests).await?
                } else {
                    let may_send = this.has_room() && follower.is_far();
                    tokio::select! {
                        biased;
                        response = answers.next() => {
                            let (response, sent) = (response?, this.sent.pop_front()?);
                            return match response {
                                Ok(Err(AppendError::Conflict { .. })) if sent.is_pipelined => None,
                                Ok(Ok(matching)) if matching == sent.last => Some((response, Some((this, answers)))),
                                _ => Some((response, None)),
                            };
                        }
                        Some(request) = this.next_entries(), if may_send => request,
                    }
                };
                let timeout = if answers.is_empty() { timeout } else { timeout.max(MIN_PIPELINED_TIMEOUT) };
                this.record(&request);
                answers.push_back(follower.append(request, timeout));
            }
        })
    }

    fn has_room(&self) -> bool {
        let bytes: usize = self.sent.iter().map(|sent| sent.bytes).sum();
        !self.requests.is_done() && self.sent.len() < MAX_IN_FLIGHT && bytes < MAX_BYTES_IN_FLIGHT
    }

    /// Waits until the log has entries that were not sent yet, and then takes the next request. Cancel-safe.
    async fn next_entries(&mut self) -> Option<Request> {
        let sent_end = self.sent.back()?.last.map_or(0, |last| last.index + 1);
        self.log_end.wait_for(|&end| end > sent_end).await.ok()?;
        self.requests.next().await
    }

    /// Counts a request as in flight.
    fn record(&mut self, request: &Request) {
        let sizes = request.entries.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(data) => data.0.len(),
            _ => 0,
        });
        let is_pipelined = !self.sent.is_empty();
        self.sent.push_back(Sent { last: request.last_log_id(), bytes: sizes.sum(), is_pipelined });
    }
}

#[cfg(test)]
mod tests;
