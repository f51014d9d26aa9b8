//! Fast elections when a node fails. The groups that the node led elect new leaders immediately, without waiting for
//! their election timeouts. A hibernating group (an idle group that sends no heartbeats) must be woken before it can
//! hold an election. Each surviving node detects the failure once, on behalf of all its groups, which may be thousands.
//! The groups need not detect it themselves, so they can use long election timeouts and few heartbeats.
//!
//! ```text
//! a node stops answering
//!     --> ask the other nodes whether they still reach it
//!     --> for each group, check that a majority of its voters cannot reach the node either
//!     --> one member asks for votes, and the others grant them even if the old leader sent a heartbeat a moment ago
//!     --> if that member is not elected, the next one asks
//! ```
//!
//! A node that loses contact with another node first asks the remaining nodes whether they have lost contact, too.
//! Without this step, the loss of a single connection would make a node replace leaders that all other nodes still
//! reach. This step is Raft's pre-vote (Ongaro's dissertation, 9.6), run once per failed node instead of once per
//! group. If the fast elections fail, the groups' own election timeouts start new elections later.
//!
//! Members vote even if the old leader has just sent a heartbeat. That would be unsafe if leaders answered reads on the
//! basis of a lease, but they do not.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::{self, FuturesUnordered};
use rafted_value::{Members, ReplicaId};

use crate::failover::election_order::election_rank;
use crate::messages::IsSilent;
use crate::node_context::Node;
use crate::replicas::Hosted;

/// After another node has failed, this node checks this many times for leaderless groups. One check is not enough,
/// because other members may notice the failure a moment later, and hibernating groups may wake later.
const CHECKS: usize = CHECKS_PER_TURN * 3;
/// The members of a group take turns to ask for votes, and each turn lasts this many checks. One candidate is not
/// enough, because a candidate loses the election if its log is behind.
const CHECKS_PER_TURN: usize = 6;
/// How many times a member asks for votes in its turn. One request may not be enough, because a previous candidate may
/// have raised the voters' term. The voters then refuse the member's first request as outdated.
const TRIES: usize = 2;
const PAUSE: Duration = Duration::from_millis(50);
/// The timeout for a request to another node, and for an election.
const TIMEOUT: Duration = Duration::from_millis(100);
/// The maximum number of elections that this node runs at the same time.
const MAX_CONCURRENT_ELECTIONS: usize = 25;

/// Elects new leaders whenever another node stops answering. Runs until this node stops.
pub(crate) async fn fail_over_silent_nodes(node: Arc<Node>) {
    let mut changes = node.peers.subscribe();
    let mut silent: Arc<HashSet<String>> = changes.get_and_update();
    let mut failovers = FuturesUnordered::new();
    loop {
        tokio::select! {
            Ok(()) = changes.changed() => {
                let now = changes.get_and_update();
                failovers.extend(now.difference(&silent).cloned().map(|failed| fail_over(&node, failed)));
                silent = now;
            }
            Some(()) = failovers.next() => {}
            else => return,
        }
    }
}

