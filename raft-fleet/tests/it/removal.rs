//! Tests that removed groups and nodes leave nothing behind.

use std::path::Path;

use raft_fleet::info::NodeState;
use raft_fleet::rafted_value::inspection::Inspection;
use raft_fleet::rafted_value::{Value, messages};
use raft_fleet::{Fleet, FleetBuilder, GroupError, NodeError};

use crate::harness::{DEADLINE, World, crash, eventually, shutdown_all, simulated, start, start_each, within};

messages! {
    /// A value that grows large enough for its snapshots to be stored as separate files.
    #[derive(Default)]
    pub struct Blobs { blobs: Vec<Vec<u8>> }
    pub enum BlobsCommand { Add(Vec<u8>) }
}

impl Value for Blobs {
    type Command = BlobsCommand;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn command(&mut self, BlobsCommand::Add(blob): BlobsCommand) -> u64 {
        self.blobs.push(blob);
        self.blobs.len() as u64
    }

    fn query(&self, (): ()) -> u64 {
        self.blobs.len() as u64
    }
}

const BLOB_BYTES: usize = 64 << 10;
/// The number of blobs that `fill` adds. Their total size is well above the threshold that triggers a snapshot.
const BLOBS: u64 = 40;

async fn start_all(world: &World, count: usize) -> Vec<Fleet> {
    let builder = |node| -> FleetBuilder { world.builder(node).register::<Blobs>("blobs").unwrap() };
    start_each(0..count, &builder).await
}

async fn fill(fleet: &Fleet, group: &str) {
    for number in 1..=BLOBS {
        let add = fleet.group::<Blobs>(group).command(BlobsCommand::Add(vec![7; BLOB_BYTES])).timeout(DEADLINE);
        assert_eq!(add.await.unwrap(), number, "the group started empty");
    }
}

