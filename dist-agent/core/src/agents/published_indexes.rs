//! Each node publishes the indexes of its program, so that no leader removes an index that another node still uses, or
//! replaces entries that another node would compute differently.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use raft_fleet::FleetBuilder;
use raft_fleet::info::NodeInfo;

use crate::agent::indexes::{Index, code_of};
use crate::state_machine::registry::Registry;

/// The attribute has comma-separated entries `MODULE:ID.ID`. It is absent if the program has no indexes. One of the ids
/// is the hash of the code. So a node of the previous release sees other indexes, and leaves all editions alone.
const ATTRIBUTE: &str = "agents.indexes";
/// The fingerprint of a program that has indexes.
const PROGRAM_ATTRIBUTE: &str = "agents.program";
/// The node's record of automatic refreshes (`generations.rs`).
pub(super) const REFRESHED_ATTRIBUTE: &str = "agents.refreshed";

/// The distinct values of the nodes' attributes.
#[derive(Debug, Default, PartialEq)]
pub(super) struct PublishedIndexes {
    indexes: BTreeSet<String>,
    pub(super) programs: BTreeSet<String>,
    pub(super) generations: BTreeSet<String>,
}

pub(super) fn publish(fleet: FleetBuilder, registry: &Registry) -> FleetBuilder {
    let entries = registry.indexed_modules().map(|(module, indexes)| format!("{module}:{}", short_ids(indexes)));
    let (text, program) = (Vec::from_iter(entries).join(","), format!("{:016x}", registry.local.program.load(Relaxed)));
    if text.is_empty() { fleet } else { fleet.attribute(ATTRIBUTE, &text).attribute(PROGRAM_ATTRIBUTE, &program) }
}

impl PublishedIndexes {
    pub(super) fn new(nodes: &[NodeInfo]) -> Self {
        let values =
            |name: &str| nodes.iter().map(|node| node.attributes.get(name).cloned().unwrap_or_default()).collect();
        Self {
            indexes: values(ATTRIBUTE),
            programs: values(PROGRAM_ATTRIBUTE),
            generations: values(REFRESHED_ATTRIBUTE),
        }
    }

    /// Whether all nodes have this index.
    pub(super) fn all_have(&self, module: &str, id: u64) -> bool {
        let id = short_id(id);
        self.all(module, |ids| ids.contains(&id))
    }

    /// Whether all nodes have exactly these indexes, with the same code.
    pub(super) fn all_have_only(&self, module: &str, indexes: &[Index]) -> bool {
        let own = short_ids(indexes);
        self.all(module, |ids| ids == own)
    }

    fn all(&self, module: &str, holds: impl Fn(&str) -> bool) -> bool {
        let holds_in = |text: &String| {
            holds(text.split(',').find_map(|entry| entry.strip_prefix(module)?.strip_prefix(':')).unwrap_or_default())
        };
        !self.indexes.is_empty() && self.indexes.iter().all(holds_in)
    }
}

/// Attributes have little room. A collision could only start a rebuild too early.
fn short_id(id: u64) -> String {
    format!("{:08x}", id as u32)
}

fn short_ids(indexes: &[Index]) -> String {
    let code = (!indexes.is_empty()).then(|| u64::from(code_of(indexes)));
    let mut ids = Vec::from_iter(indexes.iter().flat_map(Index::ids).chain(code).map(short_id));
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
        let indexes = [format!("mm:{new},m:{old}"), format!("mm:{new},m:{new},n:{old}")].into();
        let nodes = PublishedIndexes { indexes, ..PublishedIndexes::default() };
        assert!(!nodes.all_have_only("mm", &both.clone().map(|index| index.with_code("other"))));
        assert!(nodes.all_have("m", both[0].id) && !nodes.all_have("m", both[1].id));
        assert!(nodes.all_have_only("mm", &both) && !nodes.all_have_only("m", &both));
        assert!(nodes.all_have_only("other", &[]) && !nodes.all_have_only("n", &[]));
        assert!(!PublishedIndexes::default().all_have_only("m", &[]), "the nodes are not known yet");
    }
}
