//! A trivial engine for tests, which runs on any `Disk`. A table is one file, and each write replaces that file.
//!
//! The file has the rows in order, and then a checksum. Each key and each value follows its length. The keys stay in
//! memory, but every read of a row goes to the disk, so that it notices damage.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use checked_locks::Mutex;
use crc32c::crc32c;

use super::{CacheStats, Change, Engine, FileCheck, FileStats, Files, Row, View};
use crate::disk::{Disk, DiskFile};

/// The end of the name of a file that is still being written.
const UNFINISHED: &str = ".new";
/// The number of writes after which `compact` reports that it has merged them.
const MERGE_AT: usize = 4;

type Rows = BTreeMap<Arc<[u8]>, Arc<[u8]>>;

#[derive(Clone)]
pub(super) struct SimulatedEngine {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
}

impl SimulatedEngine {
    fn unfinished(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}{UNFINISHED}"))
    }

    fn load(&self, name: &str) -> io::Result<Arc<Content>> {
        let path = self.dir.join(name);
        let file = self.disk.open_to_read(&path).map_err(|error| read_error(&path, error))?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(&mut bytes, 0)?;
        Content::parse(path, file, &bytes)
    }

    fn store(&self, name: &str, rows: &Rows) -> io::Result<Arc<Content>> {
        let mut bytes = Vec::new();
        for field in rows.iter().flat_map(|(key, value)| [key, value]) {
            bytes.extend_from_slice(&(field.len() as u32).to_le_bytes());
            bytes.extend_from_slice(field);
        }
        // Invert the checksum, so that a file of zeros is invalid.
        bytes.extend_from_slice(&(!crc32c(&bytes)).to_le_bytes());
        let (path, unfinished) = (self.dir.join(name), self.unfinished(name));
        let file = self.disk.create(&unfinished)?;
        file.write_at(&bytes, 0)
            .and_then(|()| file.sync())
            .and_then(|()| self.disk.rename(&unfinished, &path))
            .or_else(|error| self.disk.remove(&unfinished).and(Err(error)))?;
        // After the rename, the outcome is unknown, so an error must not look transient.
        self.disk.sync_dir(&self.dir).map_err(io::Error::other)?;
        Content::parse(path, file, &bytes)
    }

    fn files(&self, name: &str, content: Arc<Content>) -> Box<dyn Files> {
        let stats = Mutex::new(FileStats { bytes: content.bytes, ..FileStats::default() });
        Box::new(SimulatedFiles { engine: self.clone(), name: name.to_owned(), content: Mutex::new(content), stats })
    }

    fn file_names(&self) -> io::Result<Vec<String>> {
        match self.disk.list(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            result => result,
        }
    }
}

fn table_of(file: &str) -> &str {
    file.strip_suffix(UNFINISHED).unwrap_or(file)
}

impl Engine for SimulatedEngine {
    fn create(&self, name: &str) -> io::Result<Box<dyn Files>> {
        if self.list()?.iter().any(|table| table == name) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        self.disk.create_dir_all(&self.dir)?;
        Ok(self.files(name, self.store(name, &Rows::new())?))
    }

    fn fork(&self, from: &str, name: &str) -> io::Result<Box<dyn Files>> {
        if self.list()?.iter().any(|table| table == name) {
            return Err(ErrorKind::AlreadyExists.into());
        }
        Ok(self.files(name, self.store(name, &self.load(from)?.rows()?)?))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Files>> {
        let content = self.load(name)?;
        // The previous process may have ended between its rename and its sync.
        self.disk.sync_dir(&self.dir)?;
        Ok(self.files(name, content))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let files = self.file_names()?;
        files.iter().filter(|file| table_of(file) == name).try_for_each(|file| self.disk.remove(&self.dir.join(file)))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names: Vec<_> = self.file_names()?.iter().map(|file| table_of(file).to_owned()).collect();
        names.sort();
        names.dedup();
        Ok(names)
    }

    fn checks(&self, name: &str) -> io::Result<Vec<FileCheck>> {
        let (engine, name) = (self.clone(), name.to_owned());
        Ok(vec![Box::new(move || Ok(engine.load(&name)?.bytes))])
    }

    fn cache(&self) -> CacheStats {
        CacheStats::default()
    }
}

struct SimulatedFiles {
    engine: SimulatedEngine,
    name: String,
    content: Mutex<Arc<Content>>,
    /// The file never needs a compaction. But these numbers behave as if it did, so that callers compact it.
    stats: Mutex<FileStats>,
}

impl Files for SimulatedFiles {
    fn view(&self) -> Arc<dyn View> {
        Arc::new(SimulatedView(self.content.lock().clone()))
    }

