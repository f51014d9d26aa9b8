//! The engine for the real disk: one tree of the crate `lsm-tree` per table. Rows enter a tree only by *ingestion*,
//! which writes sorted *data files*. A *version* is the list of the data files at one moment. The file `current` names
//! the newest version's file, so replacing `current` commits a write or a compaction.
//!
//! This file uses parts of the library that are hidden from its documentation, and `checks.rs` reads its file format.
//! So the library's version is pinned. Before you raise it, run the engine's tests, including the long ones.

pub(super) mod remains;
mod forks;
mod checks;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use std::{fmt, fs, mem, thread};

use checked_locks::{Mutex, RwLock, shared_waits_for_disk, waits_for_disk};
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::compaction::{Leveled, PullDown};
use lsm_tree::config::{CompressionPolicy, PartitioningPolicy, PinningPolicy, RestartIntervalPolicy};
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{
    AbstractTree, AnyTree, BoxedIterator, Cache, CompressionType, Config, DescriptorTable, Metrics, SeqNo,
    SequenceNumberCounter, Table as DataFile, Tree,
};

use super::{CacheStats, Change, Engine, FileCheck, FileStats, Files, Row, View};
use crate::disk::{self, Disk, RealDisk, create_private_dir};

/// The size at which a compaction begins a new file.
const FILE_BYTES: u64 = 32 << 20;
/// The number of unmerged files at which a compaction merges them. With a higher number, fewer bytes are rewritten, but
/// each lookup checks more Bloom filters, and each scan seeks in more files.
const MERGE_AT: u8 = 8;
/// The size to which the library's strategy limits the level that receives the unmerged files.
const FIRST_LEVEL_BYTES: u64 = MERGE_AT as u64 * FILE_BYTES;
/// A block stores one whole key per this many rows, and shortens the others. A seek decodes up to this many rows. Each
/// block records its own number, so a change does not affect existing files.
const ROWS_PER_WHOLE_KEY: u8 = 4;
/// The maximum number of unmerged writes. The library stores this number in one byte, and does not check for overflow.
const MAX_UNMERGED: usize = u8::MAX as usize;
/// The library's limit on the length of a key.
const MAX_KEY_BYTES: usize = u16::MAX as usize;
/// The maximum number of data files that all tables together keep open for reads.
const MAX_OPEN_FILES: u64 = 512;
/// These files also take at most `1 / OPEN_FILES_SHARE` of the process's limit. Flushes and connections need the rest.
const OPEN_FILES_SHARE: u64 = 4;
/// The folder beside the trees that gets the files which other programs have left among data files.
const FOREIGN: &str = "foreign";
/// The pause before an operation is repeated because the process has too many open files.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The maximum number of these pauses for one operation. Together they take ten minutes.
const MAX_RETRIES: u32 = 30_000;
/// A sequence number above all others. Reads with it see every row, and compactions with it drop every replaced row.
/// Views do not need replaced rows, because they keep their own files.
const NEWEST: SeqNo = SeqNo::MAX;

pub(super) struct LsmEngine {
    dir: PathBuf,
    cache_bytes: u64,
    /// The caches of blocks and of open files. The first table creates them.
    caches: OnceLock<(Arc<Cache>, Arc<DescriptorTable>)>,
    registry: Mutex<Registry>,
}

#[derive(Default)]
struct Registry {
    trees: Vec<RegisteredTree>,
    /// The hits and misses of the trees that have left `trees`.
    closed: CacheStats,
}

struct RegisteredTree {
    name: String,
    tree: Weak<OpenTree>,
    metrics: Arc<Metrics>,
}

impl RegisteredTree {
    fn add_to(&self, stats: &mut CacheStats) {
        stats.hits += self.metrics.block_load_cached_count() as u64;
        stats.misses += self.metrics.block_load_io_count() as u64;
    }
}

impl LsmEngine {
    pub(super) fn new(dir: PathBuf, cache_bytes: u64) -> Self {
        Self { dir, cache_bytes, caches: OnceLock::new(), registry: Mutex::default() }
    }

