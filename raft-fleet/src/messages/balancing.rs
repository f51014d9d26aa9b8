//! The messages between the planner and the nodes.

use rafted_value::messages;

messages! {
    /// Asks a node for its resources, and for the weights of the groups that it leads.
    pub(crate) struct AskWeights {}

    pub(crate) struct Weights {
        /// Whether the node has come back from a restart a moment ago.
        pub(crate) has_restarted: bool,
        pub(crate) cores: u32,
        /// `None` if the node keeps its data in memory.
        pub(crate) disk: Option<DiskSpace>,
        pub(crate) groups: Vec<GroupWeight>,
    }

    #[derive(Copy)]
    pub(crate) struct DiskSpace {
        /// The size of the node's tables.
        pub(crate) used: u64,
        pub(crate) free: u64,
        /// The bytes that must stay free.
        pub(crate) reserve: u64,
    }

    pub(crate) struct GroupWeight {
        pub(crate) group: String,
        pub(crate) incarnation: u64,
        pub(crate) term: u64,
        /// The nodes with a voting replica.
        pub(crate) voters: Vec<String>,
        pub(crate) bytes: u64,
        /// The total time that this leader has worked for the group.
        pub(crate) busy_micros: u64,
        pub(crate) family: u64,
        pub(crate) is_pinned: bool,
    }

    /// The figures of the planner's last pass, which it sends to all nodes.
    #[derive(Default)]
    #[non_exhaustive]
    pub struct BalanceReport {
        /// The active nodes that have answered, in the order of their names.
        pub nodes: Vec<NodeUsage>,
        /// The first of the replicas that are being copied.
        pub moves: Vec<ReplicaMove>,
        /// A node that has been too full for a while, and the cause.
        pub imbalance: Option<(String, String)>,
    }

    /// The share of a node.
    #[non_exhaustive]
    pub struct NodeUsage {
        /// The node's name.
        pub name: String,
        /// The size of its replicas.
        pub bytes: u64,
        /// How much its disk can hold in all; `None` if the node keeps its data in memory.
        pub room: Option<u64>,
        /// The time that it works for the groups that it leads, in cores.
        pub load: f64,
        /// Its number of cores.
        pub cores: u32,
    }

    /// A replica that is being copied.
    #[non_exhaustive]
    pub struct ReplicaMove {
        /// The group's name.
        pub group: String,
        /// The node that gives up its replica, if any does.
        pub from: Option<String>,
        /// The node that gets one.
        pub to: String,
        /// The size of the group.
        pub bytes: u64,
    }
}
