//! The store's part of a scrub (`replica/scrub.rs`): finds unused files, and remembers the time of the last scrub.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use super::Store;
use crate::storage::snapshot::is_unfinished;
use crate::transport::Body;
use crate::value::LogTime;

/// The file with the time of the last scrub: milliseconds as a little-endian `u64`. It needs no checksum, because a
/// wrong time only causes an early scrub.
const FILE: &str = "purged";

impl Store {
    /// Whether the store has a data directory.
    pub fn has_files(&self) -> bool {
        self.inner.files.is_some()
    }

    /// Returns the time of [`Store::set_scrubbed_at`]; `None` if it was never set, and time 0 if it cannot be read.
    pub async fn scrubbed_at(&self) -> Option<LogTime> {
        let (disk, path) = (self.inner.files.as_ref()?.disk.clone(), self.dir().join(FILE));
        let read = move || {
            let mut bytes = [0; 8];
            disk.open_to_read(&path)?.read_at(&mut bytes, 0).map(|()| LogTime::from_millis(u64::from_le_bytes(bytes)))
        };
        match self.threads().run(read).await.and_then(|read| read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(read.unwrap_or_default()),
        }
    }

    /// Stores the time at which the last complete scrub began.
    pub async fn set_scrubbed_at(&self, time: LogTime) -> io::Result<()> {
        self.replace_file(FILE, time.as_millis().to_le_bytes().into()).await
    }

    /// Reads the beginning of an advisory file in the data directory. After an error, the text is empty.
    pub(super) async fn read_text(&self, name: &str, max_bytes: u64) -> String {
        let Some(files) = &self.inner.files else { return String::new() };
        let (disk, path) = (files.disk.clone(), files.dir.join(name));
        let read = move || {
            let file = disk.open_to_read(&path)?;
            let mut bytes = vec![0; file.len()?.min(max_bytes) as usize];
            file.read_at(&mut bytes, 0).map(|()| String::from_utf8_lossy(&bytes).into_owned())
        };
        self.threads().run(read).await.and_then(|read| read).unwrap_or_default()
    }

    /// Writes a body to a new file in the folder `replaced`. Returns its path, unless the store is in memory.
    pub(crate) async fn keep_replaced(&self, name: &str, mut body: Box<dyn Body>) -> io::Result<Option<PathBuf>> {
        let Some(files) = &self.inner.files else { return Ok(None) };
        let (disk, dir, parent) = (files.disk.clone(), files.dir.join("replaced"), files.dir.clone());
        let (path, mut offset) = (dir.join(name), 0);
        let create = {
            let (disk, dir, path) = (disk.clone(), dir.clone(), path.clone());
            move || disk.create_dir_all(&dir).and_then(|()| disk.create(&path))
        };
        let file = self.threads().run(create).await??;
        let write = async {
            while let Some(chunk) = body.next().await? {
                let (file, at) = (file.clone(), offset);
                offset += chunk.len() as u64;
                self.threads().run(move || file.write_at(&chunk, at)).await??;
            }
            io::Result::Ok(())
        };
        let written = write.await;
        let finish = move || match written.and_then(|()| file.sync()) {
            Ok(()) => disk.sync_dir(&dir).and_then(|()| disk.sync_dir(&parent)).map(|()| Some(path)),
            // A partial copy would fill the disk.
            Err(error) => disk.remove(&path).and(Err(error)),
        };
        self.threads().run(finish).await?
    }

    /// Replaces a small file in the data directory atomically.
    pub(super) async fn replace_file(&self, name: &'static str, content: Vec<u8>) -> io::Result<()> {
        let store = self.clone();
        let write = move || {
            let Some(files) = &store.inner.files else { return Ok(()) };
            // This lock keeps `close` from unlocking the directory.
            let _writing = store.inner.writing.lock();
            store.wal().not_closed()?;
            let (path, unfinished) = (files.dir.join(name), files.dir.join(name).with_extension("tmp"));
            let file = files.disk.create(&unfinished)?;
            file.write_at(&content, 0)?;
            file.sync()?;
            files.disk.rename(&unfinished, &path)?;
            files.disk.sync_dir(&files.dir)
        };
        self.threads().run(write).await?
    }

    /// Returns the snapshots and table files that a restart would not need. Snapshots are named without their
    /// extensions, which change when a file is complete. This blocks.
    pub(crate) fn unused_files(&self) -> io::Result<BTreeSet<PathBuf>> {
        let Some(files) = &self.inner.files else { return Ok(BTreeSet::new()) };
        let dir = files.dir.join("snapshots");
        let path = |name: &String| dir.join(name.split('.').next().unwrap_or_default());
        let is_snapshot = |name: &&String| name.ends_with(".snap") || is_unfinished(name);
        let mut unused: BTreeSet<PathBuf> = files.disk.list(&dir)?.iter().filter(is_snapshot).map(path).collect();
        for pointer in self.wal().replicas().iter().filter_map(|record| self.wal().state(record.replica)?.snapshot) {
            unused.remove(&path(&pointer.file));
        }
        if let Some(tables) = self.tables() {
            unused.extend(tables.unused_files()?);
        }
        Ok(unused)
    }
}
