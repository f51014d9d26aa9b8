//! The membership of a group, and the group's status as one replica sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use crate::codec::{Coded, Malformed, Reader, Writer, coded};
use crate::config::GroupConfig;

/// The id of a replica. It is random and not zero, and is never used for another replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(u64);

impl ReplicaId {
    /// Creates an id from its number. Returns `None` for zero, which stands for "any replica of the group" in requests.
    pub fn new(id: u64) -> Option<Self> {
        (id != 0).then_some(Self(id))
    }

    /// Creates a new random id.
    pub fn random() -> Self {
        Self(crate::runtime::random::<u64>().max(1))
    }

    /// Returns the id as a number.
    pub fn get(self) -> u64 {
        self.0
    }
}

impl std::fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A position in a group's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogPosition {
    /// The term of the leader that wrote the entry.
    pub term: u64,
    /// The entry's index; the first is 0.
    pub index: u64,
}

/// The node of a replica, as stored in the group's membership.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Member {
    /// The node's name.
    pub name: String,
    /// The id of the node's data directory. A node that has lost its disk gets a new directory with a different id.
    pub node: u64,
    /// The node's zone; empty if the cluster has no zones.
    pub zone: String,
    /// A number with which the group detects outdated membership changes. Another Raft group may manage this group's
    /// membership, as the cluster group of `raft-fleet` does. The managing group records each membership change as an
    /// entry in its own log. The index of that entry is the change's *decision index*.
    ///
    /// This field holds the decision index of the change that added this member, unless a later change has raised it.
    /// The field is 0 for a group's initial members. See [`Members::decided_at`].
    pub decided_at: u64,
    /// The node's addresses, in order of preference. The list is empty if the code that uses this crate manages
    /// addresses itself. A member whose address has changed reports the new address to the leader. The leader writes it
    /// into the membership, from which the other members learn it.
    pub addresses: Vec<SocketAddr>,
}

const ADDRESS_V4: u8 = 4;
const ADDRESS_V6: u8 = 6;

coded!(struct LogPosition { term, index });
coded!(struct Member { name, node, zone, decided_at, addresses });
coded!(struct Members { position, committed, voters, replicas });

impl Coded for ReplicaId {
    fn write(&self, writer: &mut Writer) {
        writer.u64(self.get());
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Self::new(reader.u64()?).ok_or_else(|| reader.malformed())
    }
}

impl Coded for SocketAddr {
    fn write(&self, writer: &mut Writer) {
        match self.ip() {
            IpAddr::V4(ip) => {
                writer.u8(ADDRESS_V4);
                writer.u32(ip.to_bits());
            }
            IpAddr::V6(ip) => {
                writer.u8(ADDRESS_V6);
                writer.u128(ip.to_bits());
            }
        }
        writer.u32(u32::from(self.port()));
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let ip = match reader.u8()? {
            ADDRESS_V4 => IpAddr::V4(Ipv4Addr::from_bits(reader.u32()?)),
            ADDRESS_V6 => IpAddr::V6(Ipv6Addr::from_bits(reader.u128()?)),
            _ => return Err(reader.malformed()),
        };
        let port = u16::try_from(reader.u32()?).map_err(|_| reader.malformed())?;
        Ok(Self::new(ip, port))
    }
}

/// The members of a group as of one membership entry.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Members {
    /// All replicas, voters and learners, by id.
    pub replicas: BTreeMap<ReplicaId, Member>,
    /// The sets of voters: one, or two during a change. A majority of each set must agree.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// The position of the membership entry; `None` before the group exists.
    pub position: Option<LogPosition>,
    /// Whether the membership entry is known to be committed.
    pub committed: bool,
}

