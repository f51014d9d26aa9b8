//! Tests that a backup shows all shards as they were at the same moment. Also tests money transfers that were in
//! progress during the backup: after a restore, each must finish exactly once.

mod disaster;
mod files;
mod large_agents;
mod later_changes;
mod points;
mod repository;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{Client, Cluster, command_of, example, number_from, until, until_count};

const TIMEOUT: Duration = Duration::from_secs(60);
const ACCOUNTS: usize = 600;
const CENTS: u64 = 1_000;
const SENDERS: usize = 6;
/// The number of keys in the *chain*, a set of keys that are spread over four shards. One client writes these keys in a
/// fixed order. If a backup contains one of these writes, it must also contain all earlier ones.
const LINKS: usize = 8;

/// Runs `ctl` successfully, and returns its JSON output.
fn ctl(client: &Client, arguments: &[&str]) -> Value {
    let url = format!("http://{}", client.address);
    let all = ["ctl", "--output", "json", "--http", &url].into_iter().chain(arguments.iter().copied());
    let output = command_of(&example("trait_bank")).args(all).stdout(Stdio::piped()).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn put_keyspace(client: &Client, name: &str, shards: u32) {
    let policy = json!({"min_shards": shards, "max_shards": shards}).to_string();
    let response =
        client.send("PUT", &format!("/v1/keyspaces/{name}"), &[("X-Timeout-Ms", "30000")], Some(policy.as_bytes()));
    assert!(matches!(response.status, 201 | 204), "{response:?}");
}

fn commands(client: &Client, all: impl Iterator<Item = (String, Value)>) {
    let all: Vec<_> = all.map(|(key, command)| json!({"module": "account", "key": key, "command": command})).collect();
    let body = json!({ "commands": all }).to_string();
    let response = client.send("POST", "/v1/agents/default", &[("X-Timeout-Ms", "30000")], Some(body.as_bytes()));
    let results = response.expect(200).json()["results"].take();
    assert!(results.as_array().unwrap().iter().all(|result| result.get("reply").is_some()), "{results}");
}

fn transfer(from: &str, to: &str, cents: usize) -> (String, Value) {
    (from.to_owned(), json!({"transfer": {"to": to, "cents": cents}}))
}

/// Whether the account has delivered all its transfers.
fn is_idle(client: &Client, key: &str) -> bool {
    client.get(&format!("/v1/agents/default/account/{key}")).json()["effects_waiting"] == 0
}

/// Reads all accounts, and returns their balances. Returns `None` if a transfer may be in progress: either
/// an account has an undelivered effect, or a second read gives different balances.
fn settled_balances(client: &Client) -> Option<BTreeMap<String, u64>> {
    let balances = || {
        let (mut all, mut path) = (BTreeMap::new(), "/v1/query_all/default/account".to_owned());
        loop {
            let page = client.post(&path, "null").expect(200).json();
            for agent in page["agents"].as_array().unwrap() {
                all.insert(agent["key"].as_str().unwrap().to_owned(), agent["answer"].as_u64().unwrap());
            }
            let Some(cursor) = page["next"].as_str() else { return all };
            path = format!("/v1/query_all/default/account?cursor={cursor}");
        }
    };
    let before = balances();
    (before.keys().all(|key| is_idle(client, key)) && balances() == before).then_some(before)
}

fn settled_sum(client: &Client) -> Option<u64> {
    Some(settled_balances(client)?.values().sum())
}

fn write_chain(client: &Client, round: usize) {
    (0..LINKS).for_each(|link| drop(client.put(&format!("/v1/kv/chain/{link}"), round.to_string()).expect(204)));
}

fn assert_chain_is_whole(client: &Client) {
    let read = |link| client.get(&format!("/v1/kv/chain/{link}")).expect(200).json().as_u64().unwrap();
    let rounds: Vec<u64> = (0..LINKS).map(read).collect();
    let is_whole = rounds.is_sorted_by(|first, second| first >= second) && rounds[0] <= rounds[LINKS - 1] + 1;
    assert!(is_whole, "the backup has a write without the write before it: {rounds:?}");
}

/// Sets the flag when it is dropped, so that the clients stop even if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// To make the test larger, set the environment variables `BACKUPS`, `TRANSFERS` and `RESTORED_NODES`.
#[test]
#[ignore = "long"]
fn backups_during_transfers_and_splits_have_the_right_sum_and_no_write_without_the_one_before() {
    let (backups, transfers) = (number_from("BACKUPS", 2), number_from("TRANSFERS", 600));
    let cluster = Cluster::of(&example("trait_bank"), 3, true, &[]);
    let client = cluster.client(0);
    put_keyspace(client, "chain", 4);
    commands(client, (0..ACCOUNTS).map(|account| (account.to_string(), json!({ "credit": CENTS }))));
    write_chain(client, 0);
    let (is_over, sent) = (AtomicBool::new(false), AtomicUsize::new(0));
    let runs = || !is_over.load(Ordering::Relaxed);
    let files: Vec<_> = (0..backups).map(|number| cluster.directory().join(format!("{number}.bak"))).collect();
    thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| (1..).take_while(|_| runs()).for_each(|round| write_chain(client, round)));
        for sender in 0..SENDERS {
            let (client, sent, runs) = (cluster.client(sender), &sent, &runs);
            let next = move |_| {
                let number = sent.fetch_add(1, Ordering::Relaxed);
                // Every tenth transfer creates an account, up to a limit, because `settled_sum` must read them all.
                let to = if number % 10 == 0 { ACCOUNTS + number % (2 * transfers) } else { number * 31 % ACCOUNTS };
                transfer(&(number % ACCOUNTS).to_string(), &to.to_string(), 1 + number % 7)
            };
            scope.spawn(move || {
                // After the required transfers, stay one batch ahead of the deliveries, so that no more pile up.
                let must_wait = || runs() && sent.load(Ordering::Relaxed) >= transfers;
                let mut previous: Vec<(String, Value)> = Vec::new();
                while runs() {
                    let batch = Vec::from_iter((0..4).map(next));
                    commands(client, batch.iter().cloned());
                    for (from, _) in std::mem::replace(&mut previous, batch) {
                        until(TIMEOUT, "a transfer arrives", || (!must_wait() || is_idle(client, &from)).then_some(()));
                    }
                }
            });
        }
        put_keyspace(client, "agents", 8);
        for (number, file) in files.iter().enumerate() {
            let due = transfers * (number + 1) / backups;
            until_count(TIMEOUT, "enough transfers have been sent", due, || sent.load(Ordering::Relaxed));
            assert!(ctl(cluster.client(number), &["backup", text(file)])["moment"].is_string());
        }
    });
    let sum = ACCOUNTS as u64 * CENTS;
    assert_eq!(until(TIMEOUT, "all transfers have finished", || settled_sum(client)), sum);
    let mut with_transfers = 0;
    for file in &files {
        let other = Cluster::of(&example("trait_bank"), number_from("RESTORED_NODES", 1), true, &[]);
        let sent = ctl(other.client(0), &["restore", "--go-live", text(file)])["effects_sent"].take();
        assert_ne!(sent, false);
        with_transfers += usize::from(sent == true);
        assert_eq!(until(TIMEOUT, "the restored transfers have finished", || settled_sum(other.client(1))), sum);
        assert_chain_is_whole(other.client(2));
    }
    println!("{sent:?} transfers; {with_transfers} of {backups} backups had transfers under way");
}

