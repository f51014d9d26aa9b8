//! Tests that a single-member group answers immediately, even when it has just started. The test measures virtual time,
//! which advances only while all tasks are waiting.

use std::path::Path;

use tokio::time::Instant;

use super::*;
use crate::clock::SystemClock;
use crate::disk::faulty::FaultyDisk;
use crate::runtime::Scope;
use crate::storage::wal::{AppendStep, Appender, WalConfig};

/// The pause between two steps of the appender, which writes the log to disk. The test drives the appender step by
/// step.
const STEP: Duration = Duration::from_millis(1);
/// The maximum latency of a command. This limit is below the minimum election timeout, so the test fails if a command
/// has to wait for an election. Most of the latency comes from the simulated worker threads, which delay some jobs at
/// random.
const MAX_LATENCY: Duration = Duration::from_millis(40);

async fn write(mut appender: Appender) {
    while appender.step() != AppendStep::Stopped {
        tokio::time::sleep(STEP).await;
        if appender.retry_full_disk() == AppendStep::Stopped {
            return;
        }
    }
}

#[test]
fn a_group_of_one_answers_immediately() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        for seed in 0..20 {
            let scope = Scope::new(seed);
            let config = WalConfig::default().with_segment_bytes(256 * 1024);
            let (disk, clock) = (Arc::new(FaultyDisk::default()), Arc::new(SystemClock::default()));
            let (store, appender) =
                scope.run(async { Store::open_stepped(disk, Path::new("/data"), "n1", clock, config) }).await.unwrap();
            scope.spawn(write(appender));
            let lives = scope.spawn(async move {
                let begun = Instant::now();
                let replica = start(&store, "g").await;
                assert!(begun.elapsed() < 3 * MAX_LATENCY, "seed {seed}: {:?} to become leader", begun.elapsed());
                for _ in 0..10 {
                    let begun = Instant::now();
                    add(&replica, 1).await;
                    assert!(begun.elapsed() < MAX_LATENCY, "seed {seed}: {:?} for a command", begun.elapsed());
                }
                replica.shutdown().await;
            });
            lives.await.unwrap();
            scope.end();
        }
    });
}
