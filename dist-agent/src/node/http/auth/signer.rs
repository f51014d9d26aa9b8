//! A *signer* is a key with which an application's server signs tokens for its end users.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use dist_agent_core::id::check_name;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Secret, check_quotas, ring_provider};

/// Anybody who has a token can try secrets offline, so a secret must be as long as the hash (RFC 7518, 3.2).
const MIN_SECRET_BYTES: usize = 32;

/// A token needs no `aud`. But a token for another audience is refused.
const AUDIENCE: &str = "dist-agent";

/// The constant bytes that precede a public key in its DER encoding, and the key's length.
type KeyLayout = (&'static [u8], usize);
const ED25519_KEY: KeyLayout = (b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00", 32);
const P256_KEY: KeyLayout =
    (b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00", 65);

/// A `[[signer]]` in the file of clients.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SignerEntry {
    pub(super) name: String,
    algorithm: String,
    pub(super) secret: Option<Secret>,
    public_key: Option<Secret>,
    modules: Vec<String>,
    quotas: Option<Vec<String>>,
}

#[derive(PartialEq)]
pub(super) struct Signer {
    pub(super) name: String,
    pub(super) modules: Vec<String>,
    /// With `None`, its tokens may name any quota.
    pub(super) quotas: Option<Vec<String>>,
    algorithm: Algorithm,
    key: Vec<u8>,
}

impl Signer {
    pub(super) fn new(entry: SignerEntry) -> Result<Self, String> {
        let SignerEntry { name, algorithm, secret, public_key, modules, quotas } = entry;
        check_quotas(quotas.as_deref())?;
        if modules.is_empty() {
            return Err("`modules` is empty; name the modules that end users may call".into());
        }
        modules.iter().try_for_each(|module| check_name("module", module)).map_err(|error| error.to_string())?;
        let (algorithm, key) = match (algorithm.to_ascii_uppercase().as_str(), secret, public_key) {
            ("HS256", Some(Secret(secret)), None) => (Algorithm::HS256, checked_secret(secret)?),
            ("EDDSA", None, Some(Secret(pem))) => (Algorithm::EdDSA, key_in(&pem, ED25519_KEY, "Ed25519")?),
            ("ES256", None, Some(Secret(pem))) => (Algorithm::ES256, key_in(&pem, P256_KEY, "P-256")?),
            _ => return Err("give the `algorithm` HS256 with a `secret`, or EdDSA or ES256 with a `public_key`".into()),
        };
        ring_provider::install();
        Ok(Self { name, modules, quotas, algorithm, key })
    }

    /// Verifies the signature of a token, and returns its claims. The caller must check their times.
    pub(super) fn claims<T: DeserializeOwned>(&self, token: &str) -> Result<T, String> {
        let Self { name, algorithm, key, .. } = self;
        let key = match algorithm {
            Algorithm::EdDSA => Ok(DecodingKey::from_ed_der(key)),
            Algorithm::ES256 => Ok(DecodingKey::from_ec_der(key)),
            _ => DecodingKey::from_secret(key),
        };
        let mut validation = Validation { validate_exp: false, ..Validation::new(*algorithm) };
        validation.set_audience(&[AUDIENCE]);
        let decoded = key.and_then(|key| jsonwebtoken::decode(token, &key, &validation));
        decoded.map(|decoded| decoded.claims).map_err(|error| match error.kind() {
            ErrorKind::InvalidAlgorithm => format!("its `alg` must be {algorithm:?}, as for the signer {name:?}"),
            ErrorKind::InvalidSignature => format!("its signature is wrong: sign with the key of the signer {name:?}"),
            ErrorKind::InvalidAudience => format!("it is for another audience: omit `aud`, or set it to {AUDIENCE:?}"),
            ErrorKind::Json(error) => format!("its claims are not valid: {error}"),
            _ => format!("it is not a valid JWT: {error}"),
        })
    }
}

fn checked_secret(secret: String) -> Result<Vec<u8>, String> {
    if secret.contains("-----BEGIN") {
        return Err("`secret` has a PEM key: give it as `public_key`, with the `algorithm` EdDSA or ES256".into());
    }
    match secret.len() {
        MIN_SECRET_BYTES.. => Ok(secret.into_bytes()),
        bytes => Err(format!("`secret` has {bytes} bytes, and needs {MIN_SECRET_BYTES}: use `openssl rand -hex 32`")),
    }
}

/// Extracts a public key from PEM text, which may be indented. Its line breaks may be written as `\n`, as is usual in
/// environment variables.
fn key_in(pem: &str, (prefix, length): KeyLayout, curve: &str) -> Result<Vec<u8>, String> {
    let key = || {
        let lines = pem.split_once("-----BEGIN PUBLIC KEY-----")?.1.split_once("-----END")?.0;
        let lines = lines.replace("\\n", " ").replace("\\r", " ");
        let der = BASE64_STANDARD.decode(lines.split_whitespace().collect::<String>()).ok()?;
        der.strip_prefix(prefix).filter(|key| key.len() == length).map(<[u8]>::to_vec)
    };
    key().ok_or_else(|| format!("`public_key` is no public {curve} key: give the output of `openssl pkey -pubout`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_breaks_of_a_key_may_be_escaped() {
        let encoded = BASE64_STANDARD.encode([P256_KEY.0, &[7; 65]].concat());
        let lines = ["-----BEGIN PUBLIC KEY-----", &encoded[..64], &encoded[64..], "-----END PUBLIC KEY-----"];
        for line_break in ["\n", r"\n", r"\r\n"] {
            assert_eq!(key_in(&lines.join(line_break), P256_KEY, "P-256"), Ok(vec![7; 65]), "{line_break}");
        }
    }
}
