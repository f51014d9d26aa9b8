//! The type config for openraft, and the aliases of openraft's types. Other crates do not need these aliases. To
//! openraft, commands and replies are opaque bytes. A user calls a group through a typed handle, and that handle
//! encodes and decodes the bytes.
//!
//! All groups share one type config, so that openraft is compiled only once, however many value types a program has.
//! Only `value/erased_value.rs` knows the type of a value. The config allows only one leader per term, as in standard
//! Raft, because people and tests rely on that rule when they reason about a log.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;

use crate::codec::{Coded, Malformed, Reader, Writer};
use crate::status::{LogPosition, Member, Members, ReplicaId};
use crate::value::{LogTime, kept_outcome};

openraft::declare_raft_types!(
    /// The type config that all groups share.
    pub(crate) Types:
        D = EntryData,
        R = Vec<Applied>,
        NodeId = u64,
        Node = Member,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = crate::runtime::Runtime,
);

pub(crate) type Entry = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type Membership = openraft::Membership<u64, Member>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type Metrics = openraft::RaftMetrics<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub(crate) type RpcResult<T> = Result<T, openraft::errors::RPCError<Types>>;
type Payload = openraft::EntryPayload<EntryData, Membership>;

/// The bytes of an entry with one command (`sessions/command_envelope.rs`), or with several (`shared_entry.rs`).
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct EntryData(pub(crate) Bytes);

impl fmt::Debug for EntryData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for EntryData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Applied {
    /// The encoded reply.
    Reply(Bytes),
    /// The command did not run now, but may have run before. There are two possible causes. The command's `not_after`
    /// deadline may have passed. Or its sequence number may be at or below its client's *low-water mark*. The client
    /// has promised never to resend a command with a number up to that mark.
    Expired {
        /// The time on the group's clock when the entry was applied.
        log_time: LogTime,
    },
    /// The command ran before, and its reply was not kept.
    ReplyGone,
    /// The command did not run, because its `not_after` is too far in the future. To detect retries, the group would
    /// have to remember the command until that deadline.
    TooFarAhead {
        /// The time on the group's clock when the entry was applied.
        log_time: LogTime,
        /// The time until which the group would have to remember the command.
        not_after: LogTime,
    },
    /// The command did not run, because the group already remembers the maximum number of commands. The group must
    /// remember each command to detect retries.
    Crowded,
    /// The user's code panicked, or could not decode the command or encode its reply.
    Failed(String),
    /// The command did not run, because it is outdated: user code on the leader (the `Decider`) computed the command's
    /// result in advance, and the value has changed since then.
    Undecided,
}

impl Applied {
    /// Reads an outcome that the group keeps for retries (`value/kept_outcome.rs`).
    pub(crate) fn from_kept(kept: &[u8]) -> Self {
        kept_outcome::read(kept).map_or(Self::ReplyGone, |outcome| outcome.map_or_else(Self::Failed, Self::Reply))
    }
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    openraft::LogId::new(openraft::vote::leader_id_std::CommittedLeaderId::new(term), index)
}

pub(crate) fn vote(term: u64, voted_for: u64, committed: bool) -> Vote {
    openraft::Vote { leader_id: openraft::impls::leader_id_std::LeaderId { term, voted_for }, committed }
}

pub(crate) fn entry(term: u64, index: u64, payload: Payload) -> Entry {
    openraft::Entry { log_id: log_id(term, index), payload }
}

pub(crate) fn position(id: LogId) -> LogPosition {
    LogPosition { term: **id.committed_leader_id(), index: id.index }
}

pub(crate) fn members_of(effective: &StoredMembership, committed: &StoredMembership) -> Members {
    let membership = effective.membership();
    let ids = |voters: &BTreeSet<u64>| voters.iter().copied().filter_map(ReplicaId::new).collect();
    let replica = |(&id, member): (&u64, &Member)| Some((ReplicaId::new(id)?, member.clone()));
    Members {
        replicas: membership.nodes().filter_map(replica).collect(),
        voters: membership.get_joint_config().iter().map(ids).collect(),
        position: effective.log_id().map(position),
        committed: effective.log_id() == committed.log_id(),
    }
}

/// A membership in which all of these replicas vote.
pub(crate) fn all_voting(members: &BTreeMap<ReplicaId, Member>) -> Membership {
    members.iter().map(|(id, member)| (id.get(), member.clone())).collect::<BTreeMap<_, _>>().into()
}

const PAYLOAD_BLANK: u8 = 0;
const PAYLOAD_COMMAND: u8 = 1;
const PAYLOAD_MEMBERSHIP: u8 = 2;

/// Encodes an entry's payload for the log and the network: one byte for its kind, then its content.
pub(crate) fn encode_payload(payload: &Payload) -> Bytes {
    match payload {
        Payload::Blank => Bytes::from_static(&[PAYLOAD_BLANK]),
        Payload::Normal(data) => {
            let mut writer = Writer::with_capacity(1 + data.0.len());
            writer.u8(PAYLOAD_COMMAND);
            writer.raw(&data.0);
            writer.into_bytes()
        }
        Payload::Membership(membership) => {
            let mut writer = Writer::default();
            writer.u8(PAYLOAD_MEMBERSHIP);
            membership.write(&mut writer);
            writer.into_bytes()
        }
    }
}

/// Decodes the result of [`encode_payload`]. A decoded command shares the buffer of `bytes`, without a copy.
pub(crate) fn decode_payload(bytes: Bytes) -> Result<Payload, Malformed> {
    let mut reader = Reader::new(bytes, "log entry");
    match reader.u8()? {
        PAYLOAD_BLANK => reader.end().map(|()| Payload::Blank),
        PAYLOAD_COMMAND => Ok(Payload::Normal(EntryData(reader.rest()))),
        PAYLOAD_MEMBERSHIP => {
            let membership = Coded::read(&mut reader)?;
            reader.end().map(|()| Payload::Membership(membership))
        }
        _ => Err(reader.malformed()),
    }
}

/// The bytes of the commands in an encoded payload, if it has any. They share the buffer of `payload`, without a copy.
pub(crate) fn data_of(payload: &Bytes) -> Option<Bytes> {
    (payload.first() == Some(&PAYLOAD_COMMAND)).then(|| payload.slice(1..))
}

impl Coded for Membership {
    fn write(&self, writer: &mut Writer) {
        self.get_joint_config().write(writer);
        let nodes: BTreeMap<u64, Member> = self.nodes().map(|(&id, member)| (id, member.clone())).collect();
        nodes.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let (voters, nodes) = (Vec::<BTreeSet<u64>>::read(reader)?, BTreeMap::<u64, Member>::read(reader)?);
        Self::new(voters, nodes).map_err(|_| reader.malformed())
    }
}

impl Coded for SnapshotMeta {
    fn write(&self, writer: &mut Writer) {
        self.last_log_id.write(writer);
        self.last_membership.log_id().write(writer);
        self.last_membership.membership().write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let (last_log_id, changed_at) = (Coded::read(reader)?, Coded::read(reader)?);
        Ok(Self { last_log_id, last_membership: StoredMembership::new(changed_at, Coded::read(reader)?) })
    }
}

impl Coded for LogId {
    fn write(&self, writer: &mut Writer) {
        writer.u64(**self.committed_leader_id());
        writer.u64(self.index);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(log_id(reader.u64()?, reader.u64()?))
    }
}

impl Coded for Vote {
    fn write(&self, writer: &mut Writer) {
        writer.u64(self.leader_id.term);
        writer.u64(self.leader_id.voted_for);
        self.committed.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(vote(reader.u64()?, reader.u64()?, Coded::read(reader)?))
    }
}
