//! Takes the replica's snapshots, and purges the log entries that they cover. openraft does neither automatically.
//!
//! ```text
//!   raft/snapshot_schedule.rs: "a snapshot is due" --.
//!   a caller requests one ---------------------------+--> wait for a build permit --> build --> purge old entries
//!   the log: "your entries pin the oldest segment" --'
//! ```
//!
//! All groups of a node share one log, which consists of segments. A replica *pins* the oldest segment while it has
//! entries there. To free that segment, the log copies those entries to its end. The log copies them again when their
//! new segment has become the oldest one. The snapshot schedule counts copied bytes like newly written bytes, so each
//! copy brings the next snapshot closer. Once the log has copied about as many bytes as a snapshot would write, the
//! replica takes a snapshot and purges the entries. A write to the log never waits for a snapshot.
//!
//! A leader cannot purge entries while an attempt to send them to a member is pending. If the member is unreachable,
//! the purge must wait until the attempt has failed. That can take long, because each attempt begins with a backoff.
//! The backoff is especially long in a group that has hibernated (stopped its timers while idle). A purge that is still
//! blocked after a second is *overdue*. The leader then skips the backoff, retries the unreachable members, and purges
//! the entries once that attempt has failed. When an unreachable member returns, it gets a snapshot.
//!
//! A table in files may be far larger than the log between two snapshots. So its leader *holds* the entries that a
//! member still needs, until they are as large as the table. Otherwise a short restart would cost a whole transfer, and
//! a new member would find the entries after its snapshot purged, again and again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::{Mutex, Published, Subscription};
use tokio::sync::{mpsc, oneshot};

use crate::raft::state_machine::{Built, Raft, Shared};
use crate::raft_types::Metrics;
use crate::storage::snapshot::{SnapshotStore, SnapshotThrottle};
use crate::storage::wal::Pinned;

/// How long to wait before asking openraft again to build a snapshot. openraft ignores such a request until it has
/// processed the end of the previous build.
const TRIGGER_RETRY: Duration = Duration::from_secs(1);
/// The pause after a build that could not begin because the disk is full or the group is busy.
const REFUSED_RETRY: Duration = Duration::from_secs(1);
/// The pause after a build that failed because the value could not be copied or written.
const FAILED_RETRY: Duration = Duration::from_secs(10);

/// How many entries are purged in one step. Each step holds the log's lock, which all groups of the node share.
const PURGE_STEP: usize = 8_192;
/// The pause between two steps of a purge.
const PURGE_PAUSE: Duration = Duration::from_millis(5);
/// A purge that is still blocked after this time is overdue, and the leader then retries unreachable members.
const PURGE_OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// A leader may hold this much of its log even for a smaller table.
const MIN_HELD_BYTES: u64 = 256 << 20;
/// The held entries take at most `1 / HELD_ROOM_SHARE` of the free disk.
const HELD_ROOM_SHARE: u64 = 4;
/// How often the leader checks whether the held entries are still needed.
const HELD_CHECK: Duration = Duration::from_secs(5);

/// Takes the snapshots of one replica.
pub(crate) struct Snapshotter {
    raft: Raft,
    shared: Arc<Shared>,
    snapshots: SnapshotStore,
    throttle: Arc<SnapshotThrottle>,
    /// The end of a purge that waits for a member.
    postponed: Mutex<Option<u64>>,
    /// The last entry that should be purged.
    purge: Published<Option<u64>>,
}

/// Work that a scrub needs (`scrub.rs`).
pub(crate) enum Job {
    /// Takes a [forced](SnapshotStore::set_forced) snapshot, and reports whether that has succeeded.
    Build(oneshot::Sender<bool>),
    /// Purges the entries up to this index, even if they are held.
    Purge(u64),
}

/// The replica has stopped.
struct ReplicaEnded;

impl Snapshotter {
    pub(crate) fn new(
        raft: Raft,
        shared: Arc<Shared>,
        snapshots: SnapshotStore,
        throttle: Arc<SnapshotThrottle>,
    ) -> Self {
        Self { raft, shared, snapshots, throttle, postponed: Mutex::default(), purge: Published::default() }
    }

    /// Runs until the log is closed or the replica stops.
    pub(crate) async fn run(self, mut pinned: Subscription<Option<Pinned>>, mut jobs: mpsc::UnboundedReceiver<Job>) {
        let compacting = async { while self.step(&mut pinned, &mut jobs).await.is_ok() {} };
        tokio::select! {
            biased;
            () = compacting => {}
            Err(ReplicaEnded) = self.ensure_purged() => {}
        }
    }

