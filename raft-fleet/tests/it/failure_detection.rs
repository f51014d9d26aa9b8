//! Tests that the cluster soon notices a crashed node and avoids it, and does not mistake a pause for a crash.

use std::time::Duration;

use raft_fleet::batched_comm::test_net::Link;
use raft_fleet::info::NodeState;
use raft_fleet::{Fleet, FleetEvent};
use tokio::time::Instant;

use crate::harness::{Int, World, eventually, increment, leader, shutdown_all, simulated, state_of, value, voter};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Waits until the preferred node leads the cluster group, and returns that node's index. The tests wait for this
/// because detecting a crash takes half a second longer during a leadership transfer.
async fn cluster_leader(fleets: &[Fleet]) -> usize {
    let is_settled = |fleet: &Fleet| {
        let belongs_to = fleet.places("cluster", 3);
        fleet.leads_cluster() && fleet.nodes().len() == fleets.len() && belongs_to[0] == fleet.name().as_str()
    };
    eventually("a leader of the cluster group", || fleets.iter().position(is_settled)).await
}

/// Crashes a node, and returns how long it takes until all other nodes see it as unreachable. The crashed node does not
/// notify them.
async fn known_after(world: &World, fleets: &mut Vec<Fleet>, victim: usize) -> Duration {
    let gone = fleets.remove(victim);
    let (name, died) = (gone.name().to_string(), Instant::now());
    world.net().crash(gone.address());
    let is_known = |fleet: &Fleet| state_of(fleet, &name) == Some(NodeState::Unreachable);
    eventually("all nodes know of the crash", || fleets.iter().all(is_known)).await;
    let took = died.elapsed();
    gone.shutdown().await;
    took
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_crash_is_known_to_all_nodes_in_about_a_second() {
    let mut all = Vec::new();
    for is_leader in [false, false, true, true] {
        let world = simulated(4, 4);
        let mut fleets = world.start_all(0..4).await;
        let leader = cluster_leader(&fleets).await;
        // Every few seconds, each voter asks the leader whether it is still a voter. Sleep for a random time, so that
        // the crash can happen at any point in this cycle.
        tokio::time::sleep(ms(rand::random_range(0..7_000))).await;
        let victim = if is_leader { leader } else { (leader + 1) % 4 };
        all.push((is_leader, known_after(&world, &mut fleets, victim).await));
        shutdown_all(fleets).await;
    }
    for (is_leader, took) in all {
        assert!(took > ms(800) && took < ms(1_200), "{took:?}, led the cluster group: {is_leader}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_hands_no_group_to_a_crashed_node() {
    // Both followers store the whole log, so each of them must be the crashed one once.
    for turn in 1..=2 {
        let world = simulated(3, 3).with_timing(ms(100), ms(3_000), ms(4_000));
        let mut fleets = world.start_all(0..3).await;
        cluster_leader(&fleets).await;
        fleets[0].add_group::<Int>("g", 3).await.unwrap();
        increment(&fleets[0], "g").await;
        for fleet in &fleets {
            voter(fleet, "g").await;
            assert_eq!(value(fleet, "g").await, 1);
        }
        let preferred = fleets[0].places("g", 3).remove(0);
        eventually("the preferred node leads", || leader(&fleets[0], "g").as_ref() == Some(&preferred)).await;
        // Let both followers acknowledge the leader's last entry.
        tokio::time::sleep(ms(1_000)).await;
        let leading = (0..3).find(|node| world.name(*node) == preferred).unwrap();
        fleets.rotate_left(leading);
        known_after(&world, &mut fleets, turn).await;
        fleets[0].shutdown().await;
        // The shutdown is shorter than the election timeout, so only a hand-over can have changed the leader.
        assert_eq!(leader(&fleets[1], "g"), Some(fleets[1].name().to_string()));
        fleets[1].shutdown().await;
    }
}

/// Partitions `node` from all other nodes for the duration `silent`. Returns whether it was reported as unreachable.
async fn becomes_unreachable(world: &World, fleets: &[Fleet], node: usize, silent: Duration) -> bool {
    let mut events = fleets[(node + 1) % fleets.len()].events();
    let others: Vec<_> = (0..fleets.len()).filter(|other| *other != node).map(|other| world.address(other)).collect();
    world.net().partition(&[&[world.address(node)], &others]);
    tokio::time::sleep(silent).await;
    world.net().heal_all();
    let is_back =
        || fleets.iter().all(|fleet| state_of(fleet, &world.name(node)) == Some(NodeState::Active)).then_some(());
    tokio::time::sleep(Duration::from_secs(2)).await;
    eventually("the node is active again", is_back).await;
    let told = std::iter::from_fn(|| events.try_recv().ok());
    told.filter(|event| matches!(event, FleetEvent::NodeUnreachable { .. })).count() > 0
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_short_pause_is_no_crash_and_a_node_that_pauses_often_gets_more_time() {
    let world = simulated(4, 4);
    let fleets = world.start_all(0..4).await;
    let node = (cluster_leader(&fleets).await + 1) % 4;
    for _ in 0..5 {
        assert!(!becomes_unreachable(&world, &fleets, node, ms(700)).await, "a short pause is tolerated");
    }
    assert!(becomes_unreachable(&world, &fleets, node, ms(1_500)).await, "the first long pause is reported");
    for _ in 0..5 {
        assert!(!becomes_unreachable(&world, &fleets, node, ms(1_500)).await, "repeated long pauses are tolerated");
    }
    assert!(becomes_unreachable(&world, &fleets, node, ms(5_000)).await, "a very long pause is still reported");
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn neither_lost_packets_nor_one_broken_line_make_a_node_unreachable_at_once() {
    let world = simulated(4, 4);
    let fleets = world.start_all(0..4).await;
    let leader = cluster_leader(&fleets).await;
    let node = (leader + 1) % 4;
    let mut events = fleets[(node + 1) % 4].events();
    world.net().set_default_link(Link::with_delay(ms(1)..ms(20)).with_loss(0.2));
    tokio::time::sleep(Duration::from_secs(30)).await;
    world.net().set_default_link(Link::with_delay(ms(5)..ms(5)));
    let told: Vec<_> = std::iter::from_fn(|| events.try_recv().ok()).collect();
    assert!(!told.iter().any(|event| matches!(event, FleetEvent::NodeUnreachable { .. })), "{told:?}");
    let leader = cluster_leader(&fleets).await;
    let node = (leader + 1) % 4;
    let cut = Instant::now();
    world.net().cut(world.address(leader), world.address(node));
    let name = world.name(node);
    let is_known = || (state_of(&fleets[leader], &name) == Some(NodeState::Unreachable)).then_some(());
    eventually("the leader marks the node as unreachable", is_known).await;
    assert!(cut.elapsed() > ms(3_000), "{:?}", cut.elapsed());
    shutdown_all(fleets).await;
}
