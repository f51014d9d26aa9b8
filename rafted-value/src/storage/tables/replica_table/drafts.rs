//! Flushes large changes without a snapshot. They go to a *draft*: a fork of the replica's tree that no snapshot names.
//!
//! ```text
//!   named tree --fork--> draft --flush--> draft --flush--> .. --the next snapshot names it--> named tree
//! ```
//!
//! A draft only extends the memory. The stored state is still the snapshot, its tree and the log, and a draft changes
//! none of them. After a crash, any release removes the draft like other unnamed trees, and replays the log.
//!
//! A draft is optional. If a fork would cost too much, or fails, the changes go through a snapshot instead
//! (`snapshot/rows.rs`).

use std::sync::Arc;
use std::time::Duration;

use super::{ReplicaTable, Turn};
use crate::storage::tables::tree::{Tree, TreeBase};
use crate::value::table::Table;

/// After this time, a snapshot is due. Until then, the named tree keeps the files that the draft has replaced.
const MAX_DRAFT_AGE: Duration = Duration::from_secs(10);
/// A fork begins with an empty cache. So the changes must be at least `1 / CACHE_SHARE` of the cached blocks.
const CACHE_SHARE: u64 = 8;
/// A fork links and opens each file. So the changes must be at least `1 / TREE_SHARE` of the tree.
const TREE_SHARE: u64 = 1_024;

pub(super) struct Draft {
    tree: Arc<Tree>,
    /// The monotonic time at which a snapshot should name the draft.
    due_at: Duration,
}

impl ReplicaTable {
    pub(crate) fn has_draft(&self) -> bool {
        self.draft.lock().is_some()
    }

    /// Whether a shortage of memory is the only reason for a flush. Only a snapshot frees space on the disk.
    pub(crate) fn needs_only_memory(&self) -> bool {
        self.is_short() && !self.is_draft_due() && !self.frees_disk() && !self.has_failed_flush()
    }

    /// Whether [`ReplicaTable::flush_to_draft`] is worth a try for this many bytes of changes.
    pub(crate) fn may_draft(&self, change_bytes: u64) -> bool {
        let is_worth_a_fork = |tree: Arc<Tree>| {
            let cached = self.tables.folder.engine.cache().bytes.min(tree.bytes());
            change_bytes >= (cached / CACHE_SHARE).max(tree.bytes() / TREE_SHARE)
        };
        let is_pinned = Arc::strong_count(&self.state.pin) > 1;
        self.has_draft()
            || change_bytes >= self.tables.shares.min_fork && !is_pinned && self.tree().is_some_and(is_worth_a_fork)
    }

    /// Writes a table's changes to the draft, and creates the draft if needed. The value must get the returned base
    /// within the same turn. If the result is `None`, the changes must stay in memory. This blocks.
    pub(crate) fn flush_to_draft(&self, turn: &Turn, table: &Table) -> Option<TreeBase> {
        let base = table.base::<TreeBase>()?;
        let is_wanted = self.is_worth_flushing(table) && self.may_draft(table.memory_bytes());
        let is_current = self.working_tree().is_some_and(|tree| Arc::ptr_eq(&tree, &base.tree));
        if !is_wanted || !is_current || !self.has_room_for_draft(base.tree.bytes() + table.memory_bytes()) {
            return None;
        }
        if self.has_draft() {
            return self.flush(turn, table, 0);
        }
        // The fork would miss the result of a running compaction, and commands must not wait for that result.
        let _compacting = self.state.compacting.try_lock()?;
        let written = base.fork(self.replica).and_then(|tree| {
            tree.flush(0, table.changes(), table.freed_bytes())?;
            Ok(tree)
        });
        let tree = written.inspect_err(|error| tracing::debug!(%error, "no draft; a snapshot takes the rows")).ok()?;
        *self.draft.lock() = Some(Draft { tree: tree.clone(), due_at: self.tables.clock.monotonic() + MAX_DRAFT_AGE });
        self.note_flush(None);
        self.may_compact.notify_one();
        Some(tree.latest())
    }

    /// Returns the tree that the next snapshot will name.
    pub(super) fn working_tree(&self) -> Option<Arc<Tree>> {
        let draft = self.draft.lock().as_ref().map(|draft| draft.tree.clone());
        draft.or_else(|| self.tree())
    }

    pub(super) fn is_draft_due(&self) -> bool {
        self.draft.lock().as_ref().is_some_and(|draft| self.tables.clock.monotonic() >= draft.due_at)
    }

    /// Whether a draft of this size can be rewritten, even if all tables have drafts that share no file with them.
    fn has_room_for_draft(&self, bytes: u64) -> bool {
        self.tables.free_disk_bytes().is_ok_and(|room| room > self.tables.stats().disk_bytes + bytes)
    }
}
