//! Tests of snapshots that carry a table to another member.

use std::time::Duration;

use super::group::{Group, eventually, settle};
use crate::storage::snapshot::SnapshotLimits;

#[tokio::test(start_paused = true)]
async fn a_member_that_joins_under_constant_writes_and_frequent_snapshots_needs_one_transfer() {
    let mut group = Group::start(&[true, true], 8).await;
    assert!(group.write(30, 10).await);
    let slow = SnapshotLimits::default().with_sent_bytes_per_second(64 << 10).unwrap();
    group.leader().store().set_snapshot_limits(&slow);
    group.add(1).await;
    let mut commands = 0;
    while group.nodes[1].steps() != Some(group.acknowledged) {
        assert!(commands < 300, "the member still lags after {} transfers", group.transfers());
        assert!(group.write(1, 1).await);
        commands += 1;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(commands > 50, "the transfer must outlast several snapshots, but took {commands} commands");
    assert_eq!(group.transfers(), 1);
    group.check().await;
    eventually("the held entries are purged", || group.leader().replica().log_entries().len() < 20).await;
}

#[tokio::test(start_paused = true)]
async fn stores_with_and_without_an_engine_send_each_other_snapshots() {
    let mut group = Group::start(&[true, false, true], 8).await;
    assert!(group.write(30, 10).await);
    group.add(1).await;
    settle().await;
    let [first, second] = [0, 1].map(|node| group.nodes[node].replica().spec().replica);
    let leader = group.leader().replica();
    leader.change_voters([first, second].into(), leader.status().members.position, 0).await.unwrap();
    leader.transfer_leader(second).await.unwrap();
    group.leader = 1;
    group.until_writable().await;
    assert!(group.write(30, 10).await);
    assert_eq!(group.transfers(), 1);
    group.add(2).await;
    group.check().await;
    // A leader without a tree does not hold its log, so it may need a second transfer.
    assert!(group.transfers() > 1);
    assert_eq!([0, 1, 2].map(|node| group.nodes[node].files("tables").len()), [1, 0, 1]);

    for node in &mut group.nodes {
        node.lose_power(0);
        node.start().await.unwrap();
    }
    group.leader = eventually("a leader", || group.nodes.iter().position(|node| node.replica().leads())).await;
    group.check().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_refuses_a_snapshot_that_cannot_fit_and_needs_room_for_only_one_copy() {
    let mut group = Group::start(&[true, true], 8).await;
    assert!(group.write(20, 100).await);
    settle().await;
    let (table_bytes, member) = (group.leader().stats().disk_bytes, &group.nodes[1]);
    member.disk.set_capacity(Some(table_bytes));
    group.add(1).await;
    let (name, needed) = eventually("the snapshot is refused", || member.store().space().unfit_snapshots().pop()).await;
    assert!(name == "g" && needed.abs_diff(table_bytes) < table_bytes / 8, "{needed} of {table_bytes} bytes");
    assert_eq!((group.transfers(), member.disk.is_full()), (0, false));
    assert_eq!(group.leader().store().space().temporary_disk_bytes().await, needed, "the leader's copy is temporary");

    member.disk.set_capacity(Some(member.disk.used_bytes() + table_bytes * 3 / 2));
    group.check().await;
    assert_eq!((group.transfers(), group.nodes[1].store().space().unfit_snapshots()), (1, vec![]));
}
