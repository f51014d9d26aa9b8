//! Tests of requests that affect many keys, also while the shards split and merge.

use std::collections::BTreeMap;

use raft_kv::request::ScanCursor;
use raft_kv::{KeyHash, Keyspace, KvError, Policy};

use crate::harness::{DEADLINE, lists, simulated, start_all, stop_all, within};
use crate::values::{List, ListCommand};

const KEYS: usize = 700;

fn policy(shards: u32) -> Policy {
    Policy::new().with_shards(shards..=shards).unwrap().with_replicas(1).unwrap()
}

fn key(number: usize) -> String {
    format!("k/{number}")
}

/// Appends to every key in one request.
async fn append(keyspace: &Keyspace<List>, item: u32) {
    let commands = (0..KEYS).map(|number| (key(number), ListCommand::Append(item)));
    let answers = keyspace.command_many(commands).timeout(DEADLINE).await.unwrap();
    assert_eq!(answers, vec![Ok(u64::from(item) + 1); KEYS], "{item}");
}

/// Returns each key with the items of its list, using `fold`. Checks that no key is visited twice.
async fn all(keyspace: &Keyspace<List>) -> BTreeMap<String, Vec<u32>> {
    let put = |mut found: BTreeMap<String, Vec<u32>>, key: &str, items| {
        assert_eq!(found.insert(key.to_owned(), items), None, "{key} was returned twice");
        found
    };
    keyspace.fold((), BTreeMap::new(), put).timeout(DEADLINE).await.unwrap()
}

/// Like `all`, but reads the keys page by page with `scan`.
async fn scanned(keyspace: &Keyspace<List>) -> BTreeMap<String, Vec<u32>> {
    let (mut found, mut cursor) = (BTreeMap::new(), None);
    loop {
        let scan = keyspace.scan((), cursor).timeout(DEADLINE).await.unwrap();
        for (key, items) in scan.keys {
            assert_eq!(found.insert(key.clone(), items), None, "{key} was returned twice");
        }
        cursor = scan.next;
        if cursor.is_none() {
            return found;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn each_key_is_visited_once_while_shards_change() {
    let world = simulated(1);
    let nodes = start_all(&world).await;
    let kv = &nodes[0];
    let keyspace = lists(kv);
    kv.create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    let (mut item, mut while_moving) = (0, 0);
    append(&keyspace, item).await;
    for shards in [4, 2] {
        kv.set_policy("lists", policy(shards)).await.unwrap();
        within("the shards change", async {
            loop {
                let before = kv.keyspace_info("lists").await.unwrap();
                item += 1;
                append(&keyspace, item).await;
                item += 1;
                let done = keyspace.command_all(move |_| ListCommand::Append(item)).timeout(DEADLINE).await;
                assert_eq!(done, Ok(KEYS as u64));
                let expected: Vec<u32> = (0..=item).collect();
                let found = all(&keyspace).await;
                assert_eq!(found.len(), KEYS);
                assert_eq!(scanned(&keyspace).await, found);
                let listed = keyspace.list("", None, 2 * KEYS as u32).timeout(DEADLINE).await.unwrap();
                assert!(listed.keys.iter().eq(found.keys()) && !listed.more, "{listed:?}");
                for (key, items) in found {
                    assert_eq!(items, expected, "{key}");
                }
                if before.shards == shards && before.moves == 0 {
                    return;
                }
                while_moving += 1;
            }
        })
        .await;
    }
    assert!(while_moving > 1, "too few scans ran while the shards changed");
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn each_command_of_many_has_its_own_answer() {
    let world = simulated(1);
    let nodes = start_all(&world).await;
    let keyspace = lists(&nodes[0]);
    let missing = KvError::KeyspaceNotFound { name: "lists".into() };
    let none: [(&str, ListCommand); 0] = [];
    assert_eq!(keyspace.command_many(none).await, Err(missing.clone()));
    assert_eq!(keyspace.fold((), 0, |sum: u32, _, _| sum + 1).await, Err(missing));
    nodes[0].create_keyspace::<List>("lists", policy(3)).timeout(DEADLINE).await.unwrap();
    let append = ListCommand::Append;
    let commands = [("a", append(1)), ("", append(1)), ("b", append(1)), ("a", append(2)), ("a", ListCommand::Clear)];
    let answers = keyspace.command_many(commands).await.unwrap();
    assert!(matches!(answers[1], Err(KvError::InvalidKey { .. })), "{answers:?}");
    let others: Vec<_> = [0, 2, 3, 4].into_iter().map(|at| answers[at].clone()).collect();
    assert_eq!(others, [Ok(1), Ok(1), Ok(2), Ok(2)], "the commands for one key must run in order");
    assert_eq!(all(&keyspace).await, [("b".to_owned(), vec![1])].into());
    assert_eq!(keyspace.command_all(|_| ListCommand::Clear).await, Ok(1));
    assert_eq!(keyspace.command_all(|_| ListCommand::Clear).await, Ok(0));
    // A scan must fail if its keyspace was deleted. Simulate that with a cursor that has an unknown keyspace id.
    let cursor = ScanCursor { keyspace_id: 1 << 40, lower: KeyHash(0), after: None };
    let missing = KvError::KeyspaceNotFound { name: "lists".into() };
    assert_eq!(keyspace.scan((), Some(cursor)).await, Err(missing));
    stop_all(nodes).await;
}
