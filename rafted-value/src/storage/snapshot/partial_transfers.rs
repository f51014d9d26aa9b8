//! Tracks incoming snapshot transfers, so that an interrupted transfer can be resumed. The bytes that an interrupted
//! transfer has delivered are called a *part*. A later transfer of the same snapshot resumes at the end of the part.
//!
//! ```text
//!             begin                   all bytes received
//!   (none) ----------> being received -------------> verified, installed
//!                        |        ^
//!         interrupted    v        | begin, at the end of the part
//!                       kept -----'
//!                        |
//!                        '--> dropped: it expires, is evicted, or a transfer of another snapshot begins
//! ```
//!
//! Each part belongs to one replica and one snapshot. A part that is dropped leaves no file behind, and a restart of
//! the node drops all parts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::sync::{Arc, Weak};
use std::time::Duration;

use checked_locks::Mutex;
use tokio::task::JoinSet;

use super::file::Spool;
use crate::clock::Clock;
use crate::rpc::SnapshotId;
use crate::runtime;

/// The maximum number of snapshots that a node receives concurrently. Further senders are refused and must try again
/// later. Senders are refused instead of queued, because each holds one of its own node's few permits to send. A
/// refused sender releases its permit, so nodes that send to each other cannot deadlock.
pub(crate) const MAX_RECEIVES: usize = 2;
/// The maximum number of parts that a node keeps. A replica has at most one part. When the node has too many parts, the
/// oldest one is evicted.
pub(crate) const MAX_KEPT_PARTS: usize = 4;
/// How long a part is kept. A sender that is still alive resumes its transfer within seconds.
pub(crate) const MAX_PART_AGE: Duration = Duration::from_secs(120);
/// How long a snapshot that did not fit is remembered. Its sender may need minutes to prepare the next one.
const MAX_UNFIT_AGE: Duration = Duration::from_secs(600);

/// The received parts of snapshots on one node.
pub(crate) struct Parts {
    clock: Arc<dyn Clock>,
    table: Mutex<Table>,
    /// The task that drops expired parts. It runs only while parts are kept.
    sweeper: Mutex<JoinSet<()>>,
}

#[derive(Default)]
struct Table {
    kept: BTreeMap<u64, PartialTransfer>,
    /// The replicas that are receiving a snapshot.
    receiving: BTreeSet<u64>,
    /// For each replica whose last snapshot did not fit on the disk: the bytes that it needed, and the time.
    unfit: BTreeMap<u64, (u64, Duration)>,
    is_swept: bool,
}

struct PartialTransfer {
    id: SnapshotId,
    spool: Spool,
    since: Duration,
}

/// Why a transfer cannot begin at the requested offset now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// This replica is receiving a snapshot already, or the node is already receiving [`MAX_RECEIVES`] snapshots.
    Busy,
    /// The node already has this many bytes of the snapshot. The transfer must begin either at this offset or at 0.
    At(u64),
}

/// A replica's permit to receive a snapshot, with the bytes received so far. When this value is dropped, the bytes are
/// kept as a part, so that a later transfer can resume.
pub(super) struct Receiving {
    parts: Arc<Parts>,
    replica: u64,
    id: SnapshotId,
    spool: Option<Spool>,
}

