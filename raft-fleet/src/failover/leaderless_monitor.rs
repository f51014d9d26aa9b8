//! Finds groups without a leader, and reports them.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::{CLUSTER_GROUP, GroupPhase};
use crate::event::FleetEvent;
use crate::node_context::Node;
use crate::routing::leaderless_since::REPORT_AFTER;

/// The delay between a change and the next check, so that one check covers a burst of changes.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// The maximum number of leaderless groups that one log line lists. A node failure may leave thousands of groups
/// without a leader.
const MAX_NAMED: usize = 5;

/// Looks for groups without a leader whenever a leader, a node or a group has changed. Runs until the node stops.
pub(crate) async fn report_leaderless_groups(node: Arc<Node>) {
    let (mut view, mut silent, mut leaders) = (node.view.subscribe(), node.peers.subscribe(), node.leaders.subscribe());
    loop {
        view.mark_seen();
        silent.mark_seen();
        leaders.mark_seen();
        forget_removed(&node);
        let now = (node.access.clock.wall(), node.access.clock.monotonic());
        let leaderless = node.leaderless.update(without_leader(&node).into_iter(), now);
        if !leaderless.is_empty() {
            let named = &leaderless[..leaderless.len().min(MAX_NAMED)];
            tracing::warn!(node = %node.name, groups = leaderless.len(), ?named, "groups have no leader");
        }
        for group in leaderless {
            drop(node.events.send(FleetEvent::GroupLeaderless { group }));
        }
        let has_unreported = node.leaderless.has_unreported();
        tokio::select! {
            Ok(()) = view.changed() => {}
            Ok(()) = silent.changed() => {}
            Ok(()) = leaders.changed() => {}
            () = tokio::time::sleep(REPORT_AFTER), if has_unreported => {}
        }
        tokio::time::sleep(BATCH_DELAY).await;
    }
}

/// Deletes the cached leaders of removed groups. A removed group is missing from this node's copy of the cluster's
/// state. But the copy may lag, so a new group may be missing there, too. The cached leader of a new group must be
/// kept. The function tells the two cases apart by the group's *incarnation*, which is the log index at which the group
/// was created or last recovered. If the copy has not reached that index yet, the group is new.
fn forget_removed(node: &Node) {
    let view = node.view.get();
    let is_there = |group: &str, incarnation: u64| {
        group == CLUSTER_GROUP || view.group(group).is_some() || incarnation > view.changed_at
    };
    node.leaders.retain(is_there);
}

/// Returns the groups for which this node knows no reachable leader. The `bool` next to each name is `true` if the
/// group is new: it has not yet reported its first leader to the cluster.
pub(crate) fn without_leader(node: &Node) -> Vec<(String, bool)> {
    let view = node.view.get();
    let may_lead = |name: &str| node.leaders.leader(name).is_some_and(|leader| !node.peers.is_silent(&leader));
    let is_new = |phase: &GroupPhase| match phase {
        // The group has no members yet, so there is nothing to recover.
        GroupPhase::Forming { .. } => None,
        GroupPhase::Founded { .. } => Some(true),
        GroupPhase::Running | GroupPhase::Recovering => Some(false),
    };
    let founded = view.groups().filter_map(|(name, group)| Some((name, is_new(&group.phase)?)));
    founded.filter(|(name, _)| !may_lead(name)).map(|(name, is_new)| (name.clone(), is_new)).collect()
}
