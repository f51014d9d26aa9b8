//! Tests shards in which many keys are due: a burst of timeouts, and keys that stay due after their timeouts.

use raft_kv::{KeyedTypes, Policy};

use crate::harness::{DEADLINE, eventually, simulated, start_with, stop};
use crate::values::{List, ListCommand, STUBBORN};

#[tokio::test(start_paused = true)]
async fn a_timeout_runs_although_999_earlier_keys_stay_due() {
    let node = start_with(&simulated(1), 0, KeyedTypes::new().with::<List>()).await;
    node.ready().await;
    let policy = Policy::new().with_shards(1..=1).unwrap();
    let alarms = node.create_keyspace::<List>("alarms", policy).timeout(DEADLINE).await.unwrap();
    let stubborn = (0..999).map(|number| (format!("{STUBBORN}{number}"), ListCommand::Until(Some(1))));
    assert!(alarms.command_many(stubborn).timeout(DEADLINE).await.unwrap().iter().all(Result::is_ok));
    alarms.command("last", ListCommand::Until(Some(2))).await.unwrap();
    let keys = || node.led_shards::<List>("alarms").first()?.read(|shard, _| shard.stats().keys);
    eventually("the last key is removed", || keys().filter(|keys| *keys == 999)).await;
    stop(node).await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_timeouts_needs_few_log_entries() {
    let node = start_with(&simulated(1), 0, KeyedTypes::new().with::<List>()).await;
    node.ready().await;
    let policy = Policy::new().with_shards(1..=1).unwrap();
    let alarms = node.create_keyspace::<List>("alarms", policy).timeout(DEADLINE).await.unwrap();
    let shard = node.led_shards::<List>("alarms").remove(0);
    let due = shard.latest_log_time().as_millis() + 10_000;
    let burst = (0..2_400).map(|number| (format!("k{number}"), ListCommand::Until(Some(due))));
    assert!(alarms.command_many(burst).timeout(DEADLINE).await.unwrap().iter().all(Result::is_ok));
    let state = || shard.read(|shard, context| (shard.stats().keys, context.index()));
    let (keys, before) = state().unwrap();
    assert_eq!(keys, 2_400);
    let (_, after) = eventually("all keys are removed", || state().filter(|(keys, _)| *keys == 0)).await;
    assert!(after - before <= 6, "{} log entries", after - before);
    drop(shard);
    stop(node).await;
}
