//! The certificates and proxies of all outgoing HTTP requests.

mod own_roots;
mod proxy;

use std::io;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use ureq::config::{Config, ConfigBuilder};
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsConfigBuilder};
use ureq::typestate::AgentScope;
use ureq::unversioned::resolver::{DefaultResolver, Resolver};
use ureq::unversioned::transport::DefaultConnector;
use ureq::{Agent, Proxy};

pub use self::proxy::{is_loopback, proxy};

/// Returns a TLS configuration with [`provider`]. Without this setting, the HTTP client would use the process's default
/// provider, or panic if there is no default.
///
/// Its `root_certs` may include a server's self-signed certificate, even if that is marked as an authority.
pub fn tls() -> TlsConfigBuilder {
    TlsConfig::builder().unversioned_rustls_crypto_provider(provider())
}

/// Returns the crypto provider (ring) that the connections between nodes use, too.
#[allow(deprecated, reason = "deprecated since rustls 0.23.48, because ring has no post-quantum algorithms")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Returns the certificates in the text of a PEM file.
///
/// # Errors
/// If none of them is usable. The error quotes nothing, because the file may also contain a key.
pub fn certificates(pem: &str) -> Result<Vec<Certificate<'static>>, &'static str> {
    let found = Vec::from_iter(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    if RootCertStore::empty().add_parsable_certificates(found.iter().cloned()).0 == 0 {
        return Err("the file has no certificate: give a PEM file, such as ca.pem");
    }
    Ok(found.iter().map(|one| Certificate::from_der(one).to_owned()).collect())
}

/// Returns a client for a server other than a node. It trusts only `roots`, or without them the public authorities.
///
/// Each status counts as an answer. The client follows no redirect, because that could lead to a server without TLS, or
/// turn a write into a successful GET.
pub fn agent(
    config: ConfigBuilder<AgentScope>,
    roots: Option<Vec<Certificate<'static>>>,
    proxy: Option<Proxy>,
) -> Agent {
    let config = config.tls_config(tls().root_certs(roots.map_or(RootCerts::WebPki, RootCerts::from)).build());
    with_resolver(config.proxy(proxy).max_redirects(0).http_status_as_error(false).build(), DefaultResolver::default())
}

/// Returns the configuration for another HTTP library than `ureq`. It trusts the public authorities, and `more`.
///
/// # Errors
/// If rustls refuses the configuration.
pub fn with_public_roots(more: &[Certificate<'static>]) -> io::Result<ClientConfig> {
    let public = RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
    Ok(own_roots::trusting(public, more, provider())?.with_no_client_auth())
}

pub(crate) fn with_resolver(config: Config, resolver: impl Resolver) -> Agent {
    match own_roots::connector(config.tls_config()) {
        Some(connector) => Agent::with_parts(config, connector, resolver),
        None => Agent::with_parts(config, DefaultConnector::new(), resolver),
    }
}
