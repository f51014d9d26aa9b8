//! An in-memory disk for tests. It simulates the faults of real disks. In a crash, it loses or tears data that was not
//! synced. It can also be full, fail at a chosen operation, refuse to open more files, and flip bits.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::Duration;

use checked_locks::{Mutex, blocking};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Disk, DiskFile, DiskLock};

/// In a torn write, each piece of this size is either kept or lost.
const SECTOR_BYTES: usize = 512;

/// The fault that happens at the operation chosen with `FaultyDisk::fail_at`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Power is lost before the operation. That operation and all later ones fail, until [`FaultyDisk::restart`].
    Crash,
    /// Only this operation fails. A write stops after half of its bytes, and a sync has no effect.
    Fail,
}

/// A write that has not been synced yet.
#[derive(Debug, Clone)]
struct UnsyncedWrite {
    offset: usize,
    bytes: Vec<u8>,
}

#[derive(Debug, Default, Clone)]
struct Inode {
    content: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<UnsyncedWrite>,
    /// The part of the content that takes no space.
    discarded_bytes: u64,
    /// A read fails if it touches these offsets.
    unreadable: std::ops::Range<u64>,
}

#[derive(Debug, Default)]
struct DiskState {
    nodes: Vec<Inode>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    /// The number of operations so far: writes, syncs, and creating, renaming or removing a file.
    operations: u64,
    fault: Option<(u64, Fault)>,
    /// The arguments of [`FaultyDisk::cut_power_in`], until a file is created in that folder.
    aim: Option<(&'static str, u64)>,
    crashed: bool,
    syncs: u64,
    delay: Duration,
    capacity: Option<u64>,
    /// The error of a full disk; `StorageFull` if it is not set.
    full_as: Option<io::ErrorKind>,
    full: bool,
    /// Whether opening a file fails, as if the process had too many open files.
    out_of_files: bool,
    refused_files: bool,
    /// Whether syncs of the write-ahead log's files report success without making anything durable.
    lies: bool,
    /// The threads that have read a file since the last call of [`FaultyDisk::readers`].
    readers: Vec<ThreadId>,
}

/// A disk in memory. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct FaultyDisk {
    inner: Arc<Mutex<DiskState>>,
    during_sync: Hook,
}

// `StoreConfig` can contain a disk, and must stay unwind safe.
impl std::panic::UnwindSafe for FaultyDisk {}
impl std::panic::RefUnwindSafe for FaultyDisk {}

/// A function that runs while a file is synced.
#[derive(Clone, Default)]
struct Hook(Arc<Mutex<Option<Callback>>>);

type Callback = Arc<dyn Fn() + Send + Sync>;

impl std::fmt::Debug for Hook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hook")
    }
}

impl FaultyDisk {
    /// Sets the operation that fails. Operations are numbered from 0. Each write, sync, create, rename and remove
    /// counts as one.
    pub(crate) fn fail_at(&self, operation: u64, fault: Fault) {
        self.inner.lock().fault = Some((operation, fault));
    }

    /// Cuts the power now, so that all later operations fail.
    pub(crate) fn cut_power(&self) {
        self.inner.lock().crashed = true;
    }

    /// Cuts the power during a later operation. This many operations succeed first.
    pub fn cut_power_after(&self, operations: u64) {
        self.fail_at(self.operations() + operations, Fault::Crash);
    }

    /// Like [`FaultyDisk::cut_power_after`], but counts from the next file that is created in a folder of this name.
    pub fn cut_power_in(&self, folder: &'static str, operations: u64) {
        self.inner.lock().aim = Some((folder, operations));
    }

