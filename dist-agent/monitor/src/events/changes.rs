//! Derives events by comparing two views. A view is the state of the cluster as this node knows it at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use dist_agent_api::bodies::EventBody;
use dist_agent_api::time::rfc3339;
use raft_fleet::info::{GroupInfo, NodeInfo, NodeState};
use raft_kv::{KeyHash, KnownShards};
use serde::Serialize;

use crate::serving::{HTTP_ATTRIBUTE, Serving};

/// An event of the HTTP interface. Its name is in the field `event`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(super) enum ClusterEvent {
    /// The first event of each stream. The stream reports only changes, so clients get the initial state from lists
    /// such as `/v1/nodes`. `resumed` is true if the stream continues after the event that the client named in
    /// `Last-Event-ID`.
    Listening { node: String, resumed: bool },
    /// The reader was too slow: `events` events were evicted before it read them.
    Missed { events: u64 },
    /// A node has joined the cluster.
    NodeJoined { node: String, zone: String, http: String },
    /// A node has restarted with its stored data.
    NodeRestarted { node: String },
    /// A node has become unreachable.
    NodeUnreachable { node: String },
    /// A node is reachable again.
    NodeReachable { node: String },
    /// A node has been unreachable for so long that its replicas are being replaced.
    NodeDead { node: String },
    /// A node is draining: its replicas move to other nodes.
    NodeDraining { node: String },
    /// A draining node still has `left` replicas.
    DrainProgress { node: String, left: u64 },
    /// The drain of a node was cancelled, so the node gets replicas again.
    DrainCancelled { node: String },
    /// A node has left the cluster.
    NodeLeft { node: String },
    /// A Raft group was added.
    GroupAdded { group: String },
    /// A group was removed.
    GroupRemoved { group: String },
    /// A group has a new leader.
    LeaderElected { group: String, leader: String, before: Option<String>, term: u64 },
    /// A group has lost its leader.
    LeaderLost { group: String, before: String },
    /// A keyspace was created, and accepts requests.
    KeyspaceCreated { keyspace: String, shards: usize },
    /// A keyspace was deleted.
    KeyspaceDeleted { keyspace: String },
    /// The shard `group` has handed the hashes `lower..=upper` to the new shard `into`.
    ShardSplit { keyspace: String, group: String, into: String, lower: u32, upper: u32 },
    /// The shard `group` has handed all its hashes, `lower..=upper`, to the shard `into`, and no longer exists.
    ShardMerged { keyspace: String, group: String, into: String, lower: u32, upper: u32 },
}

/// The cluster as a node knows it.
#[derive(Debug, Default)]
pub(crate) struct View {
    nodes: BTreeMap<String, NodeInfo>,
    groups: BTreeMap<String, GroupLeader>,
    /// The keyspaces, by their ids.
    keyspaces: BTreeMap<u64, KnownShards>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct GroupLeader {
    incarnation: u64,
    term: u64,
    leader: Option<String>,
    /// Whether `leader` was copied from the previous view, because no leader is known in this view.
    is_missing: bool,
}

impl ClusterEvent {
    pub(super) fn body(&self, time: SystemTime) -> Option<EventBody> {
        Some(EventBody { time: rfc3339(time), ..serde_json::from_value(serde_json::json!(self)).ok()? })
    }
}

impl View {
    /// The cluster as this node knows it now. No other node is asked.
    pub(crate) fn of(serving: &Serving) -> Self {
        let group = |group: GroupInfo| {
            let leader = group.leader.map(|leader| leader.to_string());
            (group.name, GroupLeader { incarnation: group.incarnation, term: group.term, leader, is_missing: false })
        };
        Self {
            nodes: serving.fleet().nodes().into_iter().map(|node| (node.name.clone(), node)).collect(),
            groups: serving.fleet().groups().into_iter().map(group).collect(),
            keyspaces: serving.kv.known_shards().into_iter().map(|known| (known.keyspace_id, known)).collect(),
        }
    }

    /// If this view has no leader for a group, copies the leader from the previous view. This avoids false `LeaderLost`
    /// events after this node's process was briefly paused. During such a pause, the node receives no messages from the
    /// leaders, so for a moment they seem to be gone. If the leader is missing from the next view too, it is not copied
    /// again, and counts as lost.
    pub(super) fn keep_leaders(&mut self, before: &Self) {
        for (name, group) in self.groups.iter_mut().filter(|(_, group)| group.leader.is_none()) {
            let known = before.groups.get(name).filter(|before| before.incarnation == group.incarnation);
            if let Some(known) = known.filter(|known| known.leader.is_some() && !known.is_missing) {
                *group = GroupLeader { is_missing: true, ..known.clone() };
            }
        }
    }

