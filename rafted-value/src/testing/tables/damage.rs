//! Tests that a row which cannot be read never becomes a reply, an answer or a part of a snapshot.

use super::group::{Group, Node, TIMEOUT, eventually, settle};
use super::value::{Counters, Order, Read};
use crate::error::{CommandError, QueryError, StartError};
use crate::replica::proposal::ProposeError;
use crate::sessions::encoding::encode_query;
use crate::storage::store::Verifier;

/// Each of these reads meets the damaged row.
const READS: [Read; 3] = [Read::Get(0), Read::Expect(0), Read::CountRows];

/// Flips a bit in the first row. A second call repairs the row.
fn flip(node: &Node) {
    node.disk.flip_bit(&node.files("tables")[0], 100);
}

async fn damaged(engines: &[bool]) -> Group {
    let mut group = Group::start(engines, 8).await;
    assert!(group.write(20, 1).await && group.flush().await);
    flip(group.leader());
    group
}

/// Checks that the replica stops, and that it has stored no result of the failed read.
async fn expect_stop(mut group: Group) {
    let node = &mut group.nodes[0];
    eventually("the replica stops", || node.replica().has_stopped()).await;
    assert_eq!((node.stats().damaged.len(), node.steps(), node.can_read().await), (1, None, false));
    assert_eq!(*node.store().failed().borrow(), None, "the node's other groups must continue");
    node.kill();
    let refused = node.start().await.unwrap_err();
    assert!(matches!(refused.downcast_ref(), Some(StartError::Damaged { .. })), "{refused}");
    node.kill();
    flip(node);
    node.start().await.unwrap();
    group.check().await;
}

#[tokio::test(start_paused = true)]
async fn a_read_error_while_applying_gives_an_unknown_outcome() {
    for read in READS {
        let group = damaged(&[true]).await;
        let result = group.leader().command(Order::Apply(read)).await;
        assert!(matches!(result, Err(ProposeError::Command(CommandError::Unknown(_)))), "{read:?}: {result:?}");
        expect_stop(group).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_error_while_deciding_logs_nothing() {
    for read in READS {
        let group = damaged(&[true]).await;
        let last = || group.leader().replica().status().last_log_index;
        let (before, result) = (last(), group.leader().command(Order::Decide(read)).await);
        assert!(matches!(result, Err(ProposeError::Command(CommandError::NotHappened(_)))), "{read:?}: {result:?}");
        settle().await;
        assert_eq!(last(), before);
        expect_stop(group).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_error_in_a_query_gives_no_answer() {
    for query in READS.into_iter().flat_map(|read| [(read, false), (read, true)]) {
        let (group, encoded) = (damaged(&[true]).await, encode_query::<Counters>(&query).unwrap());
        let result = group.leader().replica().read_any(encoded.clone()).await;
        assert!(matches!(result, Err(QueryError::NotHappened(_))), "{query:?}: {result:?}");
        expect_stop(group).await;
        let group = damaged(&[true]).await;
        group.leader().replica().read(encoded, TIMEOUT).await.unwrap_err();
        expect_stop(group).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_error_in_an_export_sends_nothing() {
    let group = damaged(&[true, true]).await;
    group.add(1).await;
    settle().await;
    assert_eq!(group.transfers(), 0);
    expect_stop(group).await;
}

#[tokio::test(start_paused = true)]
async fn a_tree_that_is_missing_or_outdated_is_refused() {
    for is_missing in [false, true] {
        let mut group = Group::start(&[true], 8).await;
        assert!(group.flush().await);
        let file = group.leader().files("tables").remove(0);
        let old = group.leader().disk.content(&file);
        assert!(group.flush().await && group.flush().await);
        let node = &mut group.nodes[0];
        node.kill();
        if is_missing {
            crate::disk::Disk::remove(&node.disk, &file).unwrap();
        } else {
            node.disk.change(&file, |content| content.clone_from(&old));
        }
        let refused = node.start().await.unwrap_err();
        assert!(matches!(refused.downcast_ref(), Some(StartError::Damaged { .. })), "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_verification_finds_nothing_in_changing_files_and_then_each_flipped_bit() {
    let mut group = Group::start(&[true], 8).await;
    let (store, replica) = (group.leader().store().clone(), group.leader().replica().spec().replica);
    let verify = async || {
        let verifier = Verifier::new(&store, Some(1 << 20));
        (verifier.verify_replica(replica).await.unwrap(), verifier.verify_log().await.unwrap())
    };
    for _ in 0..10 {
        assert_eq!(tokio::join!(verify(), group.write(10, 7)), ((None, None), true));
    }
    settle().await;
    let node = group.leader();
    flip(node);
    assert!(matches!(verify().await, (Some(reason), None) if reason.contains("tables")));
    assert!(!node.replica().has_stopped());
    flip(node);
    // The header of each segment, the header of its first batch, and that batch's body.
    for offset in [20, 4_100, 4_150] {
        let segments = node.files("wal").into_iter().filter(|file| node.disk.content(file).len() > 4_150);
        let flip_all = || segments.clone().for_each(|file| node.disk.flip_bit(&file, offset));
        flip_all();
        assert!(verify().await.1.is_some_and(|reason| reason.contains("a checksum is wrong")), "{offset}");
        flip_all();
    }
    node.disk.flip_bit(&store.dir().join("node"), 20);
    assert_eq!(verify().await, (None, None));
    group.nodes[0].kill();
    group.nodes[0].start().await.unwrap();
    group.check().await;
}
