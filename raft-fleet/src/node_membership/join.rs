//! Joins this node to its cluster: asks other nodes for their state, and feeds the answers into the state machine in
//! `bootstrap.rs`.
//!
//! The *initiator* is the node that creates a new cluster. A *promise* is a node's agreement to be a first member of
//! that cluster, and of no other.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use batched_comm::ClusterId;
use rafted_value::error::InitializeError;
use rafted_value::routing::ClusterTag;
use rafted_value::{Backoff, Member, ReplicaId};
use tokio::time::Instant;

use crate::bootstrap::{Bootstrap, BootstrapRole, BootstrapStatus, ClusterKey, Event};
use crate::cluster::{CLUSTER_GROUP, CLUSTER_INCARNATION, FirstMember, placement, voter_count};
use crate::error::NodeFailure;
use crate::messages::{BootstrapStatusReply, GivePromise};
use crate::node_context::Node;
use crate::node_membership::contacts::{Answers, MAX_TIMEOUT, ask_all_nodes, check_seeds};
use crate::node_membership::copied_directory::{check_namesake, check_original};
use crate::node_membership::older_nodes::check_refusals;
use crate::node_membership::waiting::report_bootstrap;
use crate::replicas::{Hosted, ReplicaMetadata, Replicas};

/// The registered name of the cluster group's value type. (The cluster group is the Raft group that stores which nodes
/// and groups exist.) User types cannot have this name.
pub(crate) const CLUSTER_TYPE: &str = "cluster";
/// The timeout for requests to other nodes. It grows with each round of requests. A round ends only when every request
/// has been answered or has timed out. The first timeouts are short, so that a node that is not running yet does not
/// hold up the round.
const TIMEOUTS: Backoff = Backoff::new(Duration::from_millis(250), MAX_TIMEOUT);
/// After a node has given its promise for one cluster, it may find an initiator that is creating a different cluster.
/// If this conflict lasts longer than `OTHER_CLUSTER_TIMEOUT`, the node fails.
const OTHER_CLUSTER_TIMEOUT: Duration = Duration::from_secs(8);
const PAUSES: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// Runs until this node belongs to a cluster. From then on, the node can never switch to another cluster.
pub(crate) async fn join(node: &Node) -> Result<(), NodeFailure> {
    check_original(node).await?;
    for (name, known) in &node.state_file.get().known {
        node.meet(name, &known.address);
    }
    let (mut pauses, mut timeouts) = (PAUSES, TIMEOUTS);
    let mut stored_changes = node.state_file.subscribe();
    let (began, mut other_since) = (Instant::now(), None::<Instant>);
    loop {
        stored_changes.mark_seen();
        let state = node.state_file.get().bootstrap.clone();
        if let Some(cluster) = state.bound_to() {
            bind(node, cluster).await?;
        }
        if matches!(state, Bootstrap::Decided { .. } | Bootstrap::Promised { .. }) {
            node.joining.is_founder.store(true, Ordering::Relaxed);
        }
        match state {
            Bootstrap::Member { .. } => {
                node.local.lock().end_waiting();
                return Ok(());
            }
            Bootstrap::Decided { members, .. } => {
                initialize(node, members).await?;
                node.bootstrap(Event::Initialized).await?;
                continue;
            }
            Bootstrap::Promised { cluster } if is_initialized(&start_cluster_replica(node).await?) => {
                // This node's replica of the cluster group has received the group's first membership, which proves that
                // the cluster exists. Do not wait for the initiator to confirm it, because the initiator may have
                // failed by now.
                node.bootstrap(Event::StatusReceived(BootstrapStatus::Member { cluster })).await?;
                continue;
            }
            Bootstrap::Promised { .. } | Bootstrap::Fresh | Bootstrap::Collecting { .. } => {}
        }
        let timeout = timeouts.step();
        let seeds_are_known = node.joining.seeds.are_known(timeout).await;
        let (checked, asked) = tokio::join!(check_seeds(node, timeout), ask_all_nodes(node, timeout));
        let (tried, answers) = asked?;
        let tried = tried.and(checked?);
        check_refusals(node, &tried)?;
        node.joining.seeds.record_attempt(&tried);
        check_promise(&state, &answers, &mut other_since)?;
        let answering: Vec<String> = answers.iter().map(|(name, _)| name.clone()).collect();
        let changed = apply_answers(node, answers).await?;
        // Before an initiator creates a cluster, it asks the other nodes once whether they already belong to one. The
        // reason is that the initiator may have lost its disk, and so may have forgotten a cluster that still exists.
        let may_begin = seeds_are_known && matches!(node.joining.role, BootstrapRole::Initiator { .. });
        if may_begin && node.state_file.get().bootstrap == Bootstrap::Fresh {
            begin(node).await?;
            continue;
        }
        if !changed {
            report_bootstrap(node, began, &tried, answering).await;
            let jittered = pauses.step().mul_f64(rand::random_range(0.5..1.0));
            // A promise that arrives meanwhile ends this pause.
            let _ = tokio::time::timeout(jittered, stored_changes.changed()).await;
        }
    }
}

