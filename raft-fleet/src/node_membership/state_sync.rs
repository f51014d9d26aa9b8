//! Keeps this node's copy of the cluster's state up to date. That state lists the cluster's nodes and groups, and is
//! replicated by a Raft group called the *cluster group*. If this node has a voting replica of that group, the changes
//! come from that replica. Otherwise this node long-polls ("follows") another node that has a voting replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use batched_comm::NodeName;
use rafted_value::{Role, Status};
use rand::seq::IndexedRandom;
use tokio::time::Instant;

use crate::cluster::{self, CLUSTER_GROUP, CLUSTER_INCARNATION, Cluster, Drain, GroupPhase, NodePhase};
use crate::error::NodeFailure;
use crate::event::FleetEvent;
use crate::messages::{Follow, Followed, GroupMembers, Membership, NodeStart};
use crate::node_context::Node;
use crate::node_state_file::KnownNode;
use crate::replicas::Hosted;
use crate::routing::cluster_view::View;

/// How long a node holds a `Follow` request while it waits for a change. After this time, it answers `Unchanged`.
pub(crate) const FOLLOW_WAIT: Duration = Duration::from_secs(10);
/// The margin for the network: a `Follow` request times out after `FOLLOW_WAIT + SLACK`.
const SLACK: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(50);
/// The pause after the list of nodes could not be stored.
const STORE_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// This node regularly asks the cluster group's leader to confirm that the local replica is still a member. A
/// confirmation is valid for this long, and is renewed after half of this time.
const CONFIRMED_FOR: Duration = Duration::from_secs(10);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Changes are collected for a while, and then applied to this node's copy together. The delay is this value times the
/// number of groups. It grows with the number of groups because many tasks scan all groups after each update of the
/// copy. Without batching, these scans would make it very slow to add thousands of groups.
const BATCH_DELAY_PER_GROUP: Duration = Duration::from_micros(5);
/// How often this node checks whether its own replica of the cluster group is a voter.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps this node's copy of the cluster's state up to date. Runs until the node stops.
pub(crate) async fn follow(node: &Arc<Node>) {
    let mut source = None;
    loop {
        match confirm_own(node).await {
            // A replica that cannot store entries falls behind. But if all disks are full, it may be the best source.
            Some(hosted) if node.disk_faults.stores_nothing(node.name.as_str()) => {
                copy_own(&node.view, &hosted);
                source = follow_other(node, source, follow_own_during_disk_fault(node)).await;
            }
            Some(hosted) => follow_own(&node.view, &hosted).await,
            None => source = follow_other(node, source, becomes_voter(node)).await,
        }
    }
}

/// Returns this node's replica of the cluster group if the replica is up to date. It counts as up to date if it is a
/// voter, and the leader has recently confirmed its membership. The confirmation is needed because a replica does not
/// notice when it is removed or cut off.
fn own_voter(node: &Node) -> Option<Hosted> {
    let is_confirmed = |status: &Status| {
        let elapsed = node.local.lock().since_confirmation(status.replica, status.term);
        elapsed.is_some_and(|elapsed| elapsed < CONFIRMED_FOR)
    };
    candidates(node).find(|(_, status)| is_confirmed(status)).map(|(hosted, _)| hosted)
}

/// Returns this node's replicas of the cluster group that, by their own status, are voters and have a leader.
fn candidates(node: &Node) -> impl Iterator<Item = (Hosted, Status)> {
    let hosted = if node.cluster_role.gate.is_open() { node.replicas.all_of_group(CLUSTER_GROUP) } else { Vec::new() };
    let with_status = hosted.into_iter().map(|hosted| (hosted.replica.status(), hosted));
    let votes = with_status.filter(|(status, _)| status.members.is_voter(status.replica) && status.leader.is_some());
    votes.map(|(status, hosted)| (hosted, status))
}

/// Returns this node's replica of the cluster group if it is a confirmed voter. If the last confirmation is old, asks
/// the leader for a new one first.
async fn confirm_own(node: &Node) -> Option<Hosted> {
    for (hosted, status) in candidates(node) {
        let elapsed = node.local.lock().since_confirmation(status.replica, status.term);
        let is_fresh = elapsed.is_some_and(|elapsed| elapsed < CONFIRMED_FOR / 2);
        if is_fresh || status.role == Role::Leader || leader_confirms(node, &status).await {
            if !is_fresh {
                node.local.lock().confirmed = Some((status.replica, status.term, Instant::now()));
            }
            return Some(hosted);
        }
    }
    None
}

