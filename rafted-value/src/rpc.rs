//! The requests and answers between the replicas of a group, and their encoding.
//!
//! ```text
//! request:  format u8 | cluster u128 | generation u64 | incarnation u64 | from u64 | to u64 | group str | kind u8 | body
//! answer:   format u8 | kind u8 | body
//! ```
//!
//! `to` is the id of a replica, or 0 for any replica of the group on the receiving node. Clients use 0. A node that
//! does not have the replica answers `WrongReplica`.
//!
//! The byte 40 and a [`Label`] may precede `kind` (`labeler.rs`).

pub(crate) mod labeler;
pub(crate) mod sender_identity;
pub(crate) mod export;
pub(crate) mod many;
mod membership;
mod outcome;
mod rejoin;
mod snapshot;

use bytes::Bytes;

pub(crate) use self::rejoin::DirectoryReport;
pub(crate) use self::snapshot::{SnapshotForm, SnapshotId};
use crate::codec::{Coded, Malformed, Reader, Writer, coded};
use crate::error::{CommandError, MembershipError, NotHappened, QueryError, UnknownOutcome};
use crate::membership::boot_history::Start;
use crate::membership::plan::Change;
use crate::raft_types::{LogId, SnapshotMeta, Vote};
use crate::status::{Member, ReplicaId};
use crate::value::LogTime;

const FORMAT: u8 = crate::formats::RPC;

/// The `kind` bytes of the requests that clients may send.
const COMMAND: u8 = 6;
const QUERY: u8 = 7;
const QUERY_ANY: u8 = 8;
const QUERY_WITH_STALENESS: u8 = 20;
const QUERY_CHANGED: u8 = 23;
const EXPORT: u8 = 50;
const QUERY_MANY: u8 = 51;
/// Stands in the place of a request's `kind` if a label follows.
const LABELED: u8 = 40;

/// The `kind` bytes of the answers that may concern a label.
const NOT_HAPPENED: u8 = 15;
const TYPES_WANTED: u8 = 40;
const OLDER_TYPES: u8 = 41;
const REFUSED: u8 = 42;

/// Names the types of a request's sender.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Label {
    pub(crate) fingerprint: u64,
    /// The version of the request's query, and of the expected answer.
    pub(crate) version: u32,
    /// The oldest version to which the sender would convert its query.
    pub(crate) oldest: u32,
    /// The text of the sender's `Record`, if the receiver has asked for it.
    pub(crate) descriptions: Option<String>,
}

/// The size of a label without descriptions, including the byte [`LABELED`].
const LABEL_BYTES: usize = 18;

/// The sender and the receiver of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The cluster.
    pub cluster: ClusterTag,
    /// The group's incarnation, a number that is incremented whenever an operator recovers the group after it has lost
    /// its majority (*unsafe recovery*).
    pub incarnation: u64,
    /// The sender; `None` for a client.
    pub from: Option<ReplicaId>,
    /// The receiver; `None` for any replica of the group.
    pub to: Option<ReplicaId>,
    /// The group's name.
    pub group: String,
}

