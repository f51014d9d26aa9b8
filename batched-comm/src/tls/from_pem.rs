//! Loads an identity from PEM text, which may come from files of any name, the environment or a secret store.

use std::error::Error;
use std::path::Path;

use rustls::pki_types::UnixTime;

use super::Identity;
use super::issue::{parse_certificates, parse_key};
use crate::error::IdentityError;
use crate::text;

impl Identity {
    /// Creates the identity of `name` from PEM text. `certificate` has the node's certificate, followed by those of any
    /// intermediate CAs. `key` has the node's unencrypted private key, and `ca` has the CAs that the node trusts.
    /// [Certificates](crate#certificates) lists the requirements for the node's certificate.
    ///
    /// The text may be indented or in quotes, and its line breaks may be written as `\n`, as is usual in `.env` files.
    ///
    /// # Errors
    /// If an argument has no valid certificate or key, or does not match the other arguments.
    pub fn from_pem(
        name: &str,
        certificate: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
        ca: impl AsRef<[u8]>,
    ) -> Result<Identity, IdentityError> {
        let (origin, key_origin) = (Path::new("the argument `certificate`"), Path::new("the argument `key`"));
        let chain = parse_certificates(&normalized(certificate.as_ref()), origin)?;
        let key = parse_key(&normalized(key.as_ref()), key_origin)?;
        let roots = parse_certificates(&normalized(ca.as_ref()), Path::new("the argument `ca`"))?;
        let identity = Identity::new(name.parse()?, chain, key, roots, origin, key_origin)?;
        let refused = |error: Box<dyn Error>| IdentityError::NotIssued {
            name: identity.name().clone(),
            reason: error.to_string(),
        };
        identity.check_client_usage().map_err(refused)?;
        Ok(identity)
    }

    /// Checks that other nodes accept the certificate when this node dials them.
    fn check_client_usage(&self) -> Result<(), Box<dyn Error>> {
        if let Some((first, rest)) = self.inner.chain.split_first() {
            self.client_verifier().build()?.verify_client_cert(first, rest, UnixTime::now())?;
        }
        Ok(())
    }
}

/// Bytes that are not text stay unchanged, so that the PEM parser reports the error.
fn normalized(pem: &[u8]) -> Vec<u8> {
    let Ok(pem) = text::decode(pem) else { return pem.to_vec() };
    let pem = pem.replace("\\r", "").replace("\\n", "\n");
    // Quotes are never part of PEM. Several quoted certificates may have been joined.
    let pem = pem.replace(['"', '\'', '`'], "");
    pem.lines().flat_map(|line| line.trim().bytes().chain(*b"\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The certificate and key of "n1", and the certificate of a new CA.
    fn texts() -> [String; 3] {
        let dir = tempfile::tempdir().unwrap();
        Identity::dev(dir.path(), "n1").unwrap();
        ["n1.pem", "n1.key", "ca.pem"].map(|file| text::read(dir.path().join(file)).unwrap())
    }

    #[test]
    fn pem_is_read_as_people_store_it() {
        let texts = texts();
        for (start, line_end) in [("", "\n"), ("\u{feff}", "\r\n"), ("  ", "\n  "), ("", "\\n"), ("", "\\r\\n")] {
            let [certificate, key, ca] =
                texts.each_ref().map(|pem| format!("{start}{}", pem.trim().replace('\n', line_end)));
            assert_eq!(Identity::from_pem("n1", certificate, key, ca).unwrap().name().as_str(), "n1");
        }
        for (quote, line_end, last) in [('"', "\\n", ""), ('"', "\\n", "\\n"), ('\'', "\n", ""), ('`', "\r\n", "")] {
            let [certificate, key, ca] =
                texts.each_ref().map(|pem| format!("{quote}{}{last}{quote}\n", pem.trim().replace('\n', line_end)));
            assert_eq!(Identity::from_pem("n1", certificate, key, ca).unwrap().name().as_str(), "n1");
        }
    }

    #[test]
    fn errors_say_how_to_make_a_right_certificate() {
        let ([certificate, key, ca], [_, other_key, other_ca]) = (texts(), texts());
        let only_dns = rcgen::CertificateParams::new(["n1".to_owned()]).unwrap();
        let only_dns = only_dns.self_signed(&rcgen::KeyPair::from_pem(&key).unwrap()).unwrap().pem();
        let encrypted = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
        let one_line = format!("{key}{certificate}").replace('\n', " ");
        let mut only_server = rcgen::CertificateParams::default();
        only_server.subject_alt_names = vec![rcgen::SanType::URI("node:n1".try_into().unwrap())];
        only_server.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        let only_server = only_server.self_signed(&rcgen::KeyPair::from_pem(&key).unwrap()).unwrap().pem();
        for (certificate, key, ca, expected) in [
            (&one_line, &key, &ca, "the PEM text is malformed"),
            (&only_server, &key, &only_server, "for client authentication"),
            (&only_dns, &key, &ca, "subjectAltName=URI:node:n1"),
            (&key, &certificate, &ca, "the argument `certificate` has no valid certificate"),
            (&certificate, &encrypted, &ca, "openssl pkey"),
            (&certificate, &other_key, &ca, "give the key for which"),
            (&certificate, &key, &other_ca, "issue it again with that CA"),
        ] {
            let error = Identity::from_pem("n1", certificate, key, ca).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
