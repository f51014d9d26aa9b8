//! Detects which nodes have failed and which have returned. This module does no I/O.
//!
//! A *start* is one run of a node's process, identified by a random number. A node is *silent* while it does not
//! answer. Two kinds of events arrive here, in any order. The first kind reports that a node has fallen silent or
//! answers again. The second kind reports that a node has connected, and gives the number of its current start.

use std::collections::HashMap;

/// When this many nodes are tracked, the entries of silent nodes are evicted.
const MAX_NODES: usize = 1_024;

/// A failure or return of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NodeChange {
    /// The node has probably lost all its leaderships. If `restarted` is set, it has certainly lost them.
    Lost { node: String, restarted: bool },
    /// The node answers again. If `restarted` is set, it has lost all its leaderships. Otherwise it was only silent,
    /// and may still lead its groups.
    Back { node: String, restarted: bool },
}

/// The known starts of one node.
#[derive(Debug, Default)]
struct NodeStarts {
    /// The number of the start that connected most recently.
    start: Option<u64>,
    /// `None` while the node answers. While it is silent, holds the value that `start` had when the node fell silent.
    silent: Option<Option<u64>>,
}

/// Tracks all nodes that have been connected or silent. If an evicted node returns, it counts as restarted. That is
/// harmless, because it only wakes a few groups.
#[derive(Debug, Default)]
pub(super) struct NodeLiveness(HashMap<String, NodeStarts>);

impl NodeLiveness {
    /// Records that `node` has connected, and that its process has the number `start`. If this number is new, returns
    /// both `Lost` and `Back`, because a restarted node has lost its leaderships.
    pub(super) fn connected(&mut self, node: &str, start: u64) -> Vec<NodeChange> {
        let before = self.of(node).start.replace(start);
        if before == Some(start) {
            return Vec::new();
        }
        let lost = NodeChange::Lost { node: node.to_owned(), restarted: before.is_some() };
        vec![lost, NodeChange::Back { node: node.to_owned(), restarted: true }]
    }

    /// Returns the entry of a node. If there are too many entries, those of silent nodes are removed.
    fn of(&mut self, node: &str) -> &mut NodeStarts {
        if self.0.len() >= MAX_NODES && !self.0.contains_key(node) {
            self.0.retain(|_, seen| seen.silent.is_none());
        }
        self.0.entry(node.to_owned()).or_default()
    }

    pub(super) fn silent(&mut self, node: &str) -> NodeChange {
        let seen = self.of(node);
        seen.silent = Some(seen.start);
        NodeChange::Lost { node: node.to_owned(), restarted: false }
    }

    /// Records that a silent node answers again. `start` is the number of its process, if it is connected now.
    ///
    /// If `node` has restarted, this method reports the restart even if the method `connected` has already done so. The
    /// purpose of the report is to make the local leaders contact `node`. The earlier report may have had no effect,
    /// because `node` still counted as silent, and leaders skip silent nodes.
    pub(super) fn answered(&mut self, node: &str, start: Option<u64>) -> Vec<NodeChange> {
        let changes = start.map(|start| self.connected(node, start)).unwrap_or_default();
        let seen = self.of(node);
        let was_only_silent = seen.silent.take() == Some(seen.start);
        if was_only_silent || changes.is_empty() {
            vec![NodeChange::Back { node: node.to_owned(), restarted: !was_only_silent }]
        } else {
            changes
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost(restarted: bool) -> NodeChange {
        NodeChange::Lost { node: "n".into(), restarted }
    }

    fn back(restarted: bool) -> NodeChange {
        NodeChange::Back { node: "n".into(), restarted }
    }

    #[test]
    fn a_node_that_was_only_silent_does_not_count_as_restarted() {
        let mut liveness = NodeLiveness::default();
        assert_eq!(liveness.connected("n", 1), [lost(false), back(true)], "a first connection is no certain restart");
        assert_eq!(liveness.connected("n", 1), [], "a reconnect of the same process changes nothing");
        assert_eq!(liveness.silent("n"), lost(false));
        assert_eq!(liveness.connected("n", 1), []);
        assert_eq!(liveness.answered("n", Some(1)), [back(false)]);
        assert_eq!(liveness.silent("n"), lost(false));
        assert_eq!(
            liveness.answered("n", None),
            [back(false)],
            "a node whose connection broke again does not count as restarted"
        );
    }

    #[test]
    fn a_restart_is_detected_in_any_order_of_events() {
        let mut liveness = NodeLiveness::default();
        liveness.connected("n", 1);
        assert_eq!(liveness.silent("n"), lost(false));
        assert_eq!(liveness.connected("n", 2), [lost(true), back(true)]);
        assert_eq!(liveness.answered("n", Some(2)), [back(true)], "the restart is reported again on an answer");
        assert_eq!(liveness.silent("n"), lost(false));
        assert_eq!(liveness.answered("n", Some(3)), [lost(true), back(true)]);
        assert_eq!(liveness.connected("n", 3), []);
        assert_eq!(
            liveness.connected("n", 4),
            [lost(true), back(true)],
            "a restart is detected even if the node was never silent"
        );
    }

    #[test]
    fn only_silent_nodes_are_evicted_when_too_many_nodes_are_tracked() {
        let mut liveness = NodeLiveness::default();
        liveness.connected("n", 1);
        for node in 0..10 * MAX_NODES {
            let name = format!("gone-{node}");
            liveness.connected(&name, 1);
            liveness.silent(&name);
            assert!(liveness.0.len() <= MAX_NODES);
        }
        assert_eq!(liveness.connected("n", 1), []);
        let back = liveness.answered("gone-1", Some(1));
        assert_eq!(back.len(), 2, "an evicted node counts as restarted: {back:?}");
    }
}
