//! Registers this node with the cluster group, the Raft group that stores which nodes and groups exist. The replicas of
//! all other groups start only after the registration. A *start* of a node is one run of its process.
//!
//! The functions are in the order in which a node runs them: [`register`] comes first, and the two long-running tasks
//! come last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use rafted_value::CommandError;
use rafted_value::error::NotHappened;
use rafted_value::hosting::StoredReplica;
use tokio::time::Instant;

use crate::cluster::{CLUSTER_GROUP, Cluster, Command, NodePhase, Refusal, Registration, Reply, min_replicas};
use crate::config::USUAL_REPLICAS;
use crate::error::NodeFailure;
use crate::hibernation::{queue_after_start, start_asleep};
use crate::messages::LastStart;
use crate::node_context::{Node, Progress};
use crate::node_membership::contacts::find_cluster_nodes;
use crate::node_membership::copied_directory::NAME_TIMEOUT;
use crate::node_membership::older_nodes::{check_registered_nodes, check_sources};
use crate::node_membership::waiting::report_majority;
use crate::recovery::executor::is_current;
use crate::replicas::Hosted;
use crate::upgrade::{self, Agreed, UpgradeState};

const TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(200);
/// How often this node checks whether replicas have stopped. The interval is long, because replicas rarely stop, and
/// each failed restart is logged.
const RESTART_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of replicas that start concurrently.
pub(crate) const MAX_CONCURRENT_STARTS: usize = 8;

/// Registers this node, and then starts its replicas.
pub(crate) async fn register(node: &Node) -> Result<(), NodeFailure> {
    confirm_directory(node).await?;
    read_upgrade_state(node).await?;
    let index = register_until_done(node).await?;
    node.view.reach(index).await;
    node.local.lock().end_waiting();
    start_replicas(node).await;
    node.lifecycle.progress.send_if_modified(|progress| {
        let joining = *progress == Progress::Joining;
        if joining {
            *progress = Progress::Running;
        }
        joining
    });
    tracing::info!(node = %node.name, boot = node.start.boot, "registered in the cluster");
    Ok(())
}

/// Starts the stored replica of the cluster group, and checks that the data directory was not *rolled back*, that is,
/// replaced by an older copy. For this check, the node asks each of the group's voters: "Which of my starts did you see
/// last?" The replica may send messages only after a majority has answered, and no answer has shown a rollback. See
/// `replicas/rollback_gate.rs`.
async fn confirm_directory(node: &Node) -> Result<(), NodeFailure> {
    for stored in node.replicas.stored().into_iter().filter(|stored| stored.group == CLUSTER_GROUP) {
        node.replicas.start(stored.replica).await.map_err(NodeFailure::storage)?;
    }
    while !node.cluster_role.gate.is_open() {
        let voters = cluster_voters(node);
        let confirming = ask_last_start(node, voters.iter().flatten()).await?;
        if voters.iter().all(|voters| voters.intersection(&confirming).count() * 2 > voters.len()) {
            node.cluster_role.gate.open();
        } else {
            report_majority(node, voters.into_iter().flatten().collect());
            find_cluster_nodes(node).await?;
            pause().await;
        }
    }
    Ok(())
}

/// Returns the sets of nodes that vote in the cluster group, as this node's replicas know them. There is normally one
/// set. During a change of voters, there are the old set and the new one, and each needs a majority. The result is
/// empty if no replica of this node is a voter.
fn cluster_voters(node: &Node) -> Vec<BTreeSet<String>> {
    let mut sets = Vec::new();
    for hosted in node.replicas.all_of_group(CLUSTER_GROUP) {
        let status = hosted.replica.status();
        if status.members.is_voter(status.replica) {
            let name = |id| status.members.replicas.get(id).map(|member| member.name.clone());
            sets.extend(status.members.voters.iter().map(|voters| voters.iter().filter_map(name).collect()));
        }
    }
    sets
}

/// Asks each voter for this node's latest start, according to that voter's records. Returns the voters that answered,
/// plus this node. Returns an error if a voter names a start that is not recorded in this node's data directory,
/// because the directory must then have been rolled back.
async fn ask_last_start(node: &Node, voters: impl Iterator<Item = &String>) -> Result<BTreeSet<String>, NodeFailure> {
    let others: BTreeSet<&String> = voters.filter(|voter| !node.is_here(voter)).collect();
    let request = LastStart { address: node.profile.address.to_string() };
    let answers = join_all(others.iter().map(|voter| node.call(voter, &request, TIMEOUT))).await;
    let mut answered = BTreeSet::from([node.name.to_string()]);
    for (voter, answer) in others.into_iter().zip(answers) {
        let Ok(answer) = answer else { continue };
        // The voter may remember a start of another node that had the same name and a different data directory.
        // `is_rolled_back` ignores such a start. The cluster group handles that case when this node registers.
        if let Some(known) = answer.known.filter(|known| node.is_rolled_back(*known)) {
            return Err(NodeFailure::RolledBack { given: node.start.boot, registered: known.boot });
        }
        answered.insert(voter.clone());
    }
    Ok(answered)
}

