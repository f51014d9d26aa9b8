//! Tests that an unfinished restore is a problem, and that it can block the clients.

use std::io::{BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

use dist_agent_backup::format::Block;
use dist_agent_core::agents::CELL_VERSIONS;
use serde_json::{Value, json};

use super::start;
use crate::support::{Client, Cluster, Process, START, ctl, program, read_request, until};

const ADD: &str = r#"{"add": 1}"#;
const PATIENT: &[(&str, &str)] = &[("X-Timeout-Ms", "25000")];

/// Starts a node whose counter has the value 1,000, and backs it up.
pub(super) fn saved() -> (Cluster, String) {
    let (cluster, file) = start();
    cluster.client(0).command("counter/c", r#"{"add": 1000}"#).expect(200);
    succeed(cluster.client(0), &format!("backup {file}"));
    (cluster, file)
}

#[track_caller]
pub(super) fn succeed(client: &Client, line: &str) -> String {
    let (code, text) = ctl(client, line);
    assert_eq!(code, 0, "{text}");
    text
}

/// Runs `ctl restore` through a proxy, and kills it when it sends the block with the counter.
pub(super) fn kill_restore(client: &Client, arguments: &[&str]) {
    let (proxy, (reached, has_reached)) = (TcpListener::bind("127.0.0.1:0").unwrap(), mpsc::channel());
    let (address, client) = (proxy.local_addr().unwrap().to_string(), client.clone());
    let forward = move |mut stream: TcpStream| {
        let Some((head, body)) = read_request(&mut BufReader::new(&stream)) else { return true };
        if String::from_utf8_lossy(&body).contains("q/counter/c") {
            return reached.send(stream).is_err();
        }
        let line: Vec<&str> = head[""].split(' ').collect();
        let answer = client.send(line[0], line[1], PATIENT, (line[0] == "POST").then_some(&body));
        let (status, bytes) = (answer.status, answer.body.len());
        let head = format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {bytes}\r\n\r\n");
        drop(stream.write_all(&[head.as_bytes(), &answer.body].concat()));
        true
    };
    std::thread::spawn(move || proxy.incoming().flatten().all(forward));
    let _ctl = Process::spawn(program().args(["ctl", "--http", &address, "restore"]).args(arguments));
    has_reached.recv_timeout(START).unwrap();
}

/// Waits until the health report has exactly these severities of unfinished restores.
fn expect_problems(client: &Client, severities: &[&str]) {
    let expected: Vec<_> =
        severities.iter().map(|severity| json!([severity, "dist-agent ctl restore SOURCE", true])).collect();
    until(START, &format!("the problems are {severities:?}"), || {
        let health = client.get("/v1/health").expect(200).json();
        let found = health["problems"].as_array().unwrap().iter().filter(|one| one["code"] == "restore_unfinished");
        let names_end = |one: &Value| one["message"].as_str().unwrap().contains("`ctl restore --end`");
        let found: Vec<Value> = found.map(|one| json!([one["severity"], one["command"], names_end(one)])).collect();
        (found == expected).then_some(()).ok_or(health.to_string())
    });
}

fn expect_blocked(client: &Client) {
    for (method, path, body) in [
        ("POST", "/v1/agents/q/counter/c/command", Some(ADD)),
        ("POST", "/v1/agents/default/counter/c/command", Some(ADD)),
        ("POST", "/v1/agents/q/counter/c/erase", Some("")),
        ("DELETE", "/v1/agents/q/counter/c", None),
        ("DELETE", "/v1/agents/q?module=counter", None),
        ("PUT", "/v1/kv/demo/key", Some("value")),
        ("DELETE", "/v1/kv/demo/key", None),
    ] {
        let refused = client.send(method, path, PATIENT, body.map(str::as_bytes)).expect_error(503, "not_ready");
        assert_eq!(refused.json()["detail"], "restoring", "{method} {path}");
    }
    let batch = json!({"commands": [{"module": "counter", "key": "c", "command": {"add": 1}}]});
    assert_eq!(client.post("/v1/agents/q", batch.to_string()).json()["results"][0]["detail"], "restoring");
}

pub(super) fn add_one(client: &Client) -> Value {
    client.send("POST", "/v1/agents/q/counter/c/command", PATIENT, Some(ADD.as_bytes())).expect(200).json()["reply"]
        .take()
}

pub(super) fn restart(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.nodes.iter().for_each(|node| node.wait_until_ready());
}

#[test]
fn a_killed_restore_is_a_problem_and_keeps_its_block_until_the_operator_ends_it() {
    let (cluster, file) = saved();
    let client = cluster.client(0);
    kill_restore(client, &[&file, "--only", "q"]);
    succeed(client, &format!("restore {file} --only q2"));
    expect_problems(client, &["warning"]);
    assert_eq!(add_one(client), 1_001);
    kill_restore(client, &[&file, "--keep-existing"]);
    expect_blocked(client);
    expect_problems(client, &["critical", "warning"]);
    let (before, (code, text)) = (std::fs::read(&file).unwrap(), ctl(client, &format!("backup {file}")));
    assert!(code == 1 && text.contains("waits for a restore") && std::fs::read(&file).unwrap() == before, "{text}");
    assert_eq!(client.query("counter/c", r#""get""#).expect(200).json()["answer"], 1_001);
    succeed(client, "restore --end");
    assert_eq!(add_one(client), 1_002);
    expect_problems(client, &[]);
}

#[test]
#[ignore = "long"]
fn a_new_cluster_blocks_its_clients_through_restarts_until_its_restore_has_ended() {
    let (_old, file) = saved();
    let mut cluster = Cluster::start(3, false, &["--await-restore"]);
    (0..3).for_each(|at| expect_blocked(cluster.client(at)));
    expect_problems(cluster.client(1), &["critical"]);
    kill_restore(cluster.client(0), &[&file]);
    restart(&mut cluster);
    (0..3).for_each(|at| expect_blocked(cluster.client(at)));
    let leader = until(START, "the quota group has a leader", || {
        let groups = cluster.client(0).get("/v1/groups").json();
        let group = groups["groups"].as_array()?.iter().find(|group| group["name"] == "agents.quotas")?;
        (0..3).find(|at| group["leader"] == format!("n{}", at + 1))
    });
    cluster.nodes[leader].kill();
    expect_blocked(cluster.client(leader + 1));
    expect_problems(cluster.client(leader + 2), &["critical"]);
    assert!(succeed(cluster.client(leader + 1), &format!("restore {file}")).contains("clients can write again"));
    assert_eq!(add_one(cluster.client(leader + 2)), 1_001);
    restart(&mut cluster);
    assert_eq!(add_one(cluster.client(leader)), 1_002);
    expect_problems(cluster.client(leader), &[]);
}

#[test]
#[ignore = "long"]
fn an_agent_that_cannot_be_restored_keeps_clients_and_timers_waiting() {
    let (old, file) = saved();
    old.client(0).command("schedule/s", r#"{"set": {"name": "t", "every_ms": 1000}}"#).expect(200);
    succeed(old.client(0), &format!("backup {file}"));
    let mut blocks = crate::support::read_backup(&file);
    let lost = Block::Agents { version: CELL_VERSIONS[0], agents: vec![("q/counter/lost".into(), Vec::new())] };
    blocks.insert(blocks.len() - 1, lost);
    crate::support::write_unsealed_backup(&file, &blocks);
    let cluster = Cluster::start(1, true, &["--await-restore"]);
    let client = cluster.client(0);
    let (code, text) = ctl(client, &format!("restore {file} --go-live"));
    assert!(code == 1 && text.contains("q/counter/lost") && text.contains("still blocked"), "{text}");
    let version = || client.get("/v1/agents/q/schedule/s").expect(200).json()["version"].take();
    let restored = version();
    // These two commands take three periods of the timer, because they wait for the caches of all processes.
    assert!(succeed(client, &format!("restore {file} --only q2")).contains("still blocked"));
    expect_blocked(client);
    succeed(client, "restore --end");
    assert_eq!(version(), restored);
    assert_eq!(ctl(client, &format!("restore {file} --keep-existing")).0, 1);
    let released = version();
    until(START, "the timer fires", || version() != released);
    expect_problems(client, &[]);
}
