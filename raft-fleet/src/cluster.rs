//! The cluster group is the Raft group that stores the state of the cluster. This module defines that state: the nodes,
//! the groups, and the removed groups whose replicas are not deleted yet. The code does no I/O, and the state changes
//! only through commands. Every node also keeps a read-only *copy* of the state, which it updates with deltas (see
//! [`Cluster::delta`]).
//!
//! ```text
//! node:   (new) --Register--> Active --Drain-----> Draining --RemoveNode--> (gone)
//!                              |  ^  <--Activate--
//!                        Purge v  | Register
//!                             Dead (its data may return)
//!
//! group:  AddGroup --> Forming --Found--> Founded --SetRunning--> Running --RemoveGroup--> removed, until every
//!                      |     ^                                                             node has cleaned up
//!                      |     ^           |             ^  |
//!                      +-----+-----------+             |  | Recover: a new incarnation after the majority was lost
//!                       Reform: other founders,        |  v (also allowed in the phase Founded)
//!                       a new incarnation              Recovering (SetRunning ends it)
//! ```
//!
//! The nodes that should hold a group's replicas are its *assigned* nodes. They are stored, or chosen by a hash
//! (`assignments.rs`). The *founders* of a group are the nodes that create its first replicas. A new group waits
//! in `Forming` until it has enough founders: more than half the number of its assigned nodes. The command `Found`
//! (from "to found") then records the founders' replicas. Only these may be initialized as the group's first Raft
//! members.
//!
//! The command `Reform` chooses other founders. It is always safe before `Found`, because the replicas are still empty.
//! After `Found`, it is allowed only if all founders have lost their data, because then nothing is left of the group.
//!
//! A group's *value* is the state that it replicates. A client can add a group with an initial value. The client may
//! crash before the new replicas have received this value, so the cluster group stores the value for them. Once the new
//! group is `Running`, a majority of its replicas has the value, and the cluster group drops it. The size of initial
//! values is limited, and the nodes' copies of the state do not include them.
//!
//! `AddGroup`, `Reform` and `Recover` each begin a new *incarnation* of a group: a separate Raft group under the same
//! name. The incarnation's number is the log index of the command, so no two incarnations have the same number.
//!
//! Each data directory has a random number, its *directory number* (`node_id`). A node that restarts with an empty
//! directory keeps its name, but gets a new directory number. The cluster treats it as a different node.

mod value;
pub(crate) mod assignments;
pub(crate) mod imports;
mod groups;
mod nodes;
pub(crate) mod min_replicas;
pub(crate) mod replica_report;
pub(crate) mod placement;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use rafted_value::encoded::EncodedValue;
use rafted_value::hosting::StoredReplica;
use rafted_value::rkyv::with::Skip;
use rafted_value::{Member, ReplicaId, messages};

use crate::cluster::assignments::{Assign, Assignments};
use crate::cluster::replica_report::Recovery;

/// The name of the cluster group. No other group can have this name. A hash of this name determines which nodes hold
/// the cluster group's replicas, just as it does for other groups.
pub(crate) const CLUSTER_GROUP: &str = "cluster";
/// The incarnation number that the cluster group's replicas normally have. A recovery of the whole cluster may *set
/// aside* some replicas of this group: they stay on disk, but are not used. The recovery marks them with a different
/// incarnation number: the cluster's new *generation*, a counter that increases with each such recovery.
pub(crate) const CLUSTER_INCARNATION: u64 = 0;

/// Whether a recovery of the whole cluster has set this replica of the cluster group aside. Such a replica stays on
/// disk, but is not used.
pub(crate) fn is_set_aside(stored: &StoredReplica) -> bool {
    stored.group == CLUSTER_GROUP && stored.incarnation != CLUSTER_INCARNATION
}

