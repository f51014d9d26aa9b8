//! One replica's part of the node's tables: its tree, its memory, and when it must flush or compact.

mod drafts;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use checked_locks::Mutex;
use checked_locks::{AtomicU64, waits_for_disk};
use tokio::sync::{Notify, OwnedMutexGuard, Semaphore};

use self::drafts::Draft;
use super::read_times::ReadTimes;
use super::tree::{Alarm, Tree, TreeBase};
use super::{Tables, Usage};
use crate::disk::is_transient;
use crate::runtime::threads::Threads;
use crate::storage::engine::Change;
use crate::storage::wal::Wal;
use crate::value::table::Table;

/// The pause after a flush or compaction has failed, for instance because the disk is full.
const RETRY: Duration = Duration::from_secs(5);

/// How much data a value moves to its table at a time. Commands wait meanwhile.
const STEP_BYTES: u64 = 256 << 10;
/// Replaces [`STEP_BYTES`] while the node is more than a quarter above its limit.
const URGENT_STEP_BYTES: u64 = 4 << 20;

/// The state that outlives a restart of the replica within one process.
pub(super) struct TableState {
    /// The tree that the replica's snapshot names.
    pub(super) tree: Mutex<Option<Arc<Tree>>>,
    pub(super) alarm: Arc<Alarm>,
    /// Counts the replica's starts. The holder of this lock has the [`Turn`].
    starts: Arc<tokio::sync::Mutex<u64>>,
    usage: Usage,
    /// Why the last flush has failed, and the monotonic time of the next attempt.
    failed_flush: Mutex<Option<(String, Duration)>>,
    failed_compaction: Mutex<Option<String>>,
    /// Keeps forks and compactions apart. Otherwise a fork could keep the rows that a scrub has just removed.
    compacting: Mutex<()>,
    /// See [`Tables::pin`].
    pub(super) pin: Arc<()>,
}

/// The table of a running replica.
pub(crate) struct ReplicaTable {
    tables: Arc<Tables>,
    state: Arc<TableState>,
    replica: u64,
    start: u64,
    /// The part of `state.usage` that this start of the replica has reported.
    usage: Usage,
    /// How much space in the files the changes free.
    freed_bytes: AtomicU64,
    /// The movable bytes when the node last had room for changes. Without room, only the growth since then is moved.
    /// Otherwise a large backlog, as after an upgrade, would take all room, and commands would wait for each flush.
    backlog_bytes: AtomicU64,
    may_compact: Notify,
    /// Only the holder of the [`Turn`] changes this.
    draft: Mutex<Option<Draft>>,
    /// Lends space on a full disk, and keeps the directory locked while files are written.
    wal: Wal,
}

/// The exclusive right to change a replica's snapshot and tree. A build has it from the moment at which it copies the
/// value, until the value uses the new files.
#[derive(Clone)]
pub(crate) struct Turn {
    _held: Arc<OwnedMutexGuard<u64>>,
}

impl TableState {
    fn new() -> Arc<Self> {
        let (tree, alarm, starts, usage, failed_flush, failed_compaction, pin) = Default::default();
        let compacting = waits_for_disk(());
        Arc::new(Self { tree, alarm, starts, usage, failed_flush, failed_compaction, compacting, pin })
    }

    pub(super) fn tree(&self) -> Option<Arc<Tree>> {
        self.tree.lock().clone()
    }

    pub(super) fn stall_reason(&self) -> Option<String> {
        let of_flush = self.failed_flush.lock().clone().filter(|_| self.usage.changes.load(Relaxed) > 0);
        of_flush.map(|(reason, _)| reason).or_else(|| self.failed_compaction.lock().clone())
    }
}

impl ReplicaTable {
    /// Takes over the table. Tasks that an earlier start of the replica has left behind get no further turn.
    pub(crate) async fn start(tables: Arc<Tables>, wal: Wal, replica: u64) -> Arc<Self> {
        let state = tables.replicas.lock().entry(replica).or_insert_with(TableState::new).clone();
        let mut starts = state.starts.clone().lock_owned().await;
        *starts += 1;
        let (usage, freed_bytes, backlog_bytes, may_compact, draft) = Default::default();
        let start = *starts;
        Arc::new(Self { tables, state, replica, start, usage, freed_bytes, backlog_bytes, may_compact, draft, wal })
    }

    pub(crate) async fn turn(&self) -> io::Result<Turn> {
        let held = self.state.starts.clone().lock_owned().await;
        if *held != self.start {
            return Err(io::Error::other("the replica was restarted"));
        }
        Ok(Turn { _held: Arc::new(held) })
    }

