//! Accepts the connections of HTTP clients, encrypts them if TLS is on, and closes them when the client is silent for
//! too long.
//!
//! ```text
//!   accept --> (TLS handshake, in the connection's own task) --> request, answer, request, … --> closed
//!   stop: accept no more connections; answer each open request, and then close its connection
//! ```
//!
//! Closing an idle connection can always lose a request, because the client may have just sent one. So shortly before a
//! node stops, it adds `Connection: close` to each answer (see `common_layer` in `http.rs`). Clients then stop reusing
//! their connections.
//!
//! In the TLS handshake, a client can choose HTTP/2 (`http2.rs`). All other connections use HTTP/1.1.

mod http2;
mod idle_timer;
mod socket;
mod intake;

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use batched_comm::NodeName;
use batched_comm::tls::{client_names_in, names_in};
use checked_locks::{Mutex, Subscription};
use futures_util::future::{BoxFuture, Either};
use futures_util::{FutureExt as _, TryFutureExt as _};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;

use self::idle_timer::IdleTimer;
pub(super) use self::intake::Delayed;
use self::intake::{Intake, Turns, Wait};
use self::socket::{Socket, SocketWatch};
use super::sse;

/// The protocols that the node offers in a TLS handshake (ALPN), with the preferred one first.
pub(crate) const PROTOCOLS: &[&[u8]] = &[HTTP2, b"http/1.1"];
const HTTP2: &[u8] = b"h2";

/// The timeout for receiving the headers of a request, counted from their first byte.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a connection may stay open without a request. Proxies usually close an idle connection after 60 s. This
/// timeout is longer, so that the proxy closes the connection first. Otherwise a proxy might send a request just as
/// this node closes the connection. The proxy could not know whether the node got the request, and would report a
/// failure to its client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The buffer size of one connection. It limits the size of a request's headers. It is also an approximate limit on the
/// answer data that waits to be sent. But a single chunk of an answer, such as a large event, is held in memory as a
/// whole even if it exceeds this size.
const BUFFER_BYTES: usize = 128 << 10;

/// The timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after `accept` fails, for instance because too many files are open.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// After this many new connections, the node's other tasks run (`intake.rs`).
const ACCEPTS_BETWEEN_PAUSES: usize = 32;

/// The maximum number of open connections, including idle ones. Further connections wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 131_072;

/// The maximum number of HTTP/2 requests that share their connection with an earlier one. Further ones are reset. Even
/// a request that admission refuses needs memory until its answer is read. With HTTP/1.1, [`MAX_CONNECTIONS`] limits
/// such requests.
const MAX_SHARING_REQUESTS: usize = MAX_CONNECTIONS;

/// The number of file descriptors that are reserved for the Raft log and for sinks (calls to external services).
/// Without this reserve, connections could use all descriptors, and the node would stall when it opens a log file. If
/// the process's limit on open files is low, the reserve shrinks to half of that limit.
#[cfg(unix)]
const RESERVED_FILES: usize = 4_096;

/// The number of connections that the kernel keeps until the node accepts them. When a node dies, thousands of its
/// clients may reconnect to the other nodes at the same time. If the backlog is full, a client waits at least a second
/// before its next attempt. The system may set a lower limit (`somaxconn`).
const BACKLOG: i32 = 16_384;

/// The names in a client's certificate. They are attached to each of the client's requests as an extension.
#[derive(Debug, Clone)]
pub(crate) struct CertifiedNames(pub(crate) Arc<[NodeName]>);

impl CertifiedNames {
    /// A node's name counts, too, because releases before forms 7 gave clients the same kind of certificate as nodes.
    fn of(certificate: &CertificateDer<'_>) -> Self {
        static REPORTED: Mutex<BTreeSet<NodeName>> = Mutex::new(BTreeSet::new());
        let of_nodes = names_in(certificate);
        for name in of_nodes.iter().filter(|&name| REPORTED.lock().insert(name.clone())) {
            tracing::warn!(
                "the HTTP client {name} has a node's certificate, which can start a node unless the client is in \
                 --tokens: keep it listed until you have replaced the CA, and issue certificates with --client"
            );
        }
        Self([client_names_in(certificate), of_nodes].concat().into())
    }
}

/// Answers certain requests without the router.
pub(crate) trait Shortcut: Send + Sync {
    /// Returns the future of the answer. If the router must answer, returns the request as the error.
    fn answer(self: Arc<Self>, request: Request<Body>) -> Result<BoxFuture<'static, Response>, Box<Request<Body>>>;
}

