//! Hibernation of idle groups. The replicas of an idle group *sleep*: they send no messages and run no timers. Since
//! there are no heartbeats, failed nodes are detected by the transport instead. When a node fails, the other nodes wake
//! the groups that it led. A node is *silent* while the transport gets no answer from it.
//!
//! ```text
//! every second --> leaders of idle groups ask their members to sleep (one message per node), and sleep if all agree
//! a node falls silent or restarts --> in each group that it led, one member wakes and starts an election
//! a node returns --> a group wakes if its replica on that node is missing entries, or if the node has restarted
//! a node starts --> its replicas sleep until a request needs them, or until their turn in the wake queue
//! a request waits for a group --> the member that should start the election wakes immediately
//! the first member's election fails --> the other members wake, too
//! every 30 s --> sleeping members check that their leaders still lead (one message per node)
//! ```
//!
//! When a leader steps down, its node notifies all other nodes. That message can be lost, which is why sleeping members
//! check their leaders every 30 s. A wrong decision in this module can cause delays, but never loses data: see
//! `rafted-value/src/replica/sleep_wake.rs`.
//!
//! With this design, the failure of a node is detected once, instead of separately by thousands of groups. The affected
//! groups are then woken a few at a time (`replicas/wake_queue/queue.rs`).

mod sleep_scheduler;
mod leader_check;
mod node_liveness;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::{Endpoint, PeerEvent, PeerState, PeerStatus};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rafted_value::{ReplicaId, Status};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

pub(crate) use self::leader_check::{check_leaders, not_leading};
use self::node_liveness::{NodeChange, NodeLiveness};
pub(crate) use self::sleep_scheduler::{follow_to_sleep, put_to_sleep};
use crate::config::FleetConfig;
use crate::failover::election_order::{election_rank, is_unreachable};
use crate::failover::leader_failover::fail_over_restarted_node;
use crate::node_context::Node;
use crate::replicas::wake_queue::WakeUp;
use crate::replicas::{Hosted, Replicas};
use crate::routing::peer_liveness::Peers;

/// When a group has lost its leader, one member is chosen to start the first election. The other members wait this long
/// before they start their own elections.
const BACKUP_AFTER: Duration = Duration::from_secs(1);
/// The minimum time that a replica sleeps after it starts. This gives an existing leader time to contact the replica.
const AFTER_START: Duration = Duration::from_millis(500);
/// The timeout for the request in `retry`, which asks a leader to contact its lagging members immediately. If the
/// request times out, the leader contacts them later, at its next regular attempt.
const TIMEOUT: Duration = Duration::from_millis(100);
/// The maximum number of woken replicas that run elections concurrently. Without a limit, the elections would slow each
/// other down so much that none finishes. A replica is exempt from the limit if a request is waiting for its group.
const MAX_WAKING: usize = 25;
/// The maximum time that a woken replica counts towards `MAX_WAKING`. Without this timeout, elections that cannot reach
/// a majority would keep other groups from waking.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(100);

/// Puts a replica to sleep right after it was started from its stored state. Does nothing if hibernation is disabled,
/// or if the replica belongs to the cluster group (the group that stores which nodes and groups exist). Returns whether
/// the replica sleeps.
pub(crate) fn start_asleep(config: &FleetConfig, hosted: &Hosted) -> bool {
    let sleeps = !hosted.is_cluster() && config.sleep_after().is_some();
    if sleeps {
        hosted.replica.sleeper().doze();
    }
    sleeps
}

/// Adds a replica that started asleep to the wake queue. When its turn comes, it starts an election, unless a leader
/// has contacted it by then.
pub(crate) fn queue_after_start(node: &Node, hosted: &Hosted) {
    node.waking.push(hosted.id(), Instant::now() + AFTER_START + election_delay(node, hosted, None), true);
}

