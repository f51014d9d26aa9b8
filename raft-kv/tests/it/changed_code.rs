//! Keyed values whose commands run on the leader, and the guards for those whose commands do not.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{join_all, try_join_all};
use raft_kv::rafted_value::{Context, LogTime, messages};
use raft_kv::{KeyedTypes, KeyedValue, Keyspace, Kv, KvError, Outcome, Policy, Rows, assert_replays};
use testkit::recorder::Recorded;
use tokio::time::sleep;

use crate::harness::{DEADLINE, WAIT, World, within};

/// Replicas are compared at least once within this time after a command.
const COMPARED_WITHIN: Duration = Duration::from_secs(70);

messages! {
    #[derive(Default)]
    struct Tickets { count: u64, due: Option<LogTime>, rows: Rows }
    enum Draw { Now, Later, Panic, Large, Remove }
}

/// Each run of a command gets another number.
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);

impl Tickets {
    fn draw(mut self, context: &Context<'_>, key: &str, rows: usize) -> (Self, u64) {
        let (number, mut drawn) = (NEXT_NUMBER.fetch_add(1, Ordering::Relaxed), self.rows.open(context, key, "drawn"));
        drawn.put(&number.to_be_bytes(), b"").unwrap();
        (0..rows).for_each(|row| drawn.put(&[row as u8], &vec![1; 1 << 20]).unwrap());
        self.rows.store(context, "drawn", drawn).unwrap();
        (Self { count: self.count + 1, ..self }, number)
    }
}

impl KeyedValue for Tickets {
    const NAME: &'static str = "tickets";
    type Command = Draw;
    type Reply = u64;
    /// Numbers that were drawn.
    type Query = Vec<u64>;
    /// The count, the number of rows, and whether each number has its row.
    type Answer = (u64, u64, bool);

    fn rows(&self) -> Option<&Rows> {
        Some(&self.rows)
    }

    fn rows_mut(&mut self) -> Option<&mut Rows> {
        Some(&mut self.rows)
    }

    fn command_in(context: &Context<'_>, current: Option<&Self>, key: &str, draw: Draw) -> Outcome<Self, u64> {
        let current = current.cloned().unwrap_or_default();
        let (next, number) = match draw {
            Draw::Now => current.draw(context, key, 0),
            Draw::Large => current.draw(context, key, 9),
            Draw::Later => (Self { due: Some(context.log_time() + Duration::from_secs(1)), ..current }, 0),
            Draw::Panic => panic!("the drum is stuck"),
            Draw::Remove => return Outcome::remove(0),
        };
        Outcome::set(next, number)
    }

    fn deadline(&self) -> Option<LogTime> {
        self.due
    }

    fn timeout(context: &Context<'_>, current: &Self, key: &str) -> Outcome<Self, ()> {
        Outcome::set(Self { due: None, ..current.clone().draw(context, key, 0).0 }, ())
    }

    fn query_in(&self, context: &Context<'_>, key: &str, numbers: Vec<u64>) -> Self::Answer {
        let drawn = self.rows.open(context, key, "drawn");
        (self.count, drawn.len(), numbers.iter().all(|number| drawn.get(&number.to_be_bytes()).is_some()))
    }

    fn query(&self, _: &str, _: Vec<u64>) -> Self::Answer {
        unreachable!()
    }
}

