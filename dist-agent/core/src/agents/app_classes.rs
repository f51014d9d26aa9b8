//! Keeps a node without a *class*, which is a module of an app, from stopping that class on the other nodes.
//!
//! Commands normally wait until all nodes have their module. But only leaders run a class, and a leader without it
//! hands its shard over. So a node that starts without a class of the others can *stand aside*: senders then ignore
//! that node for that class. A node that has started before the class appeared still counts, so a new class waits for
//! the end of its rollout.

use std::collections::BTreeSet;

use raft_fleet::info::NodeInfo;

/// The attribute with the comma-separated classes of a node's app.
pub const CLASSES_ATTRIBUTE: &str = "agents.classes";
/// The attribute with the classes for which a node stands aside.
pub const ASIDE_ATTRIBUTE: &str = "agents.aside";
/// The value of [`ASIDE_ATTRIBUTE`] until the node has checked its app. It stays if the node refuses to start.
pub const ALL_MISSING: &str = "*";

/// Returns the items of a comma-separated attribute.
pub fn listed<'a>(node: &'a NodeInfo, attribute: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    node.attributes.get(attribute).into_iter().flat_map(|text| text.split(',')).filter(|item| !item.is_empty())
}

/// Returns the pairs of a node and a class that senders ignore. At most half of the nodes stand aside for a class,
/// because its shards would otherwise search in vain for a leader.
pub(super) fn ignored(nodes: &[NodeInfo]) -> BTreeSet<(&str, &str)> {
    let mut ignored = BTreeSet::new();
    for class in BTreeSet::from_iter(nodes.iter().flat_map(|node| listed(node, CLASSES_ATTRIBUTE))) {
        let stands_aside = |node: &&NodeInfo| {
            listed(node, ASIDE_ATTRIBUTE).any(|item| item == class || item == ALL_MISSING)
                && listed(node, CLASSES_ATTRIBUTE).all(|own| own != class)
        };
        if nodes.iter().filter(stands_aside).count() * 2 <= nodes.len() {
            ignored.extend(nodes.iter().filter(stands_aside).map(|node| (node.name.as_str(), class)));
        }
    }
    ignored
}
