//! The key sets of all signers, from files and from providers. They outlast a reload of the file of clients.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dist_agent_core::node_support::text_file;
use jsonwebtoken::Algorithm;

use super::download::{Download, Source};
use super::keys::{Keys, key_set, no_usable_key};
use crate::followed_file::NamedFiles;

#[derive(Clone, Default)]
struct Sets {
    files: HashMap<(PathBuf, Option<Algorithm>), Keys>,
    downloads: HashMap<Source, Arc<Download>>,
}

/// A file that becomes invalid keeps its previous keys, because a failed copy must neither lock users out nor delay the
/// removal of a client. A valid set without keys withdraws them all.
#[derive(Clone, Default)]
pub(super) struct KeySets {
    previous: Sets,
    current: Sets,
    error: Option<String>,
    /// The folder for the copies of fetched sets.
    folder: Option<PathBuf>,
}

impl KeySets {
    pub(super) fn new(folder: Option<PathBuf>) -> Self {
        Self { folder, ..Self::default() }
    }

    /// Ends the downloads that no signer uses any more. Returns the sets with which the next reload begins.
    pub(super) fn for_reload(&mut self) -> Self {
        self.previous = Sets::default();
        Self { previous: self.current.clone(), ..Self::new(self.folder.clone()) }
    }

    pub(super) fn read(&mut self, path: &Path, only: Option<Algorithm>) -> Result<Keys, String> {
        let source = (path.to_owned(), only);
        let is_empty = || format!("`jwks_file` {}: {}", path.display(), no_usable_key(only));
        let keys = match (read_key_set(path, only), self.previous.files.get(&source)) {
            (Ok(keys), None) if keys.is_empty() => return Err(is_empty()),
            (Ok(keys), Some(_)) if keys.is_empty() => {
                self.error = Some(format!("{} (its earlier keys have ended, and all other changes apply)", is_empty()));
                keys
            }
            (Err(error), Some(previous)) => {
                self.error = Some(format!("{error} (changes to the other files still apply)"));
                previous.clone()
            }
            (read, _) => read?,
        };
        self.current.files.insert(source, keys.clone());
        Ok(keys)
    }

    pub(super) fn download(&mut self, source: Source) -> Result<Arc<Download>, String> {
        let download = match self.current.downloads.get(&source).or(self.previous.downloads.get(&source)) {
            Some(running) => running.clone(),
            None => Arc::new(Download::start(&source, self.folder.as_deref())?),
        };
        self.current.downloads.insert(source, download.clone());
        Ok(download)
    }

    pub(super) fn files(&self) -> NamedFiles {
        let mut paths: Vec<_> = self.current.files.keys().map(|(path, _)| path.clone()).collect();
        paths.sort();
        // Fetched keys apply immediately. The reload ends the streams of a withdrawn key.
        let changes = self.current.downloads.values().map(|download| download.changes()).sum();
        NamedFiles { paths, changes, error: self.error.clone() }
    }
}

fn read_key_set(path: &Path, only: Option<Algorithm>) -> Result<Keys, String> {
    if path.to_string_lossy().contains("://") {
        return Err("`jwks_file` is a URL: give it as `jwks_uri`".into());
    }
    let text = text_file::read(path).map_err(|error| format!("`jwks_file` {error}"))?;
    key_set(&text, only).map_err(|reason| format!("`jwks_file` {}: {reason}", path.display()))
}
