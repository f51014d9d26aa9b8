//! The keys that verify the tokens of end users: secrets, public keys in PEM, and key sets (JWKS, RFC 7517).

use std::ops::RangeInclusive;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;
use x509_parser::oid_registry::{OID_EC_P256, OID_SIG_ED25519};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

/// Anybody who has a token can try secrets offline, so a secret must be as long as the hash (RFC 7518, 3.2).
const MIN_SECRET_BYTES: usize = 32;
/// The sizes that `ring` verifies: 2,048 to 8,192 bits.
const RSA_MODULUS_BYTES: RangeInclusive<usize> = 256..=1_024;
const REMEDY: &str = "use the document at the provider's `jwks_uri`";

/// Each kind of key has exactly one algorithm, so a token cannot choose how it is verified.
#[derive(Clone, PartialEq)]
pub(super) enum Key {
    Secret(Vec<u8>),
    Ed25519(Vec<u8>),
    P256(Vec<u8>),
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
}

/// A key, and the `kid` that it has in its key set.
pub(super) type NamedKey = (Option<String>, Key);

/// The keys of one signer.
pub(super) type Keys = Arc<[NamedKey]>;

impl Key {
    pub(super) fn from_secret(secret: String) -> Result<Self, String> {
        if secret.contains("-----BEGIN") {
            return Err("`secret` has a PEM key: give it as `public_key`, with its `algorithm`".into());
        }
        match secret.len() {
            MIN_SECRET_BYTES.. => Ok(Self::Secret(secret.into_bytes())),
            bytes => {
                Err(format!("`secret` has {bytes} bytes, and needs {MIN_SECRET_BYTES}: use `openssl rand -hex 32`"))
            }
        }
    }

    pub(super) fn from_pem(algorithm: Algorithm, pem: &str) -> Result<Self, String> {
        let kind = match algorithm {
            Algorithm::EdDSA => "Ed25519 key",
            Algorithm::ES256 => "P-256 key",
            _ => "RSA key of 2048 to 8192 bits",
        };
        let key = der_in(pem).and_then(|der| key_in(&der)).filter(|key| key.algorithm() == algorithm);
        key.ok_or_else(|| format!("`public_key` is no public {kind}: give the output of `openssl pkey -pubout`"))
    }

    /// Returns `None` for a key that cannot verify tokens here. Providers also list such keys, as for encryption.
    fn from_jwk(jwk: &Value) -> Option<Self> {
        let bytes = |field: &str| BASE64_URL_SAFE_NO_PAD.decode(jwk[field].as_str()?.trim_end_matches('=')).ok();
        let coordinate = |field: &str| bytes(field).filter(|bytes| bytes.len() == 32);
        let key = match (jwk["kty"].as_str()?, jwk["crv"].as_str(), jwk["alg"].as_str()) {
            ("RSA", _, None | Some("RS256")) => rsa(&bytes("n")?, &bytes("e")?)?,
            ("EC", Some("P-256"), None | Some("ES256")) => {
                Self::P256([vec![4], coordinate("x")?, coordinate("y")?].concat())
            }
            ("OKP", Some("Ed25519"), None | Some("EdDSA")) => Self::Ed25519(coordinate("x")?),
            _ => return None,
        };
        let may_verify = jwk["key_ops"].as_array().is_none_or(|uses| uses.contains(&Value::from("verify")));
        (may_verify && matches!(jwk["use"].as_str(), None | Some("sig"))).then_some(key)
    }

    pub(super) fn algorithm(&self) -> Algorithm {
        match self {
            Self::Secret(_) => Algorithm::HS256,
            Self::Ed25519(_) => Algorithm::EdDSA,
            Self::P256(_) => Algorithm::ES256,
            Self::Rsa { .. } => Algorithm::RS256,
        }
    }

    pub(super) fn decoding(&self) -> jsonwebtoken::errors::Result<DecodingKey> {
        match self {
            Self::Secret(secret) => DecodingKey::from_secret(secret),
            Self::Ed25519(point) => Ok(DecodingKey::from_ed_der(point)),
            Self::P256(point) => Ok(DecodingKey::from_ec_der(point)),
            Self::Rsa { modulus, exponent } => Ok(DecodingKey::from_rsa_raw_components(modulus, exponent)),
        }
    }
}

