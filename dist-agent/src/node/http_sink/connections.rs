//! The connections to one HTTP *sink*, an external server to which agents send messages. A connection carries one
//! request at a time, and is kept open for later requests.

use std::error::Error;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use checked_locks::Mutex;
use dist_agent_client::https;
use dist_agent_core::node_support::text_file::{self, FileError};
use futures_util::StreamExt as _;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, TRANSFER_ENCODING};
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::node::settings::SinkUrl;

/// The time limit for opening a connection, including the DNS lookup and the TLS handshake. It is independent of the
/// time limit for a whole call, so that an unreachable host is retried soon, even if calls may take an hour.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// If one address of a host does not answer within this time, the next address is tried. For the last address, only
/// `CONNECT_TIMEOUT` applies.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that has been idle for this long is not used again. Proxies usually drop idle connections after 60 s.
const MAX_IDLE: Duration = Duration::from_secs(30);

/// The time without traffic after which TCP sends a keep-alive probe, and the time between probes. During a long call,
/// the probes detect a dead host, and keep firewalls from dropping the connection.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// The maximum number of concurrent DNS lookups. Each lookup blocks a thread, even after its call has timed out.
const MAX_LOOKUPS: usize = 4;

/// The values of `Content-Encoding` that mean a compressed body.
const COMPRESSIONS: [&str; 7] = ["br", "compress", "deflate", "gzip", "x-compress", "x-gzip", "zstd"];

/// The answer of a sink.
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Vec<u8>,
    pub(super) end: BodyEnd,
}

/// How the body of an answer has ended.
#[derive(PartialEq, Eq)]
pub(super) enum BodyEnd {
    Complete,
    /// The answer gave no length, and the sink closed the connection without the `close_notify` of TLS. Simple servers
    /// end each answer in this way, but so does a server that crashes.
    Unconfirmed,
    /// The body was too large, so that only its start was read.
    TooLarge,
    /// The connection failed with this error.
    Broken(String),
}

impl Answer {
    /// Whether `Content-Encoding` names a compression. Some servers put a character set into this header.
    pub(super) fn is_compressed(&self) -> bool {
        let values = self.headers.get_all(CONTENT_ENCODING).iter().filter_map(|value| value.to_str().ok());
        let mut codings = values.flat_map(|value| value.split(','));
        codings.any(|coding| COMPRESSIONS.iter().any(|known| known.eq_ignore_ascii_case(coding.trim())))
    }
}

pub(super) struct Connections {
    url: SinkUrl,
    tls: TlsConnector,
    /// The idle connections, each with the time of its last use, oldest first. The list is bounded, because the number
    /// of concurrent calls to the sink is limited.
    idle: Mutex<Vec<(Instant, SendRequest<Body>)>>,
    lookups: Arc<Semaphore>,
}

/// Returns a TLS connector that trusts the public certificate authorities, and the certificates in the file `private`.
pub(super) fn tls(private: Option<&Path>) -> Result<TlsConnector, Box<dyn Error>> {
    let read = |path: &Path| https::certificates(&text_file::read(path)?).map_err(|error| FileError::new(path, error));
    Ok(Arc::new(https::with_public_roots(&private.map(read).transpose()?.unwrap_or_default())?).into())
}

impl Connections {
    pub(super) fn new(url: SinkUrl, tls: TlsConnector) -> Self {
        Self { url, tls, idle: Mutex::default(), lookups: Arc::new(Semaphore::new(MAX_LOOKUPS)) }
    }

