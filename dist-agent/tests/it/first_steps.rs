//! Tests the first steps of a new user: using agents and keys with `ctl`, with input from arguments, files and standard
//! input.

use std::io::Write as _;
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;

use crate::support::{Client, Cluster, START, head, program, until, without_bytes};

/// Runs `ctl` with `input` as its standard input. Returns its exit code, its standard output, and its standard error.
fn ctl(client: &Client, arguments: &[&str], input: &[u8]) -> (i32, Vec<u8>, String) {
    let url = client.address.to_string();
    let mut command = program();
    command.args(["ctl", "--http", &url]).args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // Ignore write errors, because a command that does not read its input may have exited already.
    let _ = child.stdin.take().unwrap().write_all(input);
    let output = child.wait_with_output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!error.contains("panicked"), "{error}");
    (output.status.code().unwrap(), output.stdout, error)
}

fn answered(client: &Client, arguments: &[&str], input: &[u8]) -> String {
    let (code, output, error) = ctl(client, arguments, input);
    assert_eq!(code, 0, "{arguments:?}: {error}");
    String::from_utf8(output).unwrap()
}

#[test]
fn the_default_quota_exists_and_is_not_recreated_after_its_deletion() {
    let mut cluster = Cluster::start(1, false, &[]);
    let client = cluster.client(0).clone();
    let quota = json!({"quota": "default", "limit": null, "rate_limit": null, "count": 0});
    assert_eq!(without_bytes(client.get("/v1/quotas/default").expect(200).json()), quota);
    client.post("/v1/agents/default/counter/c1/command", "{\"add\": 1}").expect(200);
    client.delete("/v1/quotas/default?with_agents=true").expect(204);
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_until_ready();
    assert_eq!(client.get("/v1/quotas").json(), json!({"quotas": []}));

    // The error message suggests a command that creates the quota. Run that command.
    let command = ["command", "default", "counter", "c1", "{\"add\": 1}"];
    let (code, _, error) = ctl(&client, &command, b"");
    assert!(code == 1 && error.contains("quota_not_found"), "{error}");
    let advice = error.split('`').nth(1).unwrap().strip_prefix("dist-agent ctl ").unwrap();
    answered(&client, &advice.split(' ').collect::<Vec<_>>(), b"");
    assert_eq!(answered(&client, &command, b""), "1\n");
}

