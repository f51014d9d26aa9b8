//! Tests the error of a bulk removal that fails midway.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_failed_removal_reports_the_removed_keys_of_all_shards() {
    // Enough keys that each of the two shards needs two commands.
    const KEYS: u64 = 2_400;
    let (world, _, keyspace) = world(2);
    for number in 0..KEYS {
        keyspace.command(&format!("k{number}"), ()).await.unwrap();
    }
    // The first command at each shard runs, because `Reads(u32::MAX)` refuses nothing. Then one shard fails, and the
    // other removes the rest of its keys.
    let runs = Fault::Reads(u32::MAX);
    world.state.lock().faults = [runs, runs, Fault::Failed].into();
    let error = keyspace.remove_prefix("").await.unwrap_err();
    let left: u64 = world.state.lock().shards.values().map(|shard| shard.stats().keys).sum();
    assert!((1..1_000).contains(&left), "{left}");
    let KvError::Unknown(UnknownOutcome::Interrupted(reason)) = &error else { panic!("{error:?}") };
    assert!(reason.contains(&format!("after changing {} keys", KEYS - left)), "{reason}");
}
