//! The storage of a node. All groups of the node share one [`Store`]. The store owns the lock of the data directory,
//! the node file, the shared write-ahead log, the snapshots, and the threads on which user code runs.
//!
//! ```text
//! DIR/node       the node's identity (node_file.rs)       DIR/wal/        the log's segments, nothing else
//! DIR/lock       held while a process uses DIR            DIR/snapshots/  one file per large snapshot
//! DIR/reserve    room for the node file on a full disk    DIR/tables/     one folder per large table
//! DIR/purged     the time of the last purge               DIR/verified    the results of verifications
//! DIR/types      the types of the stored values
//! ```

mod recorded_types;
pub(crate) mod digests;
mod verifying;
mod space;
mod scrubbing;
mod initial_value;
mod unsafe_recovery;
mod founder_promises;
mod boot_history;
mod apply_threads;
#[cfg(any(test, feature = "test-store"))]
mod simulated;
mod config;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use checked_locks::{Mutex, Published, Subscription, waits_for_disk};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use self::apply_threads::ApplyThreads;
use self::founder_promises::PendingPromise;
use crate::clock::{Clock, SteadyClock, SystemClock};
use crate::disk::guarded::GuardedDisk;
use crate::disk::{self, Disk, RealDisk};
use crate::error::StoreError;
use crate::membership::boot_history::Starts;
use crate::rpc::ClusterTag;
use crate::runtime::round_window::RoundWindow;
use crate::runtime::slow_work::SlowQueryThreads;
use crate::runtime::threads::Threads;
use crate::stats::TimeCounts;
use crate::status::ReplicaId;
use crate::storage::engine::{self, Engine};
use crate::storage::node_file::{self, NodeFile};
use crate::storage::snapshot::{self, SnapshotLimits, SnapshotStore, SnapshotThrottle};
use crate::storage::tables::{self, ReplicaTable, Shares, TableStats, Tables};
#[cfg(test)]
use crate::storage::wal::WalConfig;
use crate::storage::wal::{Done, ReplicaLogState, ReplicaRecord, Wal, WalError, WalStats, until_written};

pub use self::config::{StoreConfig, StoreConfigBuilder};
pub(crate) use self::recorded_types::oldest_version;
pub use self::space::Space;
pub use self::unsafe_recovery::{Recovered, RecoveryError};
pub use self::verifying::Verifier;

/// The storage of a node: one log for all of its groups. Clones refer to the same store. The store is closed by
/// [`Store::close`], or when the last clone is dropped.
#[derive(Clone)]
pub struct Store {
    inner: Arc<StoreState>,
}

struct StoreState {
    name: String,
    /// The id in `node`, which never changes.
    node_id: u64,
    /// The durable content of the node file. Only the holder of `writing` changes it.
    node: Published<NodeFile>,
    /// Held during each write of a small file in the directory, so only blocking threads may take it.
    writing: Mutex<()>,
    /// The recorded starts of this directory. Each opening of the directory is one start, so the list does not change
    /// while the store is open.
    starts: Starts,
    /// Whether the directory was restored from an older copy. This is detected when another node remembers a start of
    /// this directory that is missing from `starts`.
    rolled_back: Published<bool>,
    /// A standalone group (one that runs without `raft-fleet`) is created by one replica, its *founder*. This node
    /// promises to accept only one founder per group. This field holds the promises that have not been written to the
    /// node file yet.
    promises: Mutex<Vec<PendingPromise>>,
    wal: Wal,
    files: Option<NodeDir>,
    environment: StoreEnvironment,
    /// The same clock as `environment.clock`, but as its concrete type instead of a trait object.
    time: Arc<SteadyClock>,
    throttle: Arc<SnapshotThrottle>,
    round_window: Arc<RoundWindow>,
    slow_query_threads: SlowQueryThreads,
    /// The running replicas. A replica must never have two instances at the same time: each instance has its own Raft
    /// core, so the replica could vote twice in a term.
    running: Mutex<BTreeSet<ReplicaId>>,
    /// The replicas that were created since the store was opened.
    created: Mutex<BTreeSet<ReplicaId>>,
    /// The recorded types; `None` until they are first needed.
    types: tokio::sync::Mutex<Option<versioned_types::Record>>,
    digests: digests::Digests,
}

