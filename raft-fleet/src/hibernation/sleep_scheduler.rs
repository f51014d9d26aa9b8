//! Puts idle groups to sleep (hibernation): first the followers, and then the leader. A sleeping replica sends no
//! messages and runs no timers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rafted_value::ReplicaId;
use rafted_value::hosting::IdleState;
use tokio::time::Instant;

use super::queue_election;
use crate::failover::election_order::is_unreachable;
use crate::messages::{Sleep, SleepRequest};
use crate::node_context::Node;
use crate::replicas::Hosted;

/// The time between two searches for idle groups.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a `Sleep` request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of groups in one message.
const GROUPS_PER_MESSAGE: usize = 1_000;

/// Puts idle groups to sleep. Runs for the lifetime of the node.
pub(crate) async fn put_to_sleep(node: Arc<Node>) {
    let Some(sleep_after) = node.config.sleep_after() else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(CHECK_INTERVAL.min(sleep_after / 2)).await;
        let at_rest = find_idle_groups(&node, sleep_after).await;
        if !at_rest.is_empty() {
            ask_members(&node, at_rest).await;
        }
    }
}

/// An idle group that this node leads, and the members that must agree before the group sleeps.
struct IdleGroup {
    hosted: Hosted,
    rest: IdleState,
    asked: Vec<(ReplicaId, String)>,
}

async fn find_idle_groups(node: &Node, sleep_after: Duration) -> Vec<IdleGroup> {
    let mut idle = Vec::new();
    for hosted in node.replicas.awake() {
        if let Some(rest) = hosted.replica.at_rest(sleep_after)
            && let Some(asked) = required_members(&rest, |name| is_unreachable(node, name))
        {
            idle.push(IdleGroup { hosted, rest, asked });
        }
        tokio::task::consume_budget().await;
    }
    idle
}

fn required_members(rest: &IdleState, is_silent: impl Fn(&str) -> bool) -> Option<Vec<(ReplicaId, String)>> {
    members_to_ask(&rest.others, &rest.voters, &rest.lagging, is_silent)
}

/// Returns the members that must agree before the group sleeps: all members on reachable nodes. `voters` includes the
/// leader, and `others` does not.
///
/// Returns `None` if the group must stay awake. That is the case if a reachable member is missing entries, or if the
/// reachable voters are not a majority. Without a majority, the leader must step down, but a sleeping leader would not
/// notice that.
fn members_to_ask(
    others: &[(ReplicaId, String)],
    voters: &BTreeSet<ReplicaId>,
    lagging: &BTreeSet<ReplicaId>,
    is_silent: impl Fn(&str) -> bool,
) -> Option<Vec<(ReplicaId, String)>> {
    let present: Vec<_> = others.iter().filter(|(_, name)| !is_silent(name)).cloned().collect();
    let voting = present.iter().filter(|(id, _)| voters.contains(id)).count() + 1;
    let is_quorate = voting * 2 > voters.len();
    let has_all = !present.iter().any(|(id, _)| lagging.contains(id));
    (is_quorate && has_all).then_some(present)
}

/// Asks the members of the idle groups to sleep. A group's leader falls asleep last, and only if all members that were
/// asked have fallen asleep.
async fn ask_members(node: &Node, idle: Vec<IdleGroup>) {
    let mut by_node: BTreeMap<&str, Vec<(usize, SleepRequest)>> = BTreeMap::new();
    for (number, group) in idle.iter().enumerate() {
        for (member, name) in &group.asked {
            let IdleState { leader, term, last, .. } = &group.rest;
            let request = SleepRequest { to: member.get(), leader: leader.get(), term: *term, last: (*last).into() };
            by_node.entry(name).or_default().push((number, request));
        }
    }
    let asking = by_node
        .iter()
        .flat_map(|(name, requests)| requests.chunks(GROUPS_PER_MESSAGE).map(move |requests| (*name, requests)));
    let asking = asking.map(|(name, requests)| async move {
        let request = Sleep { requests: requests.iter().map(|(_, sleep_request)| sleep_request.clone()).collect() };
        let asleep = match node.call(name, &request, TIMEOUT).await {
            Ok(slept) if slept.asleep.len() == requests.len() => slept.asleep,
            // Treat these replicas as awake. If some have fallen asleep, that does no harm: the next round asks them
            // again.
            Ok(_) | Err(_) => vec![false; requests.len()],
        };
        let stay_awake = requests.iter().zip(asleep).filter(|(_, asleep)| !asleep).map(|((number, _), _)| *number);
        stay_awake.collect::<Vec<_>>()
    });
    let stay_awake: BTreeSet<usize> = join_all(asking).await.into_iter().flatten().collect();
    let agreed = idle.iter().enumerate().filter(|(number, _)| !stay_awake.contains(number)).map(|(_, group)| group);
    let asleep = agreed.filter(|group| fall_asleep(node, group)).count();
    tracing::debug!(node = %node.name, asleep, at_rest = idle.len(), "groups hibernated");
}

