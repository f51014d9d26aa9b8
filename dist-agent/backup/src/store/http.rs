//! Sends single requests to a bucket or to a source of credentials, and decides which failures are temporary.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use dist_agent_client::https;
use dist_agent_core::node_support::text_file::{self, FileError};
use ureq::http::{Request, Response, request};

use super::MAX_OBJECT_BYTES;
use super::environment::Environment;

/// How long one request may take while data keeps flowing.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);

/// How much of a server's error message is quoted.
const MAX_QUOTED_CHARS: usize = 500;

/// A response with its whole body.
pub(super) type Answer = Response<Vec<u8>>;

/// The error of one attempt.
#[derive(Debug)]
pub(super) struct Failure {
    pub message: String,
    pub is_temporary: bool,
}

impl Failure {
    pub(super) fn permanent(message: impl ToString) -> Self {
        Self { message: message.to_string(), is_temporary: false }
    }

    pub(super) fn temporary(message: String) -> Self {
        Self { message, is_temporary: true }
    }

    /// Describes a refusal. Quotes only the code and the message, because the rest may repeat the session token.
    pub(super) fn of(answer: &Answer) -> Self {
        let (status, code) = (answer.status(), element(answer, "Code"));
        let mut message = format!("the server answered {status}");
        for text in [code, element(answer, "Message")].into_iter().flatten() {
            message.push_str(": ");
            message.extend(text.chars().filter(|character| !character.is_control()).take(MAX_QUOTED_CHARS));
        }
        let is_temporary = matches!(status.as_u16(), 408 | 409 | 429 | 500 | 502..=599)
            || matches!(code, Some("RequestTimeout" | "IncompleteBody" | "Throttling" | "IDPCommunicationError"));
        Self { message, is_temporary }
    }
}

/// An HTTP client with a pool of connections.
pub(super) struct Http(ureq::Agent);

impl Http {
    /// Creates a client whose requests fail after `stall_timeout` without progress. The client uses the proxy for the
    /// URL `proxied`, and no proxy if that is `None`.
    pub(super) fn new(environment: &Environment, stall_timeout: Duration, proxied: Option<&str>) -> io::Result<Self> {
        let read =
            |path: &Path| https::certificates(&text_file::read(path)?).map_err(|error| FileError::new(path, error));
        let roots = environment.get("AWS_CA_BUNDLE").map(Path::new).map(read).transpose();
        let roots = roots.map_err(|error| io::Error::other(format!("AWS_CA_BUNDLE: {error}")))?;
        let variable = |name: &str| environment.0.get(name).cloned();
        let proxy = proxied.and_then(|url| https::proxy(url, variable, |text| eprintln!("warning: {text}")));
        let config = ureq::Agent::config_builder()
            .timeout_resolve(Some(stall_timeout))
            .timeout_connect(Some(stall_timeout))
            .timeout_per_read(Some(stall_timeout))
            .timeout_per_write(Some(stall_timeout))
            .timeout_global(Some(TRANSFER_TIMEOUT));
        Ok(Self(https::agent(config, roots, proxy)))
    }

    /// Sends a request once. An error names only the host, because the query contains credentials.
    pub(super) fn send(&self, request: request::Builder, body: Option<&[u8]>) -> Result<Answer, Failure> {
        let request = request.body(()).map_err(Failure::permanent)?;
        let host = request.uri().host().unwrap_or_default().to_owned();
        self.exchange(request, body).map_err(|error| match &error {
            ureq::Error::Io(cause) if cause.kind() == ErrorKind::InvalidData => Failure::permanent(format!(
                "{host}: {cause}; check that the server uses TLS. Its certificate needs this host as a subjectAltName. \
                 AWS_CA_BUNDLE must have a private authority, or a self-signed certificate itself"
            )),
            ureq::Error::BodyExceedsLimit(_) => Failure::permanent(format!("{host}: {error}")),
            // This error would quote the whole URL.
            ureq::Error::BadUri(_) => Failure::permanent(format!("{host}: begin its URL with http:// or https://")),
            _ => Failure::temporary(format!("no complete answer from {host}: {error}")),
        })
    }

    fn exchange(&self, request: Request<()>, body: Option<&[u8]>) -> Result<Answer, ureq::Error> {
        let response = match body {
            Some(body) => self.0.run(request.map(|()| body))?,
            None => self.0.run(request)?,
        };
        let (head, body) = response.into_parts();
        Ok(Response::from_parts(head, body.into_with_config().limit(MAX_OBJECT_BYTES as u64 + 1).read_to_vec()?))
    }
}

/// Returns the text of the first XML element with this name. Entities stay as they are: codes and keys have none.
pub(super) fn element<'a>(answer: &'a Answer, name: &str) -> Option<&'a str> {
    let (_, rest) = std::str::from_utf8(answer.body()).ok()?.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0.trim())
}

/// Returns the URL of a service of AWS.
pub(super) fn amazon_endpoint(service: &str, region: &str) -> String {
    format!("https://{service}.{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" })
}
