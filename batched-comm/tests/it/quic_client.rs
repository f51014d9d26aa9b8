//! The settings of a plain QUIC client, for tests with hostile peers.

use std::path::Path;
use std::sync::Arc;

use batched_comm::Identity;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Returns the settings of a client that trusts the CA in `dir`. If `certificate` is `Some((own, name))`, the client
/// presents the certificate for `name` from the directory `own`. Otherwise, it presents no certificate.
pub fn quic_client(dir: &Path, certificate: Option<(&Path, &str)>, protocol: &[u8]) -> quinn::ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.pem")).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match certificate {
        Some((own, name)) => {
            if !own.join(format!("{name}.pem")).exists() {
                Identity::dev(own, name).unwrap();
            }
            let certificate = CertificateDer::from_pem_file(own.join(format!("{name}.pem"))).unwrap();
            let key = PrivateKeyDer::from_pem_file(own.join(format!("{name}.key"))).unwrap();
            builder.with_client_auth_cert(vec![certificate], key).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(config).unwrap();
    quinn::ClientConfig::new(Arc::new(crypto))
}
