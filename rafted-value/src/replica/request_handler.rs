//! Answers the requests that other nodes and clients send to a replica.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest};

use super::sender_types::{check_label, has_types, older_queries};
use super::{MAX_APPLY_DELAY, SERVE_TIMEOUT, UntypedReplica, answer_fingerprint, replacement};
use crate::codec::Malformed;
use crate::config::MAX_ANSWER_BYTES;
use crate::error::{NotHappened, UnknownOutcome};
use crate::raft::state_machine::Shared;
use crate::raft_types::{Types, decode_payload, entry};
use crate::replica::bounded_staleness;
use crate::replica::log_compatibility;
use crate::replica::proposal::ProposeError;
use crate::replica::read_index::ReadError;
use crate::rpc::{Answer, Append, Envelope, Label, Request, RequestBody};
use crate::runtime::threads::Threads;
use crate::stats;
use crate::status::ReplicaId;
use crate::storage::wal::Purpose;
use crate::transport::{Body, BoxFuture};
use crate::value::conversions::Converter;

/// The maximum size of a request that is sent as a *body*, that is, as a stream of chunks. It equals the limit for an
/// ordinary request.
const MAX_REQUEST_BYTES: usize = 8 << 20;

impl UntypedReplica {
    /// Answers a request from another node or from a client.
    pub fn handle(&self, request: Bytes, timeout: Duration) -> BoxFuture<Bytes> {
        let this = self.clone();
        let request = Request::decode_labeled(request);
        let fingerprint = request.as_ref().ok().and_then(|(_, label)| label.as_ref()).map(|label| label.fingerprint);
        let (is_labeled, is_checked) =
            (fingerprint.is_some(), fingerprint.is_none_or(|sent| has_types(&self.inner.shared, sent)));
        match request {
            // Handle a client's command without `answer`, whose future is much larger.
            Ok((Request { envelope, body: RequestBody::Command(command) }, _))
                if is_checked && envelope.to.is_none() && is_for_me(self, &envelope) =>
            {
                Box::pin(async move { answer_command(&this, command, timeout).await.encode_for(is_labeled) })
            }
            request => Box::pin(async move { answer(&this, request, timeout).await.encode_for(is_labeled) }),
        }
    }

    /// Answers a request that is followed by a body: a snapshot, or a large log entry.
    pub fn handle_with_body(&self, request: Bytes, body: Box<dyn Body>) -> BoxFuture<Bytes> {
        let this = self.clone();
        Box::pin(async move { answer_with_body(&this, request, body).await.encode() })
    }
}

pub(crate) async fn answer_command(replica: &UntypedReplica, command: Bytes, timeout: Duration) -> Answer {
    from_proposal(replica.inner.commands.run(command, timeout).await)
}

/// Whether a request is for this replica. It must name this replica's group. If it also names a replica, that must
/// be this one.
fn is_for_me(replica: &UntypedReplica, envelope: &Envelope) -> bool {
    let spec = &replica.inner.spec;
    envelope.group == spec.group
        && envelope.cluster == spec.cluster
        && envelope.incarnation == replica.sender().incarnation()
        && envelope.to.is_none_or(|to| to == spec.replica)
}

async fn answer(
    replica: &UntypedReplica,
    request: Result<(Request, Option<Label>), Malformed>,
    timeout: Duration,
) -> Answer {
    let (mut request, label) = match request {
        Ok(request) => request,
        Err(error) => return Answer::malformed(error.to_string()),
    };
    if let Some(ended) = replica.inner.standalone.check_incarnation(replica.spec(), &mut request).await {
        return ended;
    }
    if !is_for_me(replica, &request.envelope) || replica.inner.participation.must_refuse(&request.body) {
        return Answer::WrongReplica;
    }
    if let Some(refusal) =
        label.as_ref().and_then(|label| check_label(&replica.inner.shared, &replica.inner.raft, label, &mut request))
    {
        return refusal;
    }
    let exact = request.envelope.to.is_some();
    if exact && let Some(answer) = replica.inner.sleeper.wake_for_request(&request.body, replica.longest_election()) {
        return answer;
    }
    match request.body {
        body @ (RequestBody::Command(_)
        | RequestBody::Query(_)
        | RequestBody::QueryChanged { .. }
        | RequestBody::QueryAny(_)
        | RequestBody::QueryWithStaleness { .. }) => match older_queries(&replica.inner.shared, label.as_ref()) {
            Some(older) => Box::pin(answer_older(replica, older, body, timeout)).await,
            None => answer_client(replica, body, timeout).await,
        },
        // Box this future, which is ten times as large as the future of a query. Otherwise it would enlarge every
        // future of `answer`, and thousands of those may exist for waiting queries.
        body => Box::pin(answer_node(replica, request.envelope, body, timeout)).await,
    }
}

