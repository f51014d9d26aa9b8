//! Tests the HTTP stream of cluster events. Each node must also report the events that other nodes caused.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::{Cluster, Process, program, until};

const TIMEOUT: Duration = Duration::from_secs(60);

/// An open stream of server-sent events, like a browser's `EventSource`.
struct Stream {
    /// Receives each event with its id. The channel closes when the stream ends.
    events: Receiver<(String, Value)>,
    last: String,
}

impl Stream {
    /// Opens a stream, and waits for its first event, `listening`. Returns the stream and that event.
    fn open(address: SocketAddr, last: Option<&str>) -> (Self, Value) {
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build();
        let request = ureq::Agent::from(config).get(format!("http://{address}/v1/events"));
        let request = last.into_iter().fold(request, |request, id| request.header("Last-Event-ID", id));
        let response = request.call().unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        assert_eq!(response.headers()["x-accel-buffering"], "no");
        let (sender, events) = mpsc::channel();
        std::thread::spawn(move || {
            let (mut id, mut name) = (String::new(), String::new());
            for line in BufReader::new(response.into_body().into_reader()).lines().map_while(Result::ok) {
                match line.split_once(": ") {
                    Some(("id", value)) => value.clone_into(&mut id),
                    Some(("event", value)) => value.clone_into(&mut name),
                    Some(("data", value)) => {
                        let event: Value = serde_json::from_str(value).unwrap();
                        assert_eq!(event["event"], name.as_str());
                        let _ = sender.send((id.clone(), event));
                    }
                    _ => {}
                }
            }
        });
        let mut stream = Self { events, last: String::new() };
        let greeting = stream.next();
        assert_eq!(greeting["event"], "listening");
        (stream, greeting)
    }

    fn next(&mut self) -> Value {
        let (id, event) = self.events.recv_timeout(TIMEOUT).unwrap();
        self.last = id;
        event
    }

    /// Skips events until one has the given name, and returns that event.
    fn wait_for(&mut self, name: &str) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let event = self.next();
            if event["event"] == name {
                return event;
            }
            assert!(Instant::now() < deadline, "no {name} event arrived in time");
        }
    }
}

#[test]
#[ignore = "long"]
fn every_node_streams_the_events_of_the_whole_cluster_and_a_reader_can_resume() {
    let mut cluster = Cluster::start(3, true, &[]);
    let addresses: Vec<SocketAddr> = (0..3).map(|at| cluster.client(at).address).collect();
    let mut streams: Vec<Stream> = addresses[..2].iter().map(|address| Stream::open(*address, None).0).collect();
    let put = |shards: u32| {
        let body =
            format!("{{\"min_shards\": {shards}, \"max_shards\": {shards}, \"replicas\": 1, \"cool_down_ms\": 0}}");
        let slow = [("X-Timeout-Ms", "30000")];
        cluster.client(0).send("PUT", "/v1/keyspaces/demo", &slow, Some(body.as_bytes()))
    };
    put(1).expect(201);
    // Wait for each event before making the next change. Nodes poll for changes, so they would report two changes in
    // quick succession as one.
    for stream in &mut streams {
        let created = stream.wait_for("keyspace_created");
        assert_eq!((&created["keyspace"], &created["shards"]), (&json!("demo"), &json!(1)));
        assert!(created["time"].as_str().unwrap().starts_with("20"), "{created}");
    }
    put(2).expect(204);
    for stream in &mut streams {
        let split = stream.wait_for("shard_split");
        assert_eq!((&split["keyspace"], &split["upper"]), (&json!("demo"), &json!(u32::MAX)));
    }
    put(1).expect(204);
    for stream in &mut streams {
        assert_eq!(stream.wait_for("shard_merged")["keyspace"], "demo");
    }

    // Close the stream from n1 before killing n3. The resumed stream must then deliver the missed event.
    let last = streams[0].last.clone();
    drop(streams.remove(0));
    cluster.nodes[2].kill();
    assert_eq!(streams[0].wait_for("node_unreachable")["node"], "n3");
    let (mut resumed, greeting) = Stream::open(addresses[0], Some(&last));
    assert_eq!((&greeting["node"], &greeting["resumed"]), (&json!("n1"), &json!(true)));
    assert_eq!(resumed.wait_for("node_unreachable")["node"], "n3");
    let (_, elsewhere) = Stream::open(addresses[1], Some(&last));
    assert_eq!(elsewhere["resumed"], false, "the id is from another node");

    // A stopping node closes its open streams instead of waiting for them.
    let signalled = Instant::now();
    cluster.nodes[0].process().signal("TERM");
    assert!(cluster.nodes[0].process().wait(Duration::from_secs(10)).success());
    assert!(signalled.elapsed() < Duration::from_secs(4), "{:?}", signalled.elapsed());
    until(TIMEOUT, "the stream ends", || {
        matches!(resumed.events.try_recv(), Err(mpsc::TryRecvError::Disconnected)).then_some(())
    });
}

#[test]
#[ignore = "long"]
fn streams_are_bounded_and_one_that_nobody_reads_costs_the_others_nothing() {
    let cluster = Cluster::start(1, true, &["--max-listeners", "100"]);
    let client = cluster.client(0);
    let open = || {
        let mut stream = TcpStream::connect(client.address).unwrap();
        stream.write_all(b"GET /v1/events HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
        let mut start = [0; 12];
        stream.read_exact(&mut start).unwrap();
        (&start == b"HTTP/1.1 200").then_some(stream)
    };
    let mut streams: Vec<TcpStream> = (0..100).map(|_| open().expect("status 200")).collect();
    streams[0].set_read_timeout(Some(TIMEOUT)).unwrap();
    client.get("/v1/events").expect_error(429, "overloaded");
    client.get("/readyz").expect(200);
    streams.pop();
    until(TIMEOUT, "the node accepts another stream", open);

    // Without events, the stream stays open, and the node sends keep-alive comments.
    let mut read = String::new();
    while !read.contains("\n:\n") {
        let mut some = [0; 1_024];
        let length = streams[0].read(&mut some).unwrap();
        assert!(length > 0, "the stream has ended: {read}");
        read += std::str::from_utf8(&some[..length]).unwrap();
    }
}

#[test]
fn ctl_prints_events_as_they_come_and_reconnects_to_another_node() {
    let mut cluster = Cluster::start(2, true, &[]);
    let url = [0, 1].map(|at| cluster.client(at).address.to_string()).join(",");
    let mut readers = Vec::new();
    for output in ["table", "json"] {
        let mut command = program();
        command.args(["ctl", "--http", &url, "--output", output, "events"]);
        let reader = Process::spawn(command.stdout(Stdio::piped()));
        assert!(reader.next_line(TIMEOUT).contains("listening"));
        readers.push(reader);
    }
    let slow = [("X-Timeout-Ms", "30000")];
    cluster.client(1).send("PUT", "/v1/keyspaces/demo", &slow, Some(b"{\"max_shards\": 1}")).expect(201);
    let [row, object] = [0, 1].map(|at| readers[at].line_with("keyspace_created", TIMEOUT));
    assert!(row.contains("Z  keyspace_created  keyspace=demo shards=1"), "{row}");
    assert_eq!(serde_json::from_str::<Value>(&object).unwrap()["keyspace"], "demo");
    cluster.nodes[0].kill();
    for reader in &readers {
        let line = reader.line_with("listening", TIMEOUT);
        assert!(line.contains("n2"), "{line}");
    }
}
