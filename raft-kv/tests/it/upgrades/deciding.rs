//! Tests that the leader still decides commands and timeouts while its shard writes an older version.

use std::time::Duration;

use raft_kv::{KeyedTypes, KeyedValue, Policy, Shard};
use rafted_value::{Forms, Value};

use super::Longs;
use crate::harness::{eventually, simulated, start_with, stop, within};
use crate::values::Versions;

#[tokio::test(start_paused = true)]
async fn commands_and_timeouts_are_decided_in_the_older_version_during_an_upgrade() {
    let kv = start_with(&simulated(1), 0, KeyedTypes::new().with::<Versions>()).await;
    eventually("the newest formats", || kv.fleet().written_forms() == Forms::NEWEST).await;
    kv.follow_ticks(Duration::from_millis(100));
    kv.put_keyspace("v", Versions::NAME, Policy::new().with_shards(1..=1).unwrap()).await.unwrap();
    let keys = kv.keyspace::<Versions>("v");
    keys.command("k", 0).await.unwrap();
    let timed_out = async {
        while keys.query("k", ()).await.unwrap().len() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within("the timeout", timed_out).await;
    assert_eq!(keys.query("k", ()).await, Ok(vec![(1, 1); 2]));
    stop(kv).await;
}

/// Otherwise the shard would keep its old rules for as long as one of its replicas is down.
#[tokio::test(start_paused = true)]
async fn an_idle_shard_switches_to_the_newest_format_after_the_release() {
    let kv = start_with(&simulated(1).upgraded(), 0, KeyedTypes::new().with::<Longs>()).await;
    kv.put_keyspace("idle", Longs::NAME, Policy::new().with_shards(1..=1).unwrap()).await.unwrap();
    let version = || kv.led_shards::<Longs>("idle").first()?.read(|_, context| context.written_version())?;
    assert_eq!(eventually("the shard has a leader", version).await, Shard::<Longs>::version_in(Forms::OLDEST));
    kv.fleet().release_upgrade(Duration::from_secs(10)).await.unwrap();
    eventually("the shard switches", || version() == Some(<Shard<Longs> as Value>::VERSION)).await;
    stop(kv).await;
}
