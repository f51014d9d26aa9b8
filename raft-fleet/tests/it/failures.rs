//! Tests nodes that stop and then restart, with or without their data.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_fleet::Fleet;
use raft_fleet::info::{NodeInfo, NodeState};

use crate::harness::{
    Int, crash, eventually, increment, leader, members, places, real, shutdown_all, simulated, start, value, voter,
    within,
};

fn node_info(fleet: &Fleet, node: &str) -> Option<NodeInfo> {
    fleet.nodes().into_iter().find(|info| info.name == node)
}

fn state_of(fleet: &Fleet, node: &str) -> Option<NodeState> {
    node_info(fleet, node).map(|info| info.state)
}

#[tokio::test(start_paused = true)]
async fn all_nodes_restart_and_every_group_is_back_with_its_data() {
    let world = simulated(3, 3).on_disk();
    let fleets = world.start_all(0..3).await;
    for group in 0..3 {
        let name = format!("g{group}");
        fleets[0].add_group::<Int>(&name, 3).await.unwrap();
        for count in 0..=group {
            assert_eq!(increment(&fleets[1], &name).await, count);
        }
    }
    fleets[0].add_group::<Int>("removed", 3).await.unwrap();
    fleets[0].remove_group("removed").await.unwrap();
    shutdown_all(fleets).await;
    let fleets = world.start_all(0..3).await;
    for group in 0..3 {
        assert_eq!(value(&fleets[2], &format!("g{group}")).await, group + 1);
    }
    assert_eq!(fleets[0].groups().len(), 3, "removed groups stay removed");
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn two_of_three_nodes_restart_without_the_third() {
    let world = simulated(3, 3).on_disk();
    let fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    assert_eq!(increment(&fleets[0], "g").await, 0);
    shutdown_all(fleets).await;
    let fleets = world.start_all(1..3).await;
    assert_eq!(increment(&fleets[0], "g").await, 1);
    shutdown_all(fleets).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_crashes_is_masked_and_nothing_moves_when_it_returns_in_time() {
    let world = real(4, 4).zones(2).on_disk();
    let mut fleets = world.start_all(0..4).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    let preferred = fleets[0].places("g", 3)[0].clone();
    eventually("a leader", || leader(&fleets[0], "g") == Some(preferred.clone())).await;
    let before = eventually("members", || Some(members(&fleets[0], "g")).filter(|m| m.len() == 3)).await;
    let mut replicas = BTreeMap::new();
    for fleet in fleets.iter().filter(|fleet| before.contains(&fleet.name().to_string())) {
        replicas.insert(fleet.name().to_string(), voter(fleet, "g").await);
    }
    let node: usize = preferred[1..].parse().unwrap();
    let registered = node_info(&fleets[(node + 1) % 4], &preferred).unwrap();
    assert_eq!((registered.state, registered.zone), (NodeState::Active, format!("z{}", node % 2)));
    assert_eq!(increment(&fleets[0], "g").await, 0);
    crash(fleets.remove(node)).await;
    for count in 1..6 {
        assert_eq!(increment(&fleets[count as usize % 3], "g").await, count);
    }
    let unreachable = || node_info(&fleets[1], &preferred).filter(|info| info.state == NodeState::Unreachable);
    let unreachable = eventually("unreachable", unreachable).await;
    assert!(unreachable.since > registered.since, "`since` is the time of the crash, not of the registration");
    fleets.extend(world.start_all([node]).await);
    let active = || node_info(&fleets[1], &preferred).filter(|info| info.state == NodeState::Active);
    let active = eventually("active", active).await;
    assert_eq!((active.since, active.boot), (registered.since, registered.boot + 1), "only `boot` has changed");
    eventually("the node leads again", || leader(&fleets[0], "g") == Some(preferred.clone())).await;
    assert_eq!(members(&fleets[0], "g"), before);
    for fleet in &fleets {
        assert_eq!(value(fleet, "g").await, 6, "each command ran once");
        if let Some(replica) = replicas.get(fleet.name().as_str()) {
            assert_eq!(voter(fleet, "g").await, *replica, "the node still has the same replica");
        }
    }
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stays_away_is_replaced_after_the_purge_window() {
    let world = simulated(4, 4).with_config(|config| config.with_purge_after(Duration::from_secs(1)));
    let mut fleets = world.start_all(0..4).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    assert_eq!(increment(&fleets[0], "g").await, 0);
    let placed = eventually("placed", || Some(members(&fleets[0], "g")).filter(|m| m.len() == 3)).await;
    let victim = fleets.iter().position(|fleet| placed.contains(&fleet.name().to_string())).unwrap();
    let gone = fleets.remove(victim);
    let name = gone.name().to_string();
    within("shutdown", gone.shutdown()).await;
    eventually("dead", || state_of(&fleets[0], &name) == Some(NodeState::Dead)).await;
    let replaced = || {
        let members = members(&fleets[1], "g");
        (!members.contains(&name) && members == places(&fleets[1], "g", 3)).then_some(())
    };
    eventually("replaced", replaced).await;
    assert_eq!(increment(&fleets[2], "g").await, 1);
    within("removed", fleets[0].remove_node(&name)).await.unwrap();
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_node_that_returns_after_the_purge_is_active_again_with_new_replicas() {
    let world = simulated(4, 4).on_disk().with_config(|config| config.with_purge_after(Duration::from_secs(1)));
    let mut fleets = world.start_all(0..4).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    assert_eq!(increment(&fleets[0], "g").await, 0);
    let placed = eventually("placed", || Some(members(&fleets[0], "g")).filter(|m| m.len() == 3)).await;
    let victim = fleets.iter().position(|fleet| placed.contains(&fleet.name().to_string())).unwrap();
    let gone = fleets.remove(victim);
    let name = gone.name().to_string();
    let replica_of = |fleet: &raft_fleet::Fleet| {
        let stored: Vec<_> = fleet.store().replicas().into_iter().filter(|stored| stored.group == "g").collect();
        (stored.len() == 1).then(|| stored[0].replica)
    };
    let before = replica_of(&gone).unwrap();
    within("shutdown", gone.shutdown()).await;
    drop(gone);
    let is_replaced =
        || (members(&fleets[1], "g").len() == 3 && !members(&fleets[1], "g").contains(&name)).then_some(());
    eventually("replaced", is_replaced).await;
    let returned = world.start_all([victim]).await.remove(0);
    eventually("the node has a replica again", || members(&returned, "g") == placed).await;
    let is_new = || replica_of(&returned).filter(|replica| *replica != before);
    eventually("the node has one replica, which is new", is_new).await;
    assert_eq!(value(&returned, "g").await, 1);
    fleets.push(returned);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_in_memory_that_restarts_takes_its_name_back() {
    let world = simulated(3, 3);
    let mut fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    assert_eq!(increment(&fleets[0], "g").await, 0);
    let gone = fleets.remove(2);
    within("shutdown", gone.shutdown()).await;
    drop(gone);
    fleets.extend(world.start_all([2]).await);
    let is_member = || fleets[2].store().replicas().iter().any(|stored| stored.group == "g").then_some(());
    eventually("a new replica", is_member).await;
    assert_eq!(value(&fleets[2], "g").await, 1);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_node_whose_disk_was_wiped_returns_under_its_name_as_a_new_member() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Int>("g", 3).await.unwrap();
    for count in 0..10 {
        assert_eq!(increment(&fleets[0], "g").await, count);
    }
    let old = voter(&fleets[0], "g").await;
    let wiped = fleets.remove(0);
    let before = wiped.node_id();
    within("shutdown", wiped.shutdown()).await;
    drop(wiped);
    std::fs::remove_dir_all(world.directory(0)).unwrap();
    let returned = start(&|| world.builder(0).replace(true)).await;
    within("ready", returned.ready()).await.unwrap();
    assert_ne!(returned.node_id(), before);
    assert_eq!(value(&returned, "g").await, 10);
    assert_ne!(voter(&returned, "g").await, old);
    // Check that the new replica is a full voter: after another node crashes, the group still has a majority and all
    // data.
    crash(fleets.remove(0)).await;
    assert_eq!(increment(&fleets[0], "g").await, 10);
    assert_eq!(value(&returned, "g").await, 11);
    shutdown_all(vec![returned]).await;
    shutdown_all(fleets).await;
}
