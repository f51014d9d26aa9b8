//! Tests of watches. Any node can watch a key, and the watch continues across shard splits and elections. An idle Raft
//! group hibernates (stops sending messages) even if one of its keys is watched.

use std::time::Duration;

use raft_fleet::GroupState;
use raft_kv::{Policy, WatchedKey};

use crate::harness::{DEADLINE, eventually, lists, simulated, start_all, stop, stop_all, within};
use crate::values::{List, ListCommand};

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_watch_returns_the_last_write_even_if_its_key_moves() {
    let world = simulated(3);
    let mut nodes = start_all(&world).await;
    let policy = |shards| Policy::new().with_shards(shards..=shards).unwrap();
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    let mut watch = lists(&nodes[0]).watch("k", ()).unwrap();
    assert_eq!(within("the first value", watch.next()).await, Ok(WatchedKey { value: None }));

    // The shard hibernates even though the key is watched.
    let group = nodes[0].shard_of("lists", "k").unwrap();
    let sleeps = || {
        let groups = nodes[0].fleet().groups();
        let of_key = groups.into_iter().find(|found| found.name == *group)?;
        (of_key.state == GroupState::Hibernating).then_some(())
    };
    let (woken, _) = tokio::join!(tokio::time::timeout(Duration::from_secs(3), watch.next()), async {
        eventually("the shard hibernates", sleeps).await;
    });
    assert!(woken.is_err(), "the watch fired, but the key has not changed: {woken:?}");

    let mut length = 0;
    let mut append = async |watch: &mut raft_kv::Watch<List>, node: &raft_kv::Kv| {
        length += 1;
        lists(node).command("other", ListCommand::Append(1)).timeout(DEADLINE).await.unwrap();
        lists(node).command("k", ListCommand::Append(length)).timeout(DEADLINE).await.unwrap();
        let seen = within("the change arrives", watch.next()).await.unwrap();
        assert_eq!(seen.value.unwrap().0, (1..=length).collect::<Vec<_>>());
    };
    append(&mut watch, &nodes[1]).await;
    nodes[1].set_policy("lists", policy(4)).await.unwrap();
    eventually("the shards are split", || {
        let groups = (0..100).filter_map(|key| nodes[0].shard_of("lists", &format!("k{key}")));
        (groups.collect::<std::collections::BTreeSet<_>>().len() == 4).then_some(())
    })
    .await;
    let fired = tokio::time::timeout(Duration::from_secs(3), watch.next()).await;
    assert!(fired.is_err(), "the watch fired after a split, but the key has not changed: {fired:?}");
    append(&mut watch, &nodes[2]).await;

    // Stop the shard's current leader, unless the leader is the node that has the watch.
    let led = nodes[0].shard_of("lists", "k").unwrap();
    let leads = |kv: &raft_kv::Kv| kv.led_shards::<List>("lists").iter().any(|shard| *shard.group() == *led);
    if let Some(leader) = nodes[1..].iter().position(leads) {
        stop(nodes.remove(leader + 1)).await;
    }
    let fired = tokio::time::timeout(Duration::from_secs(35), watch.next()).await;
    assert!(fired.is_err(), "the watch fired after a leader change, but the key has not changed: {fired:?}");
    let last = nodes.len() - 1;
    append(&mut watch, &nodes[last]).await;
    stop_all(nodes).await;
}