impl Parts {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, table: Mutex::default(), sweeper: Mutex::default() }
    }

    /// Returns how many bytes of the snapshot `id` are kept for `replica`. Returns `None` if a new transfer to
    /// `replica` would currently be refused with [`Refusal::Busy`].
    pub(super) fn offset(&self, replica: u64, id: SnapshotId) -> Option<u64> {
        let mut table = self.table.lock();
        table.expire(self.clock.monotonic());
        table.is_free(replica).then(|| table.offset(replica, id))
    }

    /// Starts to receive the snapshot `id` at byte `offset`, if the replica may receive one now. If the offset is 0,
    /// `new` is called to create an empty writer for the bytes. Otherwise the transfer appends to the kept part.
    pub(super) fn begin(
        self: &Arc<Self>,
        replica: u64,
        id: SnapshotId,
        offset: u64,
        new: impl FnOnce() -> Spool,
    ) -> Result<Receiving, Refusal> {
        let mut table = self.table.lock();
        table.expire(self.clock.monotonic());
        if !table.is_free(replica) {
            return Err(Refusal::Busy);
        }
        let here = table.offset(replica, id);
        if offset != 0 && offset != here {
            return Err(Refusal::At(here));
        }
        let kept = table.kept.remove(&replica).filter(|_| offset != 0);
        table.receiving.insert(replica);
        let spool = kept.map_or_else(new, |kept| kept.spool);
        Ok(Receiving { parts: self.clone(), replica, id, spool: Some(spool) })
    }

    pub(super) fn set_unfit(&self, replica: u64, bytes: Option<u64>) {
        let unfit = &mut self.table.lock().unfit;
        unfit.remove(&replica);
        unfit.extend(bytes.map(|bytes| (replica, (bytes, self.clock.monotonic()))));
    }

    /// Returns the sizes that [`Parts::set_unfit`] has recorded within `max_age`.
    pub(super) fn unfit(&self, max_age: Duration) -> BTreeMap<u64, u64> {
        let (now, mut table) = (self.clock.monotonic(), self.table.lock());
        table.unfit.retain(|_, (_, at)| now.saturating_sub(*at) < MAX_UNFIT_AGE);
        let recent = table.unfit.iter().filter(|(_, (_, at))| now.saturating_sub(*at) < max_age);
        recent.map(|(replica, (bytes, _))| (*replica, *bytes)).collect()
    }

    fn sweep_later(self: &Arc<Self>) {
        if std::mem::replace(&mut self.table.lock().is_swept, true) {
            return;
        }
        let parts = Arc::downgrade(self);
        runtime::spawn_on(&mut self.sweeper.lock(), sweep(parts));
    }
}

/// Periodically drops expired parts. Returns when no parts are left.
async fn sweep(parts: Weak<Parts>) {
    loop {
        tokio::time::sleep(MAX_PART_AGE / 4).await;
        let Some(parts) = parts.upgrade() else { return };
        let mut table = parts.table.lock();
        table.expire(parts.clock.monotonic());
        if table.kept.is_empty() {
            table.is_swept = false;
            return;
        }
    }
}

impl Table {
    fn is_free(&self, replica: u64) -> bool {
        self.receiving.len() < MAX_RECEIVES && !self.receiving.contains(&replica)
    }

    fn offset(&self, replica: u64, id: SnapshotId) -> u64 {
        self.kept.get(&replica).filter(|kept| kept.id == id).map_or(0, |kept| kept.spool.length())
    }

    fn expire(&mut self, now: Duration) {
        self.kept.retain(|_, kept| now.saturating_sub(kept.since) < MAX_PART_AGE);
    }

    fn keep(&mut self, replica: u64, kept: PartialTransfer) {
        self.kept.insert(replica, kept);
        while self.kept.len() > MAX_KEPT_PARTS {
            let oldest = self.kept.iter().min_by_key(|(_, kept)| kept.since).map(|(&replica, _)| replica);
            oldest.and_then(|oldest| self.kept.remove(&oldest));
        }
    }
}

impl Receiving {
    /// The number of received bytes.
    pub(super) fn length(&self) -> u64 {
        self.spool.as_ref().map_or(0, Spool::length)
    }

    /// Takes the received bytes, so that they are not kept as a part when `self` is dropped.
    pub(super) fn take(&mut self) -> Option<Spool> {
        self.spool.take()
    }

