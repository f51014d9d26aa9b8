//! Monitors all nodes. This code runs on the leader of the cluster group, the Raft group that stores which nodes and
//! groups exist. If a node is *silent*, that is, does not answer, the leader records it as unreachable. If the node
//! stays unreachable for the *purge window* (the setting `purge_after`), the leader records that the node's replicas
//! must be replaced. A *draining* node moves its replicas away in order to leave the cluster. When it has none left,
//! the leader removes it.
//!
//! The leader should detect a crash quickly. But it must not mistake a short pause, a broken connection or a problem of
//! its own for a crash:
//!
//! ```text
//! no answer for 0.4 s: the node is silent --0.5 s later--> ask the cluster group's other voters if they reach the node
//!     --> a majority does not reach it: record it as unreachable, about one second after its last answer
//!     --> otherwise: record it as unreachable after 3 s of silence
//! the node had a short pause recently: do not ask the voters, and record it as unreachable after 3 s of silence
//! ```
//!
//! The leader measures the purge window in *log time*, the cluster group's own clock. So a wrong system clock on the
//! leader does no harm.
//!
//! Each time that a node starts, its process registers with the cluster group. The node counts as answering only if
//! this process is connected. Another process with the same address or name does not count.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use batched_comm::{PeerState, PeerStatus};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::cluster::{self, CLUSTER_GROUP, Cluster, Command, NodePhase};
use crate::failover::leader_failover::{hold_majority, nodes_that_cannot_reach};
use crate::node_context::{Leadership, Node, leadership};
use crate::routing::peer_liveness::Peers;

/// How often the leader checks all nodes when no event triggers a check. A check is very cheap.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node may be silent before the leader asks the other voters whether they reach that node.
const ASK_AFTER: Duration = Duration::from_millis(500);
/// If a node is silent for this long, the leader records it as unreachable, even without confirmation from the other
/// voters. A new leader measures this time from its election.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// How long the leader is more tolerant of a node after a *false alarm*. A false alarm means that the node was recorded
/// as unreachable, but returned soon. During this time, the leader does not ask the other voters about the node, and
/// always waits for the full `UNREACHABLE_AFTER`. Without this rule, a node on a busy machine would flap between
/// reachable and unreachable.
const IGNORE_OTHERS_FOR: Duration = Duration::from_secs(600);
/// How long the current leader must itself observe a node's silence before it replaces the node's replicas. Without
/// this minimum, a newly elected leader could act solely on an earlier leader's record that the node is unreachable. If
/// the purge window is shorter than this minimum, the window is used instead.
const LEAST_OBSERVATION: Duration = Duration::from_secs(60);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// Watches the nodes while this node leads the cluster group. Runs for the lifetime of the node.
pub(crate) async fn monitor(node: Arc<Node>) {
    let mut leads = node.cluster_role.leads.subscribe();
    loop {
        let led = leadership(&mut leads).await;
        let (mut seen, mut silent) = (Observations::default(), node.peers.subscribe());
        while node.cluster_role.leads.get() == Some(led) {
            silent.mark_seen();
            check_nodes(&node, led, &mut seen).await;
            let _ = tokio::time::timeout(until_next_check(&node.peers, &seen), silent.changed()).await;
        }
    }
}

/// The observations of this leader about the nodes.
#[derive(Default)]
struct Observations {
    silent_since: HashMap<String, Instant>,
    /// The nodes that returned soon after they were recorded as unreachable, each with the time of its return.
    paused: HashMap<String, Instant>,
}

impl Observations {
    /// Whether the leader may ask the other voters about the node `name` (see `IGNORE_OTHERS_FOR`).
    fn may_ask_for(&self, name: &str) -> bool {
        self.paused.get(name).is_none_or(|at| at.elapsed() >= IGNORE_OTHERS_FOR)
    }
}

/// Returns the time until the next check. This is normally `CHECK_INTERVAL`. But if a node is silent, the check runs as
/// soon as the silence reaches `ASK_AFTER`, so that the other voters are asked on time.
fn until_next_check(peers: &Peers, seen: &Observations) -> Duration {
    let silent = seen.silent_since.keys().filter(|name| seen.may_ask_for(name));
    let left = silent.filter_map(|name| ASK_AFTER.checked_sub(peers.silent_for(name)?));
    left.filter(|left| !left.is_zero()).fold(CHECK_INTERVAL, Duration::min)
}

