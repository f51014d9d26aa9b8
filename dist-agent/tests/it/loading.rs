//! Tests requests with many commands, and `ctl load`, on real nodes.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::{Value, json};

use crate::support::{Client, Cluster, Process, START, program, run, until};

fn item(module: &str, key: impl ToString, command: Value) -> Value {
    json!({"module": module, "key": key.to_string(), "command": command})
}

fn add(key: impl ToString) -> Value {
    item("counter", key, json!({"add": 1}))
}

fn send(client: &Client, headers: &[(&str, &str)], items: &[Value]) -> Vec<Value> {
    let body = json!({"commands": items}).to_string();
    let answer = client.send("POST", "/v1/agents/q", headers, Some(body.as_bytes())).expect(200).json();
    answer["results"].as_array().unwrap().clone()
}

/// Returns the reply or the error code of each result.
fn outcomes(results: &[Value]) -> Value {
    results.iter().map(|result| result.get("reply").unwrap_or(&result["error"]).clone()).collect()
}

fn start(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes, true, &[]);
    cluster.client(0).put_quota("q", "null");
    cluster
}

#[test]
fn each_command_has_its_own_outcome_and_runs_once() {
    let cluster = start(1);
    let client = cluster.client(0);
    let wrong = [item("counter", "a", json!("sub")), item("nothing", "a", json!(1)), json!({"key": "a"}), add("")];
    let mut items: Vec<Value> = wrong.into_iter().flat_map(|wrong| [add("a"), wrong]).collect();
    for (number, item) in items.iter_mut().enumerate() {
        item["idempotency_key"] = format!("web:{number}").into();
    }
    let expected = json!([1, "invalid_request", 2, "unknown_module", 3, "invalid_request", 4, "invalid_request"]);
    for _ in 0..2 {
        assert_eq!(outcomes(&send(client, &[], &items)), expected);
    }
    let path = "/v1/agents/q/counter/a/command";
    let alone = client.send("POST", path, &[("Idempotency-Key", "web:2")], Some(br#"{"add": 1}"#));
    assert_eq!(alone.json(), json!({"reply": 2}), "a single command shares the keys");
    assert_eq!(client.query("counter/a", "\"get\"").json(), json!({"answer": 4}));

    // The rate allows two commands for each agent. The fourth command must not overtake the third.
    let results = send(client, &[("X-Rate-Limit", "3600000,6")], &["r", "r", "r", "r", "s"].map(add));
    assert_eq!(outcomes(&results), json!([1, 2, "rate_limited", "not_run", 1]));
    assert!(results[2]["status"] == 429 && results[2]["retry_after_ms"].is_u64(), "{}", results[2]);

    let many = json!({"commands": vec![add("a"); 1_001]}).to_string();
    client.post("/v1/agents/q", many).expect_error(413, "too_large");
    let keyed = client.send("POST", "/v1/agents/q", &[("Idempotency-Key", "k")], Some(br#"{"commands": []}"#));
    keyed.expect_error(400, "invalid_request");
    let long = send(client, &[], &[item("counter", "a", json!("é".repeat(100_000)))]);
    assert!(long[0]["message"].as_str().unwrap().len() < 4_000);
}

fn send_unordered(client: &Client, headers: &[(&str, &str)], items: &[Value]) -> Vec<Value> {
    let body = json!({"commands": items, "ordered": false}).to_string();
    let answer = client.send("POST", "/v1/agents/q", headers, Some(body.as_bytes())).expect(200).json();
    answer["results"].as_array().unwrap().clone()
}

#[test]
fn unordered_commands_for_one_agent_share_log_entries_and_fail_alone() {
    // Only a node with a disk counts its log entries.
    let cluster = Cluster::start(1, false, &[]);
    let client = cluster.client(0);
    client.put_quota("q", "null");
    let entries = || -> f64 {
        let text = String::from_utf8(client.get("/metrics").body).unwrap();
        let lines = text.lines().filter(|line| line.starts_with("rafted_value_log_entries_total"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    };
    let before = entries();
    let results = send_unordered(client, &[("X-Timeout-Ms", "25000")], &vec![add("a"); 500]);
    let mut replies: Vec<_> = results.iter().map(|result| result["reply"].as_u64().unwrap()).collect();
    replies.sort_unstable();
    assert!(replies.into_iter().eq(1..=500));
    let used = entries() - before;
    assert!((1.0..250.0).contains(&used), "{used} log entries");

    let results = send_unordered(client, &[("X-Rate-Limit", "3600000,6")], &["r"; 4].map(add));
    assert_eq!(results.iter().filter(|result| result["error"] == "rate_limited").count(), 2, "{results:?}");
}

#[test]
#[ignore = "long"]
fn an_answer_has_a_bounded_size() {
    let cluster = start(1);
    let client = cluster.client(0);
    let large = json!("x".repeat(1_000_000));
    // Store a large value in each register. A later `set` replies with that value. The response to many such commands
    // has a size limit, and may omit only the replies that do not fit. Without optimization, each of these commands
    // takes 0.3 s of CPU, so the default timeout is too short for a busy machine.
    let (slow, body) = ([("X-Timeout-Ms", "25000")], json!({"set": large}).to_string());
    let fill = || {
        for key in 0..18 {
            let path = format!("/v1/agents/q/register/{key}/command");
            client.send("POST", &path, &slow, Some(body.as_bytes())).expect(200);
        }
    };
    fill();
    let items: Vec<Value> = (0..18).map(|key| item("register", key, json!({"set": 1}))).collect();
    let results = send(client, &slow, &items);
    assert_eq!(results.iter().filter(|result| result["reply"] == large).count(), 16);
    let mut others = results.iter().filter(|result| result["reply"] != large);
    assert!(others.all(|result| result["error"] == "already_done" || result["error"] == "not_run"));

    fill();
    let results = send_unordered(client, &slow, &items);
    assert!(results.iter().all(|result| result["reply"] == large || result["error"] == "not_run"), "a reply is lost");
    assert!(results.iter().any(|result| result["reply"] == large), "no command has run");
}

#[test]
#[ignore = "long"]
fn heavy_a_thousand_commands_in_one_request_are_much_faster_than_single_ones() {
    let cluster = Cluster::start(3, false, &[]);
    let (client, items) = (cluster.client(0), (0..1_000).map(add).collect::<Vec<_>>());
    client.put_quota("q", "null");
    let slow = [("X-Timeout-Ms", "25000")];
    send(client, &slow, &items);
    let began = Instant::now();
    (0..1_000).for_each(|key| drop(client.command(&format!("counter/{key}"), r#"{"add": 1}"#).expect(200)));
    let (single, began) = (began.elapsed(), Instant::now());
    let results = send(client, &slow, &items);
    let together = began.elapsed();
    assert_eq!(outcomes(&results), json!(vec![3; 1_000]));
    println!("single commands: {single:?}; one request: {together:?}");
    // Expect a smaller speedup in a debug build, where running the commands takes more of the time.
    assert!(together * if cfg!(debug_assertions) { 3 } else { 10 } < single);
}

#[test]
#[ignore = "long"]
fn a_shard_without_a_leader_delays_only_its_own_commands() {
    const AGENTS: usize = 200;
    let mut cluster = start(5);
    let client = &cluster.client(0).clone();
    let policy = br#"{"min_shards": 8, "max_shards": 8}"#;
    client.send("PUT", "/v1/keyspaces/agents", &[("X-Timeout-Ms", "25000")], Some(policy)).expect(204);
    let shards = || client.get("/v1/keyspaces/agents/shards").json()["shards"].as_array().cloned();
    let is_ready = |shards: &Vec<Value>| shards.len() == 8 && shards.iter().all(|shard| shard["phase"] == "serving");
    until(START * 3, "eight shards", || shards().filter(is_ready));
    let items: Vec<Value> = (0..AGENTS).map(add).collect();
    let has_replies = |results: &Vec<Value>| results.iter().all(|result| result["reply"].is_i64());
    until(START, "all agents exist", || Some(send(client, &[], &items)).filter(has_replies));
    client.put("/v1/balancing", r#"{"paused": true}"#).expect(204);
    // The internal groups get a replica on each node.
    let is_placed = |group: &Value| {
        let [replicas, places] = ["replicas", "places"].map(|field| group[field].as_array().unwrap());
        let is_internal = ["kv.keyspaces", "agents.quotas"].contains(&group["name"].as_str().unwrap());
        let count = if is_internal { 5 } else { 3 };
        replicas.len() == count && places.iter().all(|place| replicas.contains(place))
    };
    let groups = || client.get("/v1/groups").json()["groups"].as_array().cloned();
    until(START, "all replicas are placed", || groups().filter(|groups| groups.iter().all(is_placed)));
    until(START, "all replicas exist", || client.try_get("/v1/redundancy").filter(|it| it.json()["safe"] == true));
    let replicas = |key| client.get(&format!("/v1/agents/q/counter/{key}")).expect(200).json()["replicas"].take();
    let replicas: Vec<Value> = (0..AGENTS).map(replicas).collect();
    let has_both = |replicas: &Value, pair: [usize; 2]| {
        pair.iter().all(|at| replicas.as_array().unwrap().contains(&format!("n{}", at + 1).into()))
    };
    // Kill the two nodes whose loss stops the most agents.
    let pairs = (1..5).flat_map(|one| (one + 1..5).map(move |other| [one, other]));
    let stopped = |pair: &[usize; 2]| replicas.iter().filter(|replicas| has_both(replicas, *pair)).count();
    let pair = pairs.filter(|pair| stopped(pair) < AGENTS).max_by_key(stopped).unwrap();
    assert!(stopped(&pair) > 0);
    pair.into_iter().for_each(|at| cluster.nodes[at].kill());
    let [one, other] = pair.map(|at| at + 1);
    until(START, &format!("without n{one} and n{other}, exactly the commands for shards with a majority run"), || {
        let results = send(client, &[], &items);
        let mut both = results.iter().zip(&replicas);
        both.all(|(result, replicas)| result["reply"].is_i64() != has_both(replicas, pair)).then_some(())
    });
}

fn write(cluster: &Cluster, lines: impl IntoIterator<Item = Value>) -> PathBuf {
    let file = cluster.directory().join("rows.jsonl");
    fs::write(&file, lines.into_iter().map(|line| format!("{line}\r\n")).collect::<String>()).unwrap();
    file
}

fn load_arguments(cluster: &Cluster, file: &Path) -> Vec<String> {
    let nodes: Vec<String> = cluster.nodes.iter().map(|node| node.client.address.to_string()).collect();
    ["ctl", "--http", &nodes.join(","), "load", "q", file.to_str().unwrap()].map(str::to_owned).to_vec()
}

fn load(cluster: &Cluster, file: &Path, more: &[&str]) -> (i32, String) {
    let arguments = load_arguments(cluster, file);
    run(&arguments.iter().map(String::as_str).chain(more.iter().copied()).collect::<Vec<_>>())
}

fn progress(file: &Path) -> Value {
    fs::read(file.with_extension("jsonl.progress")).map_or(Value::Null, |bytes| serde_json::from_slice(&bytes).unwrap())
}

#[test]
#[ignore = "long"]
fn a_load_that_is_killed_and_continued_runs_each_line_once_and_in_order() {
    // Each agent gets many lines of the file: more than the number of idempotency keys that an agent remembers.
    const AGENTS: usize = 3;
    const LINES: usize = 600;
    let cluster = start(1);
    let file = write(&cluster, (0..LINES).map(|line| item("log", line % AGENTS, json!({"append": line}))));
    let entries =
        |client: &Client, key: usize| client.query(&format!("log/{key}"), r#"{"from": 0}"#).json()["answer"].take();
    for (signal, after) in [("KILL", 5), ("KILL", 80), ("INT", 135)] {
        let (client, is_signalled) = (cluster.client(0).clone(), Arc::new(AtomicBool::new(false)));
        let is_due = move || entries(&client, 0).as_array().is_some_and(|all| all.len() >= after);
        // While the signal is due, hold the answers back, so that the load cannot finish first.
        let address = proxy(cluster.client(0).address, {
            let (is_due, is_signalled) = (is_due.clone(), is_signalled.clone());
            move |_| until(START, "the signal is sent", || is_signalled.load(Ordering::Relaxed) || !is_due())
        });
        let mut loading =
            Process::spawn(program().args(["ctl", "--http", &address.to_string(), "load", "q"]).arg(&file));
        until(START, "some lines have run", is_due);
        assert!(loading.status().is_none(), "{}", loading.output());
        loading.signal(signal);
        is_signalled.store(true, Ordering::Relaxed);
        loading.wait(START);
    }
    let (code, text) = load(&cluster, &file, &[]);
    assert!(code == 0 && text.starts_with(&format!("{LINES} lines have run, and 0 have failed\n")), "{text}");
    let (code, text) = load(&cluster, &file, &[]);
    assert!(code == 0 && text.contains("nothing was sent"), "{text}");
    for key in 0..AGENTS {
        assert_eq!(entries(cluster.client(0), key), (key..LINES).step_by(AGENTS).collect::<Value>());
    }
}

#[test]
#[ignore = "long"]
fn a_load_continues_on_other_nodes_when_its_node_hangs() {
    let mut cluster = start(3);
    let file = write(&cluster, (0..6_000).map(|line| add(line % 50)));
    let mut loading = Process::spawn(program().args(load_arguments(&cluster, &file)));
    until(START, "some lines have run", || progress(&file)["ran"].as_u64().filter(|ran| *ran > 0));
    loading.signal("STOP");
    let (code, text) = load(&cluster, &file, &[]);
    assert!(code == 1 && text.contains("another process"), "{text}");
    cluster.nodes[0].process().signal("STOP");
    loading.signal("CONT");
    assert!(loading.wait(Duration::from_secs(120)).success());
    for key in 0..50 {
        assert_eq!(cluster.client(1).query(&format!("counter/{key}"), "\"get\"").json(), json!({"answer": 120}));
    }
}

#[test]
fn a_load_names_failed_lines_and_refuses_to_continue_unsafely() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    let expect = |file: &Path, more: &[&str], expected_code: i32, parts: &[&str]| {
        let (code, text) = load(&cluster, file, more);
        assert!(code == expected_code && parts.iter().all(|part| text.contains(part)), "{code}: {text}");
    };
    let file = write(&cluster, [add("a"), json!({"key": "a"}), add("a"), json!(7)]);
    expect(&file, &[], 2, &["line 2: missing field", "line 4: ", "nothing was sent"]);

    let lines = [add("a"), item("counter", "a", json!("sub")), add("a"), add("a"), add("b")];
    let file = write(&cluster, lines.clone());
    let address = client.address.to_string();
    let (code, text) = run(&["ctl", "--http", &address, "load", "misspelled", file.to_str().unwrap()]);
    assert!(code == 1 && text.contains("quota_not_found"), "{text}");
    expect(&file, &[], 1, &["quota_not_found", "run the same command again"]);
    client.put("/v1/quotas/q", r#"{"limit": null, "rate_limit": "3600000,6"}"#).expect(204);
    let rate_limited = || load(&cluster, &file, &["--timeout", "200ms"]).1.contains("line 4: rate_limited");
    until(START, "the load stops at the rate limit", || rate_limited().then_some(()));
    write(&cluster, lines[1..].to_vec());
    expect(&file, &[], 1, &["it has changed", "3 lines have run"]);

    // Pretend that the load was killed long ago, while line 4 was under way.
    write(&cluster, lines);
    let mut saved = progress(&file);
    saved["unsure"] = json!([4]);
    fs::write(file.with_extension("jsonl.progress"), saved.to_string()).unwrap();
    expect(&file, &[], 1, &["1 line may or may not have run (see line 4)", "--unsure"]);
    expect(&file, &["--unsure", "skip"], 1, &["line 4: skipped", "3 lines have run, and 2 have failed"]);

    client.put_quota("q", "null");
    let file = write(&cluster, [add("c"), item("counter", "c", json!("sub")), add("c")]);
    let other = cluster.directory().join("other");
    expect(&file, &["--progress", other.to_str().unwrap()], 1, &["line 2: invalid_request", "2 lines have run"]);
}

/// Starts a proxy that calls `delay` before it forwards bytes from the node. The argument is whether they are the first
/// bytes on their connection. The proxy's threads end with the test's process.
fn proxy(node: SocketAddr, delay: impl Fn(bool) + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let serve = move |mut client: TcpStream| -> io::Result<()> {
        let mut node = TcpStream::connect(node)?;
        let (mut requests, mut to_node) = (client.try_clone()?, node.try_clone()?);
        thread::spawn(move || {
            drop(io::copy(&mut requests, &mut to_node));
            to_node.shutdown(Shutdown::Both)
        });
        let (mut buffer, mut is_first) = ([0; 8_192], true);
        loop {
            let length = node.read(&mut buffer)?;
            if length == 0 {
                return Ok(());
            }
            delay(std::mem::take(&mut is_first));
            client.write_all(&buffer[..length])?;
        }
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            thread::spawn(move || serve(client));
        }
    });
    address
}

#[test]
#[ignore = "long"]
fn a_load_waits_longer_for_a_slow_cluster() {
    let cluster = start(1);
    let file = write(&cluster, [add("a"), add("a")]);
    let delay = |is_first: bool| thread::sleep(Duration::from_secs(if is_first { 5 } else { 0 }));
    let proxy = proxy(cluster.client(0).address, delay).to_string();
    let (code, text) = run(&["ctl", "--http", &proxy, "--timeout", "10s", "load", "q", file.to_str().unwrap()]);
    assert!(code == 0 && text.starts_with("2 lines have run"), "{text}");
    assert_eq!(cluster.client(0).query("counter/a", "\"get\"").json(), json!({"answer": 2}));
}

#[test]
fn a_load_keeps_its_order_after_a_missing_quota_and_says_which_lines_may_have_run() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    let (append, wrong) = (|entry: u64| item("log", "a", json!({"append": entry})), item("log", "a", json!("sub")));
    let lines = [append(1), wrong.clone(), append(3), wrong, append(5)];
    // The quota is missing, so the first command fails. The node must not try the later commands: if the quota were
    // created meanwhile, they would overtake the first one. The two invalid commands would reveal such a try, because
    // they would fail with a different error.
    assert_eq!(outcomes(&send(client, &[], &lines)), json!(vec!["quota_not_found"; 5]));
    let file = write(&cluster, lines);
    let (code, text) = load(&cluster, &file, &[]);
    assert!(code == 1 && text.contains("after 0 lines: line 1: quota_not_found"), "{text}");

    // Pretend that the load was killed a moment ago, while line 2 was under way.
    let mut saved = progress(&file);
    assert_eq!(saved["unsure"], json!([]));
    (saved["unsure"], saved["safe_until"]) = (json!([2]), json!(u64::MAX));
    fs::write(file.with_extension("jsonl.progress"), saved.to_string()).unwrap();
    client.put_quota("q", "null");
    let (code, text) = load(&cluster, &file, &[]);
    let has_advice =
        |line: &str| text.lines().find(|told| told.contains(line)).map(|told| told.contains("may have run"));
    assert_eq!((code, has_advice("line 2: "), has_advice("line 4: ")), (1, Some(true), Some(false)), "{text}");
    assert_eq!(client.query("log/a", r#"{"from": 0}"#).json(), json!({"answer": [1, 3, 5]}));
}
