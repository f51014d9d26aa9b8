//! A program without shards has its groups balanced.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use raft_fleet::{Fleet, Weight};
use testkit::wait::Wait;
use tokio::time::{Instant, sleep};

use crate::harness::{DEADLINE, Int, IntCommand, World, members, shutdown_all, simulated, within};

const PATIENT: Wait = Wait { timeout: Duration::from_secs(120), interval: Duration::from_millis(500) };
/// The planner takes a pass at least once within this time.
const PASS: Duration = Duration::from_secs(11);
const GROUPS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

async fn start(world: &World, nodes: std::ops::Range<usize>) -> Vec<Fleet> {
    let fleets = world.start_all(nodes).await;
    fleets.iter().for_each(|fleet| fleet.balance(|_| Some(Weight::default())));
    fleets
}

async fn add_groups(fleet: &Fleet) {
    try_join_all(GROUPS.map(|group| fleet.add_group::<Int>(group, 3))).await.unwrap();
}

/// Returns how many replicas each node has, and how many groups it leads.
fn shares(fleets: &[Fleet]) -> Vec<(usize, usize)> {
    let held =
        |fleet: &Fleet| GROUPS.iter().filter(|it| members(&fleets[0], it).contains(&fleet.name().to_string())).count();
    fleets.iter().map(|fleet| (held(fleet), fleet.led_groups().len())).collect()
}

fn all_places(fleet: &Fleet) -> [Vec<String>; 6] {
    GROUPS.map(|group| fleet.places(group, 3))
}

#[tokio::test(start_paused = true)]
async fn new_nodes_get_their_share_after_a_pause_and_then_nothing_moves() {
    let world = simulated(3, 6).sleepy();
    let mut fleets = start(&world, 0..3).await;
    add_groups(&fleets[0]).await;
    fleets[0].group::<Int>("a").command(IntCommand::Increment).timeout(DEADLINE).await.unwrap();
    PATIENT.until("each node leads two groups", async || shares(&fleets) == [(6, 2); 3]).await;
    fleets[1].pause_balancing(true).await.unwrap();
    sleep(PASS).await;
    fleets.extend(start(&world, 3..6).await);
    sleep(PASS).await;
    assert_eq!(shares(&fleets)[3..], [(0, 0); 3]);

    fleets[5].pause_balancing(false).await.unwrap();
    PATIENT.until("all nodes have their share", async || shares(&fleets) == [(3, 1); 6]).await;
    assert_eq!(fleets[5].group::<Int>("a").query(()).await, Ok(1));
    let client = world.connect("client").await;
    let settled = all_places(&fleets[0]);
    sleep(3 * PASS).await;
    assert!(fleets.iter().all(|fleet| all_places(fleet) == settled));
    assert_eq!(Vec::from_iter(client.replica_sets().into_iter().map(|(_, nodes)| nodes)), settled);
    assert_eq!(fleets[4].monitor().balance_report().nodes.len(), 6);
    assert_eq!(fleets[0].health().await.problems, []);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_drain_keeps_the_replicas_that_have_not_moved() {
    let world = simulated(4, 4).sleepy();
    let fleets = start(&world, 0..4).await;
    add_groups(&fleets[0]).await;
    sleep(2 * PASS).await;
    fleets[0].pause_balancing(true).await.unwrap();
    // Without its links, n3 can take over no replica.
    let settled = all_places(&fleets[0]);
    let stuck = (0..GROUPS.len()).find(|&at| !settled[at].contains(&world.name(3))).unwrap();
    world.isolate(3);
    within("the drain begins", fleets[0].begin_drain("n2")).await.unwrap();
    sleep(PASS).await;
    fleets[0].activate("n2").await.unwrap();
    assert_eq!(all_places(&fleets[0])[stuck], settled[stuck]);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn busy_groups_get_different_leaders() {
    let world = simulated(3, 3).sleepy();
    let (fleets, began) = (world.start_all(0..3).await, Instant::now());
    try_join_all((0..9).map(async |group| fleets[0].add_group::<Int>(&group.to_string(), 3).await)).await.unwrap();
    let mut groups = Vec::from_iter((0..9).map(|group: u32| group.to_string()));
    let leader = |group: &String| fleets[0].places(group, 3).remove(0);
    let busiest = groups.iter().map(leader).max_by_key(|node| groups.iter().filter(|it| leader(it) == *node).count());
    groups.retain(|group| Some(leader(group)) == busiest);
    let busy: Arc<[String]> = groups[..3].into();
    for (fleet, busy) in fleets.iter().zip(std::iter::repeat(busy.clone())) {
        fleet.balance(move |led| {
            let mut weight = Weight::default();
            weight.work = if busy.contains(&led.name) { began.elapsed() / 4 } else { Duration::ZERO };
            Some(weight)
        });
    }
    let leads_one = |fleet: &Fleet| fleet.led_groups().iter().filter(|led| busy.contains(&led.name)).count() == 1;
    PATIENT.until("each node leads one busy group", async || fleets.iter().all(leads_one)).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn health_names_a_lone_node_in_its_zone_once_it_has_much_data() {
    let world = simulated(5, 5).sleepy().zones(3);
    let (fleets, began) = (world.start_all(0..5).await, Instant::now());
    for fleet in &fleets {
        fleet.balance(move |_| {
            let mut weight = Weight::default();
            weight.bytes = if began.elapsed() < PATIENT.timeout { 100 << 10 } else { 100 << 20 };
            Some(weight)
        });
    }
    add_groups(&fleets[0]).await;
    sleep(PATIENT.timeout).await;
    assert_eq!(fleets[4].health().await.problems, []);
    let problem = PATIENT.until("a problem", async || fleets[4].health().await.problems.pop()).await;
    assert_eq!((problem.code, &*problem.subject, problem.is_critical), ("unbalanced", "n2", false));
    assert!(problem.message.contains("its zone \"z2\" has only one node"), "{}", problem.message);
    shutdown_all(fleets).await;
}
