//! Finds the nodes that may have a replica of a group, as far as this process knows. The `GroupClient` sends the
//! requests for every group, and uses this module to route each one.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;

use checked_locks::Mutex;
use rafted_value::ReplicaId;
use rafted_value::hosting::UntypedReplica;
use rafted_value::routing::{ClusterTag, Route};

use crate::cluster::{CLUSTER_GROUP, CLUSTER_INCARNATION};
use crate::replicas::Replicas;
use crate::replicas::wake_queue::WakeQueue;
use crate::routing::cluster_view::View;
use crate::routing::leader_cache::Leaders;
use crate::routing::peer_liveness::Peers;

/// The maximum number of nodes in [`Contacts`].
const MAX_CONTACTS: usize = 1_024;

/// The addresses that this process has found by contacting nodes, instead of reading them from the cluster's state.
/// These nodes may not be in the cluster's state yet.
#[derive(Debug, Default)]
pub(crate) struct Contacts {
    known: Mutex<KnownAddresses>,
}

#[derive(Debug, Default)]
struct KnownAddresses {
    addresses: BTreeMap<String, String>,
    /// The names of the nodes, the oldest first.
    order: VecDeque<String>,
}

impl Contacts {
    /// Adds a node. If that exceeds [`MAX_CONTACTS`], evicts the oldest node and returns its name.
    pub(crate) fn add(&self, node: &str, address: &str) -> Option<String> {
        let mut known = self.known.lock();
        if known.addresses.insert(node.to_owned(), address.to_owned()).is_none() {
            known.order.push_back(node.to_owned());
        }
        let forgotten = if known.order.len() > MAX_CONTACTS { known.order.pop_front() } else { None };
        forgotten.inspect(|forgotten| drop(known.addresses.remove(forgotten)))
    }

    pub(crate) fn get(&self) -> BTreeMap<String, String> {
        self.known.lock().addresses.clone()
    }

    pub(crate) fn address(&self, node: &str) -> Option<String> {
        self.known.lock().addresses.get(node).cloned()
    }

    pub(crate) fn forget(&self, node: &str) {
        let mut known = self.known.lock();
        if known.addresses.remove(node).is_some() {
            known.order.retain(|other| other != node);
        }
    }
}

/// Finds the nodes of a group. Both nodes and clients use this type.
#[derive(Clone)]
pub(crate) struct GroupLocator {
    pub(crate) view: Arc<View>,
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) contacts: Arc<Contacts>,
    pub(crate) cluster_voters: u32,
}

impl GroupLocator {
    pub(crate) fn new(cluster_voters: u32) -> Self {
        let (leaders, contacts) = (Arc::<Leaders>::default(), Arc::<Contacts>::default());
        Self { view: Arc::new(View::default()), leaders, contacts, cluster_voters }
    }

    /// Returns all nodes, in the order in which to try them. The nodes that most likely have a replica of the group
    /// come first, and silent nodes (those that do not answer) come last.
    pub(crate) fn nodes(&self, group: &str, is_silent: impl Fn(&str) -> bool) -> Vec<String> {
        let view = self.view.get();
        let mut nodes = self.leaders.get(group).map(|cached| cached.members).unwrap_or_default();
        if group == CLUSTER_GROUP {
            nodes.extend(view.voters(self.cluster_voters).into_iter().map(str::to_owned));
            nodes.extend(self.contacts.get().into_keys());
        } else if let Some(record) = view.group(group) {
            nodes.extend(view.places(group, record.replicas).into_iter().map(str::to_owned));
        }
        nodes.extend(view.nodes().map(|(name, _)| name.clone()));
        let mut seen = HashSet::new();
        nodes.retain(|node| seen.insert(node.clone()));
        nodes.sort_by_cached_key(|node| is_silent(node));
        nodes
    }

    /// Returns the group's incarnation (its epoch number), which each request to the group must include. Returns `None`
    /// if this process does not know the group yet, or if the group is still being imported.
    pub(crate) fn incarnation(&self, group: &str) -> Option<u64> {
        if group == CLUSTER_GROUP {
            return Some(CLUSTER_INCARNATION);
        }
        self.view.get().group(group).filter(|record| !record.is_importing).map(|record| record.incarnation)
    }
}

/// The routes of a node.
pub(crate) struct Routes {
    pub(crate) here: String,
    pub(crate) locator: GroupLocator,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) waking: Arc<WakeQueue>,
}

impl Route for Routes {
    fn here(&self) -> &str {
        &self.here
    }

    fn local(&self, group: &str) -> Option<UntypedReplica> {
        let hosted = self.replicas.of_group(group)?;
        let (_, incarnation) = self.identity(group)?;
        if hosted.replica.sleeper().misses_leader() {
            self.waking.demand(hosted.id());
        }
        (hosted.incarnation() == incarnation).then_some(hosted.replica)
    }

    /// The cluster group is left out, because its replica may be behind the gate for rolled-back directories.
    fn replica(&self, id: ReplicaId) -> Option<UntypedReplica> {
        self.replicas.get(id).filter(|hosted| !hosted.is_cluster()).map(|hosted| hosted.replica)
    }

    fn nodes(&self, group: &str) -> Vec<String> {
        let mut nodes = self.locator.nodes(group, |node| self.peers.is_silent(node));
        // The cluster's state may not have this node yet.
        if group == CLUSTER_GROUP && !nodes.contains(&self.here) {
            nodes.push(self.here.clone());
        }
        nodes
    }

    fn identity(&self, group: &str) -> Option<(ClusterTag, u64)> {
        Some((self.replicas.cluster()?, self.locator.incarnation(group)?))
    }

    fn leader(&self, group: &str) -> Option<String> {
        self.locator.leaders.leader(group).filter(|leader| !self.peers.is_silent(leader))
    }

    fn set_leader(&self, group: &str, node: Option<&str>) {
        self.locator.leaders.set(group, node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contacts_are_bounded_and_those_that_were_removed_are_forgotten() {
        let contacts = Contacts::default();
        let name = |n: usize| format!("n{n:06}");
        for n in 0..MAX_CONTACTS {
            assert_eq!(contacts.add(&name(n), "127.0.0.1:1"), None);
        }
        assert_eq!(contacts.add(&name(0), "127.0.0.1:2"), None, "updating an address should evict no node");
        contacts.forget(&name(5));
        contacts.forget("nobody");
        assert_eq!(contacts.add(&name(MAX_CONTACTS), "127.0.0.1:1"), None, "`forget` should have made room");
        for n in 1..10 * MAX_CONTACTS {
            contacts.forget(&name(MAX_CONTACTS + n - 1));
            assert_eq!(contacts.add(&name(MAX_CONTACTS + n), "127.0.0.1:1"), None);
        }
        assert_eq!(contacts.add("one more", "127.0.0.1:1"), Some(name(0)));
        let known = contacts.known.lock();
        assert_eq!((known.addresses.len(), known.order.len()), (MAX_CONTACTS, MAX_CONTACTS));
    }
}
