//! Tests that a `KeyedHook` runs on the leader of each key's shard, also after shards are split.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv::request::IdempotencyKey;
use raft_kv::{KeyEvent, KeyedHook, KeyedTypes, Policy, ShardId};

use crate::harness::{DEADLINE, eventually, lists, simulated, start_with, stop_all, within};
use crate::values::{List, ListCommand};

/// Records each call of the hook.
#[derive(Clone, Default)]
struct RecordingHook {
    lines: Arc<Mutex<BTreeSet<String>>>,
    led: Arc<Mutex<BTreeSet<u64>>>,
}

impl RecordingHook {
    fn write(&self, key: &KeyEvent<'_, List>, what: &str) {
        let length = |list: Option<&List>| list.map(|list| list.items.len());
        assert_eq!(key.version.is_some(), key.after.is_some());
        let (before, after) = (length(key.before), length(key.after));
        self.lines.lock().insert(format!("{} {what}: {before:?} -> {after:?}", key.key));
    }
}

impl KeyedHook<List> for RecordingHook {
    async fn command_ran(&self, key: &KeyEvent<'_, List>, command: &ListCommand, reply: &u64) {
        self.write(key, &format!("{command:?} = {reply}"));
    }

    async fn timeout_ran(&self, key: &KeyEvent<'_, List>) {
        self.write(key, "is due");
    }

    async fn elected(&self, shard: ShardId) {
        self.led.lock().insert(shard.shard);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hook_is_called_for_every_key_with_its_values_before_and_after() {
    let (world, diary) = (simulated(2), RecordingHook::default());
    let types = || KeyedTypes::new().with_hook::<List>(None, diary.clone());
    let nodes = vec![start_with(&world, 0, types()).await, start_with(&world, 1, types()).await];
    for kv in &nodes {
        within("ready", kv.ready()).await;
    }
    let policy = |shards| Policy::new().with_shards(shards..=shards).unwrap();
    let keyspace = nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    let wait_for_call = async |line: &str| {
        eventually(line, || diary.lines.lock().contains(line)).await;
    };
    keyspace.command("a", ListCommand::Append(7)).await.unwrap();
    wait_for_call("a Append(7) = 1: None -> Some(1)").await;
    keyspace.command("a", ListCommand::Look).await.unwrap();
    wait_for_call("a Look = 1: Some(1) -> Some(1)").await;

    nodes[1].set_policy("lists", policy(4)).await.unwrap();
    eventually("the hook is called for the election in each shard", || diary.led.lock().len() == 4).await;
    for key in 0..20 {
        let (key, node) = (format!("k{key}"), &nodes[key % 2]);
        let append = lists(node).command(&key, ListCommand::Append(1)).timeout(DEADLINE);
        append.run_once(IdempotencyKey::from("order-4711").with_fingerprint(1)).await.unwrap();
        wait_for_call(&format!("{key} Append(1) = 1: None -> Some(1)")).await;
    }
    keyspace.command("a", ListCommand::Until(Some(1))).await.unwrap();
    wait_for_call("a is due: Some(1) -> None").await;
    stop_all(nodes).await;
}
