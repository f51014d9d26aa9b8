//! The write-ahead log that all replicas of a node share. An appender thread takes the queued records as one batch,
//! writes the batch, syncs it, and calls the callbacks that wait for it. Only then does the thread take the next batch,
//! so there is never more than one unsynced batch on disk.
//!
//! ```text
//!   callers --records--> queue --batch--> appender --write, sync--> segments
//!      \                    \               |  \--copies live records of the oldest segment
//!       \                    \--> index <---/ new locations of the records
//!        \---read----------------> index, cache, segments
//! ```
//!
//! The log consists of files, which are called segments. A record is *live* until a later record replaces it or makes
//! it obsolete. The log does not interpret Raft's term numbers. It refuses entries that would leave a gap in a
//! replica's indexes, and leaves all other checks to the caller.
//!
//! The main modules are:
//!
//! - `record`: the on-disk format.
//! - `index`: the live records and their locations in the segments.
//! - `queue`: the state that callers and the appender share, including the pending records in write order.
//! - `segment`: manages the files.
//! - `space`: rations the files on a full disk.
//! - `appender`: writes batches.
//! - `read`: reads entries.
//! - `recovery`: opens the log at startup.
//!
//! After a failed write or sync, the log is *poisoned*: all pending and future calls fail. A failed sync is never
//! retried, so the node must be restarted.
//!
//! All groups of a node share one log, because a sync costs the same for one entry as for a thousand.

#[cfg(any(test, all(fuzzing, feature = "test-store")))]
pub(crate) mod fuzzing;
#[cfg(any(test, feature = "test-store"))]
mod in_task;
mod scrub;
mod verify;
mod wake;
mod appender;
mod inspect;
mod remains;
mod recovery;
mod replay;
mod segment_survey;
mod scan;
mod ordered_parallel;
mod progress;
mod read;
mod config;
mod atomic_batch;
mod queue;
mod space;
mod segment;
mod index;
mod entries;
mod record;
mod error;
mod summary;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use checked_locks::{Condvar, Mirror, Mutex, MutexGuard, Published, Subscription};
use tokio::sync::Notify;

#[cfg(test)]
pub(crate) use self::appender::AppendStep;
pub(crate) use self::config::MAX_SEGMENT_BYTES;
#[cfg(test)]
pub(crate) use self::config::MIN_SEGMENT_BYTES;
pub(crate) use self::config::WalConfig;
pub use self::error::WalError;
pub(crate) use self::inspect::LogView;
pub use self::inspect::{InspectedSegment, LogEnd, SegmentState};
pub(crate) use self::remains::LogRemains;
pub use self::summary::WalStats;
pub(crate) use self::summary::{
    Done, LogEntry, Pinned, ReplicaLogState, ReplicaRecord, SnapshotPointer, VoteRecord, until_written,
};

pub(crate) use self::appender::Appender;
pub(crate) use self::atomic_batch::AtomicBatch;
use self::config::MAX_QUEUED_BYTES;
use self::index::Index;
use self::queue::{Backing, LogPhase, QueueState};
pub(crate) use self::record::Record;
pub(crate) use self::space::Purpose;
use self::wake::Wake;
use crate::disk::{Disk, DiskLock, is_full};
use crate::stats::{self, TimeCounts};
use crate::status::LogPosition;

/// The write-ahead log. Clones refer to the same log. The log is closed when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Wal {
    handle: Arc<Handle>,
}

struct Handle {
    shared: Arc<WalShared>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The appender, if it is driven by a task or a test instead of its own thread.
    #[cfg(any(test, feature = "test-store"))]
    stepped: Mutex<Option<Arc<Mutex<Appender>>>>,
    /// The lock of the data directory. It is held as long as anything can still write to the log.
    directory: Mutex<Option<DiskLock>>,
}

struct WalShared {
    state: Mutex<QueueState>,
    /// Notified when there is something to write.
    work: Condvar,
    /// The same signal as `work`, for an appender that runs as a task.
    #[cfg(any(test, feature = "test-store"))]
    work_for_task: Notify,
    /// Notified after each written batch, because the queue may then have room again.
    room: Notify,
    poisoned: Published<Option<String>>,
    poisoned_for_users: Mirror<Option<String>>,
}

