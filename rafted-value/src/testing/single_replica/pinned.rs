//! Tests when an idle group takes a snapshot. All groups of a node share one log, which consists of segments (files).
//! The idle group's entries *pin* the oldest segment: they prevent it from being freed. To free that segment, the log
//! copies the entries to a newer one. The newer segment eventually becomes the oldest, too, and the entries are copied
//! again.
//!
//! A snapshot ends this copying, because the group can then purge the entries. But a group should not write a large
//! state merely to purge a few entries. So it waits until the copying has cost as much as a snapshot would.

use super::*;
use crate::disk::{Disk, RealDisk};
use crate::raft::snapshot_schedule::MIN_DISTANCE_BYTES;
use crate::status::LogPosition;
use crate::storage::wal::{LogEntry, Wal, WalConfig};

const SEGMENT_BYTES: u64 = 128 << 10;
/// The total size of the idle group's entries. It is too small to trigger a snapshot.
const IDLE_BYTES: usize = 600_000;
/// The maximum number of bytes that the log may copy before the idle group takes a snapshot.
const MAX_COPIED_BYTES: u64 = MIN_DISTANCE_BYTES + SEGMENT_BYTES;

/// Appends enough entries to fill one segment, and purges each entry immediately. The entries belong to the replica
/// `busy`, which is registered in the log but is not running.
async fn write_segment(wal: &Wal, busy: u64, next: &mut u64) {
    for _ in 0..16 {
        let (done, appended) = tokio::sync::oneshot::channel();
        let payload = Bytes::from(vec![1; SEGMENT_BYTES as usize / 16]);
        let told = Box::new(move |result| drop(done.send(result)));
        wal.append(busy, vec![LogEntry { term: 1, index: *next, payload }], told);
        appended.await.unwrap().unwrap();
        wal.purge(busy, LogPosition { term: 1, index: *next });
        *next += 1;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_group_is_snapshotted_instead_of_being_copied_for_ever() {
    let dir = tempfile::tempdir().unwrap();
    let config = WalConfig::default().with_segment_bytes(SEGMENT_BYTES);
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let store = Store::open_with(disk, dir.path(), "n1", config).unwrap();
    let idle = start(&store, "idle").await;
    add(&idle, IDLE_BYTES / COMMAND_BYTES).await;
    let busy = store.create_replica("busy", 0, Vec::new()).await.unwrap().get();
    let (wal, mut next) = (store.wal().clone(), 0);
    assert!(idle.status().snapshot.is_none() && wal.stats().live_bytes > IDLE_BYTES as u64 * 9 / 10);
    let deadline = std::time::Instant::now() + TIMEOUT;
    // The idle group has entries in several segments. Whenever one of these segments becomes the oldest, the log
    // notifies the group that its entries pin the segment.
    while wal.stats().live_bytes > IDLE_BYTES as u64 / 10 {
        assert!(std::time::Instant::now() < deadline, "{:?}, {:?}", wal.stats(), idle.status());
        write_segment(&wal, busy, &mut next).await;
        // If a snapshot is due, wait for it. Without this wait, further writes would make the log copy more entries
        // before the snapshot is finished.
        while wal.stats().copied_bytes >= MIN_DISTANCE_BYTES && idle.status().snapshot.is_none() {
            assert!(std::time::Instant::now() < deadline, "{:?}, {:?}", wal.stats(), idle.status());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    let copied = wal.stats().copied_bytes;
    assert!(idle.status().snapshot.is_some() && copied <= MAX_COPIED_BYTES, "{:?}", wal.stats());
    for _ in 0..20 {
        write_segment(&wal, busy, &mut next).await;
        assert!(wal.stats().segments <= 6 && wal.stats().copied_bytes < copied + SEGMENT_BYTES, "{:?}", wal.stats());
    }
    // The snapshot loses nothing.
    let entries = idle.read_local(|bag: &Bag, _| bag.0.len()).unwrap();
    assert_eq!(entries, IDLE_BYTES / COMMAND_BYTES);
    idle.shutdown().await;
}

/// A byte vector. Each command resizes it to the length in the command's first field.
#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Large(Vec<u8>);

impl Value for Large {
    const RUNS_ON_LEADER: bool = false;
    type Command = (u64, Vec<u8>);
    type Reply = ();
    type Query = ();
    type Answer = ();
    fn command(&mut self, (bytes, _): (u64, Vec<u8>)) {
        self.0.resize(bytes as usize, 7);
    }
    fn query(&self, (): ()) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_state_is_not_written_again_for_the_sake_of_a_few_entries() {
    const STATE_BYTES: u64 = 4 << 20;
    let dir = tempfile::tempdir().unwrap();
    let config = WalConfig::default().with_segment_bytes(SEGMENT_BYTES);
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let store = Store::open_with(disk, dir.path(), "n1", config).unwrap();
    let large = start_as(&store, "large", GroupConfig::default(), ValueFactory::of::<Large>(None)).await;
    let command = |bytes: usize| encode_command::<Large>(&(STATE_BYTES, vec![7; bytes]), None, 0).unwrap();
    large.propose(command(1), TIMEOUT).await.unwrap();
    large.snapshot().await;
    let deadline = std::time::Instant::now() + TIMEOUT;
    let mut changes = large.status_changes();
    while large.status().snapshot.is_none() {
        assert!(std::time::Instant::now() < deadline, "{:?}", large.status());
        let _ = tokio::time::timeout(Duration::from_millis(20), changes.changed()).await;
    }
    let first = large.status().snapshot;
    large.propose(command(40_000), TIMEOUT).await.unwrap();
    let busy = store.create_replica("busy", 0, Vec::new()).await.unwrap().get();
    let (wal, mut next) = (store.wal().clone(), 0);
    // The group's entries repeatedly pin the oldest segment, and the group is notified each time.
    while wal.stats().copied_bytes < 6 * 40_000 {
        assert!(std::time::Instant::now() < deadline, "{:?}, {:?}", wal.stats(), large.status());
        write_segment(&wal, busy, &mut next).await;
    }
    assert_eq!(large.status().snapshot, first, "{:?}", wal.stats());
    large.shutdown().await;
}
