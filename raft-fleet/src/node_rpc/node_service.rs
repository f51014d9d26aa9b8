//! Answers the requests that other nodes send to the mailbox `fleet`.

use std::sync::Arc;
use std::time::Duration;

use batched_comm::{Incoming, Mailbox, Message, Request};
use rafted_value::{Members, ReplicaId, Role};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::balancing::weighing::weigh;
use crate::bootstrap::{BootstrapRole, Event};
use crate::cluster::{CLUSTER_GROUP, NodePhase};
use crate::groups::replica_gc;
use crate::hibernation::{follow_to_sleep, lost_leader, not_leading};
use crate::messages::balancing::{AskWeights, BalanceReport};
use crate::messages::{
    AskBootstrapStatus, AskHeld, AskImport, AskMembers, AskPurge, AskReports, AskStopped, AskVerified, BootstrapPlan,
    BootstrapStatusReply, CreateReplica, Created, DiskReport, Follow, GivePromise, GroupMembers, Held, IsSilent,
    KnownStart, LastStart, LeaderCheck, LeaderCheckReply, Leading, Lost, Membership, Namesake, NodeStart, PromiseTaken,
    Released, Silence, Sleep, Slept, Stray,
};
use crate::node_context::Node;
use crate::node_membership::{state_sync, waiting};
use crate::recovery::survey::{led_members, own_reports, stopped_replicas};
use crate::replicas::{Hosted, ReplicaMetadata};
use crate::routing::cluster_view::View;
use crate::{purge, verification};

/// The maximum number of messages that wait in the mailbox.
pub(crate) const MAILBOX_CAPACITY: usize = 4_096;
/// The maximum number of messages that are handled concurrently. Further messages wait in the mailbox.
const MAX_IN_FLIGHT: usize = 1_024;
/// How long a request waits for this node's copy of the cluster's state to catch up with the sender's copy.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);

/// How long `exclude` waits for a group to commit its current membership again. This is slightly shorter than the
/// timeout of the `Membership` request that is being answered.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers other nodes until the mailbox closes.
pub(crate) async fn serve(node: Arc<Node>, mut mailbox: Mailbox) {
    let mut answering = JoinSet::new();
    loop {
        tokio::select! {
            incoming = mailbox.recv(), if answering.len() < MAX_IN_FLIGHT => match incoming {
                // Clients have a mailbox of their own, `clients`. Messages in the mailbox `fleet` are trusted, so only
                // nodes may send them.
                Some(incoming) if incoming.from.is_client() => {
                    tracing::warn!(from = %incoming.from, "refused a client's message, which only nodes may send");
                }
                // Handle `Leading` messages in order: if two of them report the same term for a group, the later
                // message must win.
                Some(incoming) if incoming.type_number == Leading::TYPE => take_hint(&node, &incoming),
                Some(incoming) => drop(answering.spawn(answer(node.clone(), incoming))),
                None => return,
            },
            Some(_) = answering.join_next(), if !answering.is_empty() => {}
        }
    }
}

async fn answer(node: Arc<Node>, incoming: Incoming) {
    let from = incoming.from.clone();
    let result = match incoming.type_number {
        AskBootstrapStatus::TYPE => on_sync(incoming, |request| report_bootstrap_status(&node, from.as_str(), request)),
        BootstrapPlan::TYPE => on_sync(incoming, |_: BootstrapPlan| waiting::own_plan(&node)),
        GivePromise::TYPE => on(incoming, |given| take_promise(&node, from.as_str(), given)).await,
        LastStart::TYPE => on_sync(incoming, |request| last_start(&node, from.as_str(), request)),
        Follow::TYPE => on(incoming, |follow: Follow| state_sync::serve(&node, follow.since)).await,
        CreateReplica::TYPE => on(incoming, |request| create_replica(&node, request)).await,
        Membership::TYPE => on(incoming, |request| members_of(&node, request)).await,
        Sleep::TYPE => on_sync(incoming, |sleep: Sleep| Slept { asleep: follow_to_sleep(&node, &sleep.requests) }),
        LeaderCheck::TYPE => on_sync(incoming, |check: LeaderCheck| LeaderCheckReply {
            not_leading: not_leading(&node.replicas, &check.sleepers),
        }),
        IsSilent::TYPE => {
            on_sync(incoming, |request: IsSilent| Silence { is_silent: node.peers.is_silent(&request.node) })
        }
        DiskReport::TYPE => on_sync(incoming, |report| node.disk_faults.record(from.as_str(), report)),
        AskPurge::TYPE => on_sync(incoming, |request: AskPurge| purge::progress(&node, request.id)),
        AskVerified::TYPE => on_sync(incoming, |request| verification::answer(&node, request)),
        AskWeights::TYPE => on(incoming, |_: AskWeights| weigh(&node)).await,
        BalanceReport::TYPE => {
            incoming.decode().map_err(|error| error.to_string()).map(|it| node.local.lock().balancing.set_report(it))
        }
        AskHeld::TYPE => on_sync(incoming, |request: AskHeld| held(&node, request.replicas)),
        AskImport::TYPE => serve_import(&node, incoming).await,
        AskReports::TYPE => on(incoming, |request: AskReports| own_reports(&node, request.groups)).await,
        AskMembers::TYPE => on_sync(incoming, |request: AskMembers| led_members(&node, &request.after)),
        AskStopped::TYPE => on_sync(incoming, |request: AskStopped| stopped_replicas(&node, &request.after)),
        Released::TYPE => match incoming.decode::<Released>() {
            Ok(released) => {
                replica_gc::released(&node, released).await;
                Ok(())
            }
            Err(error) => Err(error.to_string()),
        },
        Lost::TYPE => incoming.decode::<Lost>().map_err(|error| error.to_string()).map(|lost| wake(&node, &lost)),
        number => Err(format!("message type {number} is unknown")),
    };
    if let Err(reason) = result {
        not_understood(from.as_str(), &reason);
    }
}

