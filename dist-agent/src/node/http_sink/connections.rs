//! The connections to one HTTP *sink*, an external server to which agents send messages. A connection carries one
//! request at a time, and is kept open for later requests.

use std::error::Error;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use dist_agent_api::Location;
use dist_agent_client::https;
use dist_agent_core::node_support::text_file::{self, FileError};
use futures_util::StreamExt as _;
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, TRANSFER_ENCODING};
use hyper::{HeaderMap, Request, StatusCode, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::{HttpConnector, dns::Name};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::rustls::{self, CertificateError, ClientConfig};
use tower::timeout::{Timeout, error::Elapsed};
use tower::util::BoxCloneSyncService;
use tower::{BoxError, service_fn};

/// The time limit for opening a connection, including the DNS lookup and the TLS handshake. It is independent of the
/// time limit for a whole call, so that an unreachable host is retried soon, even if calls may take an hour.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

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
    location: Location,
    client: Client<BoxCloneSyncService<Uri, MaybeHttpsStream<TokioIo<TcpStream>>, BoxError>, Body>,
}

/// Returns a TLS configuration that trusts the public authorities, and the certificates in the file `private`.
pub(super) fn tls(private: Option<&Path>) -> Result<Arc<ClientConfig>, Box<dyn Error>> {
    let read = |path: &Path| https::certificates(&text_file::read(path)?).map_err(|error| FileError::new(path, error));
    Ok(Arc::new(https::with_public_roots(&private.map(read).transpose()?.unwrap_or_default())?))
}

impl Connections {
    pub(super) fn new(location: Location, tls: Arc<ClientConfig>) -> Self {
        let lookups = Arc::new(Semaphore::new(MAX_LOOKUPS));
        let mut tcp = HttpConnector::new_with_resolver(service_fn(move |host: Name| look_up(host, lookups.clone())));
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(KEEP_ALIVE));
        tcp.set_keepalive_interval(Some(KEEP_ALIVE));
        // The addresses of a host share this time, so that a silent one does not hide the next.
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(MAX_IDLE)
            // Only the caller repeats a request.
            .retry_canceled_requests(false)
            // Header names ignore case, but simple servers often look for the usual spelling.
            .http1_title_case_headers(true)
            // If the node refused an answer because of an odd header, it would repeat a successful call without end.
            .http1_allow_obsolete_multiline_headers_in_responses(true)
            .http1_allow_spaces_after_header_name_in_responses(true)
            .http1_ignore_invalid_headers_in_responses(true)
            .build(BoxCloneSyncService::new(Timeout::new(HttpsConnector::from((tcp, tls)), CONNECT_TIMEOUT)));
        Self { location, client }
    }

    /// Sends a request, and reads the answer. Stops reading early if the answer's body exceeds `max_body_bytes`.
    /// Dropping the future closes the connection. After any error, the caller must retry: the cause may simply be that
    /// the sink has closed an idle connection.
    pub(super) async fn send(&self, request: Request<Body>, max_body_bytes: usize) -> Result<Answer, String> {
        let lost = |cause: &dyn Error| format!("no complete answer from {}: {cause}", self.location);
        let response = self.client.request(request).await.map_err(|error| {
            if error.is_connect() {
                format!("cannot connect to {}: {}", self.location, with_remedy(&error))
            } else {
                lost(first_cause(&error))
            }
        })?;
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
        Ok(Answer { status: head.status, headers: head.headers, body, end })
    }
}

async fn look_up(host: Name, lookups: Arc<Semaphore>) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    let permit = lookups.acquire_owned().await.map_err(io::Error::other)?;
    let look_up = move || {
        let _permit = permit;
        (host.as_str(), 0_u16).to_socket_addrs()
    };
    tokio::task::spawn_blocking(look_up).await?
}

/// Describes why a connection could not be opened.
fn with_remedy(error: &legacy::Error) -> String {
    let mut cause = first_cause(error);
    // An I/O error does not report the error that it wraps as its source.
    while let Some(inner) = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        cause = inner;
    }
    match cause.downcast_ref::<rustls::Error>() {
        // `Other` stands for a self-signed certificate that is marked as an authority.
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::Other(_))) => {
            format!("{cause}; name its authority, or a self-signed certificate, with --sink-ca FILE")
        }
        Some(rustls::Error::InvalidMessage(_)) => {
            format!("{cause}; if the sink does not use TLS, begin its URL with http://")
        }
        // For a host with one address, both time limits end together.
        _ if cause.is::<Elapsed>() || cause.is::<tokio::time::error::Elapsed>() => {
            format!("no connection within {CONNECT_TIMEOUT:?}")
        }
        _ => cause.to_string(),
    }
}

/// Returns the innermost source of an error. The outer messages of hyper only say "connection error".
fn first_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, first_cause)
}

fn is_end_of_stream(error: &(dyn Error + 'static)) -> bool {
    first_cause(error).downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::UnexpectedEof)
}
