//! Tests of replicas whose files are damaged, in a cluster of three nodes.

mod verification;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use raft_fleet::Fleet;
use raft_fleet::disaster_recovery::{RecoveryOutcome, ReplicaProblem};
use raft_fleet::rafted_value::rkyv::with::Skip;
use raft_fleet::rafted_value::{ReplicaId, SnapshotLimits, StoreConfig, Table, Value, messages};

use crate::harness::{
    DEADLINE, Int, WAIT, World, crash, eventually, increment, leader, shutdown_all, simulated, voter,
};

const ROW_BYTES: usize = 200_000;
const MINUTE: Duration = Duration::from_secs(60);

messages! {
    #[derive(Default)]
    struct Rows {
        #[rkyv(with = Skip)]
        table: Table,
    }
}

impl Value for Rows {
    const RUNS_ON_LEADER: bool = false;
    const HAS_TABLE: bool = true;
    /// The number of rows to add. Commands and queries read all rows, and return their number.
    type Command = u8;
    type Reply = u8;
    type Query = ();
    type Answer = u8;

    fn command(&mut self, more: u8) -> u8 {
        let count = self.query(());
        (count..count + more).for_each(|key| self.table.write(&[key], Some(&vec![key; ROW_BYTES])));
        count + more
    }

    fn query(&self, (): ()) -> u8 {
        self.table.rows().count() as u8
    }

    fn stored_table(&mut self) -> Option<&mut Table> {
        Some(&mut self.table)
    }
}

fn world() -> World {
    let sizes = || StoreConfig::default().with_memory_bytes(1 << 20);
    let world = simulated(3, 3).on_disk().sleepy().with_config(|config| {
        let group = config.group().clone().with_snapshot_after_entries(5).unwrap();
        Ok(config.with_group(group))
    });
    world.with(move |_, builder| builder.store_config(sizes()).register::<Rows>("rows").unwrap())
}

async fn add(fleet: &Fleet, rows: u8) -> u8 {
    fleet.group::<Rows>("g").command(rows).timeout(DEADLINE).await.unwrap()
}

/// Starts the nodes, and waits until the group `g` has its rows in files. Also returns the number of its leader.
async fn filled(world: &World, replicas: u32, rows: u8) -> (Vec<Fleet>, usize) {
    let fleets = world.start_all(0..3).await;
    fleets[0].add_group::<Rows>("g", replicas).await.unwrap();
    fleets[0].add_group::<Int>("other", 3).await.unwrap();
    // After these entries, a new member needs a snapshot.
    for _ in 0..10 {
        add(&fleets[0], 0).await;
    }
    add(&fleets[0], rows).await;
    let is_flushed = |fleet: &&Fleet| {
        fleet.store().table_stats().is_some_and(|stats| stats.disk_bytes > 0 && stats.change_bytes == 0)
    };
    eventually("the rows are in files", || fleets.iter().filter(is_flushed).count() == replicas as usize).await;
    let preferred = fleets[0].places("g", replicas).remove(0);
    eventually("the preferred node leads", || leader(&fleets[0], "g").as_ref() == Some(&preferred)).await;
    (fleets, (0..3).find(|node| world.name(*node) == preferred).unwrap())
}

/// Flips a bit in a node's table, and returns the file.
fn flip(world: &World, node: usize) -> PathBuf {
    let file = fs::read_dir(world.directory(node).join("tables")).unwrap().next().unwrap().unwrap().path();
    let mut content = fs::read(&file).unwrap();
    content[100] ^= 1;
    fs::write(&file, content).unwrap();
    file
}

async fn until_listed(fleet: &Fleet, is_deleted: bool) {
    let is_listed =
        || fleet.damaged_replicas().iter().any(|found| found.group == "g" && found.is_deleted == is_deleted);
    eventually("the damaged replica is listed", is_listed).await;
}

async fn until_replaced(fleet: &Fleet, old: ReplicaId, file: PathBuf) {
    until_listed(fleet, true).await;
    assert_ne!(voter(fleet, "g").await, old);
    eventually("the damaged file is deleted", || !file.exists()).await;
    assert_eq!(fleet.stopped_replicas(), []);
}

