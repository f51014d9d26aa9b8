//! The reconciler for the groups that this node leads. It sends the list of these groups to all nodes. It also compares
//! each group's members with its *assigned* nodes, the nodes that should hold its replicas. It moves replicas to those
//! nodes, a few groups at a time. A group is *due* once the time for its next check has come.
//!
//! ```text
//! a replica's status changes --.                    .--> leader changed: emit an event, notify all nodes
//! the cluster's state changes -+--> groups are due -+--> take the steps from membership_plan.rs --> due again
//! a node fails or returns -----'                    '--> nothing to do: due again after `reconcile_interval`
//! ```

mod schedule;
mod led_groups;
mod transfer_backoff;
mod step;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use batched_comm::PeerEvent;
use rafted_value::ReplicaId;
use rafted_value::hosting::UntypedReplica;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::Instant;

use self::led_groups::ReportedGroups;
use self::schedule::Schedule;
use self::step::StepOutcome;
use self::transfer_backoff::{FIRST_PAUSE, TransferBackoff};
use crate::node_context::Node;

/// The maximum number of groups that change their members concurrently. More would slow down the groups that are
/// serving requests.
const MAX_CONCURRENT_GROUPS: usize = 3;
/// The number of extra slots for urgent groups, in addition to `MAX_CONCURRENT_GROUPS`. With these slots, urgent groups
/// do not queue behind thousands of other groups. A group is *urgent* while it is being created or recovered (see
/// `step::is_urgent`). The cluster group, which stores which nodes and groups exist, is always urgent.
const MAX_CONCURRENT_URGENT: usize = 8;
/// The pause before the next check of a group that is waiting, for example for a learner to catch up.
const SOON: Duration = Duration::from_millis(150);
/// How often the replicas in `ReconcilerState::isolated` are checked.
const ISOLATED_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often this node broadcasts the list of groups that it leads. The list is repeated because a message may be lost,
/// and the other nodes never ask for it.
const RESEND_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum time between two transfers of a group's leadership to its *preferred* node, the node that should lead
/// the group. Two nodes may disagree about which node is preferred. Without this pause, they would rapidly pass the
/// leadership back and forth.
const BETWEEN_TRANSFERS: Duration = Duration::from_secs(3);

struct ReconcilerState {
    node: Arc<Node>,
    reported: ReportedGroups,
    schedule: Schedule,
    transfer_backoff: TransferBackoff,
    steps: JoinSet<StepOutcome>,
    /// For each running task in `steps`, the replica whose group that task changes.
    stepping: HashMap<task::Id, ReplicaId>,
    /// The replicas that act as leaders, but get no answer from a majority of their voters. They are polled, because no
    /// event reports when the answers resume.
    isolated: BTreeSet<ReplicaId>,
    next_isolated_poll: Instant,
}

