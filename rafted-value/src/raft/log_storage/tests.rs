//! Runs openraft's storage tests on a log in memory, on a log in files, and on a log in files without a cache. The
//! tests use the real state machine and snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use openraft::StorageError;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::*;
use crate::clock::SystemClock;
use crate::config::GroupConfig;
use crate::disk::faulty::FaultyDisk;
use crate::disk::{Disk, RealDisk};
use crate::raft::state_machine::{Builder, Machine, Shared, Snapshot};
use crate::raft_types::{SnapshotMeta, StoredMembership};
use crate::runtime::threads::Threads;
use crate::status::Member;
use crate::storage::snapshot::{SnapshotBody, SnapshotStore};
use crate::storage::wal::{MIN_SEGMENT_BYTES, ReplicaRecord, WalConfig};
use crate::value::Value;
use crate::value::erased_value::ValueFactory;

const REPLICA: u64 = 1;

/// openraft's tests identify members only by number, and need a default for the other fields.
impl Default for Member {
    fn default() -> Self {
        Member { name: "n".into(), node: 1, zone: String::new(), decided_at: 0, addresses: Vec::new() }
    }
}

crate::messages! {
    #[derive(Default)]
    pub struct Numbers { pub by_name: BTreeMap<String, u64> }
    pub enum Command { Set(String, u64) }
    pub enum Query { Count }
}

impl Value for Numbers {
    type Command = Command;
    type Reply = u64;
    type Query = Query;
    type Answer = u64;

    fn command(&mut self, command: Command) -> u64 {
        let Command::Set(name, number) = command;
        self.by_name.insert(name, number).unwrap_or(0)
    }

    fn query(&self, _query: Query) -> u64 {
        self.by_name.len() as u64
    }
}

#[derive(Debug, Clone, Copy)]
enum Mode {
    Memory,
    Files,
    /// Every entry is read from its segment file.
    FilesWithoutCache,
}

impl Mode {
    async fn open(self) -> Result<(Option<TempDir>, LogStore, Machine), io::Error> {
        let (dir, wal, files) = match self {
            Mode::Memory => (None, Wal::memory(), None),
            Mode::Files | Mode::FilesWithoutCache => {
                let dir = tempfile::tempdir()?;
                let snapshots = dir.path().join("snapshots");
                let disk: Arc<dyn Disk> = Arc::new(RealDisk);
                disk.create_dir_all(&snapshots)?;
                let mut config = WalConfig::default().with_segment_bytes(MIN_SEGMENT_BYTES);
                if let Mode::FilesWithoutCache = self {
                    config = config.with_cache_bytes(0);
                }
                let wal = Wal::open(disk.clone(), &dir.path().join("wal"), config).map_err(io::Error::other)?;
                (Some(dir), wal, Some((disk, snapshots)))
            }
        };
        create(&wal).await?;
        let threads = Threads::of(tokio::runtime::Handle::current());
        let snapshots = SnapshotStore::new(REPLICA, wal.clone(), files, threads.clone());
        let (factory, clock) = (ValueFactory::of::<Numbers>(None), Arc::new(SystemClock::default()));
        let shared = Shared::new("group".into(), REPLICA, factory, clock, GroupConfig::default());
        let log = LogStore::new(wal, REPLICA, threads);
        let machine = Machine::open(shared, snapshots, log.reader()).map_err(io::Error::other)?;
        Ok((dir, log, machine))
    }
}

async fn create(wal: &Wal) -> io::Result<()> {
    let record = ReplicaRecord { replica: REPLICA, group: "group".into(), incarnation: 0, detail: Bytes::new() };
    until_written(|done| wal.create(record, done)).await
}

fn blank_entries(
    indexes: impl Iterator<Item = u64> + Send,
) -> impl Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send {
    stream::iter(indexes.map(|index| Ok((entry(1, index, openraft::EntryPayload::Blank), None))))
}

/// openraft's tests skip indexes, which the state machine refuses. This wrapper fills the gaps with blank entries.
struct FillsGaps(Machine);

impl RaftStateMachine<Types> for FillsGaps {
    type SnapshotData = SnapshotBody;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let next = self.0.applied_state().await?.0.map_or(0, |last| last.index + 1);
            self.0.apply(blank_entries(next..entry.log_id.index)).await?;
            self.0.apply(stream::iter([Ok((entry, responder))])).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, body: SnapshotBody) -> io::Result<()> {
        self.0.install_snapshot(meta, body).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.0.get_current_snapshot().await
    }
}

impl StoreBuilder<Types, LogStore, FillsGaps, Option<TempDir>> for Mode {
    async fn build(&self) -> Result<(Option<TempDir>, LogStore, FillsGaps), StorageError<Types>> {
        let (dir, log, machine) = self.open().await.expect("a log in a new directory");
        Ok((dir, log, FillsGaps(machine)))
    }
}