    /// The events between this view and a later one.
    pub(super) fn changes_to(&self, after: &Self) -> Vec<ClusterEvent> {
        let mut changes = Vec::new();
        for name in names(&self.nodes, &after.nodes) {
            node_changes(self.nodes.get(name), after.nodes.get(name), &mut changes);
        }
        for name in names(&self.groups, &after.groups) {
            group_changes(name, self.groups.get(name), after.groups.get(name), &mut changes);
        }
        for id in names(&self.keyspaces, &after.keyspaces) {
            keyspace_changes(self.keyspaces.get(id), after.keyspaces.get(id), &mut changes);
        }
        changes
    }
}

/// Returns the keys of both maps, sorted and without duplicates.
fn names<'a, K: Ord, V>(one: &'a BTreeMap<K, V>, other: &'a BTreeMap<K, V>) -> BTreeSet<&'a K> {
    one.keys().chain(other.keys()).collect()
}

fn node_changes(before: Option<&NodeInfo>, after: Option<&NodeInfo>, changes: &mut Vec<ClusterEvent>) {
    // Compare the ids, because a new node may have taken the name of a node that has left.
    let before = match (before, after) {
        (Some(before), Some(after)) if before.node_id == after.node_id => before,
        (before, after) => {
            changes.extend(before.map(|before| ClusterEvent::NodeLeft { node: before.name.clone() }));
            changes.extend(after.map(|after| ClusterEvent::NodeJoined {
                node: after.name.clone(),
                zone: after.zone.clone(),
                http: after.attributes.get(HTTP_ATTRIBUTE).cloned().unwrap_or_default(),
            }));
            return;
        }
    };
    let Some(after) = after else { return };
    let node = after.name.clone();
    if before.boot != after.boot {
        changes.push(ClusterEvent::NodeRestarted { node: node.clone() });
    }
    if before.state != after.state {
        changes.push(match (before.state, after.state) {
            (_, NodeState::Unreachable) => ClusterEvent::NodeUnreachable { node: node.clone() },
            (_, NodeState::Dead) => ClusterEvent::NodeDead { node: node.clone() },
            (_, NodeState::Draining) => ClusterEvent::NodeDraining { node: node.clone() },
            (NodeState::Draining, NodeState::Active) => ClusterEvent::DrainCancelled { node: node.clone() },
            (_, NodeState::Active) => ClusterEvent::NodeReachable { node: node.clone() },
        });
    }
    let left = |info: &NodeInfo| info.drain.map(|drain| drain.replicas);
    if let Some(left) = left(after).filter(|now| left(before) != Some(*now)) {
        changes.push(ClusterEvent::DrainProgress { node, left });
    }
}

fn group_changes(
    name: &str,
    before: Option<&GroupLeader>,
    after: Option<&GroupLeader>,
    changes: &mut Vec<ClusterEvent>,
) {
    let group = || name.to_owned();
    let is_same = before.zip(after).is_some_and(|(before, after)| before.incarnation == after.incarnation);
    if !is_same && before.is_some() {
        changes.push(ClusterEvent::GroupRemoved { group: group() });
    }
    let Some(after) = after else { return };
    if !is_same {
        changes.push(ClusterEvent::GroupAdded { group: group() });
    }
    let before = before.filter(|_| is_same).and_then(|before| before.leader.clone());
    match (before, &after.leader) {
        (before, Some(leader)) if before.as_ref() != Some(leader) => {
            changes.push(ClusterEvent::LeaderElected {
                group: group(),
                leader: leader.clone(),
                before,
                term: after.term,
            });
        }
        (Some(before), None) => changes.push(ClusterEvent::LeaderLost { group: group(), before }),
        _ => {}
    }
}

fn keyspace_changes(before: Option<&KnownShards>, after: Option<&KnownShards>, changes: &mut Vec<ClusterEvent>) {
    let (Some(before), Some(after)) = (before, after) else {
        changes.extend(before.map(|before| ClusterEvent::KeyspaceDeleted { keyspace: before.keyspace.clone() }));
        changes.extend(after.map(|after| ClusterEvent::KeyspaceCreated {
            keyspace: after.keyspace.clone(),
            shards: after.shards.len(),
        }));
        return;
    };
    // In most checks, no shard has moved.
    if before.shards == after.shards {
        return;
    }
    let keyspace = || after.keyspace.clone();
    for (group, range) in after.shards.iter().filter(|(group, _)| !has(before, group)) {
        let Some(source) = owner(before, range.lower()) else { continue };
        let (group, into, lower, upper) = (source, group.to_string(), range.lower().0, range.upper().0);
        changes.push(ClusterEvent::ShardSplit { keyspace: keyspace(), group, into, lower, upper });
    }
    for (group, range) in before.shards.iter().filter(|(group, _)| !has(after, group)) {
        let Some(into) = owner(after, range.lower()) else { continue };
        let (group, lower, upper) = (group.to_string(), range.lower().0, range.upper().0);
        changes.push(ClusterEvent::ShardMerged { keyspace: keyspace(), group, into, lower, upper });
    }
}

fn has(known: &KnownShards, group: &str) -> bool {
    known.shards.iter().any(|(other, _)| **other == *group)
}

fn owner(known: &KnownShards, hash: KeyHash) -> Option<String> {
    known.shards.iter().find(|(_, range)| range.contains(hash)).map(|(group, _)| group.to_string())
}

#[cfg(test)]
mod tests {
    use raft_fleet::info::DrainProgress;
    use raft_fleet::rafted_value::LogTime;
    use raft_kv::HashRange;
    use serde_json::json;