async fn pause() {
    tokio::time::sleep(PAUSE.mul_f64(rand::random_range(0.5..1.5))).await;
}

/// Registers this node, and returns the log index at which the registration took effect.
async fn register_until_done(node: &Node) -> Result<u64, NodeFailure> {
    // The time at which the cluster first reported that another node uses this node's name.
    let mut in_use_since: Option<Instant> = None;
    let mut has_warned = false;
    loop {
        match send_registration(node, ATTEMPT_TIMEOUT).await {
            Ok(Reply::Done { index }) => return Ok(index),
            Ok(Reply::Refused(refusal)) => {
                let is_in_use = matches!(refusal, Refusal::NameInUse { .. });
                in_use_since = is_in_use.then(|| in_use_since.unwrap_or_else(Instant::now));
                if let Refusal::WaitsForPurge { node_id, .. } = refusal {
                    let reason = namesake_reason(node, node_id);
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(node = %node.name, "{reason}");
                    }
                    node.set_waiting(reason, false);
                }
                let in_use_for = in_use_since.map_or(Duration::ZERO, |since| since.elapsed());
                if let Some(failure) = final_failure(refusal, node.name.as_str(), in_use_for) {
                    return Err(failure);
                }
                pause().await;
            }
            Err(error) => {
                tracing::debug!(node = %node.name, %error, "registration failed, retrying");
                in_use_since = None;
                look_for_majority(node).await?;
            }
        }
    }
}

async fn look_for_majority(node: &Node) -> Result<(), NodeFailure> {
    report_majority(node, cluster_voters(node).into_iter().flatten().collect());
    find_cluster_nodes(node).await
}

fn namesake_reason(node: &Node, node_id: u64) -> String {
    let (name, window) = (&node.name, node.config.purge_after());
    let (remove, replace) = (node.joining.advice.removing(name.as_str()), node.joining.advice.replace);
    format!(
        "another node named {name}, with another data directory ({node_id:016x}), is registered and does not answer: \
         waiting until it has been unreachable for {window:?}. If its data is lost, run `{remove}` on \
         another node, or start this node with {replace}"
    )
}

/// Converts a refused registration into a failure of the node. Returns `None` if the node should retry. `in_use_for` is
/// how long the cluster has been reporting that another node uses this node's name.
fn final_failure(refusal: Refusal, name: &str, in_use_for: Duration) -> Option<NodeFailure> {
    let name = name.to_owned();
    match refusal {
        Refusal::RolledBack { given, registered } => Some(NodeFailure::RolledBack { given, registered }),
        Refusal::Removed => Some(NodeFailure::Removed),
        Refusal::Fenced => Some(NodeFailure::Fenced { name }),
        Refusal::NameInUse { address, .. } if in_use_for > NAME_TIMEOUT => {
            Some(NodeFailure::NameInUse { name, address })
        }
        _ => None,
    }
}

/// Registers this node with its current attributes. Registrations are sent one at a time. They use a client session of
/// their own, which gives them increasing numbers. If an older registration is delayed and arrives after this one, the
/// cluster group rejects it because of its lower number. So old attributes never overwrite new ones.
pub(crate) async fn send_registration(node: &Node, timeout: Duration) -> Result<Reply, CommandError> {
    let session = node.profile.upgrade_state.session.lock().await;
    if node.profile.upgrade_state.get().is_none() {
        return Err(NotHappened::NoLeader { group: CLUSTER_GROUP.to_owned(), waited: Duration::ZERO }.into());
    }
    let register = Command::Register(registration(node));
    node.access.command::<Cluster>((&node.access.client, &session), CLUSTER_GROUP, &register, (None, 0), timeout).await
}

fn registration(node: &Node) -> Registration {
    Registration {
        node: node.name.to_string(),
        node_id: node.start.node_id,
        starts: node.store.starts().iter().map(|start| (start.boot, start.number)).collect(),
        start: node.start.start,
        zone: node.profile.zone.clone(),
        address: node.profile.address.to_string(),
        attributes: attributes(node),
        types: node.profile.types.clone(),
        replace: node.profile.replace,
    }
}

