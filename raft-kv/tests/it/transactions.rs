//! Tests transactions as a user has them. `bank.rs` tests them under faults.

mod bank;
mod releases;
mod stuck;
mod account;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_kv::request::AtomicStep;
use raft_kv::{
    ALL_GROUPS, AtomicError, KeyEvent, KeyedHook, KeyedTypes, KeyedValue, Keyspace, Kv, KvError, Precondition, step,
};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use self::account::{Account, Command, Seen, TooLittle, shards};
use crate::harness::{
    DEADLINE, World, connect, eventually, real, simulated, start_all_with, start_with, stop_all, within,
};

fn types() -> KeyedTypes {
    KeyedTypes::new().with::<Account>()
}

fn add(key: &str, cents: i64) -> AtomicStep<Command> {
    step(key, Command::Add { id: 0, cents })
}

async fn open(world: &World, count: u32) -> (Vec<Kv>, Keyspace<Account>) {
    let nodes = start_all_with(world, types).await;
    let accounts = nodes[0].create_keyspace("bank", shards(count)).timeout(DEADLINE).await.unwrap();
    (nodes, accounts)
}

/// Returns keys that are in different shards.
fn apart<const N: usize>(accounts: &Keyspace<impl KeyedValue>) -> [String; N] {
    let mut keys = Vec::<String>::new();
    for key in (0..1_000).map(|number| format!("k{number}")) {
        if keys.len() < N && keys.iter().all(|other| accounts.group_of(other) != accounts.group_of(&key)) {
            keys.push(key);
        }
    }
    keys.try_into().unwrap()
}

async fn cents(accounts: &Keyspace<Account>, key: &str) -> i64 {
    accounts.query(key, ()).await.unwrap().cents
}

fn locks(nodes: &[Kv]) -> usize {
    let led = nodes.iter().flat_map(|kv| kv.led_shards::<Account>("bank"));
    led.filter_map(|shard| shard.read(|shard, _| shard.locks_and_verdicts().0)).sum()
}

/// Moves no money from `root` to `anchor` again and again, so that `root` is nearly always locked.
fn keep_locked(
    accounts: &Keyspace<Account>,
    [root, anchor]: [&str; 2],
    ends: &Arc<AtomicBool>,
) -> Vec<JoinHandle<u32>> {
    let spawn = |_| {
        let (accounts, ends, steps) = (accounts.clone(), ends.clone(), [add(root, 0), add(anchor, 0)]);
        tokio::spawn(async move {
            let mut count = 0;
            while !ends.load(Ordering::Relaxed) {
                accounts.atomically(steps.clone()).await.unwrap();
                count += 1;
            }
            count
        })
    };
    (0..4).map(spawn).collect()
}

