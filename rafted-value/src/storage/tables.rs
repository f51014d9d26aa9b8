//! Keeps the tables of a node's replicas in files, and shares the node's memory among them.
//!
//! ```text
//!   the value's own data --Value::tidy_table--> the table's changes --flush--> a tree of files --> compaction
//!          (memory)                           (memory)                     (`tree.rs`)
//! ```
//!
//! Each of the two kinds of memory has one limit for the whole node. Above it, the replica that uses the most frees
//! some. A *flush* is part of a snapshot (`snapshot/rows.rs`), or goes to files that a crash discards
//! (`replica_table/drafts.rs`). So the log stays the only journal.

mod space;
mod replica_table;
mod salvaged_base;
mod tree;
mod shares;
mod read_times;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::Semaphore;

use self::replica_table::TableState;
pub(crate) use self::replica_table::{ReplicaTable, Turn};
pub(crate) use self::salvaged_base::SalvagedBase;
pub(crate) use self::shares::Shares;
use self::tree::Folder;
pub(crate) use self::tree::{Tree, TreeBase};
use checked_locks::{AtomicU64, Mutex};

use crate::clock::Clock;
use crate::disk::Disk;
use crate::runtime::slow_work::SlowWork;
use crate::runtime::threads::Threads;
use crate::status::ReplicaId;
use crate::storage::engine::Engine;

/// The folder of the tables within a data directory.
pub(crate) const FOLDER: &str = "tables";

/// The maximum number of tables that a node compacts at the same time.
const MAX_COMPACTIONS: usize = 2;

/// The tables of a node.
pub(crate) struct Tables {
    folder: Arc<Folder>,
    disk: (Arc<dyn Disk>, PathBuf),
    clock: Arc<dyn Clock>,
    shares: Shares,
    /// A further limit on `usage`, which follows the amount of data that cannot leave memory.
    max_usage_bytes: AtomicU64,
    /// The sum over all replicas.
    usage: Usage,
    replicas: Mutex<BTreeMap<u64, Arc<TableState>>>,
    /// The trees that were found at startup. Each stays here until its replica has read its snapshot.
    unclaimed: Mutex<Vec<String>>,
    compactions: Arc<Semaphore>,
    prefetch_threads: Arc<Semaphore>,
}

/// Memory in use, in bytes.
#[derive(Default)]
struct Usage {
    /// The data that values could move to their tables.
    movable: AtomicU64,
    changes: AtomicU64,
}

/// The memory and the files of a node's tables. Sizes in memory are estimates.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct TableStats {
    /// The setting for the memory of the whole node.
    pub max_memory_bytes: u64,
    /// The recently used data that is in memory, and can move to the disk.
    pub active_bytes: u64,
    /// The changes that are in memory, and not yet in the tables' files.
    pub change_bytes: u64,
    /// The size of the cached blocks.
    pub cache_bytes: u64,
    /// How many blocks were found in the cache.
    pub cache_hits: u64,
    /// How many blocks were read from files.
    pub cache_misses: u64,
    /// The size of all tables' files.
    pub disk_bytes: u64,
    /// The size of the largest table's files.
    pub largest_bytes: u64,
    /// The replicas whose files are damaged, with the reasons.
    pub damaged: Vec<(ReplicaId, String)>,
    /// The replicas whose files cannot be written or compacted for now, with the reasons.
    pub stalled: Vec<(ReplicaId, String)>,
}

impl TableStats {
    /// The part of the reserve that is for the log: two of its files.
    pub const LOG_RESERVE_BYTES: u64 = 128 << 20;

    /// Returns the bytes that must stay free. Two tables may be rewritten at the same time. The copies are never larger
    /// than all tables together, so a single table can fill almost half of a small disk.
    pub fn reserve_bytes(&self) -> u64 {
        (self.largest_bytes * 2).min(self.disk_bytes) + Self::LOG_RESERVE_BYTES
    }
}