/// Puts the leader to sleep. Returns `false` if the group's state or the reachability of its members has changed since
/// the members were asked. Normally, the task `wake_groups` handles nodes that fail or return. But that task may have
/// skipped this group, which was still awake. So this function checks the members' reachability itself.
fn fall_asleep(node: &Node, group: &IdleGroup) -> bool {
    if !group.hosted.replica.fall_asleep(&group.rest) {
        return false;
    }
    if required_members(&group.rest, |name| is_unreachable(node, name)).as_ref() == Some(&group.asked) {
        return true;
    }
    // Wake the leader again through the wake queue instead of directly. A leader that is woken this way immediately
    // contacts the members whose nodes have become reachable again.
    node.waking.push(group.hosted.id(), Instant::now(), false);
    false
}

/// Handles a `Sleep` request: puts this node's replicas to sleep, and returns for each one whether it sleeps now.
pub(crate) fn follow_to_sleep(node: &Node, requests: &[SleepRequest]) -> Vec<bool> {
    let sleeps = node.config.sleep_after().is_some();
    let follow = |sleep_request: &SleepRequest| {
        let (to, leader) = (ReplicaId::new(sleep_request.to)?, ReplicaId::new(sleep_request.leader)?);
        let hosted = node.replicas.get(to).filter(|_| sleeps)?;
        let asleep = hosted.replica.follow_to_sleep(leader, sleep_request.term, sleep_request.last.into());
        // Check that the leader's node still answers. If that node failed just before this replica fell asleep, the
        // task `wake_groups` has missed the replica: it wakes only the replicas that are asleep at the moment of the
        // failure.
        let is_led = hosted.replica.leader_node().is_some_and(|leader| !is_unreachable(node, &leader));
        if asleep && !is_led {
            queue_election(node, &hosted, None);
        }
        Some(asleep && is_led)
    };
    requests.iter().map(|sleep_request| follow(sleep_request).unwrap_or(false)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<ReplicaId> {
        numbers.iter().filter_map(|number| ReplicaId::new(*number)).collect()
    }

    #[test]
    fn reachable_members_are_asked_to_sleep_if_they_are_caught_up_and_form_a_majority() {
        // Replica 1 leads. Each other replica is on the node with its number.
        type Row = (&'static str, u64, &'static [u64], &'static [u64], &'static [u64], Option<&'static [u64]>);
        let table: [Row; 9] = [
            ("all are reachable", 3, &[1, 2, 3], &[], &[], Some(&[2, 3])),
            ("one voter is unreachable", 3, &[1, 2, 3], &[], &[3], Some(&[2])),
            ("an unreachable voter lacks entries", 3, &[1, 2, 3], &[3], &[3], Some(&[2])),
            ("a reachable voter lacks entries", 3, &[1, 2, 3], &[3], &[], None),
            ("no majority is reachable", 3, &[1, 2, 3], &[], &[2, 3], None),
            ("half of the voters is not a majority", 4, &[1, 2, 3, 4], &[], &[3, 4], None),
            ("the leader is the only member", 1, &[1], &[], &[], Some(&[])),
            ("a learner is asked, too", 4, &[1, 2, 3], &[], &[3], Some(&[2, 4])),
            ("a learner does not count towards the majority", 4, &[1, 2, 3], &[], &[2, 3], None),
        ];
        for (name, members, voters, lagging, silent, expected) in table {
            let others: Vec<_> = (2..=members).map(|n| (ReplicaId::new(n).unwrap(), format!("n{n}"))).collect();
            let is_silent = |node: &str| silent.iter().any(|n| node == format!("n{n}"));
            let asked = members_to_ask(&others, &ids(voters), &ids(lagging), is_silent);
            let asked = asked.map(|asked| asked.into_iter().map(|(id, _)| id.get()).collect::<Vec<_>>());
            assert_eq!(asked.as_deref(), expected, "{name}");
        }
    }
}
