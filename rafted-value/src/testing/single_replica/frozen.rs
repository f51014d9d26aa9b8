//! Tests that commands and queries keep running while a snapshot is written, which may take a long time.

use std::sync::{Condvar, Mutex};

use super::*;
use crate::sessions::encoding::{decode_answer, encode_query};
use crate::value::snapshot_pieces::{PieceError, PieceWriter};

/// The progress of writing the snapshot.
#[derive(Debug, PartialEq)]
enum Writing {
    NotBegun,
    Waits,
    MayEnd,
}

/// The progress is in a static, because a value has no other way to communicate with its test. Only one test uses
/// `BlockingWrite`.
static WRITING: (Mutex<Writing>, Condvar) = (Mutex::new(Writing::NotBegun), Condvar::new());

/// A number whose `write_pieces` blocks until the test allows it to continue.
#[derive(Debug, Clone, PartialEq, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct BlockingWrite(u64);

impl Value for BlockingWrite {
    const RUNS_ON_LEADER: bool = false;
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;
    fn command(&mut self, more: u64) -> u64 {
        self.0 += more;
        self.0
    }
    fn query(&self, (): ()) -> u64 {
        self.0
    }
    fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
        let (writing, changed) = &WRITING;
        let mut now = writing.lock().unwrap();
        if *now == Writing::NotBegun {
            *now = Writing::Waits;
        }
        let (now, waited) = changed.wait_timeout_while(now, TIMEOUT, |now| *now != Writing::MayEnd).unwrap();
        drop(now);
        assert!(!waited.timed_out(), "the test did not unblock the snapshot write in time");
        pieces.write(self)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_and_queries_continue_while_a_snapshot_is_written() {
    let store = Store::memory("n1");
    let replica = start_as(&store, "g", GroupConfig::default(), ValueFactory::of::<BlockingWrite>(None)).await;
    let add = || encode_command::<BlockingWrite>(&1, None, 0).unwrap();
    replica.propose(add(), TIMEOUT).await.unwrap();
    let frozen = replica.status().applied.unwrap().index;
    replica.snapshot().await;
    let (writing, changed) = &WRITING;
    eventually("a snapshot has begun", || *writing.lock().unwrap() == Writing::Waits).await;
    for count in 2..=21 {
        replica.propose(add(), TIMEOUT).await.unwrap();
        let answer = replica.read(encode_query::<BlockingWrite>(&()).unwrap(), TIMEOUT).await.unwrap();
        assert_eq!(decode_answer::<BlockingWrite>(&answer).unwrap(), count);
    }
    assert!(*writing.lock().unwrap() == Writing::Waits && replica.status().snapshot.is_none());
    *writing.lock().unwrap() = Writing::MayEnd;
    changed.notify_all();
    eventually("the snapshot is there", || replica.status().snapshot.is_some()).await;
    let index = replica.status().snapshot.unwrap().index;
    assert!((frozen..frozen + 20).contains(&index), "the snapshot is at {index}, but began at {frozen}");
    replica.shutdown().await;
}
