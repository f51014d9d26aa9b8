//! Moves a group's replicas to the group's *assigned* nodes, the nodes that should hold them. This code runs on the
//! node that leads the group. Each *step* is one membership change or one transfer of the leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use rafted_value::error::MembersError;
use rafted_value::{Member, Members, ReplicaId, Role, Status};
use tokio::time::Instant;

use crate::cluster::replica_report::LogEnd;
use crate::cluster::{Cluster, Command, GroupPhase, Reply};
use crate::groups::membership_plan::{Observed, Place, Replica, Step, next_step, next_step_with_backlog};
use crate::messages::{AskHeld, CreateReplica, Created, Released};
use crate::node_context::Node;
use crate::node_membership::join::CLUSTER_TYPE;
use crate::replicas::Hosted;

/// The result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepOutcome {
    /// There is nothing to do for the group.
    Idle,
    /// A step was taken.
    Stepped,
    /// The leadership was transferred.
    Transferred,
    /// The leadership was transferred because this replica has not applied its log. The backoff does not grow, because
    /// the replica may be elected again.
    GaveWay,
    /// The leadership should be transferred, but the backoff that delays the transfer has not expired yet.
    MayNotTransfer,
    /// A step will be possible soon.
    Waiting,
    /// The step failed, and may succeed later.
    Failed,
}

/// The maximum number of consecutive steps for one group. After that, other groups get their turn. This many steps are
/// always enough to move a group.
const MAX_STEPS: usize = 10;
/// The maximum number of times that `take_all` sleeps for `PAUSE` while it waits for the next step to become possible.
const MAX_WAITS: usize = 8;
const PAUSE: Duration = Duration::from_millis(25);
/// How long another node may take to create a replica.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a change of members may take. After that, the group is checked again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to report whether it has a replica.
const HELD_TIMEOUT: Duration = Duration::from_secs(1);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader on an unassigned node waits for a successor to apply its log. Under constant load, a slow
/// successor may never catch up as a follower. As the leader it does, because commands then wait for it.
const MAX_SUCCESSOR_WAIT: Duration = Duration::from_secs(60);

/// Takes steps for one group, as long as the next step is possible now or after a short wait.
///
/// The node finishes one group before it starts the next. The groups that wait for their turn can then hibernate (send
/// no heartbeats). If a thousand groups took turns, one step each, all of them would stay awake, and their heartbeats
/// would leave no processor time for the steps. There is one exception: if a group must copy a lot of data to a new
/// replica, the node starts the next group while the copying continues.
pub(super) async fn take_all(node: &Node, id: ReplicaId, may_transfer: bool) -> StepOutcome {
    let (mut steps, mut waits) = (0, 0);
    loop {
        match take(node, id, may_transfer).await {
            StepOutcome::Stepped if steps < MAX_STEPS => (steps, waits) = (steps + 1, 0),
            // Wait briefly: the change that was just started will finish in a moment, unless there is a lot of data to
            // copy.
            StepOutcome::Waiting if steps > 0 && waits < MAX_WAITS => {
                waits += 1;
                tokio::time::sleep(PAUSE).await;
            }
            outcome => return outcome,
        }
    }
}