/// Returns the outcome of each line of a script.
async fn script(accounts: &Keyspace<Account>) -> Vec<String> {
    let keys = Vec::from_iter((0..12).map(|number| format!("k{number}")));
    let each =
        |cents: &dyn Fn(usize) -> i64| Vec::from_iter(keys.iter().enumerate().map(|(at, key)| add(key, cents(at))));
    let mut lines = Vec::new();
    let mut note = |sent: Result<Vec<Result<Seen, TooLittle>>, AtomicError<_>>| {
        lines.push(match sent {
            Ok(replies) => format!("{:?}", Vec::from_iter(replies.into_iter().map(|reply| reply.unwrap().cents))),
            Err(error) => error.to_string(),
        });
    };
    let look = || accounts.atomically(keys.iter().map(|key| step(key, Command::Look)));
    note(accounts.atomically(each(&|at| at as i64)).await);
    note(accounts.atomically(each(&|at| if at > 4 { -9 } else { 1 })).await);
    note(accounts.atomically([add("new", 1), add("k1", 1), step("k2", Command::Panic), add("k3", -9)]).await);
    note(accounts.atomically([add("k1", 1), step("k2", Command::Refuse)]).await);
    note(accounts.atomically([add("k1", 1), add("new", 1).require(Precondition::Present), add("k3", -9)]).await);
    note(look().await);
    let (_, version) = accounts.query("k9", ()).versioned().await.unwrap();
    let pay = || accounts.atomically([add("k9", -5).require(Precondition::VersionIs(version)), add("k0", 5)]);
    note(pay().run_once("payment").await);
    note(pay().run_once("payment").await);
    assert!(matches!(pay().await, Err(AtomicError::PreconditionFailed { key, .. }) if key == "k9"));
    note(accounts.atomically([add("k9", -1), add("k1", 1)]).run_once("payment").await);
    let too_much = || accounts.atomically([add("k1", 20), add("k2", -20)]).run_once("too much");
    note(too_much().await);
    accounts.command("k2", Command::Add { id: 0, cents: 20 }).await.unwrap().unwrap();
    note(too_much().await);
    note(look().await);
    note(accounts.atomically([add("k1", -1), add("k1", 1)]).await);
    note(accounts.atomically((0..129).map(|number| add(&number.to_string(), 1))).await);
    note(accounts.atomically([]).await);
    assert!(matches!(accounts.query("new", ()).await, Err(KvError::KeyNotFound { .. })));
    let command = accounts.command("k9", Command::Look).run_once("payment").await;
    assert!(matches!(command, Err(KvError::IdempotencyConflict { .. })), "{command:?}");
    lines
}

