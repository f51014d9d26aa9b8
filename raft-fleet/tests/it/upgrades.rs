//! Tests that new data formats are released after a delay, and never while the upgrade is on hold.

use std::time::Duration;

use raft_fleet::rafted_value::Forms;
use raft_fleet::{Fleet, FleetConfig, UpgradeRefused};

use crate::harness::{DEADLINE, World, eventually, shutdown_all, simulated, start, start_each, within};

/// How long the nodes of these tests wait before they release an upgrade automatically.
const RELEASE_AFTER: Duration = Duration::from_secs(20);

async fn upgraded(world: &World, nodes: usize, release_after: Duration) -> Vec<Fleet> {
    let config = FleetConfig::default().with_release_after(release_after);
    start_each(0..nodes, &|node| world.builder(node).config(config.clone()).as_if_upgraded()).await
}

fn forms(fleet: &Fleet) -> u32 {
    fleet.upgrade().forms
}

async fn all_have(fleets: &[Fleet], expected: u32) {
    eventually("all nodes are updated", || fleets.iter().all(|fleet| forms(fleet) == expected)).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_cluster_writes_the_newest_forms_and_an_upgraded_one_after_a_while() {
    let world = simulated(3, 3);
    let new = world.start_all(0..3).await;
    all_have(&new, Forms::NEWEST).await;
    assert_eq!(new[0].upgrade().releases_at, None);
    shutdown_all(new).await;

    let world = simulated(3, 3);
    let fleets = upgraded(&world, 3, RELEASE_AFTER).await;
    let begin = tokio::time::Instant::now();
    eventually("the time of the release is set", || fleets[1].upgrade().releases_at).await;
    assert_eq!(forms(&fleets[1]), Forms::OLDEST);
    all_have(&fleets, Forms::NEWEST).await;
    assert!(begin.elapsed() >= RELEASE_AFTER - Duration::from_secs(1), "{:?}", begin.elapsed());
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_hold_outlives_its_node_and_ends_on_request() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = upgraded(&world, 3, RELEASE_AFTER).await;
    assert_eq!(fleets[0].hold_upgrade(true, "until monday", DEADLINE).await, Ok(Forms::OLDEST));
    eventually("all nodes know the hold", || fleets.iter().all(|fleet| fleet.upgrade().is_held)).await;
    // Restart the node that requested the hold. The other nodes also store the hold, so it stays in effect.
    within("shutdown", fleets.remove(0).shutdown()).await;
    let config = FleetConfig::default().with_release_after(RELEASE_AFTER);
    fleets.insert(0, start(&|| world.builder(0).config(config.clone())).await);
    within("ready", fleets[0].ready()).await.unwrap();
    tokio::time::sleep(RELEASE_AFTER * 3).await;
    for fleet in &fleets {
        let upgrade = fleet.upgrade();
        assert_eq!((upgrade.forms, upgrade.is_held, upgrade.note.as_str()), (Forms::OLDEST, true, "until monday"));
        assert_eq!(fleet.release_upgrade(DEADLINE).await, Err(UpgradeRefused::Held));
    }
    assert_eq!(fleets[2].hold_upgrade(false, "", DEADLINE).await, Ok(Forms::OLDEST));
    all_have(&fleets, Forms::NEWEST).await;
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_answer_is_named_and_nothing_is_released() {
    let world = simulated(3, 3);
    let mut fleets = upgraded(&world, 3, Duration::from_secs(86_400)).await;
    within("shutdown", fleets.remove(2).shutdown()).await;
    eventually("n2 is unreachable", || fleets[0].upgrade().nodes.iter().any(|node| !node.answers)).await;
    let refused = fleets[0].release_upgrade(DEADLINE).await;
    assert_eq!(refused, Err(UpgradeRefused::Lagging { nodes: vec!["n2".into()] }));
    assert_eq!(forms(&fleets[0]), Forms::OLDEST);
    shutdown_all(fleets).await;
}

/// Races a hold on one node against a release on another node. The hold returns the data formats that the cluster
/// writes. If these are still the old ones (`Forms::OLDEST`), the hold has won, and the cluster must keep them.
async fn hold_and_release(times: usize) {
    let (mut held, mut released) = (0, 0);
    for run in 0..times {
        let world = simulated(2, 2);
        let fleets = upgraded(&world, 2, Duration::from_secs(86_400)).await;
        let (first, second) = (&fleets[run % 2], &fleets[1 - run % 2]);
        let late = async |millis: u64| tokio::time::sleep(Duration::from_millis(millis)).await;
        // Vary the delays, so that either request can be a few network messages ahead of the other.
        let hold = async {
            late((run as u64 * 7) % 40).await;
            first.hold_upgrade(true, "", DEADLINE).await
        };
        let release = async {
            late((run as u64 * 11) % 40).await;
            second.release_upgrade(DEADLINE).await
        };
        let (hold, release) = tokio::join!(hold, release);
        tokio::time::sleep(Duration::from_secs(3)).await;
        match (hold, release) {
            (Ok(Forms::OLDEST), Err(UpgradeRefused::Held)) => {
                assert!(fleets.iter().all(|fleet| forms(fleet) == Forms::OLDEST), "run {run}");
                held += 1;
            }
            (Ok(Forms::NEWEST), Ok(())) => {
                assert!(fleets.iter().all(|fleet| forms(fleet) == Forms::NEWEST), "run {run}");
                released += 1;
            }
            both => panic!("run {run}: {both:?}"),
        }
        shutdown_all(fleets).await;
    }
    assert!(held > 0 && released > 0, "{held} holds and {released} releases won");
}

#[tokio::test(start_paused = true)]
async fn of_a_hold_and_a_release_at_the_same_moment_one_wins() {
    hold_and_release(8).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn of_a_hold_and_a_release_at_the_same_moment_one_wins_again_and_again() {
    hold_and_release(40).await;
}
