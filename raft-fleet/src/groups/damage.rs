//! Gets damaged replicas replaced. A replica is never repaired in place, because it would forget its votes and the
//! entries that it has acknowledged. Its group treats it as lost instead:
//!
//! ```text
//! this node:   stops the replica, keeps its files, and reports it as lost (`Lost`, `Held`)
//! the leader:  adds a replica with a new id, and exchanges the two once it has caught up (`membership_plan.rs`)
//! this node:   deletes the files when a committed membership excludes the damaged replica (`replica_gc.rs`)
//! ```
//!
//! Only a majority of the other replicas can commit that membership. Without one, the files stay.
//!
//! Damage is not recorded on the disk. After a restart of the node, the replica runs until it meets the damage again.
//! That is safe, because it still has its log and its vote.

use std::sync::Arc;
use std::time::Duration;

use crate::messages::Lost;
use crate::node_context::Node;

/// How often a damaged replica is reported. Its group may have no leader yet, and a report may be lost.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Stops the damaged replicas, and reports them until they are deleted. Runs for the lifetime of the node.
pub(crate) async fn report_damage(node: Arc<Node>) {
    loop {
        node.running().await;
        node.replicas.stop_damaged().await;
        let mut damaged = node.replicas.failures();
        damaged.retain(|failure| failure.is_damaged);
        for failure in &damaged {
            let lost = Lost { group: failure.group.clone(), incarnation: failure.incarnation };
            node.view.get().nodes().for_each(|(name, _)| node.cast(name, &lost));
        }
        if damaged.is_empty() {
            node.replicas.ended.notified().await;
        } else {
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}