async fn leader_confirms(node: &Node, status: &Status) -> bool {
    let Some((_, leader)) = status.leader_member() else { return false };
    let request = Membership { group: CLUSTER_GROUP.to_owned(), incarnation: CLUSTER_INCARNATION, stray: None };
    let answer = tokio::select! {
        biased;
        // The leader is silent. Stop waiting: a new one may be elected long before this request times out.
        () = node.peers.wait_silent(&leader.name) => return false,
        answer = node.call(&leader.name, &request, CONFIRM_TIMEOUT) => answer,
    };
    match answer {
        Ok(GroupMembers::Committed { replicas, .. }) => replicas.contains(&status.replica.get()),
        Ok(GroupMembers::NotHere) | Err(_) => false,
    }
}

/// Updates the node's copy of the state from its own replica. Then waits up to [`CHECK_INTERVAL`] for the replica to
/// apply more entries.
async fn follow_own(view: &View, hosted: &Hosted) {
    let mut applied = hosted.replica.applied();
    applied.mark_seen();
    let together = Instant::now() + BATCH_DELAY_PER_GROUP.saturating_mul(view.get().count_groups());
    copy_own(view, hosted);
    match tokio::time::timeout(CHECK_INTERVAL, applied.changed()).await {
        Ok(Ok(())) => tokio::time::sleep_until(together).await,
        Ok(Err(_)) => tokio::time::sleep(PAUSE).await,
        Err(_) => {}
    }
}

fn copy_own(view: &View, hosted: &Hosted) {
    let since = view.get().changed_at;
    if let Some(Some(delta)) = hosted.replica.read_local(|cluster: &Cluster, _| cluster.delta(since)) {
        view.apply(delta);
    }
}

async fn follow_own_during_disk_fault(node: &Node) {
    while node.disk_faults.stores_nothing(node.name.as_str())
        && let Some(hosted) = confirm_own(node).await
    {
        follow_own(&node.view, &hosted).await;
    }
}

/// Asks another node for changes, and returns the node to ask next. Stops waiting when `meanwhile` ends.
async fn follow_other(node: &Node, source: Option<String>, meanwhile: impl Future<Output = ()>) -> Option<String> {
    let Some(source) = source.or_else(|| choose_source(node)) else {
        tokio::time::sleep(PAUSE).await;
        return None;
    };
    let request = Follow { since: node.view.get().changed_at };
    let answer = tokio::select! {
        answer = node.call(&source, &request, FOLLOW_WAIT + SLACK) => answer,
        () = node.peers.wait_silent(&source) => return None,
        () = meanwhile => return None,
    };
    match answer {
        Ok(Followed::Changed(delta)) => node.view.apply(delta),
        Ok(Followed::Assigned(changes)) => node.view.apply(changes.0.with(changes.1)),
        // Ask another node next time. The current source may be cut off from its leader without knowing it, and would
        // then never report a change.
        Ok(Followed::Unchanged) => return None,
        Ok(Followed::NotHere) | Err(_) => {
            tokio::time::sleep(PAUSE.mul_f64(rand::random_range(0.5..1.5))).await;
            return None;
        }
    }
    Some(source)
}

async fn becomes_voter(node: &Node) {
    while confirm_own(node).await.is_none() {
        let pause = if awaits_leader(node) { PAUSE } else { CHECK_INTERVAL };
        tokio::time::sleep(pause).await;
    }
}

/// Whether this node is a voter of the cluster group, and an election is imminent because the leader is missing or
/// silent. A leader is *silent* if its node does not answer. Members keep reporting such a leader as their leader until
/// the election begins.
///
/// In this case, the caller checks for a new leader more often. While there is no leader, a voter long-polls another
/// node instead of reading its own replica. Two voters may then poll each other, and so get no changes. This ends only
/// when they notice the new leader and read their own replicas again. With only one check per `CHECK_INTERVAL`, they
/// would notice the new leader up to a second late.
fn awaits_leader(node: &Node) -> bool {
    let has_leader =
        |status: &Status| status.leader_member().is_some_and(|(_, leader)| !node.peers.is_silent(&leader.name));
    let hosted = node.replicas.all_of_group(CLUSTER_GROUP);
    let mut statuses = hosted.into_iter().map(|hosted| hosted.replica.status());
    statuses.any(|status| !has_leader(&status) && status.members.is_voter(status.replica))
}