    use super::*;

    fn name_of(event: &ClusterEvent) -> String {
        event.body(SystemTime::UNIX_EPOCH).unwrap().event
    }

    impl View {
        /// A view that contains only the given nodes, all active.
        pub(crate) fn of_nodes(names: &[&str]) -> Self {
            let nodes = names.iter().map(|&name| (name.to_owned(), node(name, 1, NodeState::Active, None)));
            Self { nodes: nodes.collect(), ..Self::default() }
        }
    }

    fn node(name: &str, boot: u64, state: NodeState, left: Option<u64>) -> NodeInfo {
        let since = LogTime::from_millis(0);
        NodeInfo {
            name: name.into(),
            node_id: 7,
            zone: "z".into(),
            address: "a".into(),
            attributes: BTreeMap::from([(HTTP_ATTRIBUTE.to_owned(), "h".to_owned())]),
            state,
            since,
            boot,
            drain: left.map(|replicas| DrainProgress { replicas, leaderships: 0, since }),
        }
    }

    /// Formats each event as its name, followed by its JSON fields in alphabetical order.
    fn as_json(changes: &[ClusterEvent]) -> Vec<String> {
        let text = |change: &ClusterEvent| {
            let json = serde_json::to_value(change).unwrap();
            assert_eq!(json["event"], name_of(change));
            let mut fields: Vec<_> = json.as_object().unwrap().iter().filter(|(name, _)| *name != "event").collect();
            fields.sort_unstable_by_key(|(name, _)| name.as_str());
            fields.iter().fold(name_of(change), |text, (name, value)| format!("{text} {name}={value}"))
        };
        changes.iter().map(text).collect()
    }

