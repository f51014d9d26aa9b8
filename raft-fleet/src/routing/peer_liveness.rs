//! Tracks which nodes are silent (do not answer), based on the events of the transport's failure detector. Any task can
//! read or watch the set of silent nodes. A node counts as "met" once it has been connected or marked as silent.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use batched_comm::{Endpoint, PeerEvent, PeerState};
use checked_locks::{Published, RwLock, Subscription};
use tokio::sync::broadcast;
use tokio::time::{Instant, MissedTickBehavior};

use crate::routing::cluster_view::View;

/// How long a node of the cluster may stay unconnected before it counts as silent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often this process checks for nodes that have never connected.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of removed nodes that are remembered as silent. A node counts as *removed* if it is not in the
/// cluster's state. Such nodes are remembered because groups may still list them as members.
const MAX_REMOVED: usize = 1_024;

/// The silent nodes. A node that has never connected is included only after [`CONNECT_TIMEOUT`].
#[derive(Debug, Default)]
pub(crate) struct Peers {
    silent: Published<Arc<HashSet<String>>>,
    /// When each node fell silent.
    since: RwLock<HashMap<String, Instant>>,
    met: RwLock<Met>,
}

/// The nodes that have ever been connected or marked as silent. If `removed` gets too long, [`Peers::set_removed`]
/// forgets its oldest node.
#[derive(Debug, Default)]
struct Met {
    nodes: HashSet<String>,
    /// The subset of `nodes` that has ever been connected.
    connected: HashSet<String>,
    /// The subset of `nodes` that is disconnected and not part of the cluster, oldest first.
    removed: VecDeque<String>,
}

impl Peers {
    pub(crate) fn is_silent(&self, node: &str) -> bool {
        self.silent.read(|silent| silent.contains(node))
    }

    /// Returns how long the node has been continuously silent.
    pub(crate) fn silent_for(&self, node: &str) -> Option<Duration> {
        self.since.read().get(node).map(Instant::elapsed)
    }

    /// Whether the node was ever connected or counted as silent.
    pub(crate) fn was_met(&self, node: &str) -> bool {
        self.met.read().nodes.contains(node)
    }

    /// Whether the node was ever connected.
    pub(crate) fn was_connected(&self, node: &str) -> bool {
        self.met.read().connected.contains(node)
    }

    /// Records that a node is not, or no longer, part of the cluster. Its connection has ended, or is about to end. At
    /// most [`MAX_REMOVED`] such nodes are remembered, and the oldest is forgotten first.
    pub(crate) fn set_removed(&self, node: &str) {
        if !self.was_met(node) {
            // Count the node as silent, so that no task waits for it to connect.
            self.set(node, true);
        }
        let forgotten = {
            let mut met = self.met.write();
            met.removed.retain(|removed| removed != node);
            met.removed.push_back(node.to_owned());
            let forgotten = if met.removed.len() > MAX_REMOVED { met.removed.pop_front() } else { None };
            if let Some(forgotten) = &forgotten {
                met.nodes.remove(forgotten);
                met.connected.remove(forgotten);
            }
            forgotten
        };
        if let Some(forgotten) = forgotten {
            self.set_silent(&forgotten, false);
        }
    }

    /// Watches the set of silent nodes.
    pub(crate) fn subscribe(&self) -> Subscription<Arc<HashSet<String>>> {
        self.silent.subscribe()
    }

    /// Waits until the node is silent.
    pub(crate) async fn wait_silent(&self, node: &str) {
        // The wait cannot fail, because the sender is a field of `self`.
        let _ = self.subscribe().wait_for(|silent| silent.contains(node)).await;
    }

    /// Waits until every other node of the cluster has been connected or marked as silent. The wait has a timeout,
    /// because this node stops marking other nodes as silent when it shuts down.
    pub(crate) async fn wait_until_all_met(&self, here: &str, view: &View) {
        let (mut silent, end) = (self.subscribe(), Instant::now() + 2 * CONNECT_TIMEOUT);
        while Instant::now() < end && view.get().nodes().any(|(name, _)| name != here && !self.was_met(name)) {
            // Also poll periodically, because a node's first connection usually does not change the set of silent
            // nodes.
            let _ = tokio::time::timeout(CHECK_INTERVAL, silent.changed()).await;
        }
    }