/// Returns the attributes that this node reports, including its upgrade state.
pub(crate) fn attributes(node: &Node) -> BTreeMap<String, String> {
    let mut attributes = node.local.lock().attributes.clone();
    if let Some(upgrade_state) = node.profile.upgrade_state.get() {
        attributes.insert(upgrade::ATTRIBUTE.to_owned(), upgrade_state.to_string());
        let min = node.config.min_replicas();
        if min > USUAL_REPLICAS {
            attributes.insert(min_replicas::ATTRIBUTE.to_owned(), min.to_string());
        }
    }
    attributes
}

/// Initializes this node's upgrade state from the states that all nodes have reported. The *upgrade state* says which
/// data formats a node can read, and which the cluster may write. This function must run before the first registration,
/// because a registration overwrites the state that this node reported before its restart.
async fn read_upgrade_state(node: &Node) -> Result<(), NodeFailure> {
    let catch_up = async || {
        let index = node.changed_at(ATTEMPT_TIMEOUT).await.ok()?;
        tokio::time::timeout(ATTEMPT_TIMEOUT, node.view.reach(index)).await.ok()
    };
    while catch_up().await.is_none() {
        look_for_majority(node).await?;
        check_sources(node).await?;
    }
    check_registered_nodes(node).await?;
    let cluster = node.view.get();
    let before = cluster.node(node.name.as_str()).map(UpgradeState::of);
    let founds = node.joining.is_founder.load(Ordering::Relaxed) && !node.profile.upgrade_state.is_upgraded;
    let agreed = Agreed::of(&cluster);
    node.profile.upgrade_state.begin(UpgradeState::first(before.as_ref(), agreed.clone(), founds));
    node.profile.upgrade_state.apply_agreed(&agreed);
    Ok(())
}

/// Starts all stored replicas that are not running, except outdated ones. A replica is *outdated* if its group has
/// since been removed or recreated, or if the group was recovered without this replica. If a replica fails to start,
/// the error is logged, and the replica's data is kept.
async fn start_replicas(node: &Node) {
    let view = node.view.get();
    let stored = node.replicas.stored().into_iter().filter(|stored| is_current(&view, stored));
    // A damaged replica is replaced instead (`groups/damage.rs`).
    let stored = stored.filter(|stored| !node.replicas.is_damaged(stored.replica));
    let stored = stored.filter(|stored| node.replicas.get(stored.replica).is_none());
    let starts = stored.map(|stored| start_stored(node, stored));
    let started: Vec<_> = futures_util::stream::iter(starts).buffer_unordered(MAX_CONCURRENT_STARTS).collect().await;
    // Wake the replicas only after all have started, because their elections would slow down the remaining starts.
    for hosted in started.iter().flatten() {
        queue_after_start(node, hosted);
    }
}

/// Starts a stored replica. Returns the replica if it sleeps: the caller must then pass it to `queue_after_start`.
pub(crate) async fn start_stored(node: &Node, stored: StoredReplica) -> Option<Hosted> {
    match node.replicas.start(stored.replica).await {
        // Stop the replica if it became outdated while it was starting. The task that stops outdated replicas would
        // have missed it.
        Ok(_) if !is_current(&node.view.get(), &stored) => {
            node.replicas.stop(stored.replica).await;
            None
        }
        Ok(hosted) => start_asleep(&node.config, &hosted).then_some(hosted),
        Err(error) => {
            let (group, replica) = (&stored.group, stored.replica);
            tracing::error!(%group, %replica, %error, "stored replica did not start");
            None
        }
    }
}

/// Registers this node again if the cluster has marked it as dead although it is running. Runs for the lifetime of the
/// node.
pub(crate) async fn stay_registered(node: &Node) {
    let is_dead = |cluster: &Cluster| {
        let record = cluster.node(node.name.as_str())?;
        (record.phase == NodePhase::Dead && record.start == node.start.start).then_some(())
    };
    loop {
        node.running().await;
        node.view.wait(is_dead).await;
        tracing::warn!(node = %node.name, "cluster marked this node dead, registering again");
        match register_until_done(node).await {
            Ok(index) => node.view.reach(index).await,
            Err(failure) => node.fail_permanently(failure).await,
        }
    }
}

/// Restarts replicas that stopped unexpectedly or failed to start. Runs for the lifetime of the node.
pub(crate) async fn restart_stopped_replicas(node: Arc<Node>) {
    loop {
        tokio::time::sleep(RESTART_INTERVAL).await;
        node.running().await;
        node.replicas.drop_stopped().await;
        start_replicas(&node).await;
    }
}

#[cfg(test)]
mod tests;
