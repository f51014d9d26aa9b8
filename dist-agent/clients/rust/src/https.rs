//! The TLS configuration for HTTPS requests.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use ureq::tls::{TlsConfig, TlsConfigBuilder};

/// Returns a TLS configuration with [`provider`]. Without this setting, the HTTP client would use the process's default
/// provider, or panic if there is no default.
pub fn tls() -> TlsConfigBuilder {
    TlsConfig::builder().unversioned_rustls_crypto_provider(provider())
}

/// Returns the crypto provider (ring) that the connections between nodes use, too.
#[allow(deprecated, reason = "deprecated since rustls 0.23.48, because ring has no post-quantum algorithms")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}
