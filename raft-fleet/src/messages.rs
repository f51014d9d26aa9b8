//! The messages that nodes send to each other. They go to the mailbox `fleet`, either as calls (with a reply) or as
//! casts (without one). Clients send only polls, to the mailbox `clients`. This file does not define the Raft
//! messages, or the commands and queries that are sent to individual groups.
//!
//! A *start* is one run of a node's process. The *initiator* is the node that creates a new cluster. A *promise* is
//! another node's agreement to be one of that cluster's first members (see `bootstrap.rs`). A group's *incarnation* is
//! a number that changes when the group is created anew or recovered. A replica *sleeps* while its group is idle: it
//! sends no messages. The *cluster group* is the Raft group that stores the cluster's state.

pub(crate) mod balancing;

use std::collections::BTreeMap;

use batched_comm::{Message, Request};
use rafted_value::messages;

use self::balancing::{AskWeights, BalanceReport, Weights};
use crate::bootstrap::{BootstrapStatus, ClusterKey};
use crate::cluster::assignments::Assignments;
use crate::cluster::replica_report::{LogEnd, Report};
use crate::cluster::{Delta, FirstMember};

/// The mailbox for the messages below that nodes send to each other.
pub(crate) const FLEET_MAILBOX: &str = "fleet";
/// The mailbox for the requests of clients.
pub(crate) const CLIENTS_MAILBOX: &str = "clients";
/// The mailbox for the traffic of individual Raft groups.
pub(crate) const RAFT_MAILBOX: &str = "raft";

