//! The credentials of `ctl`: its token or client certificate, and the certificate authority with which it verifies the
//! nodes.

use std::path::Path;

use dist_agent_api::MIN_TOKEN_BYTES;
use dist_agent_client::{Client, https};
use dist_agent_core::node_support::text_file::{self, FileError};
use ureq::tls::{Certificate, ClientCert, PrivateKey};

use crate::arguments::CredentialArgs;

/// The environment variable that holds the token if no token file is given. No flag takes the token itself, because all
/// users of a machine can see a process's command line.
const TOKEN_VARIABLE: &str = "DIST_AGENT_CTL_TOKEN";

/// Reads the certificates in a PEM file.
fn certificates(path: &Path) -> Result<Vec<Certificate<'static>>, FileError> {
    let bytes = std::fs::read(path).map_err(|error| FileError::new(path, error))?;
    let text = batched_comm::text::decode(&bytes)
        .map_err(|error| FileError::new(path, format!("{error}. The file must be in the PEM format")))?;
    https::certificates(&text).map_err(|error| FileError::new(path, error))
}

/// Returns a client for the nodes at `urls`, with the credentials.
pub(super) fn client(args: &CredentialArgs, urls: Vec<String>) -> Result<Client, FileError> {
    let by_environment = || std::env::var(TOKEN_VARIABLE).ok().filter(|token| !token.trim().is_empty());
    let token = match &args.token_file {
        Some(path) if may_be_token(path) => {
            let remedy = format!("there is no such file; if you gave the token itself, put it into {TOKEN_VARIABLE}");
            return Err(FileError::new(Path::new("--token-file"), remedy));
        }
        Some(path) => Some((path.as_path(), text_file::read(path)?)),
        None => by_environment().map(|token| (Path::new(TOKEN_VARIABLE), token)),
    };
    if let Some((source, token)) = &token
        && (token.trim().is_empty() || !token.trim().bytes().all(|byte| byte.is_ascii_graphic()))
    {
        return Err(FileError::new(source, "it must be a token: ASCII text without spaces"));
    }
    let mut tls = https::tls();
    if let Some(path) = &args.ca {
        tls = tls.root_certs(certificates(path)?.into());
    }
    if let Some(path) = &args.certificate {
        let key_path = path.with_extension("key");
        let key_text = text_file::read(&key_path)?;
        let key = PrivateKey::from_pem(key_text.as_bytes()).map_err(|error| FileError::new(&key_path, error))?;
        let chain = certificates(path)?;
        // ureq would panic at the first request.
        batched_comm::tls::check_key_pair(text_file::read(path)?.as_bytes(), path, key_text.as_bytes(), &key_path)
            .map_err(|error| FileError::new(Path::new("--certificate"), error))?;
        tls = tls.client_cert(Some(ClientCert::new_with_certs(&chain, key)));
    }
    let client = Client::at(urls, ureq::Agent::config_builder().tls_config(tls.build()));
    Ok(client.with_token(token.map(|(_, token)| token.trim().to_owned())))
}

/// Whether a path may be a token that was given in place of its file.
fn may_be_token(path: &Path) -> bool {
    path.as_os_str().len() >= MIN_TOKEN_BYTES && !path.exists() && !path.parent().is_some_and(Path::is_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_a_wrong_credential_file_and_quote_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("given");
        let refused = |args: &CredentialArgs| client(args, Vec::new()).err().unwrap().to_string();
        for wrong in ["", "\n", "two secrets", "secret\nsecret"] {
            std::fs::write(&path, wrong).unwrap();
            let error = refused(&CredentialArgs { token_file: Some(path.clone()), ..CredentialArgs::default() });
            assert!(error.contains("given: it must be a token") && !error.contains("secret"), "{error}");
            let error = refused(&CredentialArgs { ca: Some(path.clone()), ..CredentialArgs::default() });
            assert!(error.contains("no certificate"), "{error}");
            let error = refused(&CredentialArgs { certificate: Some(path.clone()), ..CredentialArgs::default() });
            assert!(error.contains("given.key"), "{error}");
        }
        std::fs::write(&path, b"\x30\x82\x01\x00").unwrap();
        let error = refused(&CredentialArgs { ca: Some(path), ..CredentialArgs::default() });
        assert!(error.contains("PEM format"), "{error}");
    }

    #[test]
    fn a_certificate_with_another_key_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        batched_comm::tls::Identity::dev(directory.path(), "ann").unwrap();
        let args = CredentialArgs { certificate: Some(directory.path().join("ann.pem")), ..CredentialArgs::default() };
        assert!(client(&args, Vec::new()).is_ok());
        std::fs::copy(directory.path().join("ca.key"), directory.path().join("ann.key")).unwrap();
        let error = client(&args, Vec::new()).err().unwrap().to_string();
        assert!(error.contains("give the key for which"), "{error}");
    }
}