    /// Returns the tree of a table if a view still uses it.
    fn in_use(&self, name: &str) -> Option<Arc<OpenTree>> {
        self.registry.lock().trees.iter().filter(|entry| entry.name == name).find_map(|entry| entry.tree.upgrade())
    }

    /// Moves everything but data files out of their folder, because the library would refuse to open the tree.
    fn move_foreign_files(&self, name: &str) -> io::Result<()> {
        let dir = checks::data_dir(&self.dir.join(name));
        let is_id = |text: &str| text.parse::<u64>().is_ok_and(|id| id.to_string() == text);
        let target = self.dir.join(FOREIGN).join(format!("{name}-{:08x}", crate::runtime::random::<u32>()));
        for entry in fs::read_dir(&dir).map_err(|error| named(&dir, error))? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(is_id) && !entry.path().is_dir() {
                continue;
            }
            let (from, to) = (entry.path(), target.join(entry.file_name()));
            fs::create_dir_all(&target).and_then(|()| fs::rename(&from, &to)).map_err(|error| {
                let from = from.display();
                io::Error::other(format!(
                    "{from} does not belong to its table, and cannot be moved: {error}; remove it"
                ))
            })?;
            tracing::warn!(from = %from.display(), to = %to.display(), "moved a foreign file out of a table");
        }
        Ok(())
    }

    /// Opens a tree. If the file `current` is missing, the library creates an empty tree.
    fn load(&self, name: &str) -> io::Result<Box<dyn Files>> {
        let dir = self.dir.join(name);
        let (cache, descriptors) = self.caches.get_or_init(|| {
            let files = disk::max_open_files().map_or(MAX_OPEN_FILES, |limit| limit / OPEN_FILES_SHARE);
            let files = files.clamp(1, MAX_OPEN_FILES) as usize;
            (Arc::new(Cache::with_capacity_bytes(self.cache_bytes)), Arc::new(DescriptorTable::new(files)))
        });
        let (sequence, committed) = (SequenceNumberCounter::default(), SequenceNumberCounter::default());
        let tree = call(&dir, || {
            // Indexes and filters are split into blocks that go through the cache. Only the lists of these blocks stay
            // in memory.
            Config::new(&dir, sequence.clone(), committed.clone())
                .use_cache(cache.clone())
                .use_descriptor_table(Some(descriptors.clone()))
                .index_block_partitioning_policy(PartitioningPolicy::all(true))
                .filter_block_partitioning_policy(PartitioningPolicy::all(true))
                .index_block_pinning_policy(PinningPolicy::all(false))
                .filter_block_pinning_policy(PinningPolicy::all(false))
                .data_block_compression_policy(CompressionPolicy::all(CompressionType::None))
                .data_block_restart_interval_policy(RestartIntervalPolicy::all(ROWS_PER_WHOLE_KEY))
                .open()
        })?;
        // The library does not restore this counter. Without it, old rows would replace new ones.
        sequence.set(tree.get_highest_persisted_seqno().map_or(0, |highest| highest + 1));
        let metrics = tree.metrics().clone();
        let open = Arc::new(OpenTree {
            dir,
            tree,
            committed,
            descriptors: descriptors.clone(),
            versions: waits_for_disk(Vec::new()),
            changing: shared_waits_for_disk(()),
            is_broken: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
        });
        {
            let Registry { trees, closed } = &mut *self.registry.lock();
            trees.extract_if(.., |entry| entry.tree.strong_count() == 0).for_each(|entry| entry.add_to(closed));
            trees.push(RegisteredTree { name: name.to_owned(), tree: Arc::downgrade(&open), metrics });
        }
        LsmFiles::boxed(open)
    }
}

impl Engine for LsmEngine {
    fn create(&self, name: &str) -> io::Result<Box<dyn Files>> {
        let dir = self.dir.join(name);
        RealDisk
            .create_dir_all(&self.dir)
            .and_then(|()| create_private_dir(&dir))
            .map_err(|error| named(&dir, error))?;
        // Sync the parent, too. An earlier call may have created `self.dir`, and failed before its sync.
        call(&dir, || Ok(RealDisk.sync_dir(&self.dir.join("..")).and_then(|()| RealDisk.sync_dir(&self.dir))?))
            .and_then(|()| self.load(name))
            .or_else(|error| remove_dir(&dir).and(Err(error)))
    }

