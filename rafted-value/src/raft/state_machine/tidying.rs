//! Keeps a value that has a table within the node's memory (`storage/tables.rs`), and stops using a damaged table.

use std::io;
use std::sync::Arc;

use super::builder::is_of_value;
use super::{Machine, Shared};
use crate::disk::is_transient;
use crate::storage::snapshot::{Content, SnapshotBody, SnapshotStore};
use crate::storage::tables::{ReplicaTable, Turn};
use crate::value::Context;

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

    /// Saves a copy of the state, and drops the flushed changes from memory. Also returns their size.
    pub(super) async fn save(
        self: &Arc<Self>,
        snapshots: &SnapshotStore,
        content: Content,
        turn: Option<Turn>,
    ) -> io::Result<(SnapshotBody, u64)> {
        let (body, flushed) = snapshots.save_and_flush(content, turn.as_ref()).await?;
        let bytes = flushed.as_ref().map_or(0, |(rows, _)| rows.memory_bytes());
        if let Some((flushed, base)) = flushed {
            let shared = self.clone();
            let rebase = move || {
                let (_turn, mut state) = (turn, shared.state.write());
                let old = state.value.table().and_then(|table| {
                    let next = table.rebased(&flushed, Arc::new(base))?;
                    Some(std::mem::replace(table, next))
                });
                shared.tidy_locked(&mut state);
                // Freeing the old changes takes long, so unlock the state first.
                drop(state);
                drop(old);
            };
            snapshots.threads().run(rebase).await?;
        }
        self.table().inspect(|table| table.wake().notify_one());
        Ok((body, bytes))
    }
}

impl Machine {
    /// Delays further entries until the table's changes fit into memory. This takes its own snapshot, because openraft
    /// starts no build while a long run of entries is being applied.
    pub(super) async fn make_room(&self) -> io::Result<()> {
        if !self.shared.must_flush() || self.snapshots.is_full() {
            return Ok(());
        }
        let turn = self.snapshots.turn().await?;
        if self.shared.must_flush()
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
