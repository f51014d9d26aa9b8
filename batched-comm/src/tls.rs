//! Certificates of nodes, and the authorities (CAs) that issue them.
//!
//! Certificates and keys are stored together in one directory. `ca.pem` is the CA's certificate. `ca.key` is the CA's
//! key, and is only present where certificates are issued. Each node has `NAME.pem` and `NAME.key`. Key files are
//! created so that only their owner can read them. A key file that other users can read is refused.
//!
//! A certificate contains the node's name as a subject alternative name, the URI `node:NAME`. It is a URI because not
//! every node name is a valid DNS name. TLS checks that the certificate is valid and was issued by the CA. Then each
//! side sends a *hello*, the first message on the connection, which contains the sender's name. The receiver compares
//! that name with the name in the sender's certificate. The side that dialled also checks that it has reached the node
//! that it expected.
//!
//! A certificate from [`issue_client`] has the URI `client:NAME` instead. Only TCP servers accept it, so its owner
//! cannot connect to an endpoint.
//!
//! No key is ever replaced, and files are written atomically if the file system supports hard links. So any number of
//! processes can start in an empty directory at the same time. They all end up with the same CA key. Two processes may
//! both create a certificate for the CA. This is harmless, because the two certificates are interchangeable: both have
//! the same key, and the same CA name, which is derived from that key.

mod from_pem;
mod rotation;
mod over_tcp;
mod key_pair;
mod issue;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rcgen::KeyPair;
use ring::{hkdf, hmac};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientCertVerifierBuilder, ParsedCertificate, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::error::{BindError, IdentityError};
use crate::name::NodeName;
use crate::random::RandomSource;
use issue::{
    NodeFiles, Owner, ca_certificate, ca_key_path, ca_path, create_dir, invalid_certificate, issue_error, make_ca,
    make_certificate, read_certificates, read_key_der, signed_certificate,
};
use key_pair::{check_match, checked_pair};

pub use issue::{init_ca, issue, issue_client, valid_until};
pub use key_pair::check_key_pair;
pub use over_tcp::{server_for_browsers, server_over_tcp};
pub use rotation::{distrust, trust};

/// The prefix of the node's name in a certificate's URI.
const NODE_SCHEME: &str = "node:";
/// The prefix of the name in the certificate of a TCP server's client.
const CLIENT_SCHEME: &str = "client:";
/// The name of this protocol (ALPN). Peers that speak another protocol over QUIC are refused in the handshake.
const PROTOCOL: &[u8] = b"batched-comm/1";

/// The identity of a node: its certificate and key, and the certificates of the CAs that it trusts.
#[derive(Clone)]
pub struct Identity {
    inner: Arc<Inner>,
    /// See [`Identity::refusing`].
    pub(crate) refused: Arc<BTreeSet<String>>,
}

struct Inner {
    name: NodeName,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    roots: Arc<RootCertStore>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity({})", self.inner.name)
    }
}

impl Identity {
    /// Loads the identity of `name` from `dir`. First creates any missing files: those of the CA, the node's
    /// certificate and the node's key. This is for development. Any number of processes can call this function at the
    /// same time.
    ///
    /// # Errors
    /// If `name` is not a valid name, if a file cannot be written, or if a certificate must be issued and the CA's key
    /// is missing.
    pub fn dev(dir: impl AsRef<Path>, name: &str) -> Result<Identity, IdentityError> {
        let dir = dir.as_ref();
        let files = NodeFiles::new(dir, &name.parse()?)?;
        if !(files.certificate.exists() && files.key.exists() && ca_path(dir).exists()) {
            create_dir(dir)?;
            // If `ca.pem` exists without `ca.key`, do not create a new key, which would not match `ca.pem`. The next
            // step then reports the missing key.
            if !ca_path(dir).exists() || ca_key_path(dir).exists() {
                make_ca(dir)?;
            }
            make_certificate(dir, &files, Owner::Node { hosts: &[] })?;
        }
        Self::load(dir, name)
    }

