//! Creates keys and certificates, and reads and writes their files.

use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};
use ring::digest;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer};

use super::{CLIENT_SCHEME, NODE_SCHEME};
use crate::error::IdentityError;
use crate::name::NodeName;
use crate::text;

/// The base name of the CA's files.
const CA: &str = "ca";
const SECONDS_PER_DAY: u64 = 86_400;
/// The number of years for which a CA is valid.
const CA_YEARS: i32 = 30;
/// The number of years for which a node's certificate is valid.
const NODE_YEARS: i32 = 10;
/// How long a node's certificate is valid if it was issued with additional host names. Such a certificate may also be
/// presented to browsers, and some browsers reject certificates that are valid for more than 825 days.
const HOSTS_VALID: Duration = Duration::from_secs(2 * 365 * SECONDS_PER_DAY);
/// How far a certificate with host names is backdated, to allow for clock skew. This time counts towards
/// [`HOSTS_VALID`].
const HOSTS_VALID_BEFORE: Duration = Duration::from_secs(7 * SECONDS_PER_DAY);

/// Creates a CA in `dir`: the certificate `ca.pem`, which every node needs, and the key `ca.key`, which must stay on
/// the machine that issues certificates.
///
/// # Errors
/// If there is a CA already, or if a file cannot be written.
pub fn init_ca(dir: impl AsRef<Path>) -> Result<(), IdentityError> {
    let dir = dir.as_ref();
    create_dir(dir)?;
    for path in [ca_path(dir), ca_key_path(dir)] {
        if path.exists() {
            return Err(IdentityError::Exists { path });
        }
    }
    make_ca(dir)
}

/// Issues a certificate for the node `name` with the CA in `dir`. This writes `NAME.pem`, and also `NAME.key` if that
/// does not exist. `hosts` are additional DNS names or IP addresses for the certificate.
///
/// # Errors
/// If `name` or a host is not valid, if the CA's key is missing, or if a file cannot be written.
pub fn issue(dir: impl AsRef<Path>, name: &str, hosts: &[String]) -> Result<(), IdentityError> {
    let dir = dir.as_ref();
    make_certificate(dir, &NodeFiles::new(dir, &name.parse()?)?, Owner::Node { hosts })
}

/// Issues a certificate for a client of a TCP server, such as an HTTP client. It writes the same files as [`issue`].
/// Endpoints refuse this certificate, even if its owner only dials.
///
/// # Errors
/// If `name` is not valid, if the CA's key is missing, or if a file cannot be written.
pub fn issue_client(dir: impl AsRef<Path>, name: &str) -> Result<(), IdentityError> {
    let dir = dir.as_ref();
    make_certificate(dir, &NodeFiles::new(dir, &name.parse()?)?, Owner::Client)
}

/// Returns the earliest expiry time of the certificates in the file `path`.
///
/// # Errors
/// If the file is missing or contains no certificate.
pub fn valid_until(path: impl AsRef<Path>) -> Result<SystemTime, IdentityError> {
    let path = path.as_ref();
    let mut first = u64::MAX;
    for certificate in read_certificates(path, "expected a file with a certificate")? {
        let (_, certificate) =
            x509_parser::parse_x509_certificate(&certificate).map_err(|error| invalid_certificate(path, error))?;
        let end = certificate.validity().not_after.timestamp();
        first = first.min(u64::try_from(end).unwrap_or_default());
    }
    Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(first))
}

/// The kind of a certificate's owner.
#[derive(Clone, Copy)]
pub(super) enum Owner<'a> {
    Node { hosts: &'a [String] },
    Client,
}

/// The paths of a node's files.
pub(super) struct NodeFiles {
    pub(super) name: NodeName,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
}

impl NodeFiles {
    /// Refuses the node name `ca`, because the node's files would have the same names as the CA's files. `CA` and other
    /// spellings are refused too, because some file systems ignore case.
    pub(super) fn new(dir: &Path, name: &NodeName) -> Result<NodeFiles, IdentityError> {
        if name.as_str().eq_ignore_ascii_case(CA) {
            return Err(IdentityError::Reserved { name: name.clone() });
        }
        Ok(NodeFiles {
            name: name.clone(),
            certificate: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
        })
    }
}

