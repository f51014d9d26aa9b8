//! Tests the server with the client of `h2`, over TLS and real sockets.

use std::io;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::routing::any;
use batched_comm::tls;
use bytes::Bytes;
use checked_locks::Published;
use dist_agent_client::https;
use futures_util::{StreamExt as _, stream};
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_rustls::{TlsAcceptor, TlsConnector, client};

use super::super::intake::Intake;
use super::super::socket::UNREAD_TIMEOUT;
use super::super::{MAX_SHARING_REQUESTS, PROTOCOLS, connection};
use super::*;
use crate::node::http::admission::{Admission, admit};
use crate::node::http::large_bodies::counted_bytes;
use crate::node::http::{sse, unread};

const URL: &str = "https://localhost/";
/// The most that virtual time advances while data is in the kernel.
const TICK: Duration = Duration::from_millis(20);

/// An admitted request, which the test answers in place of a handler.
type Call = (Request<Body>, oneshot::Sender<Response<Body>>);

struct Server {
    calls: mpsc::UnboundedReceiver<Call>,
    slots: Arc<Semaphore>,
    stop: Published<bool>,
    served: JoinHandle<()>,
    _intake: Intake,
}

impl Server {
    /// Serves one connection, and returns the client's end of it. The client has a certificate for `n1`.
    async fn start(max_open: u32) -> (Self, client::TlsStream<TcpStream>) {
        tokio::spawn(async {
            loop {
                sleep(TICK).await;
            }
        });
        let (called, calls) = mpsc::unbounded_channel::<Call>();
        let handler = any(move |request: Request<Body>| {
            let (answer, answered) = oneshot::channel();
            called.send((request, answer)).unwrap();
            answered.map(Result::unwrap_or_default)
        });
        let drain = |request: Request<Body>, next: Next| unread::read_rest(request, move |request| next.run(request));
        let admission = from_fn_with_state(Arc::new(Admission::new(None, max_open)), admit);
        let router = Router::new().fallback(handler).layer(admission).layer(from_fn(drain));
        let (acceptor, connector) = certificates();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.set_nodelay(true).unwrap();
        let (socket, routes) = (listener.accept().await.unwrap().0, Routes { router, shortcut: None });
        let (intake, slots) = (Intake::start(), Arc::new(Semaphore::new(MAX_SHARING_REQUESTS)));
        let (stop, stopping) = Published::channel(false);
        let served =
            tokio::spawn(connection(socket, intake.turns(), Some((acceptor, slots.clone())), routes, stopping));
        let client = connector.connect(ServerName::try_from("localhost").unwrap(), client).await.unwrap();
        (Self { calls, slots, stop, served, _intake: intake }, client)
    }

    async fn next(&mut self) -> Call {
        timeout(IDLE_TIMEOUT, self.calls.recv()).await.unwrap().unwrap()
    }

    async fn answer(&mut self, answer: impl axum::response::IntoResponse) {
        self.next().await.1.send(answer.into_response()).unwrap();
    }
}

fn certificates() -> (TlsAcceptor, TlsConnector) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    tls::init_ca(path).unwrap();
    tls::issue(path, "n1", &["localhost".to_owned()]).unwrap();
    let [ca, own] = ["ca.pem", "n1.pem"].map(|name| CertificateDer::from_pem_file(path.join(name)).unwrap());
    let key = PrivateKeyDer::from_pem_file(path.join("n1.key")).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(ca).unwrap();
    let config = ClientConfig::builder_with_provider(https::provider()).with_safe_default_protocol_versions().unwrap();
    let mut config = config.with_root_certificates(roots).with_client_auth_cert(vec![own], key).unwrap();
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    (tls::server_over_tcp(path, "n1", PROTOCOLS).unwrap().into(), Arc::new(config).into())
}

struct Client(SendRequest<Bytes>);

