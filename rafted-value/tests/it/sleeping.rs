//! Tests of sleeping (hibernating) groups: that they send no messages, and which events wake them.

use std::time::Duration;

use rafted_value::encoded::encode_command;
use rafted_value::hosting::UntypedReplica;
use rafted_value::{Member, ReplicaId, Role};

use crate::cluster::{Cluster, Command, Journal, TIMEOUT, eventually};

const THREE: [&str; 3] = ["n1", "n2", "n3"];
/// A wait that spans several election timeouts. An awake leader that got no answers for this long would count as
/// isolated.
const LONG: Duration = Duration::from_millis(1_500);
const IDLE: Duration = Duration::from_millis(50);

fn replica<'a>(cluster: &'a Cluster, name: &str) -> &'a UntypedReplica {
    &cluster.nodes[name].replica
}

fn sent(cluster: &Cluster) -> u64 {
    THREE
        .iter()
        .flat_map(|from| THREE.iter().map(move |to| (from, to)))
        .map(|(from, to)| cluster.hub.sent(from, to))
        .sum()
}

fn terms(cluster: &Cluster) -> Vec<u64> {
    cluster.nodes.values().map(|node| node.replica.status().term).collect()
}

/// Puts all members to sleep, except the nodes in `without`. Returns the name of the leader.
pub async fn put_to_sleep(cluster: &Cluster, without: &[&str]) -> String {
    let leader = cluster.wait_leader().await;
    let is_asleep = || {
        let Some(rest) = replica(cluster, &leader).at_rest(IDLE) else { return false };
        let missing: Vec<_> = rest.others.iter().filter(|(id, _)| rest.lagging.contains(id)).collect();
        if missing.iter().any(|(_, name)| !without.contains(&name.as_str())) {
            return false;
        }
        let others = rest.others.iter().filter(|(_, name)| !without.contains(&name.as_str()));
        let agreed = others.map(|(_, name)| replica(cluster, name).follow_to_sleep(rest.leader, rest.term, rest.last));
        agreed.filter(|agrees| !agrees).count() == 0 && replica(cluster, &leader).fall_asleep(&rest)
    };
    eventually("the group sleeps", is_asleep).await;
    leader
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_group_sends_nothing_and_keeps_its_leader() {
    let cluster = Cluster::memory(&THREE).await;
    cluster.add("n1", 1).await.unwrap();
    let leader = put_to_sleep(&cluster, &[]).await;
    // Let any heartbeat that is still in flight finish, and the comparison that follows a command.
    tokio::time::sleep(2 * LONG).await;
    let (before, term) = (sent(&cluster), terms(&cluster));
    // Wait long enough to see that nothing happens.
    tokio::time::sleep(LONG).await;
    assert_eq!(sent(&cluster), before);
    assert_eq!(terms(&cluster), term);
    let status = replica(&cluster, &leader).status();
    assert_eq!((status.role, status.is_asleep, status.unresponsive.len()), (Role::Leader, true, 0));
    assert!(replica(&cluster, &leader).sleeper().wake());
    let status = replica(&cluster, &leader).status();
    assert_eq!((status.role, status.is_asleep, status.unresponsive.len()), (Role::Leader, false, 0));
    tokio::time::sleep(LONG).await;
    assert_eq!(terms(&cluster), term, "waking the leader must not cause an election");
    assert_eq!(replica(&cluster, &leader).status().role, Role::Leader);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_query_leaves_a_group_asleep_and_a_command_wakes_it_without_an_election() {
    let cluster = Cluster::memory(&THREE).await;
    cluster.add("n1", 1).await.unwrap();
    let leader = put_to_sleep(&cluster, &[]).await;
    tokio::time::sleep(LONG).await;
    let term = terms(&cluster);
    for name in THREE {
        assert_eq!(cluster.all(name).await.unwrap(), [1]);
    }
    assert!(THREE.iter().all(|name| replica(&cluster, name).is_asleep()), "a query must not wake any member");
    let other = THREE.into_iter().find(|name| *name != leader).unwrap();
    // The leader must accept the command, even though its followers last answered long ago. Otherwise the caller would
    // have to retry after the next heartbeat.
    let bytes = encode_command::<Journal>(&Command::Add(2), None, 0).unwrap();
    replica(&cluster, &leader).propose(bytes, TIMEOUT).await.unwrap();
    assert_eq!(cluster.add(other, 3).await.unwrap(), 3);
    eventually("all are awake", || THREE.iter().all(|name| !replica(&cluster, name).is_asleep())).await;
    tokio::time::sleep(LONG).await;
    assert_eq!(terms(&cluster), term);
    put_to_sleep(&cluster, &[]).await;
    assert_eq!(cluster.all("n2").await.unwrap(), [1, 2, 3]);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_groups_members_are_changed_at_the_first_attempt() {
    let cluster = Cluster::memory(&THREE).await;
    let leader = put_to_sleep(&cluster, &[]).await;
    tokio::time::sleep(LONG).await;
    let leader = replica(&cluster, &leader);
    let members = leader.status().members;
    let member = members.replicas.values().next().unwrap().clone();
    let learner = Member { name: "n4".into(), node: 4, decided_at: 1, ..member };
    // The first attempt must succeed. A refused change is retried only after a pause, and by then the group may be
    // asleep again. That has happened with thousands of groups.
    leader.add_learner(ReplicaId::new(4).unwrap(), learner, members.position).await.unwrap();
    assert!(!leader.is_asleep());
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_group_that_was_only_changed_is_at_rest_sooner_than_one_that_was_used() {
    const LONG_UNUSED: Duration = Duration::from_secs(4);
    let cluster = Cluster::memory(&THREE).await;
    let leader = cluster.wait_leader().await;
    let leader = replica(&cluster, &leader);
    eventually("the group is unused", || leader.at_rest(LONG_UNUSED).is_some()).await;
    let members = leader.status().members;
    let member = members.replicas.values().next().unwrap().clone();
    let learner = Member { name: "n4".into(), node: 4, decided_at: 1, ..member };
    leader.add_learner(ReplicaId::new(4).unwrap(), learner, members.position).await.unwrap();
    assert!(leader.at_rest(LONG_UNUSED).is_none(), "the group must not be idle right after activity");
    eventually("the group is idle again", || leader.at_rest(LONG_UNUSED).is_some()).await;
    assert!(leader.sleeper().idle_for() < LONG_UNUSED, "{:?}", leader.sleeper().idle_for());
    cluster.add("n1", 1).await.unwrap();
    eventually("the last command has settled", || leader.sleeper().idle_for() > LONG).await;
    assert!(leader.at_rest(LONG_UNUSED).is_none(), "the group must not be idle so soon after a command");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn activity_after_the_idle_check_keeps_a_leader_awake() {
    let cluster = Cluster::memory(&THREE).await;
    let leader = cluster.wait_leader().await;
    let leader = replica(&cluster, &leader);
    eventually("the group is idle", || leader.at_rest(IDLE).is_some()).await;
    assert!(leader.at_rest(Duration::from_secs(600)).is_none(), "the group cannot have been idle for 600 s");
    let rest = leader.at_rest(IDLE).unwrap();
    cluster.add("n1", 1).await.unwrap();
    assert!(!leader.fall_asleep(&rest) && !leader.is_asleep());
    assert!(leader.at_rest(IDLE).is_none(), "the group must not be idle right after activity");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_wakes_alone_wakes_its_leader_without_deposing_it() {
    let cluster = Cluster::memory(&THREE).await;
    cluster.add("n1", 1).await.unwrap();
    let leader = put_to_sleep(&cluster, &[]).await;
    tokio::time::sleep(LONG).await;
    let term = terms(&cluster);
    let other = THREE.into_iter().find(|name| *name != leader).unwrap();
    assert!(replica(&cluster, other).sleeper().wake());
    replica(&cluster, other).elect().await;
    eventually("the leader wakes", || !replica(&cluster, &leader).is_asleep()).await;
    tokio::time::sleep(LONG).await;
    assert_eq!(terms(&cluster), term);
    put_to_sleep(&cluster, &[]).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn members_whose_leader_is_gone_elect_another_once_they_are_woken() {
    let mut cluster = Cluster::memory(&THREE).await;
    cluster.add("n1", 1).await.unwrap();
    let leader = put_to_sleep(&cluster, &[]).await;
    cluster.stop(&leader).await;
    let left: Vec<_> = cluster.names();
    let before = terms(&cluster);
    tokio::time::sleep(LONG).await;
    assert_eq!(terms(&cluster), before, "the followers must stay asleep");
    replica(&cluster, &left[0]).elect().await;
    tokio::time::sleep(LONG).await;
    assert_eq!(terms(&cluster), before, "the second follower must refuse its vote while it trusts the leader");
    replica(&cluster, &left[1]).sleeper().set_leader_gone(true);
    eventually("the second follower wakes", || !replica(&cluster, &left[1]).is_asleep()).await;
    assert_eq!(cluster.add(&left[1], 2).await.unwrap(), 2);
    assert!(terms(&cluster).iter().all(|term| *term > before[0]));
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_would_give_its_vote_sleeps_on_until_it_gives_it() {
    let mut cluster = Cluster::memory(&["n1", "n2", "n3", "n4", "n5"]).await;
    cluster.add("n1", 1).await.unwrap();
    let leader = put_to_sleep(&cluster, &[]).await;
    cluster.stop(&leader).await;
    let left = cluster.names();
    for name in &left {
        replica(&cluster, name).sleeper().set_leader_gone(true);
    }
    let [asks, answers, others @ ..] = &left[..] else { panic!("{left:?}") };
    for other in others {
        cluster.hub.cut(asks, other);
    }
    replica(&cluster, asks).elect().await;
    eventually("the member gets a vote request", || cluster.hub.sent(asks, answers) > 0).await;
    tokio::time::sleep(LONG).await;
    // The member `answers` has had no leader for longer than any election timeout. It must stay asleep, because it
    // would otherwise become a competing candidate.
    assert!(replica(&cluster, answers).is_asleep());
    // With only three members left, the candidate needs the vote of `answers`.
    cluster.stop(&others[0]).await;
    cluster.hub.heal();
    eventually("the candidate is elected", || replica(&cluster, asks).leads()).await;
    assert!(!replica(&cluster, answers).is_asleep());
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_group_sleeps_without_a_member_that_is_gone_and_gives_it_all_when_it_is_back() {
    let cluster = Cluster::memory(&THREE).await;
    let leader = cluster.wait_leader().await;
    let gone = THREE.into_iter().find(|name| *name != leader).unwrap();
    cluster.hub.isolate(gone, &THREE);
    let here = THREE.into_iter().find(|name| *name != gone).unwrap();
    cluster.add(here, 1).await.unwrap();
    let leader = put_to_sleep(&cluster, &[gone]).await;
    let id = replica(&cluster, gone).spec().replica;
    let mut before = sent(&cluster);
    // Wait until the requests in flight have ended. After that, the leader no longer contacts the unreachable member.
    let is_quiet = || {
        let now = sent(&cluster);
        std::mem::replace(&mut before, now) == now
    };
    eventually("no request is sent", is_quiet).await;
    assert!(replica(&cluster, &leader).is_asleep());
    cluster.hub.heal();
    replica(&cluster, &leader).sleeper().wake();
    replica(&cluster, &leader).retry_members(vec![id]).await;
    eventually("the member catches up", || cluster.local(gone) == [1]).await;
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_may_sleep_from_its_start_on() {
    let mut cluster = Cluster::durable(&THREE, Default::default()).await;
    cluster.add("n1", 1).await.unwrap();
    for name in THREE {
        cluster.stop(name).await;
    }
    for name in THREE {
        cluster.start(name).await;
        replica(&cluster, name).sleeper().doze();
    }
    tokio::time::sleep(LONG).await;
    assert!(cluster.leader().is_none() && THREE.iter().all(|name| replica(&cluster, name).is_asleep()));
    replica(&cluster, "n1").sleeper().wake();
    assert_eq!(cluster.add("n3", 2).await.unwrap(), 2);
    cluster.shutdown().await;
}