#[derive(Clone)]
pub(crate) struct Routes {
    pub(crate) router: Router,
    pub(crate) shortcut: Option<Arc<dyn Shortcut>>,
}

impl Routes {
    /// Returns the future of the shortcut's answer, or the request if the router must answer it.
    fn take_shortcut(&self, request: Request<Body>) -> Either<BoxFuture<'static, Response>, Request<Body>> {
        let Some(shortcut) = &self.shortcut else { return Either::Right(request) };
        shortcut.clone().answer(request).map_or_else(|request| Either::Right(*request), Either::Left)
    }
}

/// The settings of TLS, and the slots for [`MAX_SHARING_REQUESTS`].
type Https = (TlsAcceptor, Arc<Semaphore>);

/// Opens the HTTP port.
pub(crate) async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    // Tokio has set a backlog of only 128. A second `listen` changes it.
    socket2::SockRef::from(&listener).listen(BACKLOG)?;
    Ok(listener)
}

/// Serves connections until the node stops. Then answers the open requests, and returns.
pub(crate) async fn serve(
    listener: TcpListener,
    tls: Option<Subscription<TlsAcceptor>>,
    routes: Routes,
    stopped_by: Subscription<bool>,
) {
    let mut stopping = stopped_by.clone();
    let max_connections = max_connections();
    let (mut connections, intake, mut accepts) = (JoinSet::new(), Intake::start(), 0);
    let slots = Arc::new(Semaphore::new(MAX_SHARING_REQUESTS));
    let begin = |connections: &mut JoinSet<()>, stream| {
        let tls = tls.as_ref().map(|tls| (tls.get(), slots.clone()));
        connections.spawn(connection(stream, intake.turns(), tls, routes.clone(), stopped_by.clone()));
    };
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < max_connections => match accepted {
                Ok((stream, _)) => {
                    begin(&mut connections, stream);
                    accepts = (accepts + 1) % ACCEPTS_BETWEEN_PAUSES;
                    if accepts == 0 {
                        intake::pause().await;
                    }
                }
                Err(error) => wait_after(&error).await,
            },
            // Remove connections that have ended.
            Some(_) = connections.join_next() => {}
            () = stopped(&mut stopping) => break,
        }
    }
    // Also serve the connections in the kernel's backlog. Their clients may already have sent requests, and closing the
    // listener would discard those requests.
    while let Some(Ok((stream, _))) = listener.accept().now_or_never() {
        begin(&mut connections, stream);
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Returns how many listeners and other event streams the node accepts. The result is `configured`,
/// capped at three quarters of `max_connections()`. The last quarter remains for commands and health checks.
pub(crate) fn max_listeners(configured: u32) -> usize {
    (configured as usize).min(max_connections() / 4 * 3)
}

/// Raises the limit on open files (often only 1,024 by default), and returns the maximum number of connections.
#[cfg(unix)]
fn max_connections() -> usize {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    // If the system refuses this, the limit stays as it was.
    let _ = setrlimit(Resource::Nofile, files);
    let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    files.map_or(MAX_CONNECTIONS, |files| MAX_CONNECTIONS.min(files - RESERVED_FILES.min(files / 2)))
}

#[cfg(not(unix))]
fn max_connections() -> usize {
    MAX_CONNECTIONS
}

/// Waits until the node begins to stop, or the channel's sender is dropped.
async fn stopped(stopping: &mut Subscription<bool>) {
    let _ = stopping.wait_for(|stop| *stop).await;
}

async fn wait_after(error: &io::Error) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    let is_client_error = matches!(error.kind(), ConnectionAborted | ConnectionReset | ConnectionRefused);
    if !is_client_error {
        tracing::error!(%error, "accepting HTTP connections failed; will retry");
        tokio::time::sleep(ACCEPT_RETRY).await;
    }
}

async fn connection(stream: TcpStream, turns: Turns, tls: Option<Https>, routes: Routes, stopping: Subscription<bool>) {
    let (socket, watch, dropped) = Socket::new(stream, turns);
    let served = async {
        match tls {
            // The state of TLS takes several KB, which plain connections should not have to allocate.
            Some(tls) => Box::pin(encrypt((socket, watch.clone()), tls, routes, stopping)).await,
            None => serve_http((socket, watch.clone()), None, routes, stopping).await,
        }
        // After a protocol upgrade, such as to a WebSocket, a handler owns the socket. Keep this task alive until the
        // handler drops the socket. Otherwise the connection would not count towards the limit, and a stopping node
        // would not wait for it.
        let _ = dropped.await;
    };
    tokio::select! {
        () = served => {}
        () = watch.broken() => tracing::debug!("an HTTP client has disconnected"),
    }
}

