//! Tests of keyspaces on three nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_fleet::info::GroupState;
use raft_kv::request::IdempotencyKey;
use raft_kv::request::Page;
use raft_kv::{Kv, KvError, Phase, Policy, Precondition, PutOutcome, ShardId};
use tokio::time::Instant;

use crate::harness::{DEADLINE, eventually, lists, real, shard_groups, simulated, start_all, stop, stop_all, within};
use crate::values::{HELD, List, ListCommand, POISON, WAITS};

fn policy(shards: u32) -> Policy {
    Policy::new().with_shards(shards..=64).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_command_that_panics_fails_and_changes_nothing() {
    let nodes = start_all(&simulated(3)).await;
    let lists = nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    assert_eq!(lists.command("a", ListCommand::Append(7)).await, Ok(1));
    let failed = lists.command("a", ListCommand::Append(POISON)).await;
    assert!(matches!(&failed, Err(KvError::Failed(reason)) if reason.contains("as asked")), "{failed:?}");
    assert_eq!(lists.query("a", ()).await, Ok(vec![7]));
    assert_eq!(lists.command("b", ListCommand::Append(8)).await, Ok(1));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_serves_from_every_node_until_it_is_deleted() {
    let world = simulated(3);
    let nodes = start_all(&world).await;
    let created = nodes[0].create_keyspace::<List>("lists", policy(8)).timeout(DEADLINE).await.unwrap();
    assert_eq!(created.name(), "lists");

    // Every node can immediately read the writes of the others.
    for number in 0..30_u32 {
        let (writer, reader) = (lists(&nodes[number as usize % 3]), lists(&nodes[(number as usize + 1) % 3]));
        let key = format!("{}/{:02}", ["a", "b"][number as usize % 2], number / 2);
        for item in 0..3 {
            assert_eq!(writer.command(&key, ListCommand::Append(item)).await, Ok(u64::from(item) + 1), "{key}");
            assert_eq!(reader.query(&key, ()).await.unwrap().len(), item as usize + 1, "{key}");
        }
    }

    let keys = |range: std::ops::Range<u32>| range.map(|n| format!("b/{n:02}")).collect::<Vec<_>>();
    assert_eq!(lists(&nodes[1]).list("b/", None, 10).await, Ok(Page { keys: keys(0..10), more: true }));
    assert_eq!(lists(&nodes[2]).list("b/", Some("b/09"), 10).await, Ok(Page { keys: keys(10..15), more: false }));
    let counts: BTreeMap<String, u64> = [("a".to_owned(), 15), ("b".to_owned(), 15)].into();
    assert_eq!(lists(&nodes[0]).count_by_account().await, Ok(counts));

    let shards = nodes[2].shards("lists").await.unwrap();
    assert_eq!((shards[0].lower.0, shards[7].upper.0, shards.len()), (0, u32::MAX, 8));
    let stats: Vec<_> = shards.iter().map(|shard| shard.stats.clone().unwrap()).collect();
    assert_eq!(stats.iter().map(|stats| stats.keys).sum::<u64>(), 30);
    // There were 90 commands and 90 queries. The load may be below 180, because a new leader does not know about the
    // queries that earlier leaders answered.
    let load = stats.iter().map(|stats| stats.load).sum::<u64>();
    assert!((90..=180).contains(&load), "a load of {load}");
    assert!(stats.iter().all(|stats| matches!(stats.phase, Phase::Serving { .. })), "{stats:?}");
    let led = || {
        let groups = nodes.iter().flat_map(|kv| kv.led_shards::<List>("lists"));
        let groups: BTreeSet<String> = groups.map(|shard| shard.group().to_owned()).collect();
        (groups.len() == 8).then_some(())
    };
    eventually("every shard appears in a node's `led_shards`", led).await;
    let group = nodes[0].shard_of("lists", "a/00").unwrap();
    assert!(shards.iter().any(|shard| shard.group == *group));

    within("delete", nodes[2].delete_keyspace("lists").into_future()).await.unwrap();
    let missing = KvError::KeyspaceNotFound { name: "lists".into() };
    for kv in &nodes {
        assert_eq!(lists(kv).query("a/00", ()).await, Err(missing.clone()));
        assert_eq!(lists(kv).command("a/00", ListCommand::Look).await, Err(missing.clone()));
    }
    for kv in &nodes {
        eventually("no shard group is left", || shard_groups(kv).is_empty()).await;
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn every_node_is_notified_when_shards_change() {
    let world = simulated(3);
    let nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    nodes[0].set_policy("lists", policy(4)).await.unwrap();
    let has_split = async {
        while nodes[0].keyspace_info("lists").await.unwrap().shards != 4 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within("the shards are split", has_split).await;
    // The other nodes get no request, so they must learn the new shards from the leader's first announcement. Wait at
    // most 4 s, because the nodes would later learn the shards in other ways: the leader repeats the announcement after
    // 5 s, and nodes poll every 30 s.
    let (begun, known) = (Instant::now(), |kv: &Kv| {
        let groups = (0..100).filter_map(|key| kv.shard_of("lists", &format!("k{key}")));
        (groups.collect::<BTreeSet<_>>().len() == 4).then_some(())
    });
    for kv in &nodes {
        eventually("the node knows all shards", || known(kv)).await;
    }
    assert!(begun.elapsed() < Duration::from_secs(4), "the nodes took {:?} to learn the shards", begun.elapsed());
    for kv in &nodes {
        let known = kv.known_shards();
        assert_eq!((known.len(), known[0].keyspace.as_str(), known[0].shards.len()), (1, "lists", 4));
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_keyspace_that_follows_the_cluster_is_split_for_nodes_without_a_replica_and_led_by_all() {
    let world = simulated(3);
    let nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", Policy::by_load()).timeout(DEADLINE).await.unwrap();
    assert_eq!(lists(&nodes[0]).command("k", ListCommand::Append(7)).await, Ok(1));
    let shards = || nodes[0].known_shards()[0].shards.len();
    assert_eq!(shards(), 1);
    // With two replicas, one shard does not use all three nodes.
    nodes[0].set_policy("lists", Policy::by_load().with_replicas(2).unwrap()).await.unwrap();
    eventually("there is a shard for each node", || shards() == 3).await;
    nodes[0].set_policy("lists", Policy::for_nodes(3)).await.unwrap();
    let led = |kv: &Kv| kv.led_shards::<List>("lists").len();
    eventually("each node leads a shard", || nodes.iter().all(|kv| led(kv) == 1)).await;
    assert_eq!(lists(&nodes[1]).query("k", ()).await.unwrap(), [7]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn the_number_of_replicas_changes_while_a_keyspace_serves() {
    let world = simulated(3);
    let nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(3)).timeout(DEADLINE).await.unwrap();
    for (change, replicas) in [1, 3, 2].into_iter().enumerate() {
        nodes[1].set_policy("lists", policy(3).with_replicas(replicas).unwrap()).await.unwrap();
        let members = || {
            let groups = nodes[2].fleet().groups().into_iter().filter(|group| ShardId::of_group(&group.name).is_some());
            let groups: Vec<_> = groups.collect();
            let is_right = groups.iter().all(|group| group.members.len() == replicas as usize);
            (groups.len() == 3 && is_right).then_some(())
        };
        eventually("each shard has the new number of replicas", members).await;
        for key in 0..10 {
            let appended = lists(&nodes[0]).command(&format!("k{key}"), ListCommand::Append(7)).await;
            assert_eq!(appended, Ok(change as u64 + 1), "k{key} with {replicas} replicas");
        }
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn keyspaces_are_created_changed_and_recreated() {
    let world = simulated(3);
    let nodes = start_all(&world).await;
    let [first, second, third] = &nodes[..] else { panic!() };
    let unknown = first.create_keyspace_of_type("x", "no such type", policy(1)).await;
    assert_eq!(unknown, Err(KvError::UnknownType { type_name: "no such type".into() }));
    let invalid = first.create_keyspace_of_type("x/y", "list", policy(1)).await;
    assert_eq!(invalid, Err(KvError::InvalidName { given: "x/y".into() }));

    assert_eq!(first.put_keyspace("lists", "list", policy(2)).timeout(DEADLINE).await, Ok(PutOutcome::Created));
    let exists = KvError::AlreadyExists { name: "lists".into(), type_name: "list".into() };
    assert_eq!(second.create_keyspace::<List>("lists", policy(2)).await.unwrap_err(), exists);
    let changed = policy(1).with_max_keys_per_shard(7).unwrap();
    assert_eq!(second.put_keyspace("lists", "list", changed.clone()).await, Ok(PutOutcome::Changed));
    let info = third.keyspace_info("lists").await.unwrap();
    assert_eq!((info.policy, info.shards, info.is_serving), (changed, 2, true));
    assert_eq!(first.put_keyspace("fixed", "versions", policy(2)).timeout(DEADLINE).await, Ok(PutOutcome::Created));
    let fixed = KvError::FixedShards { keyspace: "fixed".into(), shards: 2 };
    assert_eq!(third.set_policy("fixed", policy(3)).await, Err(fixed), "the keys of this type cannot move");
    within("delete", first.delete_keyspace("fixed").into_future()).await.unwrap();

    assert_eq!(lists(first).command("k", ListCommand::Append(1)).await, Ok(1));
    within("delete", third.delete_keyspace("lists").into_future()).await.unwrap();
    third.create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    for kv in &nodes {
        let found = lists(kv).query("k", ()).await.unwrap_err();
        assert_eq!(found, KvError::KeyNotFound { keyspace: "lists".into(), key: "k".into() });
    }
    let names: Vec<String> = first.keyspaces().await.unwrap().into_iter().map(|info| info.name).collect();
    assert_eq!(names, ["lists"]);
    assert_eq!(first.keyspaces_after(Some("lists"), 9).await, Ok(vec![]));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn conditions_names_and_ticks_hold_over_the_network() {
    let world = simulated(3);
    let nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(2)).timeout(DEADLINE).await.unwrap();
    let append = |node: usize, item| lists(&nodes[node]).command("k", ListCommand::Append(item));

    let first = append(0, 1)
        .require(Precondition::Absent)
        .run_once(IdempotencyKey::numbered("c", 5).with_fingerprint(1))
        .versioned()
        .await
        .unwrap();
    let again = append(1, 1)
        .require(Precondition::Absent)
        .run_once(IdempotencyKey::numbered("c", 5).with_fingerprint(1))
        .versioned()
        .await
        .unwrap();
    assert_eq!((again.reply, again.version, again.repeated), (first.reply, first.version, true));
    let found = KvError::PreconditionFailed { version: first.version };
    assert_eq!(append(2, 1).require(Precondition::Absent).await, Err(found));
    let version = first.version.unwrap();
    assert_eq!(append(2, 2).require(Precondition::VersionIs(version)).await, Ok(2));
    let (items, newer) = lists(&nodes[1]).query("k", ()).versioned().await.unwrap();
    assert!(items == [1, 2] && newer > version);

    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_value_ends_at_its_deadline_and_until_then_its_shard_sleeps() {
    const LASTS: Duration = Duration::from_secs(30);
    let world = simulated(3);
    let nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(1)).timeout(DEADLINE).await.unwrap();
    lists(&nodes[0]).command("stays", ListCommand::Append(1)).await.unwrap();
    let led = || nodes.iter().flat_map(|kv| kv.led_shards::<List>("lists")).next();
    let now = eventually("a leader", led).await.latest_log_time();
    let until = now.saturating_add(LASTS).as_millis();
    lists(&nodes[0]).command("ends", ListCommand::Until(Some(until))).await.unwrap();
    let begun = Instant::now();

    let group = &shard_groups(&nodes[0])[0];
    let sleeps =
        |kv: &Kv| kv.fleet().groups().iter().any(|one| one.name == *group && one.state == GroupState::Hibernating);
    let index = || led().and_then(|shard| shard.read(|_, context| context.index()));
    eventually("the shard hibernates", || nodes.iter().all(sleeps)).await;
    let before = index();
    while begun.elapsed() < LASTS - Duration::from_secs(1) {
        assert!(nodes.iter().all(sleeps), "the shard woke after {:?}", begun.elapsed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(index(), before, "the shard must write no entry before the deadline");
    assert_eq!(lists(&nodes[1]).query("ends", ()).await, Ok(vec![]));

    tokio::time::sleep(Duration::from_secs(3)).await;
    let gone = KvError::KeyNotFound { keyspace: "lists".into(), key: "ends".into() };
    assert_eq!(lists(&nodes[2]).query("ends", ()).await, Err(gone));
    assert_eq!(lists(&nodes[2]).query("stays", ()).await, Ok(vec![1]));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_acknowledged_append_is_there_once_and_in_order_when_a_node_dies() {
    const CLIENTS: usize = 8;
    const ITEMS: u32 = 60;
    let world = real(3);
    let mut nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(8)).timeout(DEADLINE).await.unwrap();
    let victim = nodes.pop().unwrap();
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| {
            let keyspace = lists(&nodes[client % 2]);
            tokio::spawn(async move {
                let key = format!("client {client}");
                for item in 0..ITEMS {
                    let append = keyspace.command(&key, ListCommand::Append(item)).timeout(DEADLINE);
                    assert_eq!(append.await, Ok(u64::from(item) + 1), "{key}");
                }
                keyspace.query(&key, ()).timeout(DEADLINE).await.unwrap()
            })
        })
        .collect();
    let written = || {
        let loads = nodes.iter().flat_map(|kv| kv.led_shards::<List>("lists"));
        let load: u64 = loads.filter_map(|shard| shard.read(|shard, _| shard.stats().load)).sum();
        (load > 40).then_some(())
    };
    eventually("some items are written", written).await;
    stop(victim).await;
    for client in clients {
        let items = within("a client finishes", client).await.unwrap();
        assert_eq!(items, (0..ITEMS).collect::<Vec<_>>());
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_ends_also_when_the_node_that_drives_it_dies() {
    let world = simulated(3);
    let mut nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(6)).timeout(DEADLINE).await.unwrap();
    let leads = |kv: &Kv| kv.fleet().led_groups().iter().any(|group| group.name == raft_kv::KEYSPACES_GROUP);
    let driver = eventually("the keyspaces group has a leader", || nodes.iter().position(leads)).await;
    let driver = nodes.remove(driver);
    let deleting = driver.delete_keyspace("lists").into_future();
    let deleting = tokio::spawn(deleting);
    let missing = |error| matches!(error, Err(KvError::KeyspaceNotFound { .. }));
    let accepted = async { while !missing(nodes[0].keyspace_info("lists").await) {} };
    within("the deletion is accepted", accepted).await;
    deleting.abort();
    stop(driver).await;
    for kv in &nodes {
        eventually("no shard group is left", || shard_groups(kv).is_empty()).await;
    }
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn keys_outlive_a_restart_of_all_nodes() {
    let world = real(3).on_disk();
    let nodes = start_all(&world).await;
    nodes[0].create_keyspace::<List>("lists", policy(3)).timeout(DEADLINE).await.unwrap();
    for number in 0..20 {
        let append = lists(&nodes[1]).command(&format!("k{number}"), ListCommand::Append(number));
        assert_eq!(append.run_once(IdempotencyKey::numbered("c", 1)).await, Ok(1));
    }
    stop_all(nodes).await;
    let nodes = start_all(&world).await;
    for number in 0..20 {
        let (key, keyspace) = (format!("k{number}"), lists(&nodes[2]));
        assert_eq!(keyspace.query(&key, ()).timeout(DEADLINE).await.unwrap(), [number]);
        let again = keyspace.command(&key, ListCommand::Append(number)).run_once(IdempotencyKey::numbered("c", 1));
        assert!(again.versioned().await.unwrap().repeated, "{key}");
    }
    stop_all(nodes).await;
}

/// The runtime has only one thread, so any task that blocked on the busy shard's value would stall the whole node.
#[tokio::test]
async fn a_command_that_takes_long_holds_up_no_other_shard_nor_any_task_of_its_node() {
    let world = real(1);
    let nodes = start_all(&world).await;
    let slow = nodes[0].create_keyspace::<List>("slow", policy(2)).timeout(DEADLINE).await.unwrap();
    let shard = |key: &str| nodes[0].shard_of("slow", key).unwrap();
    let other = (0..).map(|number| format!("k{number}")).find(|key| shard(key) != shard("held")).unwrap();
    let small = Policy::new().with_shards(1..=2).unwrap().with_max_keys_per_shard(10).unwrap();
    nodes[0].create_keyspace::<List>("lists", small).timeout(DEADLINE).await.unwrap();
    HELD.store(true, Ordering::SeqCst);
    let command = tokio::spawn(slow.command("held", ListCommand::Look).timeout(DEADLINE).into_future());
    eventually("the command runs", || WAITS.load(Ordering::SeqCst)).await;
    for number in 0..20 {
        lists(&nodes[0]).command(&format!("k{number}"), ListCommand::Append(number)).await.unwrap();
    }
    // The node checks the size of its shards every second, so it must find and split the oversized shard of "lists".
    let mut last = Instant::now();
    while nodes[0].keyspace_info("lists").await.unwrap().shards < 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        slow.command(&other, ListCommand::Look).await.unwrap();
        assert!(last.elapsed() < Duration::from_secs(2), "the node was blocked for {:?}", last.elapsed());
        last = Instant::now();
        assert!(!command.is_finished(), "the blocked command ended before a shard was split");
    }
    HELD.store(false, Ordering::SeqCst);
    within("the command ends", command).await.unwrap().unwrap();
    stop_all(nodes).await;
}