/// Records which groups the sender leads or no longer leads.
fn take_hint(node: &Node, incoming: &Incoming) {
    let from = incoming.from.as_str();
    let leading = match incoming.decode::<Leading>() {
        Ok(leading) => leading,
        Err(error) => return not_understood(from, &error.to_string()),
    };
    for led in leading.groups {
        if !led.leads {
            lost_leader(node, from, &led.group, led.incarnation, led.term);
        }
        node.leaders.learn(from, led);
    }
}

fn not_understood(from: &str, reason: &str) {
    tracing::warn!(from, reason, "could not read a node's message; it may run a different version");
}

/// Answers a request immediately.
fn on_sync<R: Request>(incoming: Incoming, answer: impl FnOnce(R) -> R::Reply) -> Result<(), String> {
    let request = incoming.decode::<R>().map_err(|error| error.to_string())?;
    // Ignore a failed reply: if the sender has disconnected, it retries the request.
    drop(incoming.reply(&answer(request)));
    Ok(())
}

async fn on<R: Request, F: Future<Output = R::Reply>>(
    incoming: Incoming,
    answer: impl FnOnce(R) -> F,
) -> Result<(), String> {
    let request = incoming.decode::<R>().map_err(|error| error.to_string())?;
    drop(incoming.reply(&answer(request).await));
    Ok(())
}

/// Waits for room before it replies, because the blocks of several imports can fill the connection's queue.
async fn serve_import(node: &Node, incoming: Incoming) -> Result<(), String> {
    let answer = node.imports.answer(incoming.decode::<AskImport>().map_err(|error| error.to_string())?);
    drop(incoming.reply_waiting(&answer).await);
    Ok(())
}

fn report_bootstrap_status(node: &Node, from: &str, request: AskBootstrapStatus) -> BootstrapStatusReply {
    node.meet(from, &request.address);
    let view = node.view.get();
    let mut nodes = node.joining.contacts.get();
    nodes.extend(view.nodes().map(|(name, record)| (name.clone(), record.address.clone())));
    nodes.insert(node.name.to_string(), node.profile.address.to_string());
    let namesake = view.node(from).map(|record| Namesake { node_id: record.node_id, address: record.address.clone() });
    BootstrapStatusReply { status: node.state_file.get().bootstrap.status(), nodes, namesake }
}

async fn take_promise(node: &Node, from: &str, given: GivePromise) -> PromiseTaken {
    let promise = given.promise;
    let is_honest =
        promise.node == from && !node.is_here(from) && matches!(node.joining.role, BootstrapRole::Initiator { .. });
    if !is_honest {
        return PromiseTaken { taken: false };
    }
    let node_id = promise.node_id;
    let event = Event::PromiseArrived { cluster: given.cluster, promise };
    match node.bootstrap(event).await {
        Ok(state) => PromiseTaken { taken: state.has_promise_of(from, node_id) },
        Err(failure) => {
            node.fail(failure);
            PromiseTaken { taken: false }
        }
    }
}

