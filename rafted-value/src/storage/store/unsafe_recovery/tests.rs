//! Simulates a power loss at each disk operation while a recovery plan is applied. After the restart, the plan must be
//! applied either completely or not at all.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::super::StoreEnvironment;
use super::*;
use crate::disk::Disk;
use crate::disk::faulty::{Fault, FaultyDisk};
use crate::membership::unsafe_recovery::plan;
use crate::raft_types::Membership;
use crate::status::Member;
use crate::storage::wal::{LogEntry, MIN_SEGMENT_BYTES, SnapshotPointer, WalConfig};

fn open(disk: &FaultyDisk) -> Result<Store, StoreError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let config = WalConfig::default().with_segment_bytes(MIN_SEGMENT_BYTES);
    Store::open_in(StoreEnvironment::system(), disk, PathBuf::from("/n1"), "n1".into(), |disk, dir| {
        Wal::open(disk, dir, config)
    })
}

async fn appended(store: &Store, replica: ReplicaId, entries: Vec<LogEntry>) {
    store.write_log(|done| store.inner.wal.append(replica.get(), entries, done)).await.unwrap();
}

/// Returns the disk of a store that holds one replica of a group of three. The replica has a vote in term 3 and ten
/// entries.
async fn used() -> FaultyDisk {
    let disk = FaultyDisk::default();
    let store = open(&disk).unwrap();
    let replica = store.create_replica("g", 0, b"detail".to_vec()).await.unwrap();
    let member =
        |n: u64| Member { name: format!("n{n}"), node: n, zone: String::new(), decided_at: 0, addresses: Vec::new() };
    let ids = [replica.get(), 2, 3];
    let nodes: BTreeMap<u64, Member> = ids.into_iter().zip(1..).map(|(id, n)| (id, member(n))).collect();
    let membership = Membership::new(vec![ids.into()], nodes).unwrap();
    let first = encode_payload(&openraft::EntryPayload::Membership(membership));
    let blank = encode_payload(&openraft::EntryPayload::Blank);
    let entries = (0..10).map(|index| LogEntry {
        term: 1,
        index,
        payload: if index == 0 { first.clone() } else { blank.clone() },
    });
    appended(&store, replica, entries.collect()).await;
    store.inner.wal.save_committed(replica.get(), LogPosition { term: 1, index: 7 });
    let vote = VoteRecord { term: 3, voted_for: 2, committed: true };
    store.write_log(|done| store.inner.wal.save_vote(replica.get(), vote, done)).await.unwrap();
    store.close().await;
    disk
}

async fn reports(store: &Store) -> Vec<RecoveryReport> {
    store.recovery_reports().await.unwrap()
}

#[tokio::test]
async fn a_plan_is_applied_once_and_is_refused_if_the_replica_has_changed() {
    let disk = used().await;
    let store = open(&disk).unwrap();
    let before = reports(&store).await;
    assert_eq!(before[0].members.replicas.len(), 3);
    assert!(before[0].members.committed);
    let plan = plan(&before).unwrap();
    assert_eq!(plan.uncertain_entries, 2);
    let claim = store.claim(plan.chosen).unwrap();
    assert!(matches!(store.recover(&plan).await, Err(RecoveryError::Running { .. })));
    drop(claim);
    let other = RecoveryPlan { members: BTreeMap::new(), ..plan.clone() };
    assert_eq!(store.recover(&other).await.unwrap(), Recovered::NotHere);
    assert_eq!(reports(&store).await, before, "a refused plan must change nothing");
    // Mark the replica as removed. A running replica can set this mark by mistake if another node applies the plan
    // first. The test later sets the mark again, to simulate a crash between writing the plan and clearing the mark.
    store.note_removed(plan.chosen).await.unwrap();
    assert_eq!(store.recover(&plan).await.unwrap(), Recovered::Done);
    assert!(!store.is_removed(plan.chosen), "the replica is a member again");
    store.note_removed(plan.chosen).await.unwrap();
    assert_eq!(store.recover(&plan).await.unwrap(), Recovered::AlreadyDone);
    assert!(!store.is_removed(plan.chosen), "the replica is a member again");
    assert_eq!(store.recover(&plan).await.unwrap(), Recovered::AlreadyDone);
    let after = &reports(&store).await[0];
    assert_eq!((after.incarnation, after.term), (1, 3 + (1 << 20)));
    assert_eq!(after.last, Some(LogPosition { term: plan.term, index: 10 }));
    assert_eq!(after.members.replicas, plan.members);
    assert_eq!(store.replicas()[0].detail, b"detail");
    let again = RecoveryPlan { term: plan.term + 1, ..plan.clone() };
    assert!(matches!(store.recover(&again).await, Err(RecoveryError::Changed { .. })));
    store.close().await;
}

