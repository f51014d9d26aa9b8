//! Counts how many entries share a sync of the log. The test simulates many callers (*writers*). Each writer waits
//! until its entry is durable, and then appends another entry during the next sync.

use super::*;

const WRITERS: u64 = 256;
const GROUPS: u64 = 2000;

/// Simulated callers, each with one entry in flight at a time. Once a caller's entry is durable, the caller appends its
/// next entry during the next sync. A caller spreads its entries over several groups.
struct Writers {
    wal: Wal,
    /// The writers whose last entry is durable, and that will write again.
    reported: Arc<Mutex<Vec<u64>>>,
    /// The next index of each group.
    next: Mutex<BTreeMap<u64, u64>>,
}

impl Writers {
    fn write(&self, writer: u64) {
        let mut next = self.next.lock();
        // Each group has only one writer, as in production, where a single task (the Raft core) appends all entries of
        // a replica.
        let turn = next.values().sum::<u64>();
        let group = 1 + (writer + WRITERS * (turn % (GROUPS / WRITERS))) % GROUPS;
        let index = next.entry(group).or_default();
        let reported = self.reported.clone();
        let done = Box::new(move |result: io::Result<()>| {
            result.unwrap();
            reported.lock().push(writer);
        });
        self.wal.append(group, vec![entry(1, *index, &[7; 64])], done);
        *index += 1;
    }

    fn write_again(&self) {
        let reported = std::mem::take(&mut *self.reported.lock());
        reported.into_iter().for_each(|writer| self.write(writer));
    }
}

#[test]
fn a_sync_serves_half_of_the_writers_at_least() {
    check_syncs(&[60]);
}

#[test]
#[ignore = "long"]
fn a_sync_serves_at_least_half_of_the_writers_however_many_start_early() {
    check_syncs(&[1, 128, 255]);
}

/// Checks how many entries share a sync. Each element of `coming_first` is one run, and gives the number of writers
/// that begin before the first sync. The other writers begin during that sync.
fn check_syncs(coming_first: &[u64]) {
    for &first in coming_first {
        let disk = FaultyDisk::default();
        let config = WalConfig::default().with_segment_bytes(1 << 20);
        let (wal, mut appender) = Wal::open_stepped(Arc::new(disk.clone()), Path::new(DIR), config).unwrap();
        (1..=GROUPS).for_each(|id| wal.create(replica(id), no_callback()));
        step_all(&mut appender);
        let writers = Arc::new(Writers { wal: wal.clone(), reported: Arc::default(), next: Mutex::default() });
        (0..first).for_each(|writer| writers.write(writer));
        let late: Arc<Mutex<Vec<u64>>> = Arc::new(Mutex::new((first..WRITERS).collect()));
        let during = writers.clone();
        disk.during_sync(move || {
            std::mem::take(&mut *late.lock()).into_iter().for_each(|writer| during.write(writer));
            during.write_again();
        });
        let before = wal.stats();
        for _ in 0..200 {
            if appender.step() == AppendStep::Idle {
                writers.write_again();
            }
        }
        let after = wal.stats();
        let (entries, batches) = (after.entries - before.entries, after.batches - before.batches);
        let syncs = after.syncs - before.syncs;
        assert!(entries * 2 >= WRITERS * batches - WRITERS, "{entries} entries in {batches} batches");
        // On average, half of the writers must share a sync. Allow a margin of 10 %, because preallocating the log's
        // files adds a few percent to the number of syncs.
        assert!(entries * 2 * 10 >= WRITERS * syncs * 9, "{entries} entries in {syncs} syncs");
        // Remove the `during_sync` callback, to break the reference cycle between the callback and the log.
        disk.during_sync(|| {});
    }
}

#[tokio::test]
async fn the_only_busy_group_wakes_the_appender_without_delay() {
    let (wal, mut appender) = open(&FaultyDisk::default());
    wal.create(replica(1), no_callback());
    wal.append_with_others(1, vec![entry(1, 0, b"x")], no_callback());
    step_all(&mut appender);
    wal.state_lock().appender_waits = true;
    wal.append_with_others(1, vec![entry(1, 1, b"x")], no_callback());
    assert!(!wal.state_lock().appender_waits);
}

#[tokio::test]
async fn the_entries_of_all_ready_groups_wake_the_appender_once() {
    let (wal, mut appender) = open(&FaultyDisk::default());
    (1..=20).for_each(|id| wal.create(replica(id), no_callback()));
    step_all(&mut appender);
    wal.state_lock().appender_waits = true;
    let groups = (1..=20).map(|id| (id, wal.clone())).map(|(id, wal)| {
        tokio::spawn(async move {
            wal.append_with_others(id, vec![entry(1, 0, b"x")], no_callback());
            wal.save_committed(id, position(1, 0));
            wal.state_lock().appender_waits
        })
    });
    let slept = futures_util::future::try_join_all(groups).await.unwrap();
    assert_eq!(slept, [true; 20], "the appender must sleep until all groups have queued their entries");
    tokio::time::timeout(DEADLINE, wal.handle.shared.work_for_task.notified()).await.unwrap();
    let before = wal.stats().syncs;
    step_all(&mut appender);
    assert_eq!(wal.stats().syncs - before, 1);
}
