//! Tests of flushes that need no snapshot.

use std::time::Duration;

use super::group::{Group, Node, eventually, settle};
use super::value::ROW_BYTES;
use crate::storage::store::Verifier;
use crate::storage::wal::SnapshotPointer;

/// Returns a group whose leader has a tree, and forks it even for small flushes.
pub(super) async fn drafting(engines: &[bool], snapshot_after_entries: u64) -> Group {
    let mut group = Group::start(engines, snapshot_after_entries).await;
    assert!(group.write(24, 1).await && group.flush().await);
    group.use_small_drafts().await;
    group
}

fn snapshot(node: &Node) -> SnapshotPointer {
    node.store().wal().state(node.replica().spec().replica.get()).unwrap().snapshot.unwrap()
}

#[tokio::test(start_paused = true)]
async fn flushes_leave_the_stored_state_alone_until_a_snapshot_without_rows_names_the_draft() {
    for loses_power in [false, true] {
        let mut group = drafting(&[true], 1_000).await;
        let tree = group.leader().files("tables").remove(0);
        let stored = |node: &Node| (snapshot(node), node.disk.content(&tree));
        let before = stored(group.leader());
        // Commands wait for the larger flushes.
        for steps in [70, 150, 70, 150] {
            assert!(group.write(1, steps).await);
            settle().await;
            assert_eq!((group.leader().stats().change_bytes, group.leader().files("tables").len()), (0, 2));
            assert!(stored(group.leader()) == before);
        }
        if !loses_power {
            eventually("the old tree is removed", || !group.leader().files("tables").contains(&tree)).await;
            let named = snapshot(group.leader());
            assert!(named.file.is_empty() && named.inline.len() < ROW_BYTES as usize);
        }
        group.nodes[0].lose_power(1);
        group.nodes[0].start().await.unwrap();
        group.check().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_joins_during_a_draft_gets_the_rows_of_the_snapshot() {
    let mut group = drafting(&[true, true], 16).await;
    assert!(group.leader().replica().rewrite_snapshot().await && group.flush().await);
    assert_eq!(group.leader().files("tables").len(), 2);
    group.add(1).await;
    group.check().await;
    assert!(group.transfers() > 0);
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_fills_during_a_draft_loses_nothing() {
    for loses_power in [false, true] {
        let mut group = drafting(&[true], 1_000).await;
        assert!(group.flush().await);
        group.leader().disk.set_capacity(Some(0));
        group.flush().await;
        assert!(group.leader().disk.is_full() && group.leader().stats().damaged.is_empty());
        group.leader().disk.set_capacity(None);
        if loses_power {
            group.nodes[0].lose_power(1);
            group.nodes[0].start().await.unwrap();
        }
        group.check().await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_draft_replaces_a_tree_that_is_being_verified() {
    let mut group = drafting(&[true], 1_000).await;
    let (store, replica) = (group.leader().store().clone(), group.leader().replica().spec().replica);
    let trees = group.leader().files("tables");
    let mut verifying = Verifier::new(&store, Some(1 << 10)).verify_replica(replica);
    assert!(tokio::time::timeout(Duration::from_millis(100), &mut verifying).await.is_err());
    assert!(group.flush().await);
    assert_eq!(group.leader().files("tables"), trees);
    drop(verifying);
    assert!(group.flush().await);
    assert_eq!(group.leader().files("tables").len(), 2);
}