    fn write(&self, changes: &mut dyn Iterator<Item = io::Result<Change>>) -> io::Result<()> {
        let old = self.content.lock().clone();
        let mut rows = old.rows()?;
        let (mut previous, mut has_deletions) = (Arc::default(), false);
        for change in changes {
            let (key, value) = change?;
            if key <= previous {
                return Err(io::Error::new(ErrorKind::InvalidInput, "keys must be in ascending order, and not empty"));
            }
            has_deletions |= value.is_none();
            match value {
                Some(value) => rows.insert(key.clone(), value),
                None => rows.remove(&key),
            };
            previous = key;
        }
        let content = self.engine.store(&self.name, &rows)?;
        let mut stats = self.stats.lock();
        stats.bytes = content.bytes;
        stats.unmerged += 1;
        stats.has_deletions |= has_deletions;
        *self.content.lock() = content;
        Ok(())
    }

    fn compact(&self) -> io::Result<bool> {
        let mut stats = self.stats.lock();
        let is_due = stats.unmerged >= MERGE_AT;
        if is_due {
            stats.unmerged = 0;
        }
        Ok(is_due)
    }

    fn merge(&self) -> io::Result<()> {
        self.stats.lock().unmerged = 0;
        Ok(())
    }

    fn compact_all(&self) -> io::Result<()> {
        let mut stats = self.stats.lock();
        *stats = FileStats { bytes: stats.bytes, ..FileStats::default() };
        Ok(())
    }

    fn replaced_files(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    fn stats(&self) -> FileStats {
        *self.stats.lock()
    }
}

/// An open file and its index. The file stays readable after it is replaced or removed.
struct Content {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    bytes: u64,
    entries: Vec<Entry>,
}

struct Entry {
    key: Arc<[u8]>,
    /// The row's position in the file. The value is at its end.
    row: Range<usize>,
    value_bytes: usize,
    checksum: u32,
}

impl Content {
    fn parse(path: PathBuf, file: Arc<dyn DiskFile>, bytes: &[u8]) -> io::Result<Arc<Self>> {
        let entries = entries(bytes).ok_or_else(|| damaged(&path))?;
        Ok(Arc::new(Self { path, file, bytes: bytes.len() as u64, entries }))
    }

    fn rows(&self) -> io::Result<Rows> {
        (0..self.entries.len()).map(|index| self.read(index)).collect()
    }

    fn read(&self, index: usize) -> io::Result<Row> {
        let entry = &self.entries[index];
        let mut row = vec![0; entry.row.len()];
        self.file.read_at(&mut row, entry.row.start as u64).map_err(|error| read_error(&self.path, error))?;
        if crc32c(&row) != entry.checksum {
            return Err(damaged(&self.path));
        }
        Ok((entry.key.clone(), row[row.len() - entry.value_bytes..].into()))
    }
}

/// Returns the index of a file's rows, or `None` if the file is damaged.
fn entries(bytes: &[u8]) -> Option<Vec<Entry>> {
    let (rows, _) = bytes.split_last_chunk().filter(|(rows, sum)| !crc32c(rows) == u32::from_le_bytes(**sum))?;
    let (mut entries, mut start) = (Vec::new(), 0);
    while start < rows.len() {
        let (key, rest) = split_field(&rows[start..])?;
        let (value, rest) = split_field(rest)?;
        let row = start..rows.len() - rest.len();
        start = row.end;
        entries.push(Entry { key: key.into(), checksum: crc32c(&rows[row.clone()]), row, value_bytes: value.len() });
    }
    Some(entries)
}

fn split_field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

struct SimulatedView(Arc<Content>);

impl View for SimulatedView {
    fn get(&self, key: &[u8]) -> io::Result<Option<Arc<[u8]>>> {
        let index = self.0.entries.binary_search_by(|entry| (*entry.key).cmp(key)).ok();
        index.map(|index| Ok(self.0.read(index)?.1)).transpose()
    }

    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = io::Result<Row>>> {
        let index_of = |key: &[u8]| self.0.entries.partition_point(|entry| *entry.key < *key);
        let (content, mut has_failed) = (self.0.clone(), false);
        Box::new((index_of(start)..index_of(end)).filter_map(move |index| {
            let row = (!has_failed).then(|| content.read(index))?;
            has_failed = row.is_err();
            Some(row)
        }))
    }
}

/// A file that is missing or too short counts as damaged.
fn read_error(path: &Path, error: io::Error) -> io::Error {
    if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) { damaged(path) } else { error }
}

fn damaged(path: &Path) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{} is damaged or missing", path.display()))
}
