//! Tests a cluster of three processes over HTTP. Any node must be able to answer any request. When nodes with data on
//! disk are killed, no acknowledged command may be lost or run twice.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::{Client, Cluster, until};

const INCREMENTS: u64 = 1_500;
const CLIENTS: u64 = 16;

#[test]
#[ignore = "long"]
fn increments_over_all_nodes_are_exact_while_a_node_is_killed_and_started() {
    let mut cluster = Cluster::start(3, false, &[]);
    cluster.client(0).put_quota("q", "null");
    let clients: Vec<Client> = (0..3).map(|at| cluster.client(at).clone()).collect();
    let (done, is_back) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let (clients, done, is_back) = (&clients, &done, &is_back);
            scope.spawn(move || {
                for serial in 0..INCREMENTS / CLIENTS {
                    // Keep some increments for the restarted node, however fast the others are.
                    if serial == INCREMENTS / CLIENTS * 9 / 10 {
                        until(Duration::from_secs(120), "the node is back", || is_back.load(Ordering::Relaxed));
                    }
                    increment(clients, number, serial);
                    done.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let reached = |part: u64| done.load(Ordering::Relaxed) >= INCREMENTS * part / 10;
        until(Duration::from_secs(120), "30 % of the increments are done", || reached(3).then_some(()));
        cluster.nodes[1].kill();
        until(Duration::from_secs(120), "60 % of the increments are done", || reached(6).then_some(()));
        cluster.nodes[1].start();
        cluster.nodes[1].wait_until_ready();
        is_back.store(true, Ordering::Relaxed);
    });
    let expected = json!({"answer": INCREMENTS / CLIENTS * CLIENTS});
    for client in &clients {
        assert_eq!(client.query("counter/total", "\"get\"").expect(200).json(), expected);
    }
    only_other_nodes_name_the_leader(&cluster);
}

/// Checks the header `X-Leader`. The leader may still move, so each check waits until the nodes agree.
fn only_other_nodes_name_the_leader(cluster: &Cluster) {
    let policy = br#"{"min_shards": 1, "max_shards": 1}"#;
    cluster.client(0).send("PUT", "/v1/keyspaces/demo", &[("X-Timeout-Ms", "25000")], Some(policy)).expect(201);
    let batch = r#"{"commands": [{"module": "counter", "key": "total", "command": {"add": 0}}]}"#;
    let requests = [
        ("POST", "/v1/agents/q/counter/total/command", Some(r#"{"add": 0}"#)),
        ("POST", "/v1/agents/q/counter/total/query", Some(r#""get""#)),
        ("POST", "/v1/agents/q", Some(batch)),
        ("PUT", "/v1/kv/demo/k", Some("hello")),
        ("GET", "/v1/kv/demo/k", None),
    ];
    for (method, path, body) in requests {
        until(Duration::from_secs(60), &format!("two nodes name the third after {method} {path}"), || {
            let answers = [0, 1, 2].map(|at| cluster.client(at).send(method, path, &[], body.map(str::as_bytes)));
            let leader = answers.iter().position(|answer| answer.header("x-leader").is_none())?;
            let name = cluster.nodes[leader].argument_after("--name");
            let naming = answers.iter().filter(|answer| answer.header("x-leader") == Some(name.as_str())).count();
            (naming == 2).then_some(())
        });
    }
}

/// Sends one increment, and retries on the next node until it succeeds. All attempts use the same idempotency key.
fn increment(clients: &[Client], number: u64, serial: u64) {
    let key = format!("_client-{number}:{serial}");
    let deadline = Instant::now() + Duration::from_secs(60);
    for attempt in 0.. {
        let client = &clients[((number + serial + attempt) % clients.len() as u64) as usize];
        let headers = [("Idempotency-Key", key.as_str()), ("X-Timeout-Ms", "2000")];
        let path = "/v1/agents/q/counter/total/command";
        match client.try_send("POST", path, &headers, Some(b"{\"add\": 1}")) {
            Some(response) if response.status == 200 => return,
            Some(response) => {
                assert!(matches!(response.status, 503 | 504 | 429), "{}", String::from_utf8_lossy(&response.body));
            }
            None => {}
        }
        assert!(Instant::now() < deadline, "{key} is not answered");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
#[ignore = "long"]
fn everything_acknowledged_is_there_after_all_nodes_were_killed_at_once() {
    let mut cluster = Cluster::start(3, false, &[]);
    cluster.client(0).put_quota("q", "null");
    let slow = [("X-Timeout-Ms", "30000")];
    cluster
        .client(1)
        .send("PUT", "/v1/keyspaces/demo", &slow, Some(b"{\"min_shards\": 2, \"max_shards\": 2}"))
        .expect(201);
    for number in 0..60 {
        cluster.client(number).put(&format!("/v1/kv/demo/k{number}"), number.to_string()).expect(204);
        cluster.client(number + 1).command(&format!("counter/c{}", number % 10), "{\"add\": 1}").expect(200);
    }
    let one: &[u8] = b"{\"min_shards\": 1, \"max_shards\": 1}";
    cluster.client(1).send("PUT", "/v1/keyspaces/gone", &slow, Some(one)).expect(201);
    let shards = cluster.client(1).get("/v1/keyspaces/gone/shards").expect(200).json();
    let group = shards["shards"][0]["group"].as_str().unwrap().to_owned();
    cluster.client(1).delete("/v1/keyspaces/gone").expect(204);
    let lists = |client: &Client| {
        let groups = client.get("/v1/groups").expect(200).json();
        groups["groups"].as_array().unwrap().iter().any(|row| row["name"] == group.as_str())
    };
    until(Duration::from_secs(60), "the shard is removed", || (!lists(cluster.client(0))).then_some(()));
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    for node in &cluster.nodes {
        node.wait_until_ready();
    }
    assert!((0..3).all(|at| !lists(cluster.client(at))), "a group that was removed is listed again");
    for number in 0..60 {
        let read = cluster.client(number + 2).get(&format!("/v1/kv/demo/k{number}")).expect(200);
        assert_eq!(read.body, number.to_string().as_bytes());
    }
    for number in 0..10 {
        let answer = cluster.client(number).query(&format!("counter/c{number}"), "\"get\"").expect(200).json();
        assert_eq!(answer, json!({"answer": 6}));
    }
}

#[test]
#[ignore = "long"]
fn a_limit_holds_over_all_nodes_and_a_deletion_is_seen_by_all() {
    let cluster = Cluster::start(3, true, &[]);
    cluster.client(0).put_quota("ten", "10");
    let admitted = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for number in 0..40 {
            let (client, admitted) = (cluster.client(number).clone(), &admitted);
            scope.spawn(move || {
                let path = format!("/v1/agents/ten/counter/{number}/command");
                let headers = [("X-Timeout-Ms", "15000")];
                let response = client.send("POST", &path, &headers, Some(b"{\"add\": 1}"));
                match response.status {
                    200 => admitted.fetch_add(1, Ordering::Relaxed),
                    _ => u64::from(response.expect_error(429, "quota_limit_reached").status == 0),
                }
            });
        }
    });
    assert_eq!(admitted.load(Ordering::Relaxed), 10);
    let path = "/v1/agents/ten/register/late/command";
    cluster.client(1).post(path, "{\"set\": 1}").expect_error(429, "quota_limit_reached");
    for at in 0..3 {
        let listed = cluster.client(at).get("/v1/agents/ten").json();
        assert_eq!(listed["agents"].as_array().unwrap().len(), 10);
    }
    cluster.client(2).delete("/v1/quotas/ten?with_agents=true").expect(204);
    for at in 0..3 {
        for number in 0..3 {
            let path = format!("/v1/agents/ten/counter/{number}/command");
            cluster.client(at).post(&path, "{\"add\": 1}").expect_error(404, "quota_not_found");
        }
    }
}

#[test]
fn first_commands_on_one_agent_from_all_nodes_run_once_each() {
    let cluster = Cluster::start(3, true, &["--threads", "one"]);
    cluster.client(0).put_quota("q", "1");
    let mut replies: Vec<u64> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..24)
            .map(|number| {
                let client = cluster.client(number).clone();
                scope.spawn(move || {
                    client.command("counter/one", "{\"add\": 1}").expect(200).json()["reply"].as_u64().unwrap()
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    replies.sort_unstable();
    assert_eq!(replies, (1..=24).collect::<Vec<_>>());
    let agents = cluster.client(0).get("/v1/keyspaces/agents").expect(200).json();
    assert_eq!(agents["shards"], 1, "so few agents need only one shard");
}

#[test]
#[ignore = "long"]
fn without_a_majority_nothing_is_acknowledged_and_nothing_is_mixed_up() {
    let mut cluster = Cluster::start(3, true, &[]);
    cluster.client(0).put_quota("q", "null");
    cluster.client(0).command("counter/a", "{\"add\": 1}").expect(200);
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let client = cluster.client(0);
    let headers = [("X-Timeout-Ms", "1500")];
    let started = Instant::now();
    let response = client.send("POST", "/v1/agents/q/counter/a/command", &headers, Some(b"{\"add\": 1}"));
    assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
    match response.status {
        503 => assert_eq!(response.error(), "no_leader"),
        _ => assert_eq!(response.expect(504).error(), "unknown_outcome"),
    }
    let response = client.send("POST", "/v1/agents/q/counter/a/query", &headers, Some(b"\"get\""));
    response.expect_error(503, "no_leader");
    until(Duration::from_secs(10), "/readyz returns 503", || client.get("/readyz").status.eq(&503).then_some(()));
    client.get("/healthz").expect(200);
    client.get("/").expect(200);
    for list in ["nodes", "groups"] {
        let listed = client.get(&format!("/v1/{list}")).expect(200).json();
        assert!(listed["stale"] == true && !listed[list].as_array().unwrap().is_empty(), "{listed}");
    }
}