#[test]
fn agents_and_keys_are_used_by_ctl_whatever_way_things_are_given() {
    let cluster = Cluster::start(1, true, &[]);
    let client = cluster.client(0);
    let file = cluster.directory().join("add.json");
    let path = file.to_str().unwrap();
    let utf_16 = "\u{feff}{\"add\": 1}\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    std::fs::write(&file, &utf_16).unwrap();
    let agent = ["default", "counter", "c1"];
    let of = |verb: &'static str, more: &[&'static str]| [&[verb], &agent[..], more].concat();
    assert_eq!(answered(client, &of("command", &["{\"add\": 1}"]), b""), "1\n");
    assert_eq!(answered(client, &of("command", &[]), b"{\"add\": 1}\n"), "2\n");
    assert_eq!(answered(client, &[&of("command", &["--file"])[..], &[path]].concat(), b""), "3\n");
    for _ in 0..2 {
        let once = of("command", &["{\"add\": 1}", "--idempotency-key", "job:1"]);
        assert_eq!(answered(client, &once, b""), "4\n");
    }
    assert_eq!(answered(client, &of("query", &["get"]), b""), "4\n");
    assert_eq!(answered(client, &of("query", &["\"get\"", "--output", "json"]), b""), "{\"answer\":4}\n");
    for (given, cause) in [(&["{add:", "1}"][..], "the shell"), (&[], "standard input has no JSON: it is empty")] {
        let (code, _, error) = ctl(client, &of("command", given), b"");
        assert!(code == 2 && error.contains(cause), "{error}");
    }
    let (code, _, error) = ctl(client, &of("command", &["{\"add\": \"1\"}"]), b"");
    assert!(code == 1 && error.contains("i64"), "{error}");

    let (code, _, error) = ctl(client, &["put", "demo", "k", "v"], b"");
    assert!(code == 1 && error.contains("`dist-agent ctl keyspace put demo`"), "{error}");
    assert!(answered(client, &["keyspace", "put", "demo", "{\"max_shards\": 1}"], b"").contains("is created"));
    assert!(answered(client, &["keyspace", "put", "demo", "{\"max_shards\": 2}"], b"").contains("existed"));
    assert!(answered(client, &["keyspace", "list"], b"").contains("demo"));
    assert!(answered(client, &["keyspace", "get", "demo"], b"").contains("\"max_shards\":2"));
    let bytes = [0, 0xff, b'\n'];
    answered(client, &["put", "demo", "a/b", "-7"], b"");
    assert_eq!(answered(client, &["get", "demo", "a/b"], b""), "-7");
    answered(client, &["put", "demo", "a/b"], &bytes);
    assert_eq!(ctl(client, &["get", "demo", "a/b"], b"").1, bytes);
    answered(client, &["put", "demo", "a/b", "--file", path], b"");
    assert_eq!(ctl(client, &["get", "demo", "a/b"], b"").1, utf_16, "bytes are stored unchanged");
    let controls = r#""a\u007f\u0085\u009b""#;
    answered(client, &["command", "default", "register", "r", &format!("{{\"set\": {controls}}}")], b"");
    assert_eq!(answered(client, &["query", "default", "register", "r", "get"], b"").trim_end(), controls);
    assert_eq!(answered(client, &["put", "demo", "\u{1b}[2J", "1"], b""), "\\u001b[2J is stored\n");
    assert!(ctl(client, &["put", "demo", "k", "--file", "\u{1b}[2J"], b"").2.contains("\\u001b[2J"));
    let large = vec![b'1'; 24 << 20];
    for arguments in [&["put", "demo", "a/b"][..], &of("command", &[]), &of("query", &[])] {
        let (code, _, error) = ctl(client, arguments, &large);
        assert!(code == 1 && error.contains("too_large: more than 4194304 bytes were given"), "{error}");
    }
    answered(client, &["delete", "demo", "a/b"], b"");
    let (code, _, error) = ctl(client, &["get", "demo", "a/b"], b"");
    assert!(code == 1 && error.contains("key_not_found"), "{error}");
    answered(client, &["keyspace", "delete", "demo"], b"");
    client.get("/v1/keyspaces/demo").expect_error(404, "keyspace_not_found");
}

#[test]
fn ctl_prints_what_an_agent_answers_after_each_change() {
    let mut cluster = Cluster::start(3, true, &[]);
    let (url, client) =
        ([0, 1, 2].map(|at| cluster.client(at).address.to_string()).join(","), cluster.client(1).clone());
    let mut watching = head(program().args(["ctl", "--http", &url, "watch", "default", "counter", "c1", "get"]), 4);
    assert_eq!(watching.next_line(START), "not active");
    let add = || client.post("/v1/agents/default/counter/c1/command", "{\"add\": 1}").expect(200);
    add();
    assert_eq!(watching.next_line(START), "1");
    add();
    assert_eq!(watching.next_line(START), "2");
    cluster.nodes[0].process().signal("TERM");
    add();
    assert_eq!(watching.next_line(START), "3", "the watch resumes on another node without repeating answers");
    assert!(watching.wait(Duration::from_secs(10)).success(), "`ctl watch` exits when its output is closed");
}

#[test]
#[ignore = "long"]
fn the_status_lists_problems_without_a_majority_and_addresses_without_an_answer() {
    let mut cluster = Cluster::start(3, true, &[]);
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let status = |at| ctl(cluster.client(at), &["status"], b"");
    let is_named = |output: &[u8]| output.starts_with(b"Problem: n1 and n2 do not answer");
    let reported = || Some(status(2)).filter(|(_, output, _)| is_named(output));
    let (code, _, error) = until(Duration::from_secs(40), "`status` reports a problem", reported);
    assert!(code == 1 && error.contains("no node can do that now"), "{code}: {error}");
    let (code, output, error) = status(0);
    assert!(code == 1 && output.is_empty() && error.contains("Other nodes are asked by --http"), "{code}: {error}");
}
