//! Stores the bytes of a snapshot. A snapshot of at most [`MAX_INLINE_BYTES`] is collected in memory, and later becomes
//! a record of the write-ahead log. A larger one is written to a file.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use checked_locks::AtomicBool;

use crate::disk::{Disk, DiskFile};
use crate::runtime::threads::Threads;

/// The maximum size of a snapshot that is stored inline, as a record of the write-ahead log. Larger snapshots get their
/// own file. Writing a file takes three syncs, which is too expensive for a small snapshot.
pub(super) const MAX_INLINE_BYTES: usize = 64 << 10;
/// The size of the buffers for writing and reading a file.
const BUFFER_BYTES: usize = 256 << 10;
/// How many bytes are written between two syncs. One big sync at the end of a large file would stall the syncs of the
/// log, which is on the same disk.
const SYNC_BYTES: u64 = 1 << 20;
/// The suffix of a file's name while the file is incomplete.
pub(super) const UNFINISHED: &str = ".tmp";

/// The folder with the snapshots of a node.
#[derive(Clone)]
pub(super) struct SnapshotDir {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
}

/// The bytes of a complete snapshot.
#[derive(Clone)]
pub(super) enum Source {
    Inline(Bytes),
    File(Arc<SnapshotFile>),
}

/// The file of a snapshot. The file is removed when its last handle is dropped, unless `kept` is set. `kept` is set
/// while the log points to the file. The file is open only while it is being read, because a node may have one file per
/// replica, and the number of open files is limited.
pub(super) struct SnapshotFile {
    threads: Threads,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    length: u64,
    kept: AtomicBool,
    /// Whether readers free the disk space of the bytes that they have read.
    is_consumed: AtomicBool,
}

impl SnapshotFile {
    /// Finds the file to which the log points, and reads its length.
    pub(super) fn find(files: &SnapshotDir, threads: &Threads, name: &str) -> io::Result<Self> {
        let mut file = Self::without_length(files, threads, name);
        checked_locks::blocking();
        file.length = files.disk.open_to_read(&file.path)?.len()?;
        Ok(file)
    }

    /// Returns a handle of a file, and does not read the file's length. The handle can be used to write or remove the
    /// file.
    pub(super) fn without_length(files: &SnapshotDir, threads: &Threads, name: &str) -> Self {
        let (threads, disk, path) = (threads.clone(), files.disk.clone(), files.dir.join(name));
        Self { threads, disk, path, length: 0, kept: AtomicBool::new(true), is_consumed: AtomicBool::new(false) }
    }

    pub(super) fn name(&self) -> String {
        self.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
    }

    /// Sets whether the file stays on disk when its last handle is dropped. Call `keep(true)` before you make the log
    /// point to the file.
    pub(super) fn keep(&self, kept: bool) {
        self.kept.store(kept, Ordering::Release);
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        let (disk, path) = (self.disk.clone(), std::mem::take(&mut self.path));
        if self.kept.load(Ordering::Acquire) {
            return;
        }
        // Delete the file on a thread for blocking work. Deleting a large file can take long, and `drop` may run on a
        // network thread.
        drop(self.threads.spawn(move || {
            if let Err(error) = disk.remove(&path) {
                // The next start of the node removes the file.
                tracing::debug!(file = %path.display(), %error, "unused snapshot file not removed");
            }
        }));
    }
}

impl Source {
    pub(super) fn length(&self) -> u64 {
        match self {
            Self::Inline(bytes) => bytes.len() as u64,
            Self::File(file) => file.length,
        }
    }

    /// Reads exactly `length` bytes at `offset`. Fails if the snapshot ends earlier.
    pub(super) fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        match self {
            Self::Inline(bytes) => {
                let start = usize::try_from(offset).map_err(io::Error::other)?;
                let end = start.checked_add(length).filter(|&end| end <= bytes.len());
                end.map(|end| bytes.slice(start..end)).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
            }
            Self::File(file) => {
                let mut bytes = vec![0; length];
                file.disk.open_to_read(&file.path)?.read_at(&mut bytes, offset)?;
                Ok(bytes.into())
            }
        }
    }

    /// Makes a temporary file shrink while it is read. Afterwards, each byte can be read only once.
    pub(super) fn consume(&self) {
        if let Self::File(file) = self {
            file.is_consumed.store(!file.kept.load(Ordering::Acquire), Ordering::Release);
        }
    }

    /// Returns a reader that begins at the first byte and has its own buffer.
    pub(super) fn reader(&self) -> SourceReader {
        SourceReader { source: self.clone(), offset: 0, buffer: Bytes::new() }
    }
}

/// Reads a snapshot from its beginning to its end.
pub(super) struct SourceReader {
    source: Source,
    offset: u64,
    buffer: Bytes,
}

