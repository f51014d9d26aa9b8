//! TLS settings for TCP servers, such as an HTTP server. The clients of such a server need not be nodes.

use std::path::Path;
use std::sync::Arc;

use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};

use super::issue::{NodeFiles, ca_path, invalid_certificate, read_certificates, read_key_der};
use super::key_pair::{check_match, checked_pair};
use super::provider;
use crate::error::IdentityError;

const HINT: &str = "put the server's certificate (from any CA) and key there, or create them with tls::issue";

/// Creates the TLS settings of a TCP server from the files `NAME.pem` and `NAME.key` in `dir`. Any CA may have issued
/// the certificate. In `NAME.pem`, the server's certificate must come first, followed by the rest of its chain. The
/// certificate must be valid for the host names that clients use. It need not contain a node's name, which only
/// connections between nodes require.
///
/// Clients need no certificate. If a client presents one, a CA in `ca.pem` must have issued it, and you can read the
/// names in that certificate with [`client_names_in`](super::client_names_in) and [`names_in`](super::names_in). If
/// there is no `ca.pem`, the server does not ask clients for certificates. TLS 1.3 is always supported. TLS 1.2 is
/// supported if rustls is built with its feature `tls12`.
///
/// # Errors
/// If a file is missing, does not contain a valid certificate or key, or does not match the other files.
pub fn server_over_tcp(
    dir: impl AsRef<Path>,
    name: &str,
    protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, IdentityError> {
    server(dir.as_ref(), name, protocols, client_verifier(dir.as_ref())?)
}

/// Like [`server_over_tcp`], but never asks clients for certificates. If a server asks, Chromium retires its HTTP/2
/// connections, and requests can stall behind open streams.
///
/// # Errors
/// The errors of [`server_over_tcp`].
pub fn server_for_browsers(
    dir: impl AsRef<Path>,
    name: &str,
    protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, IdentityError> {
    server(dir.as_ref(), name, protocols, WebPkiClientVerifier::no_client_auth())
}

fn server(
    dir: &Path,
    name: &str,
    protocols: &[&[u8]],
    clients: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, IdentityError> {
    let files = NodeFiles::new(dir, &name.parse()?)?;
    let chain = read_certificates(&files.certificate, HINT)?;
    let key = read_key_der(&files.key, HINT)?;
    check_match(&checked_pair(&chain, &files.certificate, &key, &files.key)?, &files.certificate)?;
    let unusable = |error: rustls::Error| invalid_certificate(&files.certificate, error);
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(rustls::DEFAULT_VERSIONS)
        .map_err(unusable)?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key)
        .map_err(unusable)?;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    // Disable resumption, because a resumed session would not check the certificate again.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

fn client_verifier(dir: &Path) -> Result<Arc<dyn ClientCertVerifier>, IdentityError> {
    let path = ca_path(dir);
    if !path.exists() {
        return Ok(WebPkiClientVerifier::no_client_auth());
    }
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(&path, HINT)? {
        roots.add(certificate).map_err(|error| invalid_certificate(&path, error))?;
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).allow_unauthenticated();
    verifier.build().map_err(|error| invalid_certificate(&path, error))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rcgen::{CertificateParams, KeyPair};

    use super::*;
    use crate::tls::{init_ca, issue};

    #[test]
    fn a_certificate_from_any_ca_can_be_used() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            fs::write(dir.path().join(file), text).unwrap();
            #[cfg(unix)]
            fs::set_permissions(dir.path().join(file), std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        };
        let serve = || server_over_tcp(dir.path(), "n1", &[b"http/1.1"]);
        assert!(matches!(serve(), Err(IdentityError::Missing { .. })));
        let key = KeyPair::generate().unwrap();
        let foreign = CertificateParams::new(vec!["n1.example.org".into()]).unwrap().self_signed(&key).unwrap();
        write("n1.pem", &foreign.pem());
        write("n1.key", &KeyPair::generate().unwrap().serialize_pem());
        let error = serve().unwrap_err();
        assert!(matches!(error, IdentityError::Content { .. }) && error.to_string().contains("n1.pem"), "{error}");
        write("n1.key", &key.serialize_pem());
        serve().unwrap();
        assert!(!client_verifier(dir.path()).unwrap().offer_client_auth());
        init_ca(dir.path()).unwrap();
        assert!(client_verifier(dir.path()).unwrap().offer_client_auth());
        issue(dir.path(), "n1", &["localhost".into()]).unwrap();
        serve().unwrap();
        write("ca.pem", "nonsense");
        assert!(serve().unwrap_err().to_string().contains("ca.pem"));
    }
}
