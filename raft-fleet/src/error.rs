//! The errors of this crate, one type per operation.

use std::time::Duration;

use batched_comm::error::{BindError, IdentityError, NameError};
use rafted_value::CommandError;
use rafted_value::error::{NotHappened, QueryError, StoreError, UnknownOutcome};

/// Why a node did not start or did not become ready.
#[derive(Debug, thiserror::Error)]
pub enum FleetError {
    /// The name cannot be used.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A setting of the builder is missing or contradicts another one, or a registered type does not match its data.
    #[error("{0}")]
    Setting(String),
    /// The certificate cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The certificate names another node.
    #[error(
        "this node is named {name}, but its certificate is for {certified}; issue a certificate for {name}, or start \
         the node as {certified}"
    )]
    OtherIdentity {
        /// The name that the builder was given.
        name: String,
        /// The name in the certificate.
        certified: String,
    },
    /// The node cannot listen on its address.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The node cannot read data that it stored before it was restarted.
    #[error(
        "the data directory's {what} cannot be read: {reason}; run the program that wrote it, or wipe the directory so \
         that the node joins as a new member"
    )]
    Unreadable {
        /// The part that cannot be read.
        what: &'static str,
        /// The reason.
        reason: String,
    },
    /// This node's replica of the cluster group did not start. The cluster group stores which nodes and groups exist.
    #[error("the cluster group's replica did not start: {0}")]
    Replica(String),
    /// The cluster refused the node.
    #[error(transparent)]
    Refused(#[from] NodeFailure),
}

/// Why a started node is no longer part of its cluster. The failure is permanent, so your program should exit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeFailure {
    /// This node's data directory and its seeds belong to different clusters. The *seeds* are the nodes through which
    /// this node is configured to find its cluster.
    ///
    /// Each recovery or restore of a whole cluster begins a new *generation*, which counts as a different cluster but
    /// keeps the id. So `own` and `other` can be equal.
    #[error(
        "this node belongs to cluster {own:032x}, but its seeds belong to {}; correct the seeds, or wipe the data \
         directory so that the node joins as a new member",
        other_cluster(*own, *other)
    )]
    ForeignCluster {
        /// The cluster of the data directory.
        own: u128,
        /// The cluster of the seeds.
        other: u128,
    },
    /// Another node with this name is running.
    #[error(
        "another node named {name} runs at {address}: stop one of the two, or give this node another name; if this \
         node's data directory is a copy of the other node's, also give this node an empty directory"
    )]
    NameInUse {
        /// The name that was given.
        name: String,
        /// The address of the other node.
        address: String,
    },
    /// The data directory was replaced by an older copy of itself.
    #[error(
        "the data directory was rolled back: its boot number is {given}, but the cluster has registered boot \
         {registered}; wipe the directory so that the node joins as a new member"
    )]
    RolledBack {
        /// The directory's boot number, which counts the starts of the node.
        given: u64,
        /// The boot number that the cluster has registered for this directory.
        registered: u64,
    },
    /// A node with another data directory has taken over the name.
    #[error("another node has taken over the name {name}; wipe the data directory and choose another name")]
    Fenced {
        /// The name that was given.
        name: String,
    },
    /// The node was removed from the cluster.
    #[error("this node was removed from the cluster; wipe the data directory before it joins again")]
    Removed,
    /// The node could not read or write its log. One possible cause is that the log was written by a newer version of
    /// the program than the one that is running.
    #[error(
        "this node cannot use its log: {0}; if the disk is full or broken, free or repair it. Then start the node again"
    )]
    Storage(String),
    /// The node was shut down.
    #[error("the node was shut down")]
    ShutDown,
    /// The cluster has older data formats than the previous release, and nodes with an older program still run. This
    /// node's former program can still use its data.
    #[error(
        "the cluster has forms below {oldest}, and {} an older program, so this node cannot start; its former \
         program can still use its data. To upgrade, stop all nodes, copy their data directories, and start all \
         with this program. To upgrade node by node instead, first bring the cluster to the release with forms \
         {oldest} (see CHANGELOG.md), end any hold, and run `ctl upgrade release` or `Fleet::release_upgrade` there",
        if nodes.len() == 1 { format!("{} runs", nodes[0]) } else { format!("{} run", nodes.join(", ")) },
        oldest = rafted_value::Forms::OLDEST
    )]
    OlderNodes {
        /// The nodes that run an older program.
        nodes: Vec<String>,
    },
}

