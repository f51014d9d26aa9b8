//! Resizes keyspaces from 1 shard to many and back, in a cluster of real processes. Meanwhile, clients send appends,
//! increments and compare-and-set writes through all nodes. During each resize, a node is killed and restarted.
//!
//! By default, the test has few clients. Set `RESIZE_KILLS=0` to keep all nodes running. The following command runs the
//! test with many clients, and prints durations and latencies:
//!
//! ```text
//! RESIZE_CLIENTS=256 cargo test --release -p dist-agent --features node --test it resizing -- --nocapture
//! ```

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::support::{Client, Cluster, NodeProcess, Response, until};

/// The number of clients, unless `RESIZE_CLIENTS` is set.
const DEFAULT_CLIENTS: usize = 6;

/// The timeout for resizing the keyspaces.
const CHANGE: Duration = Duration::from_secs(120);

/// The timeout for a command, including all retries.
const ANSWER: Duration = Duration::from_secs(60);

/// The keyspaces to resize, each with its maximum number of shards. Creating these shards takes most of the test's
/// time.
const KEYSPACES: [(&str, u64); 2] = [("agents", 8), ("bytes", 4)];

/// A client that writes in a loop. It has its own list, counter and key, which no other client writes. It also writes
/// to a shared list and a shared counter.
struct Writer<'a> {
    clients: &'a [Client],
    number: usize,
    serial: u64,
    /// The number of items that the client has appended to its own list, and also to the shared list.
    appended: u64,
    /// The current ETag of the client's key.
    etag: Option<String>,
    latencies: Vec<Duration>,
}

impl Writer<'_> {
    fn run(mut self, stopped: &AtomicBool) -> Self {
        while !stopped.load(Ordering::Relaxed) {
            self.append();
            self.append_to_common();
            self.count();
            self.compare_and_set();
            self.appended += 1;
        }
        self
    }

    /// Appends to the client's own list. The reply is the list's new length, so it reveals a lost or duplicated item.
    fn append(&mut self) {
        let body = json!({"append": self.appended}).to_string();
        let answer = self.send("POST", &format!("/v1/agents/q/log/own-{}/command", self.number), &[], &body);
        assert_eq!(answer.expect(200).json(), json!({"reply": self.appended + 1}), "client {}", self.number);
    }

    fn append_to_common(&mut self) {
        let body = json!({"append": [self.number, self.appended]}).to_string();
        self.send("POST", &format!("/v1/agents/q/log/common-{}/command", self.number % 4), &[], &body).expect(200);
    }

    /// Adds 1 to the client's own counter, and checks the reply. Also adds 1 to the shared counter, which is checked at
    /// the end of the test.
    fn count(&mut self) {
        let own = format!("/v1/agents/q/counter/own-{}/command", self.number);
        let answer = self.send("POST", &own, &[], "{\"add\": 1}");
        assert_eq!(answer.expect(200).json(), json!({"reply": self.appended + 1}), "client {}", self.number);
        self.send("POST", "/v1/agents/q/counter/common/command", &[], "{\"add\": 1}").expect(200);
    }

    /// Writes `appended` to the client's key, on the condition that the key is unchanged since the client's last write.
    fn compare_and_set(&mut self) {
        let etag = self.etag.take();
        let condition = etag.as_deref().map_or(("If-None-Match", "*"), |etag| ("If-Match", etag));
        let path = format!("/v1/kv/bytes/own-{}", self.number);
        let answer = self.send("PUT", &path, &[condition], &self.appended.to_string()).expect(204);
        self.etag = answer.header("etag").map(str::to_owned);
    }

    /// Sends a request, and returns the response. If the node is unreachable or not ready, or if the outcome is
    /// unknown, retries on the next node with the same idempotency key.
    fn send(&mut self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
        self.serial += 1;
        let key = format!("_resize-{}:{}", self.number, self.serial);
        let headers = [headers, &[("Idempotency-Key", key.as_str()), ("X-Timeout-Ms", "20000")]].concat();
        let started = Instant::now();
        for attempt in 0.. {
            let client = &self.clients[(self.number + self.serial as usize + attempt) % self.clients.len()];
            match client.try_send(method, path, &headers, Some(body.as_bytes())) {
                Some(answer) if answer.status == 503 && answer.error() == "not_ready" => {}
                Some(answer) if answer.status == 504 => assert_eq!(answer.error(), "unknown_outcome"),
                Some(answer) => {
                    self.latencies.push(started.elapsed());
                    return answer;
                }
                None => {}
            }
            assert!(started.elapsed() < ANSWER, "the request {key} got no answer in time");
            std::thread::sleep(Duration::from_millis(20));
        }
        unreachable!("the loop ends only by a return or a panic")
    }
}

fn clients() -> usize {
    std::env::var("RESIZE_CLIENTS").map_or(DEFAULT_CLIENTS, |text| text.parse().unwrap())
}

fn kills() -> bool {
    std::env::var("RESIZE_KILLS").map_or(true, |text| text != "0")
}