/// Answers a command or a query.
pub(crate) async fn answer_client(replica: &UntypedReplica, body: RequestBody, timeout: Duration) -> Answer {
    match body {
        RequestBody::Command(command) => from_proposal(replica.propose(command, timeout).await),
        RequestBody::Query(query) => from_read(replica.read(query, timeout).await),
        RequestBody::QueryChanged { known, wait, query } => {
            from_read(replica.read_changed(query, known, wait, timeout).await)
        }
        RequestBody::Export { id, step } => replica.inner.exports.answer(id, step, timeout).await,
        RequestBody::QueryAny(query) => replica.read_any(query).await.into(),
        RequestBody::QueryWithStaleness { max, query } => replica.read_with_staleness(query, max, timeout).await.into(),
        _ => Answer::WrongReplica,
    }
}

/// Answers a request from another node.
async fn answer_node(replica: &UntypedReplica, envelope: Envelope, body: RequestBody, timeout: Duration) -> Answer {
    let exact = envelope.to.is_some();
    match body {
        RequestBody::Append(entries) if exact => append(replica, entries).await,
        RequestBody::Vote { vote, last, transfer } if exact => {
            replica.inner.sleeper.vote(VoteRequest::new(vote, last), transfer).await
        }
        RequestBody::PreVote { vote, last, .. } if exact => {
            replica.inner.sleeper.pre_vote(VoteRequest::new(vote, last)).await
        }
        RequestBody::TransferLeader { from, to, last } if exact => {
            take_over(replica, TransferLeaderRequest::new(from, to, last)).await
        }
        RequestBody::VersionAndTime if exact => version_and_time(&replica.inner.shared),
        RequestBody::ReadIndex if exact => answer_read_index(replica, timeout).await,
        RequestBody::HasApplied { entries } if exact => has_applied(&replica.inner.shared, entries).await,
        RequestBody::TakesResults if exact && replica.inner.shared.factory().runs_on_leader() => Answer::Done,
        RequestBody::TakesResults if exact => Answer::NotYet,
        RequestBody::Digest { index } if exact => replica.inner.comparer.answer(index).await,
        RequestBody::Compare if exact => match replica.inner.comparer.finds_difference().await {
            Some(true) => Answer::Failed("the replicas differ".to_owned()),
            Some(false) => Answer::Done,
            None => Answer::NotYet,
        },
        RequestBody::SendSnapshot if exact => replacement::send_snapshot(replica, envelope.from).await,
        RequestBody::Hello { founder } => hello(replica, envelope.from.filter(|_| founder)).await,
        RequestBody::Change { change, within } if replica.inner.spec.is_alone => {
            replica.change(change, within.min(timeout)).await.into()
        }
        RequestBody::Export { id, step } => replica.inner.exports.answer(id, step, timeout).await,
        RequestBody::IsMember { replica: id } => replica.answer_is_member(id).await,
        RequestBody::Restarted { node, start, after, asker } if replica.inner.spec.is_alone => match envelope.from {
            Some(from) => replica.answer_restarted(from, node, start, after, asker).await,
            None => Answer::WrongReplica,
        },
        RequestBody::Introduce(leader) if replica.inner.spec.is_alone && exact => {
            replica.inner.participation.add_introduced(leader)
        }
        RequestBody::SnapshotOffer { vote, meta, id, form } if exact => {
            replica.inner.installer.offered(vote, &meta, id, form).await
        }
        _ => Answer::WrongReplica,
    }
}

/// Answers a member's request for the read index. The same round proves how recent this replica's value is.
async fn answer_read_index(replica: &UntypedReplica, timeout: Duration) -> Answer {
    let (queries, asked_at) = (&replica.inner.queries, replica.inner.shared.monotonic());
    match bounded_staleness::index_of(&queries.reads, timeout).await {
        Ok(entries) => {
            let applied = replica.applied().get();
            queries.freshness.keep_spare(asked_at, entries, applied);
            Answer::ReadIndex { entries }
        }
        Err(error) => from_read(Err(error)),
    }
}