async fn encrypt(
    (stream, watch): (Socket, SocketWatch),
    (tls, slots): Https,
    routes: Routes,
    mut stopping: Subscription<bool>,
) {
    let handshake = tokio::select! {
        handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)) => handshake,
        () = stopped(&mut stopping) => return,
    };
    match handshake {
        Ok(Ok(stream)) => {
            let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
            let names = certificate.map(CertifiedNames::of);
            if stream.get_ref().1.alpn_protocol() == Some(HTTP2) {
                http2::serve((stream, watch), names, routes, slots, stopping).boxed().await;
            } else {
                serve_http((stream, watch), names, routes, stopping).await;
            }
        }
        Ok(Err(error)) => tracing::debug!(%error, "TLS handshake of an HTTP client failed"),
        Err(_) => tracing::debug!("TLS handshake of an HTTP client timed out"),
    }
}

async fn serve_http<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    (stream, watch): (S, SocketWatch),
    names: Option<CertifiedNames>,
    routes: Routes,
    mut stopping: Subscription<bool>,
) {
    let (router, socket) = (TowerToHyperService::new(routes.router.clone()), watch.clone());
    let service = service_fn(move |mut request: Request<Incoming>| {
        if let Some(names) = &names {
            request.extensions_mut().insert(names.clone());
        }
        if let Wait::Ended(Some(delayed)) = watch.last_wait() {
            request.extensions_mut().insert(delayed);
        }
        let request = match routes.take_shortcut(request.map(Body::new)) {
            Either::Left(answer) => return Either::Left(answer.map(Ok)),
            Either::Right(request) => request,
        };
        let watch = watch.clone();
        Either::Right(router.call(request).map_ok(move |answer| sse::until(answer, watch.write_half_closed())))
    });
    let timer = IdleTimer::new();
    let stream = TokioIo::new(timer.count_reads(stream));
    let mut http = http1::Builder::new();
    http.timer(timer.clone()).header_read_timeout(IDLE_TIMEOUT).half_close(true).max_buf_size(BUFFER_BYTES);
    let mut connection = std::pin::pin!(http.serve_connection(stream, service).with_upgrades());
    let mut ended = tokio::select! {
        ended = connection.as_mut() => Some(ended),
        () = stopped(&mut stopping) => None,
    };
    if ended.is_none() {
        // A graceful shutdown in hyper drops a request whose headers are incomplete. So if headers have begun to
        // arrive, or wait for their turn, read them first.
        ended = poll_fn(|context| match connection.as_mut().poll(context) {
            Poll::Ready(ended) => Poll::Ready(Some(ended)),
            Poll::Pending if timer.is_within_headers() || matches!(socket.last_wait(), Wait::Began { .. }) => {
                Poll::Pending
            }
            Poll::Pending => Poll::Ready(None),
        })
        .await;
    }
    let ended = match ended {
        Some(ended) => ended,
        None => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "HTTP connection broke");
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use batched_comm::Identity;
    use bytes::Bytes;
    use checked_locks::Published;
    use tokio::io::AsyncWriteExt as _;
    use tokio::time::Instant;

    use super::socket::UNREAD_TIMEOUT;
    use super::*;

    async fn start(tls: Option<TlsAcceptor>) -> (SocketAddr, Published<bool>) {
        start_with(tls, Router::new().route("/", get(|| async { "here" }))).await
    }

    async fn start_with(tls: Option<TlsAcceptor>, router: Router) -> (SocketAddr, Published<bool>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopping) = Published::channel(false);
        let tls = tls.map(|tls| Published::new(tls).subscribe());
        tokio::spawn(serve(listener, tls, Routes { router, shortcut: None }, stopping));
        (address, stop)
    }

    async fn write(client: &TcpStream, text: &str) {
        client.writable().await.unwrap();
        assert_eq!(client.try_write(text.as_bytes()).unwrap(), text.len());
    }

    /// Reads until the other side closes the connection.
    async fn read_to_end(client: &TcpStream) -> String {
        let (mut all, mut buffer) = (Vec::new(), [0; 1_024]);
        loop {
            client.readable().await.unwrap();
            match client.try_read(&mut buffer) {
                Ok(0) => return String::from_utf8(all).unwrap(),
                Ok(length) => all.extend_from_slice(&buffer[..length]),
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "{error}"),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_finish_its_headers_times_out() {
        let (address, _stop) = start(None).await;
        let client = TcpStream::connect(address).await.unwrap();
        let begin = Instant::now();
        write(&client, "GET / HTTP/1.1\r\nHost: node\r\n").await;
        assert!(!read_to_end(&client).await.contains("here"));
        assert!(begin.elapsed() >= HEADERS_TIMEOUT && begin.elapsed() < HEADERS_TIMEOUT * 2, "{:?}", begin.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_may_be_idle_for_longer_than_proxies_keep_theirs() {
        // Each case has: the last text that the client sends, how long the connection then stays open, and the number
        // of answers.
        for (last, timeout, answers) in [(REQUEST, IDLE_TIMEOUT, 3), (&REQUEST[..20], HEADERS_TIMEOUT, 2)] {
            let (address, _stop) = start(None).await;
            let client = TcpStream::connect(address).await.unwrap();
            for request in [REQUEST, REQUEST, last] {
                tokio::time::sleep(Duration::from_secs(75)).await;
                write(&client, request).await;
            }
            let begin = Instant::now();
            assert_eq!(read_to_end(&client).await.matches("here").count(), answers);
            assert!(begin.elapsed() >= timeout && begin.elapsed() < timeout * 2, "{:?}", begin.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_finish_the_tls_handshake_times_out() {
        let identity = Identity::in_memory_ca().unwrap().issue("n1").unwrap();
        let (address, _stop) = start(Some(identity.server_over_tcp(&[b"http/1.1"]).unwrap().into())).await;
        let client = TcpStream::connect(address).await.unwrap();
        let begin = Instant::now();
        assert_eq!(read_to_end(&client).await, "");
        assert!(
            begin.elapsed() >= HANDSHAKE_TIMEOUT && begin.elapsed() < HANDSHAKE_TIMEOUT * 2,
            "{:?}",
            begin.elapsed()
        );
    }

    /// Starts a server whose handler waits for a permit before it answers. The returned receiver has the number of open
    /// requests.
    async fn start_slow() -> (SocketAddr, Published<bool>, Arc<Semaphore>, Subscription<usize>) {
        let (permits, open) = (Arc::new(Semaphore::new(0)), Published::new(0));
        let (given, is_open) = (permits.clone(), open.subscribe());
        let slow = get(async move || {
            let _open = Open::new(&open);
            given.acquire().await.unwrap().forget();
            "here"
        });
        let (address, stop) = start_with(None, Router::new().route("/", slow)).await;
        (address, stop, permits, is_open)
    }

    /// Counts a request for as long as it is open.
    struct Open(Published<usize>);

    impl Open {
        fn new(count: &Published<usize>) -> Self {
            count.send_modify(|open| *open += 1);
            Self(count.clone())
        }
    }

    impl Drop for Open {
        fn drop(&mut self) {
            self.0.send_modify(|open| *open -= 1);
        }
    }

    const REQUEST: &str = "GET / HTTP/1.1\r\nHost: node\r\n\r\n";

    #[tokio::test]
    async fn a_stopping_node_answers_the_requests_that_wait_for_their_turn() {
        const CLIENTS: usize = 300;
        let (address, stop, permits, mut open) = start_slow().await;
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let client = TcpStream::connect(address).await.unwrap();
            write(&client, REQUEST).await;
            clients.push(client);
        }
        open.wait_for(|open| *open == CLIENTS).await.unwrap();
        permits.add_permits(CLIENTS);
        open.wait_for(|open| *open == 0).await.unwrap();

        clients.iter().for_each(|client| assert_eq!(client.try_write(REQUEST.as_bytes()).unwrap(), REQUEST.len()));
        assert!(open.wait_for_some(|&open| (open > 0).then_some(open)).await.unwrap() < CLIENTS);
        stop.send_replace(true);
        permits.add_permits(CLIENTS);
        for client in &clients {
            assert_eq!(read_to_end(client).await.matches("here").count(), 2);
        }
    }

    #[tokio::test]
    async fn a_client_that_has_sent_everything_gets_its_answer() {
        let (address, _stop, permits, mut open) = start_slow().await;
        let mut client = TcpStream::connect(address).await.unwrap();
        write(&client, REQUEST).await;
        client.shutdown().await.unwrap();
        open.wait_for(|open| *open == 1).await.unwrap();
        permits.add_permits(1);
        assert!(read_to_end(&client).await.ends_with("here"));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn an_event_stream_ends_when_its_client_closes_the_write_half() {
        use axum::response::sse::Event;
        use futures_util::{StreamExt as _, stream};
        let open = Published::new(0);
        let mut is_open = open.subscribe();
        let events = get(async move || {
            let open = Open::new(&open);
            let first = stream::iter([Event::default().data("first")]);
            sse::respond(first.chain(stream::pending()).map(move |event| {
                let _ = &open;
                event
            }))
        });
        let (address, _stop) = start_with(None, Router::new().route("/", events)).await;
        let mut client = TcpStream::connect(address).await.unwrap();
        write(&client, REQUEST).await;
        client.readable().await.unwrap();
        assert_eq!(is_open.get(), 1, "the stream stays open until the client shuts down its write half");
        client.shutdown().await.unwrap();
        let answer = tokio::time::timeout(Duration::from_secs(5), read_to_end(&client)).await.unwrap();
        assert!(answer.contains("data: first"), "{answer}");
        is_open.wait_for(|open| *open == 0).await.unwrap();
        // Events that are ready are still sent, even though the client has already shut down its write half.
        let mut client = TcpStream::connect(address).await.unwrap();
        write(&client, REQUEST).await;
        client.shutdown().await.unwrap();
        assert!(read_to_end(&client).await.contains("data: first"));
    }

    #[tokio::test]
    async fn the_request_of_a_client_that_is_gone_ends() {
        let (address, _stop, permits, mut open) = start_slow().await;
        let client = TcpStream::connect(address).await.unwrap();
        permits.add_permits(1);
        write(&client, REQUEST).await;
        client.readable().await.unwrap();
        write(&client, REQUEST).await;
        open.wait_for(|open| *open == 1).await.unwrap();
        // The client has unread data, so its kernel resets the connection as soon as the socket is closed.
        drop(client);
        open.wait_for(|open| *open == 0).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_its_answer_times_out() {
        let open = Published::new(0);
        let (mut is_open, begin) = (open.subscribe(), Instant::now());
        let endless = get(async move || {
            let open = Open::new(&open);
            Body::from_stream(futures_util::stream::repeat_with(move || {
                let _ = &open;
                Ok::<_, io::Error>(Bytes::from_static(&[0; 4_096]))
            }))
        });
        let (address, _stop) = start_with(None, Router::new().route("/", endless)).await;
        let client = TcpStream::connect(address).await.unwrap();
        write(&client, REQUEST).await;
        is_open.wait_for(|open| *open == 1).await.unwrap();
        is_open.wait_for(|open| *open == 0).await.unwrap();
        assert!(begin.elapsed() >= UNREAD_TIMEOUT && begin.elapsed() < UNREAD_TIMEOUT * 2, "{:?}", begin.elapsed());
    }

    #[tokio::test]
    async fn requests_that_have_begun_to_arrive_when_the_node_stops_are_answered() {
        let (address, stop, permits, _open) = start_slow().await;
        let client = TcpStream::connect(address).await.unwrap();
        permits.add_permits(2);
        write(&client, REQUEST).await;
        client.readable().await.unwrap();
        write(&client, &REQUEST[..20]).await;
        let idle = TcpStream::connect(address).await.unwrap();
        // Write on another connection, as a short delay before the stop. This gives the node time to read the first
        // part of the client's request.
        write(&idle, &REQUEST[..1]).await;
        stop.send_replace(true);
        write(&client, &REQUEST[20..]).await;
        assert_eq!(read_to_end(&client).await.matches("here").count(), 2);
    }

    #[tokio::test]
    async fn a_connection_serves_many_requests_and_ends_with_the_node() {
        let (address, stop) = start(None).await;
        let client = TcpStream::connect(address).await.unwrap();
        write(&client, "GET / HTTP/1.1\r\nHost: node\r\n\r\nGET / HTTP/1.1\r\nHost: node\r\n\r\n").await;
        let other = TcpStream::connect(address).await.unwrap();
        write(&other, "GET / HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").await;
        assert!(read_to_end(&other).await.ends_with("here"));
        stop.send_replace(true);
        assert_eq!(read_to_end(&client).await.matches("here").count(), 2);
    }
}
