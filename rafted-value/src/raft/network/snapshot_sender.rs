//! Sends a snapshot, and resumes interrupted transfers.
//!
//! ```text
//!         permit         offer                 bytes from offset
//!   wait ------> asking ------> at an offset --------------------> installed
//!    ^             | busy                          | interrupted
//!    '---- pause --+-------------------------------'
//!                  | not readable
//!                  '--> a longer pause, then the transfer is aborted
//! ```
//!
//! Each attempt needs a *permit*. Permits limit how many snapshots the node sends concurrently. The attempt begins with
//! an *offer*, which asks the receiver from which offset to send.
//!
//! There is no timeout for the whole transfer, because a large snapshot may take long. The transfer is aborted if an
//! attempt fails while the receiver has no part of the snapshot yet. It is also aborted if it makes no progress for
//! [`STALL_TIMEOUT`]. In both cases, openraft then starts a new transfer with the newest snapshot.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{RPCError, Unreachable};
use openraft::network::RPCTypes;
use tokio::time::Instant;

use super::{BACKOFF_ASLEEP, Network, RaftClient};
use crate::raft_types::{RpcResult, SnapshotMeta, Vote};
use crate::rpc::{Answer, RequestBody, SnapshotForm, SnapshotId};
use crate::storage::snapshot::{SnapshotBody, SnapshotThrottle};
use crate::transport::Body;

/// The timeout for sending one chunk. After the last chunk, the receiver verifies the whole snapshot, and the sender
/// waits for the result with the same timeout. If the verification takes longer, the sender offers the snapshot again.
/// The receiver then answers that it is busy, or that the snapshot is installed.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of an offer, which is the request that asks the receiver from which offset to send the snapshot.
const OFFER_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time without progress, the transfer is aborted, and openraft decides whether to start a new one.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The usual pause before a retry, for instance when the receiver is busy or a request has timed out.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause after an error that is likely to persist. For example, the receiver has no free space or has stopped, or
/// this node cannot read its own snapshot.
const LONG_PAUSE: Duration = Duration::from_millis(500);
/// How often the sender checks whether a hibernating group (an idle group without heartbeats) has woken.
const ASLEEP_CHECK: Duration = Duration::from_secs(2);
/// The pause after a receiver has answered that its program cannot read the snapshot. It is long, because an operator
/// must first replace that program.
const UNREADABLE_PAUSE: Duration = Duration::from_secs(5);

impl Network {
    /// Sends a snapshot that openraft has not asked for. `vote` is that of the leader.
    pub(crate) async fn send_snapshot(
        &self,
        to: u64,
        node: String,
        vote: Vote,
        snapshot: (SnapshotMeta, SnapshotBody),
    ) -> RpcResult<Vote> {
        let client = RaftClient { network: self.clone(), to, node, warned_unreadable: Default::default() };
        client.send(vote, snapshot.0, snapshot.1).await
    }
}

