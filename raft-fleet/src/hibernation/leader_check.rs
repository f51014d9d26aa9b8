//! Periodically checks that the leaders of this node's sleeping replicas still lead. A replica *sleeps* while its group
//! is idle. It gets no heartbeats then, so it would not notice that its leader is gone. All checks for leaders on the
//! same node are batched into one message.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rafted_value::ReplicaId;
use tokio::time::Instant;

use super::{queue_election, sleeping};
use crate::failover::election_order::is_unreachable;
use crate::messages::{LeaderCheck, Sleeper};
use crate::node_context::Node;
use crate::replicas::{Hosted, Replicas};

/// The time between two checks, with a jitter of ±25 %.
const INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of groups in one message.
const GROUPS_PER_MESSAGE: usize = 4_096;

/// Checks the leaders of sleeping members. Runs for the lifetime of the node.
pub(crate) async fn check_leaders(node: Arc<Node>) {
    loop {
        tokio::time::sleep(INTERVAL.mul_f64(rand::random_range(0.75..1.25))).await;
        let mut by_node: BTreeMap<String, Vec<Hosted>> = BTreeMap::new();
        for hosted in sleeping(&node.replicas).filter(|hosted| !hosted.replica.leads()) {
            match hosted.replica.leader_node() {
                // The replica's leader is marked as gone, so the replica should already be awake. Add it to the wake
                // queue again, because the task that should have woken it may have failed.
                _ if hosted.replica.sleeper().misses_leader() => node.waking.push(hosted.id(), Instant::now(), true),
                Some(leader) => by_node.entry(leader).or_default().push(hosted),
                None => queue_election(&node, &hosted, None),
            }
            tokio::task::consume_budget().await;
        }
        for (leader, members) in by_node {
            for members in members.chunks(GROUPS_PER_MESSAGE) {
                ask(&node, &leader, members).await;
            }
        }
    }
}

/// Asks the node `leader` whether it still leads the groups of `members`, and queues elections for the groups that it
/// no longer leads. If the request fails and the node is known to be unreachable, all these groups need an election.
/// Normally, the failure of that node has already woken the members. This check catches the members that fell asleep
/// just after the failure.
async fn ask(node: &Node, leader: &str, members: &[Hosted]) {
    let known = |hosted: &Hosted| {
        let (leader, term) = hosted.replica.leader_and_term()?;
        Some(Sleeper { leader: leader.get(), term })
    };
    let asked: Vec<_> = members.iter().filter_map(|hosted| Some((hosted, known(hosted)?))).collect();
    let request = LeaderCheck { sleepers: asked.iter().map(|(_, sleeper)| *sleeper).collect() };
    let not_leading: Vec<usize> = match node.call(leader, &request, TIMEOUT).await {
        Ok(answer) => answer.not_leading.into_iter().filter_map(|number| usize::try_from(number).ok()).collect(),
        Err(_) if is_unreachable(node, leader) => (0..asked.len()).collect(),
        Err(_) => return,
    };
    for number in not_leading {
        let Some((hosted, sleeper)) = asked.get(number) else { continue };
        // The member may be awake by now, and follow another leader.
        if hosted.replica.is_asleep() && known(hosted) == Some(*sleeper) {
            tracing::info!(
                node = %node.name, group = hosted.group(), leader,
                "leader of a hibernated group has stepped down"
            );
            queue_election(node, hosted, None);
        }
    }
}

/// Answers a `LeaderCheck`. Each of the `sleepers` names a replica on this node, and the term in which that replica is
/// believed to lead. Returns the indexes of the entries for which this is no longer true.
pub(crate) fn not_leading(replicas: &Replicas, sleepers: &[Sleeper]) -> Vec<u32> {
    let leads = |sleeper: &Sleeper| {
        let hosted = ReplicaId::new(sleeper.leader).and_then(|id| replicas.get(id));
        hosted.is_some_and(|hosted| {
            let known = hosted.replica.leader_and_term();
            hosted.replica.leads() && known.is_some_and(|(_, term)| term == sleeper.term)
        })
    };
    (0..).zip(sleepers).filter(|(_, sleeper)| !leads(sleeper)).map(|(number, _)| number).collect()
}
