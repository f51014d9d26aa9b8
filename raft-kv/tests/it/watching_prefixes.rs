//! Tests of prefix watches. Set `WATCHED_WRITES` to change the number of writes while shards move.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raft_kv::request::{KeyChange, PrefixWatch};
use raft_kv::{Kv, KvError, Policy, time_of_version};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::harness::{DEADLINE, connect, eventually, lists, simulated, start_all, start_with, stop, stop_all, within};
use crate::values::{List, ListCommand};

type Versions = BTreeMap<String, u64>;

/// The number of different keys with the watched prefix.
const KEYS: u32 = 150;
const WRITERS: usize = 20;

fn policy(shards: u32) -> Policy {
    Policy::new().with_shards(shards..=shards).unwrap()
}

/// Applies each event to `copy`, and checks that the event changes it.
async fn follow(mut watch: PrefixWatch<List>, copy: watch::Sender<Versions>) {
    let mut newest = Versions::new();
    loop {
        match watch.next().await.unwrap() {
            KeyChange::Put { key, version } => {
                assert!(newest.insert(key.clone(), version) < Some(version), "{key} has gone back, or is repeated");
                copy.send_modify(|copy| _ = copy.insert(key, version));
            }
            KeyChange::Removed { key } => copy.send_modify(|copy| assert!(copy.remove(&key).is_some(), "{key}")),
            _ => {}
        }
    }
}

/// Writes, removes and expires random keys. One write in five goes to a key without the prefix.
async fn write(kv: &Kv, count: usize, seed: u64) {
    let writer = async |number: u64| {
        let mut random = StdRng::seed_from_u64(seed.wrapping_add(number));
        let mut now = 0;
        for _ in 0..count.div_ceil(WRITERS) {
            let key = format!("{}/{}", if random.random_ratio(1, 5) { "x" } else { "w" }, random.random_range(0..KEYS));
            let command = match random.random_range(0..4) {
                0 => ListCommand::Clear,
                1 => ListCommand::Until(Some(now + 500)),
                _ => ListCommand::Append(1),
            };
            let written = lists(kv).command(&key, command).timeout(DEADLINE).versioned().await.unwrap();
            now = written.version.map_or(now, |version| time_of_version(version).as_millis());
            tokio::time::sleep(Duration::from_millis(random.random_range(0..200))).await;
        }
    };
    join_all((0..WRITERS as u64).map(writer)).await;
}

async fn stored(kv: &Kv) -> Versions {
    let keys = lists(kv).list("w/", None, 1_000).timeout(DEADLINE).await.unwrap().keys;
    let read = async |key: String| {
        let found = lists(kv).query(&key, ()).timeout(DEADLINE).versioned().await;
        found.ok().map(|(_, version)| (key, version))
    };
    join_all(keys.into_iter().map(read)).await.into_iter().flatten().collect()
}