    /// Returns the path and the content of each file.
    pub fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let inner = self.inner.lock();
        inner.names.iter().map(|(path, &node)| (path.clone(), inner.nodes[node].content.clone())).collect()
    }

    /// Delays each batch of the log in virtual time. A change also applies to a batch that is already waiting.
    pub fn set_delay(&self, delay: Duration) {
        self.inner.lock().delay = delay;
    }

    /// Sets a function that runs during each sync of a file. The caller of the sync waits for it.
    pub(crate) fn during_sync(&self, hook: impl Fn() + Send + Sync + 'static) {
        *self.during_sync.0.lock() = Some(Arc::new(hook));
    }

    pub(crate) fn operations(&self) -> u64 {
        self.inner.lock().operations
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.inner.lock().syncs
    }

    /// Returns the threads that have read a file since the last call. A thread is listed once for each of its reads.
    pub(crate) fn readers(&self) -> Vec<ThreadId> {
        std::mem::take(&mut self.inner.lock().readers)
    }

    /// Whether the disk has lost power, through `fail_at` or `cut_power`.
    pub fn crashed(&self) -> bool {
        self.inner.lock().crashed
    }

    /// Whether the operation that was chosen with `fail_at` has failed.
    pub(crate) fn has_failed(&self) -> bool {
        let inner = self.inner.lock();
        inner.fault.is_some_and(|(at, _)| at < inner.operations)
    }

    /// From now on, syncs of the write-ahead log's files report success without making anything durable.
    pub(crate) fn lie(&self) {
        self.inner.lock().lies = true;
    }

    /// Sets the maximum total size of all files.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.inner.lock().capacity = bytes;
    }

    /// Sets the error that a full disk returns.
    pub(crate) fn refuse_as(&self, kind: io::ErrorKind) {
        self.inner.lock().full_as = Some(kind);
    }

    /// Sets whether opening a file or a directory fails, as if the process had too many open files.
    #[cfg(unix)]
    pub(crate) fn refuse_files(&self, refuse: bool) {
        self.inner.lock().out_of_files = refuse;
    }

    /// Whether a file was refused because of [`FaultyDisk::refuse_files`].
    #[cfg(unix)]
    pub(crate) fn has_refused_files(&self) -> bool {
        self.inner.lock().refused_files
    }

    /// Whether a write was refused because the disk was full.
    pub(crate) fn is_full(&self) -> bool {
        self.inner.lock().full
    }

    /// The total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.inner.lock().used_bytes()
    }

    /// Flips the lowest bit of one byte of a file.
    pub fn flip_bit(&self, path: &Path, offset: u64) {
        self.change(path, |content| content[offset as usize] ^= 1);
    }

    /// Makes each read of these offsets of a file fail, as on bad sectors.
    #[cfg(test)]
    pub(crate) fn set_unreadable(&self, path: &Path, offsets: std::ops::Range<u64>) {
        let mut inner = self.inner.lock();
        let at = inner.names[path];
        inner.nodes[at].unreadable = offsets;
    }

    pub(crate) fn content(&self, path: &Path) -> Vec<u8> {
        let inner = self.inner.lock();
        inner.nodes[inner.names[path]].content.clone()
    }

    /// Changes a file's content directly and durably. This does not count as an operation.
    pub(crate) fn change(&self, path: &Path, change: impl Fn(&mut Vec<u8>)) {
        let mut inner = self.inner.lock();
        let at = inner.names[path];
        change(&mut inner.nodes[at].content);
        inner.nodes[at].durable = inner.nodes[at].content.clone();
    }

    /// Returns the disk after a loss of power. Each unsynced sector and directory entry is kept or lost at random.
    pub fn restart(&self, seed: u64) -> FaultyDisk {
        let mut random = StdRng::seed_from_u64(seed);
        // Some crashes lose everything that was not synced, some lose nothing, and most lose a part.
        let kept = [0.0, 0.5, 0.9, 1.0][random.random_range(0..4)];
        self.restart_keeping(kept, kept, seed)
    }

    /// Returns the disk after a loss of power. `sectors` is the probability that an unsynced sector is kept.
    /// `kept_names` is the probability that an unsynced change to a directory is kept.
    pub(crate) fn restart_keeping(&self, sectors: f64, kept_names: f64, seed: u64) -> FaultyDisk {
        let mut random = StdRng::seed_from_u64(seed);
        let inner = self.inner.lock();
        let mut nodes = inner.nodes.clone();
        for node in &mut nodes {
            let mut content = std::mem::take(&mut node.durable);
            for change in std::mem::take(&mut node.unsynced) {
                tear(&mut content, change, sectors, &mut random);
            }
            node.durable = content.clone();
            node.content = content;
        }
        let mut names = inner.durable_names.clone();
        for (name, node) in &inner.names {
            if random.random_bool(kept_names) {
                names.insert(name.clone(), *node);
            }
        }
        names.retain(|name, _| inner.names.contains_key(name) || !random.random_bool(kept_names));
        let (capacity, lies) = (inner.capacity, inner.lies);
        let restarted =
            DiskState { nodes, durable_names: names.clone(), names, capacity, lies, ..DiskState::default() };
        FaultyDisk { inner: Arc::new(Mutex::new(restarted)), during_sync: Hook::default() }
    }

    /// Returns the disk after the process was killed. Nothing is lost, and unsynced data stays unsynced.
    pub(crate) fn reopen(&self) -> FaultyDisk {
        let inner = self.inner.lock();
        let reopened = DiskState {
            nodes: inner.nodes.clone(),
            names: inner.names.clone(),
            durable_names: inner.durable_names.clone(),
            capacity: inner.capacity,
            lies: inner.lies,
            ..DiskState::default()
        };
        FaultyDisk { inner: Arc::new(Mutex::new(reopened)), during_sync: Hook::default() }
    }
}

