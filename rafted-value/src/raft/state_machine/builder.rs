//! Builds one snapshot, and reports the result.

use std::io;
use std::sync::Arc;

use openraft::storage::RaftSnapshotBuilder;

use super::snapshot_permit::{BuildPermit, Built};
use super::{Shared, Snapshot};
use crate::disk::is_transient;
use crate::raft::snapshot_schedule::Amount;
use crate::raft_types::{SnapshotMeta, Types};
use crate::stats;
use crate::storage::snapshot::{Content, SnapshotBody, SnapshotStore};
use crate::storage::tables::Turn;
use crate::value::snapshot_pieces::PieceError;

/// If the table has files, the schedule treats a snapshot as at least this large, because large flushes are cheaper.
const MIN_BYTES_WITH_TREE: u64 = 16 << 20;

/// Whether a snapshot has failed because the user's code cannot serialize the value.
pub(super) fn is_of_value(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<PieceError>())
}

/// Builds one snapshot.
pub(crate) struct Builder {
    /// The copy of the state, and the number and size of the entries that had been applied when the copy was made.
    /// `build_snapshot` takes both out of this field.
    pub(super) frozen: Option<(Content, Amount)>,
    pub(super) turn: Option<Turn>,
    pub(super) snapshots: SnapshotStore,
    pub(super) shared: Arc<Shared>,
    pub(super) build_permit: Option<BuildPermit>,
}

impl Builder {
    pub(super) fn end(&mut self, built: Built) {
        if let Some(build_permit) = self.build_permit.take() {
            build_permit.end(built);
        }
    }
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotBody;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let Some((content, amount)) = self.frozen.take() else {
            return Err(io::Error::other("there is no state to build this snapshot from"));
        };
        let meta = content.meta.clone();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let (group, type_name) = (&self.shared.group, self.shared.factory.type_name());
        let is_in_older_form = content.value.version() < self.shared.factory.version();
        match self.shared.save(&self.snapshots, content, self.turn.take()).await {
            Ok((snapshot, flushed_bytes)) => {
                let least = self.shared.table().and_then(|table| table.tree()).map_or(0, |_| MIN_BYTES_WITH_TREE);
                let bytes = snapshot.length().saturating_sub(flushed_bytes).max(least);
                tracing::debug!(%group, index, bytes = snapshot.length(), "snapshot taken");
                stats::count(stats::SNAPSHOTS, type_name);
                stats::add(stats::SNAPSHOT_BYTES, type_name, snapshot.length());
                let max_entries = self.shared.config().snapshot_after_entries();
                let now = self.shared.monotonic();
                self.shared.summary.lock().backlog.pace(now);
                let purge = self.shared.summary.lock().backlog.snapshotted(amount, index, bytes, max_entries);
                self.end(Built::Taken { index, purge });
                Ok(Snapshot { meta, snapshot })
            }
            // The user's code cannot serialize the value. Returning the error would stop openraft's core. All other
            // replicas have the same value, so they would soon stop, too. So keep the log instead, and retry later,
            // when the value may have changed.
            Err(error) if is_of_value(&error) => {
                if is_in_older_form {
                    tracing::warn!(%group, %error, "snapshot could not be written in the older format");
                    self.shared.give_up_older_form();
                    self.end(Built::OutgrewOlderForm);
                } else {
                    tracing::error!(%group, %error, "snapshot failed; the log grows until one succeeds");
                    stats::count(stats::FAILED_SNAPSHOTS, type_name);
                    self.end(Built::Failed);
                }
                // Return an empty snapshot. openraft ignores it, because it is not newer than the current snapshot.
                Ok(Snapshot { meta: SnapshotMeta::default(), snapshot: self.snapshots.nothing() })
            }
            // Dropping the permit makes the snapshotter retry.
            Err(error) if is_transient(&error) => {
                self.build_permit = None;
                Ok(Snapshot { meta: SnapshotMeta::default(), snapshot: self.snapshots.nothing() })
            }
            Err(error) => Err(error),
        }
    }
}
