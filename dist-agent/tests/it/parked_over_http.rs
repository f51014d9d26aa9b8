//! Tests real nodes that have so little memory that every agent and key is parked after each command.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::ending_over_http::metric;
use crate::support::{Client, Cluster, START, ctl, run, until};
use crate::watching_keys::watch;

const TINY: [&str; 2] = ["--max-memory", "1MiB"];
const COUNT: u64 = 20;

/// Writes enough to push all earlier agents and keys into files, and waits until the first node has done so.
fn push_to_disk(client: &Client) {
    let filler = "x".repeat(300_000);
    client.command("register/filler", &json!({"set": filler}).to_string()).expect(200);
    client.put("/v1/kv/orders/filler", filler).expect(204);
    until(START, "all data is in files", || {
        let bytes = |name| metric(client, &format!("dist_agent_{name}_bytes"));
        (bytes("table_disk")? > 600_000 && bytes("active")? == 0).then_some(())
    });
}

fn start(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes, false, &TINY);
    cluster.client(0).put_quota("q", "null");
    cluster.client(0).send("PUT", "/v1/keyspaces/orders", &[("X-Timeout-Ms", "30000")], Some(b"")).expect(201);
    cluster
}

fn answer(client: &Client, agent: &str, query: Value) -> Value {
    client.query(agent, &query.to_string()).expect(200).json()["answer"].take()
}

/// Checks the data, and adds 1 to each counter.
fn check(client: &Client, counted: u64) {
    let keys: Vec<String> = (0..COUNT).map(|number| format!("o-{number:02}")).collect();
    for (number, key) in keys.iter().enumerate() {
        assert_eq!(answer(client, &format!("counter/{key}"), json!("get")), counted);
        assert_eq!(client.command(&format!("counter/{key}"), r#"{"add": 1}"#).json()["reply"], counted + 1);
        assert_eq!(answer(client, "list/all", json!({"get": {"number": number}}))["value"], *key);
        assert_eq!(client.get(&format!("/v1/kv/orders/{key}")).body, key.as_bytes());
    }
    assert_eq!(client.get("/v1/kv/orders?prefix=o-").json()["keys"], json!(keys));
    assert_eq!(ctl(client, "agents q").1.matches("o-").count(), keys.len());
    let mut events = watch(client, "o-").unwrap();
    assert_eq!(events.by_ref().take_while(|(name, _)| name == "put").count(), keys.len());
    client.send("PUT", "/v1/kv/orders/o-short", &[("X-Expires-In-Ms", "2000")], Some(b"x")).expect(204);
    let names: Vec<String> = events.take(2).map(|(name, _)| name).collect();
    assert_eq!(names, ["put", "removed"]);
}

#[test]
#[ignore = "long"]
fn parked_agents_and_keys_work_before_and_after_all_nodes_are_killed() {
    let mut cluster = start(3);
    let client = cluster.client(0).clone();
    for key in (0..COUNT).map(|number| format!("o-{number:02}")) {
        client.command(&format!("counter/{key}"), r#"{"add": 1}"#).expect(200);
        client.command("list/all", &json!({"append": {"value": key}}).to_string()).expect(200);
        client.put(&format!("/v1/kv/orders/{key}"), &key).expect(204);
    }
    client.command("schedule/s", r#"{"set": {"name": "a", "after_ms": 12000, "note": 7}}"#).expect(200);
    client.send("PUT", "/v1/kv/orders/lock", &[("X-Expires-In-Ms", "12000")], Some(b"x")).expect(204);
    push_to_disk(&client);
    check(&client, 1);

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.nodes.iter().for_each(|node| node.wait_until_ready());
    let client = Client::new(cluster.client(1).address);
    check(&client, 2);
    let fired = || answer(&client, "schedule/s", json!({"fired": {"from": 0}}));
    until(START, "the timer fires", || (fired()[0][1]["note"] == 7).then_some(()));
    let stored_keys = || client.get("/v1/keyspaces/orders/shards").json()["shards"][0]["keys"].take();
    until(START, "the expired key is removed", || (stored_keys() == COUNT + 1).then_some(()));

    let status: Value = serde_json::from_str(&ctl(&client, "status --output json").1).unwrap();
    let shown = &status["resources"][0];
    assert!(shown["max_memory"] == 1 << 20 && shown["table_bytes"].as_u64() > Some(0), "{status}");
}

/// Returns the size and the path of the largest file below `path`.
fn largest_file(path: &Path) -> Option<(u64, PathBuf)> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.filter_map(|entry| largest_file(&entry.unwrap().path())).max(),
        Err(_) => Some((path.metadata().unwrap().len(), path.to_owned())),
    }
}

#[test]
#[ignore = "long"]
fn wal_verify_finds_a_flipped_bit_in_a_table() {
    let mut cluster = start(1);
    push_to_disk(cluster.client(0));
    cluster.nodes[0].process().signal("TERM");
    cluster.nodes[0].process().wait(START);
    let dir = cluster.nodes[0].argument_after("--data-dir");
    let (code, text) = run(&["wal", "verify", &dir]);
    assert!(code == 0 && text.contains("snapshots and their tables"), "{text}");
    let (size, file) = largest_file(&Path::new(&dir).join("tables")).unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[size as usize / 2] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let (code, text) = run(&["wal", "verify", &dir]);
    assert!(code == 1 && text.contains("the table of replica") && text.contains("of group kv."), "{text}");
}
