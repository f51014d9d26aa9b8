//! Tests of watches. Any node can watch a key, and the watch continues across shard splits and elections. An idle Raft
//! group hibernates (stops sending messages) even if one of its keys is watched.

use std::time::Duration;

use futures_util::future::select_all;
use raft_fleet::info::GroupState;
use raft_kv::request::{Watch, WatchedKey};
use raft_kv::{Kv, Policy};

use crate::harness::{DEADLINE, eventually, lists, simulated, start_all, stop, stop_all, within};
use crate::values::{List, ListCommand};

/// Asserts that none of the watches fires for this many seconds.
async fn stay_quiet(watches: &mut [Watch<List>], seconds: u64, when: &str) {
    let any = select_all(watches.iter_mut().map(|watch| Box::pin(watch.next())));
    let fired = tokio::time::timeout(Duration::from_secs(seconds), any).await.map(|(value, ..)| value);
    assert!(fired.is_err(), "a watch fired {when}, but the key has not changed: {fired:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_watch_returns_the_last_write_even_if_its_key_moves() {
    let world = simulated(3);
    let mut nodes = start_all(&world).await;
    let policy = |shards| Policy::new().with_shards(shards..=shards).unwrap();
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    // Each node has a watch, so that watches remain whichever node is stopped.
    let mut watches: Vec<_> = nodes.iter().map(|node| lists(node).watch("k", ()).unwrap()).collect();
    for watch in &mut watches {
        assert_eq!(within("the first value", watch.next()).await, Ok(WatchedKey { value: None }));
    }

    // The shard hibernates even though the key is watched.
    let group = nodes[0].shard_of("lists", "k").unwrap();
    let sleeps = || {
        let groups = nodes[0].fleet().groups();
        let of_key = groups.into_iter().find(|found| found.name == *group)?;
        (of_key.state == GroupState::Hibernating).then_some(())
    };
    tokio::join!(stay_quiet(&mut watches, 3, "in an idle shard"), eventually("the shard hibernates", sleeps));

    let mut length = 0;
    let mut append = async |watches: &mut [Watch<List>], node: &Kv| {
        length += 1;
        lists(node).command("other", ListCommand::Append(1)).timeout(DEADLINE).await.unwrap();
        lists(node).command("k", ListCommand::Append(length)).timeout(DEADLINE).await.unwrap();
        for watch in watches {
            let seen = within("the change arrives", watch.next()).await.unwrap();
            assert_eq!(seen.value.unwrap().0, (1..=length).collect::<Vec<_>>());
        }
    };
    append(&mut watches, &nodes[1]).await;
    nodes[1].set_policy("lists", policy(4)).await.unwrap();
    eventually("the shards are split", || {
        let groups = (0..100).filter_map(|key| nodes[0].shard_of("lists", &format!("k{key}")));
        (groups.collect::<std::collections::BTreeSet<_>>().len() == 4).then_some(())
    })
    .await;
    stay_quiet(&mut watches, 3, "after a split").await;
    append(&mut watches, &nodes[2]).await;

    let led = nodes[0].shard_of("lists", "k").unwrap();
    let leads = |kv: &Kv| kv.led_shards::<List>("lists").iter().any(|shard| *shard.group() == *led);
    let leader = eventually("the shard has a leader", || nodes.iter().position(leads)).await;
    watches.remove(leader);
    stop(nodes.remove(leader)).await;
    stay_quiet(&mut watches, 35, "after a leader change").await;
    append(&mut watches, &nodes[1]).await;
    stop_all(nodes).await;
}
