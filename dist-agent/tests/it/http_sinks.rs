//! Tests HTTP sinks with a real node: requests, statuses, answers, HTTPS, dead letters and flags. The tests of the
//! client libraries cover more: they use sinks written with Flask and Express, and kill sinks and nodes.

mod backlogs;
mod grants;
mod restored;
mod services;

use std::collections::BTreeMap;
use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use dist_agent::Identity;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::support::{Cluster, START, ctl, head, program, read_request, run, run_command, sink_options, until};

/// A request that a sink has received.
#[derive(Debug, Clone)]
struct Call {
    /// The number of the connection.
    connection: usize,
    /// The headers, and the request line under the name "".
    head: BTreeMap<String, String>,
    note: Value,
    received: Instant,
}

/// A sink whose answers are scripted. The tests call it through timer agents, and each timer sends a JSON *note* as the
/// request's body. The note lists the answers, one for each attempt: `[STATUS, BODY]`, `"close"` or `"hang"`. If the
/// note has no answer for an attempt, the sink answers 204. If `BODY` is a number N, the sink sends the character `{` N
/// times. An answer that begins with `HTTP/` is sent unchanged, and the sink then drops the connection.
struct Sink {
    address: SocketAddr,
    calls: Arc<Mutex<Vec<Call>>>,
    has_stopped: Arc<AtomicBool>,
}

impl Sink {
    fn start(tls: Option<Arc<ServerConfig>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let sink = Self { address: listener.local_addr().unwrap(), calls: Arc::default(), has_stopped: Arc::default() };
        let (calls, has_stopped) = (sink.calls.clone(), sink.has_stopped.clone());
        thread::spawn(move || {
            let streams = listener.incoming().flatten().take_while(|_| !has_stopped.load(Ordering::SeqCst));
            for (number, stream) in streams.enumerate() {
                let (calls, tls) = (calls.clone(), tls.clone());
                thread::spawn(move || match tls {
                    Some(tls) => serve(StreamOwned::new(ServerConnection::new(tls).unwrap(), stream), number, &calls),
                    None => serve(stream, number, &calls),
                });
            }
        });
        sink
    }