pub(super) fn ca_path(dir: &Path) -> PathBuf {
    dir.join(format!("{CA}.pem"))
}

pub(super) fn ca_key_path(dir: &Path) -> PathBuf {
    dir.join(format!("{CA}.key"))
}

/// Creates the CA's key, and then its certificate. An existing key is kept. So if several processes run this at the
/// same time, they all use the same key.
pub(super) fn make_ca(dir: &Path) -> Result<(), IdentityError> {
    let key = make_key(&ca_key_path(dir))?;
    publish(&ca_path(dir), ca_certificate(&key)?.pem().as_bytes(), Replace::Never)
}

pub(super) fn make_certificate(dir: &Path, files: &NodeFiles, owner: Owner<'_>) -> Result<(), IdentityError> {
    let hint = "certificates can only be issued where the CA's key is; copy NAME.pem and NAME.key from there";
    let ca_key = read_key(&ca_key_path(dir), hint)?;
    let key = make_key(&files.key)?;
    let certificate = signed_certificate(&files.name, owner, &key, &ca_key)?;
    publish(&files.certificate, certificate.pem().as_bytes(), Replace::Yes)
}

/// Reads the key in `path`, and first creates it if it does not exist.
fn make_key(path: &Path) -> Result<KeyPair, IdentityError> {
    if !path.exists() {
        let key = KeyPair::generate().map_err(issue_error)?;
        publish(path, key.serialize_pem().as_bytes(), Replace::Never)?;
    }
    read_key(path, "the key file was deleted a moment ago; try again")
}

fn ca_name(key: &KeyPair) -> DistinguishedName {
    let digest = digest::digest(&digest::SHA256, key.public_key_raw());
    let hex: String = digest.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    let mut name = DistinguishedName::new();
    // Each CA needs a unique name, because rustls looks up a certificate's issuer by name, and would otherwise confuse
    // different CAs.
    name.push(DnType::CommonName, format!("batched-comm CA {hex}"));
    name
}

fn ca_params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = ca_name(key);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    valid_for(&mut params, CA_YEARS);
    params
}

pub(super) fn ca_certificate(key: &KeyPair) -> Result<rcgen::Certificate, IdentityError> {
    ca_params(key).self_signed(key).map_err(issue_error)
}

pub(super) fn signed_certificate(
    name: &NodeName,
    owner: Owner<'_>,
    key: &KeyPair,
    ca_key: &KeyPair,
) -> Result<rcgen::Certificate, IdentityError> {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    let (scheme, hosts, usages) = match owner {
        Owner::Node { hosts } => (NODE_SCHEME, hosts, vec![ServerAuth, ClientAuth]),
        Owner::Client => (CLIENT_SCHEME, [].as_slice(), vec![ClientAuth]),
    };
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name.as_str());
    params.distinguished_name = subject;
    let uri = format!("{scheme}{name}").try_into().map_err(issue_error)?;
    params.subject_alt_names.push(SanType::URI(uri));
    let has_host_name = matches!(owner, Owner::Node { .. }) && DnsName::try_from(name.as_str()).is_ok();
    let own_name = has_host_name.then(|| name.to_string());
    for host in own_name.iter().chain(hosts) {
        let entry = match host.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) if DnsName::try_from(host.as_str()).is_ok() => {
                SanType::DnsName(host.as_str().try_into().map_err(issue_error)?)
            }
            Err(_) => {
                let reason = format!("{host:?} is neither a DNS name nor an IP address");
                return Err(IdentityError::Issue { reason });
            }
        };
        params.subject_alt_names.push(entry);
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages;
    params.use_authority_key_identifier_extension = true;
    if hosts.is_empty() {
        valid_for(&mut params, NODE_YEARS);
    } else {
        params.not_before = date_time_ymd(1970, 1, 1) + since_1970().saturating_sub(HOSTS_VALID_BEFORE);
        params.not_after = params.not_before + HOSTS_VALID;
    }
    let ca = ca_params(ca_key);
    params.signed_by(key, &Issuer::from_params(&ca, ca_key)).map_err(issue_error)
}