impl Tables {
    /// Opens the tables of the data directory in `disk`, and removes those whose replicas are gone.
    pub(crate) fn open(
        (engine, shares): (Arc<dyn Engine>, Shares),
        disk: (Arc<dyn Disk>, PathBuf),
        (threads, clock): (Threads, Arc<dyn Clock>),
        exists: impl Fn(u64) -> bool,
    ) -> io::Result<Arc<Self>> {
        let tables = Self {
            unclaimed: Mutex::new(engine.list()?),
            folder: Arc::new(Folder::new(engine, threads, shares.gaps())),
            disk,
            clock,
            shares,
            max_usage_bytes: AtomicU64::new(u64::MAX),
            usage: Usage::default(),
            replicas: Mutex::default(),
            compactions: Arc::new(Semaphore::new(MAX_COMPACTIONS)),
            prefetch_threads: Arc::new(Semaphore::new(SlowWork::Prefetch.max_threads())),
        };
        tables.remove_unclaimed(|replica| !exists(replica), None)?;
        Ok(Arc::new(tables))
    }

    /// Removes the files of a replica that was deleted. This blocks.
    pub(crate) fn remove(&self, replica: u64) -> io::Result<()> {
        let state = self.replicas.lock().remove(&replica);
        let tree = state.and_then(|state| state.tree.lock().take());
        tree.iter().for_each(|tree| tree.keep(false));
        self.remove_unclaimed(|other| other == replica, None)
    }

    /// Waits for running writes and compactions, and refuses further ones. Returns `false` if they take too long.
    pub(crate) fn close(&self) -> bool {
        self.folder.close()
    }

    /// While the result exists, the replica begins no draft, which would replace its tree.
    pub(crate) fn pin(&self, replica: u64) -> Option<Arc<()>> {
        self.replicas.lock().get(&replica).map(|state| state.pin.clone())
    }

    pub(crate) fn limit_usage(&self, bytes: u64) {
        self.max_usage_bytes.store(bytes, Relaxed);
        let shares = self.shares();
        if self.usage.movable.load(Relaxed) > shares.movable || self.usage.changes.load(Relaxed) > shares.changes / 2 {
            self.replicas.lock().values().for_each(|state| state.alarm.wake.notify_one());
        }
    }

    fn shares(&self) -> Shares {
        self.shares.below(self.max_usage_bytes.load(Relaxed))
    }

    /// Returns the free space on the disk. This blocks.
    pub(crate) fn free_disk_bytes(&self) -> io::Result<u64> {
        self.disk.0.available_bytes(&self.disk.1)
    }

    /// Returns the trees that no snapshot names, and the files that only older views need. This blocks.
    pub(crate) fn unused_files(&self) -> io::Result<Vec<PathBuf>> {
        let mut names: BTreeSet<String> = self.folder.engine.list()?.into_iter().collect();
        let (replicas, mut unused) = (self.replicas.lock().clone(), Vec::new());
        for tree in replicas.values().filter_map(|state| state.tree()) {
            names.remove(tree.name());
            unused.extend(tree.replaced_files());
        }
        names.retain(|name| tree::replica_of(name).is_some());
        unused.extend(names.iter().map(|name| self.disk.1.join(FOLDER).join(name)));
        Ok(unused)
    }

    pub(crate) fn stats(&self) -> TableStats {
        let cache = self.folder.engine.cache();
        let mut stats = TableStats {
            max_memory_bytes: self.shares.total,
            active_bytes: self.usage.movable.load(Relaxed),
            change_bytes: self.usage.changes.load(Relaxed),
            cache_bytes: cache.bytes,
            cache_hits: cache.hits,
            cache_misses: cache.misses,
            ..TableStats::default()
        };
        let replicas = self.replicas.lock().clone();
        for (replica, state) in replicas {
            let (replica, bytes) = (ReplicaId::new(replica), state.tree().map_or(0, |tree| tree.bytes()));
            stats.disk_bytes += bytes;
            stats.largest_bytes = stats.largest_bytes.max(bytes);
            stats.damaged.extend(replica.zip(state.alarm.damage().map(str::to_owned)));
            stats.stalled.extend(replica.zip(state.stall_reason()));
        }
        stats
    }

    /// Removes the unclaimed trees of some replicas, except the tree `kept`.
    fn remove_unclaimed(&self, of: impl Fn(u64) -> bool, kept: Option<&str>) -> io::Result<()> {
        let is_chosen = |name: &mut String| tree::replica_of(name).is_some_and(&of);
        let names: Vec<String> = self.unclaimed.lock().extract_if(.., is_chosen).collect();
        names.iter().filter(|name| Some(name.as_str()) != kept).try_for_each(|name| self.folder.engine.remove(name))
    }
}
