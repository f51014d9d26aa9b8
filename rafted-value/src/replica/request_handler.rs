//! Answers the requests that other nodes and clients send to a replica.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest};

use super::{MAX_APPLY_DELAY, SERVE_TIMEOUT, UntypedReplica};
use crate::codec::Malformed;
use crate::error::{NotHappened, UnknownOutcome};
use crate::raft_types::{Types, decode_payload, entry};
use crate::replica::bounded_staleness;
use crate::replica::log_compatibility;
use crate::replica::proposal::ProposeError;
use crate::replica::read_index::ReadError;
use crate::rpc::{Answer, Append, Envelope, Label, Request, RequestBody};
use crate::stats;
use crate::status::{Member, ReplicaId};
use crate::storage::wal::Purpose;
use crate::transport::{Body, BoxFuture};

/// The maximum size of a request that is sent as a *body*, that is, as a stream of chunks. It equals the limit for an
/// ordinary request.
const MAX_REQUEST_BYTES: usize = 8 << 20;

impl UntypedReplica {
    /// Whether a request is for this replica. It must name this replica's group. If it also names a replica, that must
    /// be this one.
    fn is_for_me(&self, envelope: &Envelope) -> bool {
        let spec = &self.inner.spec;
        envelope.group == spec.group
            && envelope.cluster == spec.cluster
            && envelope.incarnation == self.inner.sender.incarnation()
            && envelope.to.is_none_or(|to| to == spec.replica)
    }

    /// Answers a request from another node or from a client.
    pub fn handle(&self, request: Bytes, timeout: Duration) -> BoxFuture<Bytes> {
        let this = self.clone();
        let request = Request::decode_labeled(request);
        let fingerprint = request.as_ref().ok().and_then(|(_, label)| label.as_ref()).map(|label| label.fingerprint);
        let (is_labeled, has_types) = (fingerprint.is_some(), fingerprint.is_none_or(|sent| self.has_types(sent)));
        match request {
            // Handle a client's command without `answer`, whose future is much larger.
            Ok((Request { envelope, body: RequestBody::Command(command) }, _))
                if has_types && envelope.to.is_none() && self.is_for_me(&envelope) =>
            {
                Box::pin(async move { this.answer_command(command, timeout).await.encode_for(is_labeled) })
            }
            request => Box::pin(async move { this.answer(request, timeout).await.encode_for(is_labeled) }),
        }
    }

    async fn answer(&self, request: Result<(Request, Option<Label>), Malformed>, timeout: Duration) -> Answer {
        let (mut request, label) = match request {
            Ok(request) => request,
            Err(error) => return Answer::NotHappened(NotHappened::Malformed(error.to_string())),
        };
        if let Some(ended) = self.check_incarnation(&mut request).await {
            return ended;
        }
        if !self.is_for_me(&request.envelope) || self.must_refuse(&request.body) {
            return Answer::WrongReplica;
        }
        if let Some(refusal) = label.as_ref().and_then(|label| self.check_label(label, &mut request)) {
            return refusal;
        }
        let exact = request.envelope.to.is_some();
        if exact && let Some(answer) = self.wake_for_request(&request.body) {
            return answer;
        }
        match request.body {
            body @ (RequestBody::Command(_)
            | RequestBody::Query(_)
            | RequestBody::QueryChanged { .. }
            | RequestBody::QueryAny(_)
            | RequestBody::QueryWithStaleness { .. }) => match self.older_queries(label.as_ref()) {
                Some(older) => Box::pin(self.answer_older(older, body, timeout)).await,
                None => self.answer_client(body, timeout).await,
            },
            // Box this future, which is ten times as large as the future of a query. Otherwise it would enlarge every
            // future of `answer`, and thousands of those may exist for waiting queries.
            body => Box::pin(self.answer_node(request.envelope, body, timeout)).await,
        }
    }

    pub(crate) async fn answer_command(&self, command: Bytes, timeout: Duration) -> Answer {
        from_proposal(self.run_command(command, timeout).await)
    }

    /// Answers a command or a query.
    pub(crate) async fn answer_client(&self, body: RequestBody, timeout: Duration) -> Answer {
        match body {
            RequestBody::Command(command) => from_proposal(self.propose(command, timeout).await),
            RequestBody::Query(query) => from_read(self.read(query, timeout).await),
            RequestBody::QueryChanged { known, wait, query } => {
                from_read(self.read_changed(query, known, wait, timeout).await)
            }
            RequestBody::Export { id, step } => self.answer_export(id, step, timeout).await,
            RequestBody::QueryAny(query) => self.read_any(query).await.into(),
            RequestBody::QueryWithStaleness { max, query } => {
                self.read_with_staleness(query, max, timeout).await.into()
            }
            _ => Answer::WrongReplica,
        }
    }