impl Members {
    /// Whether a change is in progress, so that two sets of voters must agree.
    pub fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }

    /// Whether the replica is in a set of voters.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.voters.iter().any(|voters| voters.contains(&id))
    }

    /// Returns the replica on the node `name`. While a new replica is replacing an old one, the membership lists both
    /// for that node. In that case, returns the one that is a voter.
    pub fn named(&self, name: &str) -> Option<(ReplicaId, &Member)> {
        let mut named =
            self.replicas.iter().filter(|(_, member)| member.name == name).map(|(&id, member)| (id, member));
        let first = named.next()?;
        Some(if self.is_voter(first.0) { first } else { named.find(|(id, _)| self.is_voter(*id)).unwrap_or(first) })
    }

    /// The highest [`Member::decided_at`]. The group refuses membership changes that were decided at a lower index.
    pub fn decided_at(&self) -> u64 {
        self.replicas.values().map(|member| member.decided_at).max().unwrap_or(0)
    }

    /// The ids of all voters.
    pub fn voter_ids(&self) -> BTreeSet<ReplicaId> {
        self.voters.iter().flatten().copied().collect()
    }

    /// The ids of replicas that do not vote.
    pub fn learner_ids(&self) -> BTreeSet<ReplicaId> {
        self.replicas.keys().copied().filter(|&id| !self.is_voter(id)).collect()
    }
}

/// The role of a replica in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The replica receives entries and does not vote. A replica also has this role before it becomes a member, and
    /// after it has ceased to be one.
    Learner,
    /// The replica votes, and follows a leader.
    Follower,
    /// The replica asks for votes.
    Candidate,
    /// The replica is the leader.
    Leader,
    /// The replica is the leader as far as it knows, but no majority has answered it for a while. It answers no
    /// requests, and another replica may have become the leader.
    Isolated,
    /// The replica has stopped: on request, because its storage failed, or because of a bug.
    Stopped,
    /// The replica has stopped because the group removed it.
    Removed,
    /// The replica belongs to a standalone group (one that runs without `raft-fleet`). It has restarted, and does not
    /// vote or accept entries yet. It first checks that its data directory was not restored from an older copy.
    ///
    /// The directory records each start of the node. The other members report this node's latest start, as far as they
    /// know it. They also report how many entries the replica has acknowledged to the leader. If the directory is
    /// missing that start or some of those entries, it is an older copy. The replica waits until a majority of the
    /// voters has answered; the replica itself counts towards that majority.
    Returning,
    /// The replica has stopped because its directory was restored from an older copy. The copy lacks votes and entries
    /// that other members rely on. Wipe the directory, so that the node joins as a new member.
    RolledBack,
}

/// The state of a group as one replica sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// This replica.
    pub replica: ReplicaId,
    /// Its role.
    pub role: Role,
    /// Its term.
    pub term: u64,
    /// The leader as far as the replica knows, which may be the replica itself.
    pub leader: Option<ReplicaId>,
    /// The latest membership in the replica's log, committed or not.
    pub members: Members,
    /// The index of the last entry in the replica's log.
    pub last_log_index: Option<u64>,
    /// The position of the last entry that the replica has applied.
    pub applied: Option<LogPosition>,
    /// The position of the last entry that the replica's newest snapshot includes.
    pub snapshot: Option<LogPosition>,
    /// On a leader: the last index that is known to be in each replica's log.
    pub matched: BTreeMap<ReplicaId, Option<u64>>,
    /// On a leader: the replicas that have not answered for a while, each with the time since its last answer. The time
    /// is `None` if the replica has not answered at all since the leader was elected.
    pub unresponsive: BTreeMap<ReplicaId, Option<Duration>>,
    /// Whether the replica hibernates: its group is idle, and the replica uses no CPU time.
    pub is_asleep: bool,
    /// The settings of the group as of the last applied entry. If the group has not committed any settings yet, this
    /// field has the settings with which the replica was started.
    pub config: GroupConfig,
    /// Whether this replica must be restarted before the timing settings in `config` take effect.
    pub config_awaits_restart: bool,
}

impl Status {
    /// The leader's id and node, if known.
    pub fn leader_member(&self) -> Option<(ReplicaId, &Member)> {
        let id = self.leader?;
        self.members.replicas.get(&id).map(|member| (id, member))
    }
}