messages! {
    /// The state of the cluster. The cluster group replicates it, and every node has a copy.
    #[derive(Default)]
    pub(crate) struct Cluster {
        /// The log index of the last command that changed anything.
        pub(crate) changed_at: u64,
        /// The log index of the last entry that was dropped from `forgotten`, the bounded list of recently removed
        /// nodes and groups.
        horizon: u64,
        nodes: BTreeMap<String, Arc<NodeRecord>>,
        groups: BTreeMap<String, Arc<GroupRecord>>,
        removed: BTreeMap<String, Arc<RemovedGroup>>,
        /// The initial values of groups that do not run yet, at most [`MAX_INITIAL_VALUES`]. Copies of the state do not
        /// include them, so a node queries the cluster group when it needs an initial value.
        initial_values: BTreeMap<String, Arc<InitialValue>>,
        /// The directory numbers of removed nodes, newest last. A node with such a directory can never register again.
        /// The list has at most [`MAX_REMOVED_NODE_IDS`] entries, and copies of the state do not include it.
        removed_node_ids: VecDeque<u64>,
        /// The most recent removals of nodes and groups, each with its log index, in log order. Deltas use them to tell
        /// copies what to remove. At most [`MAX_FORGOTTEN`].
        forgotten: VecDeque<(u64, Forgotten)>,
        /// Snapshots store this field as a second piece, so that the first piece is the same in all versions.
        #[rkyv(with = Skip)]
        pub(crate) assignments: Assignments,
    }

    /// A registered node.
    pub(crate) struct NodeRecord {
        pub(crate) node_id: u64,
        pub(crate) boot: u64,
        /// Each start of a node gets a random number, which the node records in its data directory. This field holds
        /// the latest such number that the node has registered. If the directory later lacks this number, the directory
        /// was *rolled back*: it was replaced by an older copy.
        pub(crate) number: u64,
        /// The random id of the node's process. The process sends this id on its connections.
        pub(crate) start: u64,
        pub(crate) zone: String,
        pub(crate) address: String,
        pub(crate) attributes: BTreeMap<String, String>,
        /// The types of groups of which the node can hold replicas.
        pub(crate) types: BTreeSet<String>,
        pub(crate) phase: NodePhase,
        /// The log time at which the cluster group's leader marked the node as unreachable; `None` if the node is
        /// reachable. *Log time* is the time on the cluster group's clock.
        pub(crate) unreachable_since: Option<u64>,
        /// The log time at which the node entered its phase.
        pub(crate) since: u64,
        /// The progress of the drain, while the node is draining.
        pub(crate) drain: Option<Drain>,
        /// The directory numbers of earlier nodes with this name, newest last. A node with such a directory can never
        /// register again. At most [`MAX_FENCED`].
        pub(crate) fenced: Vec<u64>,
        pub(crate) changed_at: u64,
    }

    /// The progress of a drain, according to the node's latest report.
    #[derive(Copy, Eq)]
    pub(crate) struct Drain {
        /// The number of replicas that are left on the node, its replica of the cluster group included.
        pub(crate) replicas: u64,
        /// The number of these replicas that lead their groups.
        pub(crate) leaderships: u64,
        /// The log time at which these numbers last changed.
        pub(crate) since: u64,
    }

    /// The phase of a node, which determines whether it holds replicas.
    #[derive(Copy, Eq)]
    pub(crate) enum NodePhase {
        /// The node holds replicas.
        Active,
        /// The node moves its replicas away.
        Draining,
        /// The node was unreachable for too long, so the cluster replaces its replicas.
        Dead,
    }

    /// A group.
    pub(crate) struct GroupRecord {
        pub(crate) type_name: String,
        pub(crate) replicas: u32,
        /// Whether the group was added with an initial value, instead of the default of its type.
        pub(crate) has_initial_value: bool,
        /// Whether the group's import can still be cancelled. For older programs, this byte is padding, and zero.
        pub(crate) is_importing: bool,
        pub(crate) incarnation: u64,
        pub(crate) phase: GroupPhase,
        /// The last recovery of the group. It is kept after the recovery has ended, because a node with a surviving
        /// replica may need to read it much later.
        pub(crate) recovery: Option<Recovery>,
        changed_at: u64,
    }

    /// The phase of a group between its creation and its removal.
    #[derive(Eq)]
    pub(crate) enum GroupPhase {
        /// These nodes are asked to make the first replicas; the preferred leader comes first.
        Forming { founders: Vec<String> },
        /// These replicas are the first members. The first founder that still has its data initializes the group.
        Founded { founders: Vec<FirstMember> },
        /// The group has had a leader. From now on, the group's own leader manages its membership.
        Running,
        /// The group lost its majority, and its surviving replicas become the members of a new incarnation.
        Recovering,
    }

    /// One of the first members of a group. The first members of the cluster group have this type, too.
    #[derive(Eq)]
    pub(crate) struct FirstMember {
        pub(crate) node: String,
        pub(crate) node_id: u64,
        pub(crate) zone: String,
        pub(crate) replica: u64,
    }

    /// The initial value of a group, and the log time at which the group was added. The new group's own clock starts at
    /// that time, so that timestamps in the value are never ahead of this clock.
    #[derive(Eq)]
    pub(crate) struct InitialValue {
        pub(crate) value: EncodedValue,
        pub(crate) log_time_ms: u64,
    }

    /// A removed group. Its name can be used again once all nodes in `pending` have deleted their replicas.
    pub(crate) struct RemovedGroup {
        /// Replicas of this incarnation and of earlier ones are deleted.
        pub(crate) incarnation: u64,
        /// The nodes that have not deleted their replicas yet.
        pub(crate) pending: BTreeSet<String>,
        changed_at: u64,
    }

    /// A node or group that was removed from the state.
    #[derive(Eq)]
    pub(crate) enum Forgotten {
        Node(String),
        Group(String),
        RemovedGroup(String),
    }

    /// A command that changes the state.
    pub(crate) enum Command {
        /// Records that a node has started. Idempotent.
        Register(Registration),
        /// Records whether the leader of the cluster group can reach a node. Idempotent.
        SetReachable { node: String, node_id: u64, reachable: bool },
        /// Declares a node dead, so that its replicas are replaced. Idempotent.
        Purge { node: String, node_id: u64 },
        /// Begins to drain a node.
        Drain { node: String },
        /// Records the progress of a drain. Idempotent.
        ReportDrain { node: String, node_id: u64, replicas: u64, leaderships: u64 },
        /// Cancels the drain of a node.
        Activate { node: String },
        /// Removes a node that was drained, or is dead or unreachable.
        RemoveNode { node: String },
        /// Adds a group. If `value` is `None`, the group starts with the default value of its type.
        AddGroup { group: String, type_name: String, replicas: u32, value: Option<EncodedValue> },
        /// Chooses other founders for a new group. `without` lists the nodes that failed to create a replica. They are
        /// not chosen as founders, but get their replicas later. In the phase `Forming`, the command succeeds even if
        /// too few founders are available. The group then waits for more nodes. In the phase `Founded`, the command is
        /// allowed only if all former founders have lost their data.
        Reform { group: String, incarnation: u64, without: Vec<String> },
        /// Records the replicas that the founders have created, as `(node, directory number, replica id)`. They become
        /// the group's first members.
        Found { group: String, incarnation: u64, replicas: Vec<(String, u64, u64)> },
        /// Records that the group has a leader. Idempotent.
        SetRunning { group: String, incarnation: u64 },
        RemoveGroup { group: String },
        /// Changes the number of replicas of a group. Idempotent.
        SetReplicas { group: String, replicas: u32 },
        /// Begins a new incarnation of a group with its surviving replicas. Idempotent. `absent` lists the name and
        /// directory number of each node that did not answer. The recovery abandons the replicas on these nodes.
        Recover { group: String, recovery: Recovery, absent: Vec<(String, u64)> },
        /// Records that a node has deleted its replicas of these removed groups. Idempotent.
        CleanedUp { node: String, groups: Vec<(String, u64)> },
        /// Removes a group that still waits for its imported value.
        CancelImport { group: String, incarnation: u64 },
        /// The box keeps the encoding of the other commands.
        Assign(Box<Assign>),
    }

    /// The registration of a node.
    pub(crate) struct Registration {
        pub(crate) node: String,
        pub(crate) node_id: u64,
        /// The node's history of starts, as recorded in its data directory. Each start is a pair of a *boot number* and
        /// a random number. The boot number increases with every start. The current start comes last.
        pub(crate) starts: Vec<(u64, u64)>,
        pub(crate) start: u64,
        pub(crate) zone: String,
        pub(crate) address: String,
        pub(crate) attributes: BTreeMap<String, String>,
        /// The types of groups of which the node can hold replicas.
        pub(crate) types: BTreeSet<String>,
        /// Whether the node may take over the name of an unreachable node immediately, instead of waiting until that
        /// node is declared dead.
        pub(crate) replace: bool,
    }

    /// The reply to a command. In `Done`, `index` is a log index at which the state includes the change.
    #[derive(Eq)]
    pub(crate) enum Reply {
        Done { index: u64 },
        Refused(Refusal),
    }

    /// Why a command has changed nothing.
    #[derive(Eq, thiserror::Error)]
    pub(crate) enum Refusal {
        /// The data directory was rolled back: it has no record of the node's last registered start.
        #[error("the data directory is at boot {given}, but the cluster has registered boot {registered}")]
        RolledBack { given: u64, registered: u64 },
        #[error("a node with another data directory has taken over this name")]
        Fenced,
        #[error("this data directory belongs to a node that was removed")]
        Removed,
        #[error("a node with another data directory runs under this name at {address}")]
        NameInUse { node_id: u64, address: String },
        #[error("this name belongs to a node with another data directory, which is unreachable but not purged yet")]
        WaitsForPurge { node_id: u64, since: u64 },
        #[error("no node can take a replica now")]
        NoNodes,
        #[error("there is no such node")]
        NodeNotFound,
        #[error("the node is in use")]
        NodeInUse,
        #[error("the node is being drained already")]
        AlreadyDraining,
        #[error("the node is active already")]
        AlreadyActive,
        /// The node is dead. It becomes active again automatically when it returns.
        #[error("the node is dead")]
        NodeDead,
        #[error("no other active node is reachable to take over the node's replicas")]
        LastNode,
        #[error("there is a group of this name already")]
        GroupExists,
        #[error("too many groups with an initial value have no leader yet")]
        TooManyInitialValues,
        #[error("a removed group of this name is still being cleaned up by {}", pending.join(", "))]
        CleanupOngoing { pending: Vec<String> },
        #[error("there is no such group")]
        GroupNotFound,
        #[error("the cluster's state has changed since this was decided")]
        Outdated,
        /// The node is reachable, so it can be removed only after it has moved its replicas away. `replicas` is their
        /// number in the node's last report; `None` if the node has sent no report yet.
        #[error("the node is still moving its replicas to other nodes")]
        StillDraining { replicas: Option<u64> },
        #[error("node {node} is reachable, but the recovery assumes that it is not and would abandon its replica")]
        Answers { node: String },
        #[error("only {able} nodes can hold a replica of the new group now, but {needed} are needed")]
        TooFewNodes { able: u64, needed: u64 },
    }

    /// A linearizable query.
    pub(crate) enum Query {
        /// Asks for the incarnation of a group, to find out whether a replica is still needed.
        Incarnation { group: String },
        /// Asks for the initial value of a group that does not run yet.
        InitialValue { group: String, incarnation: u64 },
        /// Asks for the log index of the last change, to find out whether a copy is up to date.
        ChangedAt,
    }

    /// The answer to a query.
    #[derive(Eq)]
    pub(crate) enum Answer {
        /// `current` is the incarnation of the group; `None` if the group does not exist. `spared` lists the replicas
        /// that a recovery has kept. They will move to the current incarnation. All other replicas of older
        /// incarnations can be deleted.
        Incarnation { current: Option<u64>, spared: Vec<u64>, index: u64 },
        /// The initial value; `None` if the group runs already, or if its incarnation differs from the one in the
        /// query.
        InitialValue(Option<InitialValue>),
        ChangedAt(u64),
    }

    /// The changes since a log index. Nodes apply them to their copies.
    pub(crate) struct Delta {
        changed_at: u64,
        horizon: u64,
        /// Whether this is the complete state. A copy then drops everything that is not in it.
        whole: bool,
        nodes: BTreeMap<String, Arc<NodeRecord>>,
        groups: BTreeMap<String, Arc<GroupRecord>>,
        removed: BTreeMap<String, Arc<RemovedGroup>>,
        forgotten: VecDeque<(u64, Forgotten)>,
        /// Messages carry this field beside the delta, because older clients read the other fields.
        #[rkyv(with = Skip)]
        pub(crate) assignments: Assignments,
    }
}