/// Checks the group and takes its next step.
async fn take(node: &Node, id: ReplicaId, may_transfer: bool) -> StepOutcome {
    let Some(hosted) = node.replicas.get(id) else { return StepOutcome::Idle };
    let status = hosted.replica.status();
    let view = node.view.get();
    if status.role == Role::Isolated {
        // Mark the replica as changed, so that the reconciler notices that this leader has lost contact with its
        // majority. No event reports this state.
        node.replicas.dirty.mark(id);
    }
    if status.role != Role::Leader || !node.is_running() {
        return StepOutcome::Idle;
    }
    if !status.members.committed {
        return StepOutcome::Waiting;
    }
    if hosted.is_cluster() && is_being_founded(node, &view, &status.members) {
        // The first nodes of a new cluster register one after another. Wait for them. Otherwise, a step would replace
        // the members whose nodes have not registered yet.
        return StepOutcome::Waiting;
    }
    if let Err(outcome) = report_running(node, &hosted, &status, &view).await {
        return outcome;
    }
    let Some(desired) = desired(node, &hosted, &view) else { return StepOutcome::Idle };
    let mut observed = observe(node, &hosted, &status, &view);
    observed.lose(&lost_replicas(node, &status, &observed).await);
    // Voters compare only their stored logs, so they may elect a replica that needs minutes to apply its log. The pause
    // before a transfer gives any other new leader the time that it needs.
    let gives_way = may_transfer && !has_applied_own_term(&status);
    let plan = if gives_way { next_step_with_backlog } else { next_step };
    let (mut step, mut has_backlog) = (plan(&desired, &observed), false);
    let must_leave = desired.iter().all(|place| !node.is_here(&place.node));
    if !must_leave {
        *hosted.successor_wait.lock() = None;
    }
    while let Step::TransferLeader { to } = step
        && may_transfer
        && hosted.replica.has_apply_backlog(to).await
        && !(must_leave && has_waited_enough(node, &hosted, status.term))
    {
        tracing::info!(group = hosted.group(), replica = %to, "replica must apply its log before it leads");
        observed.replicas.entry(to).and_modify(|replica| replica.caught_up = false);
        (step, has_backlog) = (plan(&desired, &observed), true);
    }
    match step {
        _ if gives_way && has_applied_own_term(&hosted.replica.status()) => StepOutcome::Waiting,
        Step::Nothing | Step::Wait if has_backlog => StepOutcome::Failed,
        // Wake the leader, because the group may be about to lose its majority, and a sleeping leader would not notice
        // that.
        Step::Nothing if !observed.has_majority() => {
            if hosted.replica.is_asleep() {
                node.waking.push(id, Instant::now(), false);
            }
            StepOutcome::Failed
        }
        Step::Nothing if has_applied_own_term(&status) => StepOutcome::Idle,
        Step::Nothing | Step::Wait => StepOutcome::Waiting,
        Step::TransferLeader { .. } if !may_transfer => StepOutcome::MayNotTransfer,
        step => match tokio::time::timeout(CHANGE_TIMEOUT, run(node, &hosted, &status, &view, step)).await {
            Ok(Ok(StepOutcome::Transferred)) if gives_way => StepOutcome::GaveWay,
            Ok(Ok(outcome)) => outcome,
            Ok(Err(error)) => {
                tracing::warn!(
                    node = %node.name, group = hosted.group(), %error,
                    "membership step failed, re-evaluating"
                );
                StepOutcome::Failed
            }
            Err(_) => StepOutcome::Failed,
        },
    }
}

/// Whether the leader has applied an entry of its own term. Until then, it answers no requests.
fn has_applied_own_term(status: &Status) -> bool {
    status.applied.is_some_and(|applied| applied.term == status.term)
}

/// Whether the leader has waited too long for a successor to apply its log. The first call in a term begins the wait.
/// A slow node gets no more time than an unreachable one.
fn has_waited_enough(node: &Node, hosted: &Hosted, term: u64) -> bool {
    let mut wait = hosted.successor_wait.lock();
    wait.take_if(|(began_in, _)| *began_in != term);
    let (_, since) = wait.get_or_insert((term, Instant::now()));
    since.elapsed() >= MAX_SUCCESSOR_WAIT.min(node.config.purge_after())
}

/// Whether the group is urgent. A group is urgent while it is being created or recovered. The cluster group, which
/// stores which nodes and groups exist, is always urgent.
pub(super) fn is_urgent(node: &Node, id: ReplicaId) -> bool {
    let Some(hosted) = node.replicas.get(id) else { return false };
    hosted.is_cluster() || node.view.get().group(hosted.group()).is_some_and(|group| group.phase != GroupPhase::Running)
}

