//! The snapshots of a replica. A large snapshot is stored in its own file, with checksums. A small snapshot is stored
//! inline, as a record of the write-ahead log. The replicated value serializes itself as a sequence of byte strings,
//! called *pieces*.
//!
//! ```text
//! value --pieces--> frames (format.rs) --> a file or a record of the log (file.rs) --> pointer in the log
//! ```
//!
//! A file becomes the replica's snapshot in the following steps. If the node crashes before step 2 is complete, the
//! replica keeps its old snapshot.
//!
//! 1. The file is written under a temporary name, synced and renamed, and the directory is synced.
//! 2. A record that points to the file is written to the log and synced.
//! 3. The old file is removed after its last reader is done.
//!
//! Writing or reading a large snapshot needs memory only for one piece of the value and one buffer. The exception is an
//! in-memory store, which has no files and keeps whole snapshots in memory.

#[cfg(any(test, all(fuzzing, feature = "test-store")))]
pub(crate) mod fuzzing;
mod verify;
mod remains;
mod space;
mod with_table;
#[cfg(any(test, feature = "test-store"))]
pub(crate) mod early_flush;
mod content;
mod rows;
mod format;
mod transfer_limits;
mod partial_transfers;
mod file;
mod rate;

use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use checked_locks::{AtomicBool, Mutex};

use self::file::{MAX_INLINE_BYTES, Pace, SnapshotDir, SnapshotFile, Source, Spool};
use self::partial_transfers::Receiving;
use self::with_table::{Exports, Unexported};
use crate::clock::SystemClock;
use crate::codec::{Coded, Reader, Writer};
use crate::disk::{Disk, is_transient};
use crate::raft_types::{SnapshotMeta, position};
use crate::rpc::{SnapshotForm, SnapshotId};
use crate::runtime;
use crate::runtime::threads::Threads;
use crate::storage::tables::{ReplicaTable, Tree, TreeBase};
use crate::storage::wal::{Done, SnapshotPointer, Wal, until_written};
use crate::transport::Body;
use crate::value::UpgradeError;
use crate::value::erased_value::ValueFactory;
use crate::value::table::Table;

pub(crate) use self::content::Content;
pub(crate) use self::partial_transfers::Refusal;
pub(crate) use self::remains::read_remains;
pub use self::transfer_limits::SnapshotLimits;
pub(crate) use self::transfer_limits::SnapshotThrottle;
pub(crate) use self::verify::verify;

/// The size of the chunks in which a snapshot is sent.
const CHUNK_BYTES: usize = 256 << 10;
/// The maximum size of a received snapshot. The checksums are checked only after the whole snapshot is written. So this
/// limit bounds how much unchecked data a sender can make this node write.
const MAX_SNAPSHOT_BYTES: u64 = 64 << 30;
/// How long the receiver waits for the next chunk before it aborts the transfer.
pub(crate) const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before another attempt to write or open a snapshot. An attempt is repeated if the disk was full or the
/// process had too many open files.
pub(crate) const FILE_RETRY: Duration = Duration::from_secs(1);

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    /// The snapshot is damaged.
    #[error("{0}")]
    Damaged(String),
    /// This program cannot decode the value, for instance because this program does not support the value's format
    /// version.
    #[error("{0}")]
    Unreadable(UpgradeError),
    /// The snapshot has a format that this program does not know.
    #[error("{0}")]
    OtherFormat(String),
    /// The file cannot be read.
    #[error("{0}")]
    Io(io::Error),
}

impl From<io::Error> for SnapshotError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // An OS error is always an I/O failure, whatever its kind. It never means that the content is damaged.
            _ if error.raw_os_error().is_some() => Self::Io(error),
            io::ErrorKind::InvalidData => Self::Damaged(error.to_string()),
            io::ErrorKind::Unsupported => Self::OtherFormat(error.to_string()),
            _ => Self::Io(error),
        }
    }
}

impl From<SnapshotError> for io::Error {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Io(error) => error,
            other => io::Error::new(io::ErrorKind::InvalidData, other.to_string()),
        }
    }
}

/// Why a snapshot was not received.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    /// The transfer cannot begin at the requested offset now.
    #[error("the transfer cannot begin at this offset now: {0:?}")]
    Refused(Refusal),
    /// This program cannot read the snapshot, because a different version of the program wrote it. Sending it again
    /// does not help.
    #[error("cannot read the received snapshot: {0}")]
    Unreadable(String),
    /// The transfer was interrupted, or the snapshot is damaged or differs from the metadata that the sender announced.
    #[error("{0}")]
    Failed(#[from] io::Error),
}