    /// Sends a request, and reads the answer. Stops reading early if the answer's body exceeds `max_body_bytes`.
    /// Dropping the future closes the connection. After any error, the caller must retry: the cause may simply be that
    /// the sink has closed an idle connection.
    pub(super) async fn send(&self, request: Request<Body>, max_body_bytes: usize) -> Result<Answer, String> {
        let mut connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.open().await.map_err(|error| format!("cannot connect to {}: {error}", self.url.location))?,
        };
        let lost = |cause: &dyn Error| format!("no complete answer from {}: {cause}", self.url.location);
        let response = connection.send_request(request).await.map_err(|error| lost(first_cause(&error)))?;
        let (head, body) = response.into_parts();
        let has_length = head.headers.contains_key(CONTENT_LENGTH) || head.headers.contains_key(TRANSFER_ENCODING);
        let (mut chunks, mut body) = (Body::new(body).into_data_stream(), Vec::new());
        let end = loop {
            match chunks.next().await {
                Some(Ok(chunk)) => body.extend_from_slice(&chunk),
                Some(Err(error)) if !has_length && is_end_of_stream(&error) => break BodyEnd::Unconfirmed,
                Some(Err(error)) => break BodyEnd::Broken(lost(first_cause(&error))),
                None => break BodyEnd::Complete,
            }
            if body.len() > max_body_bytes {
                break BodyEnd::TooLarge;
            }
        };
        if end == BodyEnd::Complete {
            self.idle.lock().push((Instant::now(), connection));
        }
        Ok(Answer { status: head.status, headers: head.headers, body, end })
    }

    fn take_idle(&self) -> Option<SendRequest<Body>> {
        let (mut idle, now) = (self.idle.lock(), Instant::now());
        idle.retain(|(used, connection)| now - *used < MAX_IDLE && !connection.is_closed());
        let newest = idle.iter().rposition(|(_, connection)| connection.is_ready())?;
        Some(idle.remove(newest).1)
    }

    async fn open(&self) -> io::Result<SendRequest<Body>> {
        let opening = async {
            let stream = connect(&self.addresses().await?).await?;
            stream.set_nodelay(true)?;
            let keep_alive = TcpKeepalive::new().with_time(KEEP_ALIVE).with_interval(KEEP_ALIVE);
            SockRef::from(&stream).set_tcp_keepalive(&keep_alive)?;
            if !self.url.is_https {
                return start_http(stream).await;
            }
            start_http(self.tls.connect(self.url.host.clone(), stream).await.map_err(with_tls_hint)?).await
        };
        let late = |_| io::Error::other(format!("no connection within {CONNECT_TIMEOUT:?}"));
        timeout(CONNECT_TIMEOUT, opening).await.map_err(late)?
    }

    async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        if let ServerName::IpAddress(address) = self.url.host {
            return Ok(vec![SocketAddr::new(address.into(), self.url.port)]);
        }
        let permit = self.lookups.clone().acquire_owned().await.map_err(io::Error::other)?;
        let host = (self.url.host.to_str().into_owned(), self.url.port);
        let look_up = move || {
            let _permit = permit;
            host.to_socket_addrs().map(Vec::from_iter)
        };
        tokio::task::spawn_blocking(look_up).await?
    }
}

/// Connects to the first address that answers.
async fn connect(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let (last, others) = addresses.split_last().ok_or_else(|| io::Error::other("the host has no address"))?;
    for address in others {
        if let Ok(Ok(stream)) = timeout(ADDRESS_TIMEOUT, TcpStream::connect(address)).await {
            return Ok(stream);
        }
    }
    TcpStream::connect(last).await
}

async fn start_http(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> io::Result<SendRequest<Body>> {
    let handshake = http1::Builder::new()
        // Header names ignore case, but simple servers often look for the usual spelling.
        .title_case_headers(true)
        // If the node refused an answer because of an odd header, it would repeat a successful call without end.
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .handshake(TokioIo::new(stream));
    let (sender, connection) = handshake.await.map_err(io::Error::other)?;
    // The task ends when `sender` is dropped, or when the sink closes the connection. Its result can be ignored,
    // because a connection error also makes the request fail.
    tokio::spawn(connection);
    Ok(sender)
}

fn with_tls_hint(error: io::Error) -> io::Error {
    use tokio_rustls::rustls::{CertificateError, Error};
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        // `Other` stands for a self-signed certificate that is marked as an authority.
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::Other(_))) => {
            io::Error::other(format!("{error}; name its authority, or a self-signed certificate, with --sink-ca FILE"))
        }
        Some(Error::InvalidMessage(_)) => {
            io::Error::other(format!("{error}; if the sink does not use TLS, begin its URL with http://"))
        }
        _ => error,
    }
}

/// Returns the innermost source of an error. The outer messages of hyper only say "connection error".
fn first_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, first_cause)
}

fn is_end_of_stream(error: &(dyn Error + 'static)) -> bool {
    first_cause(error).downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::UnexpectedEof)
}