fn last_start(node: &Node, from: &str, request: LastStart) -> KnownStart {
    node.meet(from, &request.address);
    let known = node.state_file.get().known.get(from).map(|known| known.start);
    KnownStart { known: known.filter(|start| *start != NodeStart::default()) }
}

/// Handles the message that another node has lost its replica of a group. If the group's leader is on this node, wakes
/// the leader. A hibernating (idle) leader sends no heartbeats, so it would not notice that the replica is gone.
fn wake(node: &Node, lost: &Lost) {
    let hosted = node.replicas.all_of_group(&lost.group).into_iter();
    let led = hosted.filter(|hosted| hosted.incarnation() == lost.incarnation);
    for hosted in led.filter(|hosted| hosted.replica.status().role == Role::Leader) {
        if hosted.replica.is_asleep() {
            node.waking.push(hosted.id(), Instant::now(), false);
        }
        // Make the reconciler check the group now.
        node.replicas.dirty.mark(hosted.id());
    }
}

fn held(node: &Node, mut replicas: Vec<u64>) -> Held {
    let is_usable = |id| node.replicas.stored_as(id).is_some() && !node.replicas.is_given_up(id);
    replicas.retain(|&id| ReplicaId::new(id).is_some_and(is_usable));
    Held { node_id: node.start.node_id, replicas }
}

async fn create_replica(node: &Node, request: CreateReplica) -> Created {
    try_create(node, request).await.unwrap_or_else(Created::Refused)
}

async fn try_create(node: &Node, request: CreateReplica) -> Result<Created, String> {
    let known = async {
        node.running().await;
        node.view.reach(request.known_at).await;
    };
    if tokio::time::timeout(VIEW_TIMEOUT, known).await.is_err() {
        return Err("this node is not registered, or its copy of the cluster's state is behind".into());
    }
    let view = node.view.get();
    if view.node(node.name.as_str()).is_some_and(|record| record.phase == NodePhase::Draining) {
        return Err("this node is being drained".into());
    }
    if request.group != CLUSTER_GROUP
        && view.group(&request.group).is_none_or(|group| group.incarnation != request.incarnation)
    {
        return Err("there is no such incarnation of the group".into());
    }
    let detail = ReplicaMetadata { type_name: request.type_name, after: request.after };
    let minted = node.replicas.get_or_create(&request.group, request.incarnation, &detail).await;
    let id = minted.map_err(|error| error.to_string())?;
    node.replicas.start(id).await.map_err(|error| error.to_string())?;
    Ok(Created::Replica { node_id: node.start.node_id, replica: id.get() })
}

/// Makes sure that a stray replica cannot become a member later. A replica is *stray* if it was created but never added
/// to its group. Only the first membership change after a replica's creation can add that replica. So this function
/// uses up that change: it makes the group commit its current membership again, without the stray replica.
///
/// Returns the resulting members. They include the stray replica if another change has added it first.
async fn exclude(view: &View, hosted: &Hosted, members: Members, stray: &Stray) -> Members {
    let is_named = members.replicas.keys().any(|id| id.get() == stray.replica);
    let is_open = members.position.is_none_or(|position| position.index <= stray.after.index);
    if is_named || !is_open || members.is_joint() {
        return members;
    }
    let decided_at = view.get().changed_at;
    let confirmed = hosted.replica.change_voters(members.voter_ids(), members.position, decided_at);
    match tokio::time::timeout(CONFIRM_TIMEOUT, confirmed).await {
        Ok(Ok(())) => {
            tracing::info!(
                group = hosted.group(),
                replica = stray.replica,
                "committed the membership again, to exclude a replica that was created but never added"
            )
        }
        Ok(Err(error)) => tracing::debug!(group = hosted.group(), %error, "could not commit the membership again"),
        Err(_) => {}
    }
    let after = hosted.replica.status().members;
    if after.committed { after } else { members }
}

async fn members_of(node: &Node, request: Membership) -> GroupMembers {
    let led = node.replicas.all_of_group(&request.group).into_iter().find_map(|hosted| {
        let status = hosted.replica.status();
        let leads = status.role == Role::Leader && hosted.incarnation() == request.incarnation;
        (leads && status.members.committed).then_some((hosted, status.members))
    });
    let Some((hosted, mut members)) = led else { return GroupMembers::NotHere };
    if let Some(stray) = &request.stray {
        members = exclude(&node.view, &hosted, members, stray).await;
    }
    let Some(position) = members.position.map(Into::into) else { return GroupMembers::NotHere };
    GroupMembers::Committed { position, replicas: members.replicas.keys().map(|id| id.get()).collect() }
}