    /// Answers a request from another node.
    async fn answer_node(&self, envelope: Envelope, body: RequestBody, timeout: Duration) -> Answer {
        let exact = envelope.to.is_some();
        match body {
            RequestBody::Append(append) if exact => self.append(append).await,
            RequestBody::Vote { vote, last, transfer } if exact => {
                self.vote(VoteRequest::new(vote, last), transfer).await
            }
            RequestBody::PreVote { vote, last, .. } if exact => self.pre_vote(VoteRequest::new(vote, last)).await,
            RequestBody::TransferLeader { from, to, last } if exact => {
                self.take_over(TransferLeaderRequest::new(from, to, last)).await
            }
            RequestBody::VersionAndTime if exact => self.version_and_time(),
            RequestBody::ReadIndex if exact => self.answer_read_index(timeout).await,
            RequestBody::HasApplied { entries } if exact => self.has_applied(entries).await,
            RequestBody::TakesResults if exact && self.inner.shared.factory().runs_on_leader() => Answer::Done,
            RequestBody::TakesResults if exact => Answer::NotYet,
            RequestBody::Digest { index } if exact => self.inner.comparer.answer(index).await,
            RequestBody::Compare if exact => match self.inner.comparer.finds_difference().await {
                Some(true) => Answer::Failed("the replicas differ".to_owned()),
                Some(false) => Answer::Done,
                None => Answer::NotYet,
            },
            RequestBody::SendSnapshot if exact => self.send_snapshot(envelope.from).await,
            RequestBody::Hello { founder } => self.hello(envelope.from.filter(|_| founder)).await,
            RequestBody::Change { change, within } if self.inner.spec.is_alone => {
                self.change(change, within.min(timeout)).await.into()
            }
            RequestBody::Export { id, step } => self.answer_export(id, step, timeout).await,
            RequestBody::IsMember { replica } => self.answer_is_member(replica).await,
            RequestBody::Restarted { node, start, after, asker } if self.inner.spec.is_alone => match envelope.from {
                Some(from) => self.answer_restarted(from, node, start, after, asker).await,
                None => Answer::WrongReplica,
            },
            RequestBody::Introduce(leader) if self.inner.spec.is_alone && exact => self.add_introduced(leader),
            RequestBody::SnapshotOffer { vote, meta, id, form } if exact => {
                self.inner.installer.offered(vote, &meta, id, form).await
            }
            _ => Answer::WrongReplica,
        }
    }

    /// Answers a member's request for the read index. The same round proves how recent this replica's value is.
    async fn answer_read_index(&self, timeout: Duration) -> Answer {
        let (queries, asked_at) = (&self.inner.queries, self.inner.shared.monotonic());
        match bounded_staleness::index_of(&queries.reads, timeout).await {
            Ok(entries) => {
                let applied = *self.applied().borrow();
                queries.freshness.keep_spare(asked_at, entries, applied);
                Answer::ReadIndex { entries }
            }
            Err(error) => from_read(Err(error)),
        }
    }

    async fn has_applied(&self, entries: u64) -> Answer {
        let mut applied = self.applied();
        let waiting = async { applied.wait_for(|&count| count >= entries).await.is_ok() };
        if tokio::time::timeout(MAX_APPLY_DELAY, waiting).await == Ok(true) { Answer::Done } else { Answer::NotYet }
    }

    fn version_and_time(&self) -> Answer {
        let shared = &self.inner.shared;
        Answer::VersionAndTime { newest: shared.writable_version(), wall: shared.wall() }
    }

    async fn hello(&self, founder: Option<ReplicaId>) -> Answer {
        let inner = &self.inner;
        let mut initialized = self.status().members.position.is_some();
        if let Some(founder) = founder.filter(|_| inner.spec.is_alone && !initialized) {
            match inner.store.promise_founder(&inner.spec.group, founder).await {
                // `founder` is about to create the group. It asks this node to promise not to let any other replica
                // create it. If the node has already given that promise to another replica, the group may exist, so
                // report it as initialized.
                Ok(promised) => initialized = !promised,
                Err(error) => return self.stopped(&error),
            }
        }
        Answer::Hello {
            replica: inner.spec.replica.get(),
            node: inner.store.node_id(),
            incarnation: inner.sender.incarnation(),
            initialized,
        }
    }

