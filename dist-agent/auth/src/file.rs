//! Loads and reloads the file of clients.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use checked_locks::{Mutex, Subscription};
use dist_agent_core::node_support::text_file::{self, FileError};

use super::Clients;
use super::key_sets::KeySets;
use crate::followed_file;

/// Reads the clients, and reads them again whenever the file or a signer's `jwks_file` changes. Fetched keys are
/// also kept in `data_dir`. `node` is the name of this node.
pub fn follow(path: PathBuf, data_dir: Option<PathBuf>, node: &str) -> Result<Subscription<Arc<Clients>>, FileError> {
    let node = node.to_owned();
    let jwks_files = |clients: &Arc<Clients>| clients.key_sets.files();
    let key_sets = Arc::new(Mutex::new(KeySets::new(data_dir)));
    followed_file::follow_with_named("the HTTP clients", vec![path.clone()], jwks_files, move || {
        let mut key_sets = key_sets.lock();
        let mut clients = clients(&path, key_sets.clone(), &node)?;
        *key_sets = clients.key_sets.for_reload();
        Ok(Arc::new(clients))
    })
}

fn clients(path: &Path, key_sets: KeySets, node: &str) -> Result<Clients, FileError> {
    let clients = Clients::read(path, &text_file::read(path)?, key_sets)?;
    if clients.has_secrets && !text_file::is_private(path)? {
        let reason = "other users can read the tokens in it: chmod 600, or replace each `token` with `sha256`, and \
                      each `secret` with a `public_key`";
        return Err(FileError::new(path, reason));
    }
    if let Some(client) = clients.by_certificate(node) {
        let reason = format!(
            "the client {:?} has the certificate of the node {node}, so the other nodes would refuse that node: give \
             the client a token, or its own certificate from `tls issue DIR --client --name NAME`",
            client.name
        );
        return Err(FileError::new(path, reason));
    }
    Ok(clients)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_file_that_changes_is_read_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("clients.toml");
        let client = |name: &str| format!("[[client]]\nname = \"{name}\"\ncertificate = \"{name}\"\nrole = \"read\"\n");
        let write = |text: &str| std::fs::write(&path, text).unwrap();
        assert!(follow(path.clone(), None, "n1").is_err());
        write(&client("n1"));
        assert!(follow(path.clone(), None, "n1").unwrap_err().to_string().contains("the certificate of the node n1"));
        write(&client("a"));
        let mut clients = follow(path.clone(), None, "n1").unwrap();
        assert!(clients.get_and_update().by_certificate("a").is_some());
        write(&client("b"));
        clients.changed().await.unwrap();
        let clients = clients.get();
        assert!(clients.by_certificate("b").is_some() && clients.by_certificate("a").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_set_is_read_again_and_a_broken_one_delays_no_revocation() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
        let client = "[[client]]\nname = 'a'\ncertificate = 'a'\nrole = 'read'\n";
        write("clients.toml", client);
        let mut clients = follow(directory.path().join("clients.toml"), None, "n1").unwrap();
        let signer = "[[signer]]\nname = 'p'\njwks_file = 'keys'\nissuer = 'i'\naudience = 'a'\nown_routes = true";
        write("clients.toml", &[client, signer].concat());
        for id in ["first", "second"] {
            let key = serde_json::json!({"kid": id, "kty": "OKP", "crv": "Ed25519", "x": "A".repeat(43)});
            write("keys", &format!("\u{feff}{{\"keys\": [{key}]}}\r\n"));
            tokio::time::sleep(Duration::from_secs(10)).await;
            assert_eq!(clients.get().signers["p"].keys()[0].0.as_deref(), Some(id));
            assert_eq!(clients.get().key_sets.files().error, None, "n1");

            write("keys", "<html>");
            write("clients.toml", &(client.replace("'a'", &format!("'{id}'")) + signer));
            tokio::time::sleep(Duration::from_secs(10)).await;
            let known = clients.get_and_update();
            assert!(known.by_certificate(id).is_some() && known.by_certificate("a").is_none());
            assert_eq!(known.signers["p"].keys()[0].0.as_deref(), Some(id));
            assert!(known.key_sets.files().error.unwrap().contains("not JSON"));
            tokio::time::sleep(Duration::from_secs(10)).await;
            assert!(!clients.has_changed(), "retries must not wake the streams");
        }
        write("keys", r#"{"keys": []}"#);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(clients.get().signers["p"].keys().is_empty(), "an empty set withdraws the last key");
        assert!(clients.get().key_sets.files().error.unwrap().contains("no public key"));
    }

    #[cfg(unix)]
    #[tokio::test(start_paused = true)]
    async fn tokens_that_others_can_read_are_not_used_but_their_hashes_are() {
        use std::os::unix::fs::PermissionsExt as _;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("clients.toml");
        let allow = |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let write =
            |how: &str| std::fs::write(&path, format!("[[client]]\nname = \"a\"\nrole = \"read\"\n{how}")).unwrap();
        write("token = \"0123456789abcdef\"");
        allow(0o644);
        assert!(follow(path.clone(), None, "n1").err().unwrap().to_string().contains("chmod 600"));
        allow(0o600);
        let mut clients = follow(path.clone(), None, "n1").unwrap();
        allow(0o644);
        write("token = \"0123456789abcdeX\"");
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(clients.get_and_update().by_token(b"0123456789abcdef").is_some());
        allow(0o600);
        clients.changed().await.unwrap();
        assert!(clients.get().by_token(b"0123456789abcdeX").is_some());
        allow(0o644);
        write(&format!("sha256 = \"{}\"", "0".repeat(64)));
        follow(path.clone(), None, "n1").unwrap();
    }
}