    fn fork(&self, from: &str, name: &str) -> io::Result<Box<dyn Files>> {
        let dir = self.dir.join(name);
        create_private_dir(&dir).map_err(|error| named(&dir, error))?;
        call(&dir, || Ok(forks::link(&self.dir.join(from), &dir).and_then(|()| RealDisk.sync_dir(&self.dir))?))
            .and_then(|()| checks::before_opening(&dir))
            .and_then(|()| self.load(name))
            .or_else(|error| remove_dir(&dir).and(Err(error)))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Files>> {
        let dir = self.dir.join(name);
        retrying(|| {
            checks::before_opening(&dir)?;
            // Two trees in one directory would delete each other's files.
            if let Some(open) = self.in_use(name) {
                return LsmFiles::boxed(open);
            }
            call(&dir, || {
                // The previous process may have been killed before it synced `current`. Opening deletes the files of
                // older versions, so a power loss must not bring such a version back.
                RealDisk.sync_dir(&dir)?;
                let names = RealDisk.list(&dir)?;
                let mut temporary = names.iter().filter(|name| name.starts_with(".tmp"));
                Ok(temporary.try_for_each(|name| fs::remove_file(dir.join(name)))?)
            })?;
            self.move_foreign_files(name)?;
            self.load(name)
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let dir = self.dir.join(name);
        let Some(open) = self.in_use(name) else { return remove_dir(&dir) };
        // Without `current`, the table cannot be opened again. Its last view removes the other files.
        remove_file(&checks::current_path(&dir))?;
        open.is_removed.store(true, Ordering::Release);
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        let listed = retrying(|| fs::read_dir(&self.dir)).and_then(|entries| {
            for entry in entries {
                let entry = entry?;
                if entry.file_type()?.is_dir() && entry.file_name() != FOREIGN {
                    names.push(entry.file_name().to_string_lossy().into_owned());
                }
            }
            Ok(())
        });
        allow_missing(&self.dir, listed)?;
        names.sort();
        Ok(names)
    }

    fn checks(&self, name: &str) -> io::Result<Vec<FileCheck>> {
        let dir = self.dir.join(name);
        let check = |file| -> FileCheck {
            let dir = dir.clone();
            Box::new(move || retrying(|| checks::every_byte(&dir, &file)))
        };
        Ok(retrying(|| checks::current_files(&dir))?.into_iter().map(check).collect())
    }

    fn cache(&self) -> CacheStats {
        let bytes = self.caches.get().map_or(0, |(cache, _)| cache.size());
        let registry = self.registry.lock();
        let mut stats = CacheStats { bytes, ..registry.closed };
        registry.trees.iter().for_each(|entry| entry.add_to(&mut stats));
        stats
    }
}

/// A tree, which a table's `Files` and its views share.
struct OpenTree {
    dir: PathBuf,
    tree: AnyTree,
    /// A number that the library raises at each commit.
    committed: SequenceNumberCounter,
    descriptors: Arc<DescriptorTable>,
    /// The versions that views may still read.
    versions: Mutex<Vec<Weak<Version>>>,
    /// Writes and compactions share this lock. The removal of orphaned files takes it exclusively.
    changing: RwLock<()>,
    /// Whether a failed change could not be undone. Further changes are then refused.
    is_broken: AtomicBool,
    /// Whether the directory must be removed when the last view is dropped.
    is_removed: AtomicBool,
}

impl OpenTree {
    /// Returns the newest version, and adds it to `versions`.
    fn newest(self: &Arc<Self>, versions: &mut Vec<Weak<Version>>) -> io::Result<Arc<Version>> {
        let (levels, scannable) = call(&self.dir, || {
            loop {
                let levels = self.tree.current_version();
                let mut history = self.tree.get_version_history_lock();
                // Without this call, a write leaves its old version behind. If the call fails, the next one retries.
                if let Err(error) = history.maintenance(&self.dir, NEWEST) {
                    tracing::warn!(dir = %self.dir.display(), %error, "cannot remove an old version of a table");
                }
                let scannable = history.latest_version();
                drop(history);
                // Both values must describe the same version, but another thread may have committed in between.
                if self.tree.current_version().id() == levels.id() {
                    return Ok((levels, scannable));
                }
            }
        })?;
        let sizes = Vec::from_iter(levels.iter_levels().map(|level| bytes_of(level.iter().flat_map(|run| run.iter()))));
        let version = Arc::new(Version {
            runs: levels.iter_levels().flat_map(|level| level.iter()).map(|run| run.to_vec()).collect(),
            metrics: self.tree.metrics().clone(),
            scan: Box::new(move |bounds| {
                Box::new(Tree::create_internal_range::<Arc<[u8]>, _>(scannable.clone(), bounds, NEWEST, None))
            }),
            stats: FileStats {
                bytes: sizes.iter().sum(),
                unmerged: levels.l0().run_count(),
                merge_bytes: sizes[0] + sizes[merge_level(&sizes)],
                has_deletions: levels.iter_tables().any(|file| file.tombstone_count() > 0),
            },
            open: self.clone(),
        });
        versions.retain(|version| version.strong_count() > 0);
        versions.push(Arc::downgrade(&version));
        Ok(version)
    }

    /// Undoes a failed commit. The library can fail after it has replaced `current`. It then continues with the old
    /// version, while a restart would find the new one.
    fn roll_back(&self) -> io::Result<()> {
        call(&self.dir, || {
            // The lock keeps other commits out, but the version's id can be read only without the lock.
            let (id, _history) = loop {
                let committed = self.committed.get();
                let id = self.tree.current_version().id();
                let history = self.tree.get_version_history_lock();
                if self.committed.get() == committed {
                    break (id, history);
                }
            };
            let failed = checks::version_path(&self.dir, id + 1);
            if failed.try_exists()? {
                if retrying(|| checks::read_current(&self.dir))?.0 != id {
                    let content = retrying(|| checks::current_for(&self.dir, id))?;
                    retrying(|| lsm_tree::file::rewrite_atomic(&checks::current_path(&self.dir), &content))?;
                }
                fs::remove_file(failed)?;
            }
            Ok(())
        })
    }

    /// Removes the data files from `first_id` on that belong to no version. The library would keep them until the tree
    /// is opened again. This function needs no free space and no file descriptor.
    fn remove_orphans(&self, first_id: u64) -> io::Result<()> {
        // The unfinished files of a concurrent change look like orphans, so wait until that change ends.
        let _exclusive = self.changing.write();
        self.check_not_broken()?;
        let versions: Vec<_> = self.versions.lock().iter().filter_map(Weak::upgrade).collect();
        let used: BTreeSet<_> = versions.iter().flat_map(|version| &version.runs).flatten().map(DataFile::id).collect();
        let mut orphans = (first_id..self.tree.next_table_id()).filter(|id| !used.contains(id));
        orphans.try_for_each(|id| remove_file(&checks::data_path(&self.dir, id)))
    }

    fn check_not_broken(&self) -> io::Result<()> {
        if self.is_broken.load(Ordering::Acquire) {
            let error = io::Error::other("a failed change could not be undone; check the disk, and restart the node");
            return Err(named(&self.dir, error));
        }
        Ok(())
    }

    /// Returns the level and the id of each data file.
    fn layout(&self) -> BTreeSet<(usize, u64)> {
        let version = self.tree.current_version();
        let levels = version.iter_levels().enumerate();
        levels.flat_map(|(number, level)| level.list_ids().into_iter().map(move |id| (number, id))).collect()
    }
}

impl Drop for OpenTree {
    fn drop(&mut self) {
        // The library leaves a closed tree's files open. They would keep their disk space even after their removal.
        for (_, id) in call(&self.dir, || Ok(self.layout())).unwrap_or_default() {
            self.descriptors.remove_for_table(&(self.tree.id(), id).into());
        }
        if *self.is_removed.get_mut()
            && let Err(error) = remove_dir(&self.dir)
        {
            tracing::warn!(%error, "cannot remove the files of a table");
        }
    }
}

struct LsmFiles {
    /// The version for new views. Unlike the library's locks, this lock is never held during I/O.
    newest: Mutex<Arc<Version>>,
    open: Arc<OpenTree>,
}

impl LsmFiles {
    fn boxed(open: Arc<OpenTree>) -> io::Result<Box<dyn Files>> {
        let newest = Mutex::new(open.newest(&mut open.versions.lock())?);
        Ok(Box::new(Self { newest, open }))
    }

    /// Runs a write or a compaction, and gives its result to new views. If it fails, its files are removed.
    fn change<T>(&self, run: impl FnOnce(&AnyTree, &Path) -> io::Result<T>) -> io::Result<T> {
        let open = &self.open;
        let changing = open.changing.read();
        open.check_not_broken()?;
        let first_id = open.tree.next_table_id();
        let result = run(&open.tree, &open.dir);
        let undone = if result.is_ok() { Ok(()) } else { open.roll_back() };
        // Publish after a failure, too, because a compaction can fail after its commit.
        if let Err(error) = undone.and_then(|()| self.publish()) {
            open.is_broken.store(true, Ordering::Release);
            // The outcome is unknown, so the error must not look transient.
            let kind = if disk::is_transient(&error) { ErrorKind::Other } else { error.kind() };
            return Err(io::Error::new(kind, format!("cannot undo a change of {}: {error}", open.dir.display())));
        }
        drop(changing);
        result.or_else(|error| open.remove_orphans(first_id).and(Err(error)))
    }

    fn publish(&self) -> io::Result<()> {
        let mut versions = self.open.versions.lock();
        let version = self.open.newest(&mut versions)?;
        let previous = mem::replace(&mut *self.newest.lock(), version);
        // Dropping a version may delete files, so release the locks first.
        drop(versions);
        drop(previous);
        Ok(())
    }
}

impl Files for LsmFiles {
    fn view(&self) -> Arc<dyn View> {
        Arc::new(LsmView(self.newest.lock().clone()))
    }

    fn write(&self, changes: &mut dyn Iterator<Item = io::Result<Change>>) -> io::Result<()> {
        // An empty ingestion would leave an orphaned file.
        let Some(first) = changes.next() else { return Ok(()) };
        self.change(|tree, dir| {
            let refuse = |reason: String| Err(named(dir, io::Error::new(ErrorKind::InvalidInput, reason)));
            if self.stats().unmerged >= MAX_UNMERGED {
                return refuse(format!("{MAX_UNMERGED} writes are unmerged; compact the table first"));
            }
            let mut ingestion = call(dir, || tree.ingestion())?;
            let mut previous = Arc::default();
            for change in [first].into_iter().chain(changes) {
                let (key, value) = change?;
                if key <= previous || key.len() > MAX_KEY_BYTES {
                    return refuse(format!("keys must be in ascending order, and have 1 to {MAX_KEY_BYTES} bytes"));
                }
                call(dir, || match value {
                    Some(value) => ingestion.write(&*key, &*value),
                    None => ingestion.write_tombstone(&*key),
                })?;
                previous = key;
            }
            call(dir, || ingestion.finish())
        })
    }

    fn compact(&self) -> io::Result<bool> {
        self.change(|tree, dir| {
            call(dir, || {
                let before = self.open.layout();
                let unmerged = tree.l0_run_count();
                let strategy = Leveled::default().with_l0_threshold(MERGE_AT).with_table_target_size(FILE_BYTES);
                tree.compact(Arc::new(strategy), NEWEST)?;
                // A concurrent write only adds files.
                if !before.is_subset(&self.open.layout()) {
                    return Ok(true);
                }
                if unmerged < usize::from(MERGE_AT) {
                    return Ok(false);
                }
                // The strategy considers only the fullest level, and does nothing if it finds no suitable files there.
                // Unmerged writes must not pile up then.
                merge_writes(tree)?;
                Ok(!before.is_subset(&self.open.layout()))
            })
        })
    }

    fn merge(&self) -> io::Result<()> {
        self.change(|tree, dir| call(dir, || merge_writes(tree)))
    }

    fn compact_all(&self) -> io::Result<()> {
        self.change(|tree, dir| call(dir, || tree.major_compact(FILE_BYTES, NEWEST)))
    }

    fn replaced_files(&self) -> Vec<PathBuf> {
        let versions: Vec<_> = self.open.versions.lock().iter().filter_map(Weak::upgrade).collect();
        let newest = self.newest.lock().clone();
        let used: BTreeSet<_> = versions.iter().flat_map(|version| &version.runs).flatten().map(DataFile::id).collect();
        let current = newest.runs.iter().flatten().map(DataFile::id).collect();
        used.difference(&current).map(|id| checks::data_path(&self.open.dir, *id)).collect()
    }

    fn stats(&self) -> FileStats {
        self.newest.lock().stats
    }
}

/// Merges the unmerged writes, which are level 0, into their [`merge_level`].
fn merge_writes(tree: &AnyTree) -> lsm_tree::Result<()> {
    let levels = tree.current_version();
    let sizes = Vec::from_iter(levels.iter_levels().map(|level| bytes_of(level.iter().flat_map(|run| run.iter()))));
    if sizes[0] > 0 {
        tree.compact(Arc::new(PullDown(0, merge_level(&sizes) as u8)), NEWEST)?;
    }
    Ok(())
}

/// Returns the first level after 0 that has files, or the empty level before it if it is too large to rewrite. A later
/// level would put new rows behind old ones.
fn merge_level(sizes: &[u64]) -> usize {
    let next = (1..sizes.len()).find(|&level| sizes[level] > 0).unwrap_or(sizes.len() - 1);
    if next > 1 && sizes[next] > FIRST_LEVEL_BYTES { next - 1 } else { next }
}

fn bytes_of<'a>(files: impl Iterator<Item = &'a DataFile>) -> u64 {
    // The metadata block is the last block of a file.
    files.map(|file| *file.regions.metadata.offset() + u64::from(file.regions.metadata.size())).sum()
}

type Bounds = (Bound<Arc<[u8]>>, Bound<Arc<[u8]>>);

/// The data files of one moment. The library deletes a replaced file when the last version that has it is dropped. Its
/// own views, by sequence number, would also keep all later files, and would wait for the syncs of each commit.
struct Version {
    /// The files, newest first. The files of one run are sorted, and their ranges of keys do not overlap.
    runs: Vec<Vec<DataFile>>,
    metrics: Arc<Metrics>,
    /// Starts to read a range. This is a closure, because the type that it holds has no public name.
    scan: Box<dyn Fn(&Bounds) -> BoxedIterator<'static> + Send + Sync>,
    stats: FileStats,
    /// This field is last, so that the tree stays registered until the files above are deleted.
    open: Arc<OpenTree>,
}

struct LsmView(Arc<Version>);

impl View for LsmView {
    fn get(&self, key: &[u8]) -> io::Result<Option<Arc<[u8]>>> {
        let hash = standard_bloom::Builder::get_hash(key);
        for run in &self.0.runs {
            let at = run.partition_point(|file| **file.metadata.key_range.max() < *key);
            if let Some(file) = run.get(at).filter(|file| **file.metadata.key_range.min() <= *key)
                && let Some(row) = retrying(|| call(&file.path, || file.get(key, NEWEST, hash)))?
            {
                return Ok((!row.is_tombstone()).then(|| Arc::from(&*row.value)));
            }
        }
        Ok(None)
    }

    fn cache_misses(&self) -> Option<usize> {
        Some(self.0.metrics.block_load_io_count())
    }

    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = io::Result<Row>>> {
        let unread = (Bound::Included(start.into()), Bound::Excluded(end.into()));
        Box::new(Rows { scan: None, unread, has_ended: start >= end, version: self.0.clone() })
    }
}

/// The rows of a range. After an error, the library's iterator would continue without the rows of the failed file. So
/// that iterator is dropped, and a retry starts a new one.
struct Rows {
    scan: Option<BoxedIterator<'static>>,
    unread: Bounds,
    has_ended: bool,
    version: Arc<Version>,
}

impl Rows {
    fn step(&mut self, is_forward: bool) -> Option<io::Result<Row>> {
        if self.has_ended {
            return None;
        }
        let found = retrying(|| {
            call(&self.version.open.dir, || {
                let mut scan = self.scan.take().unwrap_or_else(|| (self.version.scan)(&self.unread));
                let row = if is_forward { scan.next() } else { scan.next_back() }.transpose()?;
                self.scan = Some(scan);
                Ok(row.map(|row| -> Row { (Arc::from(&*row.key.user_key), Arc::from(&*row.value)) }))
            })
        });
        match &found {
            Ok(Some((key, _))) if is_forward => self.unread.0 = Bound::Excluded(key.clone()),
            Ok(Some((key, _))) => self.unread.1 = Bound::Excluded(key.clone()),
            Ok(None) | Err(_) => self.has_ended = true,
        }
        found.transpose()
    }
}

impl Iterator for Rows {
    type Item = io::Result<Row>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step(true)
    }
}

impl DoubleEndedIterator for Rows {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.step(false)
    }
}