/// Resizes each keyspace to the given number of shards, and meanwhile kills and restarts the node `victim`. Returns how
/// long the resize took.
fn resize(cluster: &mut Cluster, keyspaces: [(&str, u64); 2], victim: usize) -> Duration {
    let started = Instant::now();
    let other = cluster.client(victim + 1).clone();
    for (keyspace, shards) in keyspaces {
        let policy = json!({"min_shards": shards, "max_shards": shards}).to_string();
        let path = format!("/v1/keyspaces/{keyspace}");
        other.send("PUT", &path, &[("X-Timeout-Ms", "20000")], Some(policy.as_bytes())).expect(204);
    }
    let state = |keyspace: &str| other.get(&format!("/v1/keyspaces/{keyspace}")).json();
    let is_moving =
        || keyspaces.iter().any(|(keyspace, _)| state(keyspace)["moves"].as_u64().is_some_and(|moves| moves > 0));
    let is_done = |(keyspace, shards): &(&str, u64)| {
        let state = state(keyspace);
        state["shards"] == *shards && state["moves"] == 0
    };
    until(CHANGE, "hash ranges begin to move", || is_moving().then_some(()));
    if kills() {
        cluster.nodes[victim].kill();
        // The other nodes must continue the resize without the killed node.
        let (killed, before) = (Instant::now(), state("agents"));
        // Wait until the number of shards changes or the resize ends. The last move may have changed it already.
        while state("agents")["shards"] == before["shards"] && before["moves"] != 0 && !is_done(&keyspaces[0]) {
            if killed.elapsed() > CHANGE {
                let states = keyspaces.map(|(keyspace, _)| state(keyspace).to_string());
                let logs: Vec<_> = cluster.nodes.iter().map(NodeProcess::logged).collect();
                panic!(
                    "the resize is stuck since the node was killed: {before} became {states:?}; logs:\n{}",
                    logs.join("\n---\n")
                );
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        cluster.nodes[victim].start();
        cluster.nodes[victim].wait_until_ready();
    }
    until(CHANGE, &format!("{keyspaces:?}"), || keyspaces.iter().all(is_done).then_some(()));
    started.elapsed()
}

fn list(client: &Client, key: &str) -> Vec<Value> {
    match client.query(&format!("log/{key}"), "{\"from\": 0}").expect(200).json()["answer"].take() {
        Value::Array(items) => items,
        other => panic!("{key}: {other}"),
    }
}

fn check(client: &Client, writers: &[Writer<'_>]) {
    let mut common = 0;
    for writer in writers {
        let (number, appended) = (writer.number, writer.appended);
        let own = list(client, &format!("own-{number}"));
        assert!(own == (0..appended).map(Value::from).collect::<Vec<_>>(), "client {number} sent {appended}: {own:?}");
        let found = client.get(&format!("/v1/kv/bytes/own-{number}")).expect(200);
        assert_eq!(found.header("etag"), writer.etag.as_deref(), "client {number}");
        assert_eq!(found.body, (appended - 1).to_string().as_bytes(), "client {number}");
    }
    for key in 0..writers.len().min(4) {
        let items = list(client, &format!("common-{key}"));
        common += items.len() as u64;
        for writer in writers.iter().filter(|writer| writer.number % 4 == key) {
            let of_writer = items.iter().filter(|item| item[0] == writer.number).map(|item| item[1].clone());
            assert!(of_writer.eq((0..writer.appended).map(Value::from)), "client {} in the common list", writer.number);
        }
    }
    let sum = writers.iter().map(|writer| writer.appended).sum::<u64>();
    assert_eq!(common, sum);
    assert_eq!(client.query("counter/common", "\"get\"").expect(200).json(), json!({"answer": sum}));
}

#[test]
#[ignore = "long"]
fn resizing_loses_doubles_and_reorders_nothing_while_nodes_are_killed() {
    let mut cluster = Cluster::start(3, false, &[]);
    cluster.client(0).put_quota("q", "null");
    let one = b"{\"min_shards\": 1, \"max_shards\": 1}";
    let put = |path: &str| cluster.client(0).send("PUT", path, &[("X-Timeout-Ms", "30000")], Some(one));
    put("/v1/keyspaces/bytes").expect(201);
    put("/v1/keyspaces/agents").expect(204);
    let is_one = || cluster.client(0).get("/v1/keyspaces/agents").json()["shards"] == 1;
    until(CHANGE, "the agents are in one shard", || is_one().then_some(()));

    let clients: Vec<Client> = (0..3).map(|at| cluster.client(at).clone()).collect();
    let (stopped, writers) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let changes = std::thread::scope(|scope| {
        // Stop the clients even if a resize panics. Otherwise they would run forever.
        let _stop = Stop(&stopped);
        for number in 0..self::clients() {
            let (clients, stopped, writers) = (&clients, &stopped, &writers);
            let writer = Writer { clients, number, serial: 0, appended: 0, etag: None, latencies: Vec::new() };
            scope.spawn(move || {
                let writer = writer.run(stopped);
                writers.lock().push(writer);
            });
        }
        let ones = KEYSPACES.map(|(keyspace, _)| (keyspace, 1));
        [(KEYSPACES, 1), (ones, 2)].map(|(keyspaces, victim)| (keyspaces, resize(&mut cluster, keyspaces, victim)))
    });
    let writers = writers.into_inner();
    assert_eq!(writers.len(), self::clients());
    for client in &clients {
        check(client, &writers);
    }
    for (keyspaces, took) in changes {
        println!(
            "to {keyspaces:?}{}: {:.1} s",
            if kills() { ", with a node killed and started" } else { "" },
            took.as_secs_f64()
        );
    }
    let mut latencies: Vec<Duration> = writers.into_iter().flat_map(|writer| writer.latencies).collect();
    latencies.sort_unstable();
    let part = |part: usize| latencies[(latencies.len() - 1) * part / 100];
    println!("{} commands: p50 {:.1?}, p99 {:.1?}, at most {:.1?}", latencies.len(), part(50), part(99), part(100));
}

struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
