//! The state of a cluster's nodes, groups and upgrades, as [`Fleet`](crate::Fleet) reports it. The data comes from this
//! node's copy of the cluster's state, which may be a few milliseconds old.

use std::collections::BTreeMap;
use std::time::Duration;

use batched_comm::NodeName;
use rafted_value::LogTime;

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    /// The name of the node.
    pub name: String,
    /// The random id of the node's data directory.
    pub node_id: u64,
    /// The zone of the node; empty if it has none.
    pub zone: String,
    /// The address at which other nodes reach this one.
    pub address: String,
    /// The attributes that the node reports: see [`Fleet::set_attributes`](crate::Fleet::set_attributes).
    pub attributes: BTreeMap<String, String>,
    /// The node's state.
    pub state: NodeState,
    /// When the node entered this state.
    pub since: LogTime,
    /// How many times the node has been started with this data directory.
    pub boot: u64,
    /// The progress of the node's drain, from the node's latest report. A *drain* moves all replicas off a node, so
    /// that the node can leave the cluster.
    pub drain: Option<DrainProgress>,
}

/// All nodes of the cluster at one moment: see [`Fleet::watch_nodes`](crate::Fleet::watch_nodes).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct NodeList {
    /// The version of the list. It increases with each change. Two lists with the same `revision` are equal, even on
    /// different nodes. The revision sometimes increases although no node has changed. It is 0 until this node has
    /// received the cluster's state.
    pub revision: u64,
    /// The nodes in the order of their names.
    pub nodes: Vec<ListedNode>,
}

impl NodeList {
    /// Returns the node with this name.
    pub fn get(&self, name: &str) -> Option<&ListedNode> {
        let found = self.nodes.binary_search_by(|node| node.info.name.as_str().cmp(name));
        found.ok().and_then(|index| self.nodes.get(index))
    }
}

/// A node in a [`NodeList`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedNode {
    /// The state of the node.
    pub info: NodeInfo,
    /// The log index at which the node's record last changed. The log is that of the cluster group, the Raft group that
    /// stores which nodes and groups exist. A report of drain progress also counts as a change.
    pub revision: u64,
    /// A number that changes each time that the node restarts. It is the [instance](batched_comm::Endpoint::instance)
    /// of the node's endpoint.
    pub instance: u64,
    /// When the cluster lost contact with the node, or `None` if the node is reachable. This field is independent of
    /// `info.state`: for example, it is also set for a draining node that is unreachable.
    pub unreachable_since: Option<LogTime>,
}

/// The progress of a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainProgress {
    /// The number of replicas that are still on the node, including its replica of the cluster group.
    pub replicas: u64,
    /// The number of these replicas that lead their groups.
    pub leaderships: u64,
    /// When `replicas` or `leaderships` last changed. If that was long ago, the drain is stuck, for example because
    /// other nodes are unreachable.
    pub since: LogTime,
}

/// The state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeState {
    /// The node holds replicas.
    Active,
    /// The node does not answer. The cluster does not replace its replicas yet.
    Unreachable,
    /// The node is moving its replicas to other nodes.
    Draining,
    /// The node has been unreachable for so long that the cluster replaces its replicas.
    Dead,
}

/// A group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupInfo {
    /// The name of the group.
    pub name: String,
    /// The registered name of its value's type.
    pub type_name: String,
    /// A number that changes when the group is removed and added again. It also changes when the group is recovered
    /// after the loss of its majority.
    pub incarnation: u64,
    /// The number of replicas that the group should have. The cluster's [minimum](crate::Fleet::min_replicas) may raise
    /// it above the [requested number](crate::Fleet::requested_replicas).
    pub replicas: u32,
    /// The nodes that should have a replica, but cannot, because their programs have not registered the group's type.
    /// Such a node gets its replica when it restarts with a program that registers the type.
    pub unable: Vec<String>,
    /// The nodes with a voting replica, according to the leader's latest report.
    pub members: Vec<String>,
    /// The node that leads the group, according to the latest report that this node received.
    pub leader: Option<NodeName>,
    /// The leader's term.
    pub term: u64,
    /// The group's state.
    pub state: GroupState,
}

