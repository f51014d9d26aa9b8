//! A disk wrapper that reports failed writes and syncs, so that the node can stop. The node must stop for two reasons.
//! After such a failure, the content of the disk is unknown. And openraft shuts down after any storage error, so the
//! replica would never make progress again. Two kinds of errors are temporary, and are not reported: a full disk, and
//! too many open files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Disk, DiskFile, DiskLock, is_transient};

/// Receives a description of each failure.
pub(crate) type OnFailure = Arc<dyn Fn(&str) + Send + Sync>;

/// A disk that reports failed writes and syncs.
pub(crate) struct GuardedDisk {
    disk: Arc<dyn Disk>,
    on_failure: OnFailure,
}

struct GuardedFile {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    on_failure: OnFailure,
}

impl GuardedDisk {
    pub(crate) fn new(disk: Arc<dyn Disk>, on_failure: OnFailure) -> Self {
        Self { disk, on_failure }
    }

    fn guarded(&self, file: Arc<dyn DiskFile>, path: &Path) -> Arc<dyn DiskFile> {
        Arc::new(GuardedFile { file, path: path.to_owned(), on_failure: self.on_failure.clone() })
    }
}

fn report_failure<T>(result: io::Result<T>, action: &str, path: &Path, on_failure: &OnFailure) -> io::Result<T> {
    if let Err(error) = &result
        && !is_transient(error)
    {
        on_failure(&format!("cannot {action} {}: {error}", path.display()));
    }
    result
}

impl Disk for GuardedDisk {
    fn overwrite_in_place(&self, dir: &Path) {
        self.disk.overwrite_in_place(dir);
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        report_failure(self.disk.create_dir_all(dir), "create", dir, &self.on_failure)
    }

    /// Errors are not passed to `on_failure`, because only the caller knows whether a missing file is a problem.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.guarded(self.disk.open(path)?, path))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = report_failure(self.disk.create(path), "create", path, &self.on_failure)?;
        Ok(self.guarded(file, path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        report_failure(self.disk.rename(from, to), "rename", from, &self.on_failure)
    }

    /// Errors are not passed to `on_failure`, because a leftover file is removed when the node next starts.
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        report_failure(self.disk.sync_dir(dir), "sync", dir, &self.on_failure)
    }

    fn lock(&self, path: &Path) -> io::Result<DiskLock> {
        self.disk.lock(path)
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open_to_read(path)
    }

    fn discard(&self, path: &Path, offset: u64, length: u64) {
        self.disk.discard(path, offset, length);
    }

    fn occupied_bytes(&self, path: &Path) -> u64 {
        self.disk.occupied_bytes(path)
    }

    fn available_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.disk.available_bytes(dir)
    }
}

impl DiskFile for GuardedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        report_failure(self.file.write_at(bytes, offset), "write", &self.path, &self.on_failure)
    }

    fn sync(&self) -> io::Result<()> {
        report_failure(self.file.sync(), "sync", &self.path, &self.on_failure)
    }
}

#[cfg(test)]
mod tests {

    use checked_locks::Mutex;

    use super::*;
    use crate::disk::faulty::{Fault, FaultyDisk};

    #[test]
    fn failed_writes_and_syncs_are_reported_unless_transient() {
        let reported = Arc::new(Mutex::new(Vec::new()));
        let to = reported.clone();
        let faulty = FaultyDisk::default();
        let disk = GuardedDisk::new(Arc::new(faulty.clone()), Arc::new(move |what| to.lock().push(what.to_owned())));
        let path = Path::new("/snapshots/one");
        let file = disk.create(path).unwrap();
        let actions: [(&str, &dyn Fn() -> io::Result<()>); 4] = [
            ("write", &|| file.write_at(b"x", 0)),
            ("sync", &|| file.sync()),
            ("rename", &|| disk.rename(path, path)),
            ("create", &|| disk.create(path).map(drop)),
        ];
        for (name, act) in actions {
            act().unwrap();
            assert!(reported.lock().is_empty(), "{name} has succeeded");
            faulty.fail_at(faulty.operations(), Fault::Fail);
            act().unwrap_err();
            let what = reported.lock().pop().unwrap();
            assert!(what.starts_with(&format!("cannot {name} /snapshots/one")), "{what}");
        }
        faulty.set_capacity(Some(0));
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded] {
            faulty.refuse_as(kind);
            assert_eq!(file.write_at(&[0; 100], 0).unwrap_err().kind(), kind);
        }
        faulty.refuse_files(true);
        assert!(disk.create(path).is_err() && disk.sync_dir(Path::new("/snapshots")).is_err());
        assert!(reported.lock().is_empty());
    }
}
