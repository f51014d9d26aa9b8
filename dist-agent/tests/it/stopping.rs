//! Tests how a node stops.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::{Cluster, START, read_request, run, sink_options, until};

const BODY: &[u8] = b"{\"add\": 1}";

/// An in-flight HTTP request for a command. Its headers have been sent, and the node is waiting for its body.
struct OpenRequest(TcpStream);

impl OpenRequest {
    fn new(address: SocketAddr) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let head = "POST /v1/agents/q/counter/open/command HTTP/1.1\r\nHost: node\r\nExpect: 100-continue\r\n";
        write!(stream, "{head}Content-Length: {}\r\n\r\n", BODY.len()).unwrap();
        let mut request = Self(stream);
        let answer = request.read();
        assert!(answer.starts_with("HTTP/1.1 100 "), "{answer}");
        request
    }

    fn finish(mut self) -> String {
        self.0.write_all(BODY).unwrap();
        self.read()
    }

    fn read(&mut self) -> String {
        let mut buffer = [0; 4_096];
        let length = self.0.read(&mut buffer).unwrap();
        String::from_utf8(buffer[..length].to_vec()).unwrap()
    }
}

#[test]
fn a_node_that_was_drained_ends_well() {
    let mut cluster = Cluster::start(2, true, &[]);
    let address = cluster.client(0).address.to_string();
    let (code, text) = run(&["ctl", "--http", &address, "drain", "n2"]);
    assert_eq!(code, 0, "{text}");
    let status = cluster.nodes[1].process().wait(START);
    assert_eq!(status.code(), Some(0), "{}", cluster.nodes[1].logged());
    let nodes = cluster.client(0).get("/v1/nodes").json();
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 1, "{nodes}");
}

#[test]
fn a_node_serves_until_others_know_that_it_stops_unless_a_second_signal_comes() {
    let mut cluster = Cluster::start(1, true, &["--stop-delay", "1h"]);
    let client = cluster.client(0).clone();
    client.put_quota("q", "null");
    cluster.nodes[0].process().signal("TERM");
    let is_announced = || client.try_get("/readyz").filter(|answer| answer.status == 503);
    until(START, "/readyz answers 503", is_announced).expect_error(503, "not_ready");
    for count in 1..=20 {
        let answer = client.command("counter/a", "{\"add\": 1}").expect(200);
        assert_eq!(answer.json()["reply"], count);
        assert_eq!(answer.header("connection"), Some("close"), "the next connection goes to another node");
    }
    cluster.nodes[0].process().signal("TERM");
    assert!(cluster.nodes[0].process().wait(Duration::from_secs(10)).success());

    const DELAY: Duration = Duration::from_millis(500);
    let mut cluster = Cluster::start(1, true, &["--stop-delay", "500ms"]);
    let begin = Instant::now();
    cluster.nodes[0].process().signal("TERM");
    assert!(cluster.nodes[0].process().wait(Duration::from_secs(10)).success());
    assert!(begin.elapsed() >= DELAY, "{:?}", begin.elapsed());
}

#[test]
fn open_requests_are_finished_and_a_second_signal_does_not_wait_for_them() {
    let mut cluster = Cluster::start(1, true, &["--log-format", "json"]);
    cluster.client(0).put_quota("q", "null");
    let client = cluster.client(0).clone();

    let open = OpenRequest::new(client.address);
    cluster.nodes[0].process().signal("TERM");
    until(Duration::from_secs(5), "connections are refused", || client.try_get("/readyz").is_none().then_some(()));
    let answer = open.finish();
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("{\"reply\":1}"), "{answer}");
    assert!(cluster.nodes[0].process().wait(Duration::from_secs(10)).success());
    let lines: Vec<Value> =
        cluster.nodes[0].logged().lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    assert!(lines.iter().any(|line| line["fields"]["message"] == "the node has stopped"), "{lines:?}");

    cluster.nodes[0].start();
    cluster.nodes[0].wait_until_ready();
    client.put_quota("q", "null");
    let _open = OpenRequest::new(client.address);
    cluster.nodes[0].process().signal("INT");
    until(Duration::from_secs(5), "connections are refused", || client.try_get("/readyz").is_none().then_some(()));
    let asked_again = Instant::now();
    cluster.nodes[0].process().signal("INT");
    assert_eq!(cluster.nodes[0].process().wait(Duration::from_secs(10)).code(), Some(1));
    assert!(asked_again.elapsed() < Duration::from_secs(3), "{:?}", asked_again.elapsed());
}

#[test]
fn a_stopping_node_serves_until_its_call_of_a_sink_is_done() {
    let sink = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("s=http://{}", sink.local_addr().unwrap());
    let (_file, options) = sink_options("s.open-to-clients = true");
    let flags = ["--sink", &url, &options, "--sink-patience", "s=10m", "--sink-stop-timeout", "1h"];
    let mut cluster = Cluster::start(1, false, &flags);
    let client = cluster.client(0).clone();
    client.put_quota("q", "null");
    let set = r#"{"set": {"name": "a", "after_ms": 0, "every_ms": 3600000, "sink": "s", "declared": true}}"#;
    client.command("schedule/s", set).expect(200);
    sink.set_nonblocking(true).unwrap();
    let (mut call, _) = until(START, "the sink is called", || sink.accept().ok());
    call.set_nonblocking(false).unwrap();
    read_request(&mut BufReader::new(&call)).unwrap();

    cluster.nodes[0].process().signal("TERM");
    until(START, "the node waits", || cluster.nodes[0].logged().contains("running calls of sinks").then_some(()));
    let waiting = || client.get("/v1/agents/q/schedule/s").expect(200).json()["effects_waiting"].take();
    assert_eq!(waiting(), 1);
    call.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    assert!(cluster.nodes[0].process().wait(START).success());

    cluster.nodes[0].start();
    cluster.nodes[0].wait_until_ready();
    assert_eq!(waiting(), 0);
}
