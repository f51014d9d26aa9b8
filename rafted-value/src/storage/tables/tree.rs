//! A *tree* holds the files of one table. Each flush also writes the *head row*, which says how far the tree has come.

use std::path::PathBuf;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use checked_locks::{AtomicBool, AtomicU64, Mutex, RwLock, shared_waits_for_disk, waits_for_disk};
use tokio::sync::Notify;

use super::read_times::ReadTimes;
use crate::disk::is_full;
use crate::runtime::threads::Threads;
use crate::storage::engine::{Change, Engine, Files, Row, View};
use crate::value::table::{Base, END};

/// With this many unmerged writes, the next write waits for a compaction.
const MAX_UNMERGED: usize = 24;
/// Replaces [`MAX_UNMERGED`] if the compaction has no room, because the write may have the deletions that make room.
const MAX_UNMERGED_ON_FULL_DISK: usize = 200;

/// All files are rewritten once `1 / DELETED_SHARE` of their content is deleted.
const DELETED_SHARE: u64 = 3;

/// A seek in one file costs at least as much as merging this many bytes.
const MERGED_BYTES_PER_SEEK: u64 = 512;
/// A smaller merge counts as this large, because of its syncs.
const MIN_MERGE_BYTES: u64 = 4 << 20;
/// One in this many scans checks whether a merge is due.
const SCANS_PER_CHECK: u64 = 1_024;
/// This many lookups count as one scan. A lookup only checks the Bloom filter of each file that lacks its row.
const LOOKUPS_PER_SCAN: u64 = 4;

/// How long closing waits for a compaction, which cannot be interrupted.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The folder of all trees of a node.
pub(super) struct Folder {
    pub(super) engine: Arc<dyn Engine>,
    threads: Threads,
    /// The memory for the gaps of all tables (`value/table/gaps.rs`).
    gap_bytes: u64,
    /// Each write and compaction holds this lock for reading.
    is_open: RwLock<bool>,
}

/// Reports the events of one replica's trees to that replica.
#[derive(Default)]
pub(super) struct Alarm {
    damage: OnceLock<String>,
    pub(super) wake: Notify,
    /// Is notified if scans have made a merge due ([`Tree::merge_for_scans`]).
    pub(super) merge_due: Notify,
    pub(super) read_times: ReadTimes,
}

pub(crate) struct Tree {
    files: Box<dyn Files>,
    latest: Mutex<Arc<Generation>>,
    /// An estimate of the deleted content that the files still have.
    freed_bytes: AtomicU64,
    compacting: Mutex<()>,
    alarm: Arc<Alarm>,
    /// Declared last, so that the files are closed before they are removed.
    place: Place,
}

/// Removes a tree's files when it is dropped, unless a snapshot names the tree.
struct Place {
    folder: Arc<Folder>,
    name: String,
    is_kept: AtomicBool,
}

/// The rows of a tree after one flush.
struct Generation {
    head: Head,
    /// A compaction replaces the latest view with an equal one, so that the old files can be removed.
    view: RwLock<Arc<dyn View>>,
    /// The number of scans since the flush, or since they last made a merge due.
    scans: AtomicU64,
    lookups: AtomicU64,
}

/// The content of the head row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Head {
    flushes: u64,
    /// The id of the snapshot whose changes the last flush has written; 0 if the flush had no snapshot.
    snapshot: u64,
    freed_bytes: u64,
}

/// A generation of a tree, as the base of a table.
#[derive(Clone)]
pub(crate) struct TreeBase {
    pub(crate) tree: Arc<Tree>,
    generation: Arc<Generation>,
}

/// Returns the replica to which the tree of this name belongs.
pub(super) fn replica_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.split_once('-')?.0, 16).ok()
}

impl Folder {
    pub(super) fn new(engine: Arc<dyn Engine>, threads: Threads, gap_bytes: u64) -> Self {
        Self { engine, threads, gap_bytes, is_open: shared_waits_for_disk(true) }
    }

    pub(super) fn close(&self) -> bool {
        self.is_open.try_write_for(CLOSE_TIMEOUT).map(|mut is_open| *is_open = false).is_some()
    }

    fn while_open<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_open = self.is_open.read();
        if *is_open { work() } else { Err(io::Error::new(io::ErrorKind::NotConnected, "the store is closed")) }
    }
}