    /// Reads `ca.pem`, `NAME.pem` and `NAME.key` from `dir`. `ca.pem` may contain several CAs.
    ///
    /// # Errors
    /// If a file is missing, does not contain a valid certificate or key, or does not match the other files.
    pub fn load(dir: impl AsRef<Path>, name: &str) -> Result<Identity, IdentityError> {
        let dir = dir.as_ref();
        let files = NodeFiles::new(dir, &name.parse()?)?;
        let hint = "create a CA with tls::init_ca, and the node's certificate with tls::issue";
        let roots = read_certificates(&ca_path(dir), hint)?;
        let chain = read_certificates(&files.certificate, hint)?;
        let key = read_key_der(&files.key, hint)?;
        Self::new(files.name, chain, key, roots, &files.certificate, &files.key)
    }

    /// Creates an in-memory CA, with which tests can issue identities.
    ///
    /// # Errors
    /// If no key can be generated.
    pub fn in_memory_ca() -> Result<MemoryCa, IdentityError> {
        let key = KeyPair::generate().map_err(issue_error)?;
        let certificate = ca_certificate(&key)?.der().clone();
        Ok(MemoryCa { key, certificate })
    }

    /// The node's name.
    pub fn name(&self) -> &NodeName {
        &self.inner.name
    }

    /// Makes an endpoint with this identity refuse each peer whose certificate has one of these names. Use this if
    /// clients of your TCP server have certificates from [`issue()`], with which they could also act as nodes.
    #[must_use]
    pub fn refusing(self, names: impl IntoIterator<Item = String>) -> Identity {
        Identity { refused: Arc::new(names.into_iter().collect()), ..self }
    }

    fn new(
        name: NodeName,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        certificates: Vec<CertificateDer<'static>>,
        path: &Path,
        key_path: &Path,
    ) -> Result<Identity, IdentityError> {
        let pair = checked_pair(&chain, path, &key, key_path)?;
        let content = |reason: String| invalid_certificate(path, reason);
        let mut roots = RootCertStore::empty();
        for certificate in certificates {
            roots.add(certificate).map_err(|error| content(error.to_string()))?;
        }
        let (first, rest) = chain.split_first().ok_or_else(|| content("the certificate chain is empty".into()))?;
        let found = names_in(first);
        if found.is_empty() && !client_names_in(first).is_empty() {
            return Err(content(format!(
                "it is a client's certificate, which cannot connect to nodes; issue a node's certificate for {name}"
            )));
        }
        if !found.contains(&name) {
            let found = found.iter().map(NodeName::to_string).collect();
            return Err(IdentityError::OtherName { path: path.to_owned(), found, expected: name });
        }
        verify_chain(first, rest, &roots, UnixTime::now())
            .map_err(|error| IdentityError::NotIssued { name: name.clone(), reason: error.to_string() })?;
        check_match(&pair, path)?;
        let inner = Inner { name, chain, key, roots: Arc::new(roots) };
        Ok(Identity { inner: Arc::new(inner), refused: Arc::default() })
    }

    /// Creates TLS 1.3 settings for a TCP server, such as an HTTP server. The server presents this identity's
    /// certificate. Clients need no certificate. If a client presents one, a trusted CA must have issued it, and you
    /// can read its names with [`client_names_in`] and [`names_in`].
    ///
    /// # Errors
    /// If TLS does not accept the identity.
    pub fn server_over_tcp(&self, protocols: &[&[u8]]) -> Result<Arc<rustls::ServerConfig>, BindError> {
        let verifier = self.client_verifier().allow_unauthenticated();
        Ok(Arc::new(self.rustls_server(verifier, protocols)?))
    }

    /// The settings for incoming connections. The dialling node must present a certificate from a trusted CA.
    pub(crate) fn server_config(&self) -> Result<quinn::ServerConfig, BindError> {
        let config = QuicServerConfig::try_from(self.rustls_server(self.client_verifier(), &[PROTOCOL])?);
        Ok(quinn::ServerConfig::with_crypto(Arc::new(config.map_err(tls_error)?)))
    }

    fn client_verifier(&self) -> ClientCertVerifierBuilder {
        WebPkiClientVerifier::builder_with_provider(self.inner.roots.clone(), provider())
    }