/// This test has no other load, so the chain is written very quickly. The test therefore fails even if the backup reads
/// two shards only a short time apart.
#[test]
fn no_backup_has_a_write_without_the_write_before_it() {
    let cluster = Cluster::of(&example("trait_bank"), 1, true, &[]);
    let (client, is_over) = (cluster.client(0), AtomicBool::new(false));
    put_keyspace(client, "chain", 4);
    write_chain(client, 0);
    let files = ["a", "b", "c"].map(|name| cluster.directory().join(name));
    thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| {
            (1..).take_while(|_| !is_over.load(Ordering::Relaxed)).for_each(|round| write_chain(client, round))
        });
        files.iter().for_each(|file| drop(ctl(client, &["backup", text(file)])));
    });
    for file in &files {
        ctl(client, &["restore", "--replace", text(file)]);
        assert_chain_is_whole(client);
    }
}

#[test]
fn a_saved_transfer_is_sent_only_if_the_cluster_is_as_it_was_at_the_backup() {
    let cluster = Cluster::of(&example("trait_bank"), 1, true, &[]);
    let (client, file) = (cluster.client(0), cluster.directory().join("backup"));
    let account = |key: &str| client.get(&format!("/v1/agents/default/account/{key}")).json();
    let balance =
        |key: &str| client.post(&format!("/v1/agents/default/account/{key}/query"), "null").json()["answer"].take();
    let arrives = |key: &str, cents: u64| {
        let has_arrived = || balance(key) == cents && account("ann")["effects_waiting"] == 0;
        until(TIMEOUT, "the transfer arrives", || has_arrived().then_some(()));
    };
    // The full quota has no room for bob, so the transfer to him is under way during the backup.
    client.put_quota("default", "1");
    commands(client, [("ann".to_owned(), json!({"credit": 10})), transfer("ann", "bob", 3)].into_iter());
    ctl(client, &["backup", text(&file)]);
    client.put_quota("default", "null");
    arrives("bob", 3);

    let restore = || ctl(client, &["restore", "--keep-existing", text(&file)])["effects_sent"].take();
    client.delete("/v1/agents/default/account/ann").expect(204);
    assert_eq!((restore(), &account("ann")["dead_letters"]), (json!(false), &json!(1)));
    arrives("bob", 3);

    client.put_quota("default", "9");
    client.delete("/v1/agents/default?module=account&force=true").expect(204);
    assert_eq!(restore(), true);
    arrives("bob", 3);
    assert_eq!((restore(), &account("ann")["dead_letters"]), (Value::Null, &json!(0)));
}