impl Alarm {
    pub(super) fn damage(&self) -> Option<&str> {
        self.damage.get().map(String::as_str)
    }

    pub(super) fn fail(&self, reason: &dyn fmt::Display) {
        if self.damage.set(reason.to_string()).is_ok() {
            self.wake.notify_one();
        }
    }
}

impl Head {
    fn read(view: &dyn View) -> io::Result<Self> {
        let row = view.get(END)?.unwrap_or_default();
        let missing = |_| io::Error::new(io::ErrorKind::InvalidData, "the files of a table have no head row");
        let numbers = <[_; 3]>::try_from(row.as_chunks().0).map_err(missing)?;
        let [flushes, snapshot, freed_bytes] = numbers.map(u64::from_le_bytes);
        Ok(Self { flushes, snapshot, freed_bytes })
    }

    fn write_with(self, files: &dyn Files, changes: impl Iterator<Item = io::Result<Change>>) -> io::Result<()> {
        let row = [self.flushes, self.snapshot, self.freed_bytes].map(u64::to_le_bytes).concat();
        files.write(&mut changes.chain([Ok((END.into(), Some(row.into())))]))
    }
}

impl Tree {
    pub(super) fn create(
        (folder, alarm): (&Arc<Folder>, &Arc<Alarm>),
        replica: u64,
        rows: impl Iterator<Item = io::Result<Change>>,
    ) -> io::Result<Arc<Self>> {
        let place = Place::new(folder, replica);
        let files = folder.while_open(|| folder.engine.create(&place.name))?;
        folder.while_open(|| Head { flushes: 0, snapshot: 0, freed_bytes: 0 }.write_with(&*files, rows))?;
        Self::assemble(place, files, alarm)
    }

    pub(super) fn open((folder, alarm): (&Arc<Folder>, &Arc<Alarm>), name: &str) -> io::Result<Arc<Self>> {
        let place = Place { folder: folder.clone(), name: name.to_owned(), is_kept: AtomicBool::new(true) };
        Self::assemble(place, folder.while_open(|| folder.engine.open(name))?, alarm)
    }

    fn assemble(place: Place, files: Box<dyn Files>, alarm: &Arc<Alarm>) -> io::Result<Arc<Self>> {
        let view = files.view();
        let head = Head::read(&*view)?;
        // A compaction does not update the head row.
        let freed_bytes = AtomicU64::new(if files.stats().has_deletions { head.freed_bytes } else { 0 });
        let latest =
            Mutex::new(Arc::new(Generation { head, view: RwLock::new(view), scans: 0.into(), lookups: 0.into() }));
        Ok(Arc::new(Self { files, latest, freed_bytes, compacting: waits_for_disk(()), alarm: alarm.clone(), place }))
    }

    pub(crate) fn name(&self) -> &str {
        &self.place.name
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.files.stats().bytes
    }

    /// Sets whether the files stay on the disk when the tree is dropped.
    pub(crate) fn keep(&self, is_kept: bool) {
        self.place.is_kept.store(is_kept, Release);
    }

    pub(crate) fn latest(self: &Arc<Self>) -> TreeBase {
        TreeBase { tree: self.clone(), generation: self.latest.lock().clone() }
    }

    /// Writes the changes of a snapshot that is durable, or any changes to a draft. They free about `freed` bytes.
    pub(super) fn flush(&self, snapshot: u64, changes: impl Iterator<Item = Change>, freed: u64) -> io::Result<()> {
        match self.limit_unmerged() {
            Err(error) if is_full(&error) && self.files.stats().unmerged < MAX_UNMERGED_ON_FULL_DISK => {}
            merged => merged?,
        }
        let flushes = self.latest.lock().head.flushes + 1;
        let head = Head { flushes, snapshot, freed_bytes: self.freed_bytes.load(Relaxed) + freed };
        self.place.folder.while_open(|| head.write_with(&*self.files, changes.map(Ok)))?;
        self.freed_bytes.fetch_add(freed, Relaxed);
        let mut latest = self.latest.lock();
        let next = Generation { head, view: RwLock::new(self.files.view()), scans: 0.into(), lookups: 0.into() };
        let _old = std::mem::replace(&mut *latest, Arc::new(next));
        // Dropping the old view may remove files, which must not happen under the lock.
        drop(latest);
        Ok(())
    }