impl Client {
    fn send(&self, method: &str, url: &str, headers: &[(&str, &str)]) -> (ResponseFuture, SendStream<Bytes>) {
        let request = Request::builder().method(method).uri(url);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        self.0.clone().send_request(request.body(()).unwrap(), method != "POST").unwrap()
    }

    fn get(&self) -> ResponseFuture {
        self.send("GET", URL, &[]).0
    }

    /// Checks that the connection still works. Afterwards, the server has read all earlier headers.
    async fn round_trip(&self, server: &mut Server) {
        let answer = self.get();
        server.answer("here").await;
        assert_eq!(read(answer).await.unwrap(), b"here");
    }
}

async fn start(max_open: u32) -> (Server, Client) {
    let (server, socket) = Server::start(max_open).await;
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(16 << 20).max_send_buffer_size(16 << 20);
    let (client, connection) = builder.handshake(socket).await.unwrap();
    tokio::spawn(connection);
    (server, Client(client))
}

async fn read(answer: ResponseFuture) -> Result<Vec<u8>, h2::Error> {
    let (mut body, mut all) = (answer.await?.into_body(), Vec::new());
    while let Some(data) = body.data().await.transpose()? {
        let _ = body.flow_control().release_capacity(data.len());
        all.extend_from_slice(&data);
    }
    Ok(all)
}

async fn until(mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < 2 * IDLE_TIMEOUT, "the condition was never met");
        sleep(TICK).await;
    }
}

#[track_caller]
fn assert_took(began: Instant, expected: Duration) {
    assert!((expected..expected * 3 / 2).contains(&began.elapsed()), "{:?}", began.elapsed());
}

/// Returns an event stream, and the sender of its events.
fn events() -> (mpsc::UnboundedSender<Bytes>, Response<Body>) {
    let (sender, mut events) = mpsc::unbounded_channel();
    (sender, sse::respond_encoded(stream::poll_fn(move |context| events.poll_recv(context))))
}

#[tokio::test]
async fn a_handler_sees_the_request_as_with_http_1() {
    let (mut server, client) = start(9).await;
    let long = "x".repeat(40_000);
    let headers = [("cookie", "a=1"), ("cookie", "b=2"), ("origin", "https://localhost"), ("long", long.as_str())];
    let _open = client.send("POST", "https://localhost/a?b", &headers);
    let (request, _answer) = server.next().await;
    assert_eq!(request.uri().to_string(), "/a?b");
    assert_eq!(request.headers()["host"], "localhost");
    assert_eq!(request.headers()["cookie"], "a=1; b=2");
    assert!(counted_bytes(request.headers()) > 0, "a body of unknown size counts as large");
    assert!(request.extensions().get::<CertifiedNames>().unwrap().0.iter().any(|name| name.as_str() == "n1"));

    let head = client.send("HEAD", URL, &[("host", "LOCALHOST")]).0;
    server.answer(([("keep-alive", "timeout=5")], "here")).await;
    assert_eq!(read(head).await.unwrap(), b"");
}

