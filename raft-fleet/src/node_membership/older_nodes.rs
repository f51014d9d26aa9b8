//! Keeps a node from starting beside nodes that cannot read what it writes.
//!
//! This program writes only the forms from [`Forms::OLDEST`] on, so its first registration raises an older cluster to
//! these forms, for good. That is right only after all nodes have stopped. So while the cluster's forms are lower, the
//! node fails if it finds an older program. Until then, it has neither proposed a command nor taken a snapshot.
//!
//! An older node may be cut off during the check. That loses no data, because its replicas stop at the first entry that
//! they cannot read.

use std::collections::BTreeSet;
use std::time::Duration;

use batched_comm::error::{ConnectError, Refusal};
use batched_comm::{CallError, NodeName};
use futures_util::future::join_all;
use rafted_value::Forms;

use crate::discovery::seeds::ContactAttempt;
use crate::error::NodeFailure;
use crate::messages::{Follow, Followed};
use crate::node_context::Node;
use crate::upgrade::{Agreed, UpgradeState};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Probes the nodes that have last registered with an older program. The node's view must be up to date.
pub(crate) async fn check_registered_nodes(node: &Node) -> Result<(), NodeFailure> {
    let cluster = node.view.get();
    if Agreed::of(&cluster).released >= Forms::OLDEST {
        return Ok(());
    }
    let older = cluster.nodes().filter(|(name, it)| !node.is_here(name) && UpgradeState::of(it).reads < Forms::NEWEST);
    let addresses = older.filter_map(|(_, record)| record.address.parse().ok());
    let probes = join_all(addresses.map(|address| node.endpoint.probe_forms(address, PROBE_TIMEOUT))).await;
    let running = probes.iter().filter_map(|probe| match probe {
        Ok((name, forms)) => (u32::from(*forms) < Forms::NEWEST).then_some(name),
        Err(error) => too_old(error),
    });
    fail_for(node, running)
}

/// Asks the known nodes for the cluster's state, while this node has none. Programs before forms 6 answer with another
/// type, so a node without a replica of the cluster group would wait for ever.
pub(crate) async fn check_sources(node: &Node) -> Result<(), NodeFailure> {
    if node.view.get().changed_at > 0 {
        return Ok(());
    }
    let (contacts, request) = (node.joining.contacts.get(), Follow { since: 0 });
    let answers = join_all(contacts.keys().map(|name| node.call(name, &request, PROBE_TIMEOUT))).await;
    if answers.iter().any(|answer| matches!(answer, Ok(Followed::Changed(_) | Followed::Assigned(_)))) {
        return Ok(());
    }
    let older = contacts.keys().zip(&answers).filter(|(_, answer)| matches!(answer, Err(CallError::Decode(_))));
    fail_for(node, older.map(|(name, _)| name))
}

/// Checks an attempt to reach the seeds. The oldest programs cannot connect, so the node would never get a view from
/// them. If another node has answered, the view decides instead, because the cluster may have newer forms.
pub(crate) fn check_refusals(node: &Node, tried: &ContactAttempt) -> Result<(), NodeFailure> {
    if tried.answered { Ok(()) } else { fail_for(node, tried.too_old.iter()) }
}

pub(crate) fn too_old(error: &ConnectError) -> Option<&NodeName> {
    match error {
        ConnectError::Refused { refusal: Refusal::OlderRelease { name }, .. } => Some(name),
        _ => None,
    }
}

fn fail_for(node: &Node, older: impl Iterator<Item = impl ToString>) -> Result<(), NodeFailure> {
    let nodes = Vec::from_iter(BTreeSet::from_iter(older.map(|name| name.to_string())));
    // Another node may have raised the forms meanwhile. The older nodes are then the ones that cannot continue.
    if nodes.is_empty() || Agreed::of(&node.view.get()).released >= Forms::OLDEST {
        return Ok(());
    }
    Err(NodeFailure::OlderNodes { nodes })
}
