//! Tests that this program reads a data directory and a transfer of a table, as the release of forms 4 has written
//! them. These tests use real files, and the real engine.
//!
//! The release ran the commands of [`history`] in a group of one member, and took a snapshot after each but the last.
//! The first snapshot created the tree, and the second flushed to it. The third has its rows beside the tree's name.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use bytes::{Buf, Bytes};

use crate::config::GroupConfig;
use crate::disk::faulty::FaultyDisk;
use crate::replica::{ReplicaSpec, UntypedReplica};
use crate::rpc::{ClusterTag, SnapshotId};
use crate::sessions::encoding::encode_command;
use crate::status::ReplicaId;
use crate::storage::snapshot::SnapshotStore;
use crate::storage::store::{Store, StoreConfig, StoredReplica};
use crate::testing::single_replica::{NoNetwork, TIMEOUT, lead};
use crate::transport::Body;
use crate::value::erased_value::ValueFactory;
use crate::value::table::Table;
use crate::value::{LogTime, Value};

const STORED: &str = include_str!("fourth_forms.txt");

/// Rows to write, by key and length. A row repeats its key, and a length of 0 deletes it.
type Writes = Vec<(u8, u32)>;

/// The stored bytes depend on this type, so it must not change.
#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Rows {
    commands: u32,
    #[rkyv(with = rkyv::with::Skip)]
    table: Table,
}

impl Value for Rows {
    const RUNS_ON_LEADER: bool = false;
    const HAS_TABLE: bool = true;
    type Command = Writes;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(&mut self, writes: Writes) {
        self.commands += 1;
        for (key, length) in writes {
            self.table.write(&[key], (length > 0).then_some(&vec![key; length as usize]));
        }
    }

    fn query(&self, (): ()) {}

    fn stored_table(&mut self) -> Option<&mut Table> {
        Some(&mut self.table)
    }
}

impl Rows {
    /// Returns the number of commands, whether the table has files, and the length of each row.
    fn summary(&self) -> (u32, bool, BTreeMap<u8, usize>) {
        assert!(self.table.rows().all(|(key, row)| row.iter().all(|byte| *key == [*byte])));
        (self.commands, self.table.has_files(), self.table.rows().map(|(key, row)| (key[0], row.len())).collect())
    }
}

fn history() -> [Writes; 4] {
    [
        vec![(1, 10), (2, 20), (3, 30), (4, 40), (5, 250_000)],
        vec![(2, 0), (3, 33), (6, 260_000)],
        vec![(4, 0), (7, 70_000)],
        vec![(1, 0), (8, 80)],
    ]
}

/// The rows after this many commands.
fn rows_after(commands: usize) -> BTreeMap<u8, usize> {
    let written: BTreeMap<u8, u32> = history().into_iter().take(commands).flatten().collect();
    written.into_iter().filter(|(_, length)| *length > 0).map(|(key, length)| (key, length as usize)).collect()
}

/// Returns each sample's name and bytes.
fn samples() -> BTreeMap<&'static str, Vec<u8>> {
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    let bytes = |word: &str| {
        let (hex, times) = word.split_once('*').unwrap_or((word, "1"));
        hex.as_bytes().chunks(2).map(byte).collect::<Vec<u8>>().repeat(times.parse().unwrap())
    };
    let lines = STORED.lines().skip(1).map(|line| line.split(' '));
    lines.map(|mut words| (words.next().unwrap(), words.flat_map(bytes).collect())).collect()
}

async fn open(dir: &Path) -> Store {
    // A real store ignores the faulty disk, but uses its small segments.
    let config = StoreConfig::default().with_memory_bytes(96 << 20).with_faulty_disk(FaultyDisk::default(), 64 << 10);
    Store::open_with_config(dir, "n1", config).await.unwrap()
}

