//! Tests that idle groups sleep (hibernate), and wake when a request needs them.

use std::time::Duration;

use futures_util::future::join_all;
use raft_fleet::info::GroupState;
use raft_fleet::{Fleet, GroupError};
use tokio::time::Instant;

use crate::harness::{
    Int, eventually, increment, info, leader, members, places, shutdown_all, simulated, value, within,
};

const GROUPS: usize = 12;
/// How long a test waits to be sure that nothing happens: several election timeouts.
const LONG: Duration = Duration::from_secs(2);
/// Sleeping members periodically check that their leader is still the leader. This time is shorter than the interval
/// between those checks.
const BEFORE_LEADER_CHECK: Duration = Duration::from_secs(7);
/// Each node announces its groups again within this time.
const UNTIL_LEADERS_ARE_RESENT: Duration = Duration::from_secs(38);

fn name(group: usize) -> String {
    format!("g{group}")
}

async fn add_groups(fleets: &[Fleet]) {
    for group in 0..GROUPS {
        fleets[0].add_group::<Int>(&name(group), 3).await.unwrap();
    }
}

/// Waits until all groups sleep on all nodes.
async fn all_sleep(fleets: &[Fleet]) {
    let asleep = |fleet: &Fleet| (0..GROUPS).all(|group| state(fleet, group) == Some(GroupState::Hibernating));
    eventually("all groups sleep everywhere", || fleets.iter().all(asleep)).await;
}

fn state(fleet: &Fleet, group: usize) -> Option<GroupState> {
    info(fleet, &name(group)).filter(|info| info.leader.is_some()).map(|info| info.state)
}

/// Returns the leader and term of each group, as seen by this node.
fn leaders(fleet: &Fleet) -> Vec<(Option<String>, u64)> {
    (0..GROUPS)
        .map(|group| (leader(fleet, &name(group)), info(fleet, &name(group)).map_or(0, |info| info.term)))
        .collect()
}