    /// Fails if any read has found damage. The results of earlier reads must then be discarded.
    pub(crate) fn check(&self) -> io::Result<()> {
        let damaged = |reason| io::Error::new(io::ErrorKind::InvalidData, format!("its table is damaged: {reason}"));
        self.state.alarm.damage().map(damaged).map_or(Ok(()), Err)
    }

    pub(crate) fn fail(&self, reason: &dyn std::fmt::Display) {
        self.state.alarm.fail(reason);
    }

    pub(crate) fn read_times(&self) -> &ReadTimes {
        &self.state.alarm.read_times
    }

    /// Has one permit for each of the node's threads that may prefetch rows.
    pub(crate) fn prefetch_threads(&self) -> &Arc<Semaphore> {
        &self.tables.prefetch_threads
    }

    /// Is notified if the replica should free memory, or is damaged.
    pub(crate) fn wake(&self) -> &Notify {
        &self.state.alarm.wake
    }

    /// Returns the tree that the replica's snapshot names.
    pub(crate) fn tree(&self) -> Option<Arc<Tree>> {
        self.state.tree()
    }

    /// Records which tree the replica's snapshot names. Returns the previous tree, if it is a different one.
    pub(crate) fn set_tree(&self, tree: Option<Arc<Tree>>) -> Option<Arc<Tree>> {
        let old = std::mem::replace(&mut *self.state.tree.lock(), tree.clone());
        // The draft is now either named or outdated.
        let _draft = self.draft.lock().take();
        self.may_compact.notify_one();
        old.filter(|old| tree.is_none_or(|tree| !Arc::ptr_eq(old, &tree)))
    }

    /// Opens the tree that the replica's snapshot names, unless it is open.
    pub(crate) fn open_tree(&self, name: &str) -> io::Result<TreeBase> {
        self.check()?;
        let open = || Tree::open((&self.tables.folder, &self.state.alarm), name);
        let tree = self.tree().filter(|tree| tree.name() == name).map_or_else(open, Ok)?;
        self.set_tree(Some(tree.clone()));
        Ok(tree.latest())
    }

    /// Removes the trees that a crash has left behind. Call this once the snapshot has been read.
    pub(crate) fn remove_other_trees(&self) -> io::Result<()> {
        self.tables.remove_unclaimed(|replica| replica == self.replica, self.tree().as_deref().map(Tree::name))
    }

    /// Writes rows to a new tree, which is removed again unless a snapshot names it.
    pub(crate) fn create_tree(&self, rows: impl Iterator<Item = io::Result<Change>>) -> io::Result<TreeBase> {
        Ok(Tree::create((&self.tables.folder, &self.state.alarm), self.replica, rows)?.latest())
    }

    /// Writes a table's changes to its tree, or to a new one. After a failure, the changes must stay in memory.
    pub(crate) fn flush(&self, _: &Turn, table: &Table, snapshot: u64) -> Option<TreeBase> {
        let flushed = match table.base::<TreeBase>() {
            None => self.create_tree(table.changes().map(Ok)),
            Some(TreeBase { tree, .. }) => {
                let flushed = tree.flush(snapshot, table.changes(), table.freed_bytes());
                flushed.inspect_err(|error| self.fail_unless_transient(error)).map(|()| tree.latest())
            }
        };
        self.note_flush(flushed.as_ref().err());
        self.may_compact.notify_one();
        flushed.ok()
    }

    /// Records whether a flush, or its snapshot, has failed.
    pub(crate) fn note_flush(&self, error: Option<&io::Error>) {
        *self.state.failed_flush.lock() = error.map(|error| {
            self.wal.lend_space_after(error);
            tracing::error!(%error, "a table or its snapshot was not written; nothing is lost, and the write is retried");
            (format!("its files cannot be written: {error}"), self.tables.clock.monotonic() + RETRY)
        });
        self.wake().notify_one();
    }

