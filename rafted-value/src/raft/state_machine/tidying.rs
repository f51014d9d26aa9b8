//! Keeps a value that has a table within the node's memory (`storage/tables.rs`), and stops using a damaged table.

use std::io;
use std::sync::Arc;

use super::builder::is_of_value;
use super::{Machine, Shared};
use crate::disk::is_transient;
use crate::storage::snapshot::{Content, SnapshotBody, SnapshotStore};
use crate::storage::tables::{ReplicaTable, TreeBase, Turn};
use crate::value::Context;
use crate::value::table::Table;

impl Shared {
    pub(crate) fn table(&self) -> Option<&Arc<ReplicaTable>> {
        self.table.get()
    }

    /// Fails if the table is damaged. Call this after the value's code has run, and before its result is used.
    pub(crate) fn check_table(&self) -> io::Result<()> {
        self.table().map_or(Ok(()), |table| table.check())
    }

    pub(super) fn must_flush(&self) -> bool {
        self.table().is_some_and(|table| table.must_flush())
    }

    /// Runs one step of [`Value::tidy_table`](crate::Value::tidy_table). Returns whether another step should follow.
    pub(crate) fn tidy(&self) -> bool {
        self.tidy_locked(&mut self.state.write())
    }

    pub(super) fn tidy_locked(&self, state: &mut Content) -> bool {
        if !self.factory.has_table() {
            return false;
        }
        let context = self.tidy_context(state);
        let tidied = state.value.tidy(&context, self.table().map_or(0, |table| table.bytes_to_move()));
        let (Some(table), Some(rows)) = (self.table(), state.value.table()) else { return false };
        let Ok(tidied) = tidied.inspect_err(|reason| table.fail(reason)) else { return false };
        table.report(tidied.movable_bytes, rows);
        tidied.has_more || table.bytes_to_move() > 0
    }

    pub(super) fn tidy_context(&self, state: &Content) -> Context<'_> {
        let version = self.factory.snapshot_version(state.sessions.version_in_use());
        Context::new(state.log_time, 0, self.factory.environment()).with_version(version)
    }

    /// Saves a copy of the state, and drops the flushed changes from memory. Also returns the size of those
    /// that the snapshot contains.
    pub(super) async fn save(
        self: &Arc<Self>,
        snapshots: &SnapshotStore,
        mut content: Content,
        turn: Option<Turn>,
    ) -> io::Result<(SnapshotBody, u64)> {
        if let Some(turn) = turn.clone().filter(|_| self.may_draft()) {
            let shared = self.clone();
            let flush = move || {
                if let Some(rows) = content.value.table()
                    && let Some(base) = shared.flush_to_draft(&turn, rows)
                {
                    *rows = rows.rebased(rows, Arc::new(base)).expect("a table has the same base as itself");
                }
                content
            };
            content = snapshots.threads().run(flush).await?;
        }
        let (body, flushed) = snapshots.save_and_flush(content, turn.as_ref()).await?;
        let bytes = flushed.as_ref().map_or(0, |(rows, _)| rows.memory_bytes());
        if let Some((flushed, base)) = flushed {
            let shared = self.clone();
            let rebase = move || {
                let _turn = turn;
                shared.rebase(&flushed, base);
            };
            snapshots.threads().run(rebase).await?;
        }
        self.table().inspect(|table| table.wake().notify_one());
        Ok((body, bytes))
    }

    /// If a snapshot is due only because memory is short, tries a flush instead. Returns whether that was enough.
    pub(crate) async fn avoid_snapshot(self: &Arc<Self>, snapshots: &SnapshotStore) -> bool {
        let max_entries = self.config().snapshot_after_entries();
        let is_log_long = self.summary.lock().backlog.is_due(max_entries);
        if is_log_long || !self.may_draft() {
            return false;
        }
        let Ok(turn) = snapshots.turn().await else { return false };
        // The previous holder of the turn may have flushed.
        !self.is_snapshot_due() || self.flush_alone(snapshots, turn).await
    }

    /// Tries to flush without a snapshot. Returns whether that has succeeded.
    async fn flush_alone(self: &Arc<Self>, snapshots: &SnapshotStore, turn: Option<Turn>) -> bool {
        let is_possible = self.may_draft() && self.table().is_some_and(|table| table.needs_only_memory());
        let Some(turn) = turn.filter(|_| is_possible) else { return false };
        let shared = self.clone();
        let flush = move || {
            let rows = shared.state.write().value.table().cloned();
            rows.is_some_and(|rows| shared.flush_to_draft(&turn, &rows).is_some())
        };
        let flushed = snapshots.threads().run(flush).await;
        // After a panic, the draft may be ahead of the value, so no snapshot may name it.
        if let (Err(error), Some(table)) = (&flushed, self.table()) {
            table.fail(error);
        }
        flushed.unwrap_or(false)
    }

    fn may_draft(&self) -> bool {
        self.table().is_some_and(|table| table.may_draft(table.change_bytes()))
    }

    /// Moves the changes of `rows`, a clone of the value's table, from memory to the draft. This blocks.
    fn flush_to_draft(&self, turn: &Turn, rows: &Table) -> Option<TreeBase> {
        let table = self.table()?;
        let base = table.flush_to_draft(turn, rows)?;
        self.rebase(rows, base.clone());
        table.wake().notify_one();
        Some(base)
    }

    /// Puts the value's table on `base`, which has all rows of the earlier clone `flushed`. This blocks.
    fn rebase(&self, flushed: &Table, base: TreeBase) {
        let mut state = self.state.write();
        let old = state.value.table().and_then(|table| {
            let next = table.rebased(flushed, Arc::new(base))?;
            Some(std::mem::replace(table, next))
        });
        self.tidy_locked(&mut state);
        // Freeing the old changes takes long, so unlock the state first.
        drop(state);
        drop(old);
    }
}

impl Machine {
    /// Delays further entries until the table's changes fit into memory. This may take its own snapshot, because
    /// openraft starts no build while a long run of entries is being applied.
    pub(super) async fn make_room(&self) -> io::Result<()> {
        if !self.shared.must_flush() || self.snapshots.is_full() {
            return Ok(());
        }
        let turn = self.snapshots.turn().await?;
        if self.shared.must_flush()
            && !self.shared.flush_alone(&self.snapshots, turn.clone()).await
            && let Some(version) = self.written_version().await
        {
            let shared = self.shared.clone();
            let (content, _) = self.threads.run(move || shared.freeze(version)).await?;
            match self.shared.save(&self.snapshots, content, turn).await {
                Err(error) if is_of_value(&error) || is_transient(&error) => {
                    self.shared.table().inspect(|table| table.note_flush(Some(&error)));
                }
                saved => drop(saved?),
            }
        }
        Ok(())
    }
}