impl Wal {
    /// Opens the log in `dir`, or creates it, and starts the appender's thread.
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: &Path, config: WalConfig) -> Result<Wal, WalError> {
        let (wal, appender) = Self::open_stepped(disk, dir, config)?;
        let thread = std::thread::Builder::new().name("wal-appender".into()).spawn(move || appender.run());
        let thread =
            thread.map_err(|source| WalError::Io { action: "start the thread for", path: dir.into(), source })?;
        *wal.handle.thread.lock() = Some(thread);
        Ok(wal)
    }

    /// Opens the log without a thread. Nothing is written until the caller calls [`Appender::step`].
    pub(crate) fn open_stepped(
        disk: Arc<dyn Disk>,
        dir: &Path,
        config: WalConfig,
    ) -> Result<(Wal, Appender), WalError> {
        let recovered = recovery::recover(disk, dir, &config)?;
        let segments = recovered.segments;
        let mut state = QueueState::new(
            recovered.index,
            config.backing(),
            recovered.next_sequence,
            recovered.oldest_use,
            segments.active_use(),
        );
        state.readers = segments.used.iter().map(|(&at, used)| (at, used.segment.clone())).collect();
        let wal = Self::with_state(state);
        let appender = Appender::new(wal.handle.shared.clone(), segments, config.capacity());
        Ok((wal, appender))
    }

    /// Creates a log without files. Every call takes effect immediately, and nothing survives the process.
    pub(crate) fn memory() -> Wal {
        Self::with_state(QueueState::new(Index::new(usize::MAX), Backing::Memory, 1, 1, 1))
    }

    fn with_state(state: QueueState) -> Wal {
        let poisoned = Published::new(None);
        let shared = WalShared {
            state: Mutex::new(state),
            work: Condvar::new(),
            #[cfg(any(test, feature = "test-store"))]
            work_for_task: Notify::new(),
            room: Notify::new(),
            poisoned_for_users: Mirror::new(poisoned.subscribe()),
            poisoned,
        };
        Wal {
            handle: Arc::new(Handle {
                shared: Arc::new(shared),
                thread: Mutex::new(None),
                #[cfg(any(test, feature = "test-store"))]
                stepped: Mutex::new(None),
                directory: Mutex::new(None),
            }),
        }
    }

    /// The replicas that were created and not removed.
    pub(crate) fn replicas(&self) -> Vec<ReplicaRecord> {
        self.state_lock().index.replicas()
    }

    /// The replicas of one group.
    pub(crate) fn replicas_of(&self, group: &str) -> Vec<ReplicaRecord> {
        self.state_lock().index.replicas_of(group)
    }

    /// Returns the record that was written when a replica was created.
    pub(crate) fn record(&self, replica: u64) -> Option<ReplicaRecord> {
        self.state_lock().index.record(replica).cloned()
    }

    /// Creates a replica. Call this first: adding a record for an unknown replica fails.
    pub(crate) fn create(&self, record: ReplicaRecord, done: Done) {
        self.submit(Some(done), |state| {
            let replica = record.replica;
            if state.index.contains(replica) {
                let message = format!("replica {replica:016x} exists");
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
            }
            let record = Record::Created(record);
            state.check(&record)?;
            state.push(replica, &record, None);
            Ok(())
        });
    }

    /// Replaces the record that was written when a replica was created. `change` gets that record and the replica's
    /// state. It returns the new record, or `None` to keep the old one. No other record is queued while `change` runs.
    /// Returns whether the record was replaced. `done` is called when the new record is durable.
    pub(crate) fn amend(
        &self,
        replica: u64,
        change: impl FnOnce(&ReplicaRecord, &ReplicaLogState) -> Option<ReplicaRecord>,
        done: Done,
    ) -> bool {
        let mut amended = false;
        self.submit(Some(done), |state| {
            check_known(state, replica)?;
            let held = state.index.state(replica).unwrap_or_default();
            if let Some(record) = state.index.record(replica).and_then(|noted| change(noted, &held)) {
                let record = Record::Created(record);
                state.check(&record)?;
                state.push(replica, &record, None);
                amended = true;
            }
            Ok(())
        });
        amended
    }

    /// Removes a replica with all of its records. Succeeds even if the replica does not exist.
    pub(crate) fn remove(&self, replica: u64, done: Done) {
        self.submit(Some(done), |state| {
            if state.index.contains(replica) {
                state.push(replica, &Record::Removed, None);
            }
            state.pins.remove(&replica);
            Ok(())
        });
    }

    /// Appends entries. They must not leave a gap after the replica's last entry. They are readable when this function
    /// returns, and durable when `done` is called. The `done` callbacks of one replica are called in order. If the log
    /// already has an entry at the first new index, that entry and all later entries are dropped first.
    #[cfg(test)]
    pub(crate) fn append(&self, replica: u64, entries: Vec<LogEntry>, done: Done) {
        self.append_with(Wake::Now, replica, entries, done);
    }

    /// Like `append`, but delays waking the appender until the runtime's other ready tasks have run. These tasks may
    /// queue the entries of other groups, which then share one sync. There is no delay if the previous entries came
    /// from the same replica. Call this from an async task.
    pub(crate) fn append_with_others(&self, replica: u64, entries: Vec<LogEntry>, done: Done) {
        self.append_with(Wake::AfterReadyTasks(replica), replica, entries, done);
    }

    fn append_with(&self, wake: Wake, replica: u64, entries: Vec<LogEntry>, done: Done) {
        self.submit_with(wake, Some(done), |state| {
            check_entries(state, replica, &entries)?;
            let last = state.index.bounds(replica).and_then(|(_, last)| last);
            if let (Some(first), Some(last)) = (entries.first(), last)
                && first.index <= last.index
            {
                state.push(replica, &Record::Truncate(first.index.checked_sub(1)), None);
            }
            for entry in entries {
                let record = Record::Entry { term: entry.term, index: entry.index, payload: &entry.payload };
                state.push(replica, &record, Some(entry.payload.clone()));
            }
            Ok(())
        });
    }

    /// Saves a vote. It replaces the previous one.
    pub(crate) fn save_vote(&self, replica: u64, vote: VoteRecord, done: Done) {
        self.submit(Some(done), |state| push_known(state, replica, &Record::Vote(vote)));
    }

    /// Calls `done` when everything that was queued for the replica before this call is durable.
    pub(crate) fn flush(&self, replica: u64, done: Done) {
        self.submit(Some(done), |state| {
            // Queue the current vote again, to force a batch to be written and synced. The duplicate vote has no other
            // effect.
            let vote = state.index.state(replica).and_then(|state| state.vote);
            let vote = vote.ok_or_else(|| io::Error::other("cannot flush a replica that has not voted yet"))?;
            push_known(state, replica, &Record::Vote(vote))
        });
    }

    /// Saves the pointer to the replica's snapshot, replacing the previous pointer. If the new snapshot is not newer
    /// than the current one, the call fails with `AlreadyExists`. This way, a snapshot that takes long to build cannot
    /// replace a newer one that was installed during the build.
    pub(crate) fn save_snapshot(&self, replica: u64, pointer: SnapshotPointer, done: Done) {
        self.point_to(replica, pointer, false, done);
    }

    /// Like [`Wal::save_snapshot`], but also accepts another snapshot of the same position.
    pub(crate) fn rewrite_snapshot(&self, replica: u64, pointer: SnapshotPointer, done: Done) {
        self.point_to(replica, pointer, true, done);
    }

    fn point_to(&self, replica: u64, pointer: SnapshotPointer, may_repeat: bool, done: Done) {
        self.submit(Some(done), |state| {
            let current = state.index.state(replica).and_then(|state| state.snapshot);
            let order = current.map(|current| pointer.position.cmp(&current.position));
            if order.is_some_and(|order| order.is_lt() || order.is_eq() && !may_repeat) {
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, "the current snapshot is at least as new"));
            }
            push_known(state, replica, &Record::Snapshot(pointer))
        });
    }

    /// Drops the entries above `index`, or all entries if `index` is `None`. Readers see the change immediately. The
    /// truncation is written to disk before any record that is queued later.
    pub(crate) fn truncate_after(&self, replica: u64, index: Option<u64>) {
        self.submit(None, |state| push_known(state, replica, &Record::Truncate(index)));
    }

    /// Drops the entries up to and including `position`, which may be beyond the last entry. Readers see the change
    /// immediately. The purge is written to disk before any record that is queued later. Does nothing if the entries up
    /// to `position` are already purged.
    pub(crate) fn purge(&self, replica: u64, position: LogPosition) {
        self.submit(None, |state| {
            let purged = state.index.bounds(replica).and_then(|(purged, _)| purged);
            if purged.is_some_and(|purged| purged.index >= position.index) {
                return Ok(());
            }
            push_known(state, replica, &Record::Purge(position))
        });
    }

    /// Saves the position of the last entry that the replica knows to be committed. This causes no sync: the position
    /// is written with the next batch, or when the log is closed. If the node crashes before that, the position is
    /// lost.
    pub(crate) fn save_committed(&self, replica: u64, position: LogPosition) {
        self.submit(None, |state| push_known(state, replica, &Record::Committed(position)));
    }

    /// Returns the state of a replica; `None` if it was not created.
    pub(crate) fn state(&self, replica: u64) -> Option<ReplicaLogState> {
        self.state_lock().index.state(replica)
    }

    /// Fails if the log has failed or is closed. Such a log refuses all records.
    pub(crate) fn check_open(&self) -> io::Result<()> {
        match &self.state_lock().phase {
            LogPhase::Open => Ok(()),
            ended => Err(ended.error()),
        }
    }

    /// Waits until at most `MAX_QUEUED_BYTES` are queued. This is the only backpressure: the other methods add records
    /// to the queue even when it is over the limit.
    pub(crate) async fn wait_for_queue_space(&self) {
        loop {
            let written = self.handle.shared.room.notified();
            let (queued, phase) = {
                let state = self.state_lock();
                (state.queued_bytes, state.phase.clone())
            };
            if queued <= MAX_QUEUED_BYTES || phase != LogPhase::Open {
                return;
            }
            written.await;
        }
    }

    /// Whether the log has no room for commands. The caller must then refuse them before it proposes them.
    pub(crate) fn is_full(&self) -> bool {
        !self.has_room(Purpose::Command, 0)
    }

    /// Whether the caller may add this many bytes (`space.rs`). The log itself refuses no record for lack of room.
    pub(crate) fn has_room(&self, purpose: Purpose, bytes: usize) -> bool {
        let state = self.state_lock();
        let queued = state.queued_bytes as u64;
        // The last write may cross its limit. Otherwise a log could refuse large commands without ever being full.
        state.space.allows(purpose, queued) && state.space.allows(Purpose::Reclaiming, queued + bytes as u64)
    }

    /// Whether the disk was too full to preallocate the next segments.
    pub(crate) fn is_short(&self) -> bool {
        self.state_lock().space.is_short()
    }

    /// Whether replicas should purge their entries as early as they can.
    pub(crate) fn is_space_scarce(&self) -> bool {
        self.state_lock().space.is_scarce()
    }

    /// Makes the log shrink for a while. Call this whenever another file of the node has not fit on the disk.
    pub(crate) fn lend_space(&self) {
        self.state_lock().space.lend(tokio::time::Instant::now());
        self.handle.shared.wake_appender();
    }

    /// Calls [`Wal::lend_space`], unless more bytes are missing than all files of the log have. A loan causes extra
    /// snapshots, so it must have a chance to help.
    pub(crate) fn lend_space_for(&self, missing_bytes: u64) {
        let state = self.state_lock();
        let Backing::Files { record_bytes, .. } = state.backing else { return };
        // A record may fill half a file.
        let bytes = (state.readers.len() + state.counters.spares) as u64 * 2 * record_bytes as u64;
        drop(state);
        if missing_bytes <= bytes {
            self.lend_space();
        }
    }

    /// Calls [`Wal::lend_space`] if this error is due to a full disk.
    pub(crate) fn lend_space_after(&self, error: &io::Error) {
        if is_full(error) {
            self.lend_space();
        }
    }

    /// Takes ownership of the data directory's lock, and holds it as long as anything can still write to the log.
    pub(crate) fn hold_directory_lock(&self, directory: DiskLock) {
        *self.handle.directory.lock() = Some(directory);
    }

    /// Poisons the log, as if a write to the log had failed. Call this function when a write to another file of the
    /// node has failed.
    pub(crate) fn fail(&self, reason: &str) {
        if self.state_lock().phase == LogPhase::Open {
            tracing::error!(reason, "disk failed");
            self.handle.shared.poison(reason, Vec::new());
            self.handle.shared.wake_appender();
        }
    }

    /// Returns a channel that notifies the replica when it should purge its records from the oldest segment. Live
    /// records *pin* a segment: before the log can free the segment, it must copy these records to a newer segment. The
    /// log sends the notification shortly before it starts to copy, and only to replicas with a lot of live data in
    /// that segment.
    pub(crate) fn pinned(&self, replica: u64) -> Subscription<Option<Pinned>> {
        let pinned = Published::new(None);
        let receiver = pinned.subscribe();
        self.state_lock().pins.insert(replica, pinned);
        receiver
    }

    /// Statistics since the log was opened.
    pub(crate) fn stats(&self) -> WalStats {
        let state = self.state_lock();
        WalStats {
            syncs: state.counters.syncs,
            batches: state.counters.batches,
            records: state.counters.records,
            entries: state.counters.entries,
            bytes: state.counters.bytes,
            copied_bytes: state.counters.copied_bytes,
            segments: state.readers.len() as u64,
            spare_segments: state.counters.spares as u64,
            live_bytes: state.index.live_bytes(),
            cached_bytes: state.index.cached_bytes() as u64,
            queued_bytes: state.queued_bytes as u64,
        }
    }

    /// A histogram of the time to write and sync a batch, since the log was opened.
    pub(crate) fn sync_times(&self) -> TimeCounts {
        self.state_lock().counters.sync_times
    }

    /// How long the appender has been working on its current batch; zero between two batches.
    pub(crate) fn open_write_age(&self) -> Duration {
        self.state_lock().writing_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Causes a write and a sync that change nothing, unless the disk is full.
    pub(crate) fn probe(&self) {
        if self.is_short() || self.state_lock().backing == Backing::Memory {
            return;
        }
        let has_voted = |replica: &u64| self.state(*replica).is_some_and(|state| state.vote.is_some());
        if let Some(replica) = self.replicas().iter().map(|record| record.replica).find(has_voted) {
            self.flush(replica, Box::new(drop));
        }
    }

    /// The *use number* of the segment that is being written. Segment files are reused, and a file gets a new, higher
    /// use number each time it is reused.
    #[cfg(test)]
    pub(crate) fn active_use(&self) -> u64 {
        self.state_lock().active_use
    }

    /// Writes all queued records, followed by a record that marks the log as closed. Waits until all of them are
    /// durable. Later calls get errors.
    pub(crate) fn close(&self) {
        self.handle.close();
    }

    /// Returns an error if the log was closed.
    pub(crate) fn not_closed(&self) -> io::Result<()> {
        match &self.state_lock().phase {
            LogPhase::Open | LogPhase::Poisoned(_) => Ok(()),
            closed @ (LogPhase::Closing | LogPhase::Closed) => Err(closed.error()),
        }
    }

    /// Watches for a failed write or sync. The watched value is the reason for the failure. If the log has already
    /// failed, the returned receiver reports a change immediately.
    pub(crate) fn poisoned(&self) -> Subscription<Option<String>> {
        let mut poisoned = self.handle.shared.poisoned.subscribe();
        if poisoned.read(Option::is_some) {
            poisoned.mark_changed();
        }
        poisoned
    }

    pub(crate) fn poisoned_for_users(&self) -> &Mirror<Option<String>> {
        &self.handle.shared.poisoned_for_users
    }

    fn state_lock(&self) -> MutexGuard<'_, QueueState> {
        self.handle.shared.state.lock()
    }

    fn submit(&self, done: Option<Done>, queue: impl FnOnce(&mut QueueState) -> io::Result<()>) {
        // `append_with_others` may be delaying the appender's wake-up, to collect more entries for one sync. If a
        // caller waits for this record, wake the appender now anyway.
        let wake = if done.is_some() { Wake::Now } else { Wake::UnlessPending };
        self.submit_with(wake, done, queue);
    }

    fn submit_with(&self, wake: Wake, done: Option<Done>, queue: impl FnOnce(&mut QueueState) -> io::Result<()>) {
        let urgent = done.is_some();
        let mut state = self.state_lock();
        let result = match &state.phase {
            LogPhase::Open => queue(&mut state),
            ended => Err(ended.error()),
        };
        if result.is_ok() && state.backing != Backing::Memory {
            let open = state.open();
            open.urgent |= urgent;
            open.waiting.extend(done);
            return wake.appender(&self.handle.shared, state);
        }
        drop(state);
        match done {
            Some(done) => done(result),
            None => {
                if let Err(error) = result {
                    tracing::debug!(%error, "log record not queued");
                }
            }
        }
    }
}

