//! Checks that a private key and a certificate chain can be used together.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::issue::{invalid_certificate, invalid_key, parse_certificates, parse_key};
use super::provider;
use crate::error::IdentityError;

/// Checks that TLS can use the PEM key `key` with the PEM certificates in `chain`. Errors name the files `chain_path`
/// and `key_path`, which are not read.
///
/// # Errors
/// If a text is malformed, if the kind of the key is not supported, or if the first certificate is not the key's.
pub fn check_key_pair(chain: &[u8], chain_path: &Path, key: &[u8], key_path: &Path) -> Result<(), IdentityError> {
    let (chain, key) = (parse_certificates(chain, chain_path)?, parse_key(key, key_path)?);
    check_match(&checked_pair(&chain, chain_path, &key, key_path)?, chain_path)
}

/// Checks the kind of the key, and the order of the chain. Both faults would make other checks fail with a misleading
/// reason, so call this first.
pub(super) fn checked_pair(
    chain: &[CertificateDer<'static>],
    chain_path: &Path,
    key: &PrivateKeyDer<'static>,
    key_path: &Path,
) -> Result<CertifiedKey, IdentityError> {
    let advice = "the key is damaged or of an unsupported kind: use ECDSA with the curve P-256 or P-384, Ed25519, or \
                  RSA with 2,048 to 4,096 bits, and have a certificate issued for the new key";
    let key = provider().key_provider.load_private_key(key.clone_key()).map_err(|_| invalid_key(key_path, advice))?;
    let has_key =
        |one: &CertificateDer<'static>| CertifiedKey::new(vec![one.clone()], Arc::clone(&key)).keys_match().is_ok();
    if let Some(index @ 1..) = chain.iter().position(has_key) {
        let reason = format!(
            "the certificate of the private key is number {} in the chain, but must come first: move it to the top, \
             before the certificates of its CAs",
            index + 1
        );
        return Err(invalid_certificate(chain_path, reason));
    }
    Ok(CertifiedKey::new(chain.to_vec(), key))
}

/// Checks that the first certificate was issued for the key.
pub(super) fn check_match(pair: &CertifiedKey, chain_path: &Path) -> Result<(), IdentityError> {
    pair.keys_match().map_err(|error| {
        let advice = "give the key for which it was issued";
        invalid_certificate(chain_path, format!("the certificate does not match the private key: {error}; {advice}"))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::tls::{Identity, init_ca, issue, server_over_tcp};

    /// A key on the curve P-521, which ring cannot generate.
    const P_521: &str = "MFACAQEEQgEBjMBYdUAdSKzV/CW5DL2/2sRTCfgJbJ8ggXLwbaYKtY71cetnZAXT\n\
                         kkbeULlhFR5gJ/L5vol/rFiuh9oZVJA+3aAHBgUrgQQAIw==";

    #[test]
    fn errors_name_an_unsupported_key_and_a_chain_in_the_wrong_order() {
        let dir = tempfile::tempdir().unwrap();
        init_ca(dir.path()).unwrap();
        issue(dir.path(), "n1", &[]).unwrap();
        let [chain_path, key_path] = ["n1.pem", "n1.key"].map(|file| dir.path().join(file));
        let [ca, ca_key, own, key] =
            ["ca.pem", "ca.key", "n1.pem", "n1.key"].map(|file| fs::read_to_string(dir.path().join(file)).unwrap());
        let p_521 = format!("-----BEGIN EC PRIVATE KEY-----\n{P_521}\n-----END EC PRIVATE KEY-----\n");
        for (chain, key, expected) in [
            (format!("{own}{ca}"), &key, None),
            (format!("{ca}{own}"), &key, Some(["n1.pem", "number 2 in the chain, but must come first"])),
            (own.clone(), &p_521, Some(["n1.key", "P-256 or P-384"])),
            (own.clone(), &ca_key, Some(["n1.pem", "give the key for which"])),
        ] {
            fs::write(&chain_path, &chain).unwrap();
            fs::write(&key_path, key).unwrap();
            for error in [
                server_over_tcp(dir.path(), "n1", &[]).err(),
                Identity::load(dir.path(), "n1").err(),
                check_key_pair(chain.as_bytes(), &chain_path, key.as_bytes(), &key_path).err(),
            ] {
                let text = error.map(|error| error.to_string()).unwrap_or_default();
                let is_right = expected.map_or(text.is_empty(), |parts| parts.iter().all(|part| text.contains(part)));
                assert!(is_right, "{expected:?}: {text}");
            }
        }
    }
}