    fn rustls_server(
        &self,
        verifier: ClientCertVerifierBuilder,
        protocols: &[&[u8]],
    ) -> Result<rustls::ServerConfig, BindError> {
        let mut config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls_error)?
            .with_client_cert_verifier(verifier.build().map_err(tls_error)?)
            .with_single_cert(self.inner.chain.clone(), self.inner.key.clone_key())
            .map_err(tls_error)?;
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        // Disable resumption, because a resumed session would not check the certificate again.
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        Ok(config)
    }

    /// The settings for connections that this node dials.
    pub(crate) fn client_config(&self) -> Result<quinn::ClientConfig, BindError> {
        let provider = provider();
        let verifier = CaVerifier { roots: self.inner.roots.clone(), provider: provider.clone() };
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls_error)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(self.inner.chain.clone(), self.inner.key.clone_key())
            .map_err(tls_error)?;
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        config.enable_early_data = false;
        let config = QuicClientConfig::try_from(config).map_err(tls_error)?;
        Ok(quinn::ClientConfig::new(Arc::new(config)))
    }

    /// The quinn settings that let peers notice a restart of this node immediately.
    ///
    /// A restarted node may still get packets of its former connections. It answers each with a *stateless reset*, the
    /// QUIC packet that means "unknown connection". The peer accepts a reset only if it contains the connection's
    /// token, which the node issued before the restart. The node can compute that token again, because it signs
    /// connection ids and tokens with keys derived from its private key.
    pub(crate) fn quic_config(&self, rng: &Arc<RandomSource>, max_datagram_bytes: u16) -> quinn::EndpointConfig {
        let id_key = self.key_for(b"connection ids");
        let mut config = quinn::EndpointConfig::new(Arc::new(self.reset_key()));
        // This cannot fail, because the caller passes a size in quinn's allowed range, which begins at 1,200 bytes.
        let _ = config.max_udp_payload_size(max_datagram_bytes);
        config.rng_seed(rng.seed());
        let rng = rng.clone();
        config.cid_generator(move || Box::new(OwnConnectionIds { key: id_key.clone(), rng: rng.clone() }));
        config
    }

    /// The key for stateless resets. A connection's reset token is the signature of its connection id with this key.
    pub(crate) fn reset_key(&self) -> hmac::Key {
        self.key_for(b"stateless reset")
    }

    fn key_for(&self, label: &'static [u8]) -> hmac::Key {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"batched-comm reset v1");
        let secret = salt.extract(self.inner.key.secret_der());
        let mut key = [0; 32];
        // Neither call can fail: `key` has 32 bytes, exactly the length that `HKDF_SHA256` asks for.
        if let Ok(okm) = secret.expand(&[label], hkdf::HKDF_SHA256) {
            let _ = okm.fill(&mut key);
        }
        hmac::Key::new(hmac::HMAC_SHA256, &key)
    }
}

/// A CA in memory, for tests.
pub struct MemoryCa {
    key: KeyPair,
    certificate: CertificateDer<'static>,
}

impl MemoryCa {
    /// Issues an identity for the node `name`.
    ///
    /// # Errors
    /// If `name` is not a valid name, or if no key can be generated.
    pub fn issue(&self, name: &str) -> Result<Identity, IdentityError> {
        let name: NodeName = name.parse()?;
        let key = KeyPair::generate().map_err(issue_error)?;
        let certificate = signed_certificate(&name, Owner::Node { hosts: &[] }, &key, &self.key)?;
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let roots = vec![self.certificate.clone()];
        Identity::new(name, vec![certificate.der().clone()], key, roots, Path::new("memory"), Path::new("memory"))
    }
}

/// The node names in the certificate of the other side. TLS has checked this certificate.
pub(crate) fn peer_names(connection: &quinn::Connection) -> Vec<NodeName> {
    let identity = connection.peer_identity();
    let chain = identity.and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    chain.and_then(|chain| chain.first().map(names_in)).unwrap_or_default()
}

/// Reads the node names in a certificate. This function does not verify the certificate, so trust the names only if a
/// trusted CA has issued it. For the certificate of a peer, TLS has checked this during the handshake.
pub fn names_in(certificate: &CertificateDer<'_>) -> Vec<NodeName> {
    names_with(NODE_SCHEME, certificate)
}

