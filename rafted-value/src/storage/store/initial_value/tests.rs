//! Simulates a power loss at each disk operation while a group is created with an initial value. After the restart,
//! either the group must exist and have its value, or it must not exist at all.

use std::path::PathBuf;
use std::sync::Arc;

use super::super::StoreEnvironment;
use super::*;
use crate::disk::Disk;
use crate::disk::faulty::{Fault, FaultyDisk};
use crate::error::StoreError;
use crate::storage::wal::{MIN_SEGMENT_BYTES, Wal, WalConfig};
use crate::value::Value;

crate::messages! {
    #[derive(Default)]
    struct Text { text: String }
}

impl Value for Text {
    crate::testing::no_requests!();
}

fn open(disk: &FaultyDisk) -> Result<Store, StoreError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let config = WalConfig::default().with_segment_bytes(MIN_SEGMENT_BYTES);
    Store::open_in(StoreEnvironment::system(), disk, PathBuf::from("/n1"), "n1".into(), |disk, dir| {
        Wal::open(disk, dir, config)
    })
}

const TIME: LogTime = LogTime::from_millis(1_000);

/// Returns the id of the store's replica, and a membership of three replicas that includes this replica.
fn members(store: &Store) -> (ReplicaId, BTreeMap<ReplicaId, Member>) {
    let own = store.replicas()[0].replica;
    let ids = [own].into_iter().chain([2, 3].map(|id| ReplicaId::new(id).unwrap()));
    let member =
        |n: u64| Member { name: format!("n{n}"), node: n, zone: String::new(), decided_at: 0, addresses: Vec::new() };
    (own, ids.zip((1..).map(member)).collect())
}

async fn found(store: &Store, text: &str) -> Result<(), InitializeError> {
    let (own, members) = members(store);
    let value = EncodedValue::of(&Text { text: text.to_owned() }).unwrap();
    store.found(own, &members, value, TIME, &ValueFactory::of::<Text>(None)).await
}

/// Returns the number of members and the value in the replica's snapshot, or `None` if there is no snapshot.
async fn held(store: &Store) -> Option<(usize, String)> {
    let own = store.replicas()[0].replica;
    let (content, _) = store.snapshots_of(own).load(&ValueFactory::of::<Text>(None)).unwrap()?;
    assert_eq!(content.log_time, TIME);
    let text = content.value.as_any().downcast_ref::<Text>().unwrap().text.clone();
    let reports = store.recovery_reports().await.unwrap();
    assert!(reports[0].members.committed && reports[0].last.is_some());
    Some((reports[0].members.replicas.len(), text))
}

#[tokio::test]
async fn a_crash_at_any_operation_leaves_a_group_with_its_value_or_none() {
    // The snapshot of the first value is small enough to be stored in the log. The snapshot of the second value needs
    // its own file.
    for length in [10, 100 << 10] {
        let text = "x".repeat(length);
        let base = FaultyDisk::default();
        let store = open(&base).unwrap();
        store.create_replica("g", 1, Vec::new()).await.unwrap();
        store.close().await;
        drop(store);
        let whole = base.reopen();
        let store = open(&whole).unwrap();
        let opened = whole.operations();
        found(&store, &text).await.unwrap();
        let operations = whole.operations();
        assert_eq!(held(&store).await, Some((3, text.clone())));
        drop(store);
        let mut outcomes = [0, 0];
        for at in opened..operations {
            for seed in 0..10 {
                let disk = base.reopen();
                let store = open(&disk).unwrap();
                disk.fail_at(at, Fault::Crash);
                let told = found(&store, &text).await;
                drop(store);
                let store = open(&disk.restart(seed)).unwrap();
                let held_then = held(&store).await;
                assert!(told.is_err() || held_then.is_some(), "crash at {at}, seed {seed}: acknowledged, but lost");
                outcomes[usize::from(held_then.is_some())] += 1;
                // Try to create the group again. This must succeed if the crash prevented the first creation, and fail
                // if the group already exists.
                let again = found(&store, &text).await;
                assert_eq!(again.is_ok(), held_then.is_none(), "crash at {at}, seed {seed}: {again:?}");
                assert_eq!(held(&store).await, Some((3, text.clone())), "crash at {at}, seed {seed}");
                store.close().await;
            }
        }
        assert!(outcomes.iter().all(|count| *count > 0), "both outcomes must occur: {outcomes:?}");
    }
}

#[tokio::test]
async fn only_a_replica_that_holds_nothing_and_does_not_run_is_founded() {
    let store = Store::memory("n1");
    store.create_replica("g", 1, Vec::new()).await.unwrap();
    let (own, members) = members(&store);
    let claim = store.claim(own);
    assert!(matches!(found(&store, "a").await, Err(InitializeError::NotAllowed(_))));
    drop(claim);
    found(&store, "a").await.unwrap();
    assert_eq!(found(&store, "b").await, Err(InitializeError::AlreadyInitialized));
    assert_eq!(held(&store).await, Some((3, "a".into())));
    store.create_replica("h", 1, Vec::new()).await.unwrap();
    let other = store.replicas().into_iter().find(|stored| stored.group == "h").unwrap().replica;
    let value = EncodedValue::of(&Text::default()).unwrap();
    let stranger = store.found(other, &members, value, TIME, &ValueFactory::of::<Text>(None)).await;
    assert!(matches!(stranger, Err(InitializeError::NotAllowed(_))), "{stranger:?}");
    store.close().await;
}

#[tokio::test]
async fn a_value_that_does_not_fit_on_the_disk_is_refused_until_there_is_room() {
    let (disk, text) = (FaultyDisk::default(), "x".repeat(2 << 20));
    let store = open(&disk).unwrap();
    store.create_replica("g", 1, Vec::new()).await.unwrap();
    disk.set_capacity(Some(disk.used_bytes() + (3 << 19)));
    let error = found(&store, &text).await.unwrap_err().to_string();
    assert!(error.contains("the disk is full: the value needs"), "{error}");
    assert!(held(&store).await.is_none());
    disk.set_capacity(None);
    found(&store, &text).await.unwrap();
    assert!(held(&store).await == Some((3, text)));
    store.close().await;
}