/// Waits until the copy equals the keyspace. Keys may still expire meanwhile.
async fn equal(kv: &Kv, copy: &watch::Receiver<Versions>) {
    loop {
        let stored = stored(kv).await;
        assert!(copy.has_changed().is_ok(), "the watch has failed");
        assert!(!stored.is_empty());
        if stored == *copy.borrow() {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_copy_equals_the_keyspace_through_splits_merges_and_lost_leaders() {
    let writes: usize = std::env::var("WATCHED_WRITES").ok().and_then(|text| text.trim().parse().ok()).unwrap_or(600);
    let seed: u64 = rand::random();
    println!("seed {seed}");
    let world = simulated(3).on_disk();
    let mut nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    // The watch runs in a client, so that any node can be stopped.
    let client = connect(&world, "watcher").await;
    let (sender, copy) = watch::channel(Versions::new());
    let follower = tokio::spawn(follow(client.keyspace("lists").watch_prefix("w/"), sender));
    let steps: Vec<u32> = [3, 1, 4, 2].into_iter().cycle().take(2.max(writes / 2_000)).collect();
    for (step, &shards) in steps.iter().enumerate() {
        let leads = |kv: &Kv| !kv.led_shards::<List>("lists").is_empty();
        let at = eventually("a shard has a leader", || nodes.iter().position(leads)).await;
        let (leader, kv) = (nodes.remove(at), nodes[0].clone());
        let (count, seed) = (writes / steps.len() / 2, seed.wrapping_add(step as u64 * 100));
        let change = async {
            kv.set_policy("lists", policy(shards)).timeout(DEADLINE).await.unwrap();
            while kv.keyspace_info("lists").await.is_ok_and(|info| info.moves == 0 && info.shards != shards) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            stop(leader).await;
            nodes.insert(at, start_with(&world, at, raft_kv::KeyedTypes::new().with::<List>()).await);
            while !kv.keyspace_info("lists").await.is_ok_and(|info| info.moves == 0 && info.shards == shards) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::join!(write(&kv, count, seed), within("the shards move", change));
        // Compare before writing again. If the copy has missed a change, a later write could repair the copy and hide
        // the bug.
        within("the copy has the writes during the moves", equal(&kv, &copy)).await;
        write(&kv, count, seed.wrapping_add(50)).await;
        within("the copy has the later writes", equal(&kv, &copy)).await;
    }
    follower.abort();
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_stops_reading_gets_no_backlog() {
    let nodes = start_all(&simulated(1)).await;
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    let keyspace = lists(&nodes[0]);
    let mut watch = keyspace.watch_prefix("w/");
    assert_eq!(watch.next().await, Ok(KeyChange::Ready));
    assert!(timeout(Duration::from_secs(1), watch.next()).await.is_err());
    let (mut last, mut changes) = (None, Vec::new());
    for _ in 0..50 {
        last = keyspace.command("w/a", ListCommand::Append(1)).versioned().await.unwrap().version;
        // Pause after each write, so that the watch can fetch it. In total, the pauses last longer than the time limits
        // of the watch's requests.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    while let Ok(change) = timeout(Duration::from_secs(5), watch.next()).await {
        changes.push(change.unwrap());
    }
    assert!(changes.len() <= 2, "{changes:?}");
    assert_eq!(changes.pop(), Some(KeyChange::Put { key: "w/a".into(), version: last.unwrap() }));

    nodes[0].delete_keyspace("lists").timeout(DEADLINE).await.unwrap();
    let ended = within("the watch ends", watch.next()).await;
    assert_eq!(ended, Err(KvError::KeyspaceNotFound { name: "lists".into() }.into()));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn watches_of_many_keys_list_them_and_follow_their_removal() {
    let nodes = start_all(&simulated(1)).await;
    nodes[0].create_keyspace::<List>("lists", policy(2)).timeout(DEADLINE).await.unwrap();
    let keyspace = lists(&nodes[0]);
    let keys: Vec<_> = (0..25_000).map(|number| format!("w/{number:05}")).collect();
    for keys in keys.chunks(5_000) {
        keyspace.command_many(keys.iter().map(|key| (key, ListCommand::Append(1)))).timeout(DEADLINE).await.unwrap();
    }
    let mut watch = keyspace.watch_prefix("w/");
    for wanted in keys {
        assert!(matches!(watch.next().await, Ok(KeyChange::Put { key, .. }) if key == wanted), "{wanted}");
    }
    assert_eq!(watch.next().await, Ok(KeyChange::Ready));
    // A second watch shares the first one's copy. Its list must still have a key that was written just before.
    keyspace.command("w/", ListCommand::Append(1)).await.unwrap();
    let mut second = keyspace.watch_prefix("w/");
    for watch in [&mut second, &mut watch] {
        assert!(matches!(watch.next().await, Ok(KeyChange::Put { key, .. }) if key == "w/"));
    }
    assert_eq!(keyspace.remove_prefix("w/1").timeout(DEADLINE).await, Ok(10_000));
    for _ in 0..10_000 {
        let change = within("the keys are removed", watch.next()).await;
        assert!(matches!(change, Ok(KeyChange::Removed { key }) if key.starts_with("w/1")));
    }
    assert!(timeout(Duration::from_secs(5), watch.next()).await.is_err());
    stop_all(nodes).await;
}
