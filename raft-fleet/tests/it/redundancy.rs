//! Tests that nodes can be replaced one after another. Before the next node is replaced, the tests wait until the
//! groups have all their replicas again.

use std::time::Duration;

use raft_fleet::disaster_recovery::{GroupReplicas, ReplicaProblem};
use raft_fleet::{Fleet, FleetConfig, NodeError};

use crate::harness::{
    Int, WAIT, eventually, increment, members, places, shutdown_all, simulated, start, start_each, value, within,
};

const GROUPS: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until a condition holds for all groups.
async fn all_groups(fleet: &Fleet, what: &str, is_so: impl Fn(&GroupReplicas) -> bool) {
    let check = async || match fleet.group_replicas(TIMEOUT).await {
        Some(groups) if groups.iter().all(&is_so) => Ok(()),
        groups => Err(format!("{}: {groups:?}", fleet.name())),
    };
    WAIT.until(what, check).await;
}

/// Waits until the node has all its replicas, as a node's readiness check does.
async fn filled(fleet: &Fleet) {
    let name = fleet.name().as_str();
    all_groups(fleet, "the node has all its replicas", |group| group.lack_on(name).is_none()).await;
}

/// Removes a node that has stopped, as soon as the cluster has noticed that the node is down.
async fn remove(fleet: &Fleet, name: &str) {
    let removed = async {
        while let Err(error) = fleet.remove_node(name).await {
            assert!(matches!(error, NodeError::InUse { .. }), "{error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within("removed", removed).await;
}

async fn counted(fleets: &[Fleet]) {
    for group in 0..GROUPS {
        let name = format!("g{group}");
        fleets[0].add_group::<Int>(&name, 3).await.unwrap();
        for count in 0..=group as i64 {
            assert_eq!(increment(&fleets[group % fleets.len()], &name).await, count);
        }
    }
}

async fn all_is_there(fleets: &[Fleet]) {
    for group in 0..GROUPS {
        assert_eq!(value(&fleets[group % fleets.len()], &format!("g{group}")).await, group as i64 + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_minimum_of_replicas_applies_and_can_be_lowered_again() {
    let world = simulated(5, 5).on_disk();
    let config = |node| FleetConfig::builder().min_replicas(if node == 4 { 5 } else { 3 }).build().unwrap();
    let mut fleets = start_each(0..5, &|node| world.builder(node).config(config(node))).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    assert_eq!(increment(&fleets[0], "g").await, 0);
    assert_eq!(increment(&fleets[0], "g").await, 1);
    all_groups(&fleets[0], "two nodes may fail", |group| group.tolerated_failures() == 2).await;
    assert_eq!((fleets[0].groups()[0].replicas, fleets[0].requested_replicas("g")), (5, Some(3)));

    within("shutdown", fleets.remove(4).shutdown()).await;
    all_groups(&fleets[0], "one more node may fail", |group| group.tolerated_failures() == 1).await;
    assert_eq!(fleets[0].min_replicas(), 5, "the setting of a stopped node still counts");
    fleets.push(world.start(4).await);
    all_groups(&fleets[0], "three replicas are left", |group| group.name != "g" || group.replicas.len() == 3).await;
    assert_eq!(increment(&fleets[0], "g").await, 2);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn nodes_without_disks_restart_one_after_another_and_nothing_is_lost() {
    let world = simulated(3, 3);
    let mut fleets = world.start_all(0..3).await;
    counted(&fleets).await;
    for round in 0..4 {
        let gone = fleets.remove(0);
        within("shutdown", gone.shutdown()).await;
        drop(gone);
        let again = world.start(round % 3).await;
        within("ready", again.ready()).await.unwrap();
        filled(&again).await;
        fleets.push(again);
    }
    all_is_there(&fleets).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn disks_are_replaced_one_after_another_and_nothing_is_lost() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = world.start_all(0..3).await;
    counted(&fleets).await;
    for node in 0..3 {
        let gone = fleets.remove(0);
        within("shutdown", gone.shutdown()).await;
        drop(gone);
        std::fs::remove_dir_all(world.directory(node)).unwrap();
        remove(&fleets[0], &world.name(node)).await;
        let again = start(&|| world.builder(node)).await;
        within("ready", again.ready()).await.unwrap();
        filled(&again).await;
        fleets.push(again);
    }
    all_is_there(&fleets).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_first_member_that_was_removed_has_no_vote_in_the_cluster_group_any_more() {
    let world = simulated(3, 3);
    let mut fleets = world.start_all(0..3).await;
    within("shutdown", fleets.remove(2).shutdown()).await;
    remove(&fleets[0], "n2").await;
    let is_gone = |group: &GroupReplicas| {
        group.name == "cluster"
            && group.replicas.len() == 2
            && group.replicas.iter().all(|replica| replica.node != "n2")
    };
    all_groups(&fleets[0], "only the remaining nodes vote", is_gone).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_away_is_needed_only_by_groups_that_lost_their_majority() {
    let world = simulated(5, 5).on_disk();
    let mut fleets = world.start_all(0..5).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    eventually("placed", || members(&fleets[0], "g") == places(&fleets[0], "g", 3)).await;
    all_groups(&fleets[0], "no replica is missing", |group| group.lacking().next().is_none()).await;
    let placed = members(&fleets[0], "g");
    let mut leave = async |name: &String| {
        let at = fleets.iter().position(|fleet| fleet.name().as_str() == name).unwrap();
        within("shutdown", fleets.remove(at).shutdown()).await;
    };
    leave(&placed[1]).await;
    leave(&placed[2]).await;
    let needing = |name: String| {
        let fleet = fleets[0].clone();
        async move { fleet.groups_that_need(&name, 3 * TIMEOUT).await }
    };
    assert_eq!(needing(placed[1].clone()).await, Some(vec!["g".to_owned()]));
    assert_eq!(needing(placed[0].clone()).await, Some(vec!["g".to_owned()]), "the survivor is needed, too");
    let refusal = fleets[0].remove_node(&placed[1]).await.unwrap_err();
    assert_eq!(refusal, NodeError::Needed { name: placed[1].clone(), groups: vec!["g".to_owned()] });
    let other = fleets.iter().map(|fleet| fleet.name().to_string()).find(|name| !placed.contains(name)).unwrap();
    assert_eq!(needing(other).await, Some(Vec::new()));
    let number: usize = placed[2][1..].parse().unwrap();
    let back = start(&|| world.builder(number)).await;
    within("ready", back.ready()).await.unwrap();
    filled(&back).await;
    assert_eq!(needing(placed[1].clone()).await, Some(Vec::new()), "two of three replicas are left");
    fleets.push(back);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_program_lacks_the_type_of_its_replica_is_no_node_that_a_group_can_count_on() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    increment(&fleets[0], "g").await;
    all_groups(&fleets[0], "no replica is missing", |group| group.lacking().next().is_none()).await;
    within("shutdown", fleets.remove(2).shutdown()).await;
    let without_type = || {
        let builder = world.place(Fleet::builder("n2")).listen(world.address(2)).identity(world.identity("n2"));
        builder.seeds(vec![world.address(0)]).data_dir(world.directory(2))
    };
    fleets.push(start(&without_type).await);
    within("ready", fleets[2].ready()).await.unwrap();
    let [stopped] = &fleets[2].stopped_replicas()[..] else { panic!("expected one stopped replica") };
    assert!(stopped.group == "g" && stopped.reason.contains("does not know the type int"), "{}", stopped.reason);
    let groups = fleets[0].group_replicas(TIMEOUT).await.unwrap();
    let group = groups.iter().find(|group| group.name == "g").unwrap();
    assert_eq!(group.lacking().collect::<Vec<_>>(), [("n2", ReplicaProblem::Stopped)]);
    shutdown_all(fleets).await;
}
