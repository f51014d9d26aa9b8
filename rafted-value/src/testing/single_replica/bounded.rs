//! Tests that the total size of the log and the snapshots stays bounded in a long run. The bound depends only on the
//! number of entries between snapshots.

use std::path::Path;

use super::*;
use crate::disk::{Disk, RealDisk};
use crate::storage::wal::{MIN_SEGMENT_BYTES, WalConfig, until_written};

const SEGMENT_BYTES: u64 = 4 * MIN_SEGMENT_BYTES;
const SNAPSHOT_AFTER: u64 = 50;
/// The size of the value. A snapshot of this size is stored in a file, not inline in the log.
const VALUE_BYTES: usize = 80_000;
const COMMAND_BYTES: usize = 2_000;
const ROUNDS: usize = 60;
const COMMANDS_PER_ROUND: usize = 100;
/// The maximum size of the log, regardless of the number of rounds. This limit leaves room for the commands of one
/// round, the entries that arrive while a snapshot is taken, and the entries that are kept after a snapshot. It also
/// leaves room for the log file that is being written, and for the preallocated spare files.
const MAX_LOG_BYTES: u64 = 24 * SEGMENT_BYTES;
const MAX_SNAPSHOT_FILES: usize = 3;

/// A value that keeps only the bytes of its last command.
#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Register(Vec<u8>);

impl Value for Register {
    const RUNS_ON_LEADER: bool = false;
    type Command = Vec<u8>;
    type Reply = ();
    type Query = ();
    type Answer = ();
    fn command(&mut self, bytes: Vec<u8>) {
        self.0 = bytes;
        self.0.resize(VALUE_BYTES, 7);
    }
    fn query(&self, (): ()) {}
}

fn sizes(dir: &Path) -> Vec<u64> {
    let lengths = RealDisk.list(dir).unwrap().into_iter().filter_map(|name| std::fs::metadata(dir.join(name)).ok());
    lengths.map(|found| found.len()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn log_and_snapshots_stay_bounded_over_a_long_run() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let log_config = WalConfig::default().with_segment_bytes(SEGMENT_BYTES);
    let store = Store::open_with(disk, dir.path(), "n1", log_config).unwrap();
    let config = GroupConfig::default().with_snapshot_after_entries(SNAPSHOT_AFTER).unwrap();
    let replica = start_as(&store, "register", config, ValueFactory::of::<Register>(None)).await;
    let command = encode_command::<Register>(&vec![7; COMMAND_BYTES], None, 0).unwrap();
    for round in 0..ROUNDS {
        let proposals = (0..COMMANDS_PER_ROUND).map(|_| replica.propose(command.clone(), TIMEOUT));
        for outcome in futures_util::future::join_all(proposals).await {
            outcome.unwrap();
        }
        // Poll until the sizes are within the bounds. Commands do not wait for snapshots, so snapshots and purges may
        // lag behind.
        let is_bounded = || {
            let (log, snapshots) = (sizes(&dir.path().join("wal")), sizes(&dir.path().join("snapshots")));
            log.iter().sum::<u64>() <= MAX_LOG_BYTES && snapshots.len() <= MAX_SNAPSHOT_FILES
        };
        let deadline = std::time::Instant::now() + TIMEOUT;
        while !is_bounded() {
            let (log, snapshots) = (sizes(&dir.path().join("wal")), sizes(&dir.path().join("snapshots")));
            assert!(
                std::time::Instant::now() < deadline,
                "round {round}: {log:?}, {snapshots:?}, {:?}",
                replica.status()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
            // A purge frees its segments only with the log's next writes.
            until_written(|done| store.wal().flush(replica.status().replica.get(), done)).await.unwrap();
        }
    }
    let written = store.log_stats().bytes;
    assert!(written > 5 * MAX_LOG_BYTES, "{written} bytes were written, which is too little for this test");
    replica.shutdown().await;
    store.close().await;
}
