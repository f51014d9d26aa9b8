//! Tests a keyed value that sets no option.

use std::time::Duration;

use futures_util::future::try_join_all;
use raft_kv::rafted_value::{Context, LogTime, messages};
use raft_kv::{KeyedTypes, KeyedValue, Keyspace, Kv, KvError, Outcome, Policy, Rows};
use tokio::time::sleep;

use crate::harness::{DEADLINE, WAIT, World, within};

messages! {
    #[derive(Default)]
    struct Lease { until: Option<LogTime>, is_stuck: bool, note: String, rows: Option<Rows> }
    enum Order { Take { is_stuck: bool }, Note(u32), AddRows, AdvanceTime }
    struct Namesake;
}

impl KeyedValue for Lease {
    const NAME: &'static str = "lease";
    type Command = Order;
    type Reply = ();
    type Query = ();
    type Answer = LogTime;

    fn command_in(context: &Context<'_>, _: Option<&Self>, _: &str, order: Order) -> Outcome<Self, ()> {
        let mut next = Self::default();
        match order {
            Order::Take { is_stuck } => {
                (next.until, next.is_stuck) = (Some(context.log_time() + Duration::from_secs(1)), is_stuck);
            }
            Order::Note(bytes) => next.note = "n".repeat(bytes as usize),
            Order::AddRows => next.rows = Some(Rows::default()),
            Order::AdvanceTime => context.advance_log_time(context.log_time()),
        }
        Outcome::set(next, ())
    }

    /// The type lacks `rows_mut`.
    fn rows(&self) -> Option<&Rows> {
        self.rows.as_ref()
    }

    fn deadline(&self) -> Option<LogTime> {
        self.until
    }

    fn timeout(_: &Context<'_>, current: &Self, _: &str) -> Outcome<Self, ()> {
        if current.is_stuck { Outcome::keep(()) } else { Outcome::remove(()) }
    }

    fn query(&self, _: &str, (): ()) -> LogTime {
        unreachable!()
    }

    fn query_in(&self, context: &Context<'_>, _: &str, (): ()) -> LogTime {
        context.log_time()
    }
}

impl KeyedValue for Namesake {
    const NAME: &'static str = "lease";
    type Command = ();
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn query(&self, _: &str, (): ()) {}
}

async fn one_node() -> (World, Kv, Keyspace<Lease>) {
    let world = World::new(1);
    let kv = within("open", Kv::open(world.builder(0), KeyedTypes::new().with::<Lease>())).await.unwrap();
    let leases = kv.open_keyspace("k", Policy::new().with_shards(1..=1).unwrap()).await.unwrap();
    (world, kv, leases)
}

#[tokio::test(start_paused = true)]
async fn timeouts_run_behind_many_stuck_ones_and_without_a_handle_of_the_node() {
    let (_world, kv, leases) = one_node().await;
    let fleet = kv.fleet().clone();
    drop(kv);
    let take = async |key: String, is_stuck| leases.command(&key, Order::Take { is_stuck }).timeout(DEADLINE).await;
    try_join_all((0..1_100).map(|key| take(format!("stuck {key}"), true))).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    take("late".into(), false).await.unwrap();
    WAIT.until("the lease ends", async || matches!(leases.query("late", ()).await, Err(KvError::KeyNotFound { .. })))
        .await;
    fleet.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn health_names_a_large_key_and_the_time_of_a_query_advances() {
    let (_world, kv, leases) = one_node().await;
    leases.command("big", Order::Note(1 << 20)).await.unwrap();
    let problem = WAIT.until("a report", async || kv.fleet().monitor().replica_health().problems.pop()).await;
    assert!(problem.code == "value_large" && problem.message.contains("the key \"big\""), "{problem}");
    leases.command("big", Order::Note(1)).await.unwrap();
    WAIT.until("the report ends", async || kv.fleet().monitor().replica_health().problems.is_empty()).await;

    let before = leases.query("big", ()).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    assert!(leases.query("big", ()).await.unwrap() >= before + Duration::from_secs(29));
    kv.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn mistakes_that_would_lose_data_are_refused() {
    let (world, kv, leases) = one_node().await;
    for (order, text) in [(Order::AddRows, "`rows_mut`"), (Order::AdvanceTime, "`RUNS_ON_LEADER`")] {
        let error = leases.command("a", order).await.unwrap_err();
        assert!(matches!(&error, KvError::Failed(why) if why.contains(text)), "{error}");
        assert!(error.to_string().matches("it panicked").count() <= 1, "{error}");
    }
    kv.shutdown().await;
    let refusal = Kv::open(world.builder(0), KeyedTypes::new().with::<Lease>().with::<Namesake>()).await.unwrap_err();
    assert!(refusal.to_string().contains("its own `NAME`"), "{refusal}");
}
