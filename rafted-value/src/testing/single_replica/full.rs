//! Tests a replica whose disk is full. Commands are refused before they reach Raft, and are accepted again when the
//! disk has free space.

use std::io::ErrorKind;

use super::*;
use crate::disk::faulty::FaultyDisk;
use crate::error::{CommandError, NotHappened};
use crate::forms::Forms;
use crate::replica::proposal::ProposeError;
use crate::storage::wal::WalConfig;
use crate::value::Context;

const SEGMENT_BYTES: u64 = 256 * 1024;

fn open(disk: &FaultyDisk) -> Store {
    let config = WalConfig::default().with_segment_bytes(SEGMENT_BYTES);
    Store::open_with(Arc::new(disk.clone()), std::path::Path::new("/data"), "n1", config).unwrap()
}

async fn propose(replica: &UntypedReplica, serial: u64) -> Result<Bytes, ProposeError> {
    let mut bytes = vec![7; 1000];
    bytes[..8].copy_from_slice(&serial.to_le_bytes());
    replica.propose(encode_command::<Bag>(&bytes, None, 0).unwrap(), TIMEOUT).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn commands_are_refused_while_the_disk_is_full_and_nothing_acknowledged_is_lost() {
    for kind in [ErrorKind::StorageFull, ErrorKind::QuotaExceeded] {
        fill_up(kind).await;
    }
}

async fn fill_up(kind: ErrorKind) {
    let disk = FaultyDisk::default();
    disk.refuse_as(kind);
    disk.set_capacity(Some(6 * SEGMENT_BYTES));
    let store = open(&disk);
    let replica = start(&store, "g").await;
    let mut acknowledged = 0;
    let refused = loop {
        match propose(&replica, acknowledged).await {
            Ok(_) => acknowledged += 1,
            Err(refused) => break refused,
        }
    };
    let expected = ProposeError::Command(CommandError::NotHappened(NotHappened::DiskFull { group: "g".into() }));
    assert!(refused == expected && acknowledged > 100, "{refused:?} after {acknowledged}");
    // Read the last index from the log. The status may lag, because it is updated shortly after a command is answered.
    let last = |replica: &UntypedReplica| replica.log_entries().last().map(|entry| entry.index);
    let before = last(&replica);
    assert_eq!(propose(&replica, 0).await.unwrap_err(), expected);
    assert_eq!((replica.status().role, last(&replica)), (Role::Leader, before), "the command must not reach Raft");
    disk.set_capacity(None);
    let deadline = std::time::Instant::now() + TIMEOUT;
    // The log notices the free space automatically, even if nothing is written.
    while store.wal().is_full() {
        assert!(std::time::Instant::now() < deadline, "{:?}", store.log_stats());
        tokio::task::yield_now().await;
    }
    propose(&replica, acknowledged).await.unwrap();
    let serials = |bag: &Bag| bag.0.iter().map(|bytes| u64::from_le_bytes(bytes[..8].try_into().unwrap())).collect();
    let found: Vec<u64> = replica.read_local(|bag: &Bag, _| serials(bag)).unwrap();
    assert_eq!(found, (0..=acknowledged).collect::<Vec<_>>());
    replica.shutdown().await;
}

/// A value that counts its commands. Each command calls `keep_log`, which declares that an older version of the program
/// cannot read the value from a snapshot. So the group skips snapshots and keeps its log as long as a downgrade is
/// possible. After a downgrade, the older version can replay the commands from that log.
#[derive(Debug, Clone, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Count(u64);

impl Value for Count {
    const RUNS_ON_LEADER: bool = false;
    type Command = Vec<u8>;
    type Reply = ();
    type Query = ();
    type Answer = ();

    fn command(&mut self, _: Vec<u8>) {
        self.0 += 1;
    }

    fn command_in(&mut self, context: &Context<'_>, command: Vec<u8>) {
        context.keep_log();
        self.command(command);
    }

    fn query(&self, (): ()) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_is_kept_for_older_programs_does_not_fill_the_disk() {
    for has_room in [true, false] {
        let disk = FaultyDisk::default();
        let store = open(&disk);
        let forms = Forms::default();
        forms.hold(true);
        let config = GroupConfig::default().with_snapshot_after_entries(100).unwrap();
        let replica = start_as(&store, "g", config, ValueFactory::of::<Count>(None).with_forms(forms.clone())).await;
        let count = async |commands: usize| {
            for _ in 0..commands {
                replica.propose(encode_command::<Count>(&vec![7; 1000], None, 0).unwrap(), TIMEOUT).await.unwrap();
            }
        };
        // After these commands, the log has preallocated its next files, so it needs no more disk space for a while.
        count(50).await;
        let room = if has_room { 10 * SEGMENT_BYTES } else { 1000 };
        disk.set_capacity(Some(disk.used_bytes() + room));
        count(60).await;
        let group = ["g".to_owned()];
        if has_room {
            eventually("the log is kept", || forms.keeping_log() == group).await;
        } else {
            eventually("the log is dropped", || forms.past_log() == group && replica.status().snapshot.is_some()).await;
        }
        assert_eq!(replica.status().snapshot.is_some(), !has_room);
        replica.shutdown().await;
    }
}