/// Returns the usable keys of a JWKS, which may be none. With `only`, keys of other algorithms are left out.
pub(super) fn key_set(text: &str, only: Option<Algorithm>) -> Result<Keys, String> {
    let set: Value = serde_json::from_str(text).map_err(|error| format!("it is not JSON ({error}): {REMEDY}"))?;
    let listed = set["keys"].as_array().ok_or_else(|| format!("it has no list \"keys\": {REMEDY}"))?;
    let keys = listed.iter().filter_map(|jwk| Some((jwk["kid"].as_str().map(str::to_owned), Key::from_jwk(jwk)?)));
    Ok(keys.filter(|(_, key)| only.is_none_or(|only| only == key.algorithm())).collect())
}

/// Describes a key set that has no usable key.
pub(super) fn no_usable_key(only: Option<Algorithm>) -> String {
    let wanted = only.map_or("RS256 (2048 to 8192 bits), ES256 or EdDSA".to_owned(), |only| format!("{only:?}"));
    format!("it lists no public key for {wanted}: add one at the provider, and {REMEDY}")
}

/// Decodes PEM text, which may be indented. Its line breaks may be written as `\n`, as is usual in environment
/// variables.
fn der_in(pem: &str) -> Option<Vec<u8>> {
    let lines = pem.split_once("-----BEGIN PUBLIC KEY-----")?.1.split_once("-----END")?.0;
    let lines = lines.replace("\\n", " ").replace("\\r", " ");
    BASE64_STANDARD.decode(lines.split_whitespace().collect::<String>()).ok()
}

/// Returns `None` unless `der` is exactly one public key of a supported kind.
fn key_in(der: &[u8]) -> Option<Key> {
    let (_, info) = SubjectPublicKeyInfo::from_der(der).ok().filter(|(rest, _)| rest.is_empty())?;
    let curve = info.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
    let point = info.subject_public_key.data.to_vec();
    match (info.parsed().ok()?, point.len()) {
        (PublicKey::RSA(key), _) => rsa(key.modulus, key.exponent),
        (PublicKey::EC(_), 65) if curve == Some(OID_EC_P256) => Some(Key::P256(point)),
        (_, 32) if info.algorithm.algorithm == OID_SIG_ED25519 => Some(Key::Ed25519(point)),
        _ => None,
    }
}

fn rsa(modulus: &[u8], exponent: &[u8]) -> Option<Key> {
    // DER and some providers write a leading zero, which `ring` refuses.
    let trimmed = |number: &[u8]| number.iter().copied().skip_while(|byte| *byte == 0).collect::<Vec<u8>>();
    let (modulus, exponent) = (trimmed(modulus), trimmed(exponent));
    RSA_MODULUS_BYTES.contains(&modulus.len()).then_some(Key::Rsa { modulus, exponent })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_line_breaks_of_a_key_may_be_escaped() {
        let header = BASE64_STANDARD.decode("MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgA=").unwrap();
        let encoded = BASE64_STANDARD.encode([header, vec![7; 65]].concat());
        let lines = ["-----BEGIN PUBLIC KEY-----", &encoded[..64], &encoded[64..], "-----END PUBLIC KEY-----"];
        for line_break in ["\n", r"\n", r"\r\n"] {
            let key = Key::from_pem(Algorithm::ES256, &lines.join(line_break));
            assert!(key == Ok(Key::P256(vec![7; 65])), "{line_break}");
            assert!(Key::from_pem(Algorithm::RS256, &lines.join(line_break)).is_err());
        }
    }

    #[test]
    fn a_key_set_yields_only_strong_public_keys_for_signatures() {
        let [short, long] =
            [128, 256].map(|bytes| BASE64_URL_SAFE_NO_PAD.encode([vec![0_u8], vec![255; bytes]].concat()));
        let set = json!({"keys": [
            {"kty": "RSA", "n": long, "e": "AQAB", "kid": "good"},
            {"kty": "RSA", "n": long, "e": "AQAB", "use": "enc"},
            {"kty": "RSA", "n": long, "e": "AQAB", "key_ops": ["encrypt"]},
            {"kty": "RSA", "n": long, "e": "AQAB", "alg": "PS256"},
            {"kty": "RSA", "n": short, "e": "AQAB"},
            {"kty": "oct", "k": long},
        ]});
        let (set, good) = (set.to_string(), Key::Rsa { modulus: vec![255; 256], exponent: vec![1, 0, 1] });
        assert!(key_set(&set, None) == Ok(vec![(Some("good".to_owned()), good)].into()));
        assert!(key_set(&set, Some(Algorithm::ES256)).is_ok_and(|keys| keys.is_empty()));
        for (text, cause) in [("<html>", "not JSON"), ("[]", "no list")] {
            assert!(key_set(text, Some(Algorithm::ES256)).err().unwrap().contains(cause), "{cause}");
        }
    }
}
