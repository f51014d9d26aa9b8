//! Runs commands and takes snapshots in a store, and simulates a power loss at each write, sync or directory change.
//! After a restart, the store must have all acknowledged commands, and no command that was never proposed. It must also
//! keep the node's identity. The snapshot files on the disk must be exactly those to which the log points.

use std::path::Path;

use super::*;
use crate::disk::Disk;
use crate::disk::faulty::{Fault, FaultyDisk};
use crate::error::StoreError;
use crate::storage::wal::WalConfig;

const DIR: &str = "/data";
/// The size of a command. A snapshot that contains two such commands is stored in a file.
const BYTES: usize = 40_000;

/// The workload's results up to the injected fault.
#[derive(Debug, Default)]
struct Progress {
    /// The node's id at the first start.
    node_id: Option<u64>,
    boot: u64,
    /// How many commands were acknowledged. The commands have the serial numbers 1, 2, ...
    acknowledged: u64,
    /// How many commands were proposed.
    proposed: u64,
}

fn open(disk: &FaultyDisk) -> Result<Store, StoreError> {
    let config = WalConfig::default().with_segment_bytes(256 * 1024);
    Store::open_with(Arc::new(disk.clone()), Path::new(DIR), "n1", config)
}

/// Runs commands, takes snapshots and purges the log, until everything is done or the disk fails.
async fn work(disk: &FaultyDisk, progress: &mut Progress) -> Option<()> {
    let store = open(disk).ok()?;
    progress.node_id = Some(store.node().node_id);
    progress.boot = store.node().boot;
    let replica = try_start(&store).await?;
    let done = commands(&replica, progress).await;
    replica.shutdown().await;
    store.close().await;
    done
}

async fn try_start(store: &Store) -> Option<UntypedReplica> {
    let replica = match store.replicas().first() {
        Some(stored) => stored.replica,
        None => store.create_replica("g", 3, Vec::new()).await.ok()?,
    };
    let cluster = ClusterTag::default();
    // Use a short snapshot interval, so that the log is purged after each snapshot.
    let config = GroupConfig::default().with_snapshot_after_entries(4).unwrap();
    let spec = ReplicaSpec { group: "g".into(), incarnation: 3, replica, cluster, config, is_alone: false };
    let started = UntypedReplica::start(store, spec, ValueFactory::of::<Bag>(None), Arc::new(NoNetwork)).await.ok()?;
    // Ignore the error if the group was created before.
    let _ = started.initialize([(replica, Member::default())].into()).await;
    started.elect().await;
    let mut changes = started.status_changes();
    while !matches!(started.status().role, Role::Leader | Role::Stopped) {
        let _ = tokio::time::timeout(TIMEOUT, changes.changed()).await.unwrap();
    }
    Some(started)
}

async fn commands(replica: &UntypedReplica, progress: &mut Progress) -> Option<()> {
    for _ in 0..3 {
        for _ in 0..3 {
            progress.proposed += 1;
            let mut bytes = vec![7; BYTES];
            bytes[..8].copy_from_slice(&progress.proposed.to_le_bytes());
            replica.propose(encode_command::<Bag>(&bytes, None, 0).unwrap(), TIMEOUT).await.ok()?;
            progress.acknowledged += 1;
        }
        let last = replica.status().applied?.index;
        let mut changes = replica.status_changes();
        while replica.status().snapshot.is_none_or(|snapshot| snapshot.index < last) {
            if replica.status().role == Role::Stopped {
                return None;
            }
            // Repeat the request, because the replica ignores it while an earlier snapshot is still in progress.
            replica.snapshot().await;
            let _ = tokio::time::timeout(Duration::from_millis(5), changes.changed()).await;
        }
    }
    Some(())
}

/// Starts a node on the disk that a crash has left behind, and checks the node's state.
async fn check(disk: FaultyDisk, progress: &Progress, context: &str) {
    let store = open(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    let node = store.node();
    if let Some(node_id) = progress.node_id {
        assert!(node.node_id == node_id && node.boot > progress.boot, "{context}: {node:?} after {progress:?}");
    }
    let snapshots = disk.list(&Path::new(DIR).join("snapshots")).unwrap();
    let pointed: Vec<String> = store
        .replicas()
        .iter()
        .filter_map(|replica| store.wal().state(replica.replica.get()).unwrap().snapshot.map(|pointer| pointer.file))
        .filter(|file| !file.is_empty())
        .collect();
    assert_eq!(snapshots, pointed, "{context}");
    if progress.acknowledged == 0 && store.replicas().is_empty() {
        return;
    }
    let replica = try_start(&store).await.unwrap_or_else(|| panic!("{context}: the start failed"));
    assert_eq!(replica.status().role, Role::Leader, "{context}");
    // Wait until the new leader's first entry is applied. By then, all previously committed entries are applied, too.
    let mut applied = replica.applied();
    let last = replica.status().last_log_index.unwrap();
    tokio::time::timeout(TIMEOUT, applied.wait_for(|&count| count > last)).await.unwrap().unwrap();
    let serials = |bag: &Bag| bag.0.iter().map(|bytes| u64::from_le_bytes(bytes[..8].try_into().unwrap())).collect();
    let found: Vec<u64> = replica.read_local(|bag: &Bag, _| serials(bag)).unwrap();
    let count = found.len() as u64;
    assert_eq!(found, (1..=count).collect::<Vec<_>>(), "{context}");
    assert!(progress.acknowledged <= count && count <= progress.proposed, "{context}: {count} of {progress:?}");
    replica.shutdown().await;
    store.close().await;
}

/// How much unsynced data survives a crash. Each pair holds two fractions: the first for disk sectors (file content),
/// and the second for directory changes (file names).
const KEPT: [(f64, f64); 4] = [(0.0, 0.0), (0.0, 1.0), (1.0, 0.0), (0.5, 0.5)];

async fn with_failing_operations(fault: Fault, step: usize, kept: &[(f64, f64)]) {
    let whole = FaultyDisk::default();
    work(&whole, &mut Progress::default()).await.unwrap();
    let operations = whole.operations();
    assert!(operations > 60, "{operations}");
    let mut interrupted = 0;
    for at in (0..operations).step_by(step) {
        let disk = FaultyDisk::default();
        disk.fail_at(at, fault);
        let mut progress = Progress::default();
        interrupted += usize::from(work(&disk, &mut progress).await.is_none());
        for &(sectors, names) in kept {
            let context = format!("{fault:?} at {at} of {operations}, keeping {sectors} of sectors, {names} of names");
            check(disk.restart_keeping(sectors, names, at), &progress, &context).await;
        }
        if fault == Fault::Fail {
            // After a failed sync, the data is not durable, but a new process can still read it from the page cache.
            check(disk.reopen(), &progress, &format!("{fault:?} at {at} of {operations}, process restarted")).await;
        }
    }
    assert!(interrupted * step > 50, "{interrupted}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_lost_at_an_operation_of_a_store_with_snapshots_loses_nothing_acknowledged() {
    with_failing_operations(Fault::Crash, 11, &KEPT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn power_lost_at_any_operation_of_a_store_with_snapshots_loses_nothing_acknowledged() {
    with_failing_operations(Fault::Crash, 1, &KEPT[..2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_power_loss_that_drops_unsynced_names_or_half_of_the_unsynced_data_loses_nothing_acknowledged() {
    with_failing_operations(Fault::Crash, 1, &KEPT[2..]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn any_operation_of_a_store_with_snapshots_that_fails_loses_nothing_acknowledged() {
    with_failing_operations(Fault::Fail, 5, &KEPT).await;
}
