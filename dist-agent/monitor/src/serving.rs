//! The handles that HTTP handlers use while the node serves requests, with methods that read the cluster's nodes, Raft
//! groups and shards.

use std::time::Duration;

use dist_agent_api::time::rfc3339;
use dist_agent_core::agents::Agents;
use dist_agent_core::agents::nodes::modules_of;
use raft_fleet::Fleet;
use raft_fleet::disaster_recovery::ReplicaProblem;
use raft_fleet::info::{GroupInfo, NodeInfo};
use raft_kv::{KeyHash, Kv, KvError, Phase, ShardInfo};
use rafted_value::LogTime;

use dist_agent_api::bodies::{DrainRow, GroupRow, IncomingReplica, NodeRow, RangeRow, ShardRow};

/// The attribute in which a node publishes the address of its HTTP server.
pub const HTTP_ATTRIBUTE: &str = "http";

/// The attribute in which a node publishes the version of its program.
pub const VERSION_ATTRIBUTE: &str = "version";

/// The attribute in which a node publishes the commit of its program, if it is known.
pub const COMMIT_ATTRIBUTE: &str = "commit";

/// The attribute in which a node publishes the start time of its process, in ms since 1970.
pub const STARTED_ATTRIBUTE: &str = "started";

/// The timeout for reading the state of all replicas. The read runs in the background, to check the node's readiness,
/// so no HTTP request waits for it.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(4);

/// The handles of a node that serves requests. Clones refer to the same node.
#[derive(Debug, Clone)]
pub struct Serving {
    /// The keyspaces.
    pub kv: Kv,
    /// The agents.
    pub agents: Agents,
}

impl Serving {
    /// The fleet, which runs the node's Raft groups.
    pub fn fleet(&self) -> &Fleet {
        self.kv.fleet()
    }

    /// Returns the names of the groups that are assigned to this node. If this node's replica of a group has a problem,
    /// that problem is returned with the name. Returns `None` if the groups could not be read in time.
    pub async fn replicas_here(&self) -> Option<Vec<(String, Option<ReplicaProblem>)>> {
        let name = self.fleet().name().as_str();
        let mut groups = self.fleet().group_replicas(REPLICAS_TIMEOUT).await?;
        groups.retain(|group| group.places.iter().any(|place| place == name));
        Some(groups.into_iter().map(|group| (group.name.clone(), group.lack_on(name))).collect())
    }

    /// Whether the cluster's records of its nodes can be shown. `is_current` says whether this node has just caught up.
    /// During a mere election, the records stay, because a script may remove a node as soon as it is `unreachable`.
    fn trusts_records(&self, is_current: bool) -> bool {
        is_current || !self.fleet().monitor().lacks_majority()
    }

    /// Without a majority, the rows have this node's own observations, and omit the figures that the leader measures.
    pub fn nodes(&self, is_current: bool) -> Vec<NodeRow> {
        let is_current = self.trusts_records(is_current);
        let groups = self.fleet().monitor().observed_groups(is_current);
        let balance = if is_current { self.fleet().monitor().balance_report() } else { Default::default() };
        let count = |is_there: &dyn Fn(&GroupInfo) -> bool| groups.iter().filter(|group| is_there(group)).count();
        let row = |node: NodeInfo| {
            let started: Option<u64> = node.attributes.get(STARTED_ATTRIBUTE).and_then(|millis| millis.parse().ok());
            let usage = balance.nodes.iter().find(|usage| usage.name == node.name);
            let incoming = balance.moves.iter().filter(|copy| copy.to == node.name).map(|copy| IncomingReplica {
                group: copy.group.clone(),
                from: copy.from.clone(),
                bytes: copy.bytes,
            });
            NodeRow {
                bytes: usage.map(|usage| usage.bytes),
                room: usage.and_then(|usage| usage.room),
                load: usage.map(|usage| (usage.load / f64::from(usage.cores.max(1)) * 1e3).round() / 1e3),
                incoming: Some(incoming.collect::<Vec<_>>()).filter(|incoming| !incoming.is_empty()),
                id: format!("{:016x}", node.node_id),
                state: node.state.label().into(),
                http: node.attributes.get(HTTP_ATTRIBUTE).cloned().unwrap_or_default(),
                left: node.drain.map(|drain| drain.replicas),
                since: rfc3339(node.since),
                version: node.attributes.get(VERSION_ATTRIBUTE).cloned(),
                commit: node.attributes.get(COMMIT_ATTRIBUTE).cloned(),
                started_at: started.map(LogTime::from_millis).map(rfc3339),
                modules: modules_of(&node).into_iter().map(|(name, version)| (name.to_owned(), version)).collect(),
                replicas: count(&|group| group.members.contains(&node.name)),
                leads: count(&|group| group.leader.as_ref().is_some_and(|leader| leader.as_str() == node.name)),
                drain: node.drain.map(|drain| DrainRow {
                    replicas: drain.replicas,
                    leaderships: drain.leaderships,
                    since: rfc3339(drain.since),
                }),
                name: node.name,
                zone: node.zone,
                address: node.address,
            }
        };
        self.fleet().monitor().observed_nodes(is_current).into_iter().map(|node| row(node.info)).collect()
    }

    /// Returns the groups with their assigned nodes. Computing the assigned nodes is slow, so use `Fleet::groups` if
    /// you do not need them.
    pub fn groups(&self, is_current: bool) -> Vec<GroupRow> {
        let row = |group: raft_fleet::info::GroupInfo| GroupRow {
            places: self.fleet().places(&group.name, group.replicas),
            name: group.name,
            leader: group.leader.map(|leader| leader.to_string()),
            replicas: group.members,
            unable: group.unable,
            term: group.term,
            state: group.state.label().into(),
        };
        self.fleet().monitor().observed_groups(self.trusts_records(is_current)).into_iter().map(row).collect()
    }

    /// Lists, in hash order, the shards that own a hash greater than `after`.
    pub async fn shards(&self, keyspace: &str, after: Option<KeyHash>, limit: u32) -> Result<Vec<ShardRow>, KvError> {
        Ok(self.kv.shards_after(keyspace, after, limit).await?.into_iter().map(shard_row).collect())
    }
}

fn shard_row(shard: ShardInfo) -> ShardRow {
    let stats = shard.stats.as_ref();
    ShardRow {
        lower: shard.lower.0,
        upper: shard.upper.0,
        keys: stats.map(|stats| stats.keys),
        bytes: stats.map(|stats| stats.bytes),
        load: stats.map(|stats| stats.load),
        phase: stats.map_or("unknown", |stats| phase(&stats.phase)).into(),
        moving: stats.and_then(|stats| moving(&stats.phase)).map(|(_, range)| range),
        group: shard.group,
    }
}

/// Returns the id and the range of the move in which a shard takes part.
pub(crate) fn moving(phase: &Phase) -> Option<(u64, RangeRow)> {
    match phase {
        Phase::Receiving { transfer, .. } | Phase::Sending { transfer, .. } | Phase::Frozen { transfer, .. } => {
            Some((transfer.workflow, RangeRow { lower: transfer.range.lower().0, upper: transfer.range.upper().0 }))
        }
        Phase::Fresh | Phase::Serving { .. } | Phase::Dropped => None,
    }
}

pub(crate) fn phase(phase: &Phase) -> &'static str {
    match phase {
        Phase::Fresh => "fresh",
        Phase::Serving { .. } => "serving",
        Phase::Receiving { .. } => "receiving",
        Phase::Sending { .. } => "sending",
        Phase::Frozen { .. } => "frozen",
        Phase::Dropped => "dropped",
    }
}
