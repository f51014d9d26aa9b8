//! Each node publishes the indexes of its program, so that no leader removes an index that another node still uses.

use std::collections::BTreeSet;

use raft_fleet::FleetBuilder;
use raft_fleet::info::NodeInfo;

use crate::agent::indexes::Index;
use crate::state_machine::registry::Registry;

/// The attribute has comma-separated entries `MODULE:ID.ID`. It is absent if the program has no indexes.
const ATTRIBUTE: &str = "agents.indexes";

/// The distinct values of the nodes' attributes.
#[derive(Debug, Default, PartialEq)]
pub(super) struct PublishedIndexes(BTreeSet<String>);

pub(super) fn publish(fleet: FleetBuilder, registry: &Registry) -> FleetBuilder {
    let entries = registry.indexed_modules().map(|(module, indexes)| format!("{module}:{}", short_ids(indexes)));
    let text = Vec::from_iter(entries).join(",");
    if text.is_empty() { fleet } else { fleet.attribute(ATTRIBUTE, &text) }
}

impl PublishedIndexes {
    pub(super) fn new(nodes: &[NodeInfo]) -> Self {
        Self(nodes.iter().map(|node| node.attributes.get(ATTRIBUTE).cloned().unwrap_or_default()).collect())
    }

    /// Whether all nodes have this index.
    pub(super) fn all_have(&self, module: &str, id: u64) -> bool {
        let id = short_id(id);
        self.all(module, |ids| ids.contains(&id))
    }

    /// Whether all nodes have exactly these indexes.
    pub(super) fn all_have_only(&self, module: &str, indexes: &[Index]) -> bool {
        let own = short_ids(indexes);
        self.all(module, |ids| ids == own)
    }

    fn all(&self, module: &str, holds: impl Fn(&str) -> bool) -> bool {
        let holds_in = |text: &String| {
            holds(text.split(',').find_map(|entry| entry.strip_prefix(module)?.strip_prefix(':')).unwrap_or_default())
        };
        !self.0.is_empty() && self.0.iter().all(holds_in)
    }
}

/// Attributes have little room. A collision could only start a rebuild too early.
fn short_id(id: u64) -> String {
    format!("{:08x}", id as u32)
}

fn short_ids(indexes: &[Index]) -> String {
    let mut ids = Vec::from_iter(indexes.iter().flat_map(Index::ids).map(short_id));
    ids.sort_unstable();
    ids.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_agree_on_the_indexes_of_each_module_separately() {
        let both = ["a", "b"].map(|name| Index::new(name, "u8", 1));
        let (old, new) = (short_ids(&both[..1]), short_ids(&both));
        let nodes = PublishedIndexes([format!("mm:{new},m:{old}"), format!("mm:{new},m:{new},n:{old}")].into());
        assert!(nodes.all_have("m", both[0].id) && !nodes.all_have("m", both[1].id));
        assert!(nodes.all_have_only("mm", &both) && !nodes.all_have_only("m", &both));
        assert!(nodes.all_have_only("other", &[]) && !nodes.all_have_only("n", &[]));
        assert!(!PublishedIndexes::default().all_have_only("m", &[]), "the nodes are not known yet");
    }
}
