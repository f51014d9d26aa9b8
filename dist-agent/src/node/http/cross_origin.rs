//! Lets web pages of the allowed origins call the node (CORS). This is no layer of the router, because most commands
//! bypass the router. Answers never allow credentials, so a page has only the rights of the token that it sends.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};

/// How long a browser may reuse the answer to a preflight request. Chromium allows no longer time.
const PREFLIGHT_KEPT_SECONDS: u32 = 7_200;

/// The value of `--allowed-origins`.
#[derive(Clone, Default)]
pub(super) struct Origins(pub(super) Arc<[String]>);

impl Origins {
    /// Returns the origin of a request, if it is allowed.
    pub(super) fn of<'a>(&self, headers: &'a HeaderMap) -> Option<&'a HeaderValue> {
        headers.get(header::ORIGIN).filter(|origin| self.0.iter().any(|allowed| *origin == allowed))
    }

    /// Answers a browser that asks whether it may send a request. Returns `None` for other requests and origins.
    pub(super) fn preflight(&self, request: &Request) -> Option<Response> {
        let asked = (request.method() == Method::OPTIONS).then(|| request.headers())?;
        let method = self.of(asked).and(asked.get(header::ACCESS_CONTROL_REQUEST_METHOD))?;
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, method.clone());
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_KEPT_SECONDS.into());
        for names in asked.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.append(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        Some((StatusCode::NO_CONTENT, headers).into_response())
    }

    /// Lets a page read an answer. `origin` is the result of [`Self::of`].
    pub(super) fn share(&self, origin: Option<HeaderValue>, answer: &mut HeaderMap) {
        if !self.0.is_empty() {
            answer.append(header::VARY, HeaderValue::from_static("origin"));
        }
        if let Some(origin) = origin {
            // With this header, a page can find out whether it uses HTTP/1.1, and so has only few connections.
            answer.entry("timing-allow-origin").or_insert(origin.clone());
            answer.entry(header::ACCESS_CONTROL_ALLOW_ORIGIN).or_insert(origin);
            answer.entry(header::ACCESS_CONTROL_EXPOSE_HEADERS).or_insert(HeaderValue::from_static("*"));
        }
    }
}