impl From<SnapshotError> for ReceiveError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Unreadable(_) | SnapshotError::OtherFormat(_) => Self::Unreadable(error.to_string()),
            SnapshotError::Damaged(reason) => Self::Failed(damaged(&format!("bad snapshot received: {reason}"))),
            SnapshotError::Io(error) => Self::Failed(error),
        }
    }
}

impl From<ReceiveError> for io::Error {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Failed(error) => error,
            other => Self::other(other),
        }
    }
}

/// A snapshot that openraft passes to the code that sends or installs snapshots. The state is boxed, because this type
/// is part of openraft's enum of internal commands. Each replica has queues with thousands of slots for that enum, and
/// a large variant would enlarge every slot.
pub(crate) struct SnapshotBody(Box<BodyState>);

struct BodyState {
    threads: Threads,
    source: Source,
    /// The content of a received snapshot, after it was checked.
    content: Option<Content>,
    unexported: Option<Unexported>,
    /// Marks an export as in use (`SnapshotStore::is_exporting`).
    export_mark: Option<Arc<()>>,
}

impl SnapshotBody {
    fn new(threads: &Threads, source: Source, content: Option<Content>) -> Self {
        Self(Box::new(BodyState { threads: threads.clone(), source, content, unexported: None, export_mark: None }))
    }

    pub(crate) fn length(&self) -> u64 {
        self.0.source.length()
    }

    /// Returns the bytes from `offset` on, in chunks that can be sent.
    pub(crate) fn chunks(&self, offset: u64) -> Box<dyn Body> {
        Box::new(SnapshotChunks { threads: self.0.threads.clone(), source: self.0.source.clone(), offset })
    }

    /// Returns the id of this snapshot, the version of the snapshot format, and the version of the value's type. A
    /// program must support both versions to read the snapshot. Two snapshots have different ids even if they contain
    /// the same state.
    pub(crate) async fn identity(&self) -> io::Result<(SnapshotId, SnapshotForm)> {
        let source = self.0.source.clone();
        let read = move || {
            let (id, head) = format::beginning(source.reader())?;
            let form = SnapshotForm { format: format::format(), version: head.version };
            Ok((SnapshotId { id, length: source.length() }, form))
        };
        self.0.threads.run(read).await?
    }
}

impl Drop for BodyState {
    fn drop(&mut self) {
        if let Some(content) = self.content.take() {
            // This value was received but never installed. Drop it on a thread for blocking work, because dropping a
            // large value takes long and must not block a network thread.
            drop(self.threads.spawn(move || drop(content)));
        }
    }
}

struct SnapshotChunks {
    threads: Threads,
    source: Source,
    offset: u64,
}

impl Body for SnapshotChunks {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = io::Result<Option<Bytes>>> + Send + '_>> {
        Box::pin(async move {
            let left = self.source.length().saturating_sub(self.offset);
            let size = usize::try_from(left).unwrap_or(usize::MAX).min(CHUNK_BYTES);
            if size == 0 {
                return Ok(None);
            }
            let (source, offset) = (self.source.clone(), self.offset);
            let chunk = match &source {
                Source::Inline(_) => source.read(offset, size)?,
                Source::File(_) => self.threads.run(move || source.read(offset, size)).await??,
            };
            self.offset += size as u64;
            Ok(Some(chunk))
        })
    }
}

/// The snapshots of one replica.
#[derive(Clone)]
pub(crate) struct SnapshotStore {
    replica: u64,
    wal: Wal,
    /// The folder of the snapshot files. It is `None` for an in-memory store, which keeps every snapshot inline in the
    /// log.
    files: Option<SnapshotDir>,
    threads: Threads,
    throttle: Arc<SnapshotThrottle>,
    /// A handle of the file to which the log points. It is `None` until the snapshot is read or written for the first
    /// time. The lock is held while the log's pointer is changed. This ensures that there are never two `SnapshotFile`
    /// values for the same file. If there were two, dropping one could delete the file while the other is still in use.
    current: Arc<Mutex<Option<Arc<SnapshotFile>>>>,
    /// `None` if the value has no table, or if the node keeps tables in memory.
    table: Option<Arc<ReplicaTable>>,
    exports: Arc<Mutex<Exports>>,
    is_forced: Arc<AtomicBool>,
}

