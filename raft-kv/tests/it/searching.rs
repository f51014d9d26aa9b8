//! Tests of searches in the indexes of several shards.

use std::sync::atomic::Ordering;

use raft_kv::{KeyAnswer, KeyTerms, KeyedTypes, Keyspace, Kv, Policy, Search};
use rafted_value::decode;

use crate::harness::{DEADLINE, eventually, simulated, start_all_with, stop_all, within};
use crate::values::{BY_ITEM, COUNTED, COUNTED_QUERIES, INDEXED, IndexedList, ListCommand, terms_of};

fn policy(shards: u32) -> Policy {
    Policy::new().with_shards(shards..=shards).unwrap().with_replicas(1).unwrap()
}

fn key(account: &str, number: u32) -> String {
    format!("{account}/{INDEXED}/{number:05}")
}

fn all_of(account: &str) -> Search {
    Search { key_prefix: format!("{account}/{INDEXED}/"), index: BY_ITEM, end: vec![u8::MAX], ..Search::default() }
}

/// Creates the keyspace, and switches its index on.
async fn indexed_lists(kv: &Kv, shards: u32) -> Keyspace<IndexedList> {
    kv.create_keyspace::<IndexedList>("lists", policy(shards)).timeout(DEADLINE).await.unwrap();
    let keyspace = kv.keyspace::<IndexedList>("lists");
    assert_eq!(keyspace.index_progress(INDEXED).timeout(DEADLINE).await.unwrap().unfinished_shards, u64::from(shards));
    eventually("the node leads all shards", || kv.led_shards::<IndexedList>("lists").len() == shards as usize).await;
    for shard in kv.led_shards::<IndexedList>("lists") {
        assert_eq!(keyspace.search(all_of("a"), 1, None, |_| true).await, Ok(None), "a shard has not walked its keys");
        while !shard.index_group(INDEXED, true).await.unwrap() {}
    }
    keyspace
}

/// Gives each number a list of its own.
async fn add(keyspace: &Keyspace<IndexedList>, account: &str, numbers: std::ops::Range<u32>) {
    let commands = numbers.map(|number| (key(account, number), ListCommand::Append(number)));
    assert!(keyspace.command_many(commands).timeout(DEADLINE).await.unwrap().iter().all(Result::is_ok));
}

/// Returns the items of all pages.
async fn items(keyspace: &Keyspace<IndexedList>, mut search: Search, limit: u32, query: Option<()>) -> Vec<u32> {
    let mut items = Vec::new();
    loop {
        let page = keyspace
            .search(search.clone(), limit, query, |bytes| bytes < 4 << 20)
            .timeout(DEADLINE)
            .await
            .unwrap()
            .unwrap();
        assert!(page.hits.len() <= limit as usize);
        for hit in page.hits {
            let item = u32::from_be_bytes(hit.term().try_into().unwrap());
            assert_eq!(hit.answer.as_ref().map(decoded), query.map(|()| vec![item]));
            items.push(item);
        }
        search.after = page.next;
        if search.after.is_none() {
            return items;
        }
    }
}

/// Returns the count of each page.
async fn counts(keyspace: &Keyspace<IndexedList>, mut search: Search) -> Vec<u64> {
    let mut counts = Vec::new();
    while counts.is_empty() || search.after.is_some() {
        let (count, next) = keyspace.count_entries(search.clone()).timeout(DEADLINE).await.unwrap().unwrap();
        counts.push(count);
        search.after = next;
    }
    counts
}