/// The exclusive right to run a replica. The task that writes the replica's log holds the claim. When the claim is
/// dropped, another task can run the replica.
pub(crate) struct ReplicaClaim {
    store: Store,
    replica: ReplicaId,
}

impl Drop for ReplicaClaim {
    fn drop(&mut self) {
        self.store.inner.running.lock().remove(&self.replica);
    }
}

/// The clocks, threads and engine that a store uses.
struct StoreEnvironment {
    clock: Arc<dyn Clock>,
    threads: Threads,
    /// Keeps the threads for user code alive.
    #[allow(dead_code, reason = "held for its drop")]
    apply_threads: Option<ApplyThreads>,
    /// `None` if tables stay in memory.
    engine: Option<(Arc<dyn Engine>, Shares)>,
}

impl StoreEnvironment {
    /// Creates an environment with the machine's clocks and a new thread pool. Also raises the process's limit of open
    /// files as far as the system allows.
    fn system() -> Self {
        disk::allow_open_files();
        let (apply_threads, threads) = ApplyThreads::start();
        Self { clock: Arc::new(SystemClock::default()), threads, apply_threads: Some(apply_threads), engine: None }
    }
}

struct NodeDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    tables: Option<Arc<Tables>>,
}

/// The identity of a node, as stored in its data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The node's name.
    pub name: String,
    /// The node's id: a random number that was chosen when the data directory was created. An in-memory store gets a
    /// new id at each start.
    pub node_id: u64,
    /// The boot number, which counts how often the data directory was opened. An in-memory store has a random number
    /// instead.
    pub boot: u64,
    /// The cluster to which the node belongs, if it has joined one.
    pub cluster: Option<ClusterTag>,
    /// Opaque bytes that the store's user, such as `raft-fleet`, has stored with [`Store::set_extra`].
    pub extra: Vec<u8>,
}

impl From<NodeFile> for NodeIdentity {
    fn from(node: NodeFile) -> Self {
        let NodeFile { name, node_id, boot, cluster, extra, .. } = node;
        Self { name, node_id, boot, cluster, extra }
    }
}

/// The value of [`StoredReplica::detail`] once the replica has been *admitted* to its standalone group. A replica is
/// admitted when a committed membership includes it.
const ADMITTED: &[u8] = b"admitted";

/// A replica that was created on this node and not removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredReplica {
    /// The replica's id.
    pub replica: ReplicaId,
    /// The name of its group.
    pub group: String,
    /// The incarnation of its group: a number that rises when the group is recovered after losing its majority.
    pub incarnation: u64,
    /// Opaque bytes that the caller of `create_replica` has stored with the replica. For example, they may be the name
    /// of the value's type. For standalone groups, this crate sets the bytes itself.
    pub detail: Vec<u8>,
}

impl Store {
    /// Opens the data directory `dir` of the node `name`, or creates it. This increments the boot number
    /// ([`NodeIdentity::boot`]), recovers the log, and locks the directory. It also raises the process's limit of open
    /// files, as far as the system allows.
    pub async fn open(dir: impl AsRef<Path>, name: &str) -> Result<Self, StoreError> {
        Self::open_at(dir.as_ref().to_owned(), name.to_owned(), StoreConfig::default()).await
    }

    /// Opens a data directory like [`Store::open`], with sizes from `config`.
    pub async fn open_with_config(dir: impl AsRef<Path>, name: &str, config: StoreConfig) -> Result<Self, StoreError> {
        Self::open_at(dir.as_ref().to_owned(), name.to_owned(), config).await
    }

