//! The interface to the *engine*, the library that keeps rows in sorted files. Only the module `lsm` names that
//! library. Its files never cross the network, so each node may use another engine, or none.
//!
//! All functions block. An error of the kind `InvalidData` means that a file is damaged or missing. After an error for
//! which `disk::is_transient` holds, the call has left no files behind, and can be repeated.

#[cfg(feature = "disk")]
mod lsm;
#[cfg(any(test, feature = "test-store"))]
mod simulated;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Returns the engine for the real disk, which keeps each table in a subdirectory of `dir`. This call does no I/O.
#[cfg(feature = "disk")]
pub(crate) fn system(dir: PathBuf, cache_bytes: u64) -> Option<Arc<dyn Engine>> {
    Some(Arc::new(lsm::LsmEngine::new(dir, cache_bytes)))
}

/// Returns `None`, because the engine needs the feature `disk`.
#[cfg(not(feature = "disk"))]
pub(crate) fn system(_dir: PathBuf, _cache_bytes: u64) -> Option<Arc<dyn Engine>> {
    None
}

/// Opens the table in `dir` for a salvage, and adds a line to `damage` for each damaged place.
#[cfg(feature = "disk")]
pub(crate) fn remains(dir: &Path, damage: &mut Vec<String>) -> io::Result<Box<dyn Remains>> {
    Ok(Box::new(lsm::remains::TreeRemains::read(dir, damage)))
}

#[cfg(not(feature = "disk"))]
pub(crate) fn remains(_dir: &Path, _damage: &mut Vec<String>) -> io::Result<Box<dyn Remains>> {
    Err(io::Error::other("this program cannot read tables; build it with the feature `disk`"))
}

/// Returns an engine for tests, which keeps each table in one file in `dir`.
#[cfg(any(test, feature = "test-store"))]
pub(crate) fn simulated(disk: Arc<dyn crate::disk::Disk>, dir: PathBuf) -> Arc<dyn Engine> {
    Arc::new(simulated::SimulatedEngine { disk, dir })
}

/// A key and its value.
pub(crate) type Row = (Arc<[u8]>, Arc<[u8]>);
/// A key and its new value. `None` deletes the row.
pub(crate) type Change = (Arc<[u8]>, Option<Arc<[u8]>>);

/// Checks every byte of one file, and returns the file's size.
pub(crate) type FileCheck = Box<dyn FnOnce() -> io::Result<u64> + Send>;

/// The files of all tables of a node, and their common cache.
pub(crate) trait Engine: Send + Sync {
    /// Creates an empty table that survives a crash. Returns `AlreadyExists` if `list` contains the name.
    fn create(&self, name: &str) -> io::Result<Box<dyn Files>>;
    /// Like `create`, but the new table has the rows of the table `from`, which must not change during the call. The
    /// two tables may share space on the disk, but are otherwise independent.
    fn fork(&self, from: &str, name: &str) -> io::Result<Box<dyn Files>>;
    /// Opens a table that exists, and is not open.
    fn open(&self, name: &str) -> io::Result<Box<dyn Files>>;
    /// Removes a table that is not open. It may be incomplete or missing. Its views keep working, and `list` may
    /// contain its name until they are dropped.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Returns the names of all tables, including incomplete ones.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Returns a check for each file of a table, which may be open and changing. A check changes nothing, and keeps no
    /// file on the disk. If a compaction has replaced its file meanwhile, the check passes.
    fn checks(&self, name: &str) -> io::Result<Vec<FileCheck>>;
    /// Runs all checks of a table, and returns the size of its files.
    fn verify(&self, name: &str) -> io::Result<u64> {
        self.checks(name)?.into_iter().map(|check| check()).sum()
    }
    fn cache(&self) -> CacheStats;
}

/// The files of one table. One write and one compaction may run at the same time. If one fails, it may wait for the
/// other before it returns.
pub(crate) trait Files: Send + Sync {
    /// Returns the rows as they are now.
    fn view(&self) -> Arc<dyn View>;
    /// Stores all changes durably, or none of them. Their keys must be in ascending order, and not empty.
    fn write(&self, changes: &mut dyn Iterator<Item = io::Result<Change>>) -> io::Result<()>;
    /// Merges a few files, so that reads stay fast. Returns `false` if there was nothing to do.
    fn compact(&self) -> io::Result<bool>;
    /// Merges the unmerged writes, even if they are too few for [`Files::compact`].
    fn merge(&self) -> io::Result<()>;
    /// Rewrites all files without their deleted and replaced rows.
    fn compact_all(&self) -> io::Result<()>;
    /// Returns the files that compactions have replaced, but that views still keep on the disk.
    fn replaced_files(&self) -> Vec<PathBuf>;
    /// Never waits for the disk.
    fn stats(&self) -> FileStats;
}

/// The rows of a table at one moment. A view keeps only the files of that moment on the disk.
pub(crate) trait View: Send + Sync {
    fn get(&self, key: &[u8]) -> io::Result<Option<Arc<[u8]>>>;
    /// Returns how many blocks of this table have missed the cache so far; `None` if there is no cache.
    fn cache_misses(&self) -> Option<usize> {
        None
    }
    /// Returns the rows from `start` up to, but not including, `end`. The iterator ends after an error.
    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = io::Result<Row>>>;
}

/// The rows of a damaged table. A row is returned only if no damaged block can have replaced or deleted it.
pub(crate) trait Remains: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Arc<[u8]>>, Unreadable>;
    /// Like [`View::range`], but the iterator continues after an error.
    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = Result<Row, Unreadable>> + '_>;
}

/// A damaged block may have had the wanted rows.
#[cfg_attr(not(feature = "disk"), allow(dead_code, reason = "only the engine finds damaged blocks"))]
pub(crate) struct Unreadable;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FileStats {
    pub(crate) bytes: u64,
    /// The number of writes whose files no compaction has merged yet.
    pub(crate) unmerged: usize,
    /// The size of the files that [`Files::merge`] would rewrite.
    pub(crate) merge_bytes: u64,
    /// Whether the files still record a deletion.
    pub(crate) has_deletions: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CacheStats {
    pub(crate) bytes: u64,
    /// The blocks that were found in the cache. Like `misses`, this number never falls.
    pub(crate) hits: u64,
    pub(crate) misses: u64,
}

#[cfg(test)]
mod tests;
