//! Tests that a scrub removes a deleted row from all files, and that no fault during a scrub loses other data.

use std::time::Duration;

use super::crashes::at_each_operation_then;
use super::group::{Group, Node, settle};
use super::value::Order;
use crate::replica::scrub::{ScrubDelay, Scrubber};

const SECRET: [u8; 16] = *b"a-secret-marker!";

fn folders_with_secret(node: &Node) -> Vec<&'static str> {
    let has_it = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(str::from_utf8(&SECRET).unwrap());
    let folders = ["wal", "snapshots", "tables"].into_iter().filter(|folder| node.has_engine || *folder != "tables");
    folders.filter(|folder| node.files(folder).iter().any(|file| has_it(node.disk.content(file)))).collect()
}

async fn with_secret(engines: &[bool]) -> Group {
    let mut group = Group::start(engines, 1_000).await;
    for node in 1..engines.len() {
        settle().await;
        group.add(node).await;
    }
    group.leader().command(Order::Mark(SECRET, true)).await.unwrap();
    assert!(group.flush().await);
    assert_eq!(group.leader().replica().status().members.replicas.len(), engines.len());
    group
}

async fn delete_secret(group: Group) -> Group {
    group.leader().command(Order::Mark(SECRET, false)).await.unwrap();
    settle().await;
    group
}

async fn finish(scrubber: &mut Scrubber, node: &Node) -> Result<(), ScrubDelay> {
    let mut result = Ok(());
    for _ in 0..20 {
        let advanced = tokio::time::timeout(Duration::from_secs(60), scrubber.advance(vec![node.replica().clone()]));
        result = advanced.await.expect("no step hangs");
        if result.is_ok() {
            break;
        }
        settle().await;
    }
    result
}

/// Scrubs a node. If the scrub reports success, the secret must be gone.
async fn scrub(node: &Node) -> Result<(), ScrubDelay> {
    finish(&mut Scrubber::new(node.store().clone()), node).await?;
    assert!(node.disk.crashed() || folders_with_secret(node).is_empty(), "{:?}", folders_with_secret(node));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_scrub_drops_held_entries_and_waits_for_a_missed_deletion() {
    let mut group = with_secret(&[true, true, false]).await;
    group.nodes[1].kill();
    let mut group = delete_secret(group).await;
    assert_eq!(folders_with_secret(group.leader()), ["wal", "tables"]);
    scrub(&group.nodes[0]).await.unwrap();
    scrub(&group.nodes[2]).await.unwrap();

    group.nodes[0].lose_power(1);
    group.nodes[1].start().await.unwrap();
    assert!(scrub(&group.nodes[1]).await.unwrap_err().is_fault, "the member cannot know what it has missed");
    group.nodes[0].start().await.unwrap();
    assert!(folders_with_secret(group.leader()).is_empty());
    group.until_writable().await;
    scrub(&group.nodes[1]).await.unwrap();
    group.check().await;
}

#[tokio::test(start_paused = true)]
async fn a_scrub_removes_the_tree_from_which_a_draft_was_forked() {
    let mut group = with_secret(&[true]).await;
    group.use_small_drafts().await;
    let mut group = delete_secret(group).await;
    assert!(group.flush().await);
    assert_eq!(group.leader().files("tables").len(), 2);
    scrub(group.leader()).await.unwrap();
    group.check().await;
}

#[tokio::test(start_paused = true)]
async fn a_scrub_ends_although_the_last_round_has_proposed_nothing() {
    let group = delete_secret(with_secret(&[true]).await).await;
    assert!(group.leader().command(Order::Refuse).await.is_err());
    scrub(group.leader()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_scrub_waits_for_disk_space_and_skips_an_unchanged_replica() {
    let mut group = delete_secret(with_secret(&[true]).await).await;
    let (node, mut scrubber) = (group.leader(), Scrubber::new(group.leader().store().clone()));
    // Not even the space that the log lends is usable.
    node.disk.set_capacity(Some(0));
    assert!(finish(&mut scrubber, node).await.unwrap_err().is_fault);
    node.disk.set_capacity(None);
    finish(&mut scrubber, node).await.unwrap();
    assert!(folders_with_secret(node).is_empty());

    let snapshot = || node.store().wal().state(node.replica().spec().replica.get()).unwrap().snapshot;
    let before = snapshot();
    scrubber.begin_again();
    finish(&mut scrubber, node).await.unwrap();
    assert!(snapshot() == before);
    group.check().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_fault_in_a_scrub_loses_nothing_and_the_next_scrub_succeeds() {
    let prepare = async || delete_secret(with_secret(&[true]).await).await;
    let work = async |group: &mut Group| {
        drop(scrub(group.leader()).await);
        group.write(1, 3).await;
    };
    at_each_operation_then(0, prepare, work, async |group: &Group| scrub(group.leader()).await.unwrap()).await;
}