macro_rules! release {
    ($name:ident, $percent:literal, $on_leader:literal, $($field:tt)*) => {
        messages! { #[derive(Default)] struct $name { cents: u64, $($field)* } }

        impl KeyedValue for $name {
            raft_kv::versions!();
            const NAME: &'static str = "ledger";
            const RUNS_ON_LEADER: bool = $on_leader;
            type Command = u64;
            type Reply = u64;
            type Query = ();
            type Answer = u64;

            fn command(current: Option<&Self>, _: &str, sale: u64) -> Outcome<Self, u64> {
                let mut next = current.cloned().unwrap_or_default();
                next.cents += sale * $percent / 100;
                Outcome::set(next.clone(), next.cents)
            }

            fn query(&self, _: &str, (): ()) -> u64 {
                self.cents
            }
        }
    };
}

release!(Two, 2, false,);
release!(Three, 3, false,);
release!(TwoOnLeader, 2, true,);
release!(ThreeOnLeader, 3, true,);
release!(Noted, 3, true, #[since(2)] note: String);

async fn open<K: KeyedValue>(world: &World, node: usize) -> Result<Kv, raft_kv::raft_fleet::FleetError> {
    within("open", Kv::open(world.builder(node), KeyedTypes::new().with::<K>())).await
}

async fn cluster<K: KeyedValue>() -> (World, Vec<Kv>, Keyspace<K>) {
    let world = World::new(3).on_disk();
    let nodes = try_join_all((0..3).map(|node| open::<K>(&world, node))).await.unwrap();
    try_join_all(nodes.iter().map(async |kv| kv.open_keyspace::<K>("k", shards(1)).await)).await.unwrap();
    within("safe", nodes[0].fleet().wait_safe()).await;
    let keyspace = crate::harness::connect(&world, "app").await.keyspace("k");
    (world, nodes, keyspace)
}

fn shards(count: u32) -> Policy {
    Policy::new().with_shards(count..=count).unwrap()
}

/// Restarts a node with the release `K`, after a crash or an orderly stop.
async fn deploy<K: KeyedValue>(world: &World, nodes: &mut [Kv], node: usize, crashes: bool) {
    if crashes {
        testkit::fleet::crash(nodes[node].fleet().clone()).await;
    }
    nodes[node].shutdown().await;
    nodes[node] =
        WAIT.until("the node starts", async || open::<K>(world, node).await.map_err(|it| it.to_string())).await;
    within("safe", nodes[node].fleet().wait_safe()).await;
}

/// Returns the codes of all nodes' problems, after a comparison.
async fn problems(nodes: &[Kv]) -> Vec<&'static str> {
    sleep(COMPARED_WITHIN).await;
    let all = join_all(nodes.iter().map(|kv| kv.fleet().health())).await;
    assert!(all.iter().all(|health| health.not_compared.is_empty()), "{all:?}");
    all.iter().flat_map(|health| &health.problems).map(|problem| problem.code).collect()
}

async fn stop_all(nodes: Vec<Kv>) {
    join_all(nodes.iter().map(Kv::shutdown)).await;
}

#[tokio::test(start_paused = true)]
async fn results_with_rows_are_applied_once_through_splits_merges_and_crashes() {
    let (world, mut nodes, tickets) = cluster::<Tickets>().await;
    let draws = async |key: String| {
        let draw = async |number: u64| {
            sleep(Duration::from_millis(number / 4 * 400)).await;
            tickets.command(&key, Draw::Now).timeout(DEADLINE).await.unwrap()
        };
        tickets.command(&key, Draw::Later).timeout(DEADLINE).await.unwrap();
        let numbers = join_all((0..80).map(draw)).await;
        let check = async || tickets.query(&key, numbers.clone()).await.is_ok_and(|answer| answer == (81, 81, true));
        WAIT.until("each draw and the timeout have run once", check).await;
    };
    let faults = async {
        for (node, count) in [2, 1, 3].into_iter().enumerate() {
            nodes[(node + 1) % 3].set_policy("k", shards(count)).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            deploy::<Tickets>(&world, &mut nodes, node, true).await;
        }
    };
    tokio::join!(join_all((0..4).map(|key| draws(format!("key {key}")))), faults);
    assert_eq!(problems(&nodes).await, [""; 0]);

    let mut export = Vec::new();
    nodes[0].export_keyspace("k", &mut export).await.unwrap();
    assert_eq!(nodes[0].import_keyspace::<Tickets>("copy", &export[..]).await.unwrap(), 4);
    let copy = nodes[0].keyspace::<Tickets>("copy");
    let number = copy.command("key 0", Draw::Now).timeout(DEADLINE).await.unwrap();
    assert_eq!(copy.query("key 0", vec![number]).await, Ok((82, 82, true)));

    for (draw, text) in [(Draw::Panic, "the drum is stuck"), (Draw::Large, "RUNS_ON_LEADER: bool = false")] {
        let error = tickets.command("key 0", draw).await.unwrap_err();
        assert!(matches!(&error, KvError::Failed(why) if why.contains(text)), "{error}");
    }
    let mut counts = tickets.watch("key 0", vec![]).unwrap().into_stream().map(|key| key.unwrap().value.map(|it| it.0));
    assert_eq!(counts.next().await, Some(Some((81, 81, true))));
    tickets.command("key 0", Draw::Remove).await.unwrap();
    assert_eq!(counts.next().await, Some(None));
    let named = async || tickets.command("key 0", Draw::Now).run_once("draw-1").await.unwrap();
    assert_eq!(named().await, named().await);
    assert_eq!(counts.next().await, Some(Some((1, 1, true))));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_type_switches_to_the_leader_node_by_node_and_may_then_change_its_code() {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let (world, mut nodes, ledgers) = cluster::<Two>().await;
    let sell = async || ledgers.command("a", 100).timeout(DEADLINE).await.unwrap();
    for node in 0..3 {
        sell().await;
        deploy::<TwoOnLeader>(&world, &mut nodes, node, false).await;
    }
    // The leader asks the members again after a second.
    sleep(Duration::from_secs(2)).await;
    assert_eq!(sell().await, 8);
    sleep(Duration::from_secs(1)).await;
    for node in 0..3 {
        deploy::<ThreeOnLeader>(&world, &mut nodes, node, true).await;
    }
    assert_eq!(sell().await, 11);
    assert_eq!(problems(&nodes).await, [""; 0]);
    assert_eq!(recorded.number("raft_kv_shards", &[]), Some(1_f64.to_bits()));

    for node in 0..3 {
        deploy::<Noted>(&world, &mut nodes, node, false).await;
    }
    sleep(Duration::from_secs(5)).await;
    assert_eq!(nodes[0].keyspace::<Noted>("k").command("a", 100).await, Ok(14));
    sleep(Duration::from_secs(1)).await;
    nodes[0].shutdown().await;
    let error = open::<ThreeOnLeader>(&world, 0).await.unwrap_err().to_string();
    assert!(error.contains("version 2") && error.contains("run the program that wrote it"), "{error}");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_in_a_hold_names_the_hold_and_the_versions_of_the_user() {
    messages! {
        struct Flag { is_on: bool }
        enum Old { Toggle }
        enum New { Toggle, #[since(2)] Clear }
    }
    macro_rules! flag {
        ($name:ident, $command:ty) => {
            messages! { struct $name { flag: Flag } }
            impl KeyedValue for $name {
                raft_kv::versions!();
                const NAME: &'static str = "flag";
                type Command = $command;
                type Reply = ();
                type Query = ();
                type Answer = ();
                fn command(_: Option<&Self>, _: &str, _: $command) -> Outcome<Self, ()> {
                    Outcome::set(Self { flag: Flag { is_on: true } }, ())
                }
                fn query(&self, _: &str, (): ()) {}
            }
        };
    }
    flag!(First, Old);
    flag!(Second, New);
    let (world, mut nodes, flags) = cluster::<First>().await;
    flags.command("a", Old::Toggle).await.unwrap();
    nodes[0].fleet().hold_upgrade(true, "", DEADLINE).await.unwrap();
    for node in 0..3 {
        deploy::<Second>(&world, &mut nodes, node, false).await;
    }
    sleep(Duration::from_secs(5)).await;
    let error = nodes[0].keyspace::<Second>("k").command("a", New::Clear).await.unwrap_err();
    assert!(error.to_string().contains("commands of version 2 during a hold"), "{error}");
    assert!(std::error::Error::source(&error).is_none(), "a report must show the cause once");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn shards_that_differ_are_reported_and_replaced() {
    let (world, mut nodes, ledgers) = cluster::<Two>().await;
    deploy::<Three>(&world, &mut nodes, 0, false).await;
    ledgers.command("a", 100).await.unwrap();
    // Let the first node apply the command.
    sleep(Duration::from_secs(1)).await;
    nodes[0].shutdown().await;
    nodes[0] = WAIT.until("the node starts", async || open::<Two>(&world, 0).await.ok()).await;
    assert_eq!(problems(&nodes).await, ["replicas_differ"]);
    let shard = ledgers.group_of("a").unwrap();
    assert!(nodes[0].fleet().replace_replica(&shard, "n1").await.unwrap().unwrap().exists());
    assert_eq!(ledgers.command("a", 100).await, Ok(4));
    deploy::<Two>(&world, &mut nodes, 0, true).await;
    assert_eq!(problems(&nodes).await, [""; 0]);
    stop_all(nodes).await;
}

#[test]
fn the_test_kit_finds_a_command_whose_result_has_changed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ledger.replay");
    assert_replays::<Two>(&path, [100, 250]);
    assert_replays::<TwoOnLeader>(&path, []);
    let panic = std::panic::catch_unwind(|| assert_replays::<Three>(&path, [])).unwrap_err();
    let message = panic.downcast::<String>().unwrap();
    assert!(message.contains("command 1 of version 1, 100 has changed"), "{message}");
}