messages! {
    /// Asks a node for its bootstrap state. Sent by nodes that belong to no cluster yet, and by nodes that are
    /// searching for the other nodes of their cluster.
    pub(crate) struct AskBootstrapStatus {
        /// The address at which others reach the sender.
        pub(crate) address: String,
    }

    pub(crate) struct BootstrapStatusReply {
        pub(crate) status: BootstrapStatus,
        /// The names and addresses of the nodes that the replying node knows.
        pub(crate) nodes: BTreeMap<String, String>,
        /// The cluster's entry for the requesting node's name, if there is one. The entry may describe the requesting
        /// node itself, or another node with the same name.
        pub(crate) namesake: Option<Namesake>,
    }

    #[derive(Eq)]
    pub(crate) struct Namesake {
        pub(crate) node_id: u64,
        pub(crate) address: String,
    }

    /// A node's settings for creating a new cluster. Nodes that have waited for a while exchange these settings to find
    /// out why the cluster has not been created.
    #[derive(Eq)]
    pub(crate) struct BootstrapPlan {
        /// The number of nodes with which the cluster should start.
        pub(crate) expect: Option<u32>,
        /// The node that should create the cluster, if the settings name it.
        pub(crate) initiator: Option<String>,
        /// The first *seed*. Seeds are the configured addresses through which a node finds its cluster. If `initiator`
        /// is `None`, the node at this address should create the cluster.
        pub(crate) first_seed: Option<String>,
        /// If the sender is the initiator, the first members that it has found so far, including itself.
        pub(crate) members: Vec<String>,
    }

    /// Sends the initiator a promise. The sender has already synced the promise to disk.
    pub(crate) struct GivePromise {
        pub(crate) cluster: ClusterKey,
        pub(crate) promise: FirstMember,
    }

    /// Whether the initiator has stored the promise.
    pub(crate) struct PromiseTaken {
        pub(crate) taken: bool,
    }

    /// Asks for the sender's latest start, according to the receiver's records. The sender's data directory also
    /// records each start. If the start in the reply is missing there, the directory was replaced by an older copy.
    pub(crate) struct LastStart {
        pub(crate) address: String,
    }

    /// The reply to `LastStart`: the requesting node's latest registered start, as far as the replying node knows.
    pub(crate) struct KnownStart {
        pub(crate) known: Option<NodeStart>,
    }

    /// A start of a node. All fields are zero if the start is unknown. That is the case for a node that has been
    /// contacted, but is not in the cluster's state yet.
    #[derive(Copy, Eq, Default)]
    pub(crate) struct NodeStart {
        pub(crate) node_id: u64,
        pub(crate) boot: u64,
        /// The random number that the node stored in its data directory at this start.
        pub(crate) number: u64,
        /// The random number by which other nodes identify the process when it connects.
        pub(crate) start: u64,
    }

    /// Asks for the changes of the cluster's state since the log index `since`. This is a long poll: if nothing has
    /// changed, the receiver waits a while for a change before it replies.
    pub(crate) struct Follow {
        pub(crate) since: u64,
    }

    pub(crate) enum Followed {
        /// Nothing has changed since the requested log index.
        Unchanged,
        Changed(Delta),
        /// The replying node's copy of the state may be outdated. Either the node is not a voter of the cluster group,
        /// or it knows no leader of that group.
        NotHere,
        /// Replaces `Changed` once the cluster has assignments, so that all its nodes know this variant.
        Assigned(Box<(Delta, Assignments)>),
    }

    /// A client's request for the changes of the cluster's state since the log index `since`. If `cluster` is `None` or
    /// is not the receiver's cluster, the client gets the complete state.
    pub(crate) struct PollState {
        pub(crate) cluster: Option<ClusterKey>,
        pub(crate) since: u64,
    }

    /// Like `PollState`, but the reply may be `Assigned`.
    pub(crate) struct PollAssigned {
        pub(crate) poll: PollState,
        /// Whether the client has got assignments so far. If not, it gets the complete state as soon as there are any.
        pub(crate) has_assignments: bool,
    }

    #[allow(clippy::large_enum_variant, reason = "the layout is released")]
    pub(crate) enum PollStateReply {
        /// Nothing has changed for a while.
        Unchanged,
        Changed { cluster: ClusterKey, delta: Delta },
        /// The replying node does not belong to a cluster at the moment.
        NotHere,
        Assigned(Box<(ClusterKey, Delta, Assignments)>),
    }

    /// Asks a node to create a replica of a group.
    pub(crate) struct CreateReplica {
        pub(crate) group: String,
        pub(crate) incarnation: u64,
        pub(crate) type_name: String,
        /// The log position of the group's current membership, or `None` if the replica is one of the group's first
        /// members. If the request is repeated with the same position, the node returns the replica that it has already
        /// created. The replica can join the group only in the very next membership change.
        pub(crate) after: Option<LogEnd>,
        /// Before the receiver answers, its copy of the cluster's state must have reached this log index.
        pub(crate) known_at: u64,
    }

    #[derive(Eq)]
    pub(crate) enum Created {
        Replica { node_id: u64, replica: u64 },
        Refused(String),
    }

    /// Asks the leader of a group for its members. Sent by a node whose replica may have been removed.
    pub(crate) struct Membership {
        pub(crate) group: String,
        pub(crate) incarnation: u64,
        /// A replica that was created, but apparently never added to the group. If it is not a member, the leader makes
        /// sure that it never becomes one.
        pub(crate) stray: Option<Stray>,
    }

    pub(crate) struct Stray {
        pub(crate) replica: u64,
        /// The log position of the membership that was current when the replica was created. Only the next membership
        /// change can add the replica.
        pub(crate) after: LogEnd,
    }

    #[derive(Eq)]
    pub(crate) enum GroupMembers {
        /// A committed membership, as the leader sees it.
        Committed { position: LogEnd, replicas: Vec<u64> },
        /// The replying node does not lead the group.
        NotHere,
    }

    /// Asks a node which of these replicas it holds.
    pub(crate) struct AskHeld {
        pub(crate) replicas: Vec<u64>,
    }

    /// The reply to `AskHeld`. It lists the requested replicas that are in the node's data directory, whether they are
    /// running or not. A requested replica that is not listed is lost or damaged, and must be replaced.
    pub(crate) struct Held {
        pub(crate) node_id: u64,
        pub(crate) replicas: Vec<u64>,
    }

    /// Reports that the sender has lost its replica of a group, although the group still lists that replica as a
    /// member. The group's leader then replaces the replica, even if the group was hibernating.
    pub(crate) struct Lost {
        pub(crate) group: String,
        pub(crate) incarnation: u64,
    }

    /// Asks a node for the state of its replicas of these groups.
    pub(crate) struct AskReports {
        pub(crate) groups: Vec<String>,
    }

    pub(crate) enum Reports {
        Of { node_id: u64, reports: Vec<Report> },
        /// The replying node is not registered, or cannot read its log.
        NotHere,
    }

    /// Asks a node for the members of the groups that it leads. The reply is paginated: it lists only groups whose
    /// names sort after `after`.
    pub(crate) struct AskMembers {
        pub(crate) after: String,
    }

    pub(crate) struct LedMembers {
        /// The random number that identifies the replying node's process; 0 while the node's replicas are not running.
        pub(crate) start: u64,
        /// The groups in the order of their names.
        pub(crate) groups: Vec<MembersSeen>,
        /// Whether more groups follow.
        pub(crate) more: bool,
    }

    /// The members of a group, as one of its replicas sees them.
    pub(crate) struct MembersSeen {
        pub(crate) group: String,
        pub(crate) incarnation: u64,
        pub(crate) term: u64,
        /// The number of entries in the reporting replica's log.
        pub(crate) entries: u64,
        /// `false` while a membership change is in progress.
        pub(crate) is_settled: bool,
        pub(crate) members: Vec<MemberSeen>,
    }

    pub(crate) struct MemberSeen {
        pub(crate) node: String,
        pub(crate) node_id: u64,
        pub(crate) votes: bool,
        /// Whether the member has answered its leader lately.
        pub(crate) answers: bool,
        /// The number of entries that the member is known to have.
        pub(crate) entries: u64,
    }

    /// Asks a node which of its replicas are not running. The reply is paginated: it lists only groups whose names sort
    /// after `after`.
    pub(crate) struct AskStopped {
        pub(crate) after: String,
    }

    pub(crate) struct Stopped {
        /// The replicas in the order of their groups' names.
        pub(crate) replicas: Vec<StoppedAt>,
        /// Whether more replicas follow.
        pub(crate) more: bool,
    }

    /// A group whose replica is not running on the replying node.
    #[derive(Eq, PartialOrd, Ord)]
    pub(crate) struct StoppedAt {
        pub(crate) group: String,
        pub(crate) incarnation: u64,
    }

    /// Reports that one of the receiver's replicas was removed from its group. `position` is the log position of the
    /// committed membership that proves the removal.
    pub(crate) struct Released {
        pub(crate) group: String,
        pub(crate) incarnation: u64,
        pub(crate) replica: u64,
        pub(crate) position: LogEnd,
    }

    /// Lists groups that the sender leads, or no longer leads.
    pub(crate) struct Leading {
        pub(crate) groups: Vec<Led>,
    }

    /// Asks the receiver to put its replicas of these idle groups to sleep.
    pub(crate) struct Sleep {
        pub(crate) requests: Vec<SleepRequest>,
    }

    /// A replica that should go to sleep, and the state of its leader.
    #[derive(Eq)]
    pub(crate) struct SleepRequest {
        /// The id of the replica that should sleep.
        pub(crate) to: u64,
        /// The replica id of the group's leader.
        pub(crate) leader: u64,
        pub(crate) term: u64,
        /// The position of the leader's last entry.
        pub(crate) last: LogEnd,
    }

    /// Whether each of the replicas sleeps now, in the order of the request.
    pub(crate) struct Slept {
        pub(crate) asleep: Vec<bool>,
    }

    /// Asks whether these leaders still lead. Sent by a node that holds sleeping members of their groups.
    pub(crate) struct LeaderCheck {
        pub(crate) sleepers: Vec<Sleeper>,
    }

    /// The leader that a sleeping member follows, and that leader's term.
    #[derive(Copy, Eq)]
    pub(crate) struct Sleeper {
        pub(crate) leader: u64,
        pub(crate) term: u64,
    }

    /// The leaders that no longer lead, by their index in the request.
    pub(crate) struct LeaderCheckReply {
        pub(crate) not_leading: Vec<u32>,
    }

    /// Reports that the sender's disk hangs or has failed. The fields are those of `DiskFault`.
    pub(crate) struct DiskReport {
        pub(crate) failure: Option<String>,
        pub(crate) waited_ms: u64,
    }

    /// Starts a purge, unless the receiver's process already knows this id.
    pub(crate) struct AskPurge {
        pub(crate) id: u64,
    }

    pub(crate) enum PurgeProgress {
        Running,
        Done,
        /// The purge is stuck for this reason. The node keeps trying.
        Failed(String),
    }

    /// Asks a node whether the files of its replicas are intact.
    pub(crate) struct AskVerified {
        /// The id of each replica, and how many ms ago its verification may have ended.
        pub(crate) replicas: Vec<(u64, u64)>,
    }

    pub(crate) struct Verified {
        /// The verdict on each requested replica that the node has.
        pub(crate) verdicts: Vec<(u64, Verdict)>,
    }

    #[derive(Copy, Eq)]
    pub(crate) enum Verdict {
        Pending,
        Intact { runs: bool },
        Damaged,
        /// Never sent. Peers compare the types of their messages, so the variant stays.
        Unsupported,
    }

    /// A request to the node that runs the import `id`.
    pub(crate) struct AskImport {
        pub(crate) id: u64,
        pub(crate) step: ImportStep,
    }

    pub(crate) enum ImportStep {
        /// Asks whether the import still runs.
        Check,
        Block { incarnation: u64, number: u64 },
        /// Ends the import for this reason.
        Fail(String),
    }

    pub(crate) enum ImportAnswer {
        Running,
        /// The body of a block; `None` after the last one.
        Block(Option<Vec<u8>>),
        Ended,
    }

    /// The sender gets no answer from `node`, and asks whether the receiver has the same problem.
    pub(crate) struct IsSilent {
        pub(crate) node: String,
    }

    #[derive(Copy, Eq)]
    pub(crate) struct Silence {
        pub(crate) is_silent: bool,
    }

    #[derive(Eq)]
    pub(crate) struct Led {
        pub(crate) group: String,
        pub(crate) incarnation: u64,
        pub(crate) term: u64,
        pub(crate) leads: bool,
        /// The nodes with a replica that votes.
        pub(crate) members: Vec<String>,
    }
}