#[tokio::test(start_paused = true)]
async fn a_script_has_the_same_outcomes_in_one_shard_and_in_eight() {
    let world = simulated(1);
    let (nodes, one) = open(&world, 1).await;
    nodes[0].create_keyspace::<Account>("eight", shards(8)).timeout(DEADLINE).await.unwrap();
    let lines = script(&one).await;
    assert_eq!(script(&connect(&world, "teller").await.keyspace("eight")).await, lines);
    expect_test::expect![[r#"
        [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
        nothing happened: the step of the key "k5" has failed with Err(TooLittle(5))
        the value's code failed: it panicked: the step of the key "k2": as asked
        nothing happened: the step of the key "k2" has failed with Ok(Seen { cents: 2, count: 1 })
        nothing happened: the precondition of the key "new" has failed; read the key again
        [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]
        [9, 0]
        [9, 0]
        "payment" was already used for a different request on this key; do not reuse it
        nothing happened: the step of the key "k2" has failed with Err(TooLittle(2))
        nothing happened: the step of the key "k2" has failed with Err(TooLittle(2))
        [5, 1, 22, 3, 4, 5, 6, 7, 8, 4, 10, 11]
        nothing happened: the key "k1" has two steps, but may have only one: combine them into one command
        nothing happened: a transaction has 129 steps, and at most 128 are allowed: split it
        []
    "#]]
    .assert_eq(&(lines.join("\n") + "\n"));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_largest_transaction_commits_once_although_its_replies_are_too_large_to_keep() {
    let (nodes, accounts) = open(&simulated(1), 4).await;
    let pay_all = || accounts.atomically((0..128).map(|number| add(&format!("k{number}"), 1))).run_once("all");
    assert_eq!(pay_all().await.unwrap().len(), 128);
    assert!(matches!(pay_all().await, Err(AtomicError::Kv(KvError::AlreadyDone { .. }))));
    assert_eq!([cents(&accounts, "k0").await, cents(&accounts, "k127").await], [1, 1]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn transactions_in_opposite_orders_all_commit() {
    let (nodes, accounts) = open(&simulated(3), 3).await;
    let keys: [String; 3] = apart(&accounts);
    let orders = [[0, 1, 2], [2, 1, 0], [1, 0, 2], [1, 2, 0]].into_iter().cycle().take(24);
    let sent =
        orders.map(|order| accounts.atomically(order.map(|at| add(&keys[at], 1))).timeout(DEADLINE).into_future());
    let began = Instant::now();
    join_all(sent).await.into_iter().for_each(|sent| drop(sent.unwrap()));
    assert!(began.elapsed() < Duration::from_secs(5), "no lease may be needed, but they took {:?}", began.elapsed());
    for key in &keys {
        assert_eq!(cents(&accounts, key).await, 24);
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_key_that_is_always_locked_still_gets_queries_commands_timeouts_and_exports() {
    let (nodes, accounts) = open(&simulated(3), 2).await;
    let ([root, anchor], ends) = (apart(&accounts), Arc::new(AtomicBool::new(false)));
    accounts.command(&root, Command::StartTimer).await.unwrap().unwrap();
    let mut watch = accounts.watch(&root, ()).unwrap();
    let load = keep_locked(&accounts, [&root, &anchor], &ends);
    for round in 0..3 {
        sleep(Duration::from_secs(1)).await;
        let began = Instant::now();
        accounts.command(&root, Command::Add { id: 0, cents: 1 }).await.unwrap().unwrap();
        assert_eq!(cents(&accounts, &root).await, round + 1);
        assert_eq!(watch.next().await.unwrap().value.unwrap().0.cents, round + 1);
        accounts.query(&root, ()).max_age(Duration::from_secs(1)).await.unwrap();
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    }
    assert!(accounts.query(&root, ()).await.unwrap().timeouts >= 2);
    let mut file = Vec::new();
    nodes[1].export_keyspace("bank", &mut file).await.unwrap();
    ends.store(true, Ordering::Relaxed);
    assert!(join_all(load).await.into_iter().map(Result::unwrap).sum::<u32>() > 20);
    nodes[1].import_keyspace::<Account>("copy", &file[..]).await.unwrap();
    let changes = async |key: &str| nodes[1].keyspace::<Account>("copy").query(key, ()).await.unwrap().changes.len();
    assert_eq!(changes(&root).await, changes(&anchor).await + 3);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn the_locks_of_a_dead_driver_end_within_seconds_and_a_removal_waits_for_them() {
    let world = simulated(3);
    let (nodes, accounts) = open(&world, 2).await;
    let [root, anchor] = apart(&accounts);
    accounts.atomically([add(&root, 10), add(&anchor, 10)]).await.unwrap();
    // The driver dies ever later: before its commit, and then between its commit and its unlock.
    let mut outcomes = Vec::new();
    for delay_ms in [0, 10, 20, 30, 40] {
        let client = world.connect("teller").await;
        let own = raft_kv::Client::new(client.clone()).keyspace::<Account>("bank");
        own.atomically([add(&root, 0), add(&anchor, 0)]).await.unwrap();
        let before = cents(&accounts, &anchor).await;
        tokio::spawn(own.atomically([add(&root, -1), add(&anchor, 1)]).into_future());
        while locks(&nodes) == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(delay_ms)).await;
        client.endpoint().shutdown().await;
        let (began, was_locked) = (Instant::now(), locks(&nodes) > 0);
        let after = [cents(&accounts, &root).await, cents(&accounts, &anchor).await];
        assert!(
            after[0] + after[1] == 20 && began.elapsed() < Duration::from_secs(3),
            "{after:?} {:?}",
            began.elapsed()
        );
        outcomes.extend(was_locked.then_some(after[1] - before));
    }
    assert!(outcomes.contains(&0) && outcomes.contains(&1), "{outcomes:?}");
    let removal = async {
        while locks(&nodes) == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        accounts.remove_prefix(&root).await
    };
    let (paid, removed) = tokio::join!(accounts.atomically([add(&root, 1), add(&anchor, 1)]).into_future(), removal);
    assert!(paid.is_ok() && removed == Ok(1), "{paid:?} {removed:?}");
    assert!(matches!(accounts.query(&root, ()).await, Err(KvError::KeyNotFound { .. })));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn more_waiters_than_a_shard_queues_all_get_their_turn() {
    let (nodes, accounts) = open(&simulated(3), 2).await;
    let ([root, anchor], ends) = (apart(&accounts), Arc::new(AtomicBool::new(false)));
    let load = keep_locked(&accounts, [&root, &anchor], &ends);
    sleep(Duration::from_millis(200)).await;
    let deposit = |_| accounts.command(&root, Command::Add { id: 0, cents: 1 }).timeout(DEADLINE).into_future();
    join_all((0..600).map(deposit)).await.into_iter().for_each(|sent| drop(sent.unwrap()));
    ends.store(true, Ordering::Relaxed);
    assert!(join_all(load).await.iter().all(Result::is_ok));
    assert_eq!(cents(&accounts, &root).await, 600);
    stop_all(nodes).await;
}

#[derive(Clone, Default)]
struct Diary(Arc<Mutex<Vec<String>>>);

impl KeyedHook<Account> for Diary {
    async fn command_ran(&self, key: &KeyEvent<'_, Account>, command: &Command, reply: &Result<Seen, TooLittle>) {
        self.0.lock().push(format!("{} {command:?} {:?}", key.key, reply.as_ref().map(|seen| seen.cents)));
    }
}

#[tokio::test(start_paused = true)]
async fn hooks_and_histories_get_only_the_steps_that_commit() {
    let (world, diary) = (simulated(1), Diary::default());
    let kv = start_with(&world, 0, KeyedTypes::new().with_hook::<Account>(None, diary.clone())).await;
    within("ready", kv.ready()).await;
    let accounts = kv.create_keyspace::<Account>("bank", shards(2)).timeout(DEADLINE).await.unwrap();
    accounts.keep_history(ALL_GROUPS, Duration::from_secs(3_600)).await.unwrap();
    let [root, anchor] = apart(&accounts);
    accounts.atomically([add(&root, 1), add(&anchor, -1)]).await.unwrap_err();
    accounts.atomically([add(&root, 2), add(&anchor, 3)]).await.unwrap();
    eventually("both calls have come", || diary.0.lock().len() == 2).await;
    let line = |key, cents| format!("{key} Add {{ id: 0, cents: {cents} }} Ok(0)");
    assert_eq!(*diary.0.lock(), [line(&anchor, 3), line(&root, 2)]);
    let history = accounts.history(&root, 0).await.unwrap();
    assert_eq!(Vec::from_iter(history.iter().map(|change| &change.entry[..])), [b"2"]);
    stop_all(vec![kv]).await;
}

#[tokio::test(start_paused = true)]
async fn transactions_begin_only_after_an_upgrade_is_released() {
    let (nodes, accounts) = open(&simulated(3).upgraded(), 2).await;
    let [root, anchor] = apart(&accounts);
    accounts.command(&root, Command::Add { id: 0, cents: 5 }).await.unwrap().unwrap();
    let pay = || accounts.atomically([add(&root, -1), add(&anchor, 1)]);
    let refused = pay().await;
    assert!(matches!(refused, Err(AtomicError::Kv(KvError::NotHappened(_)))), "{refused:?}");
    assert!(refused.unwrap_err().to_string().contains("release the upgrade"));
    assert_eq!((cents(&accounts, &root).await, locks(&nodes)), (5, 0));
    within("the upgrade is released", nodes[0].fleet().release_upgrade(DEADLINE)).await.unwrap();
    pay().timeout(DEADLINE).await.unwrap();
    assert_eq!([cents(&accounts, &root).await, cents(&accounts, &anchor).await], [4, 1]);
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn slow_and_large_steps_commit_in_several_hops() {
    let (nodes, accounts) = open(&real(1), 1).await;
    let keys = ["a", "b", "c", "d"];
    accounts.atomically(keys.map(|key| step(key, Command::Sleep(250)))).timeout(DEADLINE).await.unwrap();
    accounts.atomically(keys.map(|key| step(key, Command::Pad(3 << 20)))).timeout(DEADLINE).await.unwrap();
    for key in keys {
        assert_eq!(cents(&accounts, key).await, 1);
    }
    stop_all(nodes).await;
}