/// Identifies a replica's cluster, and how often that cluster was recovered or restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct ClusterTag {
    /// Created when the cluster is bootstrapped.
    pub id: u128,
    /// Raised each time the cluster is recovered or restored.
    pub generation: u64,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Request {
    pub(crate) envelope: Envelope,
    pub(crate) body: RequestBody,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum RequestBody {
    Append(Append),
    Vote {
        vote: Vote,
        last: Option<LogId>,
        transfer: bool,
    },
    PreVote {
        vote: Vote,
        last: Option<LogId>,
        transfer: bool,
    },
    TransferLeader {
        from: Vote,
        to: u64,
        last: Option<LogId>,
    },
    /// A snapshot. Its bytes, starting at `offset`, are streamed after the request.
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta,
        id: SnapshotId,
        offset: u64,
    },
    /// Asks how much of this snapshot the receiver already has.
    SnapshotOffer {
        vote: Vote,
        meta: SnapshotMeta,
        id: SnapshotId,
        form: SnapshotForm,
    },
    /// A command for the leader, encoded by `sessions/command_envelope.rs`.
    Command(Bytes),
    /// An encoded query for the leader.
    Query(Bytes),
    /// An encoded query for any replica.
    QueryAny(Bytes),
    /// An encoded query for any replica. The answer may be stale by at most `max`: if the query arrives at time `T`,
    /// the replica must prove that it has applied every entry that was committed by `T - max`.
    QueryWithStaleness {
        max: std::time::Duration,
        query: Bytes,
    },
    /// An encoded query for the leader, as a long poll. `known` is the hash of the answer that the sender already has.
    /// The leader responds once the answer has a different hash, or when `wait` has passed.
    QueryChanged {
        known: u64,
        wait: std::time::Duration,
        query: Bytes,
    },
    /// A step of the export with the random number `id`.
    Export {
        id: u64,
        step: export::ExportStep,
    },
    /// Asks the leader for its read index. The answer is a number `n`: the first `n` entries of the log include all
    /// entries committed so far.
    ReadIndex,
    /// Asks for the receiver's wall-clock time, and for the newest version (encoding) of commands that the receiver
    /// accepts. The receiver's program can also read the commands of all earlier versions.
    VersionAndTime,
    /// Asks for the receiver's identity, and whether it already knows the group's membership. If `founder` is set, the
    /// receiver must also promise to let only the sender create the group.
    Hello {
        founder: bool,
    },
    /// Asks the leader to change the members or to transfer the leadership, and to answer before `within` has passed.
    Change {
        change: Change,
        within: std::time::Duration,
    },
    /// Asks the leader whether `replica` is a member.
    IsMember {
        replica: u64,
    },
    /// Part of the *rollback check*, which detects whether the sender's data directory was restored from an older copy.
    /// A *start* identifies one boot of the sender's node, and the directory keeps a history of these starts. The
    /// request reports the current start, and asks for the latest start that the receiver has recorded for the sender.
    /// If that start is missing from the history, the directory was restored.
    ///
    /// The receiver updates its record like a compare-and-swap: it records `start` only if its recorded start equals
    /// `after`. The sender takes `after` from the directory's history of earlier starts.
    Restarted {
        node: u64,
        start: Start,
        after: Option<Start>,
        /// The sender, with its addresses. The receiver may have restarted too, and then needs these addresses for its
        /// own rollback check.
        asker: Member,
    },
    /// Reports the sender's addresses, in case the receiver knows only outdated ones. A leader sends this request to a
    /// member that has stopped answering. While there is no leader, a replica sends it to all members.
    Introduce(Member),
    /// Asks whether the receiver has applied the first `entries` entries of the log. It answers `Done` as soon as it
    /// has, or `NotYet` after a short wait.
    HasApplied {
        entries: u64,
    },
    /// Asks whether the receiver accepts commands with results. It answers `Done` or `NotYet`.
    TakesResults,
    /// Asks for the digest of the value after the entry `index`. Without one, the answer is `NotYet`.
    Digest {
        index: u64,
    },
    /// Asks the receiver to take a snapshot, and to send it to the sender.
    SendSnapshot,
    /// Asks the leader to compare the replicas. It answers `Failed` if they differ, and `NotYet` if it cannot tell.
    Compare,
    QueryMany(many::ManyQueries),
    /// Asks which of these claims are true.
    Confirm(Vec<many::Claim>),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Append {
    pub(crate) vote: Vote,
    pub(crate) previous: Option<LogId>,
    pub(crate) commit: Option<LogId>,
    /// The term, the index and the payload of each entry. `raft_types.rs` encodes the payload.
    pub(crate) entries: Vec<(u64, u64, Bytes)>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Answer {
    AppendSuccess,
    AppendPartial(Option<LogId>),
    AppendConflict,
    AppendHigherVote(Vote),
    Vote {
        vote: Vote,
        granted: bool,
        last: Option<LogId>,
    },
    TransferAccepted,
    TransferVoteChanged {
        expected: Vote,
        actual: Vote,
    },
    TransferLogNotFlushed {
        expected: Option<LogId>,
        actual: Option<LogId>,
    },
    Snapshot {
        vote: Vote,
    },
    /// The sender should continue the snapshot from this offset.
    SnapshotAt {
        offset: u64,
    },
    /// The receiver is busy receiving this snapshot or other snapshots. The sender should try again later.
    SnapshotBusy,
    /// The receiver's program cannot read the snapshot.
    SnapshotUnreadable {
        reason: String,
    },
    Reply(Bytes),
    ReadIndex {
        entries: u64,
    },
    VersionAndTime {
        newest: u32,
        wall: LogTime,
    },
    Hello {
        replica: u64,
        node: u64,
        incarnation: u64,
        initialized: bool,
    },
    Done,
    /// The replica is not on this node. The sender treats it as unreachable. This answer never counts as a vote, and
    /// says nothing about the log.
    WrongReplica,
    NotLeader {
        leader: Option<(u64, Member)>,
    },
    NotHappened(NotHappened),
    Unknown(UnknownOutcome),
    Failed(String),
    /// The change was not made, or its outcome is unknown.
    NotChanged(MembershipError),
    /// The change is still in progress. The sender should repeat the request.
    NotYet,
    /// The sender's incarnation is outdated: the group has been recovered since, and is now at `incarnation`.
    Ended {
        incarnation: u64,
    },
    /// Whether the replica is a member. A majority has confirmed that the answering replica still leads.
    IsMember {
        member: bool,
    },
    /// The answer to `Restarted`: what the receiver knows about the sender's data directory.
    DirectoryReport(DirectoryReport),
    /// The sender should repeat the request with the descriptions of its types.
    TypesWanted,
    /// The sender should repeat its query in this version.
    OlderTypes {
        version: u32,
    },
    /// Replaces `NotHappened::Malformed` for a labeled request. Senders with forms 6 would repeat it without a label.
    Refused(String),
    /// The answer to `RequestBody::Digest`.
    Digest {
        term: u64,
        version: u32,
        hash: u64,
    },
    /// The answers to `QueryMany`, in its order. A group without an answer must be asked on its own.
    Replies(Vec<Option<many::Prefixed>>),
    Confirmed(Vec<bool>),
}

/// A wildcard for the incarnation in a `Hello` request. It matches whichever incarnation the receiver has.
pub(crate) const ANY_INCARNATION: u64 = u64::MAX;

/// Reads the sender and the receiver of a request, without its body.
pub fn peek(request: &Bytes) -> Result<Envelope, Malformed> {
    let mut reader = Reader::new(request.clone(), "request");
    read_envelope(&mut reader)
}

/// A request that a client may send to a group. A client is a process that is not a node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ClientRequest {
    /// A command to run.
    Command {
        /// The group.
        group: String,
    },
    /// A query to answer.
    Query,
}

/// Reads the kind of a client's request. Returns `None` if the kind is unknown, or if only nodes may send it.
pub(crate) fn peek_request(request: &Bytes) -> Option<ClientRequest> {
    let mut reader = Reader::new(request.clone(), "request");
    let group = read_envelope(&mut reader).ok()?.group;
    read_label(&mut reader).ok()?;
    match reader.u8().ok()? {
        COMMAND => Some(ClientRequest::Command { group }),
        QUERY | QUERY_ANY | QUERY_WITH_STALENESS | QUERY_CHANGED | EXPORT | QUERY_MANY => Some(ClientRequest::Query),
        _ => None,
    }
}

/// The answer to a client that has sent a request reserved for nodes. The request was not carried out, and will not be.
pub(crate) fn not_for_clients(what: &str) -> Bytes {
    Answer::NotHappened(NotHappened::Malformed(what.to_owned())).encode()
}

/// The byte range of `to` in a request, after format, cluster, generation, incarnation and `from`.
const TO_AT: std::ops::Range<usize> = 41..49;

/// Whether a request is addressed to any replica of a group, as clients' requests are. Heartbeats and votes, in
/// contrast, name a specific replica. The group cannot run without them, so they must never queue behind clients'
/// requests.
pub(crate) fn is_for_any_replica(request: &[u8]) -> bool {
    request.get(TO_AT).is_none_or(|to| to.iter().all(|&byte| byte == 0))
}

/// The answer to a client when the node already has too many requests in flight.
pub(crate) fn overloaded(requests: usize) -> Bytes {
    Answer::NotHappened(NotHappened::Overloaded { group: "of this node".into(), queued: requests }).encode()
}

/// The answer to a client whose request the node has skipped, because the request waited too long in the queue. This
/// answer makes the client resend the request.
pub(crate) fn not_processed() -> Bytes {
    Answer::NotLeader { leader: None }.encode()
}

impl Request {
    pub(crate) fn encode(&self) -> Bytes {
        let size = match &self.body {
            RequestBody::Append(append) => append.entries.iter().map(|(_, _, payload)| payload.len() + 20).sum(),
            RequestBody::Command(bytes) | RequestBody::Query(bytes) | RequestBody::QueryAny(bytes) => bytes.len(),
            RequestBody::QueryWithStaleness { query, .. } | RequestBody::QueryChanged { query, .. } => query.len(),
            _ => 64,
        };
        let mut writer = Writer::with_capacity(size + 160 + self.envelope.group.len());
        let Envelope { cluster, incarnation, from, to, group } = &self.envelope;
        write_envelope(&mut writer, (*cluster, *incarnation), (*from, *to), group);
        self.body.write(&mut writer);
        writer.into_bytes()
    }

    /// Encodes a client's command with a single allocation. `identity` is the cluster and the group's incarnation.
    pub(crate) fn encode_command(identity: (ClusterTag, u64), group: &str, command: &[u8]) -> Bytes {
        let mut writer = Writer::with_capacity(TO_AT.end + 4 + group.len() + 1 + command.len());
        write_envelope(&mut writer, identity, (None, None), group);
        writer.u8(COMMAND);
        writer.raw(command);
        writer.into_bytes()
    }

    /// Decodes a request, and ignores its label.
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        Ok(Self::decode_labeled(bytes)?.0)
    }

    pub(crate) fn decode_labeled(bytes: Bytes) -> Result<(Self, Option<Label>), Malformed> {
        let mut reader = Reader::new(bytes, "request");
        let (envelope, label) = (read_envelope(&mut reader)?, read_label(&mut reader)?);
        let request = Self { envelope, body: RequestBody::read(&mut reader)? };
        reader.end()?;
        Ok((request, label))
    }
}

