//! Tests of shards that split and merge while clients write. A *move* transfers a hash range from one shard to another.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_kv::{HashRange, KeyHash, Kv, Policy, ShardInfo};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::harness::{DEADLINE, eventually, lists, shard_groups, simulated, start_all, stop, stop_all, within};
use crate::values::{List, ListCommand};

const CLIENTS: usize = 24;

pub fn policy(shards: u32) -> Policy {
    Policy::new().with_shards(shards..=shards).unwrap()
}

/// Spawns a client that runs until `stopped` is set. Each iteration appends one item to the client's own list, and one
/// to a list that all clients share. The task returns the number of iterations.
fn client(kv: &Kv, number: usize, stopped: &Arc<AtomicBool>) -> JoinHandle<u32> {
    let (keyspace, stopped) = (lists(kv), stopped.clone());
    tokio::spawn(async move {
        let own = format!("own/{number}");
        let mut item = 0;
        while !stopped.load(Ordering::Relaxed) {
            let append = keyspace.command(&own, ListCommand::Append(item)).timeout(DEADLINE);
            assert_eq!(append.await, Ok(u64::from(item) + 1), "{own}");
            let shared = format!("shared/{}", item % 7);
            let append = keyspace.command(&shared, ListCommand::Append(number as u32)).timeout(DEADLINE);
            append.await.unwrap();
            item += 1;
            if item.is_multiple_of(5) {
                let found = keyspace.query(&own, ()).timeout(DEADLINE).await.unwrap();
                assert_eq!(found, (0..item).collect::<Vec<_>>(), "{own}");
            }
        }
        item
    })
}