    /// Appends received bytes. The snapshot has `length` bytes in total. After an error, all received bytes are
    /// discarded.
    pub(super) fn write(&mut self, bytes: &[u8], length: u64) -> io::Result<()> {
        let Some(mut spool) = self.spool.take() else { return Err(io::Error::other("nothing is being received")) };
        if spool.length() + bytes.len() as u64 > length {
            return Err(io::Error::other(format!("received more than the announced {length} bytes")));
        }
        spool.write_all(bytes)?;
        self.spool = Some(spool);
        Ok(())
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        let kept = self.spool.take().filter(|spool| spool.length() > 0);
        let kept = kept.map(|spool| PartialTransfer { id: self.id, spool, since: self.parts.clock.monotonic() });
        let mut table = self.parts.table.lock();
        table.receiving.remove(&self.replica);
        // Keep the part only inside a tokio runtime. Outside a runtime, no task could drop the part when it expires,
        // and the process is about to end anyway.
        let Some(kept) = kept.filter(|_| tokio::runtime::Handle::try_current().is_ok()) else { return };
        table.keep(self.replica, kept);
        drop(table);
        self.parts.sweep_later();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::threads::Threads;
    use crate::value::LogTime;

    /// A clock that follows tokio's time.
    struct TestClock(tokio::time::Instant);

    impl Clock for TestClock {
        fn wall(&self) -> LogTime {
            LogTime::default()
        }
        fn monotonic(&self) -> Duration {
            self.0.elapsed()
        }
    }

    fn parts() -> Arc<Parts> {
        Arc::new(Parts::new(Arc::new(TestClock(tokio::time::Instant::now()))))
    }

    fn id(id: u64) -> SnapshotId {
        SnapshotId { id, length: 100 }
    }

    fn spool(bytes: usize) -> Spool {
        let mut spool = Spool::new(Threads::of(tokio::runtime::Handle::current()), None, "name".into());
        spool.write_all(&vec![0; bytes]).unwrap();
        spool
    }

    fn broken(parts: &Arc<Parts>, replica: u64, snapshot: u64, bytes: usize) {
        drop(parts.begin(replica, id(snapshot), 0, || spool(bytes)).unwrap());
    }

    fn refused(parts: &Arc<Parts>, replica: u64, snapshot: u64, offset: u64) -> Option<Refusal> {
        parts.begin(replica, id(snapshot), offset, || spool(0)).err()
    }

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_transfer_resumes_at_its_offset() {
        let parts = parts();
        broken(&parts, 1, 5, 30);
        assert_eq!(parts.offset(1, id(5)), Some(30));
        assert_eq!(parts.offset(1, id(6)), Some(0), "another snapshot starts at offset 0");
        assert_eq!(parts.offset(2, id(5)), Some(0), "another replica starts at offset 0");
        assert_eq!(refused(&parts, 1, 5, 31), Some(Refusal::At(30)));
        let mut receiving = parts.begin(1, id(5), 30, || spool(0)).unwrap();
        assert_eq!(receiving.length(), 30);
        assert_eq!(parts.offset(1, id(5)), None, "the snapshot is being received");
        assert_eq!(refused(&parts, 1, 5, 30), Some(Refusal::Busy));
        receiving.take();
        drop(receiving);
        assert_eq!(parts.offset(1, id(5)), Some(0), "no partial transfer remains after `take`");
    }

    #[tokio::test(start_paused = true)]
    async fn another_snapshot_takes_the_place_of_the_part() {
        let parts = parts();
        broken(&parts, 1, 5, 30);
        broken(&parts, 1, 6, 20);
        assert_eq!((parts.offset(1, id(5)), parts.offset(1, id(6))), (Some(0), Some(20)));
        assert_eq!(parts.begin(1, id(6), 0, || spool(0)).unwrap().length(), 0, "the transfer restarts at offset 0");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_receives_two_snapshots_concurrently_and_keeps_four_parts() {
        let parts = parts();
        let begin = |replica| parts.begin(replica, id(1), 0, || spool(0)).unwrap();
        let turns: Vec<_> = (1..=2).map(begin).collect();
        assert_eq!(refused(&parts, 3, 1, 0), Some(Refusal::Busy));
        drop(turns);
        for replica in 1..=6 {
            broken(&parts, replica, 1, 10);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        let found: Vec<_> = (1..=6).map(|replica| parts.offset(replica, id(1))).collect();
        assert_eq!(found, [0, 0, 10, 10, 10, 10].map(Some));
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_part_expires() {
        let parts = parts();
        broken(&parts, 1, 1, 10);
        tokio::time::sleep(MAX_PART_AGE / 2).await;
        assert_eq!(parts.table.lock().kept.len(), 1);
        tokio::time::sleep(MAX_PART_AGE).await;
        assert_eq!(parts.table.lock().kept.len(), 0);
        broken(&parts, 1, 1, 10);
        tokio::time::sleep(MAX_PART_AGE * 2).await;
        assert_eq!(parts.table.lock().kept.len(), 0, "a later partial transfer expires, too");
    }
}