/// Checks that the terms of sleeping groups do not rise.
async fn nothing_happens(fleets: &[Fleet]) {
    all_sleep(fleets).await;
    let before: Vec<_> = fleets.iter().map(leaders).collect();
    tokio::time::sleep(LONG).await;
    assert_eq!(fleets.iter().map(leaders).collect::<Vec<_>>(), before);
    all_sleep(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn idle_groups_sleep_queries_leave_them_asleep_and_commands_wake_them_without_an_election() {
    let world = simulated(3, 3).sleepy();
    let fleets = world.start_all(0..3).await;
    add_groups(&fleets).await;
    nothing_happens(&fleets).await;
    let before = leaders(&fleets[0]);
    for group in 0..GROUPS {
        assert_eq!(value(&fleets[group % 3], &name(group)).await, 0);
    }
    assert!((0..GROUPS).all(|group| state(&fleets[0], group) == Some(GroupState::Hibernating)));
    for group in 0..GROUPS {
        assert_eq!(increment(&fleets[group % 3], &name(group)).await, 0);
        assert_eq!(value(&fleets[(group + 1) % 3], &name(group)).await, 1);
    }
    nothing_happens(&fleets).await;
    assert_eq!(leaders(&fleets[0]), before, "there was no election");
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_node_knows_again_that_it_leads_after_one_of_its_requests_has_failed() {
    let world = simulated(3, 3).sleepy();
    let fleets = world.start_all(0..3).await;
    add_groups(&fleets).await;
    all_sleep(&fleets).await;
    let group = name(0);
    let leads = |node: &usize| leader(&fleets[*node], &group) == Some(world.name(*node));
    let node = (0..3).find(leads).unwrap();
    // The partition is too short for the other nodes to notice it.
    let others: Vec<_> = (0..3).filter(|other| *other != node).map(|other| world.address(other)).collect();
    world.net().partition(&[&[world.address(node)], &others]);
    fleets[node].group::<Int>(&group).query(()).timeout(Duration::from_millis(50)).await.unwrap_err();
    world.net().heal_all();
    assert!(!leads(&node), "the failed request should have removed the leader from the node's cache");
    tokio::time::sleep(UNTIL_LEADERS_ARE_RESENT).await;
    assert!(leads(&node));
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn groups_that_slept_when_their_leaders_node_died_go_on_and_sleep_without_it() {
    let world = simulated(3, 3).on_disk().sleepy();
    let mut fleets = world.start_all(0..3).await;
    add_groups(&fleets).await;
    all_sleep(&fleets).await;
    let gone = fleets.remove(2);
    let dead = gone.name().to_string();
    // Close the node's connections, so that it cannot notify the other nodes.
    within("closing the node's connections", gone.endpoint().shutdown()).await;
    let started = Instant::now();
    for group in 0..GROUPS {
        assert_eq!(increment(&fleets[group % 2], &name(group)).await, 0);
    }
    let took = started.elapsed();
    assert!(took < LONG * 5, "groups with pending requests must elect a leader first: {took:?}");
    let has_leader = |fleet: &Fleet, group| leader(fleet, &name(group)).is_some_and(|leader| leader != dead);
    let all_led = || fleets.iter().all(|fleet| (0..GROUPS).all(|group| has_leader(fleet, group))).then_some(());
    eventually("every group has a leader on a running node", all_led).await;
    nothing_happens(&fleets).await;
    within("shutdown", gone.shutdown()).await;
    drop(gone);
    // Restart the node. It has missed the increments above, and must catch up although the groups are asleep.
    fleets.extend(world.start_all([2]).await);
    all_sleep(&fleets).await;
    let other = fleets.remove(0);
    within("shutdown", other.shutdown()).await;
    for group in 0..GROUPS {
        assert_eq!(value(&fleets[1], &name(group)).await, 1, "the restarted node has the commands that it missed");
        assert_eq!(increment(&fleets[0], &name(group)).await, 1);
    }
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn groups_that_nobody_asks_for_have_a_leader_again_soon_after_a_node_died() {
    let world = simulated(3, 3).sleepy();
    let mut fleets = world.start_all(0..3).await;
    add_groups(&fleets).await;
    all_sleep(&fleets).await;
    let gone = fleets.remove(0);
    let dead = gone.name().to_string();
    assert!((0..GROUPS).any(|group| leader(&fleets[0], &name(group)).as_ref() == Some(&dead)), "n0 led some groups");
    within("closing the node's connections", gone.endpoint().shutdown()).await;
    // Eventually, each group is led by the first of its assigned nodes that is still running.
    let is_led = |group| {
        let place = fleets[0].places(&name(group), 3).into_iter().find(|place| *place != dead);
        place.is_some() && leader(&fleets[0], &name(group)) == place
    };
    eventually("all groups have the expected leader", || (0..GROUPS).all(is_led)).await;
    nothing_happens(&fleets).await;
    within("shutdown", gone.shutdown()).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_node_that_restarts_at_once_leads_nothing_that_it_led_before() {
    let world = simulated(3, 3).on_disk().sleepy();
    let mut fleets = world.start_all(0..3).await;
    add_groups(&fleets).await;
    for group in 0..GROUPS {
        assert_eq!(increment(&fleets[0], &name(group)).await, 0);
    }
    all_sleep(&fleets).await;
    let before = leaders(&fleets[1]);
    let crashed = fleets.remove(0);
    // Simulate a crash: the node neither notifies the other nodes nor hands over its leaderships.
    within("closing the node's connections", crashed.endpoint().shutdown()).await;
    within("shutdown", crashed.shutdown()).await;
    let crashed_name = crashed.name().to_string();
    drop(crashed);
    fleets.push(world.start(0).await);
    let led: Vec<_> = (0..GROUPS).filter(|group| before[*group].0.as_ref() == Some(&crashed_name)).collect();
    assert!(!led.is_empty(), "{before:?}");
    // The groups must elect leaders without waiting for the sleeping members' periodic check of their leader.
    let restarted = Instant::now();
    for &group in &led {
        let is_new =
            |fleet: &Fleet| info(fleet, &name(group)).is_some_and(|i| i.leader.is_some() && i.term > before[group].1);
        eventually("the group has a leader of a later term", || is_new(&fleets[1])).await;
    }
    let took = restarted.elapsed();
    assert!(took < BEFORE_LEADER_CHECK, "{took:?}");
    all_sleep(&fleets).await;
    for group in 0..GROUPS {
        assert_eq!(increment(&fleets[2], &name(group)).await, 1);
    }
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn after_a_restart_of_all_nodes_requests_cause_no_competing_elections() {
    // Use the timing of real clusters. With timers as short as in other tests, a hundred groups that are awake at the
    // same time keep a slow machine so busy with heartbeats that no leader is elected.
    let ms = Duration::from_millis;
    let world = simulated(3, 3).on_disk().sleepy().with_timing(ms(200), ms(1_800), ms(2_400));
    let fleets = world.start_all(0..3).await;
    let names: Vec<_> = (0..MANY).map(name).collect();
    let first = &fleets[0];
    for added in join_all(names.iter().map(|name| first.add_group::<Int>(name, 3))).await {
        // Adding this many groups at the same time may take longer than the timeout of `add_group`.
        assert!(matches!(added, Ok(()) | Err(GroupError::NoLeader { .. })), "{added:?}");
    }
    assert_eq!(join_all(names.iter().map(|name| increment(first, name))).await, [0; MANY]);
    // Returns the group's highest term on any node.
    let term = |fleets: &[Fleet], name| fleets.iter().filter_map(|fleet| info(fleet, name)).map(|info| info.term).max();
    let terms = |fleets: &[Fleet]| names.iter().map(|name| term(fleets, name).unwrap_or(0)).collect::<Vec<_>>();
    // Simulate a crash of all nodes: they neither notify each other nor hand over their leaderships.
    join_all(fleets.iter().map(|fleet| fleet.endpoint().shutdown())).await;
    let before = terms(&fleets);
    shutdown_all(fleets).await;
    let fleets = world.start_all(0..3).await;
    assert_eq!(join_all(names.iter().map(|name| increment(&fleets[0], name))).await, [1; MANY]);
    let elections = eventually("each group has a higher term than before", || {
        let elections = terms(&fleets).into_iter().zip(&before).map(|(now, before)| now.checked_sub(*before));
        elections.map(|elections| elections.filter(|elections| *elections > 0)).sum::<Option<u64>>()
    });
    let elections = elections.await;
    // Some elections begin before all nodes are running. If all members asked for votes at the same time, they would
    // split the votes and depose each other, and the groups would need more than two elections each.
    assert!(elections < 2 * MANY as u64, "{elections} elections");
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn groups_that_sleep_move_to_a_node_that_joins_and_away_from_one_that_leaves() {
    let world = simulated(3, 4).sleepy();
    let mut fleets = world.start_all(0..3).await;
    add_groups(&fleets).await;
    all_sleep(&fleets).await;
    fleets.extend(world.start_all([3]).await);
    let are_placed = |nodes: usize| {
        let is_placed = |group| members(&fleets[0], &name(group)) == places(&fleets[0], &name(group), 3);
        (fleets[0].nodes().len() == nodes && (0..GROUPS).all(is_placed)).then_some(())
    };
    eventually("the new node has its share of replicas", || are_placed(4)).await;
    within("drained", fleets[0].drain("n3")).await.unwrap();
    eventually("all replicas are back on the other nodes", || are_placed(3)).await;
    all_sleep(&fleets[..3]).await;
    for group in 0..GROUPS {
        assert_eq!(increment(&fleets[group % 3], &name(group)).await, 0);
    }
    shutdown_all(fleets).await;
}

/// The number of groups that are awake at the same time.
const MANY: usize = 100;

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn the_heartbeats_of_groups_that_are_awake_share_messages() {
    let world = simulated(2, 2).awake();
    let fleets = world.start_all(0..2).await;
    let first = &fleets[0];
    for added in join_all((0..MANY).map(|group| async move { first.add_group::<Int>(&name(group), 2).await })).await {
        // Adding this many groups at the same time may take longer than the timeout of `add_group`.
        assert!(matches!(added, Ok(()) | Err(GroupError::NoLeader { .. })), "{added:?}");
    }
    let is_placed = |group: usize| leader(first, &name(group)).as_ref() == first.places(&name(group), 2).first();
    eventually("the groups have their preferred leaders", || (0..MANY).all(is_placed)).await;
    let traffic = || first.endpoint().peers().remove(0).traffic;
    let before = traffic();
    tokio::time::sleep(LONG).await;
    let sent = traffic().since(&before);
    assert!(sent.messages_sent > 500, "too few heartbeats and heartbeat responses: {sent:?}");
    // Without batching, the average would be one message per batch. The threshold is low because a very fast machine
    // often sends a message before the next one is queued.
    assert!(sent.per_batch_sent().unwrap().messages > 1.25, "{sent:?}");
    shutdown_all(fleets).await;
}