/// Reconciles the groups that this node leads. Runs for the lifetime of the node.
pub(crate) async fn reconcile(node: Arc<Node>) {
    let mut view = node.view.subscribe();
    let mut before = view.get_and_update();
    let mut silent = node.peers.subscribe();
    let mut peers = node.endpoint.events();
    let mut reconciler = ReconcilerState::new(node.clone());
    // This task may be restarting after a panic. In that case, `cluster_role.leads` may wrongly say that this node
    // still leads the cluster group. So clear it, and check all replicas again.
    node.cluster_role.leads.send_replace(None);
    for hosted in node.replicas.all() {
        node.replicas.dirty.mark(hosted.id());
    }
    let mut resend_at = Instant::now() + RESEND_INTERVAL;
    loop {
        let next = reconciler.next_due().min(resend_at);
        tokio::select! {
            replicas = node.replicas.dirty.take() => reconciler.observe(replicas),
            Ok(()) = view.changed() => {
                let after = view.get_and_update();
                // If the nodes are unchanged, check only the groups whose assigned nodes have changed. A new
                // group is checked when it gets a leader.
                if after.has_same_nodes(&before) {
                    after.reassigned_since(&before).for_each(|group| reconciler.make_due(group));
                } else {
                    reconciler.schedule.all_due(Instant::now());
                }
                before = after;
            }
            Ok(()) = silent.changed() => {
                silent.mark_seen();
                reconciler.schedule.all_due(Instant::now());
            }
            event = peers.recv() => match event {
                Ok(PeerEvent::Up { peer, .. }) if !peer.is_client() => {
                    reconciler.reported.send_to(&node, peer.as_str());
                    reconciler.reset_transfer_backoff(peer.as_str());
                }
                Ok(_) => {}
                Err(RecvError::Lagged(_)) => reconciler.reported.send_to_all(&node),
                Err(RecvError::Closed) => return,
            },
            Some(ended) = reconciler.steps.join_next_with_id() => reconciler.end(ended),
            () = tokio::time::sleep_until(next) => {}
        }
        if Instant::now() >= resend_at {
            reconciler.reported.send_to_all(&node);
            resend_at = Instant::now() + RESEND_INTERVAL.mul_f64(rand::random_range(0.75..1.25));
        }
        reconciler.observe_isolated();
        reconciler.begin_steps();
    }
}

impl ReconcilerState {
    fn new(node: Arc<Node>) -> Self {
        Self {
            node,
            reported: ReportedGroups::default(),
            schedule: Schedule::default(),
            transfer_backoff: TransferBackoff::default(),
            steps: JoinSet::new(),
            stepping: HashMap::new(),
            isolated: BTreeSet::new(),
            next_isolated_poll: Instant::now(),
        }
    }

    fn next_due(&self) -> Instant {
        let mut idle = Instant::now() + self.node.config.reconcile_interval();
        if !self.isolated.is_empty() {
            idle = idle.min(self.next_isolated_poll);
        }
        let next = self.room().and_then(|only_urgent| self.schedule.next_at(only_urgent));
        next.map_or(idle, |at| at.min(idle))
    }

    /// Returns which groups can start a step now: `Some(false)` for any group, `Some(true)` for urgent groups only, and
    /// `None` for no group.
    fn room(&self) -> Option<bool> {
        let running = self.steps.len();
        (running < MAX_CONCURRENT_GROUPS + MAX_CONCURRENT_URGENT).then_some(running >= MAX_CONCURRENT_GROUPS)
    }

    /// Checks replicas whose status may have changed.
    fn observe(&mut self, replicas: BTreeSet<ReplicaId>) {
        let now = Instant::now();
        let led = self.reported.observe(&self.node, &replicas);
        for id in replicas {
            // Poll a leader that has lost contact with its majority, or has not had contact yet. Polling is needed
            // because no event reports when the majority starts to answer.
            // The answers may also have resumed just after `observe`, so that the leader still has to be reported.
            let is_unreported = |replica: &UntypedReplica| replica.leads() && !self.reported.leads(id);
            let needs_polling = |replica: &UntypedReplica| replica.is_unanswered() || is_unreported(replica);
            if self.node.replicas.get(id).is_some_and(|hosted| needs_polling(&hosted.replica)) {
                self.isolated.insert(id);
            } else {
                self.isolated.remove(&id);
            }
            if !self.reported.leads(id) {
                self.schedule.remove(id);
            }
        }
        for id in led {
            let preferred = self.preferred_leader(id);
            // If the group is not in the schedule yet, this node has just become its leader. Call
            // `transfer_backoff.pause` only then, because every call may increase the backoff.
            let pause = if self.schedule.contains(id) {
                Duration::ZERO
            } else {
                self.transfer_backoff.pause(id, preferred.as_deref(), now)
            };
            self.schedule.add(id, now, now + pause);
            self.schedule.set_urgent(id, step::is_urgent(&self.node, id));
        }
    }