fn tear(content: &mut Vec<u8>, change: UnsyncedWrite, kept: f64, random: &mut StdRng) {
    let UnsyncedWrite { offset, bytes } = change;
    let mut at = 0;
    while at < bytes.len() {
        let length = (SECTOR_BYTES - (offset + at) % SECTOR_BYTES).min(bytes.len() - at);
        if random.random_bool(kept) {
            put(content, offset + at, &bytes[at..at + length]);
        }
        at += length;
    }
}

fn put(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    content.resize(content.len().max(offset), 0);
    let (replacing, appended) = bytes.split_at(bytes.len().min(content.len() - offset));
    content[offset..][..replacing.len()].copy_from_slice(replacing);
    content.extend_from_slice(appended);
}

fn lost() -> io::Error {
    io::Error::other("power is lost")
}

impl DiskState {
    fn used_bytes(&self) -> u64 {
        let files = self.names.values().map(|&node| &self.nodes[node]);
        files.map(|file| (file.content.len() as u64).saturating_sub(file.discarded_bytes)).sum()
    }

    /// Counts an operation, and returns whether it must fail.
    fn operation(&mut self) -> io::Result<bool> {
        if self.crashed {
            return Err(lost());
        }
        let operation = self.operations;
        self.operations += 1;
        match self.fault {
            Some((at, Fault::Crash)) if at == operation => {
                self.crashed = true;
                Err(lost())
            }
            Some((at, Fault::Fail)) => Ok(at == operation),
            _ => Ok(false),
        }
    }

    fn write(&mut self, node: usize, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.crashed {
            return Err(lost());
        }
        let crashes = self.fault == Some((self.operations, Fault::Crash));
        let fails = self.operation();
        if let Ok(true) = fails {
            self.apply(node, UnsyncedWrite { offset: offset as usize, bytes: bytes[..bytes.len() / 2].to_vec() });
            return Err(io::Error::other("the write failed"));
        }
        let grows = (offset + bytes.len() as u64).saturating_sub(self.nodes[node].content.len() as u64);
        if fails.is_ok() && self.capacity.is_some_and(|capacity| grows > 0 && self.used_bytes() + grows > capacity) {
            self.full = true;
            return Err(self.full_as.unwrap_or(io::ErrorKind::StorageFull).into());
        }
        if crashes || fails.is_ok() {
            // If power is lost during a write, parts of the written data may reach the disk.
            self.apply(node, UnsyncedWrite { offset: offset as usize, bytes: bytes.to_vec() });
        }
        fails.map(|_| ())
    }

    fn apply(&mut self, node: usize, change: UnsyncedWrite) {
        let node = &mut self.nodes[node];
        put(&mut node.content, change.offset, &change.bytes);
        node.unsynced.push(change);
    }

    fn is_log(&self, node: usize) -> bool {
        let is_in_log = |path: &Path| path.parent().is_some_and(|dir| dir.ends_with("wal"));
        self.names.iter().any(|(path, &at)| at == node && is_in_log(path))
    }