/// Sets the cluster's id in this node's store, endpoint and replicas.
async fn bind(node: &Node, cluster: ClusterKey) -> Result<(), NodeFailure> {
    let ClusterKey { id, generation } = cluster;
    let tag = ClusterTag { id, generation };
    if node.replicas.cluster() != Some(tag) {
        let store = node.store.clone();
        let stored = rafted_value::hosting::spawn_blocking(move || store.set_cluster(tag)).await;
        stored.map_err(NodeFailure::storage)?.map_err(NodeFailure::storage)?;
        node.endpoint.set_cluster(ClusterId { id, generation });
        node.replicas.set_cluster(tag);
    }
    Ok(())
}

/// Returns an error if this node's promise has become useless. That happens when the initiator has lost its data and is
/// creating a different cluster. The error comes only after `OTHER_CLUSTER_TIMEOUT`, because the conflict may resolve
/// itself: if the original cluster is already running, the initiator finds it and abandons the new one.
fn check_promise(
    state: &Bootstrap,
    answers: &[(String, BootstrapStatusReply)],
    other_since: &mut Option<Instant>,
) -> Result<(), NodeFailure> {
    let Bootstrap::Promised { cluster: own } = state else { return Ok(()) };
    let mut asking = answers.iter().filter_map(|(_, answer)| match answer.status {
        BootstrapStatus::Asking { cluster } if cluster != *own => Some(cluster.id),
        _ => None,
    });
    let Some(other) = asking.next() else {
        *other_since = None;
        return Ok(());
    };
    if other_since.get_or_insert_with(Instant::now).elapsed() > OTHER_CLUSTER_TIMEOUT {
        return Err(NodeFailure::ForeignCluster { own: own.id, other });
    }
    Ok(())
}

/// Chooses a cluster id, and stores it with this node's own promise.
async fn begin(node: &Node) -> Result<(), NodeFailure> {
    let cluster = ClusterKey { id: rand::random(), generation: 0 };
    let own = own_promise(node).await?;
    node.bootstrap(Event::Begin { cluster, own }).await.map(drop)
}

/// Returns this node's promise. First makes sure that this node has a replica of the cluster group, synced to disk.
async fn own_promise(node: &Node) -> Result<FirstMember, NodeFailure> {
    Ok(FirstMember {
        node: node.name.to_string(),
        node_id: node.start.node_id,
        zone: node.profile.zone.clone(),
        replica: get_cluster_replica(&node.replicas).await?.get(),
    })
}

async fn get_cluster_replica(replicas: &Replicas) -> Result<ReplicaId, NodeFailure> {
    let detail = ReplicaMetadata { type_name: CLUSTER_TYPE.to_owned(), after: None };
    let minted = replicas.get_or_create(CLUSTER_GROUP, CLUSTER_INCARNATION, &detail).await;
    minted.map_err(NodeFailure::storage)
}

async fn start_cluster_replica(node: &Node) -> Result<Hosted, NodeFailure> {
    let id = get_cluster_replica(&node.replicas).await?;
    let hosted = node.replicas.start(id).await.map_err(NodeFailure::storage)?;
    if !is_initialized(&hosted) {
        // A gate (`replicas/rollback_gate.rs`) normally blocks the replica's messages until the node knows that its
        // data directory was not replaced by an older copy. Such a copy could be missing votes or log entries. But this
        // replica has never taken part in the group, so it has no votes or entries to lose. Open the gate immediately.
        node.cluster_role.gate.open();
    }
    Ok(hosted)
}