    /// Compacts the tree whenever it has changed, or scans have made a merge due. This never returns.
    pub(crate) async fn keep_compacted(self: Arc<Self>, threads: Threads) {
        loop {
            if self.tree().is_none() {
                self.may_compact.notified().await;
                continue;
            }
            let (this, permit) = (self.clone(), self.tables.compactions.clone().acquire_owned().await);
            let compacted = threads.run(move || (this.compact(), drop(permit)).0).await.and_then(|done| done);
            *self.state.failed_compaction.lock() =
                compacted.as_ref().err().map(|error| format!("its files cannot be compacted: {error}"));
            match compacted {
                Ok(true) => self.wake().notify_one(),
                Ok(false) => tokio::select! {
                    biased;
                    () = self.may_compact.notified() => {}
                    () = self.state.alarm.merge_due.notified() => {}
                },
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        }
    }

    fn compact(&self) -> io::Result<bool> {
        let _compacting = self.state.compacting.lock();
        let Some(tree) = self.working_tree() else { return Ok(false) };
        let (disk, dir) = &self.tables.disk;
        let is_rewrite_due = tree.bytes_until_rewrite(self.min_tree_bytes()) == 0;
        let (needed, room) = (tree.live_bytes(), disk.available_bytes(dir).unwrap_or(u64::MAX));
        let compacted =
            if is_rewrite_due && needed < room { tree.compact_all().map(|()| true) } else { tree.compact() };
        let compacted = compacted.and_then(|has_run| Ok(has_run || tree.merge_for_scans(room)?));
        if !compacted.inspect_err(|error| self.fail_unless_transient(error))? {
            return if is_rewrite_due { Err(self.lacks_room(needed, room)) } else { Ok(false) };
        }
        Ok(true)
    }

    /// Rewrites all files without their deleted and replaced rows. If there is a draft, the old files stay until the
    /// next snapshot. This blocks.
    pub(crate) fn rewrite(&self) -> io::Result<()> {
        let _compacting = self.state.compacting.lock();
        let Some(tree) = self.working_tree() else { return Ok(()) };
        let (needed, room) = (tree.live_bytes(), self.tables.free_disk_bytes()?);
        if needed >= room {
            return Err(self.lacks_room(needed, room));
        }
        tree.compact_all().inspect_err(|error| self.fail_unless_transient(error))
    }

    /// After a failed sync, the content of the files is unknown. So such an error counts as damage.
    fn fail_unless_transient(&self, error: &io::Error) {
        self.wal.lend_space_after(error);
        if !is_transient(error) {
            self.fail(error);
        }
    }

    fn lacks_room(&self, needed: u64, room: u64) -> io::Error {
        self.wal.lend_space_for(needed.saturating_sub(room));
        io::Error::other(format!("that needs {needed} bytes, but the disk has {room} free"))
    }
}

/// The replica's share of the node's memory.
impl ReplicaTable {
    pub(crate) fn report(&self, movable_bytes: u64, table: &Table) {
        if !self.is_short() || self.usage.movable.load(Relaxed) == 0 {
            self.backlog_bytes.store(movable_bytes, Relaxed);
        }
        self.set_usage(|usage| &usage.movable, movable_bytes);
        self.set_usage(|usage| &usage.changes, table.memory_bytes());
        self.freed_bytes.store(table.freed_bytes(), Relaxed);
    }

    /// Returns how much data the value should now move to its table.
    pub(crate) fn bytes_to_move(&self) -> u64 {
        let limit = self.tables.shares().movable;
        let (own, total) = (self.usage.movable.load(Relaxed), self.tables.usage.movable.load(Relaxed));
        let excess = total.saturating_sub(limit);
        let is_largest = excess > 0 && self.is_largest(|usage| &usage.movable);
        let most = if self.is_short() { own.saturating_sub(self.backlog_bytes.load(Relaxed)) } else { own };
        if excess > limit / 4 && (is_largest || self.is_above_average(own, total)) {
            return excess.min(URGENT_STEP_BYTES).min(most);
        }
        if is_largest { (excess + limit / 64).min(STEP_BYTES).min(most) } else { 0 }
    }

    pub(crate) fn min_tree_bytes(&self) -> u64 {
        self.tables.shares.min_tree()
    }

    /// Whether a snapshot that is taken anyway should flush these changes.
    pub(crate) fn is_worth_flushing(&self, table: &Table) -> bool {
        let has_failed = self.has_failed_flush();
        table.memory_bytes() > 0
            && self.may_flush()
            && (table.memory_bytes() >= self.tables.shares.min_flush()
                || has_failed
                || self.is_short()
                || self.frees_disk())
    }

    /// Whether the replica should flush, or name its draft, even if its log needs no snapshot.
    pub(crate) fn is_flush_due(&self) -> bool {
        let is_wanted =
            self.is_short() && self.is_largest(|usage| &usage.changes) || self.frees_disk() || self.has_failed_flush();
        (is_wanted && self.change_bytes() > 0 || self.is_draft_due()) && self.may_flush()
    }

