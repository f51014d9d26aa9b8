//! Tests that awake (not hibernating) groups get new leaders when a node dies, long before their election timeouts
//! expire.

use std::time::Duration;

use raft_fleet::Fleet;
use tokio::time::Instant;

use crate::harness::{Int, crash, eventually, increment, info, leader, shutdown_all, simulated};

const GROUPS: usize = 9;
/// The minimum election timeout.
const ELECTION: Duration = Duration::from_secs(12);

fn name(group: usize) -> String {
    format!("g{group}")
}

/// Starts three nodes, adds the groups, and increments each group once. Returns the nodes, and the groups that the last
/// node leads.
async fn start() -> (Vec<Fleet>, Vec<usize>) {
    let world = simulated(3, 3).awake().with_timing(Duration::from_millis(500), ELECTION, ELECTION * 2);
    let fleets = world.start_all(0..3).await;
    for group in 0..GROUPS {
        fleets[0].add_group::<Int>(&name(group), 3).await.unwrap();
        assert_eq!(increment(&fleets[1], &name(group)).await, 0);
    }
    let is_placed =
        |group: usize| leader(&fleets[0], &name(group)).as_ref() == fleets[0].places(&name(group), 3).first();
    eventually("the groups have their preferred leaders", || (0..GROUPS).all(is_placed)).await;
    let last = fleets[2].name().to_string();
    let led: Vec<_> = (0..GROUPS).filter(|group| leader(&fleets[0], &name(*group)).as_ref() == Some(&last)).collect();
    assert!(!led.is_empty(), "the node leads some groups");
    (fleets, led)
}

#[tokio::test(start_paused = true)]
async fn all_groups_of_a_dead_node_fail_over_before_their_election_timeouts() {
    let (mut fleets, led) = start().await;
    let gone = fleets.remove(2);
    let terms = |groups: Vec<usize>| -> Vec<_> {
        groups.into_iter().map(|group| info(&fleets[0], &name(group)).map(|info| info.term)).collect()
    };
    let others: Vec<_> = (0..GROUPS).filter(|group| !led.contains(group)).collect();
    let before = terms(others.clone());
    let died = Instant::now();
    crash(gone).await;
    for &group in &led {
        assert_eq!(increment(&fleets[group % 2], &name(group)).await, 1);
    }
    let took = died.elapsed();
    assert!(took < ELECTION, "{took:?} for {} groups", led.len());
    assert_eq!(terms(others), before, "the other groups had no election");
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_lacks_entries_does_not_keep_its_groups_without_a_leader() {
    let (mut fleets, led) = start().await;
    let gone = fleets.remove(2);
    // Disconnect the preferred next leader from the current leader, so that it misses entries that the other follower
    // has.
    let first = |group: usize| fleets[0].places(&name(group), 3)[1].clone();
    let behind = usize::from(first(led[0]) != fleets[0].name().as_str());
    gone.endpoint().remove_peer(fleets[behind].name());
    fleets[behind].endpoint().remove_peer(gone.name());
    for &group in &led {
        assert_eq!(increment(&fleets[1 - behind], &name(group)).await, 1);
    }
    let died = Instant::now();
    crash(gone).await;
    for &group in &led {
        assert_eq!(increment(&fleets[group % 2], &name(group)).await, 2);
    }
    let took = died.elapsed();
    assert!(took < ELECTION, "{took:?} for {} groups", led.len());
    shutdown_all(fleets).await;
}
