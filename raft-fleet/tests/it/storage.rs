//! Tests of a node's files: their sizes, and a full disk.

use raft_fleet::Fleet;
use raft_fleet::rafted_value::StoreConfig;

use crate::harness::{Int, World, increment, real, shutdown_all, start, within};

const MIB: u64 = 1 << 20;

async fn start_with(world: &World, segment_bytes: u64) -> Fleet {
    let config = StoreConfig::default().with_segment_bytes(segment_bytes).unwrap();
    let fleet = start(&|| world.builder(0).store_config(config.clone())).await;
    within("ready", fleet.ready()).await.unwrap();
    fleet
}

/// Returns the size of the largest log file.
fn longest(world: &World) -> u64 {
    let files = std::fs::read_dir(world.directory(0).join("wal")).unwrap();
    files.map(|file| file.unwrap().metadata().unwrap().len()).max().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_files_have_the_size_that_is_configured_at_each_start() {
    let world = real(1, 1).on_disk();
    let mut count = 0;
    for segment_bytes in [16 * MIB, 24 * MIB] {
        let fleet = start_with(&world, segment_bytes).await;
        if count == 0 {
            fleet.add_group::<Int>("g", 1).await.unwrap();
        }
        // The files grow little by little while commands are written.
        let prepared = async {
            while longest(&world) < segment_bytes {
                assert_eq!(increment(&fleet, "g").await, count);
                count += 1;
            }
        };
        within("a file of the full size", prepared).await;
        assert_eq!(longest(&world), segment_bytes);
        shutdown_all(vec![fleet]).await;
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_full_disk_keeps_running_and_stores_the_list_of_nodes_later() {
    use crate::harness::eventually;

    let world = real(1, 2).on_disk();
    let mut fleets = world.start_all(0..1).await;
    // The node saves its state by first writing the temporary file `node.tmp`. Make that file a link to /dev/full, so
    // that each write fails as on a full disk.
    let unfinished = world.directory(0).join("node.tmp");
    eventually("the link is created", || std::os::unix::fs::symlink("/dev/full", &unfinished).ok()).await;
    // An earlier write may still be ending, so only the second node's address shows a later one.
    let (store, second) = (fleets[0].store().clone(), world.address(1).to_string());
    let has_second = || store.node().extra.windows(second.len()).any(|part| part == second.as_bytes());
    fleets.extend(world.start_all(1..2).await);
    fleets[0].add_group::<Int>("g", 2).await.unwrap();
    assert_eq!(increment(&fleets[0], "g").await, 0);
    assert!(!has_second());

    std::fs::remove_file(&unfinished).unwrap();
    eventually("the list is stored", has_second).await;
    assert_eq!(increment(&fleets[0], "g").await, 1);
    shutdown_all(fleets).await;
}
