//! Divides the memory of a node. The shares add up to little more than a third, because a process needs about twice
//! their sum: snapshots keep old copies, and the allocator cannot reuse the memory of small items for large ones.

/// The memory that a node needs without any data.
const RESERVED_BYTES: u64 = 64 << 20;

/// The memory that the threads of a busy node keep in their allocator's caches, whatever the size of the data.
const THREAD_CACHE_BYTES: u64 = 128 << 20;

/// The minimum of each cache, and of the limit on changes.
const MIN_SHARE_BYTES: u64 = 256 << 10;

/// A table with this many changes flushes them, even if memory is plentiful. Otherwise each snapshot would repeat them.
const MAX_UNFLUSHED_BYTES: u64 = 64 << 20;

/// Unless memory is short, fewer bytes than this are not worth a new tree, or a rewrite.
const MIN_TREE_BYTES: u64 = 4 << 20;

/// Writing fewer changes than this twice is cheaper than the syncs of a fork.
const MIN_FORK_BYTES: u64 = 1 << 20;

/// Limits in bytes, each for the whole node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shares {
    pub(super) total: u64,
    /// For data that values can move to their tables.
    pub(super) movable: u64,
    /// For changes. Flushes begin at half of this limit, and commands wait above it.
    pub(super) changes: u64,
    /// For blocks of the tables' files.
    pub(crate) cache: u64,
    /// For recent entries of the log.
    pub(crate) log_cache: u64,
    /// The size from which one table's changes are worth a draft (`replica_table/drafts.rs`).
    pub(crate) min_fork: u64,
}

impl Shares {
    pub(crate) fn of(total: u64) -> Self {
        Self::within(total, u64::MAX)
    }

    /// Like [`Self::of`], but movable data and changes together get at most 60 % of `max_data`. The rest is for bursts,
    /// and for data that cannot move.
    pub(crate) fn within(total: u64, max_data: u64) -> Self {
        let free = total.saturating_sub(RESERVED_BYTES);
        let free = free - THREAD_CACHE_BYTES.min(free / 2);
        let share = |divisor: u64| (free / divisor).max(MIN_SHARE_BYTES);
        let (changes, cache, log_cache) = (share(10), share(12), share(24));
        Self { total, movable: free / 7, changes, cache, log_cache, min_fork: MIN_FORK_BYTES }.below(max_data)
    }

    /// Lowers the shares as [`Self::within`] does.
    pub(super) fn below(self, max_data: u64) -> Self {
        Self { movable: self.movable.min(max_data / 3), changes: self.changes.min(max_data / 4), ..self }
    }

    /// Returns the memory in which tables remember where their deleted rows are.
    pub(super) fn gaps(self) -> u64 {
        self.cache / 4
    }

    /// Returns the size from which a table's changes are worth a file. Rows that change often would be read back.
    pub(super) fn min_flush(self) -> u64 {
        MAX_UNFLUSHED_BYTES.min(self.changes / 8)
    }

    /// Returns the size from which received rows are worth a tree, and deleted rows a rewrite.
    pub(super) fn min_tree(self) -> u64 {
        MIN_TREE_BYTES.min(self.min_flush())
    }
}
