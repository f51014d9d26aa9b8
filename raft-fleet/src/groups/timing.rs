//! Restarts the replicas that run with another timing than their group has committed, because a replica reads its
//! heartbeat interval and election timeouts only when it starts. This includes each new replica of such a group.
//!
//! The members take turns, and the leader is last. So a slower heartbeat begins only when the followers expect it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use rafted_value::{ReplicaId, Role, Status};

use crate::failover::leader_failover::run_elections;
use crate::hibernation::queue_after_start;
use crate::node_context::Node;
use crate::node_membership::registration::{MAX_CONCURRENT_STARTS, start_stored};
use crate::recovery::executor::is_current;

/// The time between two checks, and so between the turns of two members.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// One in this many checks includes the sleeping replicas, of which there may be thousands.
const CHECKS_PER_SCAN: u64 = 10;

/// A replica that waits for its restart.
struct Pending {
    /// The number of the check that has found the replica.
    found_at: u64,
    /// The end of the replica's log at that time. Until it has applied this entry, it may show former settings.
    last_log_index: Option<u64>,
}

impl Pending {
    fn is_due(&self, status: &Status, check: u64) -> bool {
        let earlier = status.members.replicas.keys().filter(|id| status.role == Role::Leader || **id < status.replica);
        let applied = status.applied.as_ref().map(|applied| applied.index);
        check >= self.found_at + earlier.count() as u64 && applied >= self.last_log_index.min(status.last_log_index)
    }
}

/// Runs for the lifetime of the node.
pub(crate) async fn apply_timings(node: Arc<Node>) {
    let (mut pending, mut check) = (BTreeMap::new(), 0);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        node.running().await;
        check += 1;
        let due = take_due(&node, &mut pending, check);
        stream::iter(due).for_each_concurrent(MAX_CONCURRENT_STARTS, |id| restart(&node, id)).await;
    }
}

/// Updates `pending`, and takes out the replicas whose turn has come.
fn take_due(node: &Node, pending: &mut BTreeMap<ReplicaId, Pending>, check: u64) -> Vec<ReplicaId> {
    let checked = if check.is_multiple_of(CHECKS_PER_SCAN) { node.replicas.all() } else { node.replicas.awake() };
    for hosted in checked.iter().filter(|hosted| hosted.replica.config_awaits_restart() && !hosted.is_cluster()) {
        let last_log_index = hosted.replica.status().last_log_index;
        pending.entry(hosted.id()).or_insert(Pending { found_at: check, last_log_index });
    }
    let mut due = Vec::new();
    pending.retain(|&id, waiting| {
        let status = node.replicas.get(id).map(|hosted| hosted.replica.status());
        let Some(status) = status.filter(|status| status.config_awaits_restart) else { return false };
        let is_due = waiting.is_due(&status, check);
        due.extend(is_due.then_some(id));
        !is_due
    });
    due
}

async fn restart(node: &Node, id: ReplicaId) {
    // With damaged files or a faulty disk, the replica might not start again. A later check finds it again.
    if node.replicas.copies.is_damaged(id) || node.disk_faults.all().iter().any(|fault| node.is_here(&fault.node)) {
        return;
    }
    let Some(before) = node.replicas.get(id).map(|hosted| hosted.replica.status()) else { return };
    if !node.replicas.stop(id).await {
        return;
    }
    let Some(stored) = node.replicas.stored_as(id).filter(|stored| is_current(&node.view.get(), stored)) else {
        return;
    };
    tracing::info!(node = %node.name, group = %stored.group, "restarting a replica to apply its group's timing");
    if let Some(asleep) = start_stored(node, stored).await {
        queue_after_start(node, &asleep);
    }
    if before.role == Role::Leader {
        // This node still answers, so the followers would wait for their election timeouts.
        let candidate = node.replicas.get(id).filter(|hosted| hosted.replica.status().term <= before.term);
        run_elections(candidate).await;
    }
}
