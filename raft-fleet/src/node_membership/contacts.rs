//! Finds the other nodes of the cluster, through the *seeds* (the configured addresses of some nodes) and through the
//! addresses that other nodes report.

use std::net::SocketAddr;
use std::time::Duration;

use batched_comm::error::{ConnectError, Refusal};
use batched_comm::{ClusterId, NodeName};
use futures_util::future::join_all;

use crate::discovery::seeds::ContactAttempt;
use crate::error::NodeFailure;
use crate::messages::{AskBootstrapStatus, BootstrapStatusReply};
use crate::node_context::Node;
use crate::node_membership::older_nodes::{check_refusals, too_old};

/// The maximum timeout for a request to another node.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(2);

/// The answers of other nodes, by their names.
pub(crate) type Answers = Vec<(String, BootstrapStatusReply)>;

type Probe = (SocketAddr, Result<NodeName, ConnectError>);

impl Node {
    /// Records the address of a node, unless the cluster's state already has an address for that node.
    pub(crate) fn meet(&self, node: &str, address: &str) {
        if self.is_here(node) || self.view.get().node(node).is_some() {
            return;
        }
        if let (Ok(name), Ok(socket)) = (node.parse::<NodeName>(), address.parse::<SocketAddr>())
            && self.joining.contacts.get().get(node).is_none_or(|known| known != address)
        {
            let forgotten =
                self.joining.contacts.add(node, address).and_then(|forgotten| forgotten.parse::<NodeName>().ok());
            if let Some(forgotten) = forgotten.filter(|forgotten| self.view.get().node(forgotten.as_str()).is_none()) {
                self.endpoint.remove_peer(&forgotten);
            }
            self.endpoint.set_peer(&name, vec![socket]);
        }
    }
}

/// Asks the seeds and all other known nodes for their bootstrap state. This state shows whether a node belongs to a
/// cluster, is creating a cluster, or is waiting for a cluster to be created.
pub(crate) async fn ask_all_nodes(node: &Node, timeout: Duration) -> Result<(ContactAttempt, Answers), NodeFailure> {
    let known: Vec<String> = node.joining.contacts.get().into_values().collect();
    let (found, probes) = probe_seeds(node, timeout, |seed| !known.contains(&seed.to_string())).await;
    let is_namesake =
        |(_, probe): &&Probe| matches!(probe, Err(ConnectError::Refused { refusal: Refusal::OwnName { .. }, .. }));
    // Fail if a seed has this node's name. Skip the check if this node listens on all interfaces. The node then has
    // several addresses, and the seed may be one of them.
    if !node.endpoint.local_address().ip().is_unspecified()
        && let Some((seed, _)) = probes.iter().find(is_namesake)
    {
        return Err(NodeFailure::NameInUse { name: node.name.to_string(), address: seed.to_string() });
    }
    let (asked, answers) = ask_contacts(node, timeout).await;
    Ok((found.and(asked), answers))
}

/// Searches for the nodes of this node's cluster again.
pub(crate) async fn find_cluster_nodes(node: &Node) -> Result<(), NodeFailure> {
    let (checked, (tried, answers)) = tokio::join!(check_seeds(node, MAX_TIMEOUT), ask_contacts(node, MAX_TIMEOUT));
    let tried = tried.and(checked?);
    check_refusals(node, &tried)?;
    node.joining.seeds.record_attempt(&tried);
    let connected = node.connected_peers();
    for (name, address) in answers.iter().flat_map(|(_, answer)| &answer.nodes) {
        // Keep the current address of a connected node, because that address is known to work.
        if !connected.contains(name) {
            node.meet(name, address);
        }
    }
    Ok(())
}

/// Checks which cluster the seeds belong to. Returns an error if all seeds that answer belong to other clusters. It is
/// not an error if no seed answers. The check runs only if this node is already a member of a cluster, or has agreed to
/// help create one.
pub(crate) async fn check_seeds(node: &Node, timeout: Duration) -> Result<ContactAttempt, NodeFailure> {
    let Some(own) = node.state_file.get().bootstrap.bound_to() else { return Ok(ContactAttempt::default()) };
    let (tried, probes) = probe_seeds(node, timeout, |_| true).await;
    let foreign = probes.iter().find_map(|(_, probe)| match probe {
        Err(ConnectError::Refused { refusal: Refusal::OtherCluster { given, own: theirs }, .. }) => {
            let is_own = *given == ClusterId { id: own.id, generation: own.generation };
            Some(if is_own { theirs.id } else { given.id })
        }
        _ => None,
    });
    match foreign {
        Some(other) if !tried.answered => Err(NodeFailure::ForeignCluster { own: own.id, other }),
        _ => Ok(tried),
    }
}

async fn ask_contacts(node: &Node, timeout: Duration) -> (ContactAttempt, Answers) {
    let request = AskBootstrapStatus { address: node.profile.address.to_string() };
    let contacts = node.joining.contacts.get();
    let asked = join_all(contacts.keys().map(|name| node.call(name, &request, timeout))).await;
    let (mut tried, mut answers) = (ContactAttempt::default(), Vec::new());
    for ((name, address), answer) in contacts.into_iter().zip(asked) {
        match answer {
            Ok(answer) => answers.push((name, answer)),
            Err(error) => tried.failures.push((format!("{name} at {address}"), error.to_string())),
        }
    }
    tried.answered = !answers.is_empty();
    (tried, answers)
}

/// Asks the seeds for their names, and records those that answer.
async fn probe_seeds(
    node: &Node,
    timeout: Duration,
    is_wanted: impl Fn(&SocketAddr) -> bool,
) -> (ContactAttempt, Vec<Probe>) {
    let seeds = node.joining.seeds.get(timeout).await;
    let others = seeds.iter().filter(|seed| **seed != node.profile.address && is_wanted(seed));
    let probes = join_all(others.map(|seed| async { (*seed, node.endpoint.probe(*seed, timeout).await) })).await;
    let mut tried = ContactAttempt::default();
    for (seed, probe) in &probes {
        match probe {
            Ok(name) => {
                node.meet(name.as_str(), &seed.to_string());
                // A seed may be this node itself, under another address.
                tried.answered |= *name != node.name;
            }
            Err(error) => {
                tracing::debug!(%seed, %error, "seed was not reached, retrying");
                tried.failures.push((seed.to_string(), error.to_string()));
                tried.too_old.extend(too_old(error).cloned());
            }
        }
    }
    (tried, probes)
}