impl RequestBody {
    /// Returns the encoded query, if the request has one.
    pub(crate) fn query_mut(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::Query(query) | Self::QueryAny(query) => Some(query),
            Self::QueryWithStaleness { query, .. } | Self::QueryChanged { query, .. } => Some(query),
            _ => None,
        }
    }
}

/// Inserts a label into a request that this process has encoded.
fn with_label(request: &[u8], label: &Label) -> Bytes {
    let group_bytes = request[TO_AT.end..].first_chunk::<4>().map_or(0, |length| u32::from_le_bytes(*length));
    let (envelope, body) = request.split_at(TO_AT.end + 4 + group_bytes as usize);
    let mut writer = Writer::with_capacity(request.len() + LABEL_BYTES);
    writer.raw(envelope);
    writer.u8(LABELED);
    label.write(&mut writer);
    writer.raw(body);
    writer.into_bytes()
}

fn read_label(reader: &mut Reader) -> Result<Option<Label>, Malformed> {
    reader.skip(LABELED).then(|| Label::read(reader)).transpose()
}

fn write_envelope(
    writer: &mut Writer,
    (cluster, incarnation): (ClusterTag, u64),
    (from, to): (Option<ReplicaId>, Option<ReplicaId>),
    group: &str,
) {
    writer.u8(FORMAT);
    cluster.write(writer);
    writer.u64(incarnation);
    writer.u64(from.map_or(0, ReplicaId::get));
    writer.u64(to.map_or(0, ReplicaId::get));
    writer.str(group);
}