/// Makes a certificate valid until 1 January of `this year + years`. The certificate is backdated to the start of last
/// year, to allow for clock skew.
fn valid_for(params: &mut CertificateParams, years: i32) {
    const SECONDS_PER_YEAR: u64 = 31_556_952;
    let year = 1970 + (since_1970().as_secs() / SECONDS_PER_YEAR) as i32;
    params.not_before = date_time_ymd(year - 1, 1, 1);
    params.not_after = date_time_ymd(year + years, 1, 1);
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

pub(super) fn read(path: &Path, hint: &'static str) -> Result<Vec<u8>, IdentityError> {
    let bytes = fs::read(path).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => IdentityError::Missing { path: path.to_owned(), hint },
        _ => IdentityError::File { action: "read", path: path.to_owned(), source },
    })?;
    // If the file is not text, return its bytes unchanged. The caller's PEM parser then reports the error.
    let text = text::decode(&bytes).ok().map(|text| text.into_owned().into_bytes());
    Ok(text.unwrap_or(bytes))
}

/// Reads a key file. Like OpenSSH, this function accepts the file only if its owner alone has access. As an exception,
/// a file that root owns may be readable by its group. A service in that group can then read the key, but cannot change
/// it.
fn read_secret(path: &Path, hint: &'static str) -> Result<Vec<u8>, IdentityError> {
    #[cfg(unix)]
    if let Ok(metadata) = fs::metadata(path) {
        use std::os::unix::fs::MetadataExt;
        let others = if metadata.uid() == 0 { 0o037 } else { 0o077 };
        let mode = metadata.mode() & 0o777;
        if mode & others != 0 {
            return Err(IdentityError::Permissions { path: path.to_owned(), mode });
        }
    }
    read(path, hint)
}

pub(super) fn read_certificates(
    path: &Path,
    hint: &'static str,
) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    parse_certificates(&read(path, hint)?, path)
}

/// `path` names the origin of `pem` in errors.
pub(super) fn parse_certificates(pem: &[u8], path: &Path) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let found = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    // The parser's own error may quote a key that is in the same text.
    let malformed = "the PEM text is malformed: give complete certificates with their line breaks";
    let found = found.map_err(|_| invalid_certificate(path, malformed))?;
    let none = "no PEM certificate was found: give text with the line -----BEGIN CERTIFICATE-----; \
                `openssl x509 -inform der -in FILE` converts a binary certificate";
    if found.is_empty() { Err(invalid_certificate(path, none)) } else { Ok(found) }
}

pub(super) fn read_key_der(path: &Path, hint: &'static str) -> Result<PrivateKeyDer<'static>, IdentityError> {
    parse_key(&read_secret(path, hint)?, path)
}

/// `path` names the origin of `pem` in errors. The parser's own error is left out, because it may quote the key.
pub(super) fn parse_key(pem: &[u8], path: &Path) -> Result<PrivateKeyDer<'static>, IdentityError> {
    let advice = "give a complete, unencrypted PEM key with its line breaks, as `openssl pkey -in FILE` prints it";
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| invalid_key(path, advice))
}

fn read_key(path: &Path, hint: &'static str) -> Result<KeyPair, IdentityError> {
    let pem = String::from_utf8(read_secret(path, hint)?).map_err(|error| invalid_key(path, error))?;
    KeyPair::from_pem(&pem).map_err(|error| invalid_key(path, error))
}

/// Whether an existing file is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Replace {
    Yes,
    Never,
}

