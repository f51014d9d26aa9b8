//! Parses the cluster's state from the JSON responses of the HTTP interface. This module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use serde_json::Value;

/// The cluster's nodes, groups and shards at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The state of each node by its name, as the cluster reports it.
    pub nodes: BTreeMap<String, String>,
    /// The Raft groups by their names.
    pub groups: BTreeMap<String, Group>,
    /// The shards of all keyspaces.
    pub shards: Vec<Shard>,
}

/// A Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The node that leads the group.
    pub leader: Option<String>,
    /// The nodes that have a replica.
    pub replicas: BTreeSet<String>,
    /// The nodes that are assigned to the group. The first of them is the preferred leader.
    pub assigned_nodes: Vec<String>,
    /// The group's Raft term.
    pub term: u64,
}

/// A shard of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The keyspace's name.
    pub keyspace: String,
    /// The name of the shard's Raft group.
    pub group: String,
    /// The hash range that the shard owns.
    pub range: Option<RangeInclusive<u32>>,
    /// The hash range that the shard is sending or receiving.
    pub moving: Option<RangeInclusive<u32>>,
    /// The number of keys in the shard.
    pub keys: u64,
    /// A running total of the work that commands and queries have caused on the shard. An ordinary command adds 1. The
    /// total includes all commands so far, but only the queries that the current leader has answered. The value is
    /// `None` while the shard has no leader.
    pub load: Option<u64>,
    /// The shard's phase in a move, such as `sending`.
    pub phase: String,
}

/// The counts for one node: its replicas, the groups and shards that it leads, and the keys and agents in those shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The number of replicas on the node.
    pub replicas: u64,
    /// The number of groups that the node leads.
    pub leaders: u64,
    /// The number of shards that the node leads. Shards that store agents are not counted.
    pub shards_led: u64,
    /// The number of keys in the shards that the node leads, not counting agents.
    pub keys_led: u64,
    /// The number of agents in the shards that the node leads.
    pub agents_led: u64,
}

/// The keyspace that stores the agents.
pub const AGENTS: &str = "agents";

impl View {
    /// Builds a view from the JSON arrays that `/v1/nodes`, `/v1/groups` and `/v1/keyspaces/NAME/shards` return.
    pub fn new(nodes: &[Value], groups: &[Value], shards: &[(String, Vec<Value>)]) -> View {
        let nodes = nodes.iter().map(|node| (text(node, "name"), text(node, "state")));
        let shards = shards.iter().flat_map(|(keyspace, shards)| {
            shards.iter().map(move |shard| Shard {
                keyspace: keyspace.clone(),
                group: text(shard, "group"),
                range: range(shard),
                moving: range(&shard["moving"]),
                keys: shard["keys"].as_u64().unwrap_or(0),
                load: shard["load"].as_u64(),
                phase: text(shard, "phase"),
            })
        });
        View { nodes: nodes.collect(), groups: groups.iter().map(group).collect(), shards: shards.collect() }
    }

    /// Counts a node's replicas, the groups and shards that it leads, and the keys and agents in these shards.
    pub fn load(&self, node: &str) -> NodeLoad {
        let mut load = NodeLoad::default();
        for group in self.groups.values() {
            load.replicas += u64::from(group.replicas.contains(node));
            load.leaders += u64::from(group.leader.as_deref() == Some(node));
        }
        for shard in &self.shards {
            if self.leader(&shard.group) != Some(node) {
                continue;
            }
            if shard.keyspace == AGENTS {
                load.agents_led += shard.keys;
            } else {
                load.shards_led += 1;
                load.keys_led += shard.keys;
            }
        }
        load
    }

    /// Returns the leader of a group, if it has one.
    pub fn leader(&self, group: &str) -> Option<&str> {
        self.groups.get(group)?.leader.as_deref()
    }
}

impl Shard {
    /// Whether the shard is the sender of the `moving` range.
    pub fn is_sending(&self) -> bool {
        matches!(self.phase.as_str(), "sending" | "frozen")
    }
}

fn range(value: &Value) -> Option<RangeInclusive<u32>> {
    let hash = |field: &str| u32::try_from(value[field].as_u64()?).ok();
    Some(hash("lower")?..=hash("upper")?)
}

fn group(group: &Value) -> (String, Group) {
    let names = |field: &str| {
        let names = group[field].as_array().map(Vec::as_slice).unwrap_or_default();
        names.iter().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>()
    };
    let (leader, term) = (group["leader"].as_str().map(str::to_owned), group["term"].as_u64().unwrap_or(0));
    let (replicas, assigned_nodes) = (names("replicas").into_iter().collect(), names("places"));
    (text(group, "name"), Group { leader, replicas, assigned_nodes, term })
}

/// Returns a field as text; a dash if it is missing.
fn text(value: &Value, field: &str) -> String {
    match &value[field] {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn view() -> View {
        let nodes = [json!({"name": "n1", "state": "active"}), json!({"name": "n2", "state": "suspect"})];
        let groups = [
            json!({"name": "cluster", "leader": "n1", "replicas": ["n1", "n2"], "state": "active"}),
            json!({"name": "demo-1", "leader": "n2", "replicas": ["n1", "n2"], "state": "active"}),
            json!({"name": "demo-2", "leader": null, "replicas": ["n1"], "state": "leaderless"}),
            json!({"name": "agents-1", "leader": "n2", "replicas": ["n2"], "state": "hibernating"}),
        ];
        let demo = vec![
            json!({"group": "demo-1", "lower": 0, "upper": 7, "keys": 40, "phase": "serving"}),
            json!({"group": "demo-2", "lower": 8, "upper": 15, "keys": 60}),
        ];
        let agents = vec![json!({"group": "agents-1", "keys": 5})];
        View::new(&nodes, &groups, &[("demo".into(), demo), (AGENTS.into(), agents)])
    }

    #[test]
    fn a_nodes_load_is_what_its_groups_hold() {
        let view = view();
        let n1 = NodeLoad { replicas: 3, leaders: 1, ..NodeLoad::default() };
        assert_eq!(view.load("n1"), n1);
        let n2 = NodeLoad { replicas: 3, leaders: 2, shards_led: 1, keys_led: 40, agents_led: 5 };
        assert_eq!(view.load("n2"), n2);
        assert_eq!(view.load("n3"), NodeLoad::default());
        assert_eq!(view.nodes["n2"], "suspect");
        assert_eq!(view.leader("demo-2"), None);
    }

    #[test]
    fn a_missing_field_becomes_a_dash() {
        let view = view();
        assert_eq!((&view.shards[0].range, &view.shards[2].range), (&Some(0..=7), &None));
        assert_eq!(view.shards[1].phase, "-");
    }
}