/// The state of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GroupState {
    /// The first replicas are being created.
    Forming,
    /// The group has a leader.
    Running,
    /// The group has a leader, and is idle: it sends no messages until it is needed. A node reports this state only if
    /// it holds a replica of the group; other nodes report `Running`.
    Hibernating,
    /// This node knows no leader of the group.
    Leaderless,
    /// The group lost its majority, and is being recovered with the replicas that are left.
    Recovering,
}

/// A group that this node leads.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LedGroup {
    /// The name of the group.
    pub name: String,
    /// The registered name of its value's type.
    pub type_name: String,
    /// The term in which this node leads the group.
    pub term: u64,
}

/// The state of an upgrade of the cluster's programs.
///
/// An upgrade can be rolled back as long as the cluster writes only the older program's data formats. When the upgrade
/// is *released*, the cluster starts to write the newest formats, so a rollback is no longer possible. An operator can
/// prevent the release by putting upgrades on *hold*.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpgradeInfo {
    /// The version of the data formats that the cluster writes. You can downgrade only to a program that can read this
    /// version.
    pub forms: u32,
    /// The newest version of the data formats that this node's program can write.
    pub newest_forms: u32,
    /// Whether an operator has put upgrades on hold.
    pub is_held: bool,
    /// When the operator put upgrades on hold, if that is known.
    pub held_since: Option<LogTime>,
    /// The note that the operator gave with the hold.
    pub note: String,
    /// When the cluster will release the upgrade automatically. The release is delayed while upgrades are on hold or a
    /// node is unreachable. The field is `None` if some node does not run the newest program yet, or if the upgrade is
    /// already released.
    pub releases_at: Option<LogTime>,
    /// The data formats that each node's program can read. Dead nodes are omitted.
    pub nodes: Vec<NodeUpgrade>,
    /// The groups on this node that keep their whole log instead of taking snapshots. Their state cannot be written in
    /// the older program's format. After a downgrade, the older program could not read a snapshot of that state, but it
    /// can replay the log.
    pub keeping_log: Vec<String>,
    /// The size in bytes of the log that all groups on this node share. It is reported as 0 if `keeping_log` is empty.
    pub kept_log_bytes: u64,
    /// The limit for `kept_log_bytes`
    /// ([`FleetConfigBuilder::max_kept_log_bytes`](crate::FleetConfigBuilder::max_kept_log_bytes)).
    pub max_kept_log_bytes: u64,
    /// The groups on this node that stopped keeping their whole log, because the node's log exceeded
    /// `max_kept_log_bytes`. After a downgrade, the older program could not run these groups from this node's data.
    pub past_log: Vec<String>,
}

/// The data formats that a node's program can read.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeUpgrade {
    /// The node's name.
    pub name: String,
    /// The newest version of the data formats that the node's program can read.
    pub reads: u32,
    /// Whether the node answers. The cluster releases an upgrade only if all nodes in `UpgradeInfo::nodes` answer.
    pub answers: bool,
}

/// A replica on this node that does not run, although its group needs it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct StoppedReplica {
    /// The name of the group.
    pub group: String,
    /// Why the replica does not run, and what to do about it.
    pub reason: String,
}

/// A replica on this node whose files are damaged.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DamagedReplica {
    /// The name of the group.
    pub group: String,
    /// A description of the damage.
    pub reason: String,
    /// Whether the damaged files were deleted, because the group no longer needs them.
    pub is_deleted: bool,
    /// Whether the replica still runs on the damaged files. It stops when a read meets the damage, or when the other
    /// replicas have a verified majority.
    pub is_running: bool,
}

/// The state of the [verification](crate::FleetConfigBuilder::verify_every) of this node's files.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FileVerification {
    /// When the last complete verification began; `None` before the first has ended.
    pub verified_at: Option<rafted_value::LogTime>,
    /// How long the node has been trying to complete the next verification; zero if none is due.
    pub running_for: Duration,
    /// The damage in the node's write-ahead log. A node with a damaged log cannot start again.
    pub log_damage: Option<String>,
}

/// A disk that hangs, is full or has failed, as its node has reported.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskFault {
    /// The name of the node.
    pub node: String,
    /// The error with which the node has stopped; `None` if the disk hangs or is full.
    pub failure: Option<String>,
    /// How long the node's write had been waiting at the time of the last report; zero unless the disk hangs.
    pub waited: Duration,
}