/// Writes a file atomically: it appears at `path` only when it is complete. With `Replace::Never`, an existing file
/// stays as it is, and `content` is dropped. That mode is atomic only if the file system supports hard links.
pub(super) fn publish(path: &Path, content: &[u8], replace: Replace) -> Result<(), IdentityError> {
    let failed = |action, source| IdentityError::File { action, path: path.to_owned(), source };
    let draft = path.with_extension(format!("{:016x}.tmp", rand::random::<u64>()));
    let secret = path.extension().is_some_and(|extension| extension == "key");
    let written = write_file(&draft, content, secret).map_err(|source| failed("write", source));
    let published = written.and_then(|()| match replace {
        Replace::Yes => fs::rename(&draft, path).map_err(|source| failed("create", source)),
        Replace::Never => match fs::hard_link(&draft, path) {
            Err(source) if source.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            // Fall back to a direct write if the file system does not support hard links, for example on a memory stick
            // or a network share.
            Err(_) => create(path, content, secret).map_err(|source| failed("create", source)),
            Ok(()) => Ok(()),
        },
    });
    // Ignore errors: after a rename, the temporary file no longer exists.
    let _ = fs::remove_file(&draft);
    published?;
    sync_dir(path.parent()).map_err(|source| failed("sync the folder of", source))
}

/// Writes directly to `path`, without a temporary file. Does nothing if `path` exists. Other processes may see an
/// incomplete file for a moment.
fn create(path: &Path, content: &[u8], secret: bool) -> io::Result<()> {
    match write_file(path, content, secret) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        written => written,
    }
}

/// Syncs a directory, so that its new entries are durable. This matters for a new key file. Otherwise, a power loss
/// could erase a key whose certificates are already in use. This function does nothing on systems other than Unix.
fn sync_dir(dir: Option<&Path>) -> io::Result<()> {
    let dir = dir.filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if cfg!(unix) { fs::File::open(dir)?.sync_all() } else { Ok(()) }
}

/// Writes a new file and syncs it. If it is `secret`, only its owner can read it.
fn write_file(path: &Path, content: &[u8], secret: bool) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, if secret { 0o600 } else { 0o644 });
    #[cfg(not(unix))]
    let _ = secret;
    // If `open` fails, do not delete the file: it may belong to another process.
    let mut file = options.open(path)?;
    let written = file.write_all(content).and_then(|()| file.sync_all());
    drop(file);
    if written.is_err() {
        // Delete an incomplete file, because it would be mistaken for a complete one.
        let _ = fs::remove_file(path);
    }
    written
}

pub(super) fn create_dir(dir: &Path) -> Result<(), IdentityError> {
    fs::create_dir_all(dir).map_err(|source| IdentityError::File { action: "create", path: dir.to_owned(), source })
}

pub(super) fn invalid_certificate(path: &Path, reason: impl ToString) -> IdentityError {
    IdentityError::Content { path: path.to_owned(), what: "certificate", reason: reason.to_string() }
}

pub(super) fn invalid_key(path: &Path, reason: impl ToString) -> IdentityError {
    IdentityError::Content { path: path.to_owned(), what: "private key", reason: reason.to_string() }
}

pub(super) fn issue_error(error: rcgen::Error) -> IdentityError {
    IdentityError::Issue { reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_for_browsers_is_valid_for_two_years_and_one_for_nodes_for_longer() {
        let dir = tempfile::tempdir().unwrap();
        init_ca(dir.path()).unwrap();
        let days_left = |hosts: &[String]| {
            issue(dir.path(), "n1", hosts).unwrap();
            let end = valid_until(dir.path().join("n1.pem")).unwrap();
            end.duration_since(SystemTime::now()).unwrap().as_secs() / SECONDS_PER_DAY
        };
        assert_eq!(days_left(&["localhost".into()]), 2 * 365 - 7 - 1);
        assert!(days_left(&[]) > 9 * 365);
        assert!(valid_until(dir.path().join("n1.key")).is_err());
        let pem = fs::read(dir.path().join("n1.pem")).unwrap();
        fs::write(dir.path().join("chain.pem"), [fs::read(dir.path().join("ca.pem")).unwrap(), pem].concat()).unwrap();
        assert_eq!(valid_until(dir.path().join("chain.pem")).unwrap(), valid_until(dir.path().join("n1.pem")).unwrap());
    }

    #[test]
    fn without_hard_links_the_first_file_stays_and_a_key_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.key");
        create(&path, b"first", true).unwrap();
        create(&path, b"second", true).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");
        #[cfg(unix)]
        assert_eq!(std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&path).unwrap().permissions()) & 0o777, 0o600);
        assert!(create(&dir.path().join("none").join("ca.key"), b"", true).is_err());
    }
}
