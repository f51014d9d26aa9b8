//! Tests queries that allow an old answer. The tests run in virtual time.

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::join_all;
use raft_kv::{Kv, KvError};
use tokio::time::{Instant, interval};

use crate::harness::{DEADLINE, World, lists, simulated, start_all, stop_all, within};
use crate::moves::{policy, settled};
use crate::values::{List, ListCommand};

const KEYS: usize = 6;
const MAX_AGE: Duration = Duration::from_secs(8);
const TIMEOUT: Duration = Duration::from_millis(200);

/// Appends an item to each list. Returns the time by which all commands were acknowledged.
async fn append(kv: &Kv) -> Instant {
    let append = async |key: usize| lists(kv).command(&key.to_string(), ListCommand::Append(0)).timeout(DEADLINE).await;
    assert!(join_all((0..KEYS).map(append)).await.iter().all(Result::is_ok));
    Instant::now()
}

/// Returns the length of each list.
async fn lengths(kv: &Kv, max_age: Duration) -> Vec<Result<usize, KvError>> {
    let read =
        async |key: usize| Ok(lists(kv).query(&key.to_string(), ()).max_age(max_age).timeout(TIMEOUT).await?.len());
    join_all((0..KEYS).map(read)).await
}

async fn start(world: &World) -> Vec<Kv> {
    let nodes = start_all(world).await;
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    nodes
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_replica_that_misses_a_split_or_merge_never_answers_with_too_old_a_value() {
    let world = simulated(3);
    let nodes = start(&world).await;
    let (writer, reader) = (&nodes[0], &nodes[2]);
    // The times at which the lists reached the length 1, 2 and so on.
    let written = RefCell::new(vec![append(writer).await]);
    for shards in [2, 1] {
        let (mut ticks, healed) = (interval(Duration::from_millis(500)), Instant::now());
        let before = written.borrow().len();
        while lengths(reader, MAX_AGE).await != vec![Ok(before); KEYS] {
            assert!(healed.elapsed() < DEADLINE, "the reader has not caught up");
            ticks.tick().await;
        }
        world.isolate(2);
        // Write before and after the change. The second write goes to the keys' new shards.
        let change = async {
            let at = append(writer).await;
            written.borrow_mut().push(at);
            writer.set_policy("lists", policy(shards)).timeout(DEADLINE).await.unwrap();
            settled(writer, shards).await;
            let at = append(writer).await;
            written.borrow_mut().push(at);
        };
        let (mut old_answers, mut refusals) = (0, 0);
        let since_change = || written.borrow().get(before + 1).map_or(Duration::ZERO, Instant::elapsed);
        let read = async {
            while since_change() < MAX_AGE * 3 / 2 {
                ticks.tick().await;
                // Reconnect the reading node once its data is older than `MAX_AGE`. The queries continue while that
                // node catches up.
                if since_change() > MAX_AGE * 9 / 8 {
                    world.net().heal_all();
                }
                let required = written.borrow().iter().filter(|at| at.elapsed() >= MAX_AGE).count();
                for length in lengths(reader, MAX_AGE).await {
                    match length {
                        Ok(length) => {
                            assert!(length >= required, "{length} items, but {required} are older than allowed");
                            old_answers += usize::from(length < written.borrow().len());
                        }
                        Err(KvError::NotHappened(_) | KvError::Moving { .. }) => refusals += 1,
                        Err(error) => panic!("{error}"),
                    }
                }
            }
        };
        tokio::join!(change, read);
        assert!(old_answers > 0 && refusals > 0, "{old_answers} old answers, {refusals} refusals");
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_maximum_age_also_limits_the_answer_that_a_key_is_missing() {
    let world = simulated(3);
    let nodes = start(&world).await;
    let read = async |timeout| lists(&nodes[2]).query("0", ()).max_age(MAX_AGE).timeout(timeout).await;
    let is_missing = |read: Result<_, _>| matches!(read, Err(KvError::KeyNotFound { .. }));
    within("the isolated node answers from its own replica", async {
        loop {
            assert!(is_missing(read(DEADLINE).await));
            world.isolate(2);
            if is_missing(read(TIMEOUT).await) {
                break;
            }
            world.net().heal_all();
        }
    })
    .await;
    let created = append(&nodes[0]).await;
    tokio::time::sleep_until(created + MAX_AGE).await;
    let refused = read(TIMEOUT).await;
    assert!(refused.as_ref().is_err_and(KvError::is_retryable), "{refused:?}");
    world.net().heal_all();
    assert_eq!(read(DEADLINE).await, Ok(vec![0]));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_key_is_found_on_each_node_while_it_moves() {
    let world = simulated(3);
    let nodes = start(&world).await;
    append(&nodes[0]).await;
    for shards in [2, 1] {
        nodes[0].set_policy("lists", policy(shards)).timeout(DEADLINE).await.unwrap();
        let read = async |kv: &Kv, key: usize| {
            let mut ticks = interval(Duration::from_millis(40));
            loop {
                ticks.tick().await;
                // The key was written before the first query, so even the oldest allowed answer has it.
                let found = lists(kv).query(&key.to_string(), ()).max_age(Duration::MAX).timeout(DEADLINE).await;
                assert_eq!(found, Ok(vec![0]), "key {key}");
            }
        };
        tokio::select! {
            () = settled(&nodes[0], shards) => {}
            _ = join_all((0..KEYS).map(|key| read(&nodes[key % nodes.len()], key))) => {}
        }
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn without_a_majority_reads_continue_for_half_of_the_age_and_then_fail() {
    let world = simulated(3);
    let nodes = start(&world).await;
    append(&nodes[0]).await;
    let mut ticks = interval(Duration::from_millis(250));
    // A replica answers only if it has confirmed within `MAX_AGE` that its data is up to date. Keep reading until the
    // first such confirmation has nearly expired.
    let began = Instant::now();
    while began.elapsed() < MAX_AGE * 7 / 8 {
        ticks.tick().await;
        for kv in &nodes {
            assert_eq!(lengths(kv, MAX_AGE).await, vec![Ok(1); KEYS]);
        }
    }
    (0..nodes.len()).for_each(|node| world.isolate(node));
    let lost = Instant::now();
    assert!(lengths(&nodes[0], Duration::ZERO).await.iter().all(Result::is_err), "zero means linearizable");
    while lost.elapsed() < MAX_AGE * 5 / 4 {
        ticks.tick().await;
        let waited = lost.elapsed();
        for length in join_all(nodes.iter().map(|kv| lengths(kv, MAX_AGE))).await.concat() {
            match length {
                Ok(length) => assert!(length == 1 && waited <= MAX_AGE, "an answer after {waited:?}"),
                Err(error) => assert!(waited >= MAX_AGE / 2 && error.is_retryable(), "after {waited:?}: {error}"),
            }
        }
    }
    world.net().heal_all();
    stop_all(nodes).await;
}
