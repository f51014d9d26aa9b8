//! The commands that register, change and remove nodes. They run in the cluster group, the Raft group that stores which
//! nodes and groups exist.

use std::sync::Arc;

use rafted_value::hosting::{DirectoryStart, DirectoryStarts};

use super::{Cluster, Drain, Forgotten, MAX_REMOVED_NODE_IDS, NodePhase, NodeRecord, Refusal, Registration};

impl Cluster {
    pub(super) fn register(&mut self, index: u64, now: u64, given: Registration) -> Result<(), Refusal> {
        if self.removed_node_ids.contains(&given.node_id) {
            return Err(Refusal::Removed);
        }
        let starts: DirectoryStarts =
            given.starts.iter().map(|&(boot, number)| DirectoryStart { boot, number }).collect();
        let this = starts.latest();
        let existing = self.nodes.get(&given.node);
        let (phase, since, fenced) = match existing {
            None => (NodePhase::Active, now, Vec::new()),
            Some(node) if node.node_id == given.node_id => {
                // A data directory keeps a history of its node's starts. The cluster remembers the last start that the
                // node registered. If that start is missing from the history, the directory was replaced by an older
                // copy.
                if starts.lack(DirectoryStart { boot: node.boot, number: node.number }) {
                    return Err(Refusal::RolledBack { given: this.boot, registered: node.boot });
                }
                match node.phase {
                    NodePhase::Dead => (NodePhase::Active, now, node.fenced.clone()),
                    phase => (phase, node.since, node.fenced.clone()),
                }
            }
            Some(node) => {
                may_take_over(node, &given)?;
                let mut fenced = node.fenced.clone();
                fenced.push(node.node_id);
                fenced.drain(..fenced.len().saturating_sub(MAX_FENCED));
                (NodePhase::Active, now, fenced)
            }
        };
        let node = NodeRecord {
            drain: existing.and_then(|node| node.drain).filter(|_| phase == NodePhase::Draining),
            node_id: given.node_id,
            boot: this.boot,
            number: this.number,
            start: given.start,
            zone: given.zone,
            address: given.address,
            attributes: given.attributes,
            types: given.types,
            phase,
            unreachable_since: None,
            since,
            fenced,
            changed_at: index,
        };
        self.nodes.insert(given.node, Arc::new(node));
        self.changed_at = index;
        Ok(())
    }

    pub(super) fn set_reachable(
        &mut self,
        index: u64,
        name: &str,
        node_id: u64,
        unreachable_since: Option<u64>,
    ) -> Result<(), Refusal> {
        let node = self.node_with_id(name, node_id)?;
        if node.unreachable_since.is_some() != unreachable_since.is_some() {
            (node.unreachable_since, node.changed_at) = (unreachable_since, index);
            self.changed_at = index;
        }
        Ok(())
    }

    pub(super) fn purge(&mut self, index: u64, now: u64, name: &str, node_id: u64) -> Result<(), Refusal> {
        let node = self.node_with_id(name, node_id)?;
        if node.unreachable_since.is_none() {
            return Err(Refusal::NodeInUse);
        }
        if node.phase != NodePhase::Dead {
            (node.phase, node.since, node.changed_at) = (NodePhase::Dead, now, index);
            self.changed_at = index;
            // Stop waiting for the dead node to delete its replicas of removed groups. If the node returns, it
            // discovers on its own that these groups were removed.
            self.stop_waiting_for(index, name)?;
        }
        Ok(())
    }

    pub(super) fn drain(&mut self, index: u64, now: u64, name: &str) -> Result<(), Refusal> {
        match self.nodes.get(name).ok_or(Refusal::NodeNotFound)?.phase {
            NodePhase::Active => {}
            NodePhase::Draining => return Err(Refusal::AlreadyDraining),
            NodePhase::Dead => return Err(Refusal::NodeDead),
        }
        let takes = |node: &NodeRecord| node.phase == NodePhase::Active && node.unreachable_since.is_none();
        if !self.nodes().any(|(other, node)| other != name && takes(node)) {
            return Err(Refusal::LastNode);
        }
        self.set_phase(index, now, name, NodePhase::Draining)
    }

