//! Changes the group's members to a target set of nodes (`wanted`), one membership change at a time, as `raft-fleet`
//! would.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;

use super::checker::Checker;
use super::counts::Event;
use super::node::{Node, SharedEnvironment};
use crate::membership::plan::is_close;
use crate::status::{ReplicaId, Role, Status};

/// The timeout of one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Placement {
    pub(crate) wanted: BTreeSet<String>,
    step: Option<JoinHandle<()>>,
    /// The number of the last step (membership change). Each change carries its number, so that the group can refuse
    /// outdated changes. In production, `raft-fleet` plans the changes in a separate Raft group, and numbers them with
    /// that group's log indexes.
    decided: u64,
}

/// The running leader with the highest term.
pub(crate) fn leader(nodes: &[Node]) -> Option<(usize, Status)> {
    let led = nodes.iter().enumerate().filter_map(|(at, node)| Some((at, node.status()?)));
    led.filter(|(_, status)| status.role == Role::Leader).max_by_key(|(_, status)| status.term)
}

impl Placement {
    /// Whether the committed members are exactly the wanted ones.
    pub(crate) fn is_reached(&self, nodes: &[Node]) -> bool {
        let Some((_, status)) = leader(nodes) else { return false };
        let members = &status.members;
        members.committed
            && !members.is_joint()
            && members.voter_ids() == self.wanted_ids(nodes)
            && members.learner_ids().is_empty()
    }

    fn wanted_ids(&self, nodes: &[Node]) -> BTreeSet<ReplicaId> {
        nodes.iter().filter(|node| self.wanted.contains(&node.name)).filter_map(Node::id).collect()
    }

    /// Begins the next step, unless one is in progress.
    pub(crate) async fn advance(&mut self, nodes: &mut [Node], environment: &SharedEnvironment) {
        if self.step.as_ref().is_some_and(|step| !step.is_finished()) {
            return;
        }
        self.clean_up(nodes, environment).await;
        for node in nodes.iter_mut().filter(|node| self.wanted.contains(&node.name)) {
            // Ignore errors, because the simulation notices failed disks itself.
            let _ = node.create_replica(environment).await;
        }
        let Some((at, status)) = leader(nodes) else { return };
        let (Some(replica), Some(scope)) = (nodes[at].replica(), nodes[at].running.as_ref()) else { return };
        let (replica, scope) = (replica.clone(), scope.scope.clone());
        let expected = status.members.position;
        self.decided += 1;
        let decided = self.decided;
        let wanted = self.wanted_ids(nodes);
        if status.members.is_joint() {
            self.step = Some(
                scope.spawn(step(environment.checker.clone(), async move { replica.finish_joint(expected).await })),
            );
            return;
        }
        let missing = nodes.iter().filter(|node| node.id().is_some_and(|id| wanted.contains(&id)));
        let missing = missing.filter(|node| node.id().is_some_and(|id| !status.members.replicas.contains_key(&id)));
        if let Some((id, member)) = missing.filter_map(|node| Some((node.id()?, node.member(decided)?))).next() {
            self.step = Some(scope.spawn(step(environment.checker.clone(), async move {
                replica.add_learner(id, member, expected).await
            })));
        } else if status.members.voter_ids() != wanted && wanted.len() == self.wanted.len() {
            let are_close = wanted.iter().all(|&id| is_close(&status, id));
            // Transfer the leadership before the leader is removed.
            let stays = wanted.contains(&status.replica);
            self.step = match (are_close, stays) {
                (false, _) => None,
                (true, true) => {
                    let change = async move { replica.change_voters(wanted, expected, decided).await };
                    Some(scope.spawn(step(environment.checker.clone(), change)))
                }
                (true, false) => wanted.first().copied().filter(|&to| status.members.is_voter(to)).map_or_else(
                    || {
                        let mut with_leader = wanted.clone();
                        with_leader.insert(status.replica);
                        let replica = replica.clone();
                        let change = async move { replica.change_voters(with_leader, expected, decided).await };
                        Some(scope.spawn(step(environment.checker.clone(), change)))
                    },
                    |to| {
                        let (replica, checker) = (replica.clone(), environment.checker.clone());
                        environment.checker.expect_leader(to);
                        Some(scope.spawn(hand_over(checker, async move { replica.transfer_leader(to).await })))
                    },
                ),
            };
        } else if let Some(id) = status.members.learner_ids().into_iter().find(|id| !wanted.contains(id)) {
            let change = async move { replica.remove_learner(id, expected, decided).await };
            self.step = Some(scope.spawn(step(environment.checker.clone(), change)));
        }
    }

    /// Deletes the replicas that the group has removed. These are the replicas that are neither in `wanted` nor in the
    /// committed membership.
    async fn clean_up(&mut self, nodes: &mut [Node], environment: &SharedEnvironment) {
        let Some((_, status)) = leader(nodes) else { return };
        if !status.members.committed || status.members.is_joint() {
            return;
        }
        for node in nodes.iter_mut().filter(|node| !self.wanted.contains(&node.name)) {
            let gone = node.id().is_some_and(|id| !status.members.replicas.contains_key(&id));
            if gone {
                environment.checker.log(format!("{} deletes its replica", node.name));
                node.remove_replica(environment).await;
            }
        }
    }
}

/// Runs a membership change. If it fails, the next step tries again.
async fn step<E: std::fmt::Display>(checker: Arc<Checker>, change: impl Future<Output = Result<(), E>>) {
    if is_done(&checker, change).await {
        checker.count(Event::MembersChanged);
    }
}

async fn hand_over<E: std::fmt::Display>(checker: Arc<Checker>, change: impl Future<Output = Result<(), E>>) {
    is_done(&checker, change).await;
}

async fn is_done<E: std::fmt::Display>(checker: &Checker, change: impl Future<Output = Result<(), E>>) -> bool {
    match tokio::time::timeout(STEP_TIMEOUT, change).await {
        Ok(Ok(())) => return true,
        Ok(Err(error)) => checker.log(format!("a membership step failed: {error}")),
        Err(_) => checker.log("a membership step timed out".into()),
    }
    false
}