/// Calls the library, and converts its errors and panics into errors that name `path`.
fn call<T>(path: &Path, run: impl FnOnce() -> lsm_tree::Result<T>) -> io::Result<T> {
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(lsm_tree::Error::Io(error))) => Err(named(path, error)),
        Ok(Err(lsm_tree::Error::ChecksumMismatch { .. })) => Err(damaged(path, "a checksum is wrong")),
        Ok(Err(error)) => Err(damaged(path, error)),
        Err(_) => Err(damaged(path, "the storage engine panicked")),
    }
}

/// Adds `path` to an error. A file that is missing or too short counts as damaged.
fn named(path: &Path, error: io::Error) -> io::Error {
    // "Too many open files" is recognized by its code, which an error with a path cannot have. Errors of the library's
    // temporary files have already lost their code in this way, so take it from the text.
    let code = |text: &str| text.split_once("(os error ")?.1.split_once(')')?.0.parse().ok();
    if let Some(plain) = code(&error.to_string()).map(io::Error::from_raw_os_error).filter(disk::is_out_of_files) {
        return plain;
    }
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::UnexpectedEof | ErrorKind::InvalidData => damaged(path, error),
        kind => io::Error::new(kind, format!("{}: {error}", path.display())),
    }
}

fn damaged(path: &Path, reason: impl fmt::Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{} is damaged: {reason}", path.display()))
}