impl RaftClient {
    /// Sends a snapshot, and returns the receiver's vote.
    pub(super) async fn send(&self, vote: Vote, meta: SnapshotMeta, mut body: SnapshotBody) -> RpcResult<Vote> {
        let (mut id, form) = self.read_own(body.identity().await).await?;
        let mut progress = TransferProgress { offset: 0, at: Instant::now(), is_export: body.needs_export() };
        loop {
            // Hold the permit only during an attempt, so that other transfers can use it during the pauses.
            let permit = self.network.throttle.send_permit().await;
            let outcome = self.attempt(vote, &meta, (id, form), &body, &mut progress).await;
            if let Ok(Attempt::Wanted) = outcome {
                body = self.read_own(body.export().await).await?;
                (id, _) = self.read_own(body.identity().await).await?;
                progress.reached(1);
            }
            drop(permit);
            match outcome {
                Ok(Attempt::Installed(vote)) => return Ok(vote),
                Ok(Attempt::Again | Attempt::Wanted) => {}
                Ok(Attempt::Unreadable(reason)) => {
                    if !self.warned_unreadable.swap(true, Ordering::Relaxed) {
                        let (group, node) = (self.network.sender.group(), &self.node);
                        tracing::warn!(%group, %node, reason, "snapshot rejected: the member's program cannot read it");
                    }
                    tokio::time::sleep(UNREADABLE_PAUSE).await;
                    return Err(Unreachable::from_string(format!("snapshot rejected: {reason}")).into());
                }
                // The receiver has no part of this snapshot yet, so abort this transfer. openraft then starts a new
                // transfer with the newest snapshot.
                Err(error) if progress.offset == 0 => {
                    // The snapshot keeps its files on the disk, even after it is replaced.
                    drop(body);
                    tokio::time::sleep(PAUSE).await;
                    self.until_awake().await;
                    return Err(error);
                }
                Err(error) if progress.at.elapsed() >= STALL_TIMEOUT => return Err(error),
                Err(error) => {
                    tracing::debug!(group = %self.network.sender.group(), node = %self.node, %error, "snapshot transfer interrupted; it will resume");
                    // Wait longer after an error other than a timeout, because its cause is likely to persist.
                    if !matches!(error, RPCError::Timeout(_)) {
                        tokio::time::sleep(LONG_PAUSE - PAUSE).await;
                    }
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// If this node has failed to read its snapshot, reports that, and pauses.
    async fn read_own<T>(&self, read: io::Result<T>) -> RpcResult<T> {
        if let Err(error) = &read {
            let (group, node) = (self.network.sender.group(), &self.node);
            tracing::error!(%group, %node, %error, "snapshot not sent: it cannot be read");
            tokio::time::sleep(LONG_PAUSE).await;
        }
        read.map_err(|error| Unreachable::from_string(format!("the snapshot cannot be read: {error}")).into())
    }

    /// Waits while the group hibernates, but at most for [`BACKOFF_ASLEEP`]. It is safe to retry less often during
    /// hibernation, because an idle group does not need the unreachable member.
    async fn until_awake(&self) {
        let since = Instant::now();
        while self.network.asleep.load(Ordering::Acquire) && since.elapsed() < BACKOFF_ASLEEP {
            tokio::time::sleep(ASLEEP_CHECK).await;
        }
    }

    /// Offers the snapshot, and sends the part that is missing at the receiver.
    async fn attempt(
        &self,
        vote: Vote,
        meta: &SnapshotMeta,
        (id, form): (SnapshotId, SnapshotForm),
        body: &SnapshotBody,
        progress: &mut TransferProgress,
    ) -> RpcResult<Attempt> {
        let offer = RequestBody::SnapshotOffer { vote, meta: meta.clone(), id, form };
        let offset = match self.call(offer, RPCTypes::InstallSnapshot, OFFER_TIMEOUT).await? {
            Answer::SnapshotAt { .. } if body.needs_export() => return Ok(Attempt::Wanted),
            Answer::SnapshotAt { offset } if offset <= id.length => offset,
            other => return classify_answer(other, progress),
        };
        progress.reached(offset);
        let chunks = Paced { chunks: body.chunks(offset), throttle: self.network.throttle.clone() };
        let request = self.request(RequestBody::Snapshot { vote, meta: meta.clone(), id, offset });
        let sent = self.network.transport.call_with_body(&self.node, request, Box::new(chunks), STEP_TIMEOUT).await;
        if progress.is_export {
            // The attempt may have taken minutes. Before an expensive export is abandoned, ask how far it has come.
            progress.reached(offset + 2);
        }
        classify_answer(self.decode_answer(sent, RPCTypes::InstallSnapshot, STEP_TIMEOUT)?, progress)
    }
}

/// How an attempt ended.
enum Attempt {
    /// The receiver has the snapshot.
    Installed(Vote),
    /// The receiver is ready, so the snapshot is worth exporting with all its rows.
    Wanted,
    /// The transfer must be tried again.
    Again,
    /// The receiver's program cannot read the snapshot.
    Unreadable(String),
}

fn classify_answer(answer: Answer, progress: &mut TransferProgress) -> RpcResult<Attempt> {
    match answer {
        Answer::Snapshot { vote } => Ok(Attempt::Installed(vote)),
        Answer::SnapshotUnreadable { reason } => Ok(Attempt::Unreadable(reason)),
        // The receiver is busy with other snapshots, or is verifying this snapshot. It is alive, so restart the timer
        // for `STALL_TIMEOUT`.
        Answer::SnapshotBusy => {
            progress.at = Instant::now();
            Ok(Attempt::Again)
        }
        Answer::SnapshotAt { .. } => Ok(Attempt::Again),
        other => Err(RaftClient::unexpected(&other)),
    }
}

/// How many bytes the receiver has, and when it last showed progress.
struct TransferProgress {
    offset: u64,
    at: Instant,
    is_export: bool,
}

impl TransferProgress {
    fn reached(&mut self, offset: u64) {
        if offset > self.offset {
            (self.offset, self.at) = (offset, Instant::now());
        }
    }
}

/// Delays the chunks, so that all snapshot transfers of the node together stay below the node's rate limit.
struct Paced {
    chunks: Box<dyn Body>,
    throttle: Arc<SnapshotThrottle>,
}

impl Body for Paced {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = io::Result<Option<Bytes>>> + Send + '_>> {
        Box::pin(async move {
            let chunk = self.chunks.next().await?;
            if let Some(chunk) = &chunk {
                let wait = self.throttle.before_sending(chunk.len() as u64);
                if !wait.is_zero() {
                    tokio::time::sleep(wait).await;
                }
            }
            Ok(chunk)
        })
    }
}

#[cfg(test)]
mod tests;
