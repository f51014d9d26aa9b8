//! Decides which shards refuse new data. A node that is out of memory would be killed, so it stops all shards. A node
//! with a full disk only falls behind, so a shard continues while a majority of its replicas has room.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft_fleet::info::NodeInfo;

use super::{FullNode, full_nodes, is_reachable};
use crate::state_machine::local_state::DiskRoom;

/// The full nodes that keep shards from taking new data.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Room {
    memory: Option<FullNode>,
    /// For each group without a majority that has room, the fullest node that the best majority includes.
    disks: BTreeMap<String, FullNode>,
}

impl Room {
    /// `replica_sets` lists groups with their nodes. It is called only if a disk is nearly full.
    pub(crate) fn new(nodes: &[NodeInfo], replica_sets: impl FnOnce() -> Vec<(String, Vec<String>)>) -> Self {
        let (mut full, memory): (Vec<_>, Vec<_>) = full_nodes(nodes).partition(FullNode::lacks_disk);
        full.sort_by_key(|node| !node.has_room_for_records());
        let bottleneck = |(group, members): (String, Vec<String>)| {
            let full = Vec::from_iter(full.iter().filter(|node| members.contains(&node.name)));
            let reachable = nodes.iter().filter(|node| is_reachable(node) && members.contains(&node.name)).count();
            let missing = (members.len() / 2 + 1).saturating_sub(reachable - full.len());
            Some((group, full.into_iter().take(missing).next_back()?.clone()))
        };
        let sets = if full.is_empty() { Vec::new() } else { replica_sets() };
        let disks = sets.into_iter().filter_map(bottleneck).collect();
        Self { memory: memory.into_iter().min_by_key(FullNode::has_room_for_records), disks }
    }

    /// Returns a node that keeps a group from taking new data. If the group is `None`, all groups count.
    pub(crate) fn full_node(&self, group: impl FnOnce() -> Option<Arc<str>>) -> Option<&FullNode> {
        self.memory.as_ref().or_else(|| self.full_disk(group))
    }

    pub(crate) fn on_disks(&self, group: impl FnOnce() -> Option<Arc<str>>) -> DiskRoom {
        match self.full_disk(group) {
            None => DiskRoom::Enough,
            Some(node) if node.has_room_for_records() => DiskRoom::Low,
            Some(_) => DiskRoom::Exhausted,
        }
    }

    fn full_disk(&self, group: impl FnOnce() -> Option<Arc<str>>) -> Option<&FullNode> {
        let any = self.disks.values().next()?;
        group().map_or(Some(any), |group| self.disks.get(&*group))
    }
}

#[cfg(test)]
mod tests {
    use raft_fleet::info::NodeState;

    use super::*;

    /// A node has room (`r`), has little (`l`), has none (`n`), or is down (`d`).
    fn node((number, kind): (usize, char)) -> NodeInfo {
        let free = [('l', 100 << 20), ('n', 0)].into_iter().filter(|(full, _)| *full == kind);
        NodeInfo {
            name: number.to_string(),
            node_id: 0,
            zone: String::new(),
            address: String::new(),
            attributes: free.map(|(_, free)| ("agents.full.disk".to_owned(), format!("{free}/999999999"))).collect(),
            state: if kind == 'd' { NodeState::Unreachable } else { NodeState::Active },
            since: Default::default(),
            boot: 0,
            drain: None,
        }
    }

    #[test]
    fn a_shard_has_the_room_of_its_best_majority() {
        use DiskRoom::*;
        for (kinds, replicas, expected) in [
            ("nrr", 3, Enough),
            ("rrnnn", 3, Enough),
            ("nnrrr", 5, Enough),
            ("rddn", 3, Enough),
            ("nlr", 3, Low),
            ("ldr", 3, Low),
            ("lr", 2, Low),
            ("nnr", 3, Exhausted),
            ("nrr", 1, Exhausted),
        ] {
            let nodes = Vec::from_iter(kinds.chars().enumerate().map(node));
            let members = nodes[..replicas].iter().map(|node| node.name.clone()).collect();
            let room = Room::new(&nodes, || vec![("g".to_owned(), members)]);
            let found = [Some("g"), None, Some("other")].map(|group| room.on_disks(|| group.map(Arc::from)));
            assert_eq!(found, [expected, expected, Enough], "{replicas} replicas on {kinds}");
        }
    }
}
