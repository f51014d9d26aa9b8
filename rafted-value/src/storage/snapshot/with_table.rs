//! Saves, loads, sends and receives the snapshots of a value that has a table. `rows.rs` explains the order of the
//! steps.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use super::file::Source;
use super::format::Kind;
use super::rows::{self, Frames};
use super::{Content, SnapshotBody, SnapshotStore, damaged};
use crate::runtime;
use crate::storage::tables::{ReplicaTable, TreeBase, Turn};
use crate::value::table::Table;

/// A clone of a table, and a base that has all its rows.
pub(crate) type Flushed = (Table, TreeBase);

/// The rows that a stored snapshot leaves out.
pub(super) struct Unexported {
    pub(super) store: SnapshotStore,
    pub(super) base: TreeBase,
    /// The snapshot's last entry.
    pub(super) index: u64,
}

/// Keeps exports and purges apart. An export is useless without the entries that follow it.
#[derive(Default)]
pub(super) struct Exports {
    /// The last entries of the recently exported snapshots.
    ends: BTreeSet<u64>,
    /// The end of the latest requested purge. openraft may delay a purge, but cannot cancel it.
    purge_end: u64,
    /// Each export holds a clone until its transfer ends.
    mark: Arc<()>,
}

impl SnapshotStore {
    /// Lets the value's table use files.
    pub(crate) fn with_table(self, table: Arc<ReplicaTable>) -> Self {
        Self { table: Some(table), ..self }
    }

    pub(crate) fn table(&self) -> Option<&Arc<ReplicaTable>> {
        self.table.as_ref()
    }

    /// Waits for the turn to change the snapshot. Without a table in files, no turn is needed.
    pub(crate) async fn turn(&self) -> io::Result<Option<Turn>> {
        let Some(table) = &self.table else { return Ok(None) };
        table.turn().await.map(Some)
    }

    /// Like [`SnapshotStore::save`], but also flushes the table if that is worthwhile.
    pub(crate) async fn save_and_flush(
        &self,
        mut content: Content,
        turn: Option<&Turn>,
    ) -> io::Result<(SnapshotBody, Option<Flushed>)> {
        let (id, rows) = (runtime::random(), content.take_table());
        let is_forced = self.is_forced() && rows.has_files() && rows.memory_bytes() > 0;
        let due = self.table.clone().filter(|table| is_forced || table.is_worth_flushing(&rows)).zip(turn.cloned());
        let Some((table, turn)) = due else { return Ok((self.write(content, rows, id).await?, None)) };
        let copy = rows.clone();
        let flush = self.threads.run(move || table.flush(&turn, &copy, id));
        let (body, base) = if rows.base::<TreeBase>().is_some() {
            #[cfg(any(test, feature = "test-store"))]
            let flush = super::early_flush::finish_if_planted(flush).await;
            (self.write(content, rows.clone(), id).await?, flush.await?)
        } else {
            // No snapshot names a new tree yet, so the tree can be written first.
            let base = flush.await?;
            let stored = base.clone().map_or_else(|| rows.clone(), |base| Table::on(Arc::new(base)));
            (self.write(content, stored, id).await?, base)
        };
        Ok((body, base.map(|base| (rows, base))))
    }

    /// Reads the table of this replica's own snapshot.
    pub(super) fn load_table(&self, frames: Frames) -> io::Result<Table> {
        rows::read(frames, |name| match &self.table {
            Some(table) => table.open_tree(name),
            None => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "its rows are in the folder `tables`, which this program cannot read; build it with the feature `disk`",
            )),
        })
    }

    /// Reads the table of a snapshot from another node. If the rows go to a new tree, replaces `source` with a snapshot
    /// that names this tree.
    pub(super) fn receive_table(&self, mut frames: Frames, source: &mut Source) -> io::Result<Table> {
        let has_rows = frames.peek()? == Kind::Rows;
        let Some(table) = self.table().filter(|table| has_rows && source.length() >= table.min_tree_bytes()) else {
            return rows::read(frames, |_| Err(damaged("it names files of its sender")));
        };
        let id = runtime::random();
        let (_, copy) = rows::copy_value(source, id, self.spool(id))?;
        // The disk may have room for only one copy of the rows, beside the old tree.
        source.consume();
        let rows = Table::on(Arc::new(table.create_tree(rows::changes(&mut frames))?));
        frames.end()?;
        *source = rows::write(copy, id, &rows)?;
        Ok(rows)
    }

    /// Returns the last entry of the oldest exported snapshot that ends at `index` or later. Forgets earlier exports.
    pub(crate) fn oldest_export_since(&self, index: u64) -> Option<u64> {
        let mut exports = self.exports.lock();
        exports.ends.retain(|last| *last >= index);
        exports.ends.first().copied()
    }

    /// Whether an export is being written or sent. A transfer ends if it stalls.
    pub(crate) fn is_exporting(&self) -> bool {
        Arc::strong_count(&self.exports.lock().mark) > 1
    }

    /// Records that the entries up to `index` will be purged.
    pub(crate) fn note_purge(&self, index: u64) {
        let mut exports = self.exports.lock();
        exports.purge_end = exports.purge_end.max(index);
    }
}

impl SnapshotBody {
    /// Whether [`SnapshotBody::export`] must run before this snapshot is sent.
    pub(crate) fn needs_export(&self) -> bool {
        self.0.unexported.is_some()
    }

    /// Returns a copy with all rows. Its file is removed when the copy is dropped.
    pub(crate) async fn export(mut self) -> io::Result<Self> {
        let Some(Unexported { store, base, index }) = self.0.unexported.take() else { return Ok(self) };
        self.0.export_mark.replace(store.exports.lock().mark.clone());
        store.exports.lock().ends.insert(index);
        if store.exports.lock().purge_end > index {
            return Err(io::Error::other("the entries after this snapshot are already purged"));
        }
        let (needed, (_, room)) = (base.tree.bytes(), store.log_size().await);
        if needed > room {
            store.wal.lend_space_for(needed - room);
            return Err(io::Error::other(format!("its copy needs {needed} bytes, but the disk has {room} free")));
        }
        let (source, waiting) = (self.0.source.clone(), Arc::new(()));
        let (caller, table) = (Arc::downgrade(&waiting), store.table.clone());
        let export = move || {
            let id = runtime::random();
            let (frames, copy) = rows::copy_value(&source, id, store.spool(id))?;
            let table = rows::read(frames, |_| Ok(base))?;
            let rows = table.rows().take_while(|_| caller.strong_count() > 0);
            let copy = rows::write_changes(copy, rows.map(|(key, value)| (key, Some(value))))?;
            store.check_table().map(|()| copy)
        };
        self.0.source = self.0.threads.run(export).await?.inspect_err(|error| {
            table.filter(|_| error.kind() == io::ErrorKind::InvalidData).inspect(|table| table.fail(error));
        })?;
        Ok(self)
    }
}
