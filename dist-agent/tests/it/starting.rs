//! Tests how a node answers HTTP requests while it is still starting.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::Command;

use crate::support::{Client, Process, START, free_tcp, free_udp, program, until};

#[test]
fn a_node_whose_log_is_not_open_yet_lives_and_a_stream_begins_when_it_serves() {
    let directory = tempfile::tempdir().unwrap();
    // Simulate a very slow disk by making the node's lock file a named pipe. Opening a pipe for writing blocks until a
    // reader opens it too.
    let lock = directory.path().join("lock");
    assert!(Command::new("mkfifo").arg(&lock).status().unwrap().success());
    let (listen, http) = (free_udp().to_string(), free_tcp());
    let mut command = program();
    command.args(["node", "--name", "n1", "--listen", &listen, "--http", &http.to_string(), "--data-dir"]);
    let _node = Process::spawn(command.arg(directory.path()).arg("--insecure-http"));
    let client = Client::new(http);
    until(START, "/healthz answers", || client.try_get("/healthz")).expect(200);
    let mut stream = TcpStream::connect(http).unwrap();
    stream.set_read_timeout(Some(START)).unwrap();
    write!(stream, "GET /v1/events HTTP/1.1\r\nHost: node\r\nAccept: text/event-stream\r\n\r\n").unwrap();
    client.get("/readyz").expect_error(503, "not_ready");
    client.get("/v1/events").expect_error(503, "not_ready");
    client.get("/v1/recovery").expect_error(503, "not_ready");
    client.get("/metrics").expect(200);
    client.get("/").expect(503);

    let _reader = File::open(&lock).unwrap();
    let lines: Vec<String> = BufReader::new(stream).lines().map_while(Result::ok).take(12).collect();
    assert!(lines[0].starts_with("HTTP/1.1 200"), "{lines:?}");
    assert!(lines.iter().any(|line| line == "event: listening"), "{lines:?}");
    until(START, "the node serves", || client.try_get("/readyz").filter(|answer| answer.status == 200));
}