fn read_envelope(reader: &mut Reader) -> Result<Envelope, Malformed> {
    if reader.u8()? != FORMAT {
        return Err(Malformed("request: unknown format; the nodes run incompatible versions"));
    }
    Ok(Envelope {
        cluster: ClusterTag::read(reader)?,
        incarnation: reader.u64()?,
        from: ReplicaId::new(reader.u64()?),
        to: ReplicaId::new(reader.u64()?),
        group: reader.string()?,
    })
}

coded!(struct ClusterTag { id, generation });
coded!(struct Label { fingerprint, version, oldest, descriptions });

coded!(enum RequestBody {
    1 => Append(append),
    2 => Vote { vote, last, transfer },
    3 => PreVote { vote, last, transfer },
    4 => TransferLeader { from, to, last },
    5 => Snapshot { vote, meta, id, offset },
    COMMAND => Command(command),
    QUERY => Query(query),
    QUERY_ANY => QueryAny(query),
    9 => Hello { founder },
    10 => Change { within, change },
    11 => SnapshotOffer { vote, meta, id, form },
    QUERY_WITH_STALENESS => QueryWithStaleness { max, query },
    21 => ReadIndex,
    22 => VersionAndTime,
    QUERY_CHANGED => QueryChanged { known, wait, query },
    EXPORT => Export { id, step },
    30 => IsMember { replica },
    31 => Restarted { node, start, after, asker },
    32 => Introduce(member),
    33 => HasApplied { entries },
    34 => TakesResults,
    35 => Digest { index },
    36 => SendSnapshot,
    37 => Compare,
    38 => Confirm(claims),
    QUERY_MANY => QueryMany(queries),
});