async fn fail_over(node: &Node, failed: String) {
    // An *orphan* is a local replica whose group had its leader on the failed node, and has not elected a new leader
    // yet. The map has a counter for each orphan. A check increments the counter if a majority of the group's voters
    // cannot reach the failed node.
    let mut orphans: HashMap<ReplicaId, usize> = HashMap::new();
    for _ in 0..CHECKS {
        if !node.peers.is_silent(&failed) {
            return;
        }
        let all = node.replicas.all().into_iter();
        let leaderless: Vec<_> = all.filter(|hosted| is_orphan(hosted, &failed, &orphans)).collect();
        let confirming = nodes_that_cannot_reach(node, &failed, &leaderless).await;
        let mut electing = Vec::new();
        let mut checks = HashMap::new();
        for hosted in leaderless {
            let mut check = orphans.get(&hosted.id()).copied().unwrap_or(0);
            if hold_majority(&hosted.replica.status().members, &confirming) {
                if election_rank(node, &hosted, Some(&failed)).is_some_and(|rank| is_election_due(check, rank)) {
                    electing.push(hosted.clone());
                }
                check += 1;
            }
            checks.insert(hosted.id(), check);
        }
        orphans = checks;
        if !electing.is_empty() {
            tracing::info!(
                node = %node.name, gone = failed, groups = electing.len(),
                "starting elections for groups led by a failed node"
            );
        }
        run_elections(electing).await;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Elects new leaders for the groups that the node `restarted` led before its restart. A restarted node no longer leads
/// any group, even if no other node noticed that it was down.
pub(crate) async fn fail_over_restarted_node(node: &Node, restarted: String) {
    let is_led_by_it = |hosted: &Hosted| is_orphan(hosted, &restarted, &HashMap::new());
    let mut electing = node.replicas.all();
    electing.retain(|hosted| is_led_by_it(hosted) && election_rank(node, hosted, Some(&restarted)) == Some(0));
    if !electing.is_empty() {
        tracing::info!(
            node = %node.name, restarted, groups = electing.len(),
            "starting elections for groups led by a restarted node"
        );
    }
    run_elections(electing).await;
}

pub(crate) async fn run_elections(electing: impl IntoIterator<Item = Hosted>) {
    let elect = |hosted: Hosted| async move { hosted.await_election(TIMEOUT, hosted.replica.succeed()).await };
    stream::iter(electing).for_each_concurrent(MAX_CONCURRENT_ELECTIONS, elect).await;
}

/// Whether a member asks for votes at check number `check`. `rank` is the member's position in the election order.
fn is_election_due(check: usize, rank: usize) -> bool {
    let first = rank * CHECKS_PER_TURN;
    // The first member needs only one attempt, because no earlier candidate can have raised the voters' term.
    let tries = if rank == 0 { 1 } else { TRIES };
    (first..first + tries).contains(&check)
}

/// Whether the group is awake, was led by the node `failed`, and has had no leader since. After a failed election, the
/// replica no longer knows its former leader. Such a replica is an orphan if it was one in the previous check, that is,
/// if it is in `orphans`.
fn is_orphan(hosted: &Hosted, failed: &str, orphans: &HashMap<ReplicaId, usize>) -> bool {
    let is_led_by_it = match hosted.replica.leader_node() {
        Some(leader) => leader == failed,
        None => orphans.contains_key(&hosted.id()),
    };
    is_led_by_it && !hosted.replica.is_asleep()
}

/// Asks the nodes that hold members of `groups` whether they can reach the node `failed`. Returns the nodes that
/// cannot, including this node.
pub(crate) async fn nodes_that_cannot_reach(node: &Node, failed: &str, groups: &[Hosted]) -> BTreeSet<String> {
    let members = groups.iter().flat_map(|hosted| hosted.replica.status().members.replicas.into_values());
    let names: BTreeSet<_> = members.map(|member| member.name).filter(|name| *name != failed).collect();
    let request = IsSilent { node: failed.to_owned() };
    let others = names.iter().filter(|name| !node.is_here(name) && !node.peers.is_silent(name));
    let asking = others.map(|name| {
        let answer = node.call(name, &request, TIMEOUT);
        async move { answer.await.is_ok_and(|silence| silence.is_silent).then(|| name.clone()) }
    });
    join_all(asking).await.into_iter().flatten().chain([node.name.to_string()]).collect()
}

/// Whether `nodes` hold a majority of the group's voters. During a membership change, there are two sets of voters, and
/// both need a majority.
pub(crate) fn hold_majority(members: &Members, nodes: &BTreeSet<String>) -> bool {
    let is_on_nodes = |id: &ReplicaId| members.replicas.get(id).is_some_and(|member| nodes.contains(&member.name));
    let is_majority =
        |voters: &BTreeSet<ReplicaId>| voters.iter().filter(|id| is_on_nodes(id)).count() * 2 > voters.len();
    !members.voters.is_empty() && members.voters.iter().all(is_majority)
}

#[cfg(test)]
mod tests {
    use rafted_value::Member;

    use super::*;

    #[test]
    fn at_most_one_member_asks_for_votes_at_each_check() {
        for check in 0..CHECKS {
            assert!((0..5).filter(|rank| is_election_due(check, *rank)).count() <= 1, "check {check}");
        }
        let checks = |rank| (0..CHECKS).filter(|check| is_election_due(*check, rank)).collect::<Vec<_>>();
        assert_eq!([checks(0), checks(1), checks(2)], [vec![0], vec![6, 7], vec![12, 13]]);
    }

    #[test]
    fn a_failover_needs_a_majority_of_each_set_of_voters() {
        let id = |n: u64| ReplicaId::new(n).unwrap();
        let member = |n: u64| {
            let name = format!("n{n}");
            (id(n), Member { name, node: n, zone: String::new(), decided_at: 0, addresses: Vec::new() })
        };
        let members = |voters: &[&[u64]]| Members {
            replicas: (1..=5).map(member).collect(),
            voters: voters.iter().map(|voters| voters.iter().map(|n| id(*n)).collect()).collect(),
            position: None,
            committed: true,
        };
        type Row = (&'static str, &'static [&'static [u64]], &'static [u64], bool);
        let table: [Row; 7] = [
            ("two of three", &[&[1, 2, 3]], &[2, 3], true),
            ("one of three", &[&[1, 2, 3]], &[2], false),
            ("non-voters do not count", &[&[1, 2, 3]], &[3, 4, 5], false),
            ("half of the voters", &[&[1, 2, 3, 4]], &[3, 4], false),
            ("a majority of one set only", &[&[1, 2, 3], &[1, 4, 5]], &[2, 3, 4], false),
            ("a majority of both sets", &[&[1, 2, 3], &[1, 3, 4]], &[3, 4, 2], true),
            ("there are no voters", &[], &[1, 2, 3], false),
        ];
        for (name, voters, confirming, expected) in table {
            let confirming = confirming.iter().map(|n| format!("n{n}")).collect();
            assert_eq!(hold_majority(&members(voters), &confirming), expected, "{name}");
        }
    }
}