/// Picks a random node to follow. Prefers the nodes that should be voters of the cluster group.
fn choose_source(node: &Node) -> Option<String> {
    let view = node.view.get();
    let mut names: Vec<String> = view.voters(node.config.cluster_voters()).into_iter().map(str::to_owned).collect();
    // Sometimes consider all nodes. The nodes that should be voters may not be voters yet, because the cluster group's
    // replicas may still be moving.
    if names.is_empty() || rand::random_range(0..3) == 0 {
        names.extend(node.joining.contacts.get().into_keys());
        names.extend(view.nodes().map(|(name, _)| name.clone()));
    }
    names.retain(|name| !node.is_here(name) && !node.peers.is_silent(name));
    // Prefer connected nodes, because a request to a node that was never reached would hang until its timeout.
    let connected = node.connected_peers();
    if names.iter().any(|name| connected.contains(name)) {
        names.retain(|name| connected.contains(name));
    }
    names.choose(&mut rand::rng()).cloned()
}

/// Answers another node's `Follow` request with the changes after the log index `since`.
pub(crate) async fn serve(node: &Node, since: u64) -> Followed {
    if own_voter(node).is_none() {
        return Followed::NotHere;
    }
    match tokio::time::timeout(FOLLOW_WAIT, node.view.wait(|cluster| cluster.delta(since))).await {
        Ok(delta) if delta.assignments.is_unused() => Followed::Changed(delta),
        Ok(delta) => Followed::Assigned(Box::new(delta.split())),
        Err(_) if own_voter(node).is_some() => Followed::Unchanged,
        Err(_) => Followed::NotHere,
    }
}

/// Reacts to every change of this node's copy of the cluster's state: updates the peers' addresses, stores the list of
/// nodes, and emits events. Runs until the node stops.
pub(crate) async fn apply_changes(node: &Arc<Node>) {
    let mut changes = node.view.subscribe();
    let mut before = Arc::new(Cluster::default());
    let mut is_stored = true;
    loop {
        let after = changes.get_and_update();
        update_peers(node, &before, &after);
        // If this write fails, retry it later. The cause may just be a full disk, which must not stop the node. If the
        // disk is broken, the store itself stops the node.
        let stored = store_known_nodes(node, &after).await;
        if is_stored && let Err(error) = &stored {
            tracing::warn!(node = %node.name, %error, "could not store the list of nodes, retrying");
        }
        is_stored = stored.is_ok();
        check_own_record(node, &before, &after).await;
        warn_of_unknown_types(node, &before, &after);
        if before.changed_at > 0 {
            emit_events(node, &before, &after);
        }
        before = after;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() {
                return;
            },
            () = tokio::time::sleep(STORE_RETRY_PAUSE), if !is_stored => {}
        }
    }
}

fn update_peers(node: &Node, before: &Cluster, after: &Cluster) {
    for (name, record) in after.nodes().filter(|(name, _)| !node.is_here(name)) {
        let changed = before.node(name).is_none_or(|old| old.address != record.address);
        if let (true, Ok(peer), Ok(address)) = (changed, name.parse::<NodeName>(), record.address.parse()) {
            node.endpoint.set_peer(&peer, vec![address]);
        }
    }
    for (name, _) in before.nodes().filter(|(name, _)| after.node(name).is_none()) {
        node.leaders.forget_node(name);
        node.joining.contacts.forget(name);
        node.peers.set_removed(name);
        if let Ok(peer) = name.parse::<NodeName>() {
            node.endpoint.remove_peer(&peer);
        }
    }
}

/// Writes the list of nodes to the node's state file if the list has changed.
async fn store_known_nodes(node: &Node, cluster: &Cluster) -> Result<(), NodeFailure> {
    let entry = |record: &cluster::NodeRecord| KnownNode { address: record.address.clone(), start: start_of(record) };
    let known: BTreeMap<_, _> = cluster.nodes().map(|(name, record)| (name.clone(), entry(record))).collect();
    // The list is empty if the cluster's state has not arrived yet. In that case, keep the list from before the
    // restart.
    if known.is_empty() || known == node.state_file.get().known {
        return Ok(());
    }
    node.state_file.update(|stored| stored.known = known).await
}