    /// Watches for overdue purges, and unblocks them by retrying unreachable members.
    async fn ensure_purged(&self) -> Result<Infallible, ReplicaEnded> {
        let mut purge = self.purge.subscribe();
        loop {
            purge.wait_for(|last| *last > self.purged()).await.map_err(|_| ReplicaEnded)?;
            tokio::time::sleep(PURGE_OVERDUE_AFTER).await;
            let is_due = purge.get_and_update() > self.purged();
            if is_due && !self.raft.is_leader() {
                // This replica was the leader when the purge was blocked, but no longer leads. Wait for the purge that
                // follows its next snapshot, which removes these entries, too.
                purge.changed().await.map_err(|_| ReplicaEnded)?;
            } else if is_due {
                let members: Vec<u64> =
                    self.metrics(|metrics| metrics.membership_config.nodes().map(|(id, _)| *id).collect());
                self.raft.trigger().reset_backoff(members).await.map_err(|_| ReplicaEnded)?;
            }
        }
    }

    async fn step(
        &self,
        pinned: &mut Subscription<Option<Pinned>>,
        jobs: &mut mpsc::UnboundedReceiver<Job>,
    ) -> Result<(), ReplicaEnded> {
        let postponed = *self.postponed.lock();
        tokio::select! {
            biased;
            () = tokio::time::sleep(HELD_CHECK), if postponed.is_some() => self.purge(0).await?,
            changed = pinned.changed() => {
                changed.map_err(|_| ReplicaEnded)?;
                let pin = pinned.get_and_update();
                if let Some(pin) = pin {
                    self.unpin(pin).await?;
                }
            }
            Some(job) = jobs.recv() => match job {
                Job::Build(done) => {
                    self.snapshots.set_forced(true);
                    let built = self.build().await;
                    self.snapshots.set_forced(false);
                    // Sending fails only if the scrub was cancelled.
                    let _ = done.send(built?);
                }
                Job::Purge(index) => self.purge_now(index).await?,
            },
            () = self.shared.build_requests().wanted() => {
                let asked = self.shared.build_requests().take_request();
                if asked {
                    // Wait for the first applied entry, because an empty group cannot have a snapshot. Skipping the
                    // build instead would lose valid requests: right after the reply to the first command, the count of
                    // applied entries may still be zero.
                    self.shared.applied_count().wait_for(|&count| count > 0).await.map_err(|_| ReplicaEnded)?;
                }
                if asked || self.shared.is_snapshot_due() && !self.shared.avoid_snapshot(&self.snapshots).await {
                    let is_taken = self.build().await?;
                    if asked && !is_taken {
                        self.shared.build_requests().ask();
                    }
                }
            }
        }
        Ok(())
    }

    /// Unpins the oldest segment of the log. Entries that a snapshot covers are purged immediately. The log keeps
    /// copying the other entries. Once it has copied about as many bytes as a snapshot would write, this method takes a
    /// snapshot.
    async fn unpin(&self, pin: Pinned) -> Result<(), ReplicaEnded> {
        if self.snapshots.wal().is_space_scarce() {
            return self.unpin_early(pin.last).await;
        }
        if self.snapshotted().is_none_or(|index| index < pin.last) {
            self.shared.add_copied(pin.bytes);
            if self.shared.is_snapshot_due() {
                self.build().await?;
            }
        }
        match self.snapshotted() {
            Some(index) => self.purge(index.min(pin.last)).await,
            None => Ok(()),
        }
    }

    /// Purges the entries up to `last` on a full disk. As long as the log accepts commands, a leader keeps those that a
    /// member still needs, because that member may have no room for a snapshot.
    async fn unpin_early(&self, last: u64) -> Result<(), ReplicaEnded> {
        if self.snapshotted() < Some(last) && self.shared.applied_count().get() > last {
            self.build().await?;
        }
        let Some(end) = self.snapshotted().map(|index| index.min(last)) else { return Ok(()) };
        let members = self.metrics(|metrics| metrics.replication.clone()).filter(|_| !self.snapshots.wal().is_full());
        let matched = members.unwrap_or_default().into_values().flatten().map(|id| id.index);
        let end = matched.filter(|index| Some(*index) >= self.purged()).fold(end, u64::min);
        self.purge(end).await
    }

    /// The last entry in the newest snapshot.
    fn snapshotted(&self) -> Option<u64> {
        self.metrics(|metrics| metrics.snapshot.map(|id| id.index))
    }

    /// The last entry that was purged.
    fn purged(&self) -> Option<u64> {
        self.metrics(|metrics| metrics.purged.map(|id| id.index))
    }