/// Reads the names in a certificate from [`issue_client`]. Like [`names_in`], it does not verify the certificate.
pub fn client_names_in(certificate: &CertificateDer<'_>) -> Vec<NodeName> {
    names_with(CLIENT_SCHEME, certificate)
}

fn names_with(scheme: &str, certificate: &CertificateDer<'_>) -> Vec<NodeName> {
    let Ok(certificate) = webpki::EndEntityCert::try_from(certificate) else { return Vec::new() };
    certificate.valid_uri_names().filter_map(|uri| uri.strip_prefix(scheme)?.parse().ok()).collect()
}

/// Accepts every node certificate that a trusted CA has issued. The caller must check the node name in the certificate.
#[derive(Debug)]
struct CaVerifier {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for CaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        verify_chain(end_entity, intermediates, &self.roots, now)?;
        if names_in(end_entity).is_empty() {
            return Err(rustls::Error::General("the certificate contains no node name (URI:node:NAME)".into()));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Generates connection ids that consist of random bytes and an HMAC tag. The tag lets a node recognize its own ids,
/// even those from before a restart.
///
/// quinn's default generator uses a new key at each start. So after a restart, it would not recognize the old ids, and
/// would send no stateless resets for them. Peers would then have to wait for a timeout to notice the restart.
struct OwnConnectionIds {
    key: hmac::Key,
    rng: Arc<RandomSource>,
}

const ID_RANDOM_BYTES: usize = 6;
const ID_TAG_BYTES: usize = 6;
/// The length of every connection id.
pub(crate) const CONNECTION_ID_BYTES: usize = ID_RANDOM_BYTES + ID_TAG_BYTES;

impl OwnConnectionIds {
    fn id(&self, random: &[u8]) -> [u8; CONNECTION_ID_BYTES] {
        let mut id = [0; CONNECTION_ID_BYTES];
        id[..ID_RANDOM_BYTES].copy_from_slice(random);
        let tag = hmac::sign(&self.key, random);
        id[ID_RANDOM_BYTES..].copy_from_slice(&tag.as_ref()[..ID_TAG_BYTES]);
        id
    }
}

impl quinn::ConnectionIdGenerator for OwnConnectionIds {
    fn generate_cid(&mut self) -> quinn::ConnectionId {
        quinn::ConnectionId::new(&self.id(&self.rng.random::<[u8; ID_RANDOM_BYTES]>()))
    }

    fn validate(&self, id: &quinn::ConnectionId) -> Result<(), quinn_proto::InvalidCid> {
        let known = id.len() == self.cid_len() && self.id(&id[..ID_RANDOM_BYTES])[..] == id[..];
        known.then_some(()).ok_or(quinn_proto::InvalidCid)
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<std::time::Duration> {
        None
    }
}

fn verify_chain(
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let algorithms = provider().signature_verification_algorithms;
    let certificate = ParsedCertificate::try_from(end_entity)?;
    rustls::client::verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, algorithms.all)
}

#[allow(deprecated, reason = "deprecated since rustls 0.23.48, because ring has no post-quantum algorithms")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn tls_error(error: impl std::fmt::Display) -> BindError {
    BindError::Tls { reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_certificate_can_hold_a_name_that_is_not_a_dns_name() {
        let ca = Identity::in_memory_ca().unwrap();
        for name in ["n1", "node_1", "_", "n1.example.com", "A-b.c_d"] {
            let identity = ca.issue(name).unwrap();
            let names: Vec<_> = names_in(&identity.inner.chain[0]);
            assert_eq!(names, [name.parse().unwrap()]);
        }
    }

    #[test]
    fn nodes_that_start_concurrently_share_one_ca() {
        let dir = tempfile::tempdir().unwrap();
        let identities: Vec<Identity> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..12)
                .map(|n| {
                    let dir = dir.path();
                    scope.spawn(move || Identity::dev(dir, &format!("n{}", n / 2)).unwrap())
                })
                .collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        let roots = &identities[0].inner.roots;
        for identity in &identities {
            verify_chain(&identity.inner.chain[0], &[], roots, UnixTime::now()).unwrap();
        }
        let left: Vec<_> = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name.ends_with(".tmp"))
            .collect();
        assert_eq!(left, Vec::<String>::new());
    }

