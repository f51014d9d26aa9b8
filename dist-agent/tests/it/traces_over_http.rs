//! Tests that the spans of a request are sent to an OpenTelemetry collector.

use std::io::{BufReader, ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message as _;

use crate::support::{Client, Process, START, free_tcp, program, read_request, until};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00f067aa0ba902b7";
/// The first byte of every TLS connection (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 22;

/// Acts as a collector: reads export requests from the connection, and forwards each decoded request to `received`.
fn collect(stream: TcpStream, received: &Sender<ExportTraceServiceRequest>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let (head, body) = read_request(&mut stream)?;
        assert!(head[""].starts_with("POST /v1/traces "));
        received.send(ExportTraceServiceRequest::decode(body.as_slice()).unwrap()).ok()?;
        stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").ok()?;
    }
}

/// Starts a node that sends its traces to `endpoint`. The node's proxy variables point to `proxy`, which the node must
/// not use.
fn start(endpoint: &str, proxy: &TcpListener) -> (Process, Client) {
    let http = free_tcp();
    let mut command = program();
    command.args(["node", "--name", "n1", "--memory", "--listen", "127.0.0.1:0", "--http", &http.to_string()]);
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint).env("OTEL_BSP_SCHEDULE_DELAY", "50");
    for name in ["ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY", "all_proxy", "https_proxy", "http_proxy"] {
        command.env(name, format!("http://{}", proxy.local_addr().unwrap()));
    }
    let node = Process::spawn(command.arg("--insecure-http"));
    let client = Client::new(http);
    until(START, "the node serves", || client.try_get("/readyz").filter(|answer| answer.status == 200));
    (node, client)
}

#[test]
fn an_https_collector_is_reached_over_tls_without_a_proxy() {
    let (collector, proxy) = (TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    collector.set_nonblocking(true).unwrap();
    proxy.set_nonblocking(true).unwrap();
    let (_node, client) = start(&format!("https://{}", collector.local_addr().unwrap()), &proxy);
    client.get("/v1/nodes").expect(200);
    let (mut stream, _) = until(START, "the node connects", || collector.accept().ok());
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(START)).unwrap();
    let mut first = [0];
    stream.read_exact(&mut first).unwrap();
    assert_eq!(first[0], HANDSHAKE);
    assert_eq!(proxy.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn the_steps_of_a_request_are_part_of_the_callers_trace() {
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", collector.local_addr().unwrap());
    let (sender, received) = channel();
    std::thread::spawn(move || {
        for stream in collector.incoming().map_while(Result::ok) {
            let sender = sender.clone();
            std::thread::spawn(move || collect(stream, &sender));
        }
    });
    // The proxy never answers, so traces arrive only if the node bypasses it.
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let (_node, client) = start(&endpoint, &proxy);
    client.put_quota("q", "null");
    let parent = format!("00-{TRACE}-{PARENT}-01");
    let path = "/v1/agents/q/counter/c/command?access_token=eyJ";
    client.send("POST", path, &[("traceparent", &parent)], Some(b"{\"add\": 1}")).expect(200);

    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let mut spans: Vec<Span> = Vec::new();
    let is_root = |span: &Span| hex(&span.parent_span_id) == PARENT;
    while !spans.iter().any(is_root) {
        let request = received.recv_timeout(Duration::from_secs(20)).expect("the collector receives a trace");
        for resource in request.resource_spans {
            let attributes = resource.resource.unwrap().attributes;
            assert!(attributes.iter().any(|attribute| attribute.key == "service.instance.id"), "{attributes:?}");
            let found = resource.scope_spans.into_iter().flat_map(|scope| scope.spans);
            spans.extend(found.filter(|span| hex(&span.trace_id) == TRACE));
        }
    }
    assert!(!format!("{spans:?}").contains("eyJ"), "no span may contain the parameters of a URL");
    let root = spans.iter().find(|span| is_root(span)).unwrap();
    assert_eq!(root.name, "POST /v1/agents/{quota}/{module}/{key}/command");
    let child = |parent: &Span, name: &str| {
        let child = spans.iter().find(|span| span.parent_span_id == parent.span_id && span.name == name);
        child.unwrap_or_else(|| panic!("no {name:?} in {spans:#?}"))
    };
    let agent = child(root, "command of an agent");
    child(agent, "place of a quota");
    child(agent, "command of a group");
}