    fn limit_unmerged(&self) -> io::Result<()> {
        while self.files.stats().unmerged >= MAX_UNMERGED {
            if !self.compact()? && self.files.stats().unmerged >= MAX_UNMERGED {
                self.compact_all()?;
            }
        }
        Ok(())
    }

    /// Returns how many more bytes must be deleted until [`Tree::compact_all`] is worthwhile. That is never the case
    /// for fewer than `min_bytes`.
    pub(super) fn bytes_until_rewrite(&self, min_bytes: u64) -> u64 {
        (self.bytes() / DELETED_SHARE).max(min_bytes).saturating_sub(self.freed_bytes.load(Relaxed))
    }

    /// Estimates the size of the rows that are not deleted.
    pub(super) fn live_bytes(&self) -> u64 {
        self.bytes().saturating_sub(self.freed_bytes.load(Relaxed))
    }

    /// Merges a few files. Returns `false` if there was nothing to do.
    pub(super) fn compact(&self) -> io::Result<bool> {
        self.run_compaction(|| self.files.compact())
    }

    /// Merges the unmerged writes early, if the scans since the last flush have spent more on them than the merge
    /// costs. Each scan seeks in each of them, and without further writes, [`Tree::compact`] would never merge them.
    ///
    /// The merge is optional, so it takes at most half of the disk's `room`. Returns whether it has run.
    pub(super) fn merge_for_scans(&self, room: u64) -> io::Result<bool> {
        let latest = self.latest.lock().clone();
        if !self.is_merge_due(latest.scans.load(Relaxed)) {
            return Ok(false);
        }
        latest.scans.store(0, Relaxed);
        drop(latest);
        if self.files.stats().merge_bytes >= room / 2 {
            return Ok(false);
        }
        self.run_compaction(|| self.files.merge()).map(|()| true)
    }

    fn is_merge_due(&self, scans: u64) -> bool {
        let stats = self.files.stats();
        scans.saturating_mul(stats.unmerged as u64 * MERGED_BYTES_PER_SEEK) >= stats.merge_bytes.max(MIN_MERGE_BYTES)
    }

    pub(super) fn compact_all(&self) -> io::Result<()> {
        self.run_compaction(|| {
            let freed = self.freed_bytes.load(Relaxed);
            self.files.compact_all()?;
            self.freed_bytes.fetch_sub(freed, Relaxed);
            Ok(())
        })
    }

    pub(super) fn replaced_files(&self) -> Vec<PathBuf> {
        self.files.replaced_files()
    }

    fn run_compaction<T>(&self, compact: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _compacting = self.compacting.lock();
        self.place.folder.while_open(|| {
            let result = compact()?;
            let (latest, view) = (self.latest.lock().clone(), self.files.view());
            // If the heads differ, a flush is about to publish a newer view.
            if Head::read(&*view)? == latest.head {
                // Dropping the old view removes files, which must not happen under the lock.
                let _old = std::mem::replace(&mut *latest.view.write(), view);
            }
            Ok(result)
        })
    }
}

impl Place {
    fn new(folder: &Arc<Folder>, replica: u64) -> Self {
        let name = format!("{replica:016x}-{:016x}", crate::runtime::random::<u64>());
        Self { folder: folder.clone(), name, is_kept: AtomicBool::new(false) }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.is_kept.load(Acquire) {
            return;
        }
        let (folder, name) = (self.folder.clone(), std::mem::take(&mut self.name));
        drop(self.folder.threads.spawn(move || {
            if let Err(error) = folder.while_open(|| folder.engine.remove(&name)) {
                tracing::debug!(name, %error, "unused table not removed; the next start removes it");
            }
        }));
    }
}

impl TreeBase {
    /// Returns a new tree with the same rows, which is removed again unless a snapshot names it. No flush or compaction
    /// may run meanwhile.
    pub(super) fn fork(&self, replica: u64) -> io::Result<Arc<Tree>> {
        let folder = &self.tree.place.folder;
        let place = Place::new(folder, replica);
        let files = folder.while_open(|| folder.engine.fork(self.tree.name(), &place.name))?;
        let fork = Tree::assemble(place, files, &self.tree.alarm)?;
        if fork.latest.lock().head != self.generation.head {
            return Err(io::Error::other("the files of a table are ahead of its value"));
        }
        fork.freed_bytes.store(self.tree.freed_bytes.load(Relaxed), Relaxed);
        Ok(fork)
    }

