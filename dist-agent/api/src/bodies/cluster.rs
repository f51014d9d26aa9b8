//! The bodies for nodes, Raft groups, modules and live workers.

use std::collections::BTreeMap;

use super::even_null;

answers! {
    Force {
        /// Proceeds even if the node's data may be needed by groups that have lost their majority.
        #[schemars(default)] force: bool,
    }
    /// With `stale`, the list may be outdated, and may omit nodes: the answering node is cut off, or the cluster has no
    /// majority.
    NodeList {
        nodes: Vec<NodeRow>, stale: bool, next?: String,
        /// Present while balancing is paused.
        balancing_paused?: bool,
    }
    /// A node is `unreachable` from about a second after a crash, and `dead` after ten minutes. `started_at` uses the
    /// node's own clock. `replicas` counts the node's replicas. Only a draining node has `left` and `drain`.
    NodeRow {
        name: String,
        /// A hexadecimal number, because many JSON parsers cannot represent 64-bit integers.
        id: String,
        zone: String, address: String, http: String,
        #[schemars(extend("enum" = ["active", "unreachable", "draining", "dead"]))]
        state: String,
        /// When the node entered its state.
        since: String,
        /// The version of dist-agent in the node's program.
        version: Option<String>,
        /// The commit of dist-agent in the node's program, if the build has recorded it.
        commit?: String,
        started_at: Option<String>,
        /// The version of each module on the node.
        modules: BTreeMap<String, u32>,
        replicas: usize,
        /// The number of groups that the node leads.
        leads: usize,
        /// The number of replicas that remain on a draining node.
        left?: u64,
        drain?: DrainRow,
        /// The size of the node's shards. This field and the next ones are up to ten seconds old.
        bytes?: u64,
        /// How many bytes the node's disk can hold in all.
        room?: u64,
        /// The work for the shards that the node leads, as a part of all its cores.
        load?: f64,
        /// The replicas that are being copied to the node.
        incoming?: Vec<IncomingReplica>,
    }
    /// `from` is the node that gives up its replica.
    IncomingReplica { group: String, from: Option<String>, bytes: u64 }
    /// The progress of a draining node. `since` is when these numbers last changed.
    DrainRow { replicas: u64, leaderships: u64, since: String }
    /// With `stale`, the list may be outdated: the answering node is cut off, or the cluster has no majority.
    GroupList { groups: Vec<GroupRow>, stale: bool, next?: String }
    /// `leader` is the node that most recently reported itself as leader. `replicas` names the nodes with voting
    /// replicas. A `hibernating` group is idle, and sends no heartbeats.
    GroupRow {
        name: String, leader: Option<String>, term: u64, replicas: Vec<String>,
        /// The assigned nodes, with the intended leader first. The replicas may still be moving to these nodes.
        places: Vec<String>,
        /// The assigned nodes whose program is too old to host a replica.
        unable: Vec<String>,
        #[schemars(extend("enum" = ["active", "hibernating", "leaderless"]))]
        state: String,
    }
    /// `safe` says whether you may stop any one node now. If `fewest` is below 3, stopping a node can make a group
    /// unavailable, even if `safe` is true.
    Redundancy {
        safe: bool, groups: usize,
        /// The number of groups with a replica that is missing, down or not up to date.
        lacking: usize,
        /// The first few missing replicas.
        first: Vec<MissingReplica>,
        /// The lowest replication factor of a group.
        fewest: Option<usize>,
        /// How many more nodes may fail now, whichever they are.
        may_fail: Option<usize>,
        /// A group that tolerates only `may_fail` failures.
        weakest: Option<String>,
        /// The value of `--replicas` that is in effect.
        replicas: u32,
        /// If `safe` is false because a node's app is missing or broken, the description of that problem.
        app_problem?: String,
    }
    MissingReplica { group: String, node: String, reason: String }
    ModuleList { modules: Vec<ModuleRow> }
    ModuleRow {
        name: String,
        /// The newest version whose commands all nodes can run; 0 if a node does not know the module.
        version: u32,
        /// The newest version that any node has.
        newest: u32,
        /// The nodes that do not know the module. If `version` is 0, the module's commands are refused.
        lacking: Vec<String>,
        /// Whether a GET request for an agent returns its state.
        shows_state: bool,
        /// The methods that HTTP clients may call, if the module is built in, or is written with methods.
        methods?: Vec<MethodRow>,
        /// The indexes in the answering node's program, if the module has any.
        indexes?: Vec<IndexDescription>,
    }
    IndexDescription {
        name: String, description: String,
        /// Whether an agent can have several values.
        each: bool,
        /// If there are several members, a value is an array of them. Otherwise it is the only member.
        members: Vec<IndexMember>,
    }
    /// `type` is the name of the type in Rust, and `schema` is its JSON schema.
    IndexMember { r#type: String, schema: serde_json::Value }
    MethodRow {
        name: String,
        #[schemars(extend("enum" = ["command", "query"]))]
        kind: String,
        description: String,
        /// Present for a constructor, which is refused if the agent exists.
        creates?: bool,
        /// A request with blank arguments.
        body: serde_json::Value,
    }
    WhoAmI {
        #[schemars(extend("enum" = ["read", "write", "admin"]))]
        role: String,
        /// The client's name; null if the node has no list of clients.
        name: Option<String>,
        /// The quotas to which the client is limited; null if it is not limited.
        quotas: Option<Vec<String>>,
        /// The node that answers.
        node: String,
    }
    /// `unheard` names the nodes that did not answer. Their workers are not listed.
    Workers { workers: Vec<WorkerRow>, unheard: Vec<String>, next?: String }
    /// `type` is `group` or `registry`. A registry has `mode` and `nodes`, and a group has the other optional fields.
    /// `workers` counts the live workers on `node`, and `waiting` counts messages.
    WorkerRow {
        name: String, r#type: String, kind: String, node: String, workers: usize, mode?: String, nodes?: Vec<String>,
        busy?: usize, waiting?: usize, restarts?: u64,
        #[serde(deserialize_with = "even_null")] balance?: Option<String>,
        #[serde(deserialize_with = "even_null")] failed_at?: Option<String>,
        #[serde(deserialize_with = "even_null")] failure?: Option<String>,
    }
}