    async fn append(&self, append: Append) -> Answer {
        // If the disk is full, refuse entries but accept heartbeats. The leader resends the entries until there is free
        // space.
        let bytes = append.entries.iter().map(|(_, _, payload)| payload.len()).sum();
        if !append.entries.is_empty() && !self.inner.store.wal().has_room(Purpose::Replication, bytes) {
            return Answer::NotHappened(NotHappened::DiskFull { group: self.inner.spec.group.clone() });
        }
        let (factory, threads) = (self.inner.shared.factory(), self.inner.store.threads());
        match log_compatibility::entries(factory, threads, &append.entries).await {
            Ok(Ok(())) => {}
            // The leader treats this replica as unreachable, and resends the entry later. By then, this node may run a
            // program that can read it.
            Ok(Err(unreadable)) => {
                self.warn_unreadable(&unreadable);
                return self.stopped(&unreadable);
            }
            Err(error) => return self.stopped(&error),
        }
        let mut entries = Vec::with_capacity(append.entries.len());
        for (term, index, payload) in append.entries {
            match decode_payload(payload) {
                Ok(payload) => entries.push(entry(term, index, payload)),
                Err(error) => {
                    return Answer::NotHappened(NotHappened::Malformed(error.to_string()));
                }
            }
        }
        let request = AppendEntriesRequest {
            vote: append.vote,
            prev_log_id: append.previous,
            entries,
            leader_commit: append.commit.filter(|_| !self.is_being_replaced()),
        };
        match self.inner.raft.append_entries(request).await {
            Ok(Ok(_)) => {
                self.note_leader_message();
                self.set_leader_gone(false);
                self.inner.queries.freshness.renew_spare(self.inner.shared.monotonic());
                Answer::AppendSuccess
            }
            Ok(Err(AppendError::Conflict { .. })) => Answer::AppendConflict,
            Ok(Err(AppendError::HigherVote(vote))) => Answer::AppendHigherVote(vote),
            Err(error) => self.stopped(&error),
        }
    }

    fn warn_unreadable(&self, unreadable: &log_compatibility::UnreadableEntry) {
        stats::count(stats::UNREADABLE_ENTRIES, self.inner.shared.factory().type_name());
        if !self.inner.warned_unreadable.swap(true, Ordering::Relaxed) {
            let (group, message) = (&self.inner.spec.group, format!("this node falls behind, because {unreadable}"));
            self.inner.shared.guards.state.lock().findings.insert("program_too_old", message);
            tracing::error!(%group, %unreadable, "entries rejected: run the newer program on this node");
        }
    }

    async fn take_over(&self, request: TransferLeaderRequest<Types>) -> Answer {
        match self.inner.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => Answer::TransferAccepted,
            Ok(Err(TransferLeaderError::VoteChanged { expected, actual })) => {
                Answer::TransferVoteChanged { expected, actual }
            }
            Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual })) => {
                Answer::TransferLogNotFlushed { expected, actual }
            }
            Err(error) => self.stopped(&error),
        }
    }

    pub(super) async fn answer_with_body(&self, request: Bytes, body: Box<dyn Body>) -> Answer {
        let request = match Request::decode(request) {
            Ok(request) => request,
            Err(error) => return Answer::NotHappened(NotHappened::Malformed(error.to_string())),
        };
        if !self.is_for_me(&request.envelope) || request.envelope.to.is_none() || self.must_refuse(&request.body) {
            return Answer::WrongReplica;
        }
        if let Some(answer) = self.wake_for_request(&request.body) {
            return answer;
        }
        let malformed = |reason: String| Answer::NotHappened(NotHappened::Malformed(reason));
        match request.body {
            RequestBody::Snapshot { vote, meta, id, offset } => {
                self.inner.installer.receive(vote, meta, id, offset, body).await
            }
            // The body is the whole request, with its entries; see `raft/network/large_append.rs`.
            RequestBody::Append(_) => match read_request(body).await {
                Ok(request) => self.answer(Request::decode_labeled(request), SERVE_TIMEOUT).await,
                Err(error) => malformed(error.to_string()),
            },
            _ => malformed("this kind of request must not have a body".into()),
        }
    }

    pub(super) fn stopped(&self, error: &dyn std::fmt::Display) -> Answer {
        Answer::NotHappened(NotHappened::stopped(&self.inner.spec.group, error))
    }
}

/// Reads a request that was sent as a body.
async fn read_request(mut body: Box<dyn Body>) -> io::Result<Bytes> {
    let mut request = Vec::new();
    while let Some(chunk) = tokio::time::timeout(crate::storage::snapshot::CHUNK_TIMEOUT, body.next()).await?? {
        if request.len() + chunk.len() > MAX_REQUEST_BYTES {
            return Err(io::Error::other(format!("the request has more than {MAX_REQUEST_BYTES} bytes")));
        }
        request.extend_from_slice(&chunk);
    }
    Ok(request.into())
}

fn from_proposal(proposed: Result<Bytes, ProposeError>) -> Answer {
    match proposed {
        Ok(reply) => Answer::Reply(reply),
        Err(ProposeError::NotLeader { leader }) => not_leader(leader),
        Err(ProposeError::Command(error)) => Err(error).into(),
    }
}

fn from_read(read: Result<Bytes, ReadError>) -> Answer {
    match read {
        Ok(answer) => Answer::Reply(answer),
        Err(ReadError::NotLeader { leader }) => not_leader(leader),
        Err(ReadError::NoAnswer { waited }) => Answer::Unknown(UnknownOutcome::Timeout(waited)),
        Err(ReadError::Query(error)) => Err(error).into(),
    }
}

pub(super) fn not_leader(leader: Option<(ReplicaId, Member)>) -> Answer {
    Answer::NotLeader { leader: leader.map(|(id, member)| (id.get(), member)) }
}
