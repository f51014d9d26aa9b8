//! Tests with real nodes that agents can be ended, that keys expire, and that one full node stops all writes.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::{Client, Cluster, Response, ctl, until};

const TIMEOUT: Duration = Duration::from_secs(30);
const EXPIRES: &str = "X-Expires-In-Ms";

#[track_caller]
fn expect_ctl(client: &Client, line: &str, code: i32, text: &str) {
    let (found, output) = ctl(client, line);
    assert!(found == code && output.contains(text), "{line}: exit code {found}, {output}");
}

fn put_keyspace(client: &Client, name: &str, shards: u32) {
    let (path, policy) =
        (format!("/v1/keyspaces/{name}"), format!(r#"{{"min_shards": {shards}, "max_shards": {shards}}}"#));
    client.send("PUT", &path, &[("X-Timeout-Ms", "30000")], Some(policy.as_bytes())).expect(201);
}

fn put_lock(client: &Client, key: &str, headers: &[(&str, &str)]) -> Response {
    client.send("PUT", &format!("/v1/kv/locks/{key}"), headers, Some(b"n1"))
}

/// Returns the status of a read of the key.
fn read_lock(client: &Client, key: &str) -> u16 {
    client.get(&format!("/v1/kv/locks/{key}")).status
}

pub fn metric(client: &Client, name: &str) -> Option<u64> {
    let page = String::from_utf8(client.get("/metrics").expect(200).body).unwrap();
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

#[test]
fn an_agent_is_ended_and_a_backup_keeps_the_times_of_keys() {
    let cluster = Cluster::start(1, true, &["--max-data", "1000000GiB"]);
    let client = cluster.client(0);
    put_keyspace(client, "locks", 1);
    let began = Instant::now();
    assert_eq!(put_lock(client, "short", &[(EXPIRES, "2000")]).expect(204).header(EXPIRES), Some("2000"));
    expect_ctl(client, "put locks longer n1 --expires 5s", 0, "expires in 5s");
    let stored = Instant::now();
    assert_eq!(put_lock(client, "plain", &[]).expect(204).header(EXPIRES), None);
    let file = cluster.directory().join("backup").display().to_string();
    let (code, output) = ctl(client, &format!("backup {file}"));
    // On a very slow machine, the first key may expire before the backup reads it.
    let has_missed_a_key = began.elapsed() > Duration::from_secs(2);
    assert!(code == 0 && (output.contains("3 keys") || has_missed_a_key), "{output}");
    put_lock(client, "wrong", &[(EXPIRES, "999")]).expect_error(400, "invalid_request");
    expect_ctl(client, "put locks wrong n1 --expires 999ms", 2, "from 1s to");

    client.put_quota("q", "null");
    for key in ["a", "a2", "b"] {
        client.command(&format!("counter/{key}"), r#"{"add": 1}"#).expect(200);
    }
    let end = || client.send("DELETE", "/v1/agents/q/counter/a", &[("Idempotency-Key", "end-a")], None);
    assert_eq!((end().status, end().status), (204, 204));
    client.delete("/v1/agents/q/counter/a").expect_error(404, "agent_not_found");
    client.delete("/v1/agents/none/counter/a").expect_error(404, "quota_not_found");
    client.delete("/v1/agents/q/worker-state/a").expect_error(404, "unknown_module");
    expect_ctl(client, "end q counter b", 0, "q/counter/b has ended");
    expect_ctl(client, "end q counter b", 1, "agent_not_found");
    assert_eq!(client.get("/v1/agents/q").json()["agents"], serde_json::json!([{"module": "counter", "key": "a2"}]));
    client.delete("/v1/quotas/q").expect_error(409, "wrong_state");
    expect_ctl(client, "quota delete q", 2, "quota put q unlimited");
    expect_ctl(client, "quota delete q --yes", 0, "q is deleted");
    client.put_quota("empty", "null");
    expect_ctl(client, "quota delete empty", 0, "empty is deleted");

    until(TIMEOUT, "the first key expires", || (read_lock(client, "short") == 404).then_some(()));
    client.delete("/v1/kv/locks/longer").expect(204);
    client.delete("/v1/kv/locks/plain").expect(204);
    for (flag, counts) in [("--check ", "restorable"), ("--keep-existing ", "restored")] {
        let (code, output) = ctl(client, &format!("--output json restore {flag}{file}"));
        let answer: Value = serde_json::from_str(&output).unwrap();
        let (keys, expired) = (answer[counts]["keys"].as_u64().unwrap(), answer["expired"].as_u64().unwrap());
        // On a very slow machine, the second key may have expired, too.
        let is_late = has_missed_a_key || began.elapsed() > Duration::from_secs(5);
        assert!(code == 0 && ((keys, expired) == (2, 1) || is_late), "{output}");
    }
    let late = stored + Duration::from_secs(5 + 2);
    until(TIMEOUT, "the restored key expires", || {
        let is_late = Instant::now() > late;
        let is_gone = read_lock(client, "longer") == 404;
        assert!(is_gone || !is_late, "the restore has extended the key's time");
        is_gone.then_some(())
    });
    assert!(began.elapsed() >= Duration::from_secs(5), "the restored key has expired early");
    assert_eq!((read_lock(client, "short"), read_lock(client, "plain")), (404, 200));

    assert!(metric(client, "dist_agent_data_bytes").is_some_and(|bytes| bytes > 0));
    if cfg!(target_os = "linux") {
        assert!(metric(client, "dist_agent_memory_limit_bytes") > metric(client, "process_resident_memory_bytes"));
        assert!(cluster.nodes[0].logged().contains("the limit does not protect it"));
    }
}

#[test]
#[ignore = "long"]
fn keys_expire_although_their_leader_is_killed() {
    let mut cluster = Cluster::start(3, false, &[]);
    let client = cluster.client(0).clone();
    put_keyspace(&client, "locks", 1);
    put_lock(&client, "kept", &[(EXPIRES, "1000")]).expect(204);
    put_lock(&client, "kept", &[]).expect(204);
    let group = client.get("/v1/keyspaces/locks/shards").json()["shards"][0]["group"].clone();
    let leader = until(TIMEOUT, "the leader is known", || {
        let groups = client.get("/v1/groups").json();
        let found = groups["groups"].as_array().unwrap().iter().find(|row| row["name"] == group)?;
        Some(found["leader"].as_str()?.strip_prefix('n')?.parse::<usize>().unwrap() - 1)
    });
    let lock = [(EXPIRES, "3000"), ("If-None-Match", "*"), ("Idempotency-Key", "lock-1")];
    let began = Instant::now();
    let etag = put_lock(&client, "printer", &lock).expect(204).header("ETag").map(str::to_owned);
    let stored = Instant::now();
    cluster.nodes[leader].kill();
    let others = [cluster.client(leader + 1), cluster.client(leader + 2)];
    until(TIMEOUT, "the key expires", || {
        let is_late = stored.elapsed() > Duration::from_secs(6);
        let found = others.map(|client| read_lock(client, "printer"));
        assert!(!found.contains(&404) || began.elapsed() > Duration::from_millis(2_900), "the key expired early");
        assert!(!found.contains(&200) || !is_late, "the key is still there after 6 s");
        // Keep retrying the original write with its idempotency key. A retry must not extend the key's lifetime. If it
        // did, the key would never expire.
        let again = put_lock(others[0], "printer", &lock);
        assert!(again.status >= 500 || (again.status, again.header("ETag")) == (204, etag.as_deref()), "{again:?}");
        (found == [404, 404]).then_some(())
    });
    assert_eq!(read_lock(others[0], "kept"), 200, "a write without the header ends the expiry");
    cluster.nodes[leader].start();
    cluster.nodes[leader].wait_until_ready();
    assert_eq!(read_lock(cluster.client(leader), "printer"), 404);
}

#[test]
fn a_node_moves_data_to_its_disk_before_it_reaches_its_data_limit() {
    let cluster = Cluster::start(1, false, &["--max-data", "2MiB", "--max-memory", "1GiB"]);
    let client = cluster.client(0);
    put_keyspace(client, "data", 1);
    let value = || (0..100 << 10).map(|_| rand::random()).collect::<Vec<u8>>();
    for number in 0..60 {
        client.put(&format!("/v1/kv/data/k{number}"), value()).expect(204);
    }
    until(TIMEOUT, "most data is on the disk", || metric(client, "dist_agent_table_disk_bytes") > Some(4 << 20));
    assert!(!cluster.nodes[0].logged().contains("this node is full"));
}

#[test]
#[ignore = "long"]
fn a_full_node_stops_writes_until_it_has_room() {
    let (program, small) = (env!("CARGO_BIN_EXE_dist-agent").as_ref(), 1);
    let mut cluster = Cluster::with_flags_for_each(program, &[], true, &[&[], &["--max-data", "2MiB"], &[]]);
    let (client, name) = (cluster.client(small + 1).clone(), format!("n{}", small + 1));
    let put = |key: &str, kibibytes: usize| client.put(&format!("/v1/kv/data/{key}"), vec![7; kibibytes << 10]);
    let add_key = |client: &Client| client.put(&format!("/v1/kv/data/{}", rand::random::<u64>()), "");
    let refusal = |client: &Client| {
        let response = add_key(client);
        (response.status == 429).then(|| response.expect_error(429, "overloaded").json()["message"].to_string())
    };
    let accepts = |client: &Client| (add_key(client).status == 204).then_some(());
    // The small node leads only some of these shards. It reaches its limit only if it also counts the data of the
    // shards in which it is a follower.
    put_keyspace(&client, "data", 6);
    client.put_quota("q", "null");
    let once = |method, path, body: &str| client.send(method, path, &[("Idempotency-Key", "k")], Some(body.as_bytes()));
    let send_once = || {
        assert_eq!(once("POST", "/v1/agents/q/counter/a/command", r#"{"add": 1}"#).expect(200).json()["reply"], 1);
        once("PUT", "/v1/kv/data/once", "").expect(204);
    };
    send_once();
    client.command("budget/b", r#"{"set": {"a": {"units": 9}}}"#).expect(200);
    for number in 0..19 {
        put(&format!("k{number}"), 100).expect(204);
    }
    put("last", 300).expect(204);
    for node in &cluster.nodes {
        let message = until(TIMEOUT, "the node refuses writes", || refusal(&node.client));
        assert!(message.contains(&format!("{name} is full")) && message.contains("--max-data is 2.0 MiB"), "{message}");
        node.client.command("counter/new", r#"{"add": 1}"#).expect_error(429, "overloaded");
        node.client.command("counter/a", r#"{"add": 1}"#).expect(200);
        node.client.query("counter/a", r#""get""#).expect(200);
        node.client.get("/v1/kv/data/k0").expect(200);
    }
    send_once();
    once("PUT", "/v1/kv/data/new", "").expect_error(429, "overloaded");
    client.command("budget/b", r#"{"set": {"new": {"units": 9}}}"#).expect_error(429, "overloaded");
    client.command("budget/b", r#"{"settle": {"units": {"a": 1}}}"#).expect(200);
    let block = client.get("/v1/backup").expect(200).body;
    client.post("/v1/restore", &block).expect_error(429, "overloaded");
    client.post("/v1/restore?check=true", &block).expect(200);
    let file = cluster.directory().join("backup").display().to_string();
    expect_ctl(&client, &format!("backup {file}"), 0, "");
    expect_ctl(&client, &format!("restore {file} --timeout 500ms"), 1, &format!("{name} is full"));
    let health = client.get("/v1/health").json();
    let is_it = |problem: &Value| problem["code"] == "data_full" && problem["subject"] == *name;
    assert!(health["problems"].as_array().unwrap().iter().any(is_it), "{health}");
    expect_ctl(&client, "status", 0, &format!("{name} is full"));
    client.delete("/v1/agents/q/counter/a").expect(204);

    client.delete("/v1/kv/data/last").expect(204);
    until(TIMEOUT, "the node is still full at 93 %", || {
        refusal(&client).unwrap().contains("has 1.9 MiB").then_some(())
    });
    client.delete("/v1/kv/data/k0").expect(204);
    until(Duration::from_secs(3), "all nodes accept writes", || {
        cluster.nodes.iter().try_for_each(|node| accepts(&node.client))
    });

    put("last", 300).expect(204);
    until(TIMEOUT, "the node is full again", || refusal(&client));
    cluster.nodes[small].kill();
    until(TIMEOUT, "an unreachable node does not count", || accepts(&client));
}
