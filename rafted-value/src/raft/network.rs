//! Implements openraft's network on top of the [`Transport`] trait. A replica has one client for each other replica of
//! its group.

mod pipeline;
mod commit_coalescing;
pub(crate) mod round_trips;
mod large_append;
mod snapshot_sender;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checked_locks::{AtomicBool, Subscription};
use futures_util::Stream;
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::time::Instant;

use self::commit_coalescing::Coalescing;
use self::pipeline::{Follower, Pipeline};
use self::round_trips::RoundTrips;
use crate::error::NotHappened;
use crate::raft::state_machine::Snapshot;
use crate::raft_types::{RpcResult, Types, Vote, encode_payload};
use crate::rpc::labeler::Labeler;
use crate::rpc::sender_identity::SenderIdentity;
use crate::rpc::{Answer, Append, RequestBody};
use crate::runtime::round_window::RoundWindow;
use crate::status::{Member, ReplicaId};
use crate::storage::snapshot::{SnapshotBody, SnapshotThrottle};
use crate::transport::{Transport, TransportError, transfer_time};

/// The minimum timeout of a request with entries. Such a request needs time, because the receiver syncs the entries to
/// its disk before it answers.
const MIN_APPEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that all [`RaftClient`]s of one replica share. It is also the factory with which openraft creates these
/// clients.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) sender: SenderIdentity,
    pub(crate) labeler: Labeler,
    pub(crate) transport: Arc<dyn Transport>,
    /// Limits the concurrency and the bandwidth of snapshot transfers. All transfers of this node share the limits.
    pub(crate) throttle: Arc<SnapshotThrottle>,
    /// Limits the batches that this node's leaders replicate at the same time.
    pub(crate) window: Arc<RoundWindow>,
    /// Whether the group hibernates, that is, has stopped its heartbeats because it is idle. If so, requests to
    /// unreachable members are retried with a much longer backoff.
    pub(crate) asleep: Arc<AtomicBool>,
    pub(crate) round_trips: Arc<RoundTrips>,
    /// The index after the last entry that was appended to this replica's log.
    pub(crate) log_end: Subscription<u64>,
}

/// The client for one other replica.
pub(crate) struct RaftClient {
    network: Network,
    to: u64,
    node: String,
    /// Set after the first warning that the other replica cannot read its data, so that the warning is logged once.
    warned_unreadable: AtomicBool,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, node: &Member) -> RaftClient {
        let (network, node) = (self.clone(), node.name.clone());
        RaftClient { network, to: target, node, warned_unreadable: AtomicBool::new(false) }
    }
}

impl RaftClient {
    fn request(&self, body: RequestBody) -> bytes::Bytes {
        self.network.sender.request(ReplicaId::new(self.to), body)
    }

    async fn call(&self, body: RequestBody, what: RPCTypes, timeout: Duration) -> RpcResult<Answer> {
        let answer = self.network.labeler.call(&*self.network.transport, &self.node, self.request(body), timeout).await;
        self.decode_answer(answer, what, timeout)
    }

    fn decode_answer(
        &self,
        answer: Result<bytes::Bytes, TransportError>,
        action: RPCTypes,
        timeout: Duration,
    ) -> RpcResult<Answer> {
        match answer {
            Ok(bytes) => match Answer::decode(bytes) {
                // The node does not host the replica. Treat the replica as unreachable, so that the node's answer never
                // counts as a vote or as an answer to an append.
                Ok(Answer::WrongReplica) => {
                    Err(Unreachable::from_string(format!("node {} does not host replica {:016x}", self.node, self.to))
                        .into())
                }
                Ok(Answer::Ended { incarnation }) => {
                    Err(Unreachable::from_string(format!("the group continues as incarnation {incarnation}")).into())
                }
                Ok(Answer::NotHappened(reason)) => {
                    if matches!(reason, NotHappened::Malformed(_))
                        && !self.warned_unreadable.swap(true, Ordering::Relaxed)
                    {
                        let (group, node) = (self.network.sender.group(), &self.node);
                        tracing::warn!(%group, %node, %reason, "a member refuses requests, and counts as unreachable");
                    }
                    Err(Unreachable::from_string(reason).into())
                }
                Ok(answer) => Ok(answer),
                Err(error) => Err(NetworkError::from_string(error).into()),
            },
            Err(TransportError::NotSent(reason)) => Err(Unreachable::from_string(reason).into()),
            Err(TransportError::Lost(_)) => {
                Err(Timeout { action, id: self.network.sender.replica().get(), target: self.to, timeout }.into())
            }
        }
    }

