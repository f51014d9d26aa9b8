//! Detects another running process that has this node's name. That process may use a copy of this node's data
//! directory, or a directory of its own. Two nodes with the same name would take over each other's connections.

use std::time::Duration;

use batched_comm::error::{ConnectError, Refusal};
use tokio::time::Instant;

use crate::error::NodeFailure;
use crate::messages::Namesake;
use crate::node_context::Node;
use crate::node_membership::contacts::MAX_TIMEOUT;

/// The timeout for contacting the process at this node's previous address. If nothing answers there, the node's startup
/// is delayed by this time. This delay can occur if the node is behind NAT or has moved to another address. The timeout
/// allows for a lost first datagram, which QUIC resends after one second.
const ORIGINAL_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long to wait for another process with this node's name to exit, or for the cluster to notice that it has exited.
pub(crate) const NAME_TIMEOUT: Duration = Duration::from_secs(8);
const PAUSE: Duration = Duration::from_millis(500);

/// Returns an error if this node's data directory is a copy, and the original node still runs at its registered
/// address. The function first waits up to `NAME_TIMEOUT` for the original to exit. It waits because the disk may have
/// just been moved to this machine, and the original process may still be shutting down.
///
/// The data directory records the address and the random id of the process that last used it. The original is
/// recognized by that id. The address is not enough, because it may now belong to another node, or be forwarded to this
/// node. This check must run before this node sends any other request, because two nodes with the same name take over
/// each other's connections.
pub(crate) async fn check_original(node: &Node) -> Result<(), NodeFailure> {
    let stored = node.state_file.get();
    let Some(last) = stored.known.get(node.name.as_str()) else { return Ok(()) };
    let Ok(address) = last.address.parse() else { return Ok(()) };
    // Skip the check if this process was also the last one to use the directory. That happens when this task is
    // restarted after a panic.
    let was_another = last.start.node_id == node.start.node_id && last.start != node.start;
    // Also skip it if the previous address is this process's own, because no other process can listen there.
    if !was_another || address == node.endpoint.local_address() {
        return Ok(());
    }
    let answers = || async {
        let who = node.endpoint.identify(address, ORIGINAL_TIMEOUT).await;
        who.is_ok_and(|(name, start)| name == node.name && start == last.start.start)
    };
    if !answers().await {
        return Ok(());
    }
    tracing::warn!(
        node = %node.name, %address,
        "another process with this data directory still answers, waiting for it to exit"
    );
    let first_answer = Instant::now();
    while first_answer.elapsed() < NAME_TIMEOUT {
        tokio::time::sleep(PAUSE).await;
        // Ask twice, because a single missing answer may be a lost datagram. If a node with a copied directory passed
        // this check by mistake, it would register, and the original node would then stop.
        if !answers().await && !answers().await {
            return Ok(());
        }
    }
    Err(NodeFailure::NameInUse { name: node.name.to_string(), address: last.address.clone() })
}

/// Returns an error if a running node has this node's name and a different data directory. The two nodes would take
/// over each other's connections, so the one that started later stops immediately.
pub(crate) async fn check_namesake(node: &Node, namesake: Option<&Namesake>) -> Result<(), NodeFailure> {
    let Some(namesake) = namesake.filter(|namesake| namesake.node_id != node.start.node_id) else { return Ok(()) };
    let Ok(address) = namesake.address.parse() else { return Ok(()) };
    // This node now uses the address at which the other node was registered, so the other node is no longer running
    // there.
    if address == node.profile.address {
        return Ok(());
    }
    let is_there = match node.endpoint.probe(address, MAX_TIMEOUT).await {
        Ok(name) => name == node.name,
        Err(ConnectError::Refused { refusal: Refusal::OwnName { .. }, .. }) => true,
        Err(_) => false,
    };
    if is_there {
        let (name, address) = (node.name.to_string(), namesake.address.clone());
        return Err(NodeFailure::NameInUse { name, address });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
