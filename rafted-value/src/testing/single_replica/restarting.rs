//! Tests that a node can restart on a full disk. This matters because the node's Raft groups still need its votes and
//! its log entries.

use std::path::Path;

use super::*;
use crate::disk::Disk;
use crate::disk::faulty::FaultyDisk;
use crate::error::{CommandError, NotHappened};
use crate::replica::proposal::ProposeError;
use crate::storage::wal::WalConfig;

const DIR: &str = "/data";
const STARTS: u64 = 20;

fn open(disk: &FaultyDisk) -> Store {
    let config = WalConfig::default().with_segment_bytes(256 * 1024);
    Store::open_with(Arc::new(disk.clone()), Path::new(DIR), "n1", config).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_on_a_full_disk_under_a_new_boot_number_each_time() {
    let disk = FaultyDisk::default();
    let store = open(&disk);
    let replica = start(&store, "g").await;
    add(&replica, 3).await;
    replica.shutdown().await;
    store.close().await;
    let mut boot = store.node().boot;
    drop((replica, store));
    disk.set_capacity(Some(disk.used_bytes()));
    for start in 0..STARTS {
        let store = open(&disk);
        assert!(store.node().boot > boot, "start {start}: {} after {boot}", store.node().boot);
        boot = store.node().boot;
        store.close().await;
    }
    assert!(disk.is_full(), "the disk must be full");
    let store = open(&disk);
    let replica = restart(&store, store.replicas().remove(0)).await;
    let full = loop {
        match replica.propose(encode_command::<Bag>(&vec![7; COMMAND_BYTES], None, 0).unwrap(), TIMEOUT).await {
            Ok(_) => {}
            Err(refused) => break refused,
        }
    };
    let expected = ProposeError::Command(CommandError::NotHappened(NotHappened::DiskFull { group: "g".into() }));
    assert_eq!(full, expected);
    replica.shutdown().await;
}

#[tokio::test]
async fn a_full_disk_stops_a_start_only_if_new_types_must_be_recorded() {
    let disk = FaultyDisk::default();
    for (is_full, starts) in [(true, false), (false, true), (true, true)] {
        disk.set_capacity(None);
        let store = open(&disk);
        disk.set_capacity(is_full.then(|| disk.used_bytes()));
        let checked =
            store.check_types(vec![("g".into(), crate::hosting::ValueFactory::of::<Bag>(None), Vec::new())]).await;
        assert_eq!(checked.is_ok(), starts, "{checked:?}");
        assert_eq!(disk.open_to_read(&Path::new(DIR).join("types")).is_ok(), starts);
        store.close().await;
    }
}

#[tokio::test]
async fn leftover_files_of_a_crash_do_not_block_a_start_on_a_full_disk() {
    let disk = FaultyDisk::default();
    open(&disk).close().await;
    // The file `reserve` sets aside disk space for the node's identity file, which is rewritten at each start. Remove
    // `reserve`, to simulate the data directory of an older program that did not create it.
    disk.remove(&Path::new(DIR).join("reserve")).unwrap();
    let left = Path::new(DIR).join("snapshots/0000000000000001-0000000000000002.snap.tmp");
    disk.create(&left).unwrap().write_at(&[7; 100_000], 0).unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    let store = open(&disk);
    assert_eq!(store.node().boot, 2);
    assert!(disk.list(&Path::new(DIR).join("snapshots")).unwrap().is_empty());
    store.close().await;
}