impl SnapshotStore {
    /// Creates the store of a replica's snapshots. Large snapshots are stored as files in the folder `files`. If
    /// `files` is `None`, every snapshot is stored inline in the log.
    pub(crate) fn new(replica: u64, wal: Wal, files: Option<(Arc<dyn Disk>, PathBuf)>, threads: Threads) -> Self {
        let files = files.map(|(disk, dir)| SnapshotDir { disk, dir });
        let throttle = SnapshotThrottle::new(Arc::new(SystemClock::default()));
        let (current, exports, is_forced) = Default::default();
        Self { replica, wal, files, threads, throttle, current, table: None, exports, is_forced }
    }

    /// Makes this store use `throttle`, the concurrency and rate limits that all replicas of the node share.
    pub(crate) fn sharing(self, throttle: Arc<SnapshotThrottle>) -> Self {
        Self { throttle, ..self }
    }

    pub(crate) fn threads(&self) -> &Threads {
        &self.threads
    }

    /// While this is set, a snapshot replaces another one of the same position, and flushes even a single change to an
    /// existing tree.
    pub(crate) fn set_forced(&self, is_forced: bool) {
        self.is_forced.store(is_forced, Ordering::Release);
    }

    fn is_forced(&self) -> bool {
        self.is_forced.load(Ordering::Acquire)
    }

    fn check_table(&self) -> io::Result<()> {
        self.table.as_ref().map_or(Ok(()), |table| table.check())
    }

    fn pointer(&self) -> Option<SnapshotPointer> {
        self.wal.state(self.replica).and_then(|state| state.snapshot)
    }

    /// Describes where the newest snapshot is, for errors and log lines.
    pub(crate) fn location(&self) -> PathBuf {
        let file = self.pointer().map(|pointer| pointer.file).filter(|file| !file.is_empty());
        match (&self.files, file) {
            (Some(files), Some(file)) => files.dir.join(file),
            _ => "the snapshot in the log".into(),
        }
    }

    /// Reads and checks the newest snapshot. Returns its content and its length. Do not call this function on a network
    /// thread, because it decodes the whole value.
    pub(crate) fn load(&self, factory: &ValueFactory) -> Result<Option<(Content, u64)>, SnapshotError> {
        let location = self.location();
        let read = || -> Result<_, SnapshotError> {
            self.check_table()?;
            let newest = self.newest()?.map(|(_, source, _)| source);
            let read = |source| Content::read(source, factory, |frames| self.load_table(frames));
            let loaded = newest.as_ref().map(|source| read(source).map(|content| (content, source.length())));
            let loaded = loaded.transpose()?;
            self.table.iter().try_for_each(|table| table.remove_other_trees())?;
            Ok(loaded)
        };
        read().map_err(|error| match error {
            SnapshotError::Damaged(reason) => SnapshotError::Damaged(format!("{}: {reason}", location.display())),
            SnapshotError::OtherFormat(reason) => {
                SnapshotError::OtherFormat(format!("{}: {reason}", location.display()))
            }
            error @ (SnapshotError::Io(_) | SnapshotError::Unreadable(_)) => error,
        })
    }

    /// Returns the version of the value in the newest snapshot. This blocks.
    pub(crate) fn stored_version(&self) -> io::Result<Option<u32>> {
        let Some((_, source, _)) = self.newest()? else { return Ok(None) };
        let (_, head) = format::beginning(source.reader())?;
        Ok(Some(head.version))
    }

    /// Returns the newest snapshot in a form that can be sent to another replica.
    pub(crate) fn current(&self) -> io::Result<Option<(SnapshotMeta, SnapshotBody)>> {
        // An error here stops openraft's main task for this replica. The node must not keep running with a dead
        // replica. So mark the node's whole log as failed, unless the error is temporary.
        let newest = self.newest().inspect_err(|error| {
            if !is_transient(error) {
                self.wal.fail(&format!("a snapshot cannot be read: {}: {error}", self.location().display()));
            }
        })?;
        let Some((meta, source, base)) = newest else { return Ok(None) };
        let (mut body, index) =
            (SnapshotBody::new(&self.threads, source, None), meta.last_log_id.map_or(0, |id| id.index));
        body.0.unexported = base.map(|base| Unexported { store: self.clone(), base, index });
        Ok(Some((meta, body)))
    }

