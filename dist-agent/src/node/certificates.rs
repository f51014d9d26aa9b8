//! A node's two certificates: one for connections to other nodes, and one for HTTPS. Certificates expire, so both are
//! reloaded while the node runs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use batched_comm::error::IdentityError;
use batched_comm::{Endpoint, Identity, tls};
use checked_locks::{Published, Subscription};
use dist_agent_auth::followed_file::follow;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::settings::NodeArgs;

/// The node logs warnings about a certificate that expires within this time. This leaves enough time to renew the
/// certificate by hand. A certificate that is renewed automatically is usually replaced before the warnings begin.
const EXPIRES_SOON: Duration = Duration::from_secs(14 * 24 * 3_600);
/// How often the warning is repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// Why a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    /// The certificate for connections to other nodes cannot be used.
    #[error(transparent)]
    Node(#[from] IdentityError),
    /// The node has no certificate for connections to other nodes.
    #[error("all nodes need certificates from the same authority: give --tls-dir, or --dev-tls on one machine")]
    Missing,
    /// The certificate for HTTPS cannot be used.
    #[error("--http-tls: {0}")]
    Https(IdentityError),
}

impl CertificateError {
    /// Whether a later start may succeed with the same files. A certificate is also refused while the machine's clock
    /// is wrong, which is common just after a boot.
    pub(super) fn may_be_temporary(&self) -> bool {
        matches!(self, Self::Node(IdentityError::NotIssued { .. }))
    }
}

/// The certificate that this node presents to other nodes.
pub(super) fn identity(args: &NodeArgs) -> Result<Subscription<Identity>, CertificateError> {
    match (&args.certificates.tls_dir, &args.certificates.dev_tls) {
        (Some(directory), _) => follow_identity(directory, &args.name),
        (None, Some(directory)) => {
            Identity::dev(directory, &args.name)?;
            follow_identity(directory, &args.name)
        }
        // A single-node cluster creates its own certificate authority, because no other node has to trust it.
        (None, None) if args.is_alone() => Ok(Published::new(Identity::in_memory_ca()?.issue(&args.name)?).subscribe()),
        (None, None) => Err(CertificateError::Missing),
    }
}

fn follow_identity(directory: &Path, name: &str) -> Result<Subscription<Identity>, CertificateError> {
    let (files, directory, name) = (files(directory, name), directory.to_owned(), name.to_owned());
    Ok(follow("the node's certificates", files, move || Identity::load(&directory, &name).map_err(with_commands))?)
}

/// Two ways to serve HTTPS with the same certificate.
#[derive(Clone)]
pub(super) struct Acceptors {
    asking: TlsAcceptor,
    for_browsers: TlsAcceptor,
}

impl Acceptors {
    /// Asks for clients' certificates only if a client has one, because that request can stall a browser.
    pub(super) fn choose(&self, has_client_certificates: bool) -> TlsAcceptor {
        if has_client_certificates { self.asking.clone() } else { self.for_browsers.clone() }
    }
}

/// The certificate for HTTPS; `None` without `--http-tls`.
pub(super) fn https(
    args: &NodeArgs,
    protocols: &'static [&'static [u8]],
) -> Result<Option<Subscription<Acceptors>>, CertificateError> {
    let Some(directory) = &args.http.tls_dir else { return Ok(None) };
    let (files, directory, name) = (files(directory, &args.name), directory.clone(), args.name.clone());
    let load = move || -> Result<Acceptors, IdentityError> {
        let asking = tls::server_over_tcp(&directory, &name, protocols).map_err(with_commands)?.into();
        Ok(Acceptors { asking, for_browsers: tls::server_for_browsers(&directory, &name, protocols)?.into() })
    };
    follow("the HTTPS certificates", files, load).map(Some).map_err(CertificateError::Https)
}

/// Replaces the library's advice for a missing file, which names Rust functions, with the commands of this program.
fn with_commands(mut error: IdentityError) -> IdentityError {
    if let IdentityError::Missing { hint, .. } = &mut error {
        *hint = "copy the file there, or create the files with the commands `tls init-ca DIR` and \
                 `tls issue DIR --node --name NAME`";
    }
    error
}

fn files(directory: &Path, name: &str) -> Vec<PathBuf> {
    ["ca.pem".to_owned(), format!("{name}.pem"), format!("{name}.key")].map(|file| directory.join(file)).into()
}

/// The files of the node's own certificates.
pub(super) fn own_files(args: &NodeArgs) -> BTreeSet<PathBuf> {
    let directories =
        [&args.certificates.tls_dir, &args.certificates.dev_tls, &args.http.tls_dir].into_iter().flatten();
    directories.map(|directory| directory.join(format!("{}.pem", args.name))).collect()
}

/// Spawns two tasks. One passes each reloaded certificate to the QUIC endpoint that connects this node to other nodes.
/// The other logs warnings about certificates that expire soon. Dropping the returned set stops both tasks.
pub(super) fn maintain(args: &NodeArgs, identity: Subscription<Identity>, endpoint: Endpoint) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(renew(identity, endpoint));
    tasks.spawn(warn_of_expiry(own_files(args)));
    tasks
}

async fn renew(mut identity: Subscription<Identity>, endpoint: Endpoint) {
    while identity.changed().await.is_ok() {
        let identity = identity.get_and_update();
        if let Err(error) = endpoint.set_identity(&identity) {
            tracing::error!(%error, "the node's new certificates were rejected; the old ones stay in use");
        }
    }
}

async fn warn_of_expiry(certificates: BTreeSet<PathBuf>) {
    loop {
        for path in &certificates {
            if let Some(what) = expiry_warning(tls::valid_until(path), SystemTime::now()) {
                tracing::warn!(certificate = %path.display(), "{what}: replace it; no restart is needed");
            }
        }
        tokio::time::sleep(WARNING_INTERVAL).await;
    }
}

/// Returns a warning if the certificate has expired or expires soon. An unreadable certificate is reported elsewhere.
fn expiry_warning(end: Result<SystemTime, IdentityError>, now: SystemTime) -> Option<String> {
    match end.ok()?.duration_since(now) {
        Ok(left) if left > EXPIRES_SOON => None,
        Ok(left) => Some(format!("the certificate expires in {} days", left.as_secs() / (24 * 3_600))),
        Err(_) => Some("the certificate has expired".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_that_expires_soon_causes_a_warning() {
        let (now, day) = (SystemTime::now(), Duration::from_secs(24 * 3_600));
        assert_eq!(expiry_warning(Ok(now + 15 * day), now), None);
        assert_eq!(expiry_warning(Ok(now + 2 * day), now).unwrap(), "the certificate expires in 2 days");
        assert_eq!(expiry_warning(Ok(now - day), now).unwrap(), "the certificate has expired");
    }
}