    /// Handles the endpoint's events until the endpoint closes.
    pub(crate) async fn run(&self, endpoint: &Endpoint, view: &View) {
        let mut events = endpoint.events();
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut awaited = HashMap::new();
        loop {
            let event = tokio::select! {
                event = events.recv() => event,
                now = ticks.tick() => {
                    self.check_unmet(&mut awaited, endpoint, view, now);
                    continue;
                }
            };
            match event {
                Ok(event) if event.peer().is_client() => {}
                Ok(PeerEvent::Up { peer, .. } | PeerEvent::Alive { peer }) => self.set(peer.as_str(), false),
                Ok(PeerEvent::Suspect { peer }) => self.set(peer.as_str(), true),
                Ok(PeerEvent::Down { peer, .. }) => {
                    self.set(peer.as_str(), true);
                    if view.get().node(peer.as_str()).is_none() {
                        self.set_removed(peer.as_str());
                    }
                }
                Err(broadcast::error::RecvError::Lagged(_)) => self.resync(endpoint, view),
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }

    fn check_unmet(&self, awaited: &mut HashMap<String, Instant>, endpoint: &Endpoint, view: &View, now: Instant) {
        let cluster = view.get();
        let others = || cluster.nodes().map(|(name, _)| name.as_str()).filter(|name| *name != endpoint.name().as_str());
        if others().any(|name| !self.was_met(name)) {
            // Check the endpoint directly, because the node may have connected before this task subscribed to events.
            self.resync(endpoint, view);
        }
        self.mark_overdue(awaited, others(), now);
    }

    /// Marks a node of the cluster as silent if it has not connected within [`CONNECT_TIMEOUT`].
    fn mark_overdue<'a>(
        &self,
        awaited: &mut HashMap<String, Instant>,
        nodes: impl Iterator<Item = &'a str>,
        now: Instant,
    ) {
        let unmet: HashSet<&str> = nodes.filter(|name| !self.was_met(name)).collect();
        awaited.retain(|name, _| unmet.contains(name.as_str()));
        for name in unmet {
            let since = *awaited.entry(name.to_owned()).or_insert(now);
            if now.saturating_duration_since(since) >= CONNECT_TIMEOUT {
                self.set(name, true);
            }
        }
    }

    /// Reads the state of all peers from the endpoint. This is needed when events may have been missed.
    fn resync(&self, endpoint: &Endpoint, view: &View) {
        let peers = endpoint.peers().into_iter().filter(|peer| !peer.name.is_client());
        let peers = peers.map(|peer| (peer.name.to_string(), matches!(peer.state, PeerState::Up { .. })));
        let cluster = view.get();
        self.update_all(peers.collect(), |name| cluster.node(name).is_some());
    }

    /// Updates the set of silent nodes from `peers`, which maps each peer's name to whether it is connected. A node
    /// counts as silent if it was met earlier but is not connected now.
    fn update_all(&self, peers: HashMap<String, bool>, is_member: impl Fn(&str) -> bool) {
        let (met, removed) = {
            let met = self.met.read();
            (met.nodes.clone(), met.removed.iter().cloned().collect::<HashSet<_>>())
        };
        for name in met.iter().filter(|name| !peers.get(*name).copied().unwrap_or(false)) {
            self.set(name, true);
            if !is_member(name) && !removed.contains(name) {
                self.set_removed(name);
            }
        }
        for (name, _) in peers.iter().filter(|(_, is_up)| **is_up) {
            self.set(name, false);
        }
    }

    fn set(&self, node: &str, is_silent: bool) {
        let is_settled = |met: &Met| {
            met.nodes.contains(node) && (is_silent || (met.removed.is_empty() && met.connected.contains(node)))
        };
        if !is_settled(&self.met.read()) {
            let mut met = self.met.write();
            met.nodes.insert(node.to_owned());
            if !is_silent {
                met.connected.insert(node.to_owned());
                met.removed.retain(|removed| removed != node);
            }
        }
        self.set_silent(node, is_silent);
    }

    fn set_silent(&self, node: &str, is_silent: bool) {
        self.silent.send_if_modified(|silent| {
            if silent.contains(node) == is_silent {
                return false;
            }
            let silent = Arc::make_mut(silent);
            let mut since = self.since.write();
            if is_silent {
                since.insert(node.to_owned(), Instant::now());
                silent.insert(node.to_owned())
            } else {
                since.remove(node);
                silent.remove(node)
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remembered(peers: &Peers) -> (usize, usize, usize) {
        let met = peers.met.read();
        (met.nodes.len(), met.removed.len(), peers.silent.get().len())
    }

    #[test]
    fn an_update_of_all_peers_replaces_missed_events() {
        let peers = Peers::default();
        for (name, is_silent) in [("fell silent", false), ("is back", true), ("was removed", true), ("left", false)] {
            peers.set(name, is_silent);
        }
        let seen = [("fell silent", false), ("is back", true), ("is new", true), ("was never met", false)];
        peers.update_all(seen.map(|(name, is_up)| (name.to_owned(), is_up)).into(), |name| name != "left");
        let silent = |name| peers.is_silent(name);
        assert!(silent("fell silent") && silent("was removed") && silent("left"));
        assert!(!silent("is back") && !silent("is new") && !silent("was never met") && peers.was_met("is new"));
        assert_eq!(peers.met.read().removed, ["left"], "only a node that has left can be evicted");
    }

    #[test]
    fn nodes_that_come_and_go_are_forgotten_and_those_that_stay_are_not() {
        let peers = Peers::default();
        peers.set("stays", false);
        peers.set("away", true);
        for n in 0..10 * MAX_REMOVED {
            let name = format!("n{n}");
            peers.set(&name, false);
            peers.set(&name, true);
            peers.set_removed(&name);
            // `set_removed` is called twice: when the node is removed from the cluster, and when it disconnects.
            peers.set_removed(&name);
        }
        assert_eq!(remembered(&peers), (MAX_REMOVED + 2, MAX_REMOVED, MAX_REMOVED + 1));
        assert!(peers.was_met("stays") && peers.is_silent("away"));
        let (latest, first) = (format!("n{}", 10 * MAX_REMOVED - 1), "n0");
        assert!(peers.is_silent(&latest), "groups may still list the node as a member");
        assert!(!peers.was_met(first) && !peers.is_silent(first));
        peers.set(&latest, false);
        for n in 0..MAX_REMOVED {
            peers.set_removed(&format!("m{n}"));
        }
        assert!(peers.was_met(&latest) && !peers.is_silent(&latest), "a reconnected node should not be evicted");
        assert_eq!(remembered(&peers), (3 + MAX_REMOVED, MAX_REMOVED, 1 + MAX_REMOVED));
    }

    #[test]
    fn a_node_counts_as_silent_if_it_does_not_connect_in_time() {
        let (peers, start, mut awaited) = (Peers::default(), Instant::now(), HashMap::new());
        peers.set("is there", false);
        let mut check = |nodes: &[&str], at: u64| {
            peers.mark_overdue(&mut awaited, nodes.iter().copied(), start + Duration::from_secs(at));
            let mut silent: Vec<_> = peers.silent.get().iter().cloned().collect();
            silent.sort();
            silent
        };
        assert!(check(&["is there", "never came"], 0).is_empty());
        assert!(check(&["is there", "never came", "joined"], 2).is_empty());
        assert_eq!(check(&["is there", "never came", "joined"], 3), ["never came"]);
        assert_eq!(check(&["is there", "never came"], 60), ["never came"], "a removed node is not awaited");
        assert_eq!(check(&["is there", "joined"], 61), ["never came"], "a re-added node gets a new timeout");
        assert!(peers.was_met("never came") && !peers.was_connected("never came"));
        peers.set("never came", false);
        assert!(peers.was_connected("never came"));
        assert!(check(&["is there", "never came"], 99).is_empty());
        peers.set_removed("joined");
        assert!(peers.is_silent("joined"), "a removed node that never connected should count as silent");
    }
}