async fn has_applied(shared: &Shared, entries: u64) -> Answer {
    let mut applied = shared.applied_count();
    let waiting = async { applied.wait_for(|&count| count >= entries).await.is_ok() };
    if tokio::time::timeout(MAX_APPLY_DELAY, waiting).await == Ok(true) { Answer::Done } else { Answer::NotYet }
}

fn version_and_time(shared: &Shared) -> Answer {
    Answer::VersionAndTime { newest: shared.writable_version(), wall: shared.wall() }
}

async fn hello(replica: &UntypedReplica, founder: Option<ReplicaId>) -> Answer {
    let inner = &replica.inner;
    let mut initialized = replica.status().members.position.is_some();
    if let Some(founder) = founder.filter(|_| inner.spec.is_alone && !initialized) {
        match inner.store.promise_founder(&inner.spec.group, founder).await {
            // `founder` is about to create the group. It asks this node to promise not to let any other replica
            // create it. If the node has already given that promise to another replica, the group may exist, so
            // report it as initialized.
            Ok(promised) => initialized = !promised,
            Err(error) => return Answer::stopped(&replica.inner.spec.group, error),
        }
    }
    Answer::Hello {
        replica: inner.spec.replica.get(),
        node: inner.store.node_id(),
        incarnation: replica.sender().incarnation(),
        initialized,
    }
}

async fn append(replica: &UntypedReplica, append: Append) -> Answer {
    // If the disk is full, refuse entries but accept heartbeats. The leader resends the entries until there is free
    // space.
    let bytes = append.entries.iter().map(|(_, _, payload)| payload.len()).sum();
    if !append.entries.is_empty() && !replica.inner.store.wal().has_room(Purpose::Replication, bytes) {
        return Answer::NotHappened(NotHappened::DiskFull { group: replica.inner.spec.group.clone() });
    }
    let (factory, threads) = (replica.inner.shared.factory(), replica.inner.store.threads());
    match log_compatibility::entries(factory, threads, &append.entries).await {
        Ok(Ok(())) => {}
        // The leader treats this replica as unreachable, and resends the entry later. By then, this node may run a
        // program that can read it.
        Ok(Err(unreadable)) => {
            warn_unreadable(replica, &unreadable);
            return Answer::stopped(&replica.inner.spec.group, unreadable);
        }
        Err(error) => return Answer::stopped(&replica.inner.spec.group, error),
    }
    let mut entries = Vec::with_capacity(append.entries.len());
    for (term, index, payload) in append.entries {
        match decode_payload(payload) {
            Ok(payload) => entries.push(entry(term, index, payload)),
            Err(error) => return Answer::malformed(error.to_string()),
        }
    }
    let request = AppendEntriesRequest {
        vote: append.vote,
        prev_log_id: append.previous,
        entries,
        leader_commit: append.commit.filter(|_| replica.inner.replacing.available_permits() > 0),
    };
    match replica.inner.raft.append_entries(request).await {
        Ok(Ok(_)) => {
            replica.inner.standalone.note_leader_message();
            replica.inner.sleeper.set_leader_gone(false);
            replica.inner.queries.freshness.renew_spare(replica.inner.shared.monotonic());
            Answer::AppendSuccess
        }
        Ok(Err(AppendError::Conflict { .. })) => Answer::AppendConflict,
        Ok(Err(AppendError::HigherVote(vote))) => Answer::AppendHigherVote(vote),
        Err(error) => Answer::stopped(&replica.inner.spec.group, error),
    }
}

fn warn_unreadable(replica: &UntypedReplica, unreadable: &log_compatibility::UnreadableEntry) {
    stats::count(stats::UNREADABLE_ENTRIES, replica.inner.shared.factory().type_name());
    if !replica.inner.warned_unreadable.swap(true, Ordering::Relaxed) {
        let (group, message) = (&replica.inner.spec.group, format!("this node falls behind, because {unreadable}"));
        replica.inner.shared.guards.state.lock().findings.insert("program_too_old", message);
        tracing::error!(%group, %unreadable, "entries rejected: run the newer program on this node");
    }
}

