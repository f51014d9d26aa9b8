//! The rows that describe a cluster's nodes, Raft groups and shards. They appear in the lists of the HTTP interface and
//! on the page at `/`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A node.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct NodeRow {
    pub(crate) name: String,
    /// The node's id as a hexadecimal string, because many JSON parsers cannot represent 64-bit integers.
    pub(crate) id: String,
    pub(crate) zone: String,
    pub(crate) state: &'static str,
    pub(crate) address: String,
    /// The address of the node's HTTP server.
    pub(crate) http: String,
    /// The number of replicas that remain on a draining node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) left: Option<u64>,
    /// When the node entered its current state.
    pub(crate) since: String,
    /// The version of the node's program. This field and `started_at` are `None` if the node does not publish them.
    pub(crate) version: Option<String>,
    pub(crate) started_at: Option<String>,
    /// The version of each module (agent type) on the node.
    pub(crate) modules: BTreeMap<String, u32>,
    /// The number of groups that have a replica on the node.
    pub(crate) replicas: usize,
    /// The number of groups that the node leads.
    pub(crate) leads: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) drain: Option<DrainRow>,
}

/// The progress of a draining node.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct DrainRow {
    pub(crate) replicas: u64,
    pub(crate) leaderships: u64,
    /// When these numbers last changed.
    pub(crate) since: String,
}

/// A group.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct GroupRow {
    pub(crate) name: String,
    pub(crate) leader: Option<String>,
    pub(crate) replicas: Vec<String>,
    /// The nodes that are assigned to the group, with the intended leader first. The replicas may still be moving to
    /// these nodes.
    pub(crate) places: Vec<String>,
    /// The nodes that are assigned to the group but cannot host a replica. Their program is too old: it lacks the Rust
    /// type of the group's replicated state.
    pub(crate) unable: Vec<String>,
    pub(crate) term: u64,
    pub(crate) state: &'static str,
}

/// A shard of a keyspace.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ShardRow {
    pub(crate) group: String,
    /// The first hash of the shard's range.
    pub(crate) lower: u32,
    /// The last hash of the shard's range.
    pub(crate) upper: u32,
    /// The number of keys. This field and the following fields are unknown while the shard has no leader.
    pub(crate) keys: Option<u64>,
    pub(crate) bytes: Option<u64>,
    /// The cumulative load of the shard's commands and queries. An ordinary command adds 1. A new leader does not know
    /// how many queries its predecessor answered, so this total drops when the leader changes.
    pub(crate) load: Option<u64>,
    pub(crate) phase: &'static str,
    /// The range of hashes that is moving to or from the shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) moving: Option<RangeRow>,
}

/// A range of hashes, both ends included.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct RangeRow {
    pub(crate) lower: u32,
    pub(crate) upper: u32,
}