/// Why a client did not connect to its cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The client cannot bind a socket, or its identity cannot be used.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// No seed was given.
    #[error("no seed was given; give the addresses of some nodes of the cluster, or add a discovery")]
    NoSeeds,
    /// The certificates of the client and of the seeds are from different CAs, or a certificate has expired.
    #[error(
        "the seeds and this client have certificates from different CAs, or a certificate has expired: {tried}; issue \
         the client a certificate from the nodes' CA, or correct the seeds"
    )]
    Untrusted {
        /// The seeds that were tried, each with the result of the attempt.
        tried: String,
    },
    /// Each seed either did not answer, or is not a member of a cluster yet.
    #[error(
        "no node of a cluster has answered within {waited:?}: {tried}; start the nodes, or use seeds that can be \
         reached from here"
    )]
    NoAnswer {
        /// How long the client tried.
        waited: Duration,
        /// The seeds that were tried, each with the result of the attempt.
        tried: String,
    },
    /// The seeds belong to different clusters.
    #[error("the seeds belong to two clusters, {one:032x} and {other:032x}; use seeds from only one cluster")]
    SeveralClusters {
        /// The first cluster.
        one: u128,
        /// The second cluster.
        other: u128,
    },
}

/// Why a group was not added, changed or removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// The name cannot be used.
    #[error(
        "{name:?} is not a valid group name: a name has 1 to {max_bytes} bytes, has no control characters, and is not \
         \"cluster\""
    )]
    InvalidName {
        /// The name that was given.
        name: String,
        /// The maximum length of a name, in bytes.
        max_bytes: usize,
    },
    /// The requested number of replicas is 0.
    #[error("a group needs at least one replica")]
    NoReplicas,
    /// The type of the group's value was not registered with this node's builder.
    #[error("the type {type_name} is not registered on this node; register it before the node starts, on every node")]
    UnknownType {
        /// The name of the type.
        type_name: String,
    },
    /// A group with this name exists.
    #[error("there is a group {name} already")]
    AlreadyExists {
        /// The name that was given.
        name: String,
    },
    /// Some nodes still hold replicas of a removed group with this name.
    #[error("the removed group {name} is still being cleaned up by {}; retry later", pending.join(", "))]
    CleanupOngoing {
        /// The name that was given.
        name: String,
        /// The nodes that have not yet confirmed that they deleted their replicas.
        pending: Vec<String>,
    },
    /// The initial value is too large.
    #[error(
        "the value takes {bytes} bytes, but an initial value may take at most {max_bytes}; export a group with \
         this value, and call `import_group`, or send a part of the value in commands"
    )]
    ValueTooLarge {
        /// The encoded size of the value.
        bytes: usize,
        /// The maximum size in bytes.
        max_bytes: usize,
    },
    /// The initial value cannot be encoded, or its encoding cannot be decoded.
    #[error("the value cannot be encoded and decoded: {reason}; check the value's `write_pieces` and `read_pieces`")]
    InvalidValue {
        /// The reason.
        reason: String,
    },
    /// The cluster already stores the maximum number of initial values. It stores a new group's initial value until
    /// that group has elected its first leader.
    #[error("{max} groups with an initial value have no leader yet (the maximum); retry once one has a leader")]
    TooManyWaiting {
        /// The maximum number of such groups.
        max: usize,
    },
    /// No group has this name.
    #[error("there is no group {name}")]
    NotFound {
        /// The name that was given.
        name: String,
    },
    /// No node can hold a replica. To hold one, a node must be active and reachable, and must have registered the
    /// group's type.
    #[error("no active node is reachable and knows the group's type; retry when such a node runs")]
    NoNodes,
    /// The group was added, but did not elect a leader before the call timed out. It will elect one later.
    #[error("the group {name} was added, but has no leader after {waited:?}; it elects one when its nodes answer")]
    NoLeader {
        /// The name that was given.
        name: String,
        /// How long this call waited.
        waited: Duration,
    },
    /// The group was added, but it can elect a leader only after more nodes have registered its type.
    #[error(
        "the group {name} was added, but needs {needed} nodes for its replicas, and the nodes {} do not know the type \
         {type_name}; start them with a program that registers it", nodes.join(", ")
    )]
    TypeMissing {
        /// The name that was given.
        name: String,
        /// The name of the type.
        type_name: String,
        /// The nodes that should hold a replica but have not registered the type.
        nodes: Vec<String>,
        /// The number of replicas that the group needs to elect its first leader.
        needed: usize,
    },
    /// The change was not made and will not be.
    #[error("nothing was changed: {0}")]
    NotHappened(NotHappened),
    /// The change may have been made, or may still be made later.
    #[error("the change may or may not have been made: {0}; check the groups")]
    Unknown(UnknownOutcome),
    /// An internal error occurred in the cluster group.
    #[error("the cluster group failed: {0}")]
    Failed(String),
}