    fn open_at(dir: PathBuf, name: String, config: StoreConfig) -> BoxFuture<'static, Result<Self, StoreError>> {
        async move {
            let shares = config.shares();
            let engine = engine::system(dir.join(tables::FOLDER), shares.cache).map(|engine| (engine, shares));
            let environment = StoreEnvironment { engine, ..StoreEnvironment::system() };
            let threads = environment.threads.clone();
            let open = move || {
                let disk: Arc<dyn Disk> = Arc::new(RealDisk);
                Self::open_in(environment, disk, dir, name, |disk, dir| Wal::open(disk, dir, config.into_log()))
            };
            let opened = threads.run(open).await;
            match opened {
                Ok(store) => store,
                // The closure above runs no user code, so it cannot panic. This error occurs only when the runtime
                // shuts down.
                Err(error) => Err(StoreError::Io { path: PathBuf::new(), error }),
            }
        }
        .boxed()
    }

    /// Creates a store in memory. It behaves like a store on disk, but nothing survives the process.
    pub fn memory(name: &str) -> Self {
        Self::assemble(StoreEnvironment::system(), name.to_owned(), NodeFile::of_memory(name), Wal::memory(), None)
    }

    /// Opens a directory on the given disk, with a log of the given sizes.
    #[cfg(test)]
    pub(crate) fn open_with(
        disk: Arc<dyn Disk>,
        dir: &Path,
        name: &str,
        config: WalConfig,
    ) -> Result<Self, StoreError> {
        let open_log = |disk, dir: &Path| Wal::open(disk, dir, config);
        Self::open_in(StoreEnvironment::system(), disk, dir.to_owned(), name.to_owned(), open_log)
    }

    /// Opens a directory on a test's disk. User code runs on the blocking threads of the current runtime. These threads
    /// and the log's thread pause at random: see `checked_locks::pauses`.
    #[cfg(test)]
    pub(crate) fn open_pausing(
        disk: &disk::faulty::FaultyDisk,
        dir: &Path,
        name: &str,
        clock: Arc<dyn Clock>,
        config: WalConfig,
    ) -> Result<Self, StoreError> {
        let seed = checked_locks::pauses::random(u64::MAX);
        disk.during_sync(move || checked_locks::pauses::seed_this_thread(seed));
        let threads = Threads::of(tokio::runtime::Handle::current());
        let environment = StoreEnvironment { clock, threads, apply_threads: None, engine: None };
        let open_log = |disk, dir: &Path| Wal::open(disk, dir, config);
        Self::open_in(environment, Arc::new(disk.clone()), dir.to_owned(), name.to_owned(), open_log)
    }

    /// Creates a store in memory that uses `clock` instead of the machine's clocks, for instance in a test.
    pub fn memory_with_clock(name: &str, clock: Arc<dyn Clock>) -> Self {
        let node = NodeFile::of_memory(name);
        let environment = StoreEnvironment { clock, ..StoreEnvironment::system() };
        Self::assemble(environment, name.to_owned(), node, Wal::memory(), None)
    }

    fn open_in(
        environment: StoreEnvironment,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        name: String,
        open_log: impl FnOnce(Arc<dyn Disk>, &Path) -> Result<Wal, WalError>,
    ) -> Result<Self, StoreError> {
        let at = |path: &Path| {
            let path = path.to_owned();
            move |error| StoreError::Io { path, error }
        };
        let (wal_dir, snapshot_dir) = (dir.join("wal"), dir.join("snapshots"));
        for path in [&dir, &wal_dir, &snapshot_dir] {
            disk.create_dir_all(path).map_err(at(path))?;
        }
        let lock = disk.lock(&dir.join("lock")).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => StoreError::Locked { path: dir.clone() },
            _ => StoreError::Io { path: dir.join("lock"), error },
        })?;
        // Remove unfinished snapshots first. On a full disk, they could leave no room for the node file.
        snapshot::sweep(&*disk, &snapshot_dir, |file| !snapshot::is_unfinished(file)).map_err(at(&snapshot_dir))?;
        let node = node_file::open(&*disk, &dir, &name)?;
        let wal = open_log(disk.clone(), &wal_dir).map_err(|error| from_wal(&wal_dir, error))?;
        let in_use: Vec<String> = wal
            .replicas()
            .iter()
            .filter_map(|record| wal.state(record.replica)?.snapshot)
            .map(|pointer| pointer.file)
            .collect();
        snapshot::sweep(&*disk, &snapshot_dir, |file| in_use.iter().any(|used| used == file))
            .map_err(at(&snapshot_dir))?;
        let tables = environment.engine.clone().map(|engine| {
            let runtime = (environment.threads.clone(), environment.clock.clone());
            Tables::open(engine, (disk.clone(), dir.clone()), runtime, |replica| wal.record(replica).is_some())
        });
        let tables = tables.transpose().map_err(at(&dir.join(tables::FOLDER)))?;
        wal.hold_directory_lock(lock);
        let failing = wal.clone();
        let disk = Arc::new(GuardedDisk::new(disk, Arc::new(move |reason| failing.fail(reason))));
        Ok(Self::assemble(environment, name, node, wal, Some(NodeDir { disk, dir, tables })))
    }

    fn assemble(
        mut environment: StoreEnvironment,
        name: String,
        node: NodeFile,
        wal: Wal,
        files: Option<NodeDir>,
    ) -> Self {
        let time = Arc::new(SteadyClock::new(environment.clock));
        environment.clock = time.clone();
        let (throttle, running) = (SnapshotThrottle::new(environment.clock.clone()), Mutex::default());
        let (promises, created) = (Mutex::default(), Mutex::default());
        let (node_id, starts) = (node.node_id, node.starts.clone());
        Self {
            inner: Arc::new(StoreState {
                name,
                node_id,
                starts,
                rolled_back: Published::new(false),
                node: Published::new(node),
                writing: waits_for_disk(()),
                promises,
                wal,
                files,
                environment,
                time,
                throttle,
                round_window: Arc::default(),
                slow_query_threads: SlowQueryThreads::default(),
                running,
                created,
                types: tokio::sync::Mutex::default(),
                digests: digests::Digests::default(),
            }),
        }
    }

    /// The identity of this node. This never waits for the disk.
    pub fn node(&self) -> NodeIdentity {
        self.inner.node.get().into()
    }

    /// The id of this node's data directory. An in-memory store has a random id, too. This function never waits for the
    /// disk.
    pub(crate) fn node_id(&self) -> u64 {
        self.inner.node_id
    }

    /// Stores the cluster to which this node belongs. The change is durable when this returns. Call this on a thread
    /// that may block, because it waits for the disk.
    pub fn set_cluster(&self, cluster: ClusterTag) -> Result<(), StoreError> {
        self.update_node(|node| node.cluster = Some(cluster))
    }

    /// Stores opaque bytes of the caller in the node file; see [`NodeIdentity::extra`]. The bytes are durable when this
    /// returns. Call this on a thread that may block, because it waits for the disk.
    pub fn set_extra(&self, extra: Vec<u8>) -> Result<(), StoreError> {
        self.update_node(|node| node.extra = extra)
    }

    /// The replicas on this node.
    pub fn replicas(&self) -> Vec<StoredReplica> {
        self.inner.wal.replicas().into_iter().filter_map(stored).collect()
    }

    /// The replicas of one group on this node.
    pub fn replicas_of(&self, group: &str) -> Vec<StoredReplica> {
        self.inner.wal.replicas_of(group).into_iter().filter_map(stored).collect()
    }

    /// Returns a replica, if it is on this node.
    pub fn replica(&self, replica: ReplicaId) -> Option<StoredReplica> {
        self.inner.wal.record(replica.get()).and_then(stored)
    }

    /// Creates a replica with a new id. The id is synced to disk before it is returned, so that it is never used for
    /// another replica.
    pub fn create_replica<'a>(
        &'a self,
        group: &'a str,
        incarnation: u64,
        detail: Vec<u8>,
    ) -> impl Future<Output = Result<ReplicaId, StoreError>> + Send {
        async move {
            if self.inner.rolled_back.get() {
                return Err(StoreError::RolledBack { path: self.dir() });
            }
            let replica = ReplicaId::random();
            let record = ReplicaRecord {
                replica: replica.get(),
                group: group.to_owned(),
                incarnation,
                detail: Bytes::from(detail),
            };
            self.write_log(|done| self.inner.wal.create(record, done)).await?;
            self.inner.created.lock().insert(replica);
            Ok(replica)
        }
        .boxed()
    }

    /// Deletes a replica with its log, snapshots and table. Stop the replica first.
    pub fn remove_replica(&self, replica: ReplicaId) -> impl Future<Output = Result<(), StoreError>> + Send {
        async move {
            let snapshot = self.inner.wal.state(replica.get()).and_then(|state| state.snapshot);
            self.write_log(|done| self.inner.wal.remove(replica.get(), done)).await?;
            if let Some(tables) = self.tables().cloned() {
                let removed = self.threads().run(move || tables.remove(replica.get())).await.and_then(|done| done);
                removed.map_err(|error| StoreError::Io { path: self.dir().join(tables::FOLDER), error })?;
            }
            if let (Some(files), Some(pointer)) = (&self.inner.files, snapshot)
                && !pointer.file.is_empty()
            {
                let (disk, path) = (files.disk.clone(), files.dir.join("snapshots").join(&pointer.file));
                let file = path.clone();
                // Deleting a large file can take long, so do it on a thread for blocking work.
                let removed = self.threads().run(move || disk.remove(&file)).await.and_then(|removed| removed);
                removed.map_err(|error| StoreError::Io { path, error })?;
            }
            self.inner.created.lock().remove(&replica);
            self.forget_removed(replica).await
        }
        .boxed()
    }

    /// Watches for a failure of the log. The value becomes `Some(reason)` when the log cannot be written or synced.
    /// From then on, no write is acknowledged, so you should exit the process.
    pub fn failed(&self) -> tokio::sync::watch::Receiver<Option<String>> {
        let mut receiver = self.inner.wal.poisoned_for_users().subscribe();
        if self.failure().has_changed() {
            receiver.mark_changed();
        }
        receiver
    }

    /// Like [`Store::failed`], but the result gives copies of the reason instead of guards.
    pub fn failure(&self) -> Subscription<Option<String>> {
        self.inner.wal.poisoned()
    }

    /// Sets how fast snapshots are sent and written from now on, for all groups together.
    pub fn set_snapshot_limits(&self, limits: &SnapshotLimits) {
        self.inner.throttle.set_limits(limits);
    }

    /// Statistics of the tables; `None` if this store keeps them in memory. This never waits for the disk.
    pub fn table_stats(&self) -> Option<TableStats> {
        self.tables().map(|tables| tables.stats())
    }

    /// Statistics of the log.
    pub fn log_stats(&self) -> WalStats {
        self.inner.wal.stats()
    }

    /// A histogram of the time to write and sync a batch of the log, since the store was opened. The buckets are those
    /// of [`TIME_BOUNDS_MICROS`](crate::stats::TIME_BOUNDS_MICROS). For an in-memory store, all counts are 0.
    pub fn log_sync_times(&self) -> TimeCounts {
        self.inner.wal.sync_times()
    }

    /// How long the log's current write and sync have been running; zero if there is none. Unlike
    /// [`Store::log_sync_times`], this shows a disk that hangs.
    pub fn open_write_age(&self) -> std::time::Duration {
        self.inner.wal.open_write_age()
    }

    /// Starts a write to the log that changes nothing, so that an idle node notices a disk that hangs or has failed.
    pub fn probe_disk(&self) {
        self.inner.wal.probe();
    }

    /// Closes the log, which makes the next start faster. Stop the replicas first, because all writes to a closed log
    /// fail.
    pub fn close(&self) -> impl Future<Output = ()> + Send {
        async move {
            let store = self.clone();
            let close = move || {
                // A detected rollback is reported before it is written, so a quick stop could overtake that write.
                let is_rolled_back = store.inner.rolled_back.get();
                if let Err(error) = store.update_node(|node| node.rolled_back |= is_rolled_back) {
                    tracing::error!(%error, "the directory could not be marked as an old copy: wipe it");
                }
                if store.tables().is_some_and(|tables| !tables.close()) {
                    tracing::info!("a table is still being compacted; the directory stays locked, but you can exit");
                    return;
                }
                // A write of the node file may be in progress, so wait for it. Closing the log unlocks
                // the directory. Without this wait, another process could open the directory while the write is still
                // running.
                let _writing = store.inner.writing.lock();
                store.inner.wal.close();
            };
            // This fails only when the runtime shuts down. In that case, the log is closed when it is dropped.
            let _ = self.threads().run(close).await;
        }
        .boxed()
    }

    /// Claims the exclusive right to run a replica. Returns `None` while another claim on the replica exists.
    pub(crate) fn claim(&self, replica: ReplicaId) -> Option<ReplicaClaim> {
        let mut running = self.inner.running.lock();
        running.insert(replica).then(|| ReplicaClaim { store: self.clone(), replica })
    }

    /// Records that the replica was removed by its group. The record is durable when this returns.
    pub(crate) async fn note_removed(&self, replica: ReplicaId) -> Result<(), StoreError> {
        self.update_node_file(move |node| {
            node.removed.insert(replica.get());
        })
        .await
    }

    async fn forget_removed(&self, replica: ReplicaId) -> Result<(), StoreError> {
        let forget = move |node: &mut NodeFile| {
            node.removed.remove(&replica.get());
        };
        if self.is_removed(replica) { self.update_node_file(forget).await } else { Ok(()) }
    }

    /// Records that the replica was admitted by its standalone group. The record is durable when this returns.
    pub(crate) async fn note_admitted(&self, replica: ReplicaId) -> Result<(), StoreError> {
        let admitted = |record: &ReplicaRecord, _: &ReplicaLogState| {
            Some(ReplicaRecord { detail: Bytes::from_static(ADMITTED), ..record.clone() })
        };
        self.write_log(|done| self.inner.wal.amend(replica.get(), admitted, done)).await.map(drop)
    }

    /// Whether the replica was ever admitted to its standalone group.
    pub(crate) fn was_admitted(&self, replica: ReplicaId) -> bool {
        self.inner.wal.record(replica.get()).is_some_and(|record| record.detail == ADMITTED)
    }

    /// Raises the replica's `StoredReplica::incarnation` to `incarnation`. The change is durable when this returns.
    /// Returns `false`, and changes nothing, if the replica already has data or its incarnation is already that high.
    pub(crate) async fn raise_incarnation(&self, replica: ReplicaId, incarnation: u64) -> Result<bool, StoreError> {
        let raised = |record: &ReplicaRecord, held: &ReplicaLogState| {
            let holds_nothing = held.last.is_none() && held.snapshot.is_none() && held.vote.is_none();
            let is_later = record.incarnation < incarnation;
            (holds_nothing && is_later).then(|| ReplicaRecord { incarnation, ..record.clone() })
        };
        self.write_log(|done| self.inner.wal.amend(replica.get(), raised, done)).await
    }

    /// Whether the replica's group has removed it.
    pub(crate) fn is_removed(&self, replica: ReplicaId) -> bool {
        self.inner.node.read(|node| node.removed.contains(&replica.get()))
    }

    /// Whether a replica has stored any entries or a snapshot.
    pub(crate) fn has_log(&self, replica: ReplicaId) -> bool {
        let state = self.wal().state(replica.get()).unwrap_or_default();
        state.last.is_some() || state.snapshot.is_some()
    }

    pub(crate) fn wal(&self) -> &Wal {
        &self.inner.wal
    }

    /// The clocks of this node. The wall clock is adjusted to the time of the other nodes, and advances steadily even
    /// if the machine's clock jumps.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.inner.environment.clock
    }

    /// The same clock as [`Store::clock`], but with access to the methods that adjust it to the time of other nodes.
    pub(crate) fn time(&self) -> &Arc<SteadyClock> {
        &self.inner.time
    }

    /// The threads for blocking work and for user code.
    pub(crate) fn threads(&self) -> &Threads {
        &self.inner.environment.threads
    }

    pub(crate) fn snapshots_of(&self, replica: ReplicaId) -> SnapshotStore {
        let files = self.inner.files.as_ref().map(|files| (files.disk.clone(), files.dir.join("snapshots")));
        let snapshots = SnapshotStore::new(replica.get(), self.inner.wal.clone(), files, self.threads().clone());
        snapshots.sharing(self.inner.throttle.clone())
    }

    fn tables(&self) -> Option<&Arc<Tables>> {
        self.inner.files.as_ref()?.tables.as_ref()
    }

    /// Takes over the table of a replica that is starting; `None` if this store keeps tables in memory.
    pub(crate) async fn start_table(&self, replica: ReplicaId) -> Option<Arc<ReplicaTable>> {
        Some(ReplicaTable::start(self.tables()?.clone(), self.wal().clone(), replica.get()).await)
    }

    pub(crate) fn slow_query_threads(&self) -> &SlowQueryThreads {
        &self.inner.slow_query_threads
    }

    pub(crate) fn round_window(&self) -> &Arc<RoundWindow> {
        &self.inner.round_window
    }

    pub(crate) fn throttle(&self) -> &Arc<SnapshotThrottle> {
        &self.inner.throttle
    }

    async fn write_log<T>(&self, queue: impl FnOnce(Done) -> T) -> Result<T, StoreError> {
        until_written(queue).await.map_err(|error| StoreError::Io { path: self.wal_dir(), error })
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.inner.files.as_ref().map(|files| files.dir.clone()).unwrap_or_default()
    }

    pub(crate) fn wal_dir(&self) -> PathBuf {
        self.inner.files.as_ref().map(|files| files.dir.join("wal")).unwrap_or_default()
    }

    /// Changes the node file on a thread that may block.
    async fn update_node_file(&self, change: impl FnOnce(&mut NodeFile) + Send + 'static) -> Result<(), StoreError> {
        let store = self.clone();
        let updated = self.threads().run(move || store.update_node(change)).await;
        updated.map_err(|error| StoreError::Io { path: self.wal_dir(), error })?
    }

    fn update_node(&self, change: impl FnOnce(&mut NodeFile)) -> Result<(), StoreError> {
        let _writing = self.inner.writing.lock();
        let mut next = self.inner.node.get();
        change(&mut next);
        if self.inner.node.read(|node| next == *node) {
            return Ok(());
        }
        if let Some(files) = &self.inner.files {
            // Refuse to write if the log is closed. Closing releases the directory's lock, so another process may be
            // using the directory now.
            self.inner.wal.not_closed().map_err(|error| StoreError::Io { path: files.dir.clone(), error })?;
            node_file::write(&*files.disk, &files.dir, &next)?;
        }
        self.inner.node.send_replace(next);
        Ok(())
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("name", &self.inner.name).finish_non_exhaustive()
    }
}

fn from_wal(dir: &Path, error: WalError) -> StoreError {
    StoreError::Log { path: dir.to_owned(), reason: error.to_string() }
}

fn stored(record: ReplicaRecord) -> Option<StoredReplica> {
    let ReplicaRecord { replica, group, incarnation, detail } = record;
    Some(StoredReplica { replica: ReplicaId::new(replica)?, group, incarnation, detail: detail.to_vec() })
}

#[cfg(test)]
mod tests;
