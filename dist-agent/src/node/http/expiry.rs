//! HTTP support for keys that expire in a keyspace (a key-value store). This module reads the expiry header of a write
//! request. It also checks that the cluster already uses data formats that can store an expiry time.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName};
use dist_agent_api::headers::Header;
use dist_agent_core::blob::LIFETIMES;
use dist_agent_core::node_support::http_error::ApiError;

use super::request::text;

pub(super) const HEADER: HeaderName = HeaderName::from_static(Header::ExpiresIn.name());

/// Reads `X-Expires-In-Ms`, the time in ms after which a key expires.
pub(super) fn lifetime_millis(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let Some(given) = text(headers, &HEADER)? else { return Ok(None) };
    let millis = given.parse().ok().filter(|millis| LIFETIMES.contains(&Duration::from_millis(*millis)));
    millis.map(Some).ok_or_else(|| {
        let (least, most) = (LIFETIMES.start().as_millis(), LIFETIMES.end().as_millis());
        ApiError::invalid(format!(
            "X-Expires-In-Ms {given:?} is not a whole number of milliseconds from {least} to {most} (10 years): for \
             a key that does not expire, omit the header"
        ))
    })
}

#[cfg(test)]
mod tests;