/// Stops this node with a failure if the cluster has removed it or replaced it with another node. These two failures
/// are not recorded in the data directory, so they do not prevent a restart. When the restarted node registers, the
/// cluster group decides whether the directory can be used again.
async fn check_own_record(node: &Node, before: &Cluster, after: &Cluster) {
    let name = node.name.as_str();
    match (before.node(name), after.node(name)) {
        (Some(old), None) if old.start == node.start.start => {
            node.lifecycle.was_drained.store(old.phase == NodePhase::Draining, Ordering::Relaxed);
            node.fail(NodeFailure::Removed);
        }
        (_, Some(record)) if node.is_running() && record.node_id != node.start.node_id => {
            node.fail(NodeFailure::Fenced { name: name.to_owned() });
        }
        // Another process runs with a copy of this data directory, and has registered after this one.
        (_, Some(record)) if node.is_running() && node.is_rolled_back(start_of(record)) => {
            let failure = NodeFailure::RolledBack { given: node.start.boot, registered: record.boot };
            node.fail_permanently(failure).await;
        }
        _ => {}
    }
}

/// Logs a warning if new groups have a type that this node does not know. The same problem is also visible in
/// `GroupInfo::unable`.
fn warn_of_unknown_types(node: &Node, before: &Cluster, after: &Cluster) {
    let new = after.groups_since(before.changed_at).filter(|(name, _)| before.group(name).is_none());
    let types = new.map(|(_, group)| group.type_name.as_str());
    let unknown: BTreeSet<&str> = types.filter(|type_name| !node.profile.types.contains(*type_name)).collect();
    if !unknown.is_empty() {
        tracing::warn!(
            node = %node.name, ?unknown,
            "some groups have types that this node does not know; it hosts no replicas of these groups until it is \
             restarted with a program that registers the types"
        );
    }
}

fn start_of(record: &cluster::NodeRecord) -> NodeStart {
    NodeStart { node_id: record.node_id, boot: record.boot, number: record.number, start: record.start }
}

fn emit_events(node: &Node, before: &Cluster, after: &Cluster) {
    let emit = |event| drop(node.events.send(event));
    for (name, new) in after.nodes() {
        let name = name.clone();
        let Some(old) = before.node(&name) else {
            emit(FleetEvent::NodeRegistered { node: name });
            continue;
        };
        if old.start != new.start {
            emit(FleetEvent::NodeRegistered { node: name.clone() });
        }
        match (old.unreachable_since.is_some(), new.unreachable_since.is_some()) {
            (false, true) => emit(FleetEvent::NodeUnreachable { node: name.clone() }),
            (true, false) => emit(FleetEvent::NodeReachable { node: name.clone() }),
            _ => {}
        }
        match new.drain {
            Some(Drain { replicas, leaderships, .. }) if old.drain != new.drain => {
                emit(FleetEvent::DrainProgress { node: name.clone(), replicas, leaderships });
            }
            _ => {}
        }
        match new.phase {
            NodePhase::Active if old.phase == NodePhase::Draining => emit(FleetEvent::NodeActivated { node: name }),
            NodePhase::Dead if old.phase != new.phase => emit(FleetEvent::NodeDead { node: name }),
            NodePhase::Draining if old.phase != new.phase => emit(FleetEvent::NodeDraining { node: name }),
            _ => {}
        }
    }
    for (name, _) in before.nodes().filter(|(name, _)| after.node(name).is_none()) {
        emit(FleetEvent::NodeRemoved { node: name.clone() });
    }
    let mut groups = before.count_groups();
    for (name, group) in after.groups_since(before.changed_at) {
        let old = before.group(name);
        groups += u32::from(old.is_none());
        let is_recovery = old.is_some() && group.recovery.is_some();
        if !is_recovery && old.is_none_or(|old| old.incarnation != group.incarnation) {
            emit(FleetEvent::GroupAdded { group: name.clone() });
        }
        let recovered_before =
            old.is_some_and(|old| (old.incarnation, &old.phase) == (group.incarnation, &GroupPhase::Running));
        if is_recovery && group.phase == GroupPhase::Running && !recovered_before {
            emit(FleetEvent::GroupRecovered { group: name.clone() });
        }
    }
    // Search for removed groups only if the number of groups shows that one was removed, which is rare.
    let is_gone = |name: &str| groups > after.count_groups() && after.group(name).is_none();
    for (name, _) in before.groups().filter(|(name, _)| is_gone(name)) {
        node.leaders.forget_group(name);
        emit(FleetEvent::GroupRemoved { group: name.clone() });
    }
}