async fn open_sample(dir: &Path) -> (Store, StoredReplica) {
    for (name, bytes) in samples() {
        if let Some(path) = name.strip_prefix("data/").map(|path| dir.join(path)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }
    let store = open(dir).await;
    let [stored] = store.replicas().try_into().unwrap();
    (store, stored)
}

fn factory() -> ValueFactory {
    ValueFactory::of::<Rows>(None)
}

async fn snapshots_of(store: &Store, replica: ReplicaId) -> SnapshotStore {
    store.snapshots_of(replica).with_table(store.start_table(replica).await.unwrap())
}

/// Returns the kind and the body of each frame of a snapshot. Its id and its checksums differ in each copy.
fn frames(mut snapshot: &[u8]) -> Vec<(u8, Bytes)> {
    assert_eq!(snapshot.copy_to_bytes(16)[..8], *b"rvsnap\0\x04");
    let mut frames = Vec::new();
    while !snapshot.is_empty() {
        let (kind, _more, length) = (snapshot.get_u8(), snapshot.get_u8(), snapshot.get_u32_le());
        frames.push((kind, snapshot.copy_to_bytes(length as usize)));
        snapshot.advance(4);
    }
    frames
}

async fn exported(snapshots: &SnapshotStore) -> Vec<u8> {
    let body = snapshots.current().unwrap().unwrap().1.export().await.unwrap();
    let (mut chunks, mut bytes) = (body.chunks(0), Vec::new());
    while let Some(chunk) = chunks.next().await.unwrap() {
        bytes.extend(chunk);
    }
    bytes
}

struct OneChunk(Option<Bytes>);

impl Body for OneChunk {
    fn next(&mut self) -> Pin<Box<dyn Future<Output = io::Result<Option<Bytes>>> + Send + '_>> {
        Box::pin(std::future::ready(Ok(self.0.take())))
    }
}

#[tokio::test]
async fn a_replica_starts_from_the_tree_the_snapshot_and_the_log_and_continues() {
    let (_, snapshot) = samples().into_iter().find(|(name, _)| name.ends_with(".snap")).unwrap();
    let kinds: Vec<u8> = frames(&snapshot).iter().map(|(kind, _)| *kind).collect();
    assert!(kinds.ends_with(&[3, 5, 6, 4]), "the sample must name a tree, and have rows: {kinds:?}");
    let dir = tempfile::tempdir().unwrap();
    let (store, StoredReplica { replica, group, incarnation, .. }) = open_sample(dir.path()).await;
    assert_eq!(store.scrubbed_at().await, Some(LogTime::from_millis(1_700_000_000_123)));
    let (cluster, config) = (ClusterTag::default(), GroupConfig::default());
    let spec = ReplicaSpec { group, incarnation, replica, cluster, config, is_alone: false };
    let replica = UntypedReplica::start(&store, spec, factory(), Arc::new(NoNetwork)).await.unwrap();
    lead(&replica).await;
    replica.propose(encode_command::<Rows>(&Writes::new(), None, 0).unwrap(), TIMEOUT).await.unwrap();
    assert_eq!(replica.read_local(|value: &Rows, _| value.summary()), Some((5, true, rows_after(4))));
    replica.shutdown().await;
    store.close().await;
}

#[tokio::test]
async fn a_transfer_with_rows_is_received_and_is_still_sent_in_the_same_form() {
    let (dir, transfer) = (tempfile::tempdir().unwrap(), samples().remove("transfer").unwrap());
    let (store, stored) = open_sample(dir.path()).await;
    let sender = snapshots_of(&store, stored.replica).await;
    let meta = sender.load(&factory()).unwrap().unwrap().0.meta;
    assert!(frames(&exported(&sender).await) == frames(&transfer));

    let receiver = snapshots_of(&store, store.create_replica("other", 0, Vec::new()).await.unwrap()).await;
    let id = SnapshotId { id: (&transfer[8..]).get_u64_le(), length: transfer.len() as u64 };
    let body = receiver.receive(id, 0, Box::new(OneChunk(Some(transfer.into()))), &meta, &factory()).await.unwrap();
    let content = receiver.install(body, &factory()).await.unwrap();
    assert_eq!(content.value.as_any().downcast_ref::<Rows>().unwrap().summary(), (3, true, rows_after(3)));
    store.close().await;
}