fn snapshot_files(directory: &Path) -> usize {
    std::fs::read_dir(directory.join("snapshots")).unwrap().count()
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn nothing_of_a_removed_group_is_left_and_it_starts_empty_when_it_is_added_again() {
    let world = simulated(3, 3).on_disk();
    let fleets = start_all(&world, 3).await;
    fleets[0].add_group::<Blobs>("g", 3).await.unwrap();
    fill(&fleets[1], "g").await;
    for node in 0..3 {
        let is_there = || (snapshot_files(&world.directory(node)) > 0).then_some(());
        eventually("a snapshot file exists", is_there).await;
    }
    fleets[0].remove_group("g").await.unwrap();
    let has_replica = |fleet: &Fleet| fleet.store().replicas().iter().any(|stored| stored.group == "g");
    for (node, fleet) in fleets.iter().enumerate() {
        let is_clean = || (!has_replica(fleet) && snapshot_files(&world.directory(node)) == 0).then_some(());
        eventually("the node has no replica and no snapshot", is_clean).await;
        eventually("the node lists no group", || fleet.groups().is_empty()).await;
        assert!(fleet.led_groups().is_empty() && fleet.led::<Blobs>("g").is_none());
        assert!(fleet.leaderless_groups().await.is_empty());
        let query = fleet.group::<Blobs>("g").query(()).await.unwrap_err();
        assert!(query.to_string().contains("there is no group of this name"), "{query}");
    }
    // The name is free once every node has reported that it has cleaned up. `fill` checks that the group starts empty.
    let again = async {
        loop {
            match fleets[2].add_group::<Blobs>("g", 3).await {
                Err(GroupError::CleanupOngoing { .. }) => tokio::task::yield_now().await,
                other => return other,
            }
        }
    };
    within("added again", again).await.unwrap();
    fill(&fleets[0], "g").await;
    fleets[1].remove_group("g").await.unwrap();
    for fleet in &fleets {
        eventually("the node has no replica", || !has_replica(fleet)).await;
    }
    shutdown_all(fleets).await;
    for node in 0..3 {
        let inspection = Inspection::open(world.directory(node)).unwrap();
        let of_group = inspection.replicas().iter().filter(|replica| replica.group == "g").count();
        assert_eq!(of_group, 0, "the log still has a replica or entries of the group");
        assert_eq!(snapshot_files(&world.directory(node)), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_is_removed_and_a_working_one_is_not() {
    let world = simulated(3, 4).with_config(|config| config.with_purge_after(std::time::Duration::from_secs(1)));
    let mut fleets = start_all(&world, 3).await;
    let in_use = fleets[0].remove_node("n2").await.unwrap_err();
    assert_eq!(in_use, NodeError::InUse { name: "n2".into() });
    let gone = fleets.remove(2);
    within("shutdown", gone.shutdown()).await;
    let state = |fleet: &Fleet| fleet.nodes().into_iter().find(|node| node.name == "n2").map(|node| node.state);
    eventually("n2 is dead", || state(&fleets[1]) == Some(NodeState::Dead)).await;
    assert_eq!(fleets[0].drain("n2").await, Err(NodeError::Dead { name: "n2".into() }));
    assert_eq!(fleets[0].activate("n2").await, Err(NodeError::Dead { name: "n2".into() }));
    fleets[0].remove_node("n2").await.unwrap();
    for fleet in &fleets {
        eventually("n2 is no longer listed", || state(fleet).is_none()).await;
    }
    assert_eq!(fleets[1].remove_node("n2").await, Err(NodeError::NotFound { name: "n2".into() }));
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
async fn a_name_is_taken_until_a_node_that_was_away_has_cleaned_up_and_the_error_names_it() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = start_all(&world, 3).await;
    fleets[0].add_group::<Blobs>("g", 3).await.unwrap();
    crash(fleets.remove(2)).await;
    fleets[0].remove_group("g").await.unwrap();
    let waits_for_it = async {
        loop {
            match fleets[1].add_group::<Blobs>("g", 3).await {
                Err(GroupError::CleanupOngoing { name, pending }) if pending == ["n2"] => return name,
                Err(GroupError::CleanupOngoing { pending, .. }) => assert!(pending.contains(&"n2".to_owned())),
                other => panic!("{other:?}"),
            }
        }
    };
    assert_eq!(within("only n2 has not cleaned up", waits_for_it).await, "g");
    let returned = start(&|| world.builder(2).register::<Blobs>("blobs").unwrap()).await;
    within("ready", returned.ready()).await.unwrap();
    let is_free = async {
        loop {
            match fleets[1].add_group::<Blobs>("g", 3).await {
                Err(GroupError::CleanupOngoing { pending, .. }) => assert_eq!(pending, ["n2"]),
                other => return other,
            }
        }
    };
    within("added again", is_free).await.unwrap();
    fleets.push(returned);
    shutdown_all(fleets).await;
}

/// How long a test waits to be sure that nothing is deleted: several rounds of cleanup.
const ROUNDS: std::time::Duration = std::time::Duration::from_secs(3);

#[tokio::test(start_paused = true)]
async fn without_the_cluster_groups_majority_nothing_is_deleted() {
    let world = simulated(3, 3).on_disk();
    let mut fleets = start_all(&world, 3).await;
    for group in ["removed", "kept"] {
        fleets[0].add_group::<Blobs>(group, 3).await.unwrap();
    }
    let stored = |fleet: &Fleet| {
        let mut stored = fleet.store().replicas();
        stored.sort_by_key(|stored| stored.replica);
        stored
    };
    let on_all = || fleets.iter().all(|fleet| stored(fleet).len() == 3).then_some(());
    eventually("three replicas on each node", on_all).await;
    let away = fleets.remove(2);
    let before = stored(&away);
    crash(away).await;
    fleets[0].remove_group("removed").await.unwrap();
    let is_clean = || fleets.iter().all(|fleet| stored(fleet).len() == 2).then_some(());
    eventually("the others have cleaned up", is_clean).await;
    for fleet in fleets {
        crash(fleet).await;
    }
    // Restart only the node that missed the removal. It cannot learn of the removal alone, so it must delete nothing.
    let builder = |node| world.builder(node).register::<Blobs>("blobs").unwrap();
    let alone = start(&|| builder(2)).await;
    tokio::time::sleep(ROUNDS).await;
    assert_eq!(stored(&alone), before);
    let second = start(&|| builder(1)).await;
    within("ready", alone.ready()).await.unwrap();
    eventually("the node has learned of the removal", || stored(&alone).len() == 2).await;
    // Now the cluster group loses its majority while the remaining node is running and up to date. That node must
    // delete nothing in this case, either.
    crash(second).await;
    let last = stored(&alone);
    tokio::time::sleep(ROUNDS).await;
    assert_eq!(stored(&alone), last);
    assert!(last.iter().all(|stored| before.contains(stored)), "the replicas are unchanged");
    shutdown_all(vec![alone]).await;
}

#[tokio::test(start_paused = true)]
async fn groups_that_come_and_go_leave_no_entries_on_disk_nor_in_memory() {
    let world = simulated(1, 1).on_disk();
    let fleets = start_all(&world, 1).await;
    let kept = || {
        let stats = fleets[0].store().log_stats();
        [stats.live_bytes, stats.cached_bytes]
    };
    for round in 0..4 {
        let name = format!("g{round}");
        fleets[0].add_group::<Blobs>(&name, 1).await.unwrap();
        // These commands are too few to trigger a snapshot.
        for _ in 0..6 {
            let add = BlobsCommand::Add(vec![7; BLOB_BYTES]);
            fleets[0].group::<Blobs>(&name).command(add).timeout(DEADLINE).await.unwrap();
        }
        let is_there = || kept().iter().all(|&bytes| bytes > 6 * BLOB_BYTES as u64).then_some(());
        eventually("entries in the log and in memory", is_there).await;
        fleets[0].remove_group(&name).await.unwrap();
        let is_gone = || kept().iter().all(|&bytes| bytes < BLOB_BYTES as u64).then_some(());
        eventually("the entries are deleted", is_gone).await;
    }
    shutdown_all(fleets).await;
}
