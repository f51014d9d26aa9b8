//! Tests unfinished transactions: timeouts, exports, health, metrics and a salvage.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use raft_kv::rafted_value::Context;
use raft_kv::rafted_value::salvage::Salvage;
use raft_kv::salvage::{Visitor, keyspaces};
use raft_kv::{AtomicError, Kv, RowBatch};
use testkit::recorder::Recorded;
use tokio::time::sleep;

use super::account::{Account, shards};
use super::{add, apart, cents, locks, open, types};
use crate::harness::{DEADLINE, connect, eventually, simulated, start_all_with, stop_all, within};

async fn locked_keys(kv: &Kv) -> Option<String> {
    let problems = kv.fleet().health().await.problems;
    problems.into_iter().find(|problem| problem.code == "keys_locked").map(|problem| problem.message)
}

/// Waits until the shards of the only node have this many locks and verdicts.
async fn reach(kv: &Kv, wanted: (usize, usize)) {
    let counts = || {
        let shards = kv.led_shards::<Account>("bank").into_iter();
        let counts = shards.filter_map(|shard| shard.read(|shard, _| shard.locks_and_verdicts()));
        counts.fold((0, 0), |sum, (locks, verdicts)| (sum.0 + locks, sum.1 + verdicts))
    };
    within("the transaction reaches this state", async {
        while counts() != wanted {
            sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_transaction_stays_whole_whenever_its_timeout_passes() {
    let world = simulated(1);
    let (nodes, accounts) = open(&world, 2).await;
    let [root, anchor] = apart(&accounts);
    let own = connect(&world, "teller").await.keyspace::<Account>("bank");
    own.atomically([add(&root, 100), add(&anchor, 0)]).await.unwrap();
    let (mut moved, mut unknown_commits) = (0, 0);
    for timeout in (2..40).step_by(3).map(Duration::from_millis) {
        let sent = own.atomically([add(&root, -1), add(&anchor, 1)]).timeout(timeout).await;
        sleep(Duration::from_millis(50)).await;
        let after = [cents(&accounts, &root).await, cents(&accounts, &anchor).await];
        assert_eq!(after[0] + after[1], 100, "{timeout:?}: {sent:?}");
        let has_committed = std::mem::replace(&mut moved, after[1]) < after[1];
        match sent {
            Err(AtomicError::Kv(error)) if error.is_unknown() => unknown_commits += u32::from(has_committed),
            sent => assert_eq!(sent.is_ok(), has_committed, "{timeout:?}: {sent:?}"),
        }
    }
    assert!(unknown_commits > 0);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_export_waits_for_the_unlock_of_a_commit() {
    let world = simulated(1);
    let (nodes, accounts) = open(&world, 2).await;
    let ([root, anchor], client) = (apart(&accounts), world.connect("teller").await);
    let own = raft_kv::Client::new(client.clone()).keyspace::<Account>("bank");
    own.atomically([add(&root, 10), add(&anchor, 10)]).await.unwrap();
    reach(&nodes[0], (0, 0)).await;
    tokio::spawn(own.atomically([add(&root, -1), add(&anchor, 1)]).into_future());
    reach(&nodes[0], (1, 1)).await;
    client.endpoint().shutdown().await;
    assert_eq!(locks(&nodes), 1);
    let mut file = Vec::new();
    nodes[0].export_keyspace("bank", &mut file).await.unwrap();
    nodes[0].import_keyspace::<Account>("copy", &file[..]).await.unwrap();
    let copy = nodes[0].keyspace("copy");
    assert_eq!([cents(&copy, &root).await, cents(&copy, &anchor).await], [9, 11]);
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn health_names_a_locked_key_until_the_anchor_is_back() {
    let recorded = Recorded::default();
    let _guard = metrics::set_default_local_recorder(&recorded);
    let world = simulated(3);
    let nodes = start_all_with(&world, types).await;
    let policy = shards(3).with_replicas(1).unwrap();
    let accounts = nodes[0].create_keyspace::<Account>("bank", policy).timeout(DEADLINE).await.unwrap();
    let keys: [String; 3] = apart(&accounts);
    let home = |key: &str| {
        let group = accounts.group_of(key).unwrap();
        nodes.iter().position(|kv| kv.fleet().led_groups().iter().any(|led| *led.name == *group)).unwrap()
    };
    let (root, anchor) = (&keys[0], keys.iter().find(|key| home(key) != home(&keys[0])).unwrap());
    let (near, far) = (home(root), home(anchor));
    let client = world.connect("teller").await;
    let own = raft_kv::Client::new(client.clone()).keyspace::<Account>("bank");
    own.atomically([add(root, 10), add(anchor, 10)]).await.unwrap();
    own.atomically([add(root, 11), add(anchor, -11)]).await.unwrap_err();
    let count = |outcome| recorded.number("raft_kv_transactions_total", &[("outcome", outcome)]);
    assert_eq!(["committed", "refused", "unknown"].map(count), [Some(1), Some(1), None]);

    tokio::spawn(own.atomically([add(root, -1), add(anchor, 1)]).into_future());
    while locks(&nodes) == 0 {
        sleep(Duration::from_millis(1)).await;
    }
    world.isolate(far);
    client.endpoint().shutdown().await;
    assert_eq!(locked_keys(&nodes[near]).await, None);
    sleep(Duration::from_secs(12)).await;
    let message = locked_keys(&nodes[near]).await.unwrap();
    assert!(message.contains(&format!("the key {root:?} has been locked for 1")), "{message}");

    world.net().heal_all();
    eventually("the lock ends", || locks(&nodes) == 0).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(locked_keys(&nodes[near]).await, None);
    assert_eq!([cents(&accounts, root).await, cents(&accounts, anchor).await], [10, 10]);
    assert!(recorded.number("raft_kv_transaction_recoveries_total", &[]) >= Some(1));
    stop_all(nodes).await;
}

/// The cents and the number of changes of each key, and the number of remembered requests.
#[derive(Default)]
struct Saved(BTreeMap<String, (i64, usize)>, usize);

impl Visitor<Account> for Saved {
    fn key(&mut self, context: &Context<'_>, key: &str, value: Account) -> io::Result<()> {
        let statement = raft_kv::KeyedValue::query_in(&value, context, key, ());
        self.0.insert(key.to_owned(), (statement.cents, statement.changes.len()));
        Ok(())
    }

    fn unreadable(&mut self, key: &str) -> io::Result<()> {
        panic!("{key} is unreadable")
    }

    fn requests(&mut self, page: RowBatch) -> io::Result<()> {
        self.1 += page.iter().count();
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_salvage_finishes_a_commit_and_names_the_keys_of_an_open_transaction() {
    let world = simulated(1).on_disk();
    let (nodes, accounts) = open(&world, 2).await;
    let [root, anchor] = apart(&accounts);
    let own = connect(&world, "teller").await.keyspace::<Account>("bank");
    own.atomically([add(&root, 10), add(&anchor, 10)]).await.unwrap();
    let salvage_at = async |wanted: (usize, usize)| {
        reach(&nodes[0], wanted).await;
        let copy = tempfile::tempdir().unwrap();
        testkit::copy_directory(&world.directory(0), &copy.path().join("node"));
        let (salvage, mut saved) = (Salvage::open(&[copy.path().join("node")]).unwrap(), Saved::default());
        keyspaces(&salvage)[0].read::<Account>(&salvage, &None, &mut saved).unwrap();
        ([saved.0[&root], saved.0[&anchor]], saved.1, BTreeSet::from_iter(salvage.losses().into_values().flatten()))
    };
    assert_eq!(salvage_at((0, 0)).await, ([(10, 1), (10, 1)], 0, [].into()));

    let paid = tokio::spawn(own.atomically([add(&root, -1), add(&anchor, 1)]).run_once("payment").into_future());
    assert_eq!(salvage_at((1, 0)).await, ([(10, 1), (10, 1)], 0, [format!("the key {root:?} of bank")].into()));
    assert_eq!(salvage_at((1, 1)).await, ([(9, 2), (11, 2)], 1, [].into()));
    paid.await.unwrap().unwrap();
    stop_all(nodes).await;
}