#[tokio::test]
async fn wrong_hosts_and_excessive_headers_are_refused() {
    let (mut server, client) = start(9).await;
    let long = "0".repeat(BUFFER_BYTES / 64);
    for (url, headers, status) in [
        ("https://rebound.test/", vec![], 403),
        ("https://rebound.test/", vec![("host", "localhost")], 400),
        (URL, vec![("a", "b"); request::MAX_HEADERS + 1], 431),
    ] {
        assert_eq!(client.send("GET", url, &headers).0.await.unwrap().status().as_u16(), status, "{url}");
    }
    client.round_trip(&mut server).await;
    let oversized = client.send("GET", URL, &[("a", long.as_str()); 65]).0.await;
    assert!(oversized.ok().is_none_or(|answer| answer.status().as_u16() == 431));
    assert!(server.calls.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_request_counts_until_its_handler_ends() {
    let (mut server, client) = start(1).await;
    let (_answer, mut stream) = client.send("GET", URL, &[]);
    let (_, mut handler) = server.next().await;
    let began = Instant::now();
    stream.send_reset(Reason::CANCEL);
    assert_eq!(client.get().await.unwrap().status(), StatusCode::TOO_MANY_REQUESTS);
    handler.closed().await;
    assert_took(began, CANCELLED_TIMEOUT);
    client.round_trip(&mut server).await;
}

#[tokio::test]
async fn one_connection_has_many_streams_and_cancelling_ends_them() {
    let (mut server, client) = start(1).await;
    let (mut senders, mut listeners) = (Vec::new(), Vec::new());
    for _ in 0..300 {
        let (listener, (sender, answer)) = (client.get(), events());
        server.answer(answer).await;
        listeners.push(listener.await.unwrap());
        senders.push(sender);
    }
    client.round_trip(&mut server).await;
    drop(listeners);
    until(|| senders.iter().all(|sender| sender.is_closed())).await;
    client.round_trip(&mut server).await;
    until(|| server.slots.available_permits() == MAX_SHARING_REQUESTS).await;
}

#[tokio::test(start_paused = true)]
async fn the_requests_of_a_flood_wait_for_turns() {
    let (mut server, client) = start(1_000).await;
    let burst: Vec<_> = (0..1_000).map(|_| client.send("GET", URL, &[("x-timeout-ms", "600000")])).collect();
    let mut calls = Vec::new();
    while calls.len() < burst.len() {
        calls.push(server.next().await);
    }
    assert!(calls.iter().any(|(request, _)| request.extensions().get::<Delayed>().is_some()));
}

#[tokio::test]
async fn without_slots_a_connection_has_one_request_at_a_time() {
    let (mut server, client) = start(9).await;
    server.slots.forget_permits(MAX_SHARING_REQUESTS);
    let refused = Refused::Http.total(RefusalReason::OpenRequests);
    let first = client.get();
    assert_eq!(client.get().await.unwrap_err().reason(), Some(Reason::REFUSED_STREAM));
    assert!(Refused::Http.total(RefusalReason::OpenRequests) > refused);
    server.answer("here").await;
    assert_eq!(read(first).await.unwrap(), b"here");
}

#[tokio::test(start_paused = true)]
async fn an_unread_answer_counts_as_open_and_times_out_alone() {
    let (mut server, client) = start(1).await;
    let (unread, began) = (client.get(), Instant::now());
    let (sender, answer) = events();
    // The answer fits into the buffer, but not into the client's window.
    sender.send(vec![0; 100_000].into()).unwrap();
    let body = answer.into_body().into_data_stream().take(1);
    server.answer(Body::from_stream(body)).await;
    assert_eq!(client.get().await.unwrap().status(), StatusCode::TOO_MANY_REQUESTS);
    sender.closed().await;
    assert_took(began, UNREAD_TIMEOUT);
    assert_eq!(read(unread).await.unwrap_err().reason(), Some(Reason::CANCEL));
    client.round_trip(&mut server).await;
}

#[tokio::test]
async fn a_broken_body_never_looks_complete() {
    let (mut server, client) = start(9).await;
    let (_answer, mut upload) = client.send("POST", URL, &[]);
    upload.send_data("half".into(), false).unwrap();
    let (request, _handler) = server.next().await;
    upload.send_reset(Reason::NO_ERROR);
    assert!(to_bytes(request.into_body(), 99).await.is_err());

    let download = client.get();
    server.answer(Body::from_stream(stream::iter([Ok("half"), Err(io::Error::other("broken"))]))).await;
    assert_eq!(read(download).await.unwrap_err().reason(), Some(Reason::INTERNAL_ERROR));
}

#[tokio::test]
async fn waiting_bodies_have_a_small_window_and_block_no_other() {
    let (mut server, client) = start(99).await;
    let content = Bytes::from(b"1234567".repeat(150_000));
    let (echo, mut upload) = client.send("POST", URL, &[]);
    let (request, handler) = server.next().await;
    let received = tokio::spawn(to_bytes(request.into_body(), usize::MAX));
    upload.send_data(content.slice(..100_000), false).unwrap();

    let mut waiting = Vec::new();
    for _ in 0..20 {
        let ((answer, mut other), call) = (client.send("POST", URL, &[]), server.next().await);
        other.reserve_capacity(content.len());
        until(|| other.capacity() >= BUFFER_BYTES).await;
        assert_eq!(other.capacity(), BUFFER_BYTES);
        other.send_data(content.clone(), true).unwrap();
        waiting.push((answer, other, call));
    }
    // The waiting bodies do not block the one that is being read.
    upload.send_data(content.slice(100_000..), true).unwrap();
    let received = timeout(IDLE_TIMEOUT, received).await.unwrap().unwrap().unwrap();
    handler.send(received.into_response()).unwrap();
    assert!(read(echo).await.unwrap() == content);
}

#[tokio::test(start_paused = true)]
async fn only_an_admitted_body_is_invited_and_a_refusal_keeps_the_connection() {
    let (mut server, client) = start(9).await;
    let expect = [("expect", "100-continue")];
    for headers in [&expect[..], &[]] {
        let (refused, _silent) = client.send("POST", "https://rebound.test/", headers);
        assert_eq!(refused.await.unwrap().status(), StatusCode::FORBIDDEN);
    }
    let (mut answer, mut upload) = client.send("POST", URL, &expect);
    let (request, _handler) = server.next().await;
    let received = tokio::spawn(to_bytes(request.into_body(), 99));
    let invitation = poll_fn(|context| answer.poll_informational(context)).await.unwrap().unwrap();
    assert_eq!(invitation.status(), StatusCode::CONTINUE);
    upload.send_data("body".into(), true).unwrap();
    assert_eq!(received.await.unwrap().unwrap(), "body");
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_idle_only_without_streams() {
    let (mut server, client) = start(9).await;
    let (listener, (sender, answer)) = (client.get(), events());
    server.answer(answer).await;
    assert!(timeout(IDLE_TIMEOUT * 3 / 2, sender.closed()).await.is_err());
    let began = Instant::now();
    drop(sender);
    assert_eq!(read(listener).await.unwrap(), b"");
    (&mut server.served).await.unwrap();
    assert_took(began, IDLE_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_times_out_and_does_not_delay_a_stop() {
    let began = Instant::now();
    let (_server, mut socket) = Server::start(9).await;
    let _ = socket.read_to_end(&mut Vec::new()).await;
    assert_took(began, HEADERS_TIMEOUT);

    let (mut server, socket) = Server::start(9).await;
    let (client, mut connection) = h2::client::handshake(socket).await.unwrap();
    let client = Client(client);
    tokio::select! {
        () = client.round_trip(&mut server) => {}
        ended = &mut connection => panic!("{ended:?}"),
    }
    server.stop.send_replace(true);
    timeout(3 * GOAWAY_TIMEOUT, &mut server.served).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_closing_connection_finishes_its_open_requests() {
    for is_stop in [true, false] {
        let (mut server, client) = start(9).await;
        let open = client.get();
        let (_, handler) = server.next().await;
        let (listener, (sender, answer)) = (client.get(), events());
        server.answer(answer).await;
        // The server has not read this request when it begins to stop.
        let last = client.get();
        server.stop.send_replace(is_stop);
        server.answer(([("connection", if is_stop { "keep-alive" } else { "close" })], "last")).await;
        assert_eq!(read(last).await.unwrap(), b"last");
        until(|| matches!(client.0.clone().ready().now_or_never(), Some(Err(error)) if error.is_go_away())).await;
        handler.send(vec![7_u8; 300_000].into_response()).unwrap();
        assert_eq!(read(open).await.unwrap().len(), 300_000);
        sender.send("event".into()).unwrap();
        drop(sender);
        assert_eq!(read(listener).await.unwrap(), b"event");
        timeout(IDLE_TIMEOUT / 2, &mut server.served).await.unwrap().unwrap();
    }
}
