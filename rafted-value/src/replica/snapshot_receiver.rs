//! Receives a snapshot from another replica. The receiver reports how many bytes it already has, stores the rest,
//! validates the complete snapshot, and passes it to openraft.
//!
//! ```text
//! sender                                     this replica
//!   offer(snapshot, its format) ------------->
//!   <----- at offset | busy | not needed | disk full | not readable
//!   bytes from offset ----------------------->  store (storage/snapshot/partial_transfers.rs), validate, install
//!   <----- installed
//! ```

use std::sync::Arc;

use checked_locks::Mutex;
use openraft::async_runtime::watch::WatchReceiver;

use crate::disk;
use crate::error::NotHappened;
use crate::raft::state_machine::{Raft, Shared};
use crate::raft_types::{SnapshotMeta, Vote};
use crate::rpc::{Answer, SnapshotForm, SnapshotId};
use crate::storage::snapshot::{ReceiveError, Refusal, SnapshotStore};
use crate::transport::Body;

/// Receives the snapshots that are sent to one replica.
pub(crate) struct SnapshotReceiver {
    pub(crate) group: String,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) unreadable: UnreadableSnapshots,
}

/// The last snapshot that this program could not read. The reason is stored with it. If a sender offers that snapshot
/// again, the offer is rejected with the same reason.
#[derive(Default)]
pub(crate) struct UnreadableSnapshots(Mutex<Option<(SnapshotId, String)>>);

impl UnreadableSnapshots {
    fn reason(&self, id: SnapshotId) -> Option<String> {
        let last = self.0.lock();
        last.as_ref().filter(|(last, _)| *last == id).map(|(_, reason)| reason.clone())
    }

    /// Records a snapshot that this program cannot read. Returns whether the reason differs from the previous one.
    fn note(&self, id: SnapshotId, reason: &str) -> bool {
        let mut last = self.0.lock();
        let is_news = last.as_ref().is_none_or(|(_, last)| last != reason);
        *last = Some((id, reason.to_owned()));
        is_news
    }
}

impl SnapshotReceiver {
    /// Answers the offer of a snapshot, which the sender makes before it sends any bytes.
    pub(crate) async fn offered(&self, vote: Vote, meta: &SnapshotMeta, id: SnapshotId, form: SnapshotForm) -> Answer {
        if let Some(answer) = self.not_needed(vote, meta).await {
            return answer;
        }
        let reason = SnapshotStore::cannot_read(form, self.shared.factory()).or_else(|| self.unreadable.reason(id));
        if let Some(reason) = reason {
            return self.not_readable(id, reason);
        }
        match self.snapshots.offset(id) {
            Some(offset) if self.snapshots.can_receive(id.length - offset).await => Answer::SnapshotAt { offset },
            Some(_) => self.disk_full(),
            None => Answer::SnapshotBusy,
        }
    }

    /// Receives a snapshot from `offset` on, and installs it once it is complete.
    pub(crate) async fn receive(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        id: SnapshotId,
        offset: u64,
        body: Box<dyn Body>,
    ) -> Answer {
        if let Some(answer) = self.not_needed(vote, &meta).await {
            return answer;
        }
        // `receive` also validates the snapshot, because openraft must never get a damaged or unreadable one.
        let received = self.snapshots.receive(id, offset, body, &meta, self.shared.factory()).await;
        let snapshot = match received {
            Ok(snapshot) => snapshot,
            Err(ReceiveError::Refused(Refusal::Busy)) => return Answer::SnapshotBusy,
            Err(ReceiveError::Refused(Refusal::At(offset))) => return Answer::SnapshotAt { offset },
            Err(ReceiveError::Failed(error)) if disk::is_full(&error) => {
                self.snapshots.note_overflow(id.length);
                return self.disk_full();
            }
            Err(ReceiveError::Failed(error)) if disk::is_out_of_files(&error) => return Answer::SnapshotBusy,
            Err(ReceiveError::Unreadable(reason)) => return self.not_readable(id, reason),
            Err(ReceiveError::Failed(error)) => return self.stopped(&error),
        };
        self.snapshots.note_received();
        match self.raft.install_full_snapshot(vote, openraft::storage::Snapshot { meta, snapshot }).await {
            Ok(response) => Answer::Snapshot { vote: response.vote },
            Err(error) => self.stopped(&error),
        }
    }

    /// Returns `None` if the snapshot should be transferred. Returns an answer instead in three cases: the sender no
    /// longer leads, the disk is full, or this replica has already applied all entries of the snapshot.
    async fn not_needed(&self, vote: Vote, meta: &SnapshotMeta) -> Option<Answer> {
        let own = self.raft.server_metrics().borrow_watched().vote;
        let applied = self.shared.applied_count().get();
        if own > vote {
            return Some(Answer::Snapshot { vote: own });
        }
        // Check for a full disk first. The next check may call `confirm_when_durable`, which needs free space to make
        // the applied entries durable.
        if self.snapshots.is_full() {
            return Some(self.disk_full());
        }
        let is_here = applied >= meta.last_log_id.map_or(0, |last| last.index + 1);
        if is_here { Some(self.confirm_when_durable(own).await) } else { None }
    }

    /// Waits until this replica's entries are durable, and then confirms that it has all entries of the snapshot.
    /// Applied entries may not be synced yet, so a crash could lose them. Confirming them too early would be unsafe,
    /// because a leader never resends confirmed entries.
    async fn confirm_when_durable(&self, vote: Vote) -> Answer {
        match self.snapshots.flush().await {
            Ok(()) => Answer::Snapshot { vote },
            Err(error) => self.stopped(&error),
        }
    }

    fn not_readable(&self, id: SnapshotId, reason: String) -> Answer {
        if self.unreadable.note(id, &reason) {
            tracing::error!(group = %self.group, reason, "snapshot rejected: this program cannot read it, and the replica falls behind");
        }
        Answer::SnapshotUnreadable { reason }
    }

    fn disk_full(&self) -> Answer {
        Answer::NotHappened(NotHappened::DiskFull { group: self.group.clone() })
    }

    fn stopped(&self, error: &dyn std::fmt::Display) -> Answer {
        Answer::NotHappened(NotHappened::stopped(&self.group, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_snapshot_is_remembered_and_its_reason_is_reported_once() {
        let (unreadable, id) = (UnreadableSnapshots::default(), |id| SnapshotId { id, length: 9 });
        assert_eq!(unreadable.reason(id(1)), None);
        assert!(unreadable.note(id(1), "version 1"));
        assert_eq!(unreadable.reason(id(1)).as_deref(), Some("version 1"));
        assert_eq!(unreadable.reason(id(2)), None, "a different snapshot may be readable");
        assert!(!unreadable.note(id(2), "version 1"));
        assert_eq!((unreadable.reason(id(1)), unreadable.reason(id(2)).is_some()), (None, true));
        assert!(unreadable.note(id(3), "version 3"));
    }
}
