//! An HTTP response.

use serde_json::Value;
use ureq::http::{HeaderMap, header};

/// A node's HTTP response, with its complete body.
#[derive(Clone, Debug, Default)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// All headers.
    pub headers: HeaderMap,
    /// The body, which may be empty.
    pub body: Vec<u8>,
}

impl Response {
    /// Parses the body as JSON. An empty body becomes null.
    pub fn json(&self) -> serde_json::Result<Value> {
        if self.body.is_empty() { Ok(Value::Null) } else { serde_json::from_slice(&self.body) }
    }

    /// Returns the body as trimmed text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim().to_owned()
    }

    /// Returns a header, if it is ASCII text.
    pub fn header(&self, name: impl header::AsHeaderName) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// Returns the ETag of a key's value.
    pub fn etag(&self) -> Option<String> {
        self.header(header::ETAG).map(str::to_owned)
    }
}