fn push_known(state: &mut QueueState, replica: u64, record: &Record<'_>) -> io::Result<()> {
    check_known(state, replica)?;
    state.check(record)?;
    state.push(replica, record, None);
    Ok(())
}

fn check_known(state: &QueueState, replica: u64) -> io::Result<()> {
    if state.index.contains(replica) {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::NotFound, format!("replica {replica:016x} is not in this log: create it first")))
}

fn check_entries(state: &QueueState, replica: u64, entries: &[LogEntry]) -> io::Result<()> {
    check_known(state, replica)?;
    let (last_purged, known_last) = state.index.bounds(replica).unwrap_or_default();
    let refuse = |message: String| Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    let mut next = None;
    for entry in entries {
        state.check(&Record::Entry { term: entry.term, index: entry.index, payload: &entry.payload })?;
        if next.is_some_and(|next| next != entry.index) {
            return refuse(format!("got entry {}, but {next:?} must be the next index", entry.index));
        }
        next = Some(entry.index + 1);
    }
    let Some(first) = entries.first() else {
        return Ok(());
    };
    if known_last.is_some_and(|last| first.index > last.index + 1) {
        return refuse(format!("entry {} does not follow the last entry {known_last:?}", first.index));
    }
    if last_purged.is_some_and(|purged| first.index <= purged.index) {
        return refuse(format!("entry {} was purged: the last purged entry is {last_purged:?}", first.index));
    }
    Ok(())
}

