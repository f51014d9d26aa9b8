//! Tests of a table on a full disk, and of its limit in memory.

use super::group::{Group, eventually, settle};
use super::value::{Counters, ROW_BYTES};

/// The limit on changes of a node that has very little memory.
const MAX_CHANGE_BYTES: u64 = 256 << 10;

/// Writes more than fits on a disk with `room` free bytes.
async fn overfilled(has_tree: bool, room: u64) -> Group {
    println!("{room} bytes of room, with a tree: {has_tree}");
    let mut group = Group::start(&[true], 8).await;
    assert!(!has_tree || group.flush().await);
    settle().await;
    let disk = group.leader().disk.clone();
    disk.set_capacity(Some(disk.used_bytes() + room));
    group.write(12, 30).await;
    settle().await;
    assert!(disk.is_full());
    group
}

fn cases() -> impl Iterator<Item = (bool, u64)> {
    (0..6).flat_map(|step| [(false, step * 100_000), (true, step * 100_000)])
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_loses_nothing_and_flushes_continue_when_there_is_room() {
    for ((has_tree, room), loses_power) in cases().flat_map(|case| [(case, false), (case, true)]) {
        let mut group = overfilled(has_tree, room).await;
        assert_eq!(group.leader().stats().damaged, []);
        group.leader().disk.set_capacity(None);
        if loses_power {
            group.nodes[0].lose_power(room);
            group.nodes[0].start().await.unwrap();
        }
        group.check().await;
        eventually("the changes are flushed", || group.leader().stats().change_bytes <= MAX_CHANGE_BYTES / 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_table_on_a_full_disk_is_reported_as_stalled_and_can_be_read() {
    for (has_tree, room) in cases() {
        let group = overfilled(has_tree, room).await;
        assert_eq!((group.leader().can_read().await, group.leader().stats().stalled.len()), (true, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_replay_stays_within_the_limit_on_changes() {
    // Without an engine, the node takes no snapshot for these small commands.
    let mut group = Group::start(&[false], 1_000_000).await;
    assert!(group.write(1_200, 1).await);
    assert_eq!(group.leader().replica().status().snapshot, None);
    settle().await;
    group.nodes[0].kill();
    group.nodes[0].has_engine = true;
    group.nodes[0].start().await.unwrap();
    group.check().await;
    // The limit is checked after each batch of 64 commands.
    let allowed = MAX_CHANGE_BYTES + 64 * ROW_BYTES;
    let peak = group.leader().replica().read_local(|value: &Counters, _| value.peak_bytes).unwrap();
    assert!(peak <= allowed && group.leader().stats().disk_bytes > 3 * allowed, "{peak} bytes of changes");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_restarts_without_any_free_space_keeps_running_commands_that_add_nothing() {
    let mut group = Group::start(&[true], 1_000_000).await;
    assert!(group.write(10, 1).await);
    let disk = group.leader().disk.clone();
    disk.set_capacity(Some(disk.used_bytes()));
    group.nodes[0].kill();
    group.nodes[0].start().await.unwrap();
    group.until_writable().await;
    while group.leader().store().log_stats().bytes < disk.used_bytes() {
        assert!(group.write(100, 0).await, "{:?}", group.leader().store().log_stats());
    }
    group.check().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_replica_flushes_when_its_limit_is_lowered() {
    let mut group = Group::start(&[true], 1_000_000).await;
    assert!(group.write(1, 20).await);
    settle().await;
    assert!(group.leader().stats().change_bytes > 5 * ROW_BYTES);
    group.leader().store().space().limit_movable_bytes(5 * ROW_BYTES);
    eventually("the changes are flushed", || group.leader().stats().change_bytes == 0).await;
    group.check().await;
}