    /// Waits for `count` calls from the agent with this key, and returns all its calls.
    fn calls(&self, key: &str, count: usize) -> Vec<Call> {
        until(START, &format!("{count} calls from {key}"), || {
            let calls = self.calls.lock().clone().into_iter();
            let calls: Vec<_> = calls.filter(|call| call.head["X-Agent"].ends_with(&format!("/{key}"))).collect();
            (calls.len() >= count).then_some(calls)
        })
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.has_stopped.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(stream: impl Read + Write, connection: usize, calls: &Mutex<Vec<Call>>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let (head, body) = read_request(&mut stream)?;
        let call = Call { connection, head, note: serde_json::from_slice(&body).unwrap(), received: Instant::now() };
        let earlier = calls.lock().iter().filter(|other| other.head["X-Agent"] == call.head["X-Agent"]).count();
        let answer = call.note[earlier].clone();
        calls.lock().push(call);
        match answer.as_str() {
            Some("hang") => return stream.read_to_end(&mut Vec::new()).ok().map(drop),
            Some(raw) if raw.starts_with("HTTP/") => return stream.get_mut().write_all(raw.as_bytes()).ok(),
            Some(_) => return None,
            None => {}
        }
        let body = answer[1].as_u64().map(|bytes| "{".repeat(bytes as usize));
        let (status, body) = (answer[0].as_u64().unwrap_or(204), body.as_deref().or(answer[1].as_str()).unwrap_or(""));
        let header = if body == "zipped" { "Content-Encoding: gzip" } else { "Location: /other" };
        let text = format!("HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.get_mut().write_all(text.as_bytes()).ok()?;
    }
}

fn start_node(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(1, true, &[&["--tick-interval", "10ms"], flags].concat());
    cluster.client(0).put_quota("q", "null");
    cluster
}

/// Returns options that open these sinks to clients, and let their answers set timers.
fn opening(sinks: &[&str]) -> (NamedTempFile, String) {
    let section = |name: &&str| format!("[{name}]\nopen-to-clients = true\ncommands = ['after']\n");
    sink_options(&String::from_iter(sinks.iter().map(section)))
}

/// Like [`start_node`], with the options of [`opening`].
fn start_open(sinks: &[&str], flags: &[&str]) -> (Cluster, NamedTempFile) {
    let (file, options) = opening(sinks);
    (start_node(&[flags, &[options.as_str()]].concat()), file)
}

fn send(cluster: &Cluster, key: &str, sink: &str, note: &Value) {
    let command = json!({"after": {"ticks": 1, "note": note, "sink": sink}});
    cluster.client(0).command(&format!("timer/{key}"), &command.to_string()).expect(200);
}

fn dead_letter(cluster: &Cluster, key: &str) -> String {
    until(START, "a dead letter", || {
        let letters = cluster.client(0).get(&format!("/v1/agents/q/timer/{key}/dead_letters")).json();
        letters["dead_letters"][0]["reason"].as_str().map(str::to_owned)
    })
}

/// Waits until all timers have ended, except those in `keys`. A timer ends when its notes are delivered.
fn wait_for_timers(cluster: &Cluster, keys: &[&str]) {
    let expected: Vec<_> = keys.iter().map(|key| json!(key)).collect();
    until(START, "the other timers end", || {
        let agents = cluster.client(0).get("/v1/agents/q?module=timer").json();
        let mut keys: Vec<_> = agents["agents"].as_array()?.iter().map(|agent| agent["key"].clone()).collect();
        keys.sort_by_key(Value::to_string);
        (keys == expected).then_some(())
    });
}

#[test]
fn the_status_decides_whether_an_effect_is_done_retried_or_dead() {
    let sink = Sink::start(None);
    let url = format!("s=http://ann:s3cr%2Ft@localhost:{}/hook/hush-hush?token=t0ps3cret", sink.address.port());
    let impatient = format!("impatient=http://{}", sink.address);
    let (cluster, _file) =
        start_open(&["s", "impatient"], &["--sink", &url, "--sink", &impatient, "--sink-patience", "impatient=1s"]);

    send(&cluster, "a%2Fb%20%C3%BC", "s", &json!({"order": 7}));
    let Call { head, note, .. } = sink.calls("a%2Fb%20%C3%BC", 1).remove(0);
    assert_eq!((head[""].as_str(), note), ("POST /hook/hush-hush?token=t0ps3cret HTTP/1.1", json!({"order": 7})));
    assert_eq!(head["X-Agent"], "q/timer/a%2Fb%20%C3%BC");
    assert_eq!(head["Authorization"], "Basic YW5uOnMzY3IvdA==");
    assert_eq!(
        (&*head["Content-Type"], &head["Host"]),
        ("application/json", &format!("localhost:{}", sink.address.port()))
    );
    wait_for_timers(&cluster, &[]);
    send(&cluster, "second", "s", &json!("text"));
    assert_eq!(sink.calls("second", 1)[0].connection, 0, "the connection is kept");

    let statuses = [301, 307, 401, 404, 409, 429, 500, 503].map(|status| json!([status]));
    let retried: Vec<Value> = statuses.into_iter().chain([json!("close"), json!("hang")]).collect();
    for (number, first) in retried.iter().enumerate() {
        send(&cluster, &format!("retried{number}"), if first == "hang" { "impatient" } else { "s" }, &json!([first]));
    }
    let echo = format!("Cannot POST /hook/hush-hush?token=t0ps3cret as s3cr/t\n\u{1b}[0m{}", "x".repeat(300));
    for status in [400, 410, 413, 422] {
        send(&cluster, &status.to_string(), "s", &json!([[status, echo]]));
        let reason = dead_letter(&cluster, &status.to_string());
        assert!(reason.contains(&format!("answered {status}")) && reason.ends_with("xx…") && reason.len() < 300);
        assert!(reason.contains(r"Cannot POST [hidden]?[hidden] as [hidden]\n\u{1b}[0mx"), "{reason}");
    }
    wait_for_timers(&cluster, &["400", "410", "413", "422"]);
    for (number, first) in retried.iter().enumerate() {
        let calls = sink.calls(&format!("retried{number}"), 2);
        assert!(calls.len() == 2 && calls[0].head == calls[1].head, "{first}: {calls:?}");
    }
    let log = cluster.nodes[0].logged();
    assert!(log.contains("a sink has failed"), "{log}");
    assert!(["s3cr", "hush-hush"].iter().all(|secret| !log.contains(secret)), "{log}");

    let (_, list) = ctl(cluster.client(0), "dead-letters q --module timer");
    assert!(list.starts_with("MODULE  KEY  LETTERS  LAST_REASON\n") && list.lines().count() == 5, "{list}");
    assert_eq!(ctl(cluster.client(0), "dead-letters q counter --drop"), (0, "0 dead letters are dropped\n".to_owned()));
    assert!(ctl(cluster.client(0), "dead-letters q timer 410").1.contains("the sink answered 410 Gone"));
    assert_eq!(ctl(cluster.client(0), "dead-letters q timer 410 --drop"), (0, "1 dead letter is dropped\n".to_owned()));
    assert_eq!(ctl(cluster.client(0), "dead-letters q --send"), (0, "3 dead letters are sent again\n".to_owned()));
    wait_for_timers(&cluster, &[]);
    assert_eq!([sink.calls("400", 2).len(), sink.calls("410", 1).len()], [2, 1]);
    assert_eq!(ctl(cluster.client(0), "dead-letters q --send --drop").0, 2);
    for unknown in ["nobody", "q timers", "q timers t --send"] {
        assert_eq!(ctl(cluster.client(0), &format!("dead-letters {unknown}")).0, 1, "{unknown}");
    }
}

#[test]
fn an_answer_is_a_command_of_the_sending_agent() {
    let sink = Sink::start(None);
    let (cluster, _file) = start_open(&["s"], &["--sink", &format!("s=http://{}", sink.address)]);
    let client = cluster.client(0);
    send(&cluster, "answered", "s", &json!([[200, r#"{"id": 1, "command": {"after": {"ticks": 1, "note": "hi"}}}"#]]));
    for (number, body) in ["", "OK", "[1]", r#"{"ok": true}"#, r#"{"command": null}"#].into_iter().enumerate() {
        send(&cluster, &format!("plain{number}"), "s", &json!([[200, body]]));
    }
    let invalid = [
        ("big", json!((1 << 20) + 1), "more than the 1048576 bytes"),
        ("gzip", json!("zipped"), "is compressed"),
        ("nan", json!(r#"{"command": NaN}"#), "is not valid JSON"),
        ("typo", json!(r#"{"command": {"afterr": 1}}"#), r#"not valid for the module "timer" (unknown name `afterr`"#),
    ];
    for (key, body, expected) in invalid {
        send(&cluster, key, "s", &json!([[200, body]]));
        let reason = dead_letter(&cluster, key);
        assert!(reason.contains(expected), "{reason}");
    }
    wait_for_timers(&cluster, &["answered", "big", "gzip", "nan", "typo"]);
    let fired = || client.query("timer/answered", r#""fired""#).json()["answer"] == json!(["hi"]);
    until(START, "the answer has run", || fired().then_some(()));
}

#[test]
fn a_timer_that_has_ended_still_recognizes_a_retry() {
    let sink = Sink::start(None);
    let (cluster, _file) = start_open(&["s"], &["--sink", &format!("s=http://{}", sink.address)]);
    let command = br#"{"after": {"ticks": 1, "note": 1, "sink": "s"}}"#;
    for _ in 0..2 {
        let key = [("Idempotency-Key", "once")];
        cluster.client(0).send("POST", "/v1/agents/q/timer/t/command", &key, Some(command)).expect(200);
        wait_for_timers(&cluster, &[]);
    }
    assert_eq!(sink.calls("t", 1).len(), 1);
}

#[test]
fn a_budget_that_is_rewound_to_an_unsent_notice_keeps_notifying() {
    let sink = Sink::start(None);
    let (cluster, _file) = start_open(&["mail"], &["--sink", &format!("mail=http://{}", sink.address)]);
    let client = cluster.client(0);
    assert_eq!(ctl(client, "history keep budget 1d").0, 0);
    let limit = json!({"units": 10, "notify": {"sink": "mail", "at_percent": [50, 100]}});
    let take = json!({"take": {"units": {"credits": 5}, "limits": {"credits": limit}}}).to_string();
    client.command("budget/acme", &take).expect(200);
    sink.calls("acme", 1);
    let history = client.get("/v1/agents/q/budget/acme/history").expect(200).json();
    let time = history["changes"].as_array().unwrap().last().unwrap()["time"].as_str().unwrap();
    let (code, text) = ctl(client, &format!("rewind q budget acme --to {time} --despite-effects --yes"));
    assert!(code == 0 && text.contains("Rewound 1 agent"), "{text}");
    client.command("budget/acme", &take).expect(200);
    until(START, "the next notice arrives", || sink.calls("acme", 1).iter().any(|call| call.note["percent"] == 100));
}

#[test]
fn a_budget_notifies_its_sink_and_keeps_admitting_while_another_sink_is_down() {
    let sink = Sink::start(None);
    // This sink never answers, because nothing accepts its connections.
    let down = TcpListener::bind("127.0.0.1:0").unwrap();
    let urls = [format!("mail=http://{}", sink.address), format!("down=http://{}", down.local_addr().unwrap())];
    // The backlog has room for the first 600 notices, but not for the next 600.
    let (cluster, _file) =
        start_open(&["mail", "down"], &["--sink", &urls[0], "--sink", &urls[1], "--sink-backlog", "0.12MiB"]);
    let client = cluster.client(0);
    let percents = |sink: &str| if sink == "down" { vec![50, 80] } else { vec![80] };
    let limit = |sink| json!({"units": 10, "notify": {"sink": sink, "at_percent": percents(sink)}});
    let take = |key: &str, units: Value, limits: Value| {
        let command = json!({"take": {"units": units, "limits": limits}}).to_string();
        assert!(client.command(&format!("budget/{key}"), &command).expect(200).json()["reply"]["taken"].is_object());
    };
    take("acme", json!({"credits": 9}), json!({"credits": limit("mail")}));
    let notice =
        json!({"budget": "acme", "limit": "credits", "percent": 80, "used": 9, "units": 10, "resets_at_ms": null});
    assert_eq!(sink.calls("acme", 1)[0].note, notice);

    let for_all = |value: Value| Value::from_iter((0..600).map(|number| (number.to_string(), value.clone())));
    take("full", for_all(json!(5)), for_all(limit("down")));
    let waiting = || client.get("/v1/agents/q/budget/full").json()["effects_waiting"].take();
    until(START, "the first notices wait", || (waiting() == 600).then_some(()));
    take("full", for_all(json!(3)), json!({}));
    cluster.nodes[0].wait_until_logged("too many effects waiting");
    take("full", json!({"new": 8, "0": 1}), json!({"new": limit("down")}));

    let timer = ("timer/t", json!({"after": {"ticks": 1, "note": 1, "sink": "maill"}}));
    for (agent, command) in [timer, ("budget/b", json!({"set": {"credits": limit("maill")}}))] {
        let refused = client.command(agent, &command.to_string()).expect_error(400, "invalid_request").json();
        assert!(refused["message"].as_str().unwrap().contains("no HTTP sink \"maill\""), "{refused}");
    }
}

#[test]
fn https_needs_a_trusted_certificate_for_the_host() {
    let directory = tempfile::tempdir().unwrap();
    let (path, ca) = (directory.path().to_str().unwrap(), directory.path().join("ca.pem"));
    assert_eq!(run(&["tls", "init-ca", path]).0, 0);
    assert_eq!(run(&["tls", "issue", path, "--node", "--name", "sink", "--host", "127.0.0.1"]).0, 0);
    let sink = Sink::start(Some(Identity::load(path, "sink").unwrap().server_over_tcp(&[]).unwrap()));
    let sinks = format!("s=https://{},other=https://localhost:{}", sink.address, sink.address.port());
    let (_file, options) = opening(&["s", "other"]);
    let start = |flags: &[&str]| {
        let program = std::path::Path::new(env!("CARGO_BIN_EXE_dist-agent"));
        let flags = [&["--tick-interval", "10ms", "--sink", &sinks, &options], flags].concat();
        let cluster = Cluster::with(program, &[("RUST_LOG", "dist_agent=debug")], 1, true, &flags);
        cluster.client(0).put_quota("q", "null");
        cluster
    };
    let (trusting, distrusting) = (start(&["--sink-ca", ca.to_str().unwrap()]), start(&[]));
    send(&distrusting, "unknown-authority", "s", &json!(1));
    send(&trusting, "other-host", "other", &json!(2));
    send(&trusting, "trusted", "s", &json!(3));
    distrusting.nodes[0].wait_until_logged("--sink-ca FILE");
    trusting.nodes[0].wait_until_logged("not valid for name");
    assert_eq!(sink.calls("trusted", 1)[0].note, 3);
    assert_eq!(sink.calls.lock().len(), 1);
}

#[test]
fn wrong_flags_are_explained_without_secrets() {
    let rows = [
        ("--sink http://u:s3cret@h/?a=s3cret", "write NAME=URL"),
        ("--sink a=u:s3cret@h", r#"the URL of the sink "a" does not begin with http://"#),
        ("--sink a=http://u:s3cret/x@h", "%2F for /"),
        ("--sink a=http://h/s3cret --sink a=http://i", r#"the sink "a" is given twice"#),
        ("--sink a=http://h --sink-patience b=1m", r#"no sink "b", and this node has only ["a"]"#),
        ("--sink-concurrency b=1", "this node has no sinks"),
        ("--sink-patience 1m --sink-patience 2m", "two values have no name"),
        ("--sink-patience 2h", "100 ms to 1 hour"),
        ("--sink-patience 60", "ms, s, m, h or d"),
        ("--sink-concurrency 0", "1 to 4096"),
        ("--sink-batch 100", "name the sink"),
        ("--sink-batch a=0", "from 1 to"),
        ("--sink-batch a=10", "this node has no sinks"),
        ("--sink-backlog 100", "such as 1.5GiB"),
        ("--sink-options Cargo.toml", "--sink-options: Cargo.toml, line"),
        ("--sink-ca Cargo.toml", "has no certificate"),
    ];
    let node = ["node", "--name", "n1", "--memory", "--insecure-http"];
    for (flags, expected) in rows {
        let (code, text) = run_command(program().args(node).args(flags.split(' ')));
        assert!(code == 2 && text.contains(expected) && !text.contains("s3cret"), "{flags}: {text}");
    }
    let with_variable = |flag| run_command(program().args(node).arg(flag).env("DIST_AGENT_SINK", "a=ftp://s3cret"));
    for (code, text) in ["--help", "--replace"].map(with_variable) {
        assert!(text.contains("--sink <NAME=URL>") && !text.contains("s3cret"), "{code}: {text}");
    }
    let mut file = NamedTempFile::new().unwrap();
    writeln!(file, "sink-patience = [\"a=1m\"]\nsink = [\"a=http://h\", \"b=h/s3cret\"]").unwrap();
    let (code, text) = run_command(program().args(node).arg("--config").arg(file.path()));
    assert!(code == 2 && text.contains("line 2") && !text.contains("s3cret"), "{text}");
}

#[test]
fn dev_passes_sinks_to_its_nodes() {
    let sink = Sink::start(None);
    let mut script = NamedTempFile::new().unwrap();
    let agent = json!({"module": "timer", "key": "t", "letters": 1, "last_reason": "the sink answered 410 Gone"});
    let lines = [
        r#"command default timer t {"after":{"ticks":1,"note":[[410]],"sink":"b"}}"#,
        &format!("until dead-letters default --output json '{}'", json!({"agents": [agent]})),
    ];
    writeln!(script, "{}", lines.join("\n")).unwrap();
    let (mut dev, (_file, options)) = (program(), opening(&["b"]));
    dev.args([
        "dev",
        "--nodes",
        "1",
        "--memory",
        &options,
        "--sink",
        "a=http://127.0.0.1:1",
        "--sink-patience",
        "b=1m",
        "--sink",
    ]);
    let (code, text) = run_command(dev.arg(format!("b=http://{}", sink.address)).arg("--script").arg(script.path()));
    assert_eq!(code, 0, "{text}");
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "long"]
fn ctl_listen_continues_on_another_node_and_ends_with_its_output() {
    let mut cluster = Cluster::start(3, true, &[]);
    cluster.client(2).put_quota("q", "null");
    let nodes: Vec<String> = (0..3).map(|node| cluster.client(node).address.to_string()).collect();
    let listen = |count: usize, flags: &[&str]| {
        head(program().args(["ctl", "--http", &nodes.join(","), "listen", "q", "topic", "l"]).args(flags), count)
    };
    for entry in ["1", "1"] {
        cluster.client(2).command("topic/l", &format!(r#"{{"publish": {entry}}}"#)).expect(200);
    }
    let entry = |index: u64, value: u64| json!({"index": index, "value": value}).to_string();
    let mut process = listen(3, &["--after", "0"]);
    assert_eq!([process.next_line(START), process.next_line(START)], [entry(0, 1), entry(1, 1)]);
    cluster.nodes[0].kill();
    let publish = || {
        cluster.client(2).send(
            "POST",
            "/v1/agents/q/topic/l/command",
            &[("Idempotency-Key", "k")],
            Some(br#"{"publish": 2}"#),
        )
    };
    until(START, "the cluster has a leader", || (publish().status == 200).then_some(()));
    assert_eq!(process.next_line(START), entry(2, 2));
    assert!(process.wait(START).success());

    let process = listen(2, &["--after", "0", "--output", "json"]);
    process.next_line(START);
    let second: Value = serde_json::from_str(&process.next_line(START)).unwrap();
    let process = listen(1, &["--after", second["id"].as_str().unwrap()]);
    assert_eq!([second["message"].to_string(), process.next_line(START)], [entry(1, 1), entry(2, 2)]);
}