    fn unexpected(answer: &Answer) -> RPCError<Types> {
        NetworkError::from_string(format!("the answer does not match the request: {answer:?}")).into()
    }
}

fn vote_response(answer: Answer) -> RpcResult<VoteResponse<Types>> {
    match answer {
        Answer::Vote { vote, granted, last } => Ok(VoteResponse { vote, vote_granted: granted, last_log_id: last }),
        other => Err(RaftClient::unexpected(&other)),
    }
}

impl Follower for RaftClient {
    fn is_far(&self) -> bool {
        self.network.round_trips.is_long(self.to)
    }

    async fn append(&self, rpc: AppendEntriesRequest<Types>, timeout: Duration) -> RpcResult<AppendResult<Types>> {
        let timeout = if rpc.entries.is_empty() { timeout } else { timeout.max(MIN_APPEND_TIMEOUT) };
        let entries = rpc
            .entries
            .iter()
            .map(|entry| (**entry.log_id.committed_leader_id(), entry.log_id.index, encode_payload(&entry.payload)))
            .collect();
        let append = |entries| Append { vote: rpc.vote, previous: rpc.prev_log_id, commit: rpc.leader_commit, entries };
        let request = self.request(RequestBody::Append(append(entries)));
        let timeout = timeout + transfer_time(request.len());
        let (sent, mut answer) = (Instant::now(), None);
        if request.len() > large_append::MAX_ORDINARY_BYTES {
            // A body has no label, so let the receiver check the types first.
            if self.network.labeler.types.is_some() {
                self.call(RequestBody::VersionAndTime, RPCTypes::AppendEntries, timeout).await?;
            }
            answer = self.send_as_body(append(Vec::new()), request.clone(), timeout).await;
        }
        let answer = match answer {
            Some(answer) => Ok(answer),
            None => self.network.labeler.call(&*self.network.transport, &self.node, request, timeout).await,
        };
        let answer = self.decode_answer(answer, RPCTypes::AppendEntries, timeout)?;
        self.network.round_trips.record(self.to, sent, Instant::now());
        match (answer, rpc.prev_log_id) {
            (Answer::AppendSuccess, _) => Ok(Ok(rpc.last_log_id())),
            (Answer::AppendPartial(last), _) => Ok(Ok(last)),
            (Answer::AppendConflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (Answer::AppendHigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (other, _) => Err(Self::unexpected(&other)),
        }
    }
}

impl RaftNetworkV2<Types> for RaftClient {
    type SnapshotData = SnapshotBody;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        self.append(rpc, option.hard_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let Network { window, log_end, .. } = &self.network;
        let pipeline = Pipeline::new(input, Coalescing::new(window.clone()), log_end.clone());
        let reports: BoxStream<'s, _> = Box::pin(pipeline.run(&*self, option.hard_ttl()));
        Box::pin(std::future::ready(Ok(reports)))
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> RpcResult<VoteResponse<Types>> {
        let transfer =
            rpc.leadership_transfer_from.is_some() || self.network.sender.is_takeover(rpc.vote.leader_id.term);
        let body = RequestBody::Vote { vote: rpc.vote, last: rpc.last_log_id, transfer };
        vote_response(self.call(body, RPCTypes::Vote, option.hard_ttl()).await?)
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> RpcResult<VoteResponse<Types>> {
        let body = RequestBody::PreVote { vote: rpc.vote, last: rpc.last_log_id, transfer: false };
        vote_response(self.call(body, RPCTypes::Vote, option.hard_ttl()).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send(vote, snapshot.meta, snapshot.snapshot) => Ok(SnapshotResponse::new(sent?)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        let body = RequestBody::TransferLeader {
            from: *request.from_leader(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied(),
        };
        match self.call(body, RPCTypes::TransferLeader, option.hard_ttl()).await? {
            Answer::TransferAccepted => Ok(Ok(())),
            Answer::TransferVoteChanged { expected, actual } => {
                Ok(Err(TransferLeaderError::VoteChanged { expected, actual }))
            }
            Answer::TransferLogNotFlushed { expected, actual } => {
                Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual }))
            }
            other => Err(Self::unexpected(&other)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let asleep = self.network.asleep.clone();
        let steps = BACKOFF_STEPS.into_iter().chain(std::iter::repeat(BACKOFF_MAX));
        Some(Backoff::new(steps.map(move |step| if asleep.load(Ordering::Acquire) { BACKOFF_ASLEEP } else { step })))
    }
}

/// The backoff before the first two retries of a request to an unreachable member. In addition, each attempt may spend
/// its whole timeout waiting for a connection.
const BACKOFF_STEPS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(50)];
const BACKOFF_MAX: Duration = Duration::from_millis(100);
/// The backoff in a hibernating group. If the member becomes reachable again, the group is woken, and the leader
/// retries without waiting for the end of this backoff.
const BACKOFF_ASLEEP: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use checked_locks::Published;

    use super::*;
    use crate::raft_types::{EntryData, entry, log_id, vote};
    use crate::rpc::{ClusterTag, Request};
    use crate::transport::{Body, BoxFuture};

    /// A fake member that rejects every request with a *body* (a separate stream of chunks). The struct's field holds
    /// the rejection. The member needs three seconds to receive an ordinary request.
    struct WithoutBodies(Result<Bytes, TransportError>);

    impl Transport for WithoutBodies {
        fn call(&self, _: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
            let RequestBody::Append(append) = Request::decode(request).unwrap().body else { panic!("no entries") };
            assert_eq!(append.entries.len(), 1);
            Box::pin(async move {
                let received = tokio::time::timeout(timeout, tokio::time::sleep(Duration::from_secs(3))).await;
                received.map(|()| Answer::AppendSuccess.encode()).map_err(|_| TransportError::Lost("timeout".into()))
            })
        }

        fn call_with_body(
            &self,
            _: &str,
            _: Bytes,
            _: Box<dyn Body>,
            _: Duration,
        ) -> BoxFuture<Result<Bytes, TransportError>> {
            Box::pin(std::future::ready(self.0.clone()))
        }
    }

    async fn client_over(transport: Arc<dyn Transport>) -> RaftClient {
        let sender = SenderIdentity::new(ClusterTag::default(), "g", ReplicaId::new(1).unwrap(), 0);
        let throttle = SnapshotThrottle::new(Arc::new(crate::clock::TokioClock::default()));
        let ((labeler, window, asleep, round_trips), log_end) = (Default::default(), Published::new(0).subscribe());
        let mut network = Network { sender, labeler, transport, throttle, window, asleep, round_trips, log_end };
        network.new_client(2, &Member::default()).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_entry_reaches_a_slow_member_that_refuses_it_as_a_body() {
        let of_older_program = Answer::NotHappened(NotHappened::Malformed("no body allowed".into())).encode();
        for refusal in [Ok(of_older_program), Err(TransportError::Lost("too many transfers".into()))] {
            let mut client = client_over(Arc::new(WithoutBodies(refusal))).await;
            let entries = vec![entry(2, 9, openraft::EntryPayload::Normal(EntryData(vec![7; 4 << 20].into())))];
            let request =
                AppendEntriesRequest { vote: vote(2, 1, true), prev_log_id: None, leader_commit: None, entries };
            let answer = client.append_entries(request, RPCOption::new(Duration::from_millis(50))).await;
            assert!(matches!(answer, Ok(Ok(Some(last))) if last == log_id(2, 9)), "{answer:?}");
        }
    }
}