    #[cfg(unix)]
    #[test]
    fn keys_are_for_their_owner_only() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        Identity::dev(dir.path(), "n1").unwrap();
        for key in ["ca.key", "n1.key"] {
            let mode = fs::metadata(dir.path().join(key)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{key}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_key_that_others_can_read_is_not_used() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        Identity::dev(dir.path(), "n1").unwrap();
        let set = |file: &str, mode| {
            fs::set_permissions(dir.path().join(file), fs::Permissions::from_mode(mode)).unwrap();
        };
        for mode in [0o644, 0o604, 0o660, 0o777] {
            set("n1.key", mode);
            let error = Identity::load(dir.path(), "n1").unwrap_err();
            assert!(matches!(error, IdentityError::Permissions { mode: given, .. } if given == mode), "{error}");
            assert!(error.to_string().contains("chmod 600"), "{error}");
        }
        set("n1.key", 0o400);
        Identity::load(dir.path(), "n1").unwrap();
        set("ca.key", 0o644);
        let error = issue(dir.path(), "n2", &[]).unwrap_err();
        assert!(matches!(error, IdentityError::Permissions { .. }), "{error}");
    }

    /// If two CAs had the same name, rustls would confuse them.
    #[test]
    fn two_cas_have_different_names() {
        let subjects = [0; 2].map(|_| {
            let ca = Identity::in_memory_ca().unwrap();
            webpki::anchor_from_trusted_cert(&ca.certificate).unwrap().subject.as_ref().to_vec()
        });
        assert_ne!(subjects[0], subjects[1]);
    }

    #[test]
    fn the_node_name_ca_is_refused_to_protect_the_ca_files() {
        let dir = tempfile::tempdir().unwrap();
        init_ca(dir.path()).unwrap();
        let before = fs::read(dir.path().join("ca.pem")).unwrap();
        for name in ["ca", "CA"] {
            for refused in [issue(dir.path(), name, &[]).err(), Identity::dev(dir.path(), name).err()] {
                assert!(matches!(refused, Some(IdentityError::Reserved { .. })), "{refused:?}");
            }
        }
        assert_eq!(fs::read(dir.path().join("ca.pem")).unwrap(), before);
    }

    #[test]
    fn each_problem_with_files_has_its_own_error() {
        let dir = tempfile::tempdir().unwrap();
        let error = Identity::load(dir.path(), "n1").unwrap_err();
        assert!(matches!(error, IdentityError::Missing { .. }), "{error}");
        init_ca(dir.path()).unwrap();
        assert!(matches!(init_ca(dir.path()), Err(IdentityError::Exists { .. })));
        issue(dir.path(), "n1", &["localhost".into(), "::1".into()]).unwrap();
        assert_eq!(Identity::load(dir.path(), "n1").unwrap().name().as_str(), "n1");
        let bad_host = issue(dir.path(), "n1", &["not a host".into()]);
        assert!(matches!(bad_host, Err(IdentityError::Issue { .. })));
        for file in ["n1.pem", "n1.key"] {
            fs::copy(dir.path().join(file), dir.path().join(file.replace("n1", "n2"))).unwrap();
        }
        let error = Identity::load(dir.path(), "n2").unwrap_err();
        assert!(matches!(error, IdentityError::OtherName { .. }), "{error}");
        let other = tempfile::tempdir().unwrap();
        init_ca(other.path()).unwrap();
        fs::copy(other.path().join("ca.pem"), dir.path().join("ca.pem")).unwrap();
        let error = Identity::load(dir.path(), "n1").unwrap_err();
        assert!(matches!(error, IdentityError::NotIssued { .. }), "{error}");
        fs::write(dir.path().join("n1.pem"), "nonsense").unwrap();
        let error = Identity::load(dir.path(), "n1").unwrap_err();
        assert!(matches!(error, IdentityError::Content { .. }), "{error}");
        fs::remove_file(dir.path().join("ca.key")).unwrap();
        let error = Identity::dev(dir.path(), "n3").unwrap_err();
        assert!(matches!(error, IdentityError::Missing { .. }), "{error}");
    }
}