async fn take_over(replica: &UntypedReplica, request: TransferLeaderRequest<Types>) -> Answer {
    match replica.inner.raft.handle_transfer_leader(request).await {
        Ok(Ok(())) => Answer::TransferAccepted,
        Ok(Err(TransferLeaderError::VoteChanged { expected, actual })) => {
            Answer::TransferVoteChanged { expected, actual }
        }
        Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual })) => {
            Answer::TransferLogNotFlushed { expected, actual }
        }
        Err(error) => Answer::stopped(&replica.inner.spec.group, error),
    }
}

async fn answer_with_body(replica: &UntypedReplica, request: Bytes, body: Box<dyn Body>) -> Answer {
    let request = match Request::decode(request) {
        Ok(request) => request,
        Err(error) => return Answer::malformed(error.to_string()),
    };
    if !is_for_me(replica, &request.envelope)
        || request.envelope.to.is_none()
        || replica.inner.participation.must_refuse(&request.body)
    {
        return Answer::WrongReplica;
    }
    if let Some(answer) = replica.inner.sleeper.wake_for_request(&request.body, replica.longest_election()) {
        return answer;
    }
    match request.body {
        RequestBody::Snapshot { vote, meta, id, offset } => {
            replica.inner.installer.receive(vote, meta, id, offset, body).await
        }
        // The body is the whole request, with its entries; see `raft/network/large_append.rs`.
        RequestBody::Append(_) => match read_request(body).await {
            Ok(request) => answer(replica, Request::decode_labeled(request), SERVE_TIMEOUT).await,
            Err(error) => Answer::malformed(error.to_string()),
        },
        _ => Answer::malformed("this kind of request must not have a body".into()),
    }
}

/// Answers a client whose queries and answers have an older version.
async fn answer_older(
    replica: &UntypedReplica,
    (version, converter): (u32, Converter),
    mut body: RequestBody,
    timeout: Duration,
) -> Answer {
    let own = converter.newest;
    let Some(query) = body.query_mut() else { return answer_client(replica, body, timeout).await };
    let older = query.clone();
    match convert(replica.inner.store.threads(), move || (converter.query)(version, own, &older)).await {
        Ok(converted) => *query = converted,
        // A client sends an empty query to find the leader.
        Err(_) if query.is_empty() => {}
        Err(error) => return Answer::malformed(format!("the query of version {version} cannot be read: {error}")),
    }
    // The caller knows the fingerprint of a converted answer. Without a translation, it would never wait.
    if let RequestBody::QueryChanged { known, query, .. } = &mut body
        && let Ok(answer) = replica.read_any(query.clone()).await
    {
        let present = answer_fingerprint(&answer);
        let older = convert(replica.inner.store.threads(), move || (converter.answer)(own, version, &answer)).await;
        *known = if older.is_ok_and(|older| answer_fingerprint(&older) == *known) { present } else { !present };
    }
    let answer = match answer_client(replica, body, timeout).await {
        Answer::Reply(answer) => answer,
        other => return other,
    };
    match convert(replica.inner.store.threads(), move || (converter.answer)(own, version, &answer)).await {
        Ok(answer) if answer.len() > MAX_ANSWER_BYTES => {
            Answer::NotHappened(NotHappened::TooLarge { bytes: answer.len(), max_bytes: MAX_ANSWER_BYTES })
        }
        Ok(answer) => Answer::Reply(answer),
        Err(error) => Answer::malformed(format!("the caller has version {version}, but {error}; upgrade it")),
    }
}

/// Runs the user's conversions, which must not block a network thread.
async fn convert(
    threads: &Threads,
    work: impl FnOnce() -> Result<Bytes, String> + Send + 'static,
) -> Result<Bytes, String> {
    threads.run(work).await.map_err(|error| error.to_string())?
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
        Err(ProposeError::NotLeader { leader }) => Answer::not_leader(leader),
        Err(ProposeError::Command(error)) => Err(error).into(),
    }
}

fn from_read(read: Result<Bytes, ReadError>) -> Answer {
    match read {
        Ok(answer) => Answer::Reply(answer),
        Err(ReadError::NotLeader { leader }) => Answer::not_leader(leader),
        Err(ReadError::NoAnswer { waited }) => Answer::Unknown(UnknownOutcome::Timeout(waited)),
        Err(ReadError::Query(error)) => Err(error).into(),
    }
}