/// Why a group was not imported.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The file was refused. Nothing has changed.
    #[error("the file was not imported, because {0}")]
    File(rafted_value::error::FileError),
    /// The cluster has refused the group, or the outcome is unknown.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The cluster has removed the unfinished group. You can repeat the import.
    #[error("the import of {name} was cancelled, and can be repeated: {reason}")]
    Cancelled {
        /// The name that was given.
        name: String,
        /// The cause.
        reason: String,
    },
}

rafted_value::versioned_types::from_causes!(ImportError: File(rafted_value::error::FileError));

/// Why a node was not drained, activated or removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// No node has this name.
    #[error("there is no node {name}")]
    NotFound {
        /// The name that was given.
        name: String,
    },
    /// The node cannot be removed, because it is active and reachable.
    #[error("node {name} is in use; drain it first, or stop it")]
    InUse {
        /// The name that was given.
        name: String,
    },
    /// The node was not removed, because groups without a majority may need its data.
    #[error(
        "groups without a majority may need the data of node {name} (known so far: {:?}); start the node again, or if \
         its data is lost, call `force_remove_node` and recover the groups",
        &groups[..groups.len().min(5)]
    )]
    Needed {
        /// The name that was given.
        name: String,
        /// These groups. The list is empty if too few nodes have answered.
        groups: Vec<String>,
    },
    /// The node is being drained already.
    #[error(
        "node {name} is being drained already; see its progress in the node list, or activate it to cancel the drain"
    )]
    AlreadyDraining {
        /// The name that was given.
        name: String,
    },
    /// The node is not being drained.
    #[error("node {name} is active already")]
    AlreadyActive {
        /// The name that was given.
        name: String,
    },
    /// The node was unreachable for so long that the cluster declared it dead. The cluster replaces the replicas of a
    /// dead node.
    #[error("node {name} is dead; it becomes active again if it returns; if it will never return, remove it")]
    Dead {
        /// The name that was given.
        name: String,
    },
    /// No other node can take the replicas.
    #[error("no other node is active and reachable to take the replicas of node {name}; add or start a node first")]
    LastNode {
        /// The name that was given.
        name: String,
    },
    /// The drain was cancelled before the node had moved all of its replicas away.
    #[error("the drain of node {name} was cancelled: it is active again")]
    Cancelled {
        /// The name that was given.
        name: String,
    },
    /// The node has not moved all of its replicas away yet; the drain continues.
    #[error(
        "node {name} still has {replicas} replicas according to its latest report (waited for {waited:?}); \
         the drain continues, check again later"
    )]
    StillDraining {
        /// The name that was given.
        name: String,
        /// The number of remaining replicas in the node's latest report; 0 before its first report.
        replicas: u64,
        /// How long this call waited.
        waited: Duration,
    },
    /// The change was not made and will not be.
    #[error("nothing was changed: {0}")]
    NotHappened(NotHappened),
    /// The change may have been made, or may still be made later.
    #[error("the change may or may not have been made: {0}; check the nodes")]
    Unknown(UnknownOutcome),
    /// An internal error occurred in the cluster group.
    #[error("the cluster group failed: {0}")]
    Failed(String),
}

/// Why the cluster has not stored a change to a node's attributes, the key-value pairs that the node publishes to other
/// nodes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AttributeError {
    /// Nothing was changed: the key is reserved for this crate.
    #[error("the attribute {key:?} is reserved for raft-fleet; choose another key")]
    Reserved {
        /// The key that was given.
        key: String,
    },
    /// Nothing was changed: the attributes would be too large.
    #[error(
        "this node's attributes would have {bytes} bytes, but the maximum is {max_bytes}; use fewer or shorter ones"
    )]
    TooLarge {
        /// The size that the attributes would have, keys and values together.
        bytes: usize,
        /// The maximum size in bytes.
        max_bytes: usize,
    },
    /// The cluster has not answered in time, or the node is currently not part of the cluster. The node keeps retrying
    /// in the background until the cluster has stored the change.
    #[error("the cluster did not store the changed attributes within {waited:?}; this node keeps retrying")]
    Late {
        /// How long this call waited.
        waited: Duration,
    },
}