    #[test]
    fn changes_of_a_node_are_events() {
        use NodeState::{Active, Dead, Draining, Unreachable};
        let one = |boot, state, left| Some(node("n", boot, state, left));
        let other = Some(NodeInfo { node_id: 8, ..node("n", 1, Active, None) });
        let joined = r#"node_joined http="h" node="n" zone="z""#;
        let (left, restarted, progress) =
            (r#"node_left node="n""#, r#"node_restarted node="n""#, r#"drain_progress left=3 node="n""#);
        let rows: [(_, _, &[&str]); 13] = [
            (None, one(1, Active, None), &[joined]),
            (one(1, Active, None), None, &[left]),
            (one(1, Active, None), other, &[left, joined]),
            (one(1, Active, None), one(1, Active, None), &[]),
            (one(1, Active, None), one(2, Active, None), &[restarted]),
            (one(1, Active, None), one(1, Unreachable, None), &[r#"node_unreachable node="n""#]),
            (one(1, Unreachable, None), one(2, Active, None), &[restarted, r#"node_reachable node="n""#]),
            (one(1, Unreachable, None), one(1, Dead, None), &[r#"node_dead node="n""#]),
            (one(1, Dead, None), one(1, Active, None), &[r#"node_reachable node="n""#]),
            (one(1, Active, None), one(1, Draining, Some(3)), &[r#"node_draining node="n""#, progress]),
            (one(1, Draining, Some(4)), one(1, Draining, Some(3)), &[progress]),
            (one(1, Draining, Some(3)), one(1, Draining, Some(3)), &[]),
            (one(1, Draining, Some(3)), one(1, Active, None), &[r#"drain_cancelled node="n""#]),
        ];
        for (before, after, expected) in rows {
            let view = |node: &Option<NodeInfo>| View {
                nodes: node.iter().map(|node| (node.name.clone(), node.clone())).collect(),
                ..View::default()
            };
            assert_eq!(as_json(&view(&before).changes_to(&view(&after))), expected, "{before:?} -> {after:?}");
        }
    }

    #[test]
    fn a_leader_counts_as_lost_after_it_is_missing_from_two_consecutive_views() {
        let views = |leaders: &[&str]| {
            let (mut seen, mut events) = (View::default(), Vec::new());
            for (at, leader) in leaders.iter().enumerate() {
                let leader = (!leader.is_empty()).then(|| (*leader).to_owned());
                let group = GroupLeader { incarnation: 1, term: 5, leader, is_missing: false };
                let mut view = View { groups: BTreeMap::from([("g".to_owned(), group)]), ..View::default() };
                view.keep_leaders(&seen);
                events.extend(seen.changes_to(&view).into_iter().filter(|_| at > 0).map(|event| name_of(&event)));
                seen = view;
            }
            events
        };
        assert!(views(&["n1", "", "n1", "", "n1"]).is_empty());
        assert_eq!(views(&["n1", "", "n2"]), ["leader_elected"]);
        assert_eq!(views(&["n1", "", "", "", "n1"]), ["leader_lost", "leader_elected"]);
    }

    #[test]
    fn changes_of_a_group_and_its_leader_are_events() {
        let led = |incarnation, leader: &str| {
            let leader = (!leader.is_empty()).then(|| leader.to_owned());
            Some(GroupLeader { incarnation, term: 5, leader, is_missing: false })
        };
        let (added, removed) = (r#"group_added group="g""#, r#"group_removed group="g""#);
        let elected = |before: &str| format!(r#"leader_elected before={before} group="g" leader="n1" term=5"#);
        let rows = [
            (None, led(1, ""), vec![added.to_owned()]),
            (None, led(1, "n1"), vec![added.to_owned(), elected("null")]),
            (led(1, ""), led(1, "n1"), vec![elected("null")]),
            (led(1, "n2"), led(1, "n1"), vec![elected("\"n2\"")]),
            (led(1, "n1"), led(1, "n1"), vec![]),
            (led(1, "n1"), led(1, ""), vec![r#"leader_lost before="n1" group="g""#.to_owned()]),
            (led(1, "n1"), led(2, "n1"), vec![removed.to_owned(), added.to_owned(), elected("null")]),
            (led(1, "n1"), None, vec![removed.to_owned()]),
        ];
        for (before, after, expected) in rows {
            let view = |led: &Option<GroupLeader>| View {
                groups: led.iter().map(|led| ("g".to_owned(), led.clone())).collect(),
                ..View::default()
            };
            assert_eq!(as_json(&view(&before).changes_to(&view(&after))), expected, "{before:?} -> {after:?}");
        }
    }

    #[test]
    fn split_and_merge_events_contain_the_moved_hashes() {
        let view = |keyspace_id, shards: &[(&str, HashRange)]| {
            let shards = shards.iter().map(|(group, range)| ((*group).into(), *range)).collect();
            let known = KnownShards { keyspace_id, keyspace: "k".into(), shards };
            View { keyspaces: BTreeMap::from([(keyspace_id, known)]), ..View::default() }
        };
        let (halves, quarters) = (HashRange::divide(2), HashRange::divide(4));
        let whole = || view(1, &[("a", HashRange::ALL)]);
        let split = || view(1, &[("a", halves[0]), ("b", halves[1])]);
        let further = view(1, &[("a", halves[0]), ("b", quarters[2]), ("c", quarters[3])]);
        let (lower, upper) = (halves[1].lower().0, halves[1].upper().0);
        let moved = |event: &str, group: &str, into: &str, lower: u32| {
            let [group, into] = [group, into].map(|name| json!(name));
            format!(r#"{event} group={group} into={into} keyspace="k" lower={lower} upper={upper}"#)
        };
        assert_eq!(as_json(&whole().changes_to(&split())), [moved("shard_split", "a", "b", lower)]);
        assert_eq!(as_json(&split().changes_to(&whole())), [moved("shard_merged", "b", "a", lower)]);
        let third = quarters[3].lower().0;
        assert_eq!(as_json(&split().changes_to(&further)), [moved("shard_split", "b", "c", third)]);
        assert!(split().changes_to(&split()).is_empty());
        let created = r#"keyspace_created keyspace="k" shards=2"#;
        assert_eq!(as_json(&View::default().changes_to(&split())), [created]);
        let again = view(2, &[("d", HashRange::ALL)]);
        let made_again = [r#"keyspace_deleted keyspace="k""#, r#"keyspace_created keyspace="k" shards=1"#];
        assert_eq!(as_json(&split().changes_to(&again)), made_again);
    }
}
