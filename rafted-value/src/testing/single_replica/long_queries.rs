//! Tests the queries that run in the background ([`Value::long_query`]).

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::RwLock;
use tokio::time::timeout;

use super::*;
use crate::error::{NotHappened, QueryError};
use crate::limits::MAX_LONG_QUERIES;
use crate::replica::queries::{MAX_SLOW_QUERIES, MAX_WAITING_LONG_QUERIES, answer_fingerprint};
use crate::replica::read_index::ReadError;
use crate::value::erased_value::Started;
use crate::value::wire::{decode, encode_to_vec};
use crate::value::{Context, LogTime, LongQuery};

/// Each `Asked::Blocking` query increments `RUNNING`, and then waits until it can lock `GATE`.
static RUNNING: AtomicUsize = AtomicUsize::new(0);
static GATE: RwLock<()> = RwLock::const_new(());
/// Like `RUNNING` and `GATE`, for `Asked::OnDisk`.
static READING: AtomicUsize = AtomicUsize::new(0);
static DISK: RwLock<()> = RwLock::const_new(());

crate::messages! {
    #[derive(Default)]
    struct Counter { count: u64 }
    enum Asked { Short, Long, Blocking, Panicking, PanickingOnDrop, RefusedAtOnce, RefusedLater, OnDisk }
}

impl Value for Counter {
    type Command = ();
    type Reply = ();
    type Query = Asked;
    type Answer = u64;

    fn command(&mut self, (): ()) {
        self.count += 1;
    }

    fn query(&self, _: Asked) -> u64 {
        self.count
    }

    fn table_query(&self, _: &Context<'_>, asked: Asked) -> Result<LongQuery<u64>, Asked> {
        let Asked::OnDisk = asked else { return Err(asked) };
        let count = self.count;
        Ok(Box::new(move |_| {
            READING.fetch_add(1, Ordering::SeqCst);
            drop(DISK.blocking_read());
            count
        }))
    }

    fn long_query(&self, context: &Context<'_>, asked: &Asked) -> Option<LongQuery<u64>> {
        let count = self.count;
        match asked {
            Asked::Short | Asked::OnDisk => None,
            Asked::Long => Some(Box::new(move |_| count)),
            Asked::RefusedAtOnce => {
                context.cannot_run("planned");
                Some(Box::new(move |_| count))
            }
            Asked::RefusedLater => Some(Box::new(move |context| {
                context.cannot_run("planned");
                count
            })),
            Asked::Blocking => Some(Box::new(move |_| {
                RUNNING.fetch_add(1, Ordering::SeqCst);
                drop(GATE.blocking_read());
                count
            })),
            Asked::Panicking => Some(Box::new(|_| panic!("deliberate panic in a test"))),
            Asked::PanickingOnDrop => {
                let copy = PanicsOnDrop;
                Some(Box::new(move |_| size_of_val(&copy) as u64))
            }
        }
    }
}

struct PanicsOnDrop;

impl Drop for PanicsOnDrop {
    fn drop(&mut self) {
        panic!("deliberate panic in a test");
    }
}

async fn start_counter(store: &Store) -> UntypedReplica {
    let replica = start_as(store, "counter", GroupConfig::default(), ValueFactory::of::<Counter>(None)).await;
    increment(&replica).await;
    replica
}

async fn increment(replica: &UntypedReplica) {
    replica.propose(encode_command::<Counter>(&(), None, 0).unwrap(), TIMEOUT).await.unwrap();
}

fn encoded(asked: Asked) -> Bytes {
    encode_to_vec(&asked).unwrap().into()
}