    /// Simulates opening a file descriptor. Fails with `EMFILE` while `out_of_files` is set.
    fn opening(&mut self) -> io::Result<()> {
        #[cfg(unix)]
        if self.out_of_files {
            self.refused_files = true;
            return Err(rustix::io::Errno::MFILE.into());
        }
        Ok(())
    }

    fn failing_operation(&mut self) -> io::Result<()> {
        if self.operation()? { Err(io::Error::other("the disk failed")) } else { Ok(()) }
    }
}

struct FaultyFile {
    disk: FaultyDisk,
    node: usize,
}

impl DiskFile for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.inner.lock().nodes[self.node].content.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut inner = self.disk.inner.lock();
        inner.readers.push(std::thread::current().id());
        if inner.crashed {
            return Err(lost());
        }
        let unreadable = &inner.nodes[self.node].unreadable;
        if offset < unreadable.end && unreadable.start < offset + buffer.len() as u64 {
            return Err(io::Error::other("a sector cannot be read"));
        }
        let content = inner.nodes[self.node].content.get(offset as usize..).unwrap_or_default();
        let found = content.get(..buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(found);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        blocking();
        self.disk.inner.lock().write(self.node, bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        blocking();
        let hook = self.disk.during_sync.0.lock().clone();
        hook.iter().for_each(|hook| hook());
        let mut inner = self.disk.inner.lock();
        if inner.operation()? {
            // The kernel reports a failed sync only once and then drops the unsynced pages, so their data is lost.
            let node = &mut inner.nodes[self.node];
            node.unsynced.clear();
            return Err(io::Error::other("the sync failed"));
        }
        if inner.lies && inner.is_log(self.node) {
            return Ok(());
        }
        inner.syncs += 1;
        let node = &mut inner.nodes[self.node];
        for UnsyncedWrite { offset, bytes } in std::mem::take(&mut node.unsynced) {
            put(&mut node.durable, offset, &bytes);
        }
        Ok(())
    }
}

impl Disk for FaultyDisk {
    fn delay(&self) -> Duration {
        self.inner.lock().delay
    }

    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.inner.lock().opening()?;
        let node = *self.inner.lock().names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(FaultyFile { disk: self.clone(), node }))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        blocking();
        let mut inner = self.inner.lock();
        inner.opening()?;
        inner.failing_operation()?;
        let is_aimed = |(folder, _): &mut (&str, u64)| path.parent().is_some_and(|dir| dir.ends_with(folder));
        if let Some((_, operations)) = inner.aim.take_if(is_aimed) {
            inner.fault = Some((inner.operations + operations, Fault::Crash));
        }
        let node = inner.nodes.len();
        inner.nodes.push(Inode::default());
        inner.names.insert(path.to_owned(), node);
        Ok(Arc::new(FaultyFile { disk: self.clone(), node }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        blocking();
        let mut inner = self.inner.lock();
        inner.failing_operation()?;
        let node = inner.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        inner.names.insert(to.to_owned(), node);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        blocking();
        let mut inner = self.inner.lock();
        inner.failing_operation()?;
        inner.names.remove(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let inner = self.inner.lock();
        let names = inner.names.keys().filter(|name| name.parent() == Some(dir));
        Ok(names.filter_map(|name| Some(name.file_name()?.to_str()?.to_owned())).collect())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        blocking();
        let mut inner = self.inner.lock();
        inner.opening()?;
        inner.failing_operation()?;
        let names = inner.names.clone();
        inner.durable_names.retain(|name, _| name.parent() != Some(dir));
        inner.durable_names.extend(names.into_iter().filter(|(name, _)| name.parent() == Some(dir)));
        Ok(())
    }

    fn lock(&self, _path: &Path) -> io::Result<DiskLock> {
        Ok(DiskLock { _held: Box::new(()) })
    }

    fn discard(&self, path: &Path, offset: u64, length: u64) {
        let mut inner = self.inner.lock();
        let Some(&node) = inner.names.get(path) else { return };
        inner.nodes[node].content[offset as usize..][..length as usize].fill(0);
        inner.nodes[node].discarded_bytes += length;
    }

    fn available_bytes(&self, _dir: &Path) -> io::Result<u64> {
        let inner = self.inner.lock();
        Ok(inner.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(inner.used_bytes())))
    }
}