#[tokio::test]
async fn a_crash_at_any_operation_leaves_all_of_a_recovery_or_nothing() {
    let base = used().await;
    let store = open(&base).unwrap();
    let before = reports(&store).await;
    let plan = plan(&before).unwrap();
    store.close().await;
    drop(store);
    let whole = base.reopen();
    let store = open(&whole).unwrap();
    let opened = whole.operations();
    store.recover(&plan).await.unwrap();
    let after = reports(&store).await;
    let operations = whole.operations();
    drop(store);
    assert!(operations > opened, "the plan is written to the disk");
    let mut outcomes = [0, 0];
    for at in opened..operations {
        for seed in 0..20 {
            let disk = base.reopen();
            let store = open(&disk).unwrap();
            disk.fail_at(at, Fault::Crash);
            let told = store.recover(&plan).await;
            drop(store);
            let store = open(&disk.restart(seed)).unwrap();
            let found = reports(&store).await;
            assert!(found == before || found == after, "crash at {at}, seed {seed}: {found:#?}");
            assert!(told.is_err() || found == after, "crash at {at}, seed {seed}: acknowledged, but lost");
            outcomes[usize::from(found == after)] += 1;
            // A retry must complete the recovery.
            assert!(matches!(store.recover(&plan).await.unwrap(), Recovered::Done | Recovered::AlreadyDone));
            assert_eq!(reports(&store).await, after);
            store.close().await;
        }
    }
    assert!(outcomes.iter().all(|count| *count > 0), "both outcomes must occur: {outcomes:?}");
}

#[tokio::test]
async fn recovery_drops_the_entries_of_a_log_that_ends_before_its_snapshot() {
    // Simulate a power loss during the installation of a snapshot. The log points to the snapshot, but the older
    // entries are not purged yet.
    for (term, index) in [(2, 20), (2, 5)] {
        let disk = used().await;
        let store = open(&disk).unwrap();
        let replica = store.replicas()[0].replica;
        let snapshot = LogPosition { term, index };
        let mut meta = crate::codec::Writer::default();
        let member =
            |n: u64| Member { name: format!("n{n}"), node: n, zone: String::new(), decided_at: 0, addresses: vec![] };
        let nodes = BTreeMap::from([(replica.get(), member(1)), (4, member(4)), (5, member(5))]);
        let membership = Membership::new(vec![nodes.keys().copied().collect()], nodes).unwrap();
        let last_membership = StoredMembership::new(Some(log_id(2, index - 1)), membership);
        let last_log_id = Some(log_id(term, index));
        crate::raft_types::SnapshotMeta { last_log_id, last_membership }.write(&mut meta);
        let meta = meta.into_bytes();
        let pointer =
            SnapshotPointer { position: Some(snapshot), meta, file: String::new(), inline: Bytes::from_static(b"s") };
        store.write_log(|done| store.inner.wal.save_snapshot(replica.get(), pointer, done)).await.unwrap();
        let reports = reports(&store).await;
        let names: Vec<_> = reports[0].members.replicas.values().map(|member| member.node).collect();
        assert!(names.contains(&5), "the snapshot's newer membership must win: {names:?}");
        let plan = plan(&reports).unwrap();
        assert_eq!(store.recover(&plan).await.unwrap(), Recovered::Done);
        store.close().await;
        drop(store);
        let store = open(&disk).unwrap();
        let state = store.inner.wal.state(replica.get()).unwrap();
        assert_eq!(state.last, Some(LogPosition { term: plan.term, index: index + 1 }), "follows the snapshot");
        assert_eq!(state.last_purged, Some(snapshot));
        store.close().await;
    }
}