impl Read for SourceReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.buffer.is_empty() {
            let left = self.source.length() - self.offset;
            let length = usize::try_from(left).unwrap_or(usize::MAX).min(BUFFER_BYTES);
            self.buffer = self.source.read(self.offset, length)?;
            if let Source::File(file) = &self.source
                && file.is_consumed.load(Ordering::Acquire)
            {
                file.disk.discard(&file.path, self.offset, length as u64);
            }
            self.offset += length as u64;
        }
        let taken = self.buffer.split_to(into.len().min(self.buffer.len()));
        into[..taken.len()].copy_from_slice(&taken);
        Ok(taken.len())
    }
}

/// A rate limiter. It takes the number of bytes that were just written, and returns how long the writer must sleep.
pub(super) type Pace = Arc<dyn Fn(u64) -> Duration + Send + Sync>;

/// A file that is being written. The fields are dropped in declaration order, so the file is closed before it is
/// removed.
struct Unfinished {
    open: Arc<dyn DiskFile>,
    file: SnapshotFile,
}

/// A sequential writer for a snapshot. It buffers the bytes in memory, and spills them to a file once they exceed
/// [`MAX_INLINE_BYTES`]. If the spool is dropped before it is finished, it leaves no file behind.
pub(super) struct Spool {
    threads: Threads,
    /// Limits the rate at which a file is written: the writing thread sleeps between two writes.
    paced: Option<Pace>,
    /// The folder and the name for the file of a large snapshot. It is `None` for an in-memory store, where even a
    /// large snapshot has no file.
    destination: Option<(SnapshotDir, String)>,
    file: Option<Unfinished>,
    buffer: Vec<u8>,
    /// The number of bytes in the file.
    written: u64,
    synced: u64,
}

impl Spool {
    /// Creates an empty spool. `name` is the final name of the file, and must be unique.
    pub(super) fn new(threads: Threads, files: Option<SnapshotDir>, name: String) -> Self {
        let destination = files.map(|files| (files, name));
        Self { threads, paced: None, destination, file: None, buffer: Vec::new(), written: 0, synced: 0 }
    }

    /// Limits the rate at which the file is written.
    pub(super) fn paced(self, pace: Pace) -> Self {
        Self { paced: Some(pace), ..self }
    }

    pub(super) fn length(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Completes the snapshot. If the snapshot has a file, syncs the file and renames it to its final name.
    pub(super) fn finish(mut self) -> io::Result<Source> {
        if self.file.is_some() {
            self.write_out()?;
        }
        let Some(unfinished) = self.file.take() else {
            return Ok(Source::Inline(std::mem::take(&mut self.buffer).into()));
        };
        unfinished.open.sync()?;
        let Unfinished { open, mut file } = unfinished;
        drop(open);
        let path = file.path.with_extension("");
        file.disk.rename(&file.path, &path)?;
        // Update the path immediately, so that `drop` removes the renamed file if a later step fails.
        file.path = path;
        file.length = self.written;
        if let Some(dir) = file.path.parent() {
            file.disk.sync_dir(dir)?;
        }
        Ok(Source::File(Arc::new(file)))
    }

    fn create_file(&self, files: &SnapshotDir, name: &str) -> io::Result<Unfinished> {
        let file = SnapshotFile::without_length(files, &self.threads, &format!("{name}{UNFINISHED}"));
        let open = files.disk.create(&file.path)?;
        file.keep(false);
        Ok(Unfinished { open, file })
    }

    fn write_out(&mut self) -> io::Result<()> {
        if self.file.is_none()
            && let Some((files, name)) = &self.destination
        {
            self.file = Some(self.create_file(files, name)?);
        }
        let Some(Unfinished { open: file, .. }) = &self.file else { return Ok(()) };
        file.write_at(&self.buffer, self.written)?;
        self.written += self.buffer.len() as u64;
        let wait = self.paced.as_ref().map_or(Duration::ZERO, |pace| pace(self.buffer.len() as u64));
        self.buffer.clear();
        if self.written - self.synced >= SYNC_BYTES {
            file.sync()?;
            self.synced = self.written;
        }
        if !wait.is_zero() {
            self.threads.sleep(wait);
        }
        Ok(())
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.destination.is_none() {
            self.buffer.extend_from_slice(bytes);
            return Ok(bytes.len());
        }
        let limit = if self.file.is_some() { BUFFER_BYTES } else { MAX_INLINE_BYTES };
        if self.buffer.len() + bytes.len() > limit && !self.buffer.is_empty() {
            self.write_out()?;
        }
        let taken =
            if self.file.is_some() { bytes.len().min(BUFFER_BYTES) } else { bytes.len().min(MAX_INLINE_BYTES + 1) };
        self.buffer.extend_from_slice(&bytes[..taken]);
        if self.file.is_none() && self.buffer.len() > MAX_INLINE_BYTES {
            self.write_out()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