fn passes(mode: Mode) {
    /// One function of the suite holds the futures of all its tests. Without optimization, they need about 2 MiB.
    const STACK_BYTES: usize = 8 << 20;
    let run = move || {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(Suite::test_all(mode)).unwrap_or_else(|error| panic!("{mode:?}: {error}"));
    };
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(run).unwrap().join().unwrap();
}

#[test]
fn openrafts_suite_passes_in_memory() {
    passes(Mode::Memory);
}

#[test]
#[ignore = "long"]
fn openrafts_suite_passes_on_files() {
    passes(Mode::Files);
}

#[test]
#[ignore = "long"]
fn openrafts_suite_passes_on_files_without_a_cache() {
    passes(Mode::FilesWithoutCache);
}

#[tokio::test]
async fn only_uncached_entries_are_read_from_disk_and_on_a_blocking_thread() {
    let here = std::thread::current().id();
    let payload = encode_payload(&openraft::EntryPayload::Blank);
    let entries = || (0..50).map(|index| LogEntry { term: 1, index, payload: payload.clone() }).collect();
    for (cache_bytes, reads) in [(1 << 20, false), (0, true)] {
        let disk = FaultyDisk::default();
        let config = WalConfig::default().with_segment_bytes(MIN_SEGMENT_BYTES).with_cache_bytes(cache_bytes);
        let wal = Wal::open(Arc::new(disk.clone()), std::path::Path::new("/wal"), config).unwrap();
        create(&wal).await.unwrap();
        until_written(|done| wal.append(REPLICA, entries(), done)).await.unwrap();
        disk.readers();
        let mut store = LogStore::new(wal, REPLICA, Threads::of(tokio::runtime::Handle::current()));
        assert_eq!(store.try_get_log_entries(10..20).await.unwrap().len(), 10);
        assert_eq!(store.limited_get_log_entries(10, 50).await.unwrap().len(), 40);
        let streamed: Vec<_> = store.entries_stream(0..50).await.try_collect().await.unwrap();
        assert_eq!(streamed.len(), 50);
        let readers = disk.readers();
        assert_eq!((!readers.is_empty(), readers.contains(&here)), (reads, false), "{cache_bytes} bytes of cache");
    }
}

#[tokio::test]
async fn large_entries_wait_without_their_commands_and_get_them_back() {
    let (_dir, mut log, _) = Mode::FilesWithoutCache.open().await.unwrap();
    let sizes = [100, MAX_PREFETCHED_BYTES, MAX_PREFETCHED_BYTES + 1, 6_000];
    let of_size = |(index, size)| entry(1, index, EntryPayload::Normal(EntryData(vec![index as u8; size].into())));
    let entries: Vec<Entry> = (0..).zip(sizes).map(of_size).collect();
    log.append(entries.clone(), IOFlushed::noop()).await.unwrap();
    log.save_vote(&vote(1, 1, true)).await.unwrap();
    let waiting: Vec<Entry> = log.entries_stream(0..4).await.try_collect().await.unwrap();
    let held: Vec<_> = waiting.iter().map(|entry| encode_payload(&entry.payload).len() - 1).collect();
    assert_eq!(held, [100, MAX_PREFETCHED_BYTES, 0, 0]);
    for (waiting, whole) in waiting.iter().zip(entries) {
        assert_eq!(log.with_commands(waiting.clone()).await.unwrap(), whole);
    }
    log.truncate_after(Some(log_id(1, 2))).await.unwrap();
    assert_eq!(log.with_commands(waiting[3].clone()).await.unwrap_err().to_string(), "log entry 3 is missing");
}

#[tokio::test]
async fn the_state_machine_neither_skips_nor_repeats_an_entry() {
    let (_, _, mut machine) = Mode::Memory.open().await.unwrap();
    machine.apply(blank_entries(0..4)).await.unwrap();
    for wrong in [3, 5] {
        let error = machine.apply(blank_entries(wrong..9)).await.unwrap_err();
        assert_eq!(error.to_string(), format!("got entry {wrong} to apply, but the next entry is 4"));
    }
    assert_eq!(machine.applied_state().await.unwrap().0, Some(log_id(1, 3)));
}

#[tokio::test]
async fn an_append_that_the_log_refuses_fails_before_its_entries_can_be_applied() {
    let (_dir, mut log, _) = Mode::Files.open().await.unwrap();
    log.append([entry(1, 0, openraft::EntryPayload::Blank)], IOFlushed::noop()).await.unwrap();
    log.wal.close();
    log.truncate_after(None).await.unwrap();
    assert!(log.append([entry(2, 0, openraft::EntryPayload::Blank)], IOFlushed::noop()).await.is_err());
}
