//! Tests shards in which many keys are due: a burst of timeouts, and keys that stay due after their timeouts.

use raft_kv::{KeyedTypes, KeyedValue, Outcome, Policy};
use rafted_value::{Context, LogTime};

use crate::harness::{DEADLINE, eventually, simulated, start_with, stop};

rafted_value::messages! {
    /// A value with a deadline. If it is stubborn, its timeout changes nothing.
    struct Alarm { due: u64, is_stubborn: bool }
}

impl KeyedValue for Alarm {
    const NAME: &'static str = "alarm";
    type Command = Self;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(_: Option<&Self>, _: &str, alarm: Self) -> Outcome<Self, ()> {
        Outcome::set(alarm, ())
    }

    fn query(&self, _: &str, (): ()) {}

    fn deadline(&self) -> Option<LogTime> {
        Some(LogTime::from_millis(self.due))
    }

    fn timeout(_: &Context<'_>, current: &Self, _: &str) -> Outcome<Self, ()> {
        if current.is_stubborn { Outcome::keep(()) } else { Outcome::remove(()) }
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_runs_although_999_earlier_keys_stay_due() {
    let node = start_with(&simulated(1), 0, KeyedTypes::new().with::<Alarm>()).await;
    node.ready().await;
    let policy = Policy::new().with_shards(1..=1).unwrap();
    let alarms = node.create_keyspace::<Alarm>("alarms", policy).timeout(DEADLINE).await.unwrap();
    let stubborn = (0..999).map(|number| (format!("k{number}"), Alarm { due: 1, is_stubborn: true }));
    assert!(alarms.command_many(stubborn).timeout(DEADLINE).await.unwrap().iter().all(Result::is_ok));
    alarms.command("last", Alarm { due: 2, is_stubborn: false }).await.unwrap();
    let keys = || node.led_shards::<Alarm>("alarms").first()?.read(|shard, _| shard.stats().keys);
    eventually("the last key is removed", || keys().filter(|keys| *keys == 999)).await;
    stop(node).await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_timeouts_needs_few_log_entries() {
    let node = start_with(&simulated(1), 0, KeyedTypes::new().with::<Alarm>()).await;
    node.ready().await;
    let policy = Policy::new().with_shards(1..=1).unwrap();
    let alarms = node.create_keyspace::<Alarm>("alarms", policy).timeout(DEADLINE).await.unwrap();
    let shard = node.led_shards::<Alarm>("alarms").remove(0);
    let due = shard.latest_log_time().as_millis() + 10_000;
    let burst = (0..2_400).map(|number| (format!("k{number}"), Alarm { due, is_stubborn: false }));
    assert!(alarms.command_many(burst).timeout(DEADLINE).await.unwrap().iter().all(Result::is_ok));
    let state = || shard.read(|shard, context| (shard.stats().keys, context.index()));
    let (keys, before) = state().unwrap();
    assert_eq!(keys, 2_400);
    let (_, after) = eventually("all keys are removed", || state().filter(|(keys, _)| *keys == 0)).await;
    assert!(after - before <= 6, "{} log entries", after - before);
    drop(shard);
    stop(node).await;
}
