//! Tests of groups that lost their majority. `Fleet::leaderless_groups` lists such groups, and an operator recovers
//! them with a recovery plan.

use std::time::Duration;

use raft_fleet::disaster_recovery::{AbsenceReason, LeaderlessGroup, RecoveryOutcome, RecoveryPlan};
use raft_fleet::info::GroupState;
use raft_fleet::rafted_value::{Store, StoreConfig};
use raft_fleet::{Fleet, FleetEvent};

use crate::harness::{
    Int, IntCommand, WAIT, World, crash, eventually, increment, leader, members, places, shutdown_all, simulated,
    value, voter, within,
};

/// Starts five nodes on disk, with a group of three replicas that has counted to ten.
async fn counted(world: &World) -> Vec<Fleet> {
    let fleets = world.start_all(0..5).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    eventually("placed", || members(&fleets[0], "g") == places(&fleets[0], "g", 3)).await;
    for count in 0..10 {
        assert_eq!(increment(&fleets[count as usize % 5], "g").await, count);
    }
    fleets
}

fn index_of(fleets: &[Fleet], name: &str) -> usize {
    fleets.iter().position(|fleet| fleet.name().as_str() == name).unwrap()
}

fn number(name: &str) -> usize {
    name[1..].parse().unwrap()
}

/// Stops two of the three nodes of a group. Returns the names of the surviving node and of the two stopped nodes. The
/// cluster group keeps a majority.
async fn lose(fleets: &mut Vec<Fleet>, group: &str) -> (String, Vec<String>) {
    let mut placed = members(&fleets[0], group);
    let stays = placed.remove(0);
    for name in &placed {
        let gone = fleets.remove(index_of(fleets, name));
        within("shutdown", gone.shutdown()).await;
    }
    (stays, placed)
}

async fn leaderless(fleet: &Fleet, group: &str) -> LeaderlessGroup {
    let find = async || fleet.leaderless_groups().await.into_iter().find(|leaderless| leaderless.name == group);
    WAIT.until(&format!("{group} is listed"), async || find().await.ok_or(format!("{:?}", fleet.groups()))).await
}

/// Waits for a plan that contains these groups.
async fn plan_of(fleet: &Fleet, groups: &[&str]) -> RecoveryPlan {
    let check = async || {
        let plan = fleet.recovery_plan().await.unwrap();
        let has_all = groups.iter().all(|group| plan.groups.iter().any(|planned| planned.group == *group));
        if has_all { Ok(plan) } else { Err(format!("{plan}; {:?}", fleet.groups())) }
    };
    WAIT.until(&format!("a plan for {groups:?}"), check).await
}

async fn outcome(fleet: &Fleet, plan: &RecoveryPlan) -> RecoveryOutcome {
    let outcomes = within("recovery", fleet.recover(plan)).await.unwrap();
    assert_eq!(outcomes.len(), 1, "{outcomes:?}");
    outcomes[0].1.clone()
}

