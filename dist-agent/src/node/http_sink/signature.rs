//! Signs requests as [Standard Webhooks](https://www.standardwebhooks.com) defines, so that a sink can verify them
//! with a library for its language.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use ring::hmac;

/// The headers of a signed request: its id, its time and its signatures.
pub(super) const HEADERS: [&str; 3] = ["webhook-id", "webhook-timestamp", "webhook-signature"];

/// The size of the shortest allowed key, which is the standard's minimum.
const MIN_KEY_BYTES: usize = 24;

/// Parses a secret: a key in base64, usually with the prefix `whsec_`. The error does not quote the secret.
pub(super) fn key(secret: &str) -> Result<hmac::Key, String> {
    let encoded = secret.strip_prefix("whsec_").unwrap_or(secret).trim_end_matches('=');
    let fault = match STANDARD_NO_PAD.decode(encoded) {
        Ok(key) if key.len() >= MIN_KEY_BYTES => return Ok(hmac::Key::new(hmac::HMAC_SHA256, &key)),
        Ok(key) => format!("has {} bytes, and needs at least {MIN_KEY_BYTES}", key.len()),
        Err(_) => "is not whsec_ followed by base64".to_owned(),
    };
    Err(format!("a signing secret {fault}: create one with `echo whsec_$(openssl rand -base64 32)`"))
}

/// Returns the values of [`HEADERS`], with one signature for each key.
pub(super) fn sign(keys: &[hmac::Key], id: &str, now: SystemTime, payload: &[u8]) -> [String; 3] {
    let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let signed = [format!("{id}.{seconds}.").as_bytes(), payload].concat();
    let signatures: Vec<_> =
        keys.iter().map(|key| format!("v1,{}", STANDARD.encode(hmac::sign(key, &signed)))).collect();
    [id.to_owned(), seconds.to_string(), signatures.join(" ")]
}