/// Assigns each message its type number. A message with a reply type is a request.
macro_rules! message_types {
    ($($number:literal $message:ty $(=> $reply:ty)?,)*) => {
        $(
            impl Message for $message {
                const TYPE: u32 = $number;
            }
            $(impl Request for $message {
                type Reply = $reply;
            })?
        )*
    };
}

// Type number 4 is skipped, because it belonged to a request that was removed.
message_types! {
    1 AskBootstrapStatus => BootstrapStatusReply,
    2 GivePromise => PromiseTaken,
    3 LastStart => KnownStart,
    5 Follow => Followed,
    6 CreateReplica => Created,
    7 Membership => GroupMembers,
    8 Released,
    9 Leading,
    10 AskReports => Reports,
    11 AskHeld => Held,
    12 Lost,
    13 AskMembers => LedMembers,
    14 AskStopped => Stopped,
    15 BootstrapPlan => BootstrapPlan,
    20 Sleep => Slept,
    21 LeaderCheck => LeaderCheckReply,
    22 IsSilent => Silence,
    23 DiskReport => (),
    24 AskPurge => PurgeProgress,
    27 AskVerified => Verified,
    30 PollState => PollStateReply,
    31 PollAssigned => PollStateReply,
    40 AskImport => ImportAnswer,
    50 AskWeights => Weights,
    51 BalanceReport,
}