    fn metrics<T>(&self, read: impl FnOnce(&Metrics) -> T) -> T {
        read(&openraft::async_runtime::watch::WatchReceiver::borrow_watched(&self.raft.metrics()))
    }

    /// Builds a snapshot, and returns whether one was taken. After a failed build, this method normally pauses before
    /// it returns.
    ///
    /// One kind of failure needs no pause. While a downgrade is possible, snapshots use the older program's format, and
    /// a build fails if the value does not fit into that format. The replica then stops using that format, so the next
    /// attempt can follow immediately.
    async fn build(&self) -> Result<bool, ReplicaEnded> {
        let mut offer = self.shared.build_requests().offer(self.throttle.build_permit().await);
        let built = loop {
            self.raft.trigger().snapshot().await.map_err(|_| ReplicaEnded)?;
            if let Ok(built) = tokio::time::timeout(TRIGGER_RETRY, offer.end()).await {
                break built;
            }
            // If the build has not begun yet, the group is busy with a long command or query. In that case, return the
            // node's build permit, so that other groups can take their snapshots meanwhile.
            if self.shared.build_requests().withdraw() {
                break None;
            }
        };
        match built {
            Some(Built::Taken { index, purge }) => {
                // openraft purges only entries that it knows to be in a snapshot.
                let knows = |metrics: &Metrics| metrics.snapshot.is_some_and(|id| id.index >= index);
                self.raft.wait(None).metrics(knows, "the snapshot that was taken").await.map_err(|_| ReplicaEnded)?;
                if let Some(purge) = purge {
                    self.purge(purge).await?;
                }
                return Ok(true);
            }
            Some(Built::Failed) => self.pause(FAILED_RETRY).await,
            Some(Built::OutgrewOlderForm) => self.shared.build_requests().wake(),
            None => self.pause(REFUSED_RETRY).await,
        }
        Ok(false)
    }

    async fn pause(&self, pause: Duration) {
        tokio::time::sleep(pause).await;
        // Trigger another check, because the snapshot is usually still due. If it is not, the check does no harm.
        self.shared.build_requests().wake();
    }

    /// Returns the index after which the leader holds its entries.
    async fn held_after(&self) -> Option<u64> {
        let table_bytes = self.shared.table()?.tree()?.bytes();
        let matched = self.metrics(|metrics| metrics.replication.clone())?;
        let (_, room) = self.snapshots.log_size().await;
        let oldest = self.shared.oldest_snapshot_within(table_bytes.max(MIN_HELD_BYTES).min(room / HELD_ROOM_SHARE));
        let oldest = oldest.max(self.purged().unwrap_or(0));
        let exported = self.snapshots.oldest_export_since(oldest);
        matched.values().filter_map(|id| id.map(|id| id.index).filter(|index| *index >= oldest).or(exported)).min()
    }

    /// Purges the entries up to `wanted`, and those of a postponed purge, as far as they are not held.
    async fn purge(&self, wanted: u64) -> Result<(), ReplicaEnded> {
        let wanted = wanted.max(self.postponed.lock().unwrap_or(0));
        let up_to = self.held_after().await.map_or(wanted, |held| held.min(wanted));
        *self.postponed.lock() = (up_to < wanted).then_some(wanted);
        self.purge_now(up_to).await
    }

    async fn purge_now(&self, up_to: u64) -> Result<(), ReplicaEnded> {
        self.snapshots.note_purge(up_to);
        for step in steps(self.purged().map_or(0, |last| last + 1), up_to) {
            self.raft.trigger().purge_log(step).await.map_err(|_| ReplicaEnded)?;
            tokio::time::sleep(PURGE_PAUSE).await;
        }
        self.purge.send_modify(|last| *last = (*last).max(Some(up_to)));
        self.raft.trigger().purge_log(up_to).await.map_err(|_| ReplicaEnded)
    }
}

/// The indexes at which a purge from `first` to `up_to` pauses.
fn steps(first: u64, up_to: u64) -> impl Iterator<Item = u64> {
    (first..up_to).step_by(PURGE_STEP).skip(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_purges_are_split_into_steps() {
        let rows: [(u64, u64, &[u64]); 5] =
            [(0, 8_192, &[]), (0, 8_193, &[8_192]), (100, 20_000, &[8_292, 16_484]), (100, 100, &[]), (100, 99, &[])];
        for (first, up_to, expected) in rows {
            assert_eq!(steps(first, up_to).collect::<Vec<_>>(), expected, "{first} to {up_to}");
        }
    }
}
