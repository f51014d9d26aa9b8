//! Detects that this node's disk hangs or is full, and takes over the groups of other nodes with such disks.
//!
//! ```text
//! a write waits for 5 s --> the node reports that to all nodes, every second --> they elect other leaders
//! the log is full -------> the same, with a waiting time of zero
//! the reports end -------> the node's replicas catch up, and get their leaderships back
//! a write fails ---------> the node reports the error once, and stops
//! ```
//!
//! The other nodes start the elections, because a replica that waits for its disk may be unable to transfer anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::failover::election_order::{election_rank, is_unreachable};
use crate::failover::leader_failover::{hold_majority, run_elections};
use crate::hibernation::on_node_back;
use crate::messages::DiskReport;
use crate::node_context::Node;
use crate::replicas::Hosted;

/// A disk hangs if one write takes this long. By then, commands with the default timeout have failed.
const HUNG_AFTER: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A node that has written nothing for this long tests its disk with a write.
const PROBE_AFTER: Duration = Duration::from_secs(10);
/// How long a node waits for the other nodes to confirm a report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// If a group has not replaced its leader after this time, the next member in the election order also asks for votes.
const ELECTION_TURN: Duration = Duration::from_secs(3);

/// Checks this node's disk, and reports it while it hangs. Runs for the lifetime of the node.
pub(crate) async fn watch_own_disk(node: Arc<Node>) {
    let (mut batches, mut written_at) = (0, Instant::now());
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // Expire the reports here, because `avoid_hung_disks` may be busy with elections for a long time.
        node.disk_faults.expire();
        let (waited, written) = (node.store.open_write_age(), node.store.log_stats().batches);
        if waited >= HUNG_AFTER {
            let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
            report(&node, DiskReport { failure: None, waited_ms }).await;
        } else if node.store.space().is_log_full() {
            report(&node, DiskReport { failure: None, waited_ms: 0 }).await;
        } else if written != batches {
            (batches, written_at) = (written, Instant::now());
        } else if written_at.elapsed() >= PROBE_AFTER && node.is_running() {
            node.store.probe_disk();
            written_at = Instant::now();
        }
    }
}

/// Reports the error with which this node is about to stop. The node exits too soon for monitoring to ask it.
pub(crate) async fn report_failure(node: &Node, reason: &str) {
    report(node, DiskReport { failure: Some(reason.to_owned()), waited_ms: 0 }).await;
}

async fn report(node: &Node, report: DiskReport) {
    node.disk_faults.record(node.name.as_str(), report.clone());
    let view = node.view.get();
    let others = view.nodes().filter(|(name, _)| !node.is_here(name) && !node.peers.is_silent(name));
    // Ignore errors: the other node may be down.
    join_all(others.map(|(name, _)| node.call(name, &report, REPORT_TIMEOUT))).await;
}

/// Replaces the leaders on nodes whose disks hang. Runs for the lifetime of the node.
pub(crate) async fn avoid_hung_disks(node: Arc<Node>) {
    let mut hung_since: BTreeMap<String, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let hung = node.disk_faults.hung();
        for name in hung_since.keys().filter(|name| !hung.contains(name)) {
            tracing::info!(node = %node.name, "{name} no longer reports that its disk hangs or is full");
            on_node_back(&node, name, false).await;
            node.replicas.all().iter().for_each(|hosted| node.replicas.dirty.mark(hosted.id()));
        }
        hung_since.retain(|name, _| hung.contains(name));
        for name in &hung {
            let since = *hung_since.entry(name.clone()).or_insert_with(|| {
                if !node.disk_faults.is_hung(name) {
                    tracing::error!(node = %node.name, "the disk of {name} is full: free some space on it");
                    return Instant::now();
                }
                tracing::error!(
                    node = %node.name,
                    "the disk of {name} hangs: a write has waited for over {HUNG_AFTER:?}. If it is not full, and the \
                     node can still open files, repair or replace that disk"
                );
                Instant::now()
            });
            // The filter is lazy, so it skips the groups that another member has taken over in the meantime.
            let all = node.replicas.all().into_iter();
            run_elections(all.filter(|hosted| should_take_over(&node, hosted, name, since.elapsed()))).await;
        }
    }
}

/// Whether this replica should ask for votes to replace a leader on the node `hung`. Without a majority of healthy
/// voters, the election would fail, and would depose a leader that can still answer queries.
fn should_take_over(node: &Node, hosted: &Hosted, hung: &str, hung_for: Duration) -> bool {
    if hosted.replica.leader_node().as_deref() != Some(hung) || !node.disk_faults.stores_nothing(hung) {
        return false;
    }
    let members = hosted.replica.status().members;
    let names = members.replicas.values().map(|member| member.name.clone());
    let healthy: BTreeSet<String> =
        names.filter(|name| !is_unreachable(node, name) && !node.disk_faults.stores_nothing(name)).collect();
    let has_turn = |rank: usize| hung_for >= ELECTION_TURN * rank as u32;
    healthy.contains(node.name.as_str())
        && hold_majority(&members, &healthy)
        && election_rank(node, hosted, Some(hung)).is_some_and(has_turn)
}