/// Whether one of the cluster group's initial members has not registered yet, and may still register.
fn is_being_founded(node: &Node, view: &Cluster, members: &Members) -> bool {
    let led_since = node.cluster_role.leads.get().map(|leadership| leadership.since);
    if led_since.is_none_or(|since| since.elapsed() > node.config.purge_after()) {
        return false;
    }
    let may_register = |name: &str| view.node(name).is_none() && !view.was_removed(name);
    members.replicas.values().any(|member| member.decided_at == 0 && may_register(&member.name))
}

/// Reports to the cluster group that a new or recovered group has a leader. Does nothing for other groups. The error is
/// `Failed` if the report fails, and `Waiting` if it is too early for the report.
async fn report_running(node: &Node, hosted: &Hosted, status: &Status, view: &Cluster) -> Result<(), StepOutcome> {
    let is_new = |phase: &GroupPhase| matches!(phase, GroupPhase::Founded { .. } | GroupPhase::Recovering);
    let group = view.group(hosted.group()).filter(|group| group.incarnation == hosted.incarnation());
    let Some(group) = group.filter(|group| is_new(&group.phase)) else { return Ok(()) };
    // If the group was created with an initial value, the cluster group stores a copy of that value until it gets this
    // report. So send the report only when a majority of the replicas has the value. To be sure of that, wait until an
    // entry of this leader's term has been applied. A majority has then stored that entry and all data before it.
    // Checking `status.members.committed` would not be enough, because a group with an initial value treats its first
    // membership as committed from the start.
    if group.has_initial_value && !has_applied_own_term(status) {
        return Err(StepOutcome::Waiting);
    }
    let running = Command::SetRunning { group: hosted.group().to_owned(), incarnation: hosted.incarnation() };
    // A refusal means that this replica is outdated: the group has meanwhile been created anew or recovered.
    match node.access.cluster_command(running, REPORT_TIMEOUT).await {
        Ok(Reply::Done { .. }) => Ok(()),
        Ok(Reply::Refused(_)) | Err(_) => Err(StepOutcome::Failed),
    }
}

/// Returns the nodes to which the group's replicas are assigned, or `None` if the group is not in the cluster's state.
fn desired(node: &Node, hosted: &Hosted, view: &Cluster) -> Option<Vec<Place>> {
    let (names, unable) = if hosted.is_cluster() {
        (view.voters(node.config.cluster_voters()), Vec::new())
    } else {
        let group = view.group(hosted.group()).filter(|group| group.incarnation == hosted.incarnation())?;
        (node.places(view, hosted.group(), group.replicas), view.assigned_without_type(hosted.group(), group))
    };
    let place = |name: &str| {
        let record = view.node(name)?;
        Some(Place {
            node: name.to_owned(),
            node_id: record.node_id,
            reachable: is_reachable(node, view, name, record.node_id) && !unable.contains(&name),
        })
    };
    Some(names.into_iter().filter_map(place).collect())
}

fn is_reachable(node: &Node, view: &Cluster, name: &str, node_id: u64) -> bool {
    if node.is_here(name) {
        return node_id == node.start.node_id;
    }
    view.reaches(name, node_id) && !node.peers.is_silent(name) && !node.disk_faults.stores_nothing(name)
}

fn observe(node: &Node, hosted: &Hosted, status: &Status, view: &Cluster) -> Observed {
    let replica = |(&id, member): (&ReplicaId, &Member)| {
        let replica = Replica {
            node: member.name.clone(),
            node_id: member.node,
            voter: status.members.is_voter(id),
            lost: false,
            reachable: is_reachable(node, view, &member.name, member.node),
            caught_up: hosted.replica.is_caught_up(status, id),
        };
        (id, replica)
    };
    let replicas: BTreeMap<_, _> = status.members.replicas.iter().map(replica).collect();
    Observed { leader: status.replica, joint: status.members.is_joint(), replicas }
}