coded!(enum Answer {
    1 => AppendSuccess,
    2 => AppendPartial(last),
    3 => AppendConflict,
    4 => AppendHigherVote(vote),
    5 => Vote { vote, granted, last },
    6 => TransferAccepted,
    7 => TransferVoteChanged { expected, actual },
    8 => TransferLogNotFlushed { expected, actual },
    9 => Snapshot { vote },
    10 => Reply(reply),
    11 => Hello { replica, node, incarnation, initialized },
    12 => Done,
    13 => WrongReplica,
    14 => NotLeader { leader },
    NOT_HAPPENED => NotHappened(reason),
    16 => Unknown(reason),
    17 => Failed(message),
    18 => SnapshotAt { offset },
    19 => SnapshotBusy,
    20 => ReadIndex { entries },
    21 => VersionAndTime { newest, wall },
    30 => NotChanged(refusal),
    31 => NotYet,
    32 => IsMember { member },
    33 => Ended { incarnation },
    34 => DirectoryReport(seen),
    35 => SnapshotUnreadable { reason },
    36 => Digest { term, version, hash },
    37 => Replies(replies),
    38 => Confirmed(verdicts),
    TYPES_WANTED => TypesWanted,
    OLDER_TYPES => OlderTypes { version },
    REFUSED => Refused(reason),
});

impl Coded for Append {
    fn write(&self, writer: &mut Writer) {
        self.vote.write(writer);
        self.previous.write(writer);
        self.commit.write(writer);
        writer.length(self.entries.len());
        for (term, index, payload) in &self.entries {
            writer.u64(*term);
            writer.u64(*index);
            writer.slice(payload);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let (vote, previous, commit) = (Coded::read(reader)?, Coded::read(reader)?, Coded::read(reader)?);
        let count = reader.count(20)?;
        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            entries.push((reader.u64()?, reader.u64()?, reader.slice()?));
        }
        Ok(Self { vote, previous, commit, entries })
    }
}

impl Answer {
    pub(crate) fn malformed(reason: String) -> Self {
        Self::NotHappened(NotHappened::Malformed(reason))
    }

    pub(crate) fn stopped(group: &str, reason: impl ToString) -> Self {
        Self::NotHappened(NotHappened::stopped(group, reason))
    }

    pub(crate) fn not_leader(leader: Option<(ReplicaId, Member)>) -> Self {
        Self::NotLeader { leader: leader.map(|(id, member)| (id.get(), member)) }
    }

    /// Encodes the answer to a request with or without a label.
    pub(crate) fn encode_for(self, is_labeled: bool) -> Bytes {
        match self {
            Self::NotHappened(NotHappened::Malformed(reason)) if is_labeled => Self::Refused(reason).encode(),
            answer => answer.encode(),
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        // Reserve the exact size of a reply, because spare capacity costs `Bytes` a second allocation.
        let mut writer = Writer::with_capacity(if let Self::Reply(bytes) = self { 2 + bytes.len() } else { 64 });
        writer.u8(FORMAT);
        self.write(&mut writer);
        writer.into_bytes()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes, "answer");
        if reader.u8()? != FORMAT {
            return Err(Malformed("answer: unknown format; the nodes run incompatible versions"));
        }
        let answer = Self::read(&mut reader)?;
        reader.end()?;
        Ok(answer)
    }
}

#[cfg(test)]
mod tests;