#[tokio::test(start_paused = true)]
async fn each_replica_in_turn_is_damaged_and_rebuilt_under_a_new_id() {
    let world = world();
    let (fleets, _) = filled(&world, 3, 2).await;
    for (node, fleet) in fleets.iter().enumerate() {
        let (old, file) = (voter(fleet, "g").await, flip(&world, node));
        assert_eq!(fleet.group::<Rows>("g").query(()).timeout(DEADLINE).await.unwrap(), 2 + node as u8);
        assert_eq!(add(fleet, 1).await, 3 + node as u8);
        until_replaced(fleet, old, file).await;
    }
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn damage_at_a_start_is_kept_until_the_others_have_a_majority() {
    let world = world();
    let (mut fleets, _) = filled(&world, 3, 2).await;
    let old = voter(&fleets[1], "g").await;
    for fleet in fleets.split_off(1) {
        crash(fleet).await;
    }
    let file = flip(&world, 1);
    fleets.extend(world.start_all([1]).await);
    assert_eq!(increment(&fleets[1], "other").await, 0);
    tokio::time::sleep(MINUTE / 2).await;
    until_listed(&fleets[1], false).await;
    assert!(file.exists());
    fleets.extend(world.start_all([2]).await);
    until_replaced(&fleets[1], old, file).await;
    assert_eq!(add(&fleets[1], 0).await, 2);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn the_only_replica_keeps_its_files() {
    let world = world();
    let (mut fleets, node) = filled(&world, 1, 2).await;
    flip(&world, node);
    fleets[node].group::<Rows>("g").query(()).timeout(DEADLINE).await.unwrap_err();
    until_listed(&fleets[node], false).await;
    eventually("the group is leaderless", || fleets[node].known_leaderless().contains_key("g")).await;
    crash(fleets.remove(node)).await;
    flip(&world, node);
    fleets.extend(world.start_all([node]).await);
    assert_eq!(add(&fleets[0], 0).await, 2);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_group_with_two_damaged_replicas_can_be_recovered_from_the_third() {
    let world = world();
    let (fleets, intact) = filled(&world, 3, 2).await;
    let mut damaged = Vec::new();
    for node in (0..3).filter(|node| *node != intact) {
        damaged.push((node, voter(&fleets[node], "g").await, flip(&world, node)));
    }
    assert_eq!(add(&fleets[intact], 1).await, 3);
    let planned = async || fleets[0].recovery_plan().await.ok().filter(|plan| !plan.is_empty());
    let plan = WAIT.until("a recovery is planned", planned).await;
    assert_eq!(plan.groups[0].survivors, [world.name(intact)]);
    assert!(damaged.iter().all(|(_, _, file)| file.exists()));
    assert_eq!(fleets[0].recover(&plan).await.unwrap(), [("g".to_owned(), RecoveryOutcome::Recovered)]);
    for (node, old, file) in damaged {
        until_replaced(&fleets[node], old, file).await;
    }
    assert_eq!(add(&fleets[0], 0).await, 3);
    shutdown_all(fleets).await;
}

/// Makes a snapshot of 60 rows take three minutes.
fn slow_down(fleets: &[Fleet]) {
    let slow = SnapshotLimits::default().with_sent_bytes_per_second(64 << 10).unwrap();
    fleets.iter().for_each(|fleet| fleet.store().set_snapshot_limits(&slow));
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_new_member_is_kept_while_its_snapshot_takes_minutes() {
    let world = world();
    let (fleets, node) = filled(&world, 3, 60).await;
    slow_down(&fleets);
    let fleet = &fleets[node];
    let (old, file) = (voter(fleet, "g").await, flip(&world, node));
    assert_eq!(add(fleet, 0).await, 60);
    let new = || fleet.store().replicas_of("g").iter().map(|stored| stored.replica).find(|id| *id != old);
    let new = eventually("a new replica", new).await;
    tokio::time::sleep(3 * MINUTE - DEADLINE / 2).await;
    assert!(file.exists());
    until_replaced(fleet, old, file).await;
    assert_eq!(voter(fleet, "g").await, new);
    shutdown_all(fleets).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_drain_waits_for_a_snapshot_that_takes_minutes() {
    let world = world();
    let (fleets, node) = filled(&world, 1, 60).await;
    slow_down(&fleets);
    let other = &fleets[(node + 1) % 3];
    let observe = async {
        tokio::time::sleep(2 * MINUTE).await;
        let groups = other.group_replicas(DEADLINE).await.unwrap();
        let problems: Vec<_> = groups.iter().flat_map(|group| group.lacking()).map(|(_, problem)| problem).collect();
        assert_eq!(problems, [ReplicaProblem::Copying { entries: 0 }]);
    };
    let name = world.name(node);
    tokio::join!(other.drain(&name), observe).0.unwrap();
    assert_eq!(add(other, 0).await, 60);
    shutdown_all(fleets).await;
}