/// Why a recovery did not begin. A *recovery* revives groups that have lost their majority.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    /// The plan was made for another cluster.
    #[error("the plan was made for cluster {given:032x}, but this is cluster {own:032x}; make a new plan here")]
    OtherCluster {
        /// The cluster of the plan.
        given: u128,
        /// The cluster of this node.
        own: u128,
    },
    /// This node is not registered in its cluster yet.
    #[error("this node is not registered in its cluster; ask another node, or wait")]
    NotReady,
}

/// Why a text could not be read as a recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this is not a recovery plan: {reason}; pass the plan exactly as it was printed")]
pub struct ParsePlanError {
    /// The reason.
    pub reason: String,
}

/// Describes the cluster `other`. If its id equals `own`, the two clusters differ only in their generations.
fn other_cluster(own: u128, other: u128) -> String {
    if own == other {
        return "another generation of that cluster, because a recovery or restore left out some nodes".into();
    }
    format!("cluster {other:032x}")
}

impl NodeFailure {
    pub(crate) fn storage(error: impl std::fmt::Display) -> Self {
        Self::Storage(error.to_string())
    }
}

impl GroupError {
    /// Whether the change may have been made.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }

    /// Whether it is safe and useful to send the same request again later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::CleanupOngoing { .. } | Self::NoNodes | Self::TooManyWaiting { .. } => true,
            Self::NotHappened(reason) => reason.is_retryable(),
            _ => false,
        }
    }
}

impl NodeError {
    /// Whether the change may have been made.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }

    /// Whether it is safe and useful to send the same request again later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::StillDraining { .. } => true,
            Self::NotHappened(reason) => reason.is_retryable(),
            _ => false,
        }
    }
}

macro_rules! from_commands {
    ($($error:ident)+) => {
        $(impl From<CommandError> for $error {
            fn from(error: CommandError) -> Self {
                match error {
                    CommandError::NotHappened(reason) => Self::NotHappened(reason),
                    CommandError::Unknown(reason) => Self::Unknown(reason),
                    CommandError::Failed(message) => Self::Failed(message),
                }
            }
        })+
    };
}
from_commands!(GroupError NodeError UpgradeRefused);

impl From<QueryError> for GroupError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::NotHappened(reason) => Self::NotHappened(reason),
            QueryError::Failed(message) => Self::Failed(message),
        }
    }
}

/// Why a request to hold or release an upgrade failed. To *release* an upgrade is to make it irreversible: the nodes
/// may then write data that the older program cannot read. A *hold* prevents the release, so that the upgrade can still
/// be rolled back.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeRefused {
    /// The upgrade cannot be released, because an operator has put upgrades on hold.
    #[error("the upgrade is on hold; end the hold first")]
    Held,
    /// This process is a client, not a node.
    #[error("this process is not a node: ask a node")]
    NotANode,
    /// The upgrade cannot be released, because some nodes do not answer or still run an older program.
    #[error("the nodes {} do not answer, or run an older program: upgrade them, or remove them", nodes.join(", "))]
    Lagging {
        /// The names of these nodes.
        nodes: Vec<String>,
    },
    /// A concurrent request has undone this request's change. For example, this request set a hold, and the other
    /// request lifted the hold.
    #[error("another request changed the upgrade at the same time; check its state and try again")]
    Overtaken,
    /// While this request ran, other nodes were trying to release the upgrade. They have not reported the outcome. So
    /// it is unknown whether the upgrade was released.
    #[error(
        "the nodes {} were releasing the upgrade at the same time, and have not reported the outcome; try again",
        nodes.join(", ")
    )]
    Undecided {
        /// The names of these nodes.
        nodes: Vec<String>,
    },
    /// The request was not carried out and will not be.
    #[error(transparent)]
    NotHappened(#[from] NotHappened),
    /// The request may have been carried out, or may still be carried out later.
    #[error("the request may or may not have been carried out: {0}")]
    Unknown(UnknownOutcome),
    /// An internal error occurred in the cluster group.
    #[error("the cluster group failed: {0}")]
    Failed(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_generation_is_not_reported_as_another_cluster() {
        let text = |other| NodeFailure::ForeignCluster { own: 7, other }.to_string();
        assert!(text(7).contains("belong to another generation"), "{}", text(7));
        assert!(text(8).contains(&format!("belong to cluster {:032x};", 8)), "{}", text(8));
    }
}