    pub(super) fn activate(&mut self, index: u64, now: u64, name: &str) -> Result<(), Refusal> {
        match self.nodes.get(name).ok_or(Refusal::NodeNotFound)?.phase {
            NodePhase::Draining => self.set_phase(index, now, name, NodePhase::Active),
            NodePhase::Active => Err(Refusal::AlreadyActive),
            NodePhase::Dead => Err(Refusal::NodeDead),
        }
    }

    fn set_phase(&mut self, index: u64, now: u64, name: &str, phase: NodePhase) -> Result<(), Refusal> {
        let node = Arc::make_mut(self.nodes.get_mut(name).ok_or(Refusal::NodeNotFound)?);
        (node.phase, node.since, node.drain, node.changed_at) = (phase, now, None, index);
        self.changed_at = index;
        Ok(())
    }

    pub(super) fn report_drain(&mut self, index: u64, name: &str, node_id: u64, drain: Drain) -> Result<(), Refusal> {
        let node = self.node_with_id(name, node_id)?;
        if node.phase != NodePhase::Draining {
            return Err(Refusal::Outdated);
        }
        let left = |drain: Drain| (drain.replicas, drain.leaderships);
        if node.drain.map(left) != Some(left(drain)) {
            (node.drain, node.changed_at) = (Some(drain), index);
            self.changed_at = index;
        }
        Ok(())
    }

    pub(super) fn remove_node(&mut self, index: u64, name: &str) -> Result<(), Refusal> {
        let node = self.nodes.get(name).ok_or(Refusal::NodeNotFound)?;
        match node.phase {
            _ if node.unreachable_since.is_some() => {}
            NodePhase::Active => return Err(Refusal::NodeInUse),
            // If the node were removed now, the replicas that it still has would be lost.
            NodePhase::Draining if !node.has_nothing_left() => {
                return Err(Refusal::StillDraining { replicas: node.drain.map(|drain| drain.replicas) });
            }
            NodePhase::Draining | NodePhase::Dead => {}
        }
        let node_ids = node.fenced.iter().chain([&node.node_id]);
        self.removed_node_ids.extend(node_ids);
        self.removed_node_ids.drain(..self.removed_node_ids.len().saturating_sub(MAX_REMOVED_NODE_IDS));
        self.forget(index, Forgotten::Node(name.to_owned()));
        self.stop_waiting_for(index, name)
    }

    /// Stops waiting for this node to delete its replicas of removed groups: takes the node off the `pending` list of
    /// each removed group.
    fn stop_waiting_for(&mut self, index: u64, name: &str) -> Result<(), Refusal> {
        let waiting = self.removed.iter().filter(|(_, removed)| removed.pending.contains(name));
        let waiting: Vec<_> = waiting.map(|(group, removed)| (group.clone(), removed.incarnation)).collect();
        self.cleaned_up(index, name, &waiting)
    }

    pub(super) fn node_with_id(&mut self, name: &str, node_id: u64) -> Result<&mut NodeRecord, Refusal> {
        let node = self.nodes.get_mut(name).ok_or(Refusal::NodeNotFound)?;
        if node.node_id != node_id {
            return Err(Refusal::Outdated);
        }
        Ok(Arc::make_mut(node))
    }
}

/// Checks whether the registering node (`given`) may take over the name of `node`. The two nodes have the same name,
/// but different data directories.
fn may_take_over(node: &NodeRecord, given: &Registration) -> Result<(), Refusal> {
    if node.fenced.contains(&given.node_id) {
        return Err(Refusal::Fenced);
    }
    match (node.phase, node.unreachable_since) {
        (NodePhase::Dead, _) => Ok(()),
        (_, Some(_)) if given.replace => Ok(()),
        (_, Some(since)) => Err(Refusal::WaitsForPurge { node_id: node.node_id, since }),
        (_, None) => Err(Refusal::NameInUse { node_id: node.node_id, address: node.address.clone() }),
    }
}

/// The maximum number of fenced data directories that are remembered for each node name. When a node with a new data
/// directory takes over a name, the previous owner's directory is *fenced*. A node with a fenced directory cannot
/// register again.
const MAX_FENCED: usize = 64;