fn replicas_of(fleet: &Fleet, group: &str) -> Vec<(u64, u64)> {
    let stored = fleet.store().replicas().into_iter().filter(|stored| stored.group == group);
    stored.map(|stored| (stored.replica.get(), stored.incarnation)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_group_without_its_majority_waits_for_a_person_and_goes_on_with_all_that_its_survivor_had() {
    let world = simulated(5, 5).on_disk();
    let mut fleets = counted(&world).await;
    let mut events = fleets[0].events();
    let first = fleets[0].name().to_string();
    let old: Vec<u64> = fleets.iter().flat_map(|fleet| replicas_of(fleet, "g")).map(|(replica, _)| replica).collect();
    assert_eq!(old.len(), 3);
    let (stays, gone) = lose(&mut fleets, "g").await;
    let asked = &fleets[0];
    let found = leaderless(asked, "g").await;
    assert!(!found.is_majority_lost, "the other nodes may return: {found:?}");
    let absent = |name: &str| found.members.iter().find(|(member, _)| member == name).unwrap().1;
    assert_eq!(absent(&stays), None);
    assert!(gone.iter().all(|name| absent(name) == Some(AbsenceReason::Unreachable)), "{found:?}");
    let plan = plan_of(asked, &["g"]).await;
    let planned = &plan.groups[0];
    assert_eq!((&planned.chosen, &planned.survivors), (&stays, &vec![stays.clone()]));
    assert!(planned.may_lose_acknowledged, "the two lost replicas may have had more entries");
    assert!(planned.entries >= 11 && planned.fenced.len() == 2, "{plan}");
    // Listing the group and making a plan change nothing, and the group does not recover automatically.
    let refused = asked.group::<Int>("g").command(IntCommand::Increment).timeout(Duration::from_millis(500)).await;
    assert!(refused.is_err());
    assert_eq!(asked.groups()[0].state, GroupState::Leaderless);
    let kept = RecoveryPlan::from_text(&plan.to_text()).unwrap();
    assert_eq!(outcome(asked, &kept).await, RecoveryOutcome::Recovered);
    assert_eq!(outcome(asked, &kept).await, RecoveryOutcome::AlreadyRecovered);
    assert_eq!(value(asked, "g").await, 10, "the group has all data of the survivor");
    assert_eq!(increment(asked, "g").await, 10);
    if first == asked.name().as_str() {
        let told =
            async { while events.recv().await.unwrap() != (FleetEvent::GroupRecovered { group: "g".into() }) {} };
        within("the event GroupRecovered", told).await;
    }
    assert!(asked.recovery_plan().await.unwrap().is_empty());
    // The lost nodes return. Their stale replicas were a majority of the group before the recovery. They must not
    // affect the recovered group, so no node may answer them.
    fleets.extend(world.start_all(gone.iter().map(|name| number(name))).await);
    for count in 11..20 {
        assert_eq!(increment(&fleets[count as usize % 5], "g").await, count);
    }
    let incarnation = fleets[0].groups()[0].incarnation;
    for name in &gone {
        let fleet = &fleets[index_of(&fleets, name)];
        let is_new = || {
            let replicas = replicas_of(fleet, "g");
            (replicas.len() == 1 && !old.contains(&replicas[0].0) && replicas[0].1 == incarnation).then_some(())
        };
        eventually("a new replica has replaced the stale one", is_new).await;
    }
    eventually("g is placed again", || members(&fleets[0], "g") == places(&fleets[0], "g", 3)).await;
    // Wait until all replicas are voters in a committed membership. Until then, an earlier membership may still apply,
    // and its majority may need the survivor.
    for name in places(&fleets[0], "g", 3) {
        voter(&fleets[index_of(&fleets, &name)], "g").await;
    }
    // The two new members are a majority without the survivor.
    let survivor = fleets.remove(index_of(&fleets, &stays));
    within("shutdown", survivor.shutdown()).await;
    assert_eq!(value(&fleets[0], "g").await, 20);
    assert_eq!(increment(&fleets[1], "g").await, 20);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_just_started_plans_also_for_groups_whose_leader_it_never_met() {
    let world = simulated(5, 5).on_disk();
    let mut fleets = counted(&world).await;
    let placed = fleets[0].places("g", 3);
    eventually("the first node leads", || leader(&fleets[0], "g").as_ref() == Some(&placed[0])).await;
    for name in &placed {
        let gone = fleets.remove(index_of(&fleets, name));
        crash(gone).await;
    }
    // Restart one node, so that the cluster group has a majority again.
    let again = world.start(number(&placed[2])).await;
    within("ready", again.ready()).await.unwrap();
    let plan = within("a plan", again.recovery_plan()).await.unwrap();
    let planned: Vec<_> = plan.groups.iter().map(|planned| (planned.group.as_str(), &planned.survivors[..])).collect();
    assert_eq!(planned, [("g", &placed[2..])], "the first plan contains the group");
    assert_eq!(leader(&again, "g"), None);
    fleets.push(again);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_plan_is_refused_when_a_majority_came_back_or_another_plan_was_applied() {
    let world = simulated(5, 5).on_disk();
    let mut fleets = counted(&world).await;
    let (_, gone) = lose(&mut fleets, "g").await;
    let early = plan_of(&fleets[0], &["g"]).await;
    fleets.extend(world.start_all([number(&gone[0])]).await);
    assert_eq!(increment(&fleets[0], "g").await, 10);
    let refused = outcome(&fleets[0], &early).await;
    assert!(matches!(refused, RecoveryOutcome::Outdated { .. }), "{refused}");
    assert_eq!(increment(&fleets[1], "g").await, 11);
    // The group loses its majority again. Its log now has more entries than when the first plan was made.
    let again = fleets.remove(index_of(&fleets, &gone[0]));
    within("shutdown", again.shutdown()).await;
    let late = plan_of(&fleets[0], &["g"]).await;
    let refused = outcome(&fleets[1], &early).await;
    assert!(matches!(refused, RecoveryOutcome::Outdated { .. }), "{refused}");
    assert_eq!(outcome(&fleets[1], &late).await, RecoveryOutcome::Recovered);
    let refused = outcome(&fleets[0], &early).await;
    assert!(matches!(refused, RecoveryOutcome::Outdated { .. }), "{refused}");
    assert_eq!(value(&fleets[2], "g").await, 12);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn two_survivors_of_five_go_on_together() {
    let world = simulated(5, 7).on_disk();
    let fleets = world.start_all(0..7).await;
    fleets[0].add_group::<Int>("g", 5).await.unwrap();
    eventually("placed", || members(&fleets[0], "g") == places(&fleets[0], "g", 5)).await;
    for count in 0..10 {
        assert_eq!(increment(&fleets[0], "g").await, count);
    }
    let placed = members(&fleets[0], "g");
    // The cluster group must keep its majority, so prefer to stop nodes that do not vote in the cluster group.
    let voters = members_of_cluster(&fleets).await;
    let spare: Vec<_> = placed.iter().filter(|name| !voters.contains(*name)).collect();
    let needed: Vec<_> = placed.iter().filter(|name| voters.contains(*name)).collect();
    let gone: Vec<String> = spare.into_iter().chain(needed).take(3).cloned().collect();
    let is_enough = voters.iter().filter(|name| !gone.contains(name)).count() * 2 > voters.len();
    assert!(is_enough, "{voters:?} without {gone:?}");
    let mut fleets = fleets;
    for name in &gone {
        let node = fleets.remove(index_of(&fleets, name));
        within("shutdown", node.shutdown()).await;
    }
    let plan = plan_of(&fleets[0], &["g"]).await;
    assert_eq!(plan.groups[0].survivors.len(), 2, "{plan}");
    assert_eq!(outcome(&fleets[0], &plan).await, RecoveryOutcome::Recovered);
    assert_eq!(increment(&fleets[1], "g").await, 10);
    // Both survivors are members of the new incarnation, and its majority needs both.
    let incarnation = fleets[0].groups()[0].incarnation;
    for name in &plan.groups[0].survivors {
        let fleet = &fleets[index_of(&fleets, name)];
        assert_eq!(replicas_of(fleet, "g").iter().map(|(_, of)| *of).collect::<Vec<_>>(), [incarnation]);
    }
    shutdown_all(fleets).await;
}

/// Returns the nodes that vote in the cluster group.
async fn members_of_cluster(fleets: &[Fleet]) -> Vec<String> {
    let has = |fleet: &&Fleet| !replicas_of(fleet, "cluster").is_empty();
    let voters = || {
        let voters: Vec<_> = fleets.iter().filter(has).map(|fleet| fleet.name().to_string()).collect();
        (voters.len() == 5).then_some(voters)
    };
    eventually("five voters", voters).await
}

#[tokio::test(start_paused = true)]
async fn a_plan_of_another_cluster_is_refused_and_a_whole_fleet_has_nothing_to_plan() {
    let one = simulated(1, 1);
    let other = simulated(1, 1);
    let (a, b) = (one.start_all(0..1).await, other.start_all(0..1).await);
    a[0].add_group::<Int>("g", 1).await.unwrap();
    let plan = a[0].recovery_plan().await.unwrap();
    assert!(plan.is_empty(), "{plan}");
    assert!(a[0].leaderless_groups().await.is_empty());
    assert_eq!(a[0].recover(&plan).await, Ok(Vec::new()));
    assert!(matches!(b[0].recover(&plan).await, Err(raft_fleet::disaster_recovery::RecoverError::OtherCluster { .. })));
    shutdown_all(a).await;
    shutdown_all(b).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_group_that_slept_when_it_lost_its_majority_is_listed_although_nobody_waits_for_it() {
    let world = simulated(5, 5).on_disk().sleepy();
    let mut fleets = counted(&world).await;
    // Find the leader's node, which keeps running, and wait until it reports the group as hibernating.
    let asleep = || {
        let leader = fleets[0].groups()[0].leader.clone()?.to_string();
        let sleeps = fleets[index_of(&fleets, &leader)].groups()[0].state == GroupState::Hibernating;
        sleeps.then_some(leader)
    };
    let leader = eventually("the group sleeps", asleep).await;
    for name in members(&fleets[0], "g").iter().filter(|name| **name != leader) {
        let gone = fleets.remove(index_of(&fleets, name));
        within("shutdown", gone.shutdown()).await;
    }
    let found = leaderless(&fleets[0], "g").await;
    assert_eq!(found.members.iter().filter(|(_, absence)| absence.is_some()).count(), 2, "{found:?}");
    let plan = plan_of(&fleets[1], &["g"]).await;
    assert_eq!(outcome(&fleets[1], &plan).await, RecoveryOutcome::Recovered);
    assert_eq!(increment(&fleets[0], "g").await, 10);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_its_node_does_not_have_any_more_is_replaced_there() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    eventually("three members", || members(&fleets[0], "g").len() == 3).await;
    for count in 0..5 {
        assert_eq!(increment(&fleets[0], "g").await, count);
    }
    let stopped = fleets.remove(2);
    within("shutdown", stopped.shutdown()).await;
    drop(stopped);
    let store = Store::open_simulated(world.directory(2), "n2", StoreConfig::default()).await.unwrap();
    let lost = store.replicas().into_iter().find(|stored| stored.group == "g").unwrap().replica;
    store.remove_replica(lost).await.unwrap();
    store.close().await;
    fleets.extend(world.start_all([2]).await);
    // If the group is hibernating, it notices the lost replica only when a request wakes the group.
    assert_eq!(increment(&fleets[2], "g").await, 5);
    assert_ne!(voter(&fleets[2], "g").await, lost);
    let other = fleets.remove(1);
    within("shutdown", other.shutdown()).await;
    assert_eq!(increment(&fleets[1], "g").await, 6);
    assert_eq!(value(&fleets[0], "g").await, 7);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn one_plan_recovers_all_groups_that_lost_their_majority_with_the_same_nodes() {
    let world = simulated(5, 5).on_disk();
    let mut fleets = counted(&world).await;
    let at = places(&fleets[0], "g", 3);
    let others: Vec<String> =
        (0..).map(|number| format!("h{number}")).filter(|name| places(&fleets[0], name, 3) == at).take(2).collect();
    for name in &others {
        fleets[0].add_group::<Int>(name, 3).await.unwrap();
        eventually("placed", || members(&fleets[0], name) == at).await;
        assert_eq!(increment(&fleets[0], name).await, 0);
    }
    lose(&mut fleets, "g").await;
    let all: Vec<&str> = ["g"].into_iter().chain(others.iter().map(String::as_str)).collect();
    let plan = plan_of(&fleets[0], &all).await;
    let outcomes = within("recovery", fleets[0].recover(&plan)).await.unwrap();
    for name in &all {
        assert!(outcomes.contains(&((*name).to_owned(), RecoveryOutcome::Recovered)), "{outcomes:?}");
        assert_eq!(increment(&fleets[1], name).await, if *name == "g" { 10 } else { 1 });
    }
    shutdown_all(fleets).await;
}