/// Returns the nodes that a majority of the cluster group's voters cannot reach. Checks only nodes that have been
/// silent for `ASK_AFTER` and are not yet recorded as unreachable.
async fn unreachable_for_majority(node: &Node, cluster: &Cluster, seen: &Observations) -> HashSet<String> {
    let Some(hosted) = node.replicas.of_group(CLUSTER_GROUP) else { return HashSet::new() };
    let is_due = |name: &str| node.peers.silent_for(name).is_some_and(|silent| silent >= ASK_AFTER);
    let silent = cluster.nodes().filter(|(name, record)| record.unreachable_since.is_none() && is_due(name));
    let asked = silent.filter(|(name, _)| seen.may_ask_for(name)).map(|(name, _)| {
        let hosted = std::slice::from_ref(&hosted);
        async move {
            let missing = nodes_that_cannot_reach(node, name, hosted).await;
            let is_confirmed = hold_majority(&hosted[0].replica.status().members, &missing);
            // The node may have answered meanwhile.
            (is_confirmed && node.peers.is_silent(name)).then(|| name.clone())
        }
    });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn check_nodes(node: &Node, led: Leadership, seen: &mut Observations) {
    let cluster = node.view.get();
    let confirmed = unreachable_for_majority(node, &cluster, seen).await;
    let peers: HashMap<String, PeerStatus> =
        node.endpoint.peers().into_iter().map(|peer| (peer.name.as_str().to_owned(), peer)).collect();
    let Observations { silent_since, paused } = seen;
    silent_since.retain(|name, _| cluster.node(name).is_some());
    paused.retain(|name, at| cluster.node(name).is_some() && at.elapsed() < IGNORE_OTHERS_FOR);
    let Some(hosted) = node.replicas.of_group(CLUSTER_GROUP) else { return };
    let (log_time, members) = (hosted.replica.log_time(), hosted.replica.status().members);
    drop(hosted);
    let answering = cluster
        .nodes()
        .filter(|(name, record)| {
            node.is_here(name) || peers.get(*name).is_some_and(|peer| is_registered_start(peer, record))
        })
        .map(|(name, _)| name.clone())
        .collect();
    // This leader may itself be cut off. After the heal, its commands would reach the next leader, which would then
    // record healthy nodes as unreachable.
    if !hold_majority(&members, &answering) {
        return silent_since.clear();
    }
    let mut commands = Vec::new();
    for (name, record) in cluster.nodes() {
        if answering.contains(name) {
            silent_since.remove(name);
            if was_paused(record, log_time.as_millis()) {
                paused.insert(name.clone(), Instant::now());
            }
        } else {
            silent_since.entry(name.clone()).or_insert(Instant::now().max(led.since));
        }
        let silent_for = silent_since.get(name).map(Instant::elapsed);
        let window = (node.config.purge_after(), log_time.as_millis());
        commands.extend(command_for(&cluster, name, (silent_for, confirmed.contains(name)), window));
    }
    let commands = commands.into_iter().map(|command| node.access.cluster_command(command, COMMAND_TIMEOUT));
    for result in join_all(commands).await {
        if let Err(error) = result {
            tracing::debug!(%error, "state of a node was not recorded, retrying");
        }
    }
}

/// Whether `peer` is connected, and is the same process that registered the node.
fn is_registered_start(peer: &PeerStatus, record: &cluster::NodeRecord) -> bool {
    matches!(peer.state, PeerState::Up { .. }) && peer.instance == Some(record.start)
}

/// Whether a node's outage was only a short pause. Call this when the node answers again. The outage counts as a short
/// pause if less than `UNREACHABLE_AFTER` has passed since the node was recorded as unreachable.
fn was_paused(record: &cluster::NodeRecord, now: u64) -> bool {
    record.unreachable_since.is_some_and(|since| Duration::from_millis(now.saturating_sub(since)) < UNREACHABLE_AFTER)
}

/// Returns the command that updates the cluster's record of the node `name`, if an update is needed. `silent_for` is
/// how long this leader has seen the node silent. `is_confirmed` is whether a majority of the voters cannot reach the
/// node. `window` is the purge window, and `now` is the log time in ms.
fn command_for(
    cluster: &Cluster,
    name: &str,
    (silent_for, is_confirmed): (Option<Duration>, bool),
    (window, now): (Duration, u64),
) -> Option<Command> {
    let record = cluster.node(name)?;
    let (node_name, node_id) = (name.to_owned(), record.node_id);
    match (silent_for, record.unreachable_since) {
        (None, None) if record.phase == NodePhase::Draining && record.has_nothing_left() => {
            tracing::info!(node = name, "removing a drained node from the cluster");
            Some(Command::RemoveNode { node: node_name })
        }
        (None, Some(_)) => Some(Command::SetReachable { node: node_name, node_id, reachable: true }),
        (Some(silent_for), None) if silent_for >= UNREACHABLE_AFTER || is_confirmed => {
            tracing::warn!(node = name, "node does not answer");
            Some(Command::SetReachable { node: node_name, node_id, reachable: false })
        }
        (Some(silent_for), Some(since)) if record.phase != NodePhase::Dead => {
            let recorded = Duration::from_millis(now.saturating_sub(since));
            let is_over = recorded >= window && silent_for >= window.min(LEAST_OBSERVATION);
            is_over.then(|| {
                tracing::warn!(
                    node = name,
                    ?recorded,
                    "node was unreachable for the whole purge window (purge_after), replacing its replicas"
                );
                match record.phase {
                    // The node was being drained, so remove it. If it were only marked as dead, it would become active
                    // again when it returns.
                    NodePhase::Draining => Command::RemoveNode { node: node_name },
                    NodePhase::Active | NodePhase::Dead => Command::Purge { node: node_name, node_id },
                }
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::cluster_of;

    #[tokio::test(start_paused = true)]
    async fn after_a_pause_the_other_voters_are_not_asked_for_a_while() {
        let cluster = cluster_of(&[(true, ""), (false, "")]);
        let (there, away) = (cluster.node("n1").unwrap(), cluster.node("n2").unwrap());
        let since = away.unreachable_since.unwrap();
        assert!(was_paused(away, since + 2_999) && !was_paused(away, since + 3_000), "3 s is too long for a pause");
        assert!(!was_paused(there, since));
        let mut seen = Observations::default();
        seen.paused.insert("n2".to_owned(), Instant::now());
        assert!(seen.may_ask_for("n1") && !seen.may_ask_for("n2"));
        tokio::time::advance(IGNORE_OTHERS_FOR).await;
        assert!(seen.may_ask_for("n2"));
    }

    #[test]
    fn a_silent_node_is_marked_unreachable_and_purged_only_after_long_observation() {
        let cluster = cluster_of(&[(true, ""), (false, "")]);
        let since = cluster.node("n2").unwrap().unreachable_since.unwrap();
        let hour = Duration::from_secs(3_600);
        let decide = |name: &str, (silent, is_confirmed): (Option<u64>, bool), away: u64| {
            let now = since + away * 1_000;
            let silence = (silent.map(Duration::from_secs), is_confirmed);
            let command = command_for(&cluster, name, silence, (hour, now));
            command.map(|command| match command {
                Command::SetReachable { reachable, .. } => {
                    if reachable {
                        "answers"
                    } else {
                        "is missed"
                    }
                }
                Command::Purge { .. } => "is purged",
                other => panic!("{other:?}"),
            })
        };
        let alone = |silent: Option<u64>| (silent, false);
        let rows = [
            ("the node answers", "n1", alone(None), 0, None),
            ("silent for a moment", "n1", alone(Some(2)), 0, None),
            ("silent for 3 s", "n1", alone(Some(3)), 0, Some("is missed")),
            ("silent for a moment, and the voters confirm it", "n1", (Some(0), true), 0, Some("is missed")),
            ("the node answered while the voters were asked", "n1", (None, true), 0, None),
            ("an unreachable node answers again", "n2", alone(None), 9_999, Some("answers")),
            ("unreachable for less than the purge window", "n2", alone(Some(600)), 3_599, None),
            ("unreachable for the whole purge window", "n2", alone(Some(600)), 3_600, Some("is purged")),
            ("the window is over, but the leader is new", "n2", alone(Some(59)), 9_999, None),
            ("the new leader has waited long enough", "n2", alone(Some(60)), 9_999, Some("is purged")),
        ];
        for (what, name, silence, away, expected) in rows {
            assert_eq!(decide(name, silence, away), expected, "{what}");
        }
    }
}