/// Waits until the keyspace has `shards` shards and no move is in progress.
pub async fn settled(kv: &Kv, shards: u32) {
    within(&format!("{shards} shards"), async {
        loop {
            let info = kv.keyspace_info("lists").await;
            if info.is_ok_and(|info| info.shards == shards && info.moves == 0) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Checks that no item is lost, duplicated or out of order, and that listings and counts contain each key once.
async fn check(kv: &Kv, appended: &[u32]) {
    let mut shared = 0;
    for (number, &items) in appended.iter().enumerate() {
        let found = lists(kv).query(&format!("own/{number}"), ()).timeout(DEADLINE).await.unwrap();
        assert_eq!(found, (0..items).collect::<Vec<_>>(), "client {number}");
    }
    for key in 0..7 {
        shared += lists(kv).query(&format!("shared/{key}"), ()).timeout(DEADLINE).await.unwrap().len();
    }
    assert_eq!(shared as u32, appended.iter().sum::<u32>());
    let counts = lists(kv).count_by_account().await.unwrap();
    assert_eq!(counts, [("own".to_owned(), appended.len() as u64), ("shared".to_owned(), 7)].into());
    assert_eq!(lists(kv).list("", None, 1_000).await.unwrap().keys.len(), appended.len() + 7);
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn one_shard_becomes_eight_and_four_under_clients_that_append() {
    let world = simulated(3);
    let nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    let stopped = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..CLIENTS).map(|number| client(&nodes[number % 3], number, &stopped)).collect();
    for shards in [8, 4] {
        nodes[1].set_policy("lists", policy(shards)).await.unwrap();
        settled(&nodes[2], shards).await;
        let infos = nodes[0].shards("lists").await.unwrap();
        let ranges = infos.iter().map(|shard| HashRange::new(shard.lower, shard.upper).unwrap());
        assert!(ranges.eq(HashRange::divide(shards)), "{infos:?}");
    }
    stopped.store(true, Ordering::Relaxed);
    let mut appended = Vec::new();
    for client in clients {
        appended.push(within("a client finishes", client).await.unwrap());
    }
    check(&nodes[2], &appended).await;
    eventually("the groups of former shards are removed", || shard_groups(&nodes[0]).len() == 4).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn splits_and_merges_continue_when_the_node_that_drives_them_dies() {
    let world = simulated(3);
    let mut nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    let leads = |kv: &Kv| kv.fleet().led_groups().iter().any(|group| group.name == raft_kv::KEYSPACES_GROUP);
    let driver = eventually("the keyspaces group has a leader", || nodes.iter().position(leads)).await;
    let driver = nodes.remove(driver);
    let stopped = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..CLIENTS).map(|number| client(&nodes[number % 2], number, &stopped)).collect();
    nodes[0].set_policy("lists", policy(4)).await.unwrap();
    within("a move begins", async { while driver.keyspace_info("lists").await.is_ok_and(|info| info.moves == 0) {} })
        .await;
    stop(driver).await;
    settled(&nodes[1], 4).await;
    nodes[0].set_policy("lists", policy(1)).await.unwrap();
    settled(&nodes[1], 1).await;
    stopped.store(true, Ordering::Relaxed);
    let mut appended = Vec::new();
    for client in clients {
        appended.push(within("a client finishes", client).await.unwrap());
    }
    check(&nodes[0], &appended).await;
    assert_eq!(nodes[0].shards("lists").await.unwrap()[0].lower, KeyHash(0));
    stop_all(nodes).await;
}

/// The pause between two requests of `hammer`. Without it, the loop would spin on a node that answers immediately.
const PAUSE: Duration = Duration::from_millis(2);

/// Spawns a task that sends requests for `key` until `stopped` is set.
fn hammer(kv: &Kv, key: String, only_reads: bool, stopped: &Arc<AtomicBool>) -> JoinHandle<()> {
    let (keyspace, stopped) = (lists(kv), stopped.clone());
    tokio::spawn(async move {
        while !stopped.load(Ordering::Relaxed) {
            if only_reads {
                keyspace.query(&key, ()).timeout(DEADLINE).await.unwrap();
            } else {
                keyspace.command(&key, ListCommand::Look).timeout(DEADLINE).await.unwrap();
            }
            tokio::time::sleep(PAUSE).await;
        }
    })
}

/// Returns a policy that allows up to 16 shards, with no cool-down between splits or merges.
fn eager() -> Policy {
    let policy = Policy::new().with_shards(1..=16).unwrap().with_replicas(1).unwrap();
    policy.with_cool_down(Duration::ZERO).unwrap()
}

async fn shards_when(kv: &Kv, what: &str, holds: impl Fn(&[ShardInfo]) -> bool) -> Vec<ShardInfo> {
    within(what, async {
        loop {
            let info = kv.keyspace_info("lists").await;
            if let Ok(shards) = kv.shards("lists").await
                && info.is_ok_and(|info| info.moves == 0)
                && holds(&shards)
            {
                return shards;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
}

fn keys(shard: &ShardInfo) -> u64 {
    shard.stats.as_ref().map_or(u64::MAX, |stats| stats.keys)
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_has_more_shards_as_keys_come_and_fewer_as_they_go() {
    const KEYS: u64 = 450;
    let world = simulated(1);
    let nodes = start_all(&world).await;
    let kv = &nodes[0];
    let policy = eager().with_max_keys_per_shard(100).unwrap();
    kv.create_keyspace::<List>("lists", policy).timeout(DEADLINE).await.unwrap();
    for number in 0..KEYS {
        let key = format!("{}/{number}", if number % 10 == 0 { "stays" } else { "goes" });
        lists(kv).command(&key, ListCommand::Append(number as u32)).timeout(DEADLINE).await.unwrap();
    }
    let grown = shards_when(kv, "no shard is too large", |shards| shards.iter().all(|shard| keys(shard) <= 100)).await;
    assert_eq!(grown.iter().map(keys).sum::<u64>(), KEYS);
    assert!(
        (5..=12).contains(&grown.len()),
        "each split should halve a shard, but the key counts are {:?}",
        grown.iter().map(keys).collect::<Vec<_>>()
    );
    let removed = lists(kv).remove_prefix("goes/").timeout(DEADLINE).await.unwrap();
    assert_eq!(removed, KEYS * 9 / 10);
    // The remaining 45 keys do not merge into one shard. A merged shard may have at most 40 keys: the merge ratio of
    // 0.4 times the limit of 100 keys per shard.
    let shrunk = shards_when(kv, "small neighbours are merged", |shards| shards.len() <= 3).await;
    assert_eq!(shrunk.iter().map(keys).sum::<u64>(), KEYS / 10);
    let listed = lists(kv).list("", None, 1_000).await.unwrap().keys;
    assert!(listed.len() as u64 == KEYS / 10 && listed.iter().all(|key| key.starts_with("stays/")), "{listed:?}");
    eventually("the groups of former shards are removed", || shard_groups(kv).len() <= 3).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_keyspace_far_over_its_limits_has_all_its_shards_within_seconds() {
    const KEYS: u32 = 640;
    let world = simulated(1);
    let nodes = start_all(&world).await;
    let kv = &nodes[0];
    // Keep the default cool-down between splits.
    let one = Policy::new().with_shards(1..=1).unwrap().with_replicas(1).unwrap();
    kv.create_keyspace::<List>("lists", one.clone()).timeout(DEADLINE).await.unwrap();
    for number in 0..KEYS {
        lists(kv).command(&format!("k{number}"), ListCommand::Append(number)).timeout(DEADLINE).await.unwrap();
    }
    let begin = Instant::now();
    let many = one.with_shards(1..=16).unwrap().with_max_keys_per_shard(20).unwrap();
    // Disable splits by load, because the load per second is not meaningful with this test's simulated clock.
    let many = many.with_max_load_per_shard(u64::MAX).unwrap();
    kv.set_policy("lists", many).await.unwrap();
    settled(kv, 16).await;
    assert!(begin.elapsed() < Duration::from_secs(20), "{:?}", begin.elapsed());
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_hot_key_ends_up_alone_in_its_shard() {
    ends_up_alone(false).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_key_that_is_only_read_ends_up_alone_in_its_shard_too() {
    ends_up_alone(true).await;
}

async fn ends_up_alone(only_reads: bool) {
    let world = simulated(1);
    let nodes = start_all(&world).await;
    let kv = &nodes[0];
    let policy = eager().with_max_load_per_shard(20).unwrap().with_merge_ratio(0.01).unwrap();
    kv.create_keyspace::<List>("lists", policy).timeout(DEADLINE).await.unwrap();
    for number in 0..60 {
        lists(kv).command(&format!("a/{number}"), ListCommand::Append(1)).timeout(DEADLINE).await.unwrap();
    }
    let stopped = Arc::new(AtomicBool::new(false));
    let hot = KeyHash::of("a/7");
    let clients: Vec<_> = (0..2).map(|_| hammer(kv, "a/7".into(), only_reads, &stopped)).collect();
    let is_alone = |shards: &[ShardInfo]| shards.iter().any(|shard| (shard.lower, shard.upper) == (hot, hot));
    shards_when(kv, "the hot key has a shard of its own", is_alone).await;
    stopped.store(true, Ordering::Relaxed);
    for client in clients {
        within("a client finishes", client).await.unwrap();
    }
    assert_eq!(lists(kv).list("", None, 1_000).await.unwrap().keys.len(), 60);
    stop_all(nodes).await;
}