/// Returns the members that are lost. If a member does not answer although its node is reachable, this asks the node
/// whether it still has an undamaged replica.
///
/// The check is skipped for a hibernating group, whose replicas are all silent by design. It is also skipped while no
/// majority of the voters is caught up, as happens right after an election. Without such a majority, the group cannot
/// take a step anyway.
async fn lost_replicas(node: &Node, status: &Status, observed: &Observed) -> BTreeSet<ReplicaId> {
    if status.is_asleep || !observed.has_majority() {
        return BTreeSet::new();
    }
    let silent = status.unresponsive.keys().filter_map(|id| Some((*id, observed.replicas.get(id)?)));
    let asked = silent.filter(|(_, replica)| replica.reachable).map(|(id, replica)| async move {
        let held = node.call(&replica.node, &AskHeld { replicas: vec![id.get()] }, HELD_TIMEOUT).await.ok()?;
        (held.node_id == replica.node_id && held.replicas.is_empty()).then_some(id)
    });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn run(
    node: &Node,
    hosted: &Hosted,
    status: &Status,
    view: &Cluster,
    step: Step,
) -> Result<StepOutcome, MembersError> {
    tracing::info!(node = %node.name, group = hosted.group(), ?step, "membership step started");
    let (replica, expected, decided_at) = (&hosted.replica, status.members.position, view.changed_at);
    match step {
        Step::Nothing | Step::Wait => return Ok(StepOutcome::Idle),
        Step::FinishJoint => replica.finish_joint(expected).await?,
        Step::AddLearner { node: name, node_id } => {
            let id = create(node, hosted, status, view, &name, node_id).await?;
            let zone = view.node(&name).map(|record| record.zone.clone()).unwrap_or_default();
            replica
                .add_learner(id, Member { name, node: node_id, zone, decided_at, addresses: Vec::new() }, expected)
                .await?;
        }
        Step::Promote { replica: learner } => {
            let mut voters = status.members.voter_ids();
            voters.insert(learner);
            replica.change_voters(voters, expected, decided_at).await?;
        }
        Step::ChangeVoters { voters } => replica.change_voters(voters, expected, decided_at).await?,
        Step::RemoveLearner { replica: learner } => replica.remove_learner(learner, expected, decided_at).await?,
        Step::TransferLeader { to } => {
            replica.transfer_leader(to).await?;
            return Ok(StepOutcome::Transferred);
        }
    }
    release(node, hosted, status);
    Ok(StepOutcome::Stepped)
}

/// Asks the node `name` to create a replica. The next membership change can then add this replica to the group.
async fn create(
    node: &Node,
    hosted: &Hosted,
    status: &Status,
    view: &Cluster,
    name: &str,
    node_id: u64,
) -> Result<ReplicaId, MembersError> {
    let refused = |reason: String| MembersError::NotAllowed(format!("{name} created no replica: {reason}"));
    let after = status.members.position.map(LogEnd::from);
    let request = CreateReplica {
        group: hosted.group().to_owned(),
        incarnation: hosted.incarnation(),
        type_name: if hosted.is_cluster() { CLUSTER_TYPE.to_owned() } else { hosted.type_name.to_string() },
        after,
        known_at: view.changed_at,
    };
    match node.call(name, &request, CREATE_TIMEOUT).await {
        Ok(Created::Replica { node_id: made_by, replica }) if made_by == node_id => {
            ReplicaId::new(replica).ok_or_else(|| refused("it returned the invalid replica id 0".into()))
        }
        Ok(Created::Replica { .. }) => Err(refused("the node has another data directory now".into())),
        Ok(Created::Refused(reason)) => Err(refused(reason)),
        Err(error) => Err(refused(error.to_string())),
    }
}

/// If the step has removed replicas from the group, tells their nodes that these replicas can be deleted. A node that
/// misses this message finds out later, when it asks the leader for the group's members.
fn release(node: &Node, hosted: &Hosted, before: &Status) {
    let after = hosted.replica.status().members;
    let Some(position) = after.position.filter(|_| after.committed && !after.is_joint()) else { return };
    for (id, member) in before.members.replicas.iter().filter(|(id, _)| !after.replicas.contains_key(id)) {
        let released = Released {
            group: hosted.group().to_owned(),
            incarnation: hosted.incarnation(),
            replica: id.get(),
            position: position.into(),
        };
        node.cast(&member.name, &released);
    }
}