    /// Returns the newest snapshot, and the rows of the tree at that moment. This blocks.
    fn newest(&self) -> io::Result<Option<(SnapshotMeta, Source, Option<TreeBase>)>> {
        let mut found: Option<(String, io::Result<SnapshotFile>)> = None;
        loop {
            // While this lock is held, the tree cannot get ahead of the snapshot.
            let mut current = self.current.lock();
            let Some(pointer) = self.pointer() else { return Ok(None) };
            let mut reader = Reader::new(pointer.meta.clone(), "snapshot pointer");
            let meta = SnapshotMeta::read(&mut reader).map_err(io::Error::other)?;
            // Use the cached handle only if the log still points to its file. The pointer can change without this
            // store's knowledge. Suppose that the replica is restarted during a snapshot build, while the process keeps
            // running. The replica's previous instance may still finish that build, and make the log point to the new
            // snapshot.
            let source = if pointer.file.is_empty() {
                Source::Inline(pointer.inline)
            } else if let Some(file) = current.clone().filter(|file| file.name() == pointer.file) {
                Source::File(file)
            } else if let Some((_, file)) = found.take().filter(|(name, _)| *name == pointer.file) {
                let file = file.map_err(|error| match error.kind() {
                    io::ErrorKind::NotFound => damaged("the log points to this snapshot, but its file is missing"),
                    _ => error,
                })?;
                Source::File(current.insert(Arc::new(file)).clone())
            } else {
                // Async tasks take the lock, too. So open the file without it, and then check the pointer again.
                drop(current);
                let files = self.files.as_ref().ok_or_else(|| damaged("an in-memory log points to a snapshot file"))?;
                let file = SnapshotFile::find(files, &self.threads, &pointer.file);
                found = Some((pointer.file, file));
                continue;
            };
            let tree = self.table.as_ref().and_then(|table| table.tree());
            return Ok(Some((meta, source, tree.map(|tree| tree.latest()))));
        }
    }

    /// Makes `content` this replica's snapshot. The snapshot is durable when this function returns. The caller must
    /// hold a permit from [`SnapshotThrottle::build_permit`]. A write can fail because the disk is full or the process
    /// has too many open files. openraft cannot handle such an error, so this function retries until the write
    /// succeeds. During the retries, openraft starts no other build.
    pub(crate) async fn save(&self, content: Content) -> io::Result<SnapshotBody> {
        Ok(self.save_and_flush(content, None).await?.0)
    }

    /// Saves the snapshot `id`. `table` was taken out of `content`.
    async fn write(&self, content: Content, table: Table, mut id: u64) -> io::Result<SnapshotBody> {
        // A command that has met damage may have changed the value wrongly.
        self.check_table()?;
        let (meta, tree) = (content.meta.clone(), tree_of(&table));
        let content = Arc::new((content, table));
        let throttle = self.throttle.clone();
        let pace: Pace = Arc::new(move |bytes| throttle.after_writing(bytes));
        let written = loop {
            let (content, spool) = (content.clone(), self.spool(id).paced(pace.clone()));
            match self.run_build(move || rows::write(content.0.write(id, spool)?, id, &content.1)).await? {
                Err(error) if is_transient(&error) => {
                    self.wal.lend_space_after(&error);
                    // Commands may wait for the turn of this build, so a replica with a table retries with a new build.
                    if let Some(table) = &self.table {
                        table.note_flush(Some(&error));
                        break Err(error);
                    }
                    tracing::error!(%error, "snapshot not written; trying again");
                    tokio::time::sleep(FILE_RETRY).await;
                    id = runtime::random();
                }
                written => break written,
            }
        };
        // `content` holds a copy of the value. Drop it now, while the caller still holds its build permit. This way,
        // the permits also limit the number of copies in memory. The copy may be large, so drop it on a thread where it
        // delays no other work.
        if let Err(error) = self.run_build(move || drop(content)).await {
            tracing::debug!(%error, "failed to drop the snapshot's copy of the value");
        }
        let source = written?;
        self.point_to(&meta, &source, tree).await?;
        Ok(SnapshotBody::new(&self.threads, source, None))
    }

