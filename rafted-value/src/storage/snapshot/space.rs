//! Decides whether the disk has room for a snapshot. A transfer that cannot fit is refused before it fills the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use super::file::{MAX_INLINE_BYTES, SnapshotDir};
use super::{SnapshotStore, SnapshotThrottle};
use crate::storage::wal::{Purpose, Wal};

/// A first offer does not include the size of the table, and its sender copies the table if the offer is accepted. So
/// for this long, each snapshot is assumed to be as large as the last one that did not fit.
const ASSUMED_FOR: Duration = Duration::from_secs(45);

impl SnapshotStore {
    pub(crate) fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Whether the log has no room for the record of another snapshot.
    pub(crate) fn is_full(&self) -> bool {
        !self.wal.has_room(Purpose::Snapshot, 0)
    }

    /// Returns the number of bytes in the node's log that are still needed (for all replicas together), and the number
    /// of free bytes on the disk.
    pub(crate) async fn log_size(&self) -> (u64, u64) {
        let room = match self.files.clone() {
            Some(SnapshotDir { disk, dir }) => {
                self.threads.run(move || disk.available_bytes(&dir)).await.and_then(|room| room)
            }
            None => Ok(u64::MAX),
        };
        let room = room.unwrap_or_else(|error| {
            tracing::warn!(%error, "free disk space is unknown");
            u64::MAX
        });
        (self.wal.stats().live_bytes, room)
    }

    /// If a snapshot of this length needs a file for which the disk has no room, returns the number of free bytes.
    pub(crate) async fn lacks_room_for(&self, bytes: usize) -> Option<u64> {
        if bytes <= MAX_INLINE_BYTES {
            return None;
        }
        let (_, room) = self.log_size().await;
        (room < bytes as u64).then_some(room)
    }

    /// Whether the disk has room for these further bytes of an offered snapshot.
    pub(crate) async fn can_receive(&self, bytes: u64) -> bool {
        let bytes = if bytes > MAX_INLINE_BYTES as u64 { bytes } else { 0 };
        let assumed = self.throttle.parts.unfit(ASSUMED_FOR).remove(&self.replica).unwrap_or(0);
        let needed = bytes.max(assumed);
        let room = if needed == 0 { 0 } else { self.log_size().await.1 };
        if needed <= room {
            return true;
        }
        if bytes > assumed {
            self.note_unfit(bytes);
        }
        self.wal.lend_space_for(needed - room);
        false
    }

    /// Records that a snapshot of this length has filled the disk, although it seemed to fit.
    pub(crate) fn note_overflow(&self, length: u64) {
        // Some file systems need room for the received file and for the new table.
        self.note_unfit(length.saturating_mul(2));
        self.wal.lend_space();
    }

    pub(crate) fn note_received(&self) {
        self.throttle.parts.set_unfit(self.replica, None);
    }

    fn note_unfit(&self, bytes: u64) {
        tracing::error!(replica = self.replica, bytes, "snapshot refused: the disk has no room for it");
        self.throttle.parts.set_unfit(self.replica, Some(bytes));
    }
}

impl SnapshotThrottle {
    /// Returns the replicas that have recently had no room for a snapshot, and the free bytes that each needs.
    pub(crate) fn unfit(&self) -> BTreeMap<u64, u64> {
        self.parts.unfit(Duration::MAX)
    }
}