/// Wakes groups whenever nodes fail, restart or return. Runs for the lifetime of the node.
pub(crate) async fn wake_groups(node: Arc<Node>) {
    let mut silent_changes = node.peers.subscribe();
    let mut events = node.endpoint.events();
    let mut liveness = NodeLiveness::default();
    let (mut waking, mut failovers) = (FuturesUnordered::new(), FuturesUnordered::new());
    connected(&node.endpoint, &mut liveness);
    let mut silent: Arc<HashSet<String>> = silent_changes.get_and_update();
    loop {
        let changes = tokio::select! {
            Ok(()) = silent_changes.changed() => {
                let now = silent_changes.get_and_update();
                let fell_silent = now.difference(&silent).map(|name| liveness.silent(name));
                let mut changes: Vec<NodeChange> = fell_silent.collect();
                for name in silent.difference(&now) {
                    changes.extend(liveness.answered(name, instance(&node.endpoint, name)));
                }
                silent = now;
                changes
            }
            event = events.recv() => match event {
                Ok(PeerEvent::Up { peer, instance }) if !peer.is_client() => {
                    liveness.connected(peer.as_str(), instance)
                }
                Ok(_) => Vec::new(),
                Err(RecvError::Lagged(_)) => connected(&node.endpoint, &mut liveness),
                Err(RecvError::Closed) => return,
            },
            wake_ups = node.waking.due(MAX_WAKING.saturating_sub(waking.len())) => {
                waking.extend(wake_ups.into_iter().map(|wake_up| wake(&node, wake_up)));
                continue;
            }
            Some(()) = waking.next() => continue,
            Some(()) = failovers.next() => continue,
        };
        for change in changes {
            match change {
                NodeChange::Lost { node: name, restarted } => {
                    if restarted {
                        failovers.push(fail_over_restarted_node(&node, name.clone()));
                    }
                    on_node_lost(&node, &name).await;
                }
                NodeChange::Back { node: name, restarted } => on_node_back(&node, &name, restarted).await,
            }
        }
    }
}

/// Returns the instance number of a connected node. The number changes each time that the node restarts.
fn instance(endpoint: &Endpoint, name: &str) -> Option<u64> {
    endpoint.peers().into_iter().find(|peer| peer.name.as_str() == name)?.instance
}

/// Passes all connected nodes to `liveness`, and returns the resulting changes. Used at startup, and after missed
/// events.
fn connected(endpoint: &Endpoint, liveness: &mut NodeLiveness) -> Vec<NodeChange> {
    let is_node = |peer: &PeerStatus| !peer.name.is_client() && matches!(peer.state, PeerState::Up { .. });
    let peers = endpoint.peers().into_iter().filter(is_node);
    let seen: Vec<_> = peers.filter_map(|peer| Some((peer.name.to_string(), peer.instance?))).collect();
    seen.into_iter().flat_map(|(name, instance)| liveness.connected(&name, instance)).collect()
}

async fn wake(node: &Node, wake_up: WakeUp) {
    let Some(hosted) = node.replicas.get(wake_up.replica) else { return };
    if !wake_up.is_needed && is_led(node, &hosted) {
        // Another member was elected meanwhile, or the leader is back.
        return;
    }
    if wake_up.is_demanded && !hosted.replica.leads() && !elects_first(node, &hosted, None) {
        node.waking.defer(wake_up.replica);
        return;
    }
    let woke = hosted.replica.sleeper().wake();
    if hosted.replica.leads() {
        // Call `retry` even if the leader was already awake. A member's node may have just become reachable again.
        // Without the call, the leader would contact that member only after the replication backoff has expired.
        retry(&node.peers, &hosted).await;
    } else if woke && wake_up.elects {
        hosted.await_election(ELECTION_TIMEOUT, hosted.replica.elect()).await;
    }
}

/// Whether the group has a leader whose node answers. The replica's own view is not enough: a leader's last heartbeat
/// can arrive after the leader has failed, and the replica then still follows that leader.
fn is_led(node: &Node, hosted: &Hosted) -> bool {
    let is_there = |leader: String| !is_unreachable(node, &leader);
    hosted.replica.leads()
        || (!hosted.replica.sleeper().misses_leader() && hosted.replica.leader_node().is_some_and(is_there))
}

/// Makes a leader skip its backoff and immediately contact the reachable members that are missing entries.
async fn retry(peers: &Peers, hosted: &Hosted) {
    let status = hosted.replica.status();
    let behind = behind(&status).filter(|(_, name)| !peers.is_silent(name));
    let behind: Vec<_> = behind.map(|(id, _)| id).collect();
    if !behind.is_empty() {
        let _ = tokio::time::timeout(TIMEOUT, hosted.replica.retry_members(behind)).await;
    }
}