    /// Runs a step of a snapshot build, which takes long if the value is large. If the previous snapshot was large,
    /// `work` runs at a lower priority than commands. Otherwise it runs at normal priority, so that small builds finish
    /// quickly. That matters because a node builds only two snapshots at a time, and may have thousands of small
    /// groups. It also runs at normal priority if the table has files, because commands may wait for its flush.
    async fn run_build<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let was_large = |last: SnapshotPointer| !last.file.is_empty() || last.inline.len() > MAX_INLINE_BYTES;
        if self.pointer().is_some_and(was_large) && self.table.as_ref().and_then(|table| table.tree()).is_none() {
            self.threads.run_in_background(work).await
        } else {
            self.threads.run(work).await
        }
    }

    /// Returns an empty body, which represents a snapshot that could not be taken.
    pub(crate) fn nothing(&self) -> SnapshotBody {
        SnapshotBody::new(&self.threads, Source::Inline(bytes::Bytes::new()), None)
    }

    /// Checks whether this program supports the two versions in `form`: that of the snapshot format, and that of the
    /// value's type. If it does not, returns the reason.
    pub(crate) fn cannot_read(form: SnapshotForm, factory: &ValueFactory) -> Option<String> {
        let (known, own) = (format::format(), factory.version());
        if form.format != known {
            return Some(format!("it has format {}, this program knows {known}", form.format));
        }
        let newer = UpgradeError::UnknownVersion { found: form.version, known: own };
        (!factory.version_parts().covers(own, form.version)).then(|| newer.to_string())
    }

    /// Returns how many bytes of the snapshot `id` this node has kept from an interrupted transfer. Returns `None` if
    /// the replica cannot accept a transfer now. That is the case if the replica is already receiving a snapshot, or if
    /// the node is at its limit of concurrent transfers.
    pub(crate) fn offset(&self, id: SnapshotId) -> Option<u64> {
        self.throttle.parts.offset(self.replica, id)
    }

    /// Receives a snapshot, starting at byte `offset`, and stores it. Then checks that its metadata equals `announced`,
    /// and that this program can read it. If the transfer is interrupted, the received part is kept for a while, so
    /// that the transfer can resume. Any other failure leaves no file behind.
    pub(crate) async fn receive(
        &self,
        id: SnapshotId,
        offset: u64,
        chunks: Box<dyn Body>,
        announced: &SnapshotMeta,
        factory: &ValueFactory,
    ) -> Result<SnapshotBody, ReceiveError> {
        if id.length > MAX_SNAPSHOT_BYTES {
            let message = format!("the snapshot has {} bytes, but the maximum is {MAX_SNAPSHOT_BYTES}", id.length);
            return Err(io::Error::other(message).into());
        }
        let receiving = self.throttle.parts.begin(self.replica, id, offset, || self.spool(runtime::random()));
        let receiving = receiving.map_err(ReceiveError::Refused)?;
        let mut receiving = self.store(receiving, id.length, chunks).await?;
        let spool = receiving.take().ok_or_else(|| io::Error::other("nothing was received"))?;
        let source = self.threads.run(move || spool.finish()).await??;
        let (content, source) = self.read_checked(source, Some(announced.clone()), factory.clone()).await?;
        Ok(SnapshotBody::new(&self.threads, source, Some(content)))
    }

    /// Appends the chunks to `receiving` as they arrive. The received part is kept even if the transfer fails or this
    /// future is dropped.
    async fn store(&self, mut receiving: Receiving, length: u64, mut chunks: Box<dyn Body>) -> io::Result<Receiving> {
        loop {
            let next = tokio::time::timeout(CHUNK_TIMEOUT, chunks.next()).await;
            let next = next.map_err(|_| io::Error::other(format!("no snapshot data arrived for {CHUNK_TIMEOUT:?}")))?;
            let Some(chunk) = next? else { break };
            receiving = self.threads.run(move || receiving.write(&chunk, length).map(|()| receiving)).await??;
        }
        if receiving.length() == length { Ok(receiving) } else { Err(io::Error::other("the transfer ended early")) }
    }

    /// Installs a received snapshot as this replica's snapshot, and returns its content.
    pub(crate) async fn install(&self, mut body: SnapshotBody, factory: &ValueFactory) -> io::Result<Content> {
        let (mut content, source) = match body.0.content.take() {
            Some(content) => (content, body.0.source.clone()),
            None => self.read_checked(body.0.source.clone(), None, factory.clone()).await?,
        };
        let tree = content.value.table().and_then(|table| tree_of(table));
        self.point_to(&content.meta, &source, tree).await?;
        Ok(content)
    }

    /// Reads a snapshot. Checks that it is complete, that its metadata equals `announced` (if given), and that this
    /// program can read it. Also returns the snapshot in the form in which this node stores it.
    async fn read_checked(
        &self,
        mut source: Source,
        announced: Option<SnapshotMeta>,
        factory: ValueFactory,
    ) -> Result<(Content, Source), ReceiveError> {
        let store = self.clone();
        let read = move || {
            let content = Content::read(&source.clone(), &factory, |frames| store.receive_table(frames, &mut source))?;
            if announced.is_some_and(|announced| announced != content.meta) {
                return Err(SnapshotError::Damaged("its metadata differs from the announced metadata".into()));
            }
            Ok((content, source))
        };
        Ok(self.threads.run(read).await??)
    }

    /// Creates an empty [`Spool`], the writer for a snapshot's bytes. `number` is random, and makes the file name
    /// unique.
    fn spool(&self, number: u64) -> Spool {
        let name = format!("{:016x}-{number:016x}.snap", self.replica);
        Spool::new(self.threads.clone(), self.files.clone(), name)
    }

    /// Makes the log point to this snapshot, unless the log's current snapshot is at least as new.
    async fn point_to(&self, meta: &SnapshotMeta, source: &Source, tree: Option<Arc<Tree>>) -> io::Result<()> {
        let mut writer = Writer::default();
        meta.write(&mut writer);
        let (file, inline) = match source {
            Source::Inline(bytes) => (None, bytes.clone()),
            Source::File(file) => {
                // Keep the file: from now on the log may point to it, even if this future is dropped.
                file.keep(true);
                (Some(file), Bytes::new())
            }
        };
        let pointer = SnapshotPointer {
            position: meta.last_log_id.map(position),
            meta: writer.into_bytes(),
            file: file.map(|file| file.name()).unwrap_or_default(),
            inline,
        };
        let replace = |done| {
            let mut current = self.current.lock();
            let old = self.replace(&mut current, pointer.clone(), file, done);
            let table = self.table.as_ref().filter(|_| self.pointer() == Some(pointer));
            (old, table.and_then(|table| table.set_tree(tree.inspect(|tree| tree.keep(true)))))
        };
        match until_written(replace).await {
            Ok((old_file, old_tree)) => {
                old_file.inspect(|old| old.keep(false));
                old_tree.inspect(|old| old.keep(false));
                Ok(())
            }
            // The log's current snapshot is at least as new, and `replace` has marked this file for removal. With
            // a table, this stays an error, because the tree must follow the log's snapshot.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && self.table.is_none() => Ok(()),
            // The log has failed. Keep both files, because the log may point to either of them after a restart.
            Err(error) => Err(error),
        }
    }

    /// Changes the log's snapshot pointer to `pointer`. Returns the previous snapshot's file. Returns `None` if the
    /// previous snapshot had no file, or if the log refused the new pointer.
    fn replace(
        &self,
        current: &mut Option<Arc<SnapshotFile>>,
        pointer: SnapshotPointer,
        new: Option<&Arc<SnapshotFile>>,
        done: Done,
    ) -> Option<Arc<SnapshotFile>> {
        let file_now = || self.pointer().map(|pointer| pointer.file).unwrap_or_default();
        let (old_name, new_name) = (file_now(), pointer.file.clone());
        match self.table {
            None if !self.is_forced() => self.wal.save_snapshot(self.replica, pointer, done),
            // A table changes even without new entries, when the value moves data to it.
            _ => self.wal.rewrite_snapshot(self.replica, pointer, done),
        }
        if file_now() != new_name {
            // The log has refused the snapshot, and will never point to this file.
            if let Some(new) = new {
                new.keep(false);
            }
            return None;
        }
        let old = std::mem::replace(current, new.cloned());
        let files = self.files.as_ref().filter(|_| !old_name.is_empty())?;
        Some(
            old.filter(|old| old.name() == old_name)
                .unwrap_or_else(|| Arc::new(SnapshotFile::without_length(files, &self.threads, &old_name))),
        )
    }

    /// Waits until all records that are queued in the log for this replica are durable.
    pub(crate) async fn flush(&self) -> io::Result<()> {
        until_written(|done| self.wal.flush(self.replica, done)).await
    }
}

/// Whether this is the name of an unfinished file. The log never points to an unfinished file.
pub(crate) fn is_unfinished(file: &str) -> bool {
    file.ends_with(file::UNFINISHED)
}

/// Removes the files in `dir` that are not in use. Such files exist after a crash, which can leave behind snapshots
/// that the log does not point to.
pub(crate) fn sweep(disk: &dyn Disk, dir: &Path, in_use: impl Fn(&str) -> bool) -> io::Result<()> {
    for name in disk.list(dir)? {
        if !in_use(&name) {
            disk.remove(&dir.join(&name))?;
        }
    }
    Ok(())
}

fn tree_of(table: &Table) -> Option<Arc<Tree>> {
    table.base::<TreeBase>().map(|base| base.tree.clone())
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

#[cfg(test)]
mod tests;
