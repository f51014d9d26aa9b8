//! A *draining* node moves its replicas to other nodes in order to leave the cluster. It reports how many replicas it
//! still has, so that every node can see its progress. The reports go to the cluster group, the Raft group that stores
//! which nodes exist. When no replica is left, that group's leader removes the node.

use std::sync::Arc;
use std::time::Duration;

use rafted_value::Role;

use crate::cluster::{Cluster, Command, NodePhase};
use crate::node_context::Node;

/// The minimum time between two reports, so that a node with thousands of replicas does not send a report for each one.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Reports the progress whenever this node is draining. Runs for the lifetime of the node.
pub(crate) async fn report_drain(node: Arc<Node>) {
    // The order of the two futures matters. `report` may send a count of zero replicas only after `do_leave_work` has
    // marked the `Fleet::on_leave` work as done. If there is no such work, `do_leave_work` sets that mark at its first
    // poll. `do_leave_work` comes first in the `join!`, so that even the first report can have a count of zero.
    tokio::join!(do_leave_work(&node), report(&node));
}

/// Runs the work registered with `Fleet::on_leave` each time that a drain of this node begins.
async fn do_leave_work(node: &Node) {
    loop {
        node.running().await;
        let is_new = |drain: &OwnDrain| !node.lifecycle.leave_work.is_done_for(drain.since);
        let drain = node.view.wait(|cluster| own_drain(node, cluster).filter(is_new)).await;
        node.lifecycle.leave_work.run_for_drain(drain.since).await;
    }
}

async fn report(node: &Node) {
    loop {
        node.running().await;
        let OwnDrain { since, reported } = node.view.wait(|cluster| own_drain(node, cluster)).await;
        let replicas = node.replicas.stored().len() as u64;
        let leads = node.replicas.all().into_iter().filter(|hosted| hosted.replica.status().role == Role::Leader);
        let leaderships = leads.count() as u64;
        // Report zero replicas only after the `on_leave` work has finished, because that report makes the cluster
        // remove the node.
        let may_report = (replicas, leaderships) != (0, 0) || node.lifecycle.leave_work.is_done_for(since);
        if may_report && reported != Some((replicas, leaderships)) {
            let (name, node_id) = (node.name.to_string(), node.start.node_id);
            let report = Command::ReportDrain { node: name, node_id, replicas, leaderships };
            if let Err(error) = node.access.cluster_command(report, TIMEOUT).await {
                tracing::debug!(%error, "drain progress was not reported, retrying");
            }
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// The drain of this node.
struct OwnDrain {
    /// When the drain began, in log time (the cluster's own clock).
    since: u64,
    /// The numbers of replicas and leaderships in the node's latest report.
    reported: Option<(u64, u64)>,
}

fn own_drain(node: &Node, cluster: &Cluster) -> Option<OwnDrain> {
    let record = cluster.node(node.name.as_str())?;
    let is_own = record.node_id == node.start.node_id && record.phase == NodePhase::Draining;
    let reported = record.drain.map(|drain| (drain.replicas, drain.leaderships));
    is_own.then_some(OwnDrain { since: record.since, reported })
}