/// Returns the members that are missing log entries, according to the leader's `status`.
fn behind(status: &Status) -> impl Iterator<Item = (ReplicaId, &str)> {
    let others = status.members.replicas.iter().filter(|(id, _)| **id != status.replica);
    let has_all = |id: &ReplicaId| status.matched.get(id).copied().flatten() == status.last_log_index;
    others.filter(move |(id, _)| !has_all(id)).map(|(id, member)| (*id, member.name.as_str()))
}

/// Wakes the sleeping groups that the failed node `name` led. That node no longer leads them, even if it has already
/// restarted.
async fn on_node_lost(node: &Node, name: &str) {
    let mut groups = 0;
    for hosted in sleeping(&node.replicas) {
        if hosted.replica.leads() || hosted.replica.leader_node().as_deref() != Some(name) {
            continue;
        }
        queue_election(node, &hosted, Some(name));
        groups += 1;
        tokio::task::consume_budget().await;
    }
    if groups > 0 {
        tracing::info!(node = %node.name, gone = name, groups, "waking hibernated groups that lost their leader");
    }
}

/// Marks the leader of a sleeping member as gone. Adds the member to the wake queue, so that it wakes and starts an
/// election.
fn queue_election(node: &Node, hosted: &Hosted, failed: Option<&str>) {
    hosted.replica.sleeper().set_leader_gone(true);
    node.waking.push(hosted.id(), Instant::now() + election_delay(node, hosted, failed), true);
}

/// Returns how long this member waits before it starts an election: zero if it is the member that should start the
/// first election, and `BACKUP_AFTER` otherwise.
fn election_delay(node: &Node, hosted: &Hosted, failed: Option<&str>) -> Duration {
    if elects_first(node, hosted, failed) { Duration::ZERO } else { BACKUP_AFTER }
}

fn elects_first(node: &Node, hosted: &Hosted, failed: Option<&str>) -> bool {
    election_rank(node, hosted, failed) == Some(0)
}

/// Handles the return of the node `name`. For each group that this node leads, contacts the group's member on `name`.
/// If `name` has not restarted, it may still be the leader of other groups. In that case, cancels the elections that
/// were queued to replace it.
pub(crate) async fn on_node_back(node: &Node, name: &str, restarted: bool) {
    for hosted in node.replicas.all().into_iter().filter(|hosted| !hosted.is_cluster()) {
        if hosted.replica.leads() {
            contact_returned_member(node, &hosted, name, restarted).await;
        } else if !restarted
            && hosted.replica.sleeper().misses_leader()
            && hosted.replica.leader_node().as_deref() == Some(name)
        {
            // The node was only silent for a while.
            hosted.replica.sleeper().set_leader_gone(false);
            node.waking.remove(hosted.id());
        }
        tokio::task::consume_budget().await;
    }
}

/// Makes the group's leader, which is on this node, contact the member on the node `name`. That node has just become
/// reachable again.
async fn contact_returned_member(node: &Node, hosted: &Hosted, name: &str, restarted: bool) {
    let status = hosted.replica.status();
    let is_behind = behind(&status).any(|(_, member)| member == name);
    let is_member = status.members.named(name).is_some();
    match (status.is_asleep, is_behind) {
        (true, _) if is_behind || (restarted && is_member) => node.waking.push(hosted.id(), Instant::now(), false),
        (false, true) => retry(&node.peers, hosted).await,
        _ => {}
    }
}

fn sleeping(replicas: &Replicas) -> impl Iterator<Item = Hosted> {
    replicas.all().into_iter().filter(|hosted| hosted.replica.is_asleep())
}

/// Handles the message that the node `from` no longer leads a group. Sleeping members on this node that still follow
/// `from` are queued for an election. `term` is the latest term known to `from`. It may be later than the term in which
/// `from` was the leader.
pub(crate) fn lost_leader(node: &Node, from: &str, group: &str, incarnation: u64, term: u64) {
    for hosted in node.replicas.all_of_group(group) {
        let is_meant = hosted.incarnation() == incarnation && hosted.replica.is_asleep() && !hosted.replica.leads();
        let is_its = hosted.replica.leader_node().as_deref() == Some(from);
        if is_meant && is_its && hosted.replica.status().term <= term {
            queue_election(node, &hosted, None);
        }
    }
}