#[test]
fn a_saved_transfer_is_not_sent_if_another_agent_has_changed_since_the_backup() {
    let cluster = Cluster::of(&example("trait_bank"), 1, true, &[]);
    let (client, file) = (cluster.client(0), cluster.directory().join("backup"));
    // The quota never has room for cleo, so the transfer to her is under way during the backup. Lowering a limit would
    // not be enough, because a node can still use the room that it has reserved.
    client.put_quota("default", "2");
    let credit = |key: &str, cents: u64| (key.to_owned(), json!({"credit": cents}));
    commands(client, [credit("ann", 10), credit("bob", 1)].into_iter());
    commands(client, [transfer("ann", "cleo", 1)].into_iter());
    ctl(client, &["backup", text(&file)]);
    commands(client, [credit("bob", 1)].into_iter());
    client.delete("/v1/agents/default/account/ann?force=true").expect(204);
    assert_eq!(ctl(client, &["restore", "--keep-existing", text(&file)])["effects_sent"], false);
    assert_eq!(client.get("/v1/agents/default/account/ann").json()["dead_letters"], 1);
}

#[test]
fn a_backup_reads_its_moment_until_its_last_block_and_shards_split_only_afterwards() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    put_keyspace(client, "demo", 1);
    client.put("/v1/kv/demo/a", "earlier value").expect(204);
    let next = |response: &crate::support::Response| {
        response.header("next-cursor").map(|cursor| format!("/v1/backup?cursor={cursor}"))
    };
    let mut paths: Vec<String> = next(&client.get("/v1/backup?moment=true").expect(200)).into_iter().collect();
    client.put("/v1/kv/demo/a", "later value").expect(204);
    put_keyspace(client, "later", 1);
    put_keyspace(client, "demo", 2);
    let shards = || client.get("/v1/keyspaces/demo").json();
    until(TIMEOUT, "the split begins", || (shards()["moves"] == 1).then_some(()));
    let mut saved = String::new();
    loop {
        let response = client.get(paths.last().unwrap()).expect(200);
        saved += &String::from_utf8_lossy(&response.body);
        let Some(path) = next(&response) else { break };
        paths.push(path);
    }
    assert!(saved.contains("earlier value") && !saved.contains("later"), "{saved:?}");
    until(TIMEOUT, "the split ends", || (shards()["shards"] == 2).then_some(()));
    let gone = client.get(&paths[paths.len() - 2]).expect_error(409, "wrong_state").json();
    assert!(gone["message"].as_str().unwrap().ends_with("back up again"), "{gone}");
}