fn is_initialized(hosted: &Hosted) -> bool {
    hosted.replica.status().members.position.is_some()
}

/// Writes the first members of the cluster group into this node's replica. If this runs again after a crash, it writes
/// the same members, because the stored list of first members never changes.
async fn initialize(node: &Node, members: Vec<FirstMember>) -> Result<(), NodeFailure> {
    let count = voter_count(members.len(), node.config.cluster_voters()) as usize;
    let others = members.iter().filter(|promise| !node.is_here(&promise.node));
    let others = others.map(|promise| (promise.node.as_str(), promise.zone.as_str()));
    // This node is always among the voters, because only a member can write the first entry. If the placement rules
    // prefer another node, the reconciler (`groups/reconciler.rs`) later moves this node's replica there.
    let mut voters = placement::place(CLUSTER_GROUP, others, count.saturating_sub(1));
    voters.push(node.name.as_str());
    let first = members.iter().filter(|promise| voters.contains(&promise.node.as_str()));
    let first: BTreeMap<ReplicaId, Member> = first.filter_map(FirstMember::to_member).collect();
    let hosted = start_cluster_replica(node).await?;
    match hosted.replica.initialize(first).await {
        Ok(()) => {
            let nodes: Vec<&str> = members.iter().map(|promise| promise.node.as_str()).collect();
            match nodes.len() {
                1 => tracing::info!(
                    node = %node.name,
                    "created a new cluster with this node as its only member. To join another cluster instead, stop \
                     the node, empty its data directory, and start it with {}",
                    node.joining.advice.seeds
                ),
                _ => tracing::info!(?nodes, "created a new cluster"),
            }
            Ok(())
        }
        Err(InitializeError::AlreadyInitialized) => Ok(()),
        Err(error) => Err(NodeFailure::storage(error)),
    }
}

/// Applies the answers of other nodes, and returns whether this node's bootstrap state has changed. If the answers
/// mention both an existing cluster and one that is being created, this node joins the existing one.
async fn apply_answers(node: &Node, answers: Answers) -> Result<bool, NodeFailure> {
    for (_, answer) in &answers {
        for (name, address) in &answer.nodes {
            node.meet(name, address);
        }
        check_namesake(node, answer.namesake.as_ref()).await?;
    }
    let before = node.state_file.get().bootstrap.clone();
    for (_, answer) in &answers {
        if matches!(answer.status, BootstrapStatus::Member { .. }) {
            node.bootstrap(Event::StatusReceived(answer.status)).await?;
        }
    }
    for (from, answer) in &answers {
        if let BootstrapStatus::Asking { cluster } = answer.status {
            promise(node, from, cluster).await?;
        }
    }
    Ok(node.state_file.get().bootstrap != before)
}

/// Gives the initiator this node's promise, or repeats it.
async fn promise(node: &Node, initiator: &str, cluster: ClusterKey) -> Result<(), NodeFailure> {
    let may = node.joining.role == BootstrapRole::Founder && node.state_file.get().bootstrap == Bootstrap::Fresh;
    if may {
        // Create the replica first, so that the replica always exists once the promise is stored.
        get_cluster_replica(&node.replicas).await?;
        node.bootstrap(Event::StatusReceived(BootstrapStatus::Asking { cluster })).await?;
    }
    if node.state_file.get().bootstrap != (Bootstrap::Promised { cluster }) {
        return Ok(());
    }
    bind(node, cluster).await?;
    start_cluster_replica(node).await?;
    let given = GivePromise { cluster, promise: own_promise(node).await? };
    match node.call(initiator, &given, MAX_TIMEOUT).await {
        Ok(answer) => tracing::debug!(initiator, taken = answer.taken, "promised to be a first member"),
        Err(error) => tracing::debug!(initiator, %error, "promise to be a first member did not arrive, retrying"),
    }
    Ok(())
}