async fn ask(replica: &UntypedReplica, asked: Asked) -> Result<u64, ReadError> {
    replica.read(encoded(asked), TIMEOUT).await.map(|answer| decode(&answer).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_queries_block_nothing_else_and_only_a_few_run_together() {
    let replica = start_counter(&Store::memory("n1")).await;
    let gate = GATE.write().await;
    let accepted = MAX_LONG_QUERIES + MAX_WAITING_LONG_QUERIES;
    let mut long: FuturesUnordered<_> = (0..=accepted).map(|_| ask(&replica, Asked::Blocking)).collect();
    // A query is refused only after all others have copied the count.
    let refused = long.next().await.unwrap();
    assert!(matches!(refused, Err(ReadError::Query(QueryError::NotHappened(NotHappened::Overloaded { .. })))));
    eventually("the queries block", || RUNNING.load(Ordering::SeqCst) >= MAX_LONG_QUERIES).await;
    increment(&replica).await;
    assert_eq!(ask(&replica, Asked::Short).await, Ok(2));
    assert_eq!(RUNNING.load(Ordering::SeqCst), MAX_LONG_QUERIES);
    drop(gate);
    assert_eq!(long.collect::<Vec<_>>().await, vec![Ok(1); accepted]);
    assert_eq!(decode::<u64>(&replica.read_any(encoded(Asked::Blocking)).await.unwrap()).unwrap(), 2);
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_query_that_panics_fails_and_makes_room_for_the_next_one() {
    let replica = start_counter(&Store::memory("n1")).await;
    for _ in 0..=MAX_LONG_QUERIES {
        let failed = ask(&replica, Asked::Panicking).await;
        assert!(matches!(&failed, Err(ReadError::Query(QueryError::Failed(why))) if why.contains("deliberate")));
    }
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_parts_of_a_long_query_can_refuse_it() {
    let replica = start_counter(&Store::memory("n1")).await;
    for asked in [Asked::RefusedAtOnce, Asked::RefusedLater] {
        let refused = replica.read_any(encoded(asked)).await;
        assert_eq!(refused, Err(NotHappened::stopped("counter", "planned").into()));
    }
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_of_a_long_query_waits_for_a_change() {
    let replica = start_counter(&Store::memory("n1")).await;
    let known = answer_fingerprint(&replica.read_any(encoded(Asked::Long)).await.unwrap());
    let mut watch = pin!(replica.read_changed(encoded(Asked::Long), known, Duration::MAX, TIMEOUT));
    assert!(timeout(Duration::from_millis(50), &mut watch).await.is_err(), "the answer has not changed yet");
    increment(&replica).await;
    assert_eq!(decode::<u64>(&timeout(TIMEOUT, watch).await.unwrap().unwrap()).unwrap(), 2);
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_queries_wait_for_the_disk_together_and_block_nothing_else() {
    let replica = start_counter(&Store::memory("n1")).await;
    let (disk, count) = (DISK.write().await, 2 * MAX_SLOW_QUERIES);
    let slow: FuturesUnordered<_> = (0..count).map(|_| ask(&replica, Asked::OnDisk)).collect();
    let meanwhile = async {
        eventually("the queries wait together", || READING.load(Ordering::SeqCst) >= MAX_SLOW_QUERIES).await;
        assert_eq!(ask(&replica, Asked::Short).await, Ok(1));
        increment(&replica).await;
        assert_eq!(ask(&replica, Asked::Short).await, Ok(2));
        assert!(READING.load(Ordering::SeqCst) < count, "the number of threads is limited");
        drop(disk);
    };
    let (answers, ()) = tokio::join!(slow.map(Result::unwrap).collect::<Vec<u64>>(), meanwhile);
    assert!(answers.iter().filter(|answer| **answer == 1).count() >= MAX_SLOW_QUERIES, "{answers:?}");
    replica.shutdown().await;
}

#[test]
fn a_cancelled_query_survives_a_destructor_that_panics() {
    let value = ValueFactory::of::<Counter>(None).create();
    let started = value.start_query(&Context::new(LogTime::default(), 0, None), &encoded(Asked::PanickingOnDrop));
    assert!(matches!(started, Ok(Started::Long(_))));
    drop(started);
}