    /// Returns the node that should lead the group.
    fn preferred_leader(&self, id: ReplicaId) -> Option<String> {
        let (hosted, view) = (self.node.replicas.get(id)?, self.node.view.get());
        let replicas = view.group(hosted.group())?.replicas;
        self.node.places(&view, hosted.group(), replicas).first().map(|place| (*place).to_owned())
    }

    /// Resets the backoff for leadership transfers to `node`, which has reconnected. Earlier transfers may have failed
    /// because the program on `node` was too old to lead the group. The node may have been upgraded while it was
    /// disconnected, so a transfer may succeed now.
    fn reset_transfer_backoff(&mut self, node: &str) {
        let now = Instant::now();
        for id in self.transfer_backoff.forget(node) {
            if self.reported.leads(id) {
                self.schedule.may_transfer(id, Some(now + FIRST_PAUSE));
                self.schedule.add(id, now, now + FIRST_PAUSE);
            }
        }
    }

    /// Makes a group due because its assigned nodes have changed.
    fn make_due(&mut self, group: &str) {
        let now = Instant::now();
        for hosted in self.node.replicas.all_of_group(group) {
            if self.reported.leads(hosted.id()) {
                self.schedule.add(hosted.id(), now, now);
            }
        }
    }

    /// Checks the leaders that do not reach a majority of their voters, at most once per `ISOLATED_POLL_INTERVAL`.
    fn observe_isolated(&mut self) {
        let now = Instant::now();
        if self.isolated.is_empty() || now < self.next_isolated_poll {
            return;
        }
        self.next_isolated_poll = now + ISOLATED_POLL_INTERVAL;
        self.observe(self.isolated.clone());
    }

    fn begin_steps(&mut self) {
        let now = Instant::now();
        while let Some(only_urgent) = self.room()
            && let Some((id, may_transfer)) = self.schedule.begin(now, only_urgent)
        {
            let node = self.node.clone();
            let step = self.steps.spawn(async move { step::take_all(&node, id, may_transfer).await });
            self.stepping.insert(step.id(), id);
        }
    }

    /// Handles the end of a step. A step that panicked counts as failed, and is retried.
    fn end(&mut self, ended: Result<(task::Id, StepOutcome), JoinError>) {
        let (task, outcome) = ended.unwrap_or_else(|error| (error.id(), StepOutcome::Failed));
        let Some(replica) = self.stepping.remove(&task) else { return };
        let now = Instant::now();
        self.schedule.set_urgent(replica, step::is_urgent(&self.node, replica));
        let again = match outcome {
            StepOutcome::Idle => self.next_check(replica, now),
            StepOutcome::Stepped => Some(now),
            StepOutcome::Transferred => {
                if let Some(place) = self.preferred_leader(replica) {
                    self.transfer_backoff.transferred(replica, place, now);
                }
                self.schedule.may_transfer(replica, Some(now + BETWEEN_TRANSFERS))
            }
            StepOutcome::GaveWay => self.schedule.may_transfer(replica, Some(now + BETWEEN_TRANSFERS)),
            StepOutcome::MayNotTransfer => self.schedule.may_transfer(replica, None),
            StepOutcome::Waiting => Some(now + SOON),
            StepOutcome::Failed => return self.schedule.failed(replica, now, rand::random_range(0.5..1.5)),
        };
        self.schedule.end(replica, again);
    }

    /// Returns the time of the next check for a group that needs no change. Returns `None` if the group is hibernating
    /// (sends no messages until it is needed). The time has jitter, so that the node does not check all groups at the
    /// same time.
    fn next_check(&self, replica: ReplicaId, now: Instant) -> Option<Instant> {
        let sleeps = self.node.replicas.get(replica).is_some_and(|hosted| hosted.replica.is_asleep());
        (!sleeps).then(|| now + self.node.config.reconcile_interval().mul_f64(rand::random_range(0.75..1.25)))
    }
}