fn decoded(answer: &KeyAnswer) -> Vec<u32> {
    let KeyAnswer::Encoded(bytes) = answer else { panic!("{answer:?}") };
    decode(bytes).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_search_of_several_shards_queries_only_the_values_that_it_returns() {
    let world = simulated(1);
    let nodes = start_all_with(&world, || KeyedTypes::new().with::<IndexedList>()).await;
    let keyspace = indexed_lists(&nodes[0], 4).await;
    add(&keyspace, COUNTED, 0..60).await;
    add(&keyspace, "other", 0..5).await;
    assert_eq!(counts(&keyspace, all_of(COUNTED)).await, [60]);
    let newest = Search { is_reverse: true, ..all_of(COUNTED) };
    assert_eq!(items(&keyspace, newest, 7, Some(())).await, Vec::from_iter((0..60).rev()));
    let some = Search { start: vec![0, 0, 0, 10], end: vec![0, 0, 0, 15], ..all_of(COUNTED) };
    assert_eq!(items(&keyspace, some, 1, Some(())).await, [10, 11, 12, 13, 14]);
    assert_eq!(COUNTED_QUERIES.load(Ordering::Relaxed), 65);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_unindexed_key_stops_the_searches_of_its_account_until_it_has_terms() {
    let world = simulated(1);
    let nodes = start_all_with(&world, || KeyedTypes::new().with::<IndexedList>()).await;
    let keyspace = indexed_lists(&nodes[0], 2).await;
    add(&keyspace, "a", 0..6).await;
    add(&keyspace, "b", 0..2).await;
    for number in 1..5 {
        keyspace.command(&key("a", number), ListCommand::Until(None)).await.unwrap();
    }
    assert_eq!(keyspace.search(all_of("a"), 1, Some(()), |_| true).await, Ok(None));
    assert_eq!(keyspace.count_entries(all_of("a")).await, Ok(None));
    assert_eq!(items(&keyspace, all_of("b"), 9, None).await, [0, 1]);
    assert_eq!(items(&keyspace, Search { allows_incomplete: true, ..all_of("a") }, 9, None).await, [0, 5]);
    let progress = keyspace.index_progress(INDEXED).await.unwrap();
    assert_eq!(Vec::from_iter(progress.editions), [(vec![], 4), (vec![BY_ITEM], 4)]);

    for shard in nodes[0].led_shards::<IndexedList>("lists") {
        let mut after = None::<String>;
        loop {
            let page = shard.keys_of_edition(INDEXED, &[], after.as_deref(), 1, ()).await.unwrap();
            for found in page.keys {
                let terms = terms_of(&decoded(&found.answer));
                let repair = KeyTerms { key: found.key, version: found.version, terms };
                assert_eq!(shard.set_terms(vec![repair]).await.unwrap(), 1);
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
    }
    assert_eq!(items(&keyspace, all_of("a"), 9, None).await, [0, 1, 2, 3, 4, 5]);
    let stored = keyspace.indexed_keys("a/", Some(&key("a", 0)), 2, ()).await.unwrap();
    assert_eq!(stored.next, Some(key("a", 2)));
    assert_eq!(Vec::from_iter(stored.keys.into_iter().map(|found| found.terms)), [terms_of(&[1]), terms_of(&[2])]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn the_pages_of_a_long_count_add_up() {
    let world = simulated(1);
    let nodes = start_all_with(&world, || KeyedTypes::new().with::<IndexedList>()).await;
    let keyspace = indexed_lists(&nodes[0], 2).await;
    for number in 0..42 {
        keyspace.command(&key("a", number), ListCommand::Fill(500)).await.unwrap();
    }
    for is_reverse in [false, true] {
        let counts = counts(&keyspace, Search { is_reverse, ..all_of("a") }).await;
        assert!(counts.len() > 1 && counts.iter().sum::<u64>() == 21_000, "{counts:?}");
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn each_entry_is_found_once_while_shards_change() {
    let world = simulated(1);
    let nodes = start_all_with(&world, || KeyedTypes::new().with::<IndexedList>()).await;
    let (kv, mut total) = (&nodes[0], 40);
    let keyspace = indexed_lists(kv, 1).await;
    add(&keyspace, "a", 0..total).await;
    for shards in [3, 1] {
        kv.set_policy("lists", policy(shards)).await.unwrap();
        within("the shards change", async {
            loop {
                let before = kv.keyspace_info("lists").await.unwrap();
                add(&keyspace, "a", total..total + 1).await;
                total += 1;
                assert_eq!(counts(&keyspace, all_of("a")).await.iter().sum::<u64>(), u64::from(total));
                assert_eq!(items(&keyspace, all_of("a"), total / 2, None).await, Vec::from_iter(0..total));
                let newest = Search { is_reverse: true, ..all_of("a") };
                assert_eq!(items(&keyspace, newest, total / 2, Some(())).await, Vec::from_iter((0..total).rev()));
                if before.shards == shards && before.moves == 0 {
                    return;
                }
                // Virtual time advances only while all tasks wait.
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        })
        .await;
    }
    stop_all(nodes).await;
}
