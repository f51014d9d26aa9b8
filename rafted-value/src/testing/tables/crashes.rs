//! Injects a failure, a kill and a loss of power at each disk operation of a flush, a transfer and a start.

use super::drafts::drafting;
use super::group::{Group, TIMEOUT, settle};
use crate::disk::faulty::Fault;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    /// One operation fails, and the node continues for as long as it can.
    Failure,
    Kill,
    PowerLoss,
}

/// Repeats `prepare` and `work` until each event has hit each operation that `work` causes on the node `victim`.
async fn at_each_operation(victim: usize, prepare: impl AsyncFn() -> Group, work: impl AsyncFn(&mut Group)) {
    at_each_operation_then(victim, prepare, work, async |_: &Group| {}).await;
}

/// Like [`at_each_operation`], but also runs `check` after each recovery.
pub(super) async fn at_each_operation_then(
    victim: usize,
    prepare: impl AsyncFn() -> Group,
    work: impl AsyncFn(&mut Group),
    check: impl AsyncFn(&Group),
) {
    for event in [Event::Failure, Event::Kill, Event::PowerLoss] {
        for operation in 0.. {
            println!("{event:?} at operation {operation}");
            let mut group = prepare().await;
            let (disk, fault) =
                (group.nodes[victim].disk.clone(), if event == Event::Failure { Fault::Fail } else { Fault::Crash });
            disk.fail_at(disk.operations() + operation, fault);
            work(&mut group).await;
            settle().await;
            if !disk.has_failed() {
                assert!(operation >= 8, "the work has only {operation} operations");
                break;
            }
            recover(&mut group, victim, event, operation).await;
            check(&group).await;
        }
    }
}

async fn recover(group: &mut Group, victim: usize, event: Event, seed: u64) {
    match event {
        Event::Kill => group.nodes[victim].kill(),
        Event::Failure | Event::PowerLoss => group.nodes[victim].lose_power(seed),
    }
    group.nodes[victim].start().await.unwrap();
    group.until_writable().await;
    if group.nodes.len() > group.leader().replica().status().members.replicas.len() {
        group.add(1).await;
    }
    group.check().await;
    // The start must not have relied on data that the killed process had left unsynced.
    group.nodes[victim].lose_power(!seed);
    group.nodes[victim].start().await.unwrap();
    group.until_writable().await;
    assert!(group.flush().await);
    group.check().await;
    assert_eq!(group.nodes[victim].files("tables").len(), 1);
}

/// Returns a group whose leader has a tree, and has purged its log.
async fn with_tree(engines: &[bool]) -> Group {
    let mut group = Group::start(engines, 8).await;
    assert!(group.write(12, 1).await && group.flush().await && group.write(12, 1).await);
    settle().await;
    assert!(group.leader().stats().disk_bytes > 0 && group.leader().replica().log_entries().len() < 20);
    group
}

async fn flush_and_write(group: &mut Group) {
    group.flush().await;
    group.write(1, 3).await;
}

async fn transfer(group: &mut Group) {
    let before = group.transfers();
    group.add(1).await;
    settle().await;
    assert!(group.transfers() > before || group.nodes.iter().any(|node| node.disk.has_failed()));
    group.write(1, 3).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_fault_in_the_first_flush_loses_nothing() {
    at_each_operation(0, async || Group::start(&[true], 8).await, flush_and_write).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_fault_in_a_later_flush_loses_nothing() {
    at_each_operation(0, async || with_tree(&[true]).await, flush_and_write).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_fault_in_a_flush_for_which_commands_wait_loses_nothing() {
    let exceed_limit = async |group: &mut Group| _ = group.write(2, 150).await;
    at_each_operation(0, async || with_tree(&[true]).await, exceed_limit).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_fault_in_a_draft_or_in_the_snapshot_that_names_it_loses_nothing() {
    let work = async |group: &mut Group| {
        // The first flush forks the tree, the second has no snapshot either, and the third is part of a snapshot.
        if group.flush().await && group.flush().await && group.write(1, 20).await {
            settle().await;
            let _ = tokio::time::timeout(TIMEOUT, group.leader().replica().rewrite_snapshot()).await;
            group.write(1, 3).await;
        }
    };
    at_each_operation(0, async || drafting(&[true], 1_000).await, work).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_fault_on_either_side_of_a_transfer_loses_nothing() {
    for victim in [0, 1] {
        at_each_operation(victim, async || with_tree(&[true, true]).await, transfer).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_fault_while_a_transfer_replaces_a_tree_loses_nothing() {
    let with_outdated_tree = async || {
        let mut group = with_tree(&[true, true]).await;
        transfer(&mut group).await;
        // The leader would hold its log for a member.
        let (leader, learner) = (group.leader().replica(), group.nodes[1].replica().spec().replica);
        leader.remove_learner(learner, leader.status().members.position, 0).await.unwrap();
        settle().await;
        assert!(group.write(24, 2).await);
        settle().await;
        group
    };
    at_each_operation(1, with_outdated_tree, transfer).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_fault_in_the_start_after_an_interrupted_flush_loses_nothing() {
    for (has_tree, operations) in [(false, 10), (true, 4), (true, 12)] {
        let interrupted = async || {
            let mut group = if has_tree { with_tree(&[true]).await } else { Group::start(&[true], 8).await };
            settle().await;
            group.leader().disk.cut_power_after(operations);
            group.write(1, 150).await;
            settle().await;
            assert!(group.leader().disk.crashed());
            group.nodes[0].kill();
            group
        };
        at_each_operation(0, interrupted, async |group: &mut Group| drop(group.nodes[0].start().await)).await;
    }
}