/// Repeats `run` while the process has too many open files.
fn retrying<T>(mut run: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..MAX_RETRIES {
        match run() {
            Err(error) if disk::is_out_of_files(&error) => thread::sleep(RETRY_PAUSE),
            result => return result,
        }
    }
    run()
}

fn allow_missing(path: &Path, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(named(path, error)) })
}

fn remove_file(path: &Path) -> io::Result<()> {
    allow_missing(path, fs::remove_file(path))
}

fn remove_dir(dir: &Path) -> io::Result<()> {
    allow_missing(dir, retrying(|| fs::remove_dir_all(dir)))
}

/// Returns the library's checksum of all bytes of `reader`.
fn checksum(mut reader: impl Read) -> io::Result<u128> {
    let mut writer = ChecksummedWriter::new(io::sink());
    io::copy(&mut reader, &mut writer)?;
    Ok(writer.checksum().into_u128())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_merge_passes_no_files_and_spares_a_large_level() {
        let large = FIRST_LEVEL_BYTES + 1;
        let layouts = [[1, 0, 0, 0], [1, 0, 0, 1], [1, 0, 0, large], [1, 0, 1, large], [1, large, 0, large]];
        assert_eq!(layouts.map(|sizes| merge_level(&sizes)), [3, 3, 2, 2, 1]);
    }

    #[test]
    fn too_many_open_files_is_recognized_inside_another_error() {
        let wrapped = io::Error::other(format!("{} at path \".tmp\"", io::Error::from(rustix::io::Errno::MFILE)));
        assert!(disk::is_out_of_files(&named(Path::new("table"), wrapped)));
    }
}