    pub(crate) fn change_bytes(&self) -> u64 {
        self.usage.changes.load(Relaxed)
    }

    /// Whether the replica must flush before it changes further rows.
    pub(crate) fn must_flush(&self) -> bool {
        let (own, total) = (self.usage.changes.load(Relaxed), self.tables.usage.changes.load(Relaxed));
        total > self.max_change_bytes() && self.is_above_average(own, total) && self.may_flush()
    }

    /// Whether changes are waiting for the retry of a flush.
    pub(crate) fn has_failed_flush(&self) -> bool {
        self.usage.changes.load(Relaxed) > 0 && self.state.failed_flush.lock().is_some()
    }

    fn may_flush(&self) -> bool {
        self.state.failed_flush.lock().as_ref().is_none_or(|(_, retry_at)| self.tables.clock.monotonic() >= *retry_at)
    }

    fn is_short(&self) -> bool {
        self.tables.usage.changes.load(Relaxed) > self.max_change_bytes() / 2
    }

    /// A flush may need a snapshot of the data that is still in memory. So a large backlog needs large flushes.
    fn max_change_bytes(&self) -> u64 {
        let shares = self.tables.shares();
        shares.changes.max(self.tables.usage.movable.load(Relaxed).saturating_sub(shares.movable) / 2)
    }

    /// Whether a flush would make a rewrite of the tree due.
    fn frees_disk(&self) -> bool {
        let freed = self.freed_bytes.load(Relaxed);
        let is_enough = |tree: Arc<Tree>| (1..=freed).contains(&tree.bytes_until_rewrite(self.min_tree_bytes()));
        freed > 0 && self.working_tree().is_some_and(is_enough)
    }

    fn is_above_average(&self, own: u64, total: u64) -> bool {
        own.saturating_mul(self.tables.replicas.lock().len() as u64) >= total
    }

    /// Whether no other replica uses much more of this memory. Otherwise wakes the replica that uses the most.
    fn is_largest(&self, of: fn(&Usage) -> &AtomicU64) -> bool {
        let (own, replicas) = (of(&self.usage).load(Relaxed), self.tables.replicas.lock());
        let others = replicas.iter().filter(|(id, state)| **id != self.replica && state.alarm.damage().is_none());
        let largest = others.map(|(_, state)| (of(&state.usage).load(Relaxed), state)).max_by_key(|(bytes, _)| *bytes);
        let larger = largest.filter(|(bytes, _)| *bytes > own + own / 8);
        larger.inspect(|(_, state)| state.alarm.wake.notify_one()).is_none()
    }

    fn set_usage(&self, of: fn(&Usage) -> &AtomicU64, bytes: u64) {
        let change = bytes.wrapping_sub(of(&self.usage).swap(bytes, Relaxed));
        if change != 0 {
            of(&self.state.usage).fetch_add(change, Relaxed);
            of(&self.tables.usage).fetch_add(change, Relaxed);
        }
    }
}

impl Drop for ReplicaTable {
    fn drop(&mut self) {
        self.report(0, &Table::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::TokioClock;
    use crate::disk::RealDisk;
    use crate::storage::engine;
    use crate::storage::tables::Shares;

    #[tokio::test]
    async fn a_backlog_is_moved_in_few_flushes_for_which_no_command_waits() {
        let (dir, shares) = (tempfile::tempdir().unwrap(), Shares::of(384 << 20));
        let engine = engine::simulated(Arc::new(RealDisk), dir.path().to_owned());
        let (threads, disk) = (Threads::of(tokio::runtime::Handle::current()), dir.path().to_owned());
        let clock = Arc::new(TokioClock::default());
        let tables = Tables::open((engine, shares), (Arc::new(RealDisk), disk), (threads, clock), |_| true).unwrap();
        let table = ReplicaTable::start(tables, Wal::memory(), 1).await;
        let (row, mut movable, mut flushes) = (Arc::<[u8]>::from(vec![0; 1 << 20]), 5_000_u64 << 20, 0);
        while movable > shares.movable {
            let mut rows = Table::default();
            table.report(movable, &rows);
            while table.bytes_to_move() > 0 {
                movable -= row.len() as u64;
                rows.set(movable.to_be_bytes().into(), Some(row.clone()));
                table.report(movable, &rows);
                assert!(!table.must_flush());
            }
            if movable > shares.movable {
                table.report(movable + 100, &rows);
                assert!(table.is_flush_due() && table.bytes_to_move() == 100, "growth is still moved");
            }
            flushes += 1;
            assert!(flushes < 30);
        }
    }
}
