//! Keeps the local reads of a standalone member from going back after a crash.
//!
//! The log stores the position of the last committed entry without a sync. So after a crash, a member may have applied
//! fewer entries than before, until a leader confirms the rest of its log. A local read waits for that. An idle member
//! syncs the position, so that it can answer after a crash even without a leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;

use super::{RunningReplica, UntypedReplica};
use crate::error::{NotHappened, QueryError};
use crate::raft::state_machine::Raft;
use crate::raft_types::{LogId, Metrics, log_id};
use crate::storage::wal::{Wal, until_written};

/// A member is idle if it has applied no entry for this time.
const IDLE_AFTER: Duration = Duration::from_millis(200);

/// The last entry that a replica had stored when it started.
#[derive(Clone, Copy)]
pub(super) struct LogEnd(Option<LogId>);

impl LogEnd {
    pub(super) fn of(wal: &Wal, replica: u64) -> Self {
        Self(wal.state(replica).and_then(|state| state.last).map(|last| log_id(last.term, last.index)))
    }

    /// Waits until the entry is applied, or an entry of a later term, which shows that it was never committed. Also
    /// returns if the replica stops.
    pub(super) async fn applied(self, raft: &Raft) -> bool {
        let is_applied = |metrics: &Metrics| metrics.last_applied >= self.0;
        let is_done = is_applied(&raft.metrics().borrow_watched());
        is_done || raft.wait(None).metrics(is_applied, "the stored log").await.is_ok()
    }
}

impl UntypedReplica {
    /// Like [`UntypedReplica::read_any`], but no answer is older than an earlier one, even across a crash.
    pub(crate) async fn read_monotonic(&self, query: Bytes, limit: Duration) -> Result<Bytes, QueryError> {
        let (inner, group) = (&self.inner, &self.inner.spec.group);
        if timeout(limit, inner.stored.applied(&inner.raft)).await != Ok(true) {
            let reason = "since its restart, no leader has confirmed the end of this member's log, so its value may \
                          lack acknowledged commands; start a majority of the members";
            return Err(NotHappened::stopped(group, reason).into());
        }
        let answer = self.read_any(query).await?;
        // A majority of other members can commit an entry before this one has synced it.
        let applied = self.applied().get();
        let written = inner.raft.watch_log_progress().get().and_then(|point| point.last_log_id);
        if written < inner.raft.metrics().borrow_watched().local_committed {
            let hung = |_| NotHappened::stopped(group, format!("its disk has not synced the log within {limit:?}"));
            timeout(limit, sync_applied(inner, applied)).await.map_err(hung)?;
        }
        Ok(answer)
    }

    /// Syncs the log whenever the member has become idle. Runs until the replica stops.
    pub(crate) async fn sync_when_idle(self) {
        let mut applied = self.applied();
        while applied.changed().await.is_ok() {
            while matches!(timeout(IDLE_AFTER, applied.changed()).await, Ok(Ok(()))) {}
            let entries = applied.get();
            sync_applied(&self.inner, entries).await;
        }
    }
}

/// Makes the first `entries` durable, together with the record that they are committed.
async fn sync_applied(replica: &RunningReplica, entries: u64) {
    let (wal, id) = (replica.store.wal(), replica.spec.replica.get());
    // A failed log reports itself, and stops the replica.
    if replica.synced.load(Ordering::Acquire) < entries && until_written(|done| wal.flush(id, done)).await.is_ok() {
        replica.synced.fetch_max(entries, Ordering::AcqRel);
    }
}