    /// The number of flushes since the tree was created.
    pub(crate) fn flushes(&self) -> u64 {
        self.generation.head.flushes
    }

    /// Whether the last flush has written the changes of this snapshot.
    pub(crate) fn includes(&self, snapshot: u64) -> bool {
        self.generation.head.snapshot == snapshot
    }

    fn count_scan(&self) {
        let scans = self.generation.scans.fetch_add(1, Relaxed) + 1;
        if scans.is_multiple_of(SCANS_PER_CHECK) && self.tree.is_merge_due(scans) {
            self.tree.alarm.merge_due.notify_one();
        }
    }

    fn view(&self) -> Arc<dyn View> {
        self.generation.view.read().clone()
    }
}

impl Base for TreeBase {
    fn get(&self, key: &[u8]) -> Option<Arc<[u8]>> {
        if (self.generation.lookups.fetch_add(1, Relaxed) + 1).is_multiple_of(LOOKUPS_PER_SCAN) {
            self.count_scan();
        }
        let view = self.view();
        let (began, misses) = (tokio::time::Instant::now(), view.cache_misses());
        let row = view.get(key);
        if misses.is_none() || misses != view.cache_misses() {
            self.tree.alarm.read_times.add(began.elapsed());
        }
        row.inspect_err(|error| self.fail(error)).ok()?
    }

    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = Row> + '_> {
        self.count_scan();
        Box::new(Checked { rows: self.view().range(start, end), base: self })
    }

    fn fail(&self, reason: &dyn fmt::Display) {
        self.tree.alarm.fail(reason);
    }

    fn gap_bytes(&self) -> u64 {
        // The node has one reference to the folder, and each tree has another.
        let folder = &self.tree.place.folder;
        folder.gap_bytes / (Arc::strong_count(folder) as u64 - 1).max(1)
    }
}

/// Ends a scan at its first error, and reports the damage.
struct Checked<'a> {
    rows: Box<dyn DoubleEndedIterator<Item = io::Result<Row>>>,
    base: &'a TreeBase,
}

impl Iterator for Checked<'_> {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        self.rows.next()?.inspect_err(|error| self.base.fail(error)).ok()
    }
}

impl DoubleEndedIterator for Checked<'_> {
    fn next_back(&mut self) -> Option<Row> {
        self.rows.next_back()?.inspect_err(|error| self.base.fail(error)).ok()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::disk::faulty::FaultyDisk;
    use crate::storage::engine;

    #[tokio::test]
    async fn many_reads_between_two_flushes_cause_one_merge_if_the_disk_has_room() {
        let engine = engine::simulated(Arc::new(FaultyDisk::default()), "tables".into());
        let folder = Arc::new(Folder::new(engine, Threads::of(tokio::runtime::Handle::current()), 0));
        let alarm = Arc::new(Alarm::default());
        let tree = Tree::create((&folder, &alarm), 1, std::iter::empty()).unwrap();
        let wakes_after = |scans: u64| {
            (0..scans).for_each(|_| assert!(tree.latest().range(&[], END).next().is_none()));
            alarm.merge_due.notified().now_or_never().is_some()
        };
        for snapshot in 1..5 {
            assert!(!wakes_after(SCANS_PER_CHECK) && !tree.merge_for_scans(u64::MAX).unwrap());
            tree.flush(snapshot, std::iter::empty(), 0).unwrap();
        }
        let many = 2 * SCANS_PER_CHECK;
        assert!(wakes_after(many) && !tree.merge_for_scans(0).unwrap());
        (0..many * LOOKUPS_PER_SCAN).for_each(|_| assert!(tree.latest().get(b"a").is_none()));
        assert!(wakes_after(0) && tree.merge_for_scans(u64::MAX).unwrap());
        assert_eq!(tree.files.stats().unmerged, 0);
        assert!(!wakes_after(many) && !tree.merge_for_scans(u64::MAX).unwrap());
    }
}
