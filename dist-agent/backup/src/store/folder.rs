//! A store in a folder, with one file for each object.

use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use super::{Object, Store, check_folder, check_name, check_size, failed};
use crate::syncing::SyncingWriter;

/// How often a write creates its folder, if concurrent deletions keep removing the empty folder.
const MAX_CREATIONS: usize = 100;

/// A folder. On Unix, only the owner can read its files.
pub(super) struct Folder {
    /// An absolute path.
    root: PathBuf,
}

impl Folder {
    pub(super) fn open(path: &str) -> io::Result<Self> {
        let root: PathBuf = std::path::absolute(path)?.components().collect();
        if fs::metadata(&root).is_ok_and(|metadata| !metadata.is_dir()) {
            return Err(io::Error::other(format!("{path} is a file; give a folder, or s3://BUCKET/PREFIX")));
        }
        Ok(Self { root })
    }

    fn path(&self, name: &str) -> io::Result<PathBuf> {
        check_name(name).map(|()| self.root.join(name))
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        check_size(bytes.len() as u64)?;
        let path = self.path(name)?;
        let partial = create_partial(&path)?;
        SyncingWriter::new(partial.as_file()).write_all(bytes)?;
        partial.as_file().sync_all()?;
        partial.persist(&path)?;
        self.sync_folders_of(&path)
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let path = self.path(name)?;
        if_found(fs::metadata(&path).and_then(|metadata| check_size(metadata.len())).and_then(|()| fs::read(&path)))
    }

    fn walk(&self, folder: &str) -> io::Result<Vec<Object>> {
        check_folder(folder)?;
        let (mut objects, mut folders) = (Vec::new(), vec![folder.to_owned()]);
        while let Some(folder) = folders.pop() {
            let Some(entries) = if_found(fs::read_dir(self.root.join(&folder)))? else { continue };
            for entry in entries {
                let Some(entry) = if_found(entry)? else { break };
                let name = format!("{folder}{}", entry.file_name().to_string_lossy());
                // A mounted volume often has this folder, which only root can read.
                if name == "lost+found" {
                    continue;
                }
                let Some(metadata) = if_found(fs::metadata(entry.path()))? else { continue };
                if metadata.is_dir() {
                    folders.push(name + "/");
                } else {
                    objects.push(Object { name, bytes: metadata.len(), modified: metadata.modified()? });
                }
            }
        }
        objects.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.path(name)?;
        if_found(fs::remove_file(&path))?;
        // As in a bucket, a folder disappears with its last object.
        for folder in path.ancestors().skip(1) {
            if folder == self.root.as_path() || fs::remove_dir(folder).is_err() {
                break;
            }
        }
        self.sync_folders_of(&path)
    }

    /// Syncs all folders up to the root, because another writer may have created one, and died before its own sync.
    fn sync_folders_of(&self, path: &Path) -> io::Result<()> {
        for folder in path.ancestors().skip(1).take_while(|folder| folder.starts_with(&self.root)) {
            if_found(sync_folder(folder))?;
        }
        Ok(())
    }
}

impl Store for Folder {
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.write(name, bytes).map_err(|error| failed("write", self, name, &error))
    }

    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.read(name).map_err(|error| failed("read", self, name, &error))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<Object>> {
        self.walk(folder).map_err(|error| failed("list", self, folder, &error))
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.remove(name).map_err(|error| failed("delete", self, name, &error))
    }
}

impl fmt::Display for Folder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.root.display())
    }
}

/// Creates a temporary file beside `path`. Dropping the result deletes the file.
fn create_partial(path: &Path) -> io::Result<NamedTempFile> {
    let folder = path.parent().unwrap_or(path);
    let prefix = format!("{}.", path.file_name().unwrap_or_default().to_string_lossy());
    let create = || {
        create_folder(folder)?;
        tempfile::Builder::new().prefix(&prefix).suffix(".partial").tempfile_in(folder)
    };
    for _ in 1..MAX_CREATIONS {
        if let Some(file) = if_found(create())? {
            return Ok(file);
        }
    }
    create()
}

/// Creates a folder and its missing parents durably.
fn create_folder(folder: &Path) -> io::Result<()> {
    let Some(parent) = folder.parent().filter(|_| !folder.is_dir()) else { return Ok(()) };
    create_folder(parent)?;
    let builder = &mut DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(builder, 0o700);
    match builder.create(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => sync_folder(parent),
    }
}

/// Makes the entries of a folder durable. Windows and some network file systems have no such operation.
fn sync_folder(folder: &Path) -> io::Result<()> {
    if cfg!(windows) {
        return Ok(());
    }
    match File::open(folder)?.sync_all() {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