impl Handle {
    fn close(&self) {
        {
            let mut state = self.shared.state.lock();
            if state.phase == LogPhase::Open {
                state.phase = if state.backing == Backing::Memory { LogPhase::Closed } else { LogPhase::Closing };
            }
        }
        self.shared.wake_appender();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.thread().id() != std::thread::current().id()
        {
            // Ignore a panic of the appender, because the appender has already poisoned the log.
            let _ = thread.join();
        }
        #[cfg(any(test, feature = "test-store"))]
        {
            let stepped = self.stepped.lock().take();
            stepped.inspect(|appender| in_task::finish(appender));
        }
        drop(self.directory.lock().take());
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.close();
    }
}

impl WalShared {
    fn wake_appender(&self) {
        self.work.notify_one();
        #[cfg(any(test, feature = "test-store"))]
        self.work_for_task.notify_one();
    }

    /// Poisons the log. The callbacks in `waiting` and all queued callbacks are called with an error.
    fn poison(&self, reason: &str, mut waiting: Vec<Done>) {
        let error = {
            let mut state = self.state.lock();
            if matches!(state.phase, LogPhase::Open | LogPhase::Closing) {
                metrics::counter!(stats::LOG_FAILURES).increment(1);
            }
            if state.phase != LogPhase::Closed {
                state.phase = LogPhase::Poisoned(reason.to_owned());
            }
            waiting.extend(state.take_waiting());
            state.phase.clone()
        };
        self.poisoned.send_replace(Some(reason.to_owned()));
        self.poisoned_for_users.update();
        self.room.notify_waiters();
        waiting.into_iter().for_each(|done| done(Err(error.error())));
    }
}