/// Methods that read the state.
impl Cluster {
    pub(crate) fn node(&self, name: &str) -> Option<&NodeRecord> {
        self.nodes.get(name).map(Arc::as_ref)
    }

    pub(crate) fn group(&self, name: &str) -> Option<&GroupRecord> {
        self.groups.get(name).map(Arc::as_ref)
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = (&String, &NodeRecord)> {
        self.nodes.iter().map(|(name, node)| (name, node.as_ref()))
    }

    fn active(&self) -> impl Iterator<Item = (&String, &NodeRecord)> {
        self.nodes().filter(|(_, node)| node.phase == NodePhase::Active)
    }

    /// Returns an upper bound on the log index of the last change to any node. The bound is at least `horizon`, because
    /// the entries that were dropped from `forgotten` may include the removal of a node. Copies of the same state
    /// return the same index.
    pub(crate) fn nodes_changed_at(&self) -> u64 {
        let removed = self.forgotten.iter().rev().find(|(_, forgotten)| matches!(forgotten, Forgotten::Node(_)));
        let nodes = self.nodes.values().map(|node| node.changed_at);
        nodes.chain(removed.map(|(at, _)| *at)).fold(self.horizon, u64::max)
    }

    /// Whether applying `delta` to this copy may change a node, or [`Self::nodes_changed_at`].
    pub(crate) fn may_change_nodes(&self, delta: &Delta) -> bool {
        delta.whole || !delta.nodes.is_empty() || !delta.forgotten.is_empty() || delta.horizon > self.horizon
    }

    /// Whether another copy has the same nodes, ignoring the progress of drains and `changed_at`.
    pub(crate) fn has_same_nodes(&self, other: &Self) -> bool {
        let same = |(a, b): (&Arc<NodeRecord>, &Arc<NodeRecord>)| {
            let rest = |node: &NodeRecord| NodeRecord { drain: None, changed_at: 0, ..node.clone() };
            Arc::ptr_eq(a, b) || a == b || rest(a) == rest(b)
        };
        self.assignments.full == other.assignments.full
            && self.nodes.keys().eq(other.nodes.keys())
            && self.nodes.values().zip(other.nodes.values()).all(same)
    }

    /// Whether a node of this name was removed, as far as this copy remembers.
    pub(crate) fn was_removed(&self, name: &str) -> bool {
        self.forgotten.iter().any(|(_, forgotten)| matches!(forgotten, Forgotten::Node(node) if node == name))
    }

    /// Whether a node with this name and directory number is registered, and not known to be unreachable.
    pub(crate) fn reaches(&self, name: &str, node_id: u64) -> bool {
        self.node(name).is_some_and(|node| node.node_id == node_id && node.unreachable_since.is_none())
    }

    pub(crate) fn count_groups(&self) -> u32 {
        u32::try_from(self.groups.len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = (&String, &GroupRecord)> {
        self.groups.iter().map(|(name, group)| (name, group.as_ref()))
    }

    /// Returns the groups that have changed since this log index.
    pub(crate) fn groups_since(&self, index: u64) -> impl Iterator<Item = (&String, &GroupRecord)> {
        self.groups().filter(move |(_, group)| group.changed_at > index)
    }

    /// Returns the groups whose number of replicas or whose stored nodes have changed since the copy `older`.
    pub(crate) fn reassigned_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = &'a String> {
        let is_resized =
            |name: &String, group: &GroupRecord| older.group(name).is_some_and(|o| o.replicas != group.replicas);
        let groups = self.groups_since(older.changed_at);
        let resized = groups.filter(move |(name, group)| is_resized(name, group)).map(|(name, _)| name);
        resized.chain(self.assignments.changed_since(older.changed_at))
    }

    pub(crate) fn removed(&self) -> impl Iterator<Item = (&String, &RemovedGroup)> {
        self.removed.iter().map(|(name, group)| (name, group.as_ref()))
    }

    /// Returns the nodes to which a group's replicas are assigned, the preferred leader first. Unreachable nodes stay
    /// assigned until they are dead. The cluster's minimum may raise `replicas`.
    pub(crate) fn places(&self, group: &str, replicas: u32) -> Vec<&str> {
        self.choose(group, self.active(), self.effective_replicas(replicas))
    }

    /// Returns the assigned nodes that cannot hold a replica of the group, because their programs lack the group's
    /// type. Such a node gets its replica once it runs a program with that type.
    pub(crate) fn assigned_without_type(&self, name: &str, group: &GroupRecord) -> Vec<&str> {
        let mut places = self.places(name, group.replicas);
        places.retain(|place| self.node(place).is_some_and(|node| !node.types.contains(&group.type_name)));
        places
    }

    /// Whether all active nodes know this type, so that each of them can hold replicas of its groups.
    pub(crate) fn all_have_type(&self, type_name: &str) -> bool {
        self.active().all(|(_, node)| node.types.contains(type_name))
    }

    /// Returns the minimum number of founders of a group: a majority of its assigned nodes. With fewer founders,
    /// acknowledged commands would be on fewer disks than users expect from the group's number of replicas.
    pub(crate) fn founders_needed(&self, group: &str, replicas: u32) -> usize {
        self.places(group, replicas).len() / 2 + 1
    }

    /// Returns the number of active nodes that know this type, including unreachable nodes.
    pub(crate) fn count_with_type(&self, type_name: &str) -> usize {
        self.active().filter(|(_, node)| node.types.contains(type_name)).count()
    }

    /// Whether enough nodes are available as founders of the group now, not counting the nodes in `without`.
    pub(crate) fn has_founders(&self, name: &str, group: &GroupRecord, without: &[String]) -> bool {
        self.eligible_founders(name, group.replicas, &group.type_name, without).len()
            >= self.founders_needed(name, group.replicas)
    }

    /// Whether a founder of a forming group is draining, dead or removed. Such a founder may hold an empty replica,
    /// which it may delete only after the replica's incarnation has ended. So the group then needs a new incarnation.
    pub(crate) fn has_leaving_founder(&self, group: &GroupRecord) -> bool {
        let GroupPhase::Forming { founders } = &group.phase else { return false };
        founders.iter().any(|founder| self.node(founder).is_none_or(|node| node.phase != NodePhase::Active))
    }

    /// Returns the nodes that vote in the cluster group: at most `most` (3, 5 or 7), spread over zones. Their number is
    /// odd, because an even number of voters does not help: four voters tolerate one failure, just like three. A
    /// cluster of two nodes is the exception: both vote, so that each has all data.
    /// The cluster's minimum number of replicas may raise `most`.
    pub(crate) fn voters(&self, most: u32) -> Vec<&str> {
        self.choose(CLUSTER_GROUP, self.active(), voter_count(self.active().count(), most.max(self.min_replicas())))
    }

    /// Returns the changes since a log index; `None` if nothing has changed. If `forgotten` no longer reaches back to
    /// that index, returns the complete state.
    pub(crate) fn delta(&self, since: u64) -> Option<Delta> {
        if since >= self.changed_at {
            return None;
        }
        let whole = since < self.horizon || since == 0;
        let since = if whole { 0 } else { since };
        Some(Delta {
            changed_at: self.changed_at,
            horizon: self.horizon,
            whole,
            nodes: changed(&self.nodes, |node| node.changed_at > since),
            groups: changed(&self.groups, |group| group.changed_at > since),
            removed: changed(&self.removed, |group| group.changed_at > since),
            forgotten: self.forgotten.iter().filter(|(at, _)| *at > since).cloned().collect(),
            assignments: self.assignments.since(since),
        })
    }

    /// Applies a delta to this copy. The delta is ignored if it is older than the copy, or has nothing new.
    pub(crate) fn apply(&mut self, delta: Delta) {
        let adds_assignments = delta.whole && self.assignments.is_unused() && !delta.assignments.is_unused();
        if delta.changed_at + u64::from(adds_assignments) <= self.changed_at {
            return;
        }
        if delta.whole {
            *self = Self::default();
        }
        self.changed_at = delta.changed_at;
        for (at, forgotten) in delta.forgotten {
            self.erase(&forgotten);
            self.forgotten.push_back((at, forgotten));
        }
        self.nodes.extend(delta.nodes);
        self.groups.extend(delta.groups);
        self.removed.extend(delta.removed);
        self.assignments.apply(delta.assignments);
        self.bound_forgotten();
        self.horizon = self.horizon.max(delta.horizon);
    }
}

impl NodeRecord {
    /// Whether the node has reported that it has no replicas left.
    pub(crate) fn has_nothing_left(&self) -> bool {
        self.drain.is_some_and(|drain| (drain.replicas, drain.leaderships) == (0, 0))
    }
}

impl GroupRecord {
    /// Returns the replicas that survived the last recovery. They come from earlier incarnations, and will become
    /// replicas of the current one.
    pub(crate) fn spared(&self) -> Vec<u64> {
        let survivors = self.recovery.iter().flat_map(|recovery| &recovery.survivors);
        survivors.map(|survivor| survivor.member.replica).collect()
    }
}

impl FirstMember {
    /// Returns the member for the first entry of the group's log; `None` if the replica id is not valid.
    pub(crate) fn to_member(&self) -> Option<(ReplicaId, Member)> {
        let (name, zone) = (self.node.clone(), self.zone.clone());
        let member = Member { name, node: self.node_id, zone, decided_at: 0, addresses: Vec::new() };
        Some((ReplicaId::new(self.replica)?, member))
    }
}

/// Returns the number of voters of the cluster group in a cluster with `nodes` active nodes: at most `most`.
pub(crate) fn voter_count(nodes: usize, most: u32) -> u32 {
    let count = u32::try_from(nodes).unwrap_or(u32::MAX).min(most);
    if count > 2 && count % 2 == 0 { count - 1 } else { count }
}

fn changed<T>(records: &BTreeMap<String, Arc<T>>, is_changed: impl Fn(&T) -> bool) -> BTreeMap<String, Arc<T>> {
    let changed = records.iter().filter(|(_, record)| is_changed(record));
    changed.map(|(name, record)| (name.clone(), record.clone())).collect()
}

/// Methods that remove entries, and remember the latest removals.
impl Cluster {
    fn forget(&mut self, index: u64, forgotten: Forgotten) {
        self.erase(&forgotten);
        self.forgotten.push_back((index, forgotten));
        self.changed_at = index;
        self.bound_forgotten();
    }

    fn erase(&mut self, forgotten: &Forgotten) {
        match forgotten {
            Forgotten::Node(name) => drop(self.nodes.remove(name)),
            Forgotten::Group(name) => drop((self.groups.remove(name), self.assignments.remove(name))),
            Forgotten::RemovedGroup(name) => drop(self.removed.remove(name)),
        }
    }

    fn bound_forgotten(&mut self) {
        while self.forgotten.len() > MAX_FORGOTTEN {
            if let Some((at, _)) = self.forgotten.pop_front() {
                self.horizon = at;
            }
        }
    }
}

/// The maximum number of stored initial values. A group's initial value is stored until the group has a leader. All
/// voters of the cluster group keep these values in memory.
pub(crate) const MAX_INITIAL_VALUES: usize = 64;
/// The number of removed nodes whose directory numbers are remembered.
const MAX_REMOVED_NODE_IDS: usize = 16_384;
/// The number of removals that are remembered. A copy that has missed more removals gets the complete state.
const MAX_FORGOTTEN: usize = 1_024;
#[cfg(test)]
mod first_forms;
#[cfg(test)]
mod fourth_forms_tests;
#[cfg(test)]
pub(crate) mod tests;
