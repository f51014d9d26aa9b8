//! The background tasks of a node, from startup to shutdown.
//!
//! ```text
//! join (bootstrap.rs) --> register (replicas/rollback_gate.rs) --> running --> failed: stop replicas, connections
//!                    \--> follow the cluster's state, and keep applying its changes
//! ```

use std::sync::Arc;

use tokio::task::JoinSet;

use crate::balancing::balance;
use crate::disk_monitor::{avoid_hung_disks, report_failure, watch_own_disk};
use crate::error::NodeFailure;
use crate::failover::leader_failover::fail_over_silent_nodes;
use crate::failover::leaderless_monitor::report_leaderless_groups;
use crate::groups::creation::{found_groups, initialize_groups};
use crate::groups::damage::{report_damage, settle_copies};
use crate::groups::imports::cancel_interrupted_imports;
use crate::groups::reconciler::reconcile;
use crate::groups::replica_gc::clean_up;
use crate::groups::timing::apply_timings;
use crate::hibernation::{check_leaders, put_to_sleep, wake_groups};
use crate::node_context::Node;
use crate::node_membership::contacts::{MAX_TIMEOUT, check_seeds};
use crate::node_membership::drain::report_drain;
use crate::node_membership::join::join;
use crate::node_membership::monitor::monitor;
use crate::node_membership::registration::{register, restart_stopped_replicas, stay_registered};
use crate::node_membership::state_sync::{apply_changes, follow};
use crate::node_membership::upgrade_release::manage_upgrade;
use crate::purge::run_purges;
use crate::recovery::executor::run_recoveries;
use crate::supervise::supervise;
use crate::verification::run_verifications;

/// Starts all long-running tasks of a node.
pub(crate) fn spawn_tasks(node: &Arc<Node>, tasks: &mut JoinSet<()>) {
    let name = node.name.to_string();
    supervise(tasks, &name, "membership", node, join_and_follow);
    supervise(tasks, &name, "stop", node, stop_on_failure);
    supervise(tasks, &name, "reconciler", node, reconcile);
    supervise(tasks, &name, "founding", node, found_groups);
    supervise(tasks, &name, "initializing", node, initialize_groups);
    supervise(tasks, &name, "imports", node, cancel_interrupted_imports);
    supervise(tasks, &name, "recovering", node, run_recoveries);
    supervise(tasks, &name, "cleanup", node, clean_up);
    supervise(tasks, &name, "monitor", node, monitor);
    supervise(tasks, &name, "balancing", node, balance);
    supervise(tasks, &name, "leaderless groups", node, report_leaderless_groups);
    supervise(tasks, &name, "draining", node, report_drain);
    supervise(tasks, &name, "replica restart", node, restart_stopped_replicas);
    supervise(tasks, &name, "timing", node, apply_timings);
    supervise(tasks, &name, "damage", node, report_damage);
    supervise(tasks, &name, "kept copies", node, settle_copies);
    supervise(tasks, &name, "verification", node, run_verifications);
    supervise(tasks, &name, "seeds", node, |node| async move { node.joining.seeds.run().await });
    supervise(tasks, &name, "failover", node, fail_over_silent_nodes);
    supervise(tasks, &name, "own disk", node, watch_own_disk);
    supervise(tasks, &name, "hung disks", node, avoid_hung_disks);
    supervise(tasks, &name, "purge", node, run_purges);
    supervise(tasks, &name, "upgrade", node, manage_upgrade);
    supervise(tasks, &name, "waking", node, wake_groups);
    supervise(tasks, &name, "sleep", node, put_to_sleep);
    supervise(tasks, &name, "leader check", node, check_leaders);
    supervise(tasks, &name, "peers", node, |node| async move { node.peers.run(&node.endpoint, &node.view).await });
}

/// Joins the cluster, and then keeps this node's copy of the cluster's state up to date.
async fn join_and_follow(node: Arc<Node>) {
    if let Err(failure) = join(&node).await {
        node.fail_permanently(failure).await;
        return;
    }
    let registering = async {
        if let Err(failure) = register(&node).await {
            node.fail_permanently(failure).await;
        }
    };
    // Check the seeds, the configured addresses of other nodes. This node may have created a cluster of its own, while
    // the nodes at these addresses belong to another cluster. In that case, the node must stop instead of continuing
    // alone.
    let checking = async {
        if let Err(failure) = check_seeds(&node, MAX_TIMEOUT).await {
            node.fail(failure);
        }
    };
    tokio::join!(follow(&node), apply_changes(&node), registering, checking, stay_registered(&node));
}

/// Stops the replicas and connections when the node has failed. A failed write to the log also counts as a failure of
/// the node.
async fn stop_on_failure(node: Arc<Node>) {
    let mut storage = node.store.failure();
    let storage_failed = async { storage.wait_for_some(Option::clone).await.ok() };
    let failure = tokio::select! {
        failure = node.failed() => failure,
        Some(reason) = storage_failed => {
            report_failure(&node, &reason).await;
            NodeFailure::Storage(reason)
        }
    };
    node.fail(failure.clone());
    node.replicas.shutdown().await;
    if failure != NodeFailure::ShutDown {
        node.endpoint.shutdown().await;
    }
}
