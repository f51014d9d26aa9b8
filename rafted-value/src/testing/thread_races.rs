//! Tests the concurrent parts of a replica on real threads that pause at random (`checked_locks::pauses`).
//! `simulation/thread_races.rs` tests a whole group.
//!
//! A lost wake-up should make a test hang. A timer or new work could wake the sleeping task anyway, and so hide the
//! bug. Therefore timers are stopped, and each test works in short rounds. A round starts only after the previous one
//! has finished.

use std::path::Path;
use std::sync::Arc;

use checked_locks::Published;
use checked_locks::pauses::random;
use checked_locks::runs::{Timers, on_thread, or_cancel, run, run_seeds};
use futures_util::future::join_all;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::single_replica::{NoNetwork, TIMEOUT, start_as};
use crate::client::{GroupClient, Route};
use crate::clock::SystemClock;
use crate::config::GroupConfig;
use crate::disk::faulty::FaultyDisk;
use crate::replica::UntypedReplica;
use crate::rpc::ClusterTag;
use crate::runtime::threads::Threads;
use crate::sessions::encoding::{decode_answer, decode_reply, encode_command, encode_query};
use crate::status::LogPosition;
use crate::storage::store::Store;
use crate::storage::wal::{LogEntry, MIN_SEGMENT_BYTES, VoteRecord, Wal, WalConfig, until_written};
use crate::value::Value;
use crate::value::erased_value::ValueFactory;

const SEEDS: u64 = 2;
const ROUNDS: u64 = 40;
/// The maximum number of threads that act in a round.
const THREADS: u64 = 3;
/// The maximum number of seeds that a test runs while it searches for a planted bug.
const SEEDS_TO_FIND: u64 = 100;

#[test]
fn every_receiver_of_a_watch_channel_sees_the_last_change_and_the_end() {
    run_seeds(SEEDS, Timers::Stopped, |_| Box::pin(watch_rounds(false)));
}

/// Plants a bug: a receiver first reads the value and then subscribes, so it can miss a change between these steps.
/// Only a test with several threads can find this bug, because there is no `await` between the steps.
#[test]
fn a_receiver_that_reads_before_it_subscribes_is_found() {
    let error = (0..SEEDS_TO_FIND).find_map(|seed| run(seed, Timers::Stopped, |_| Box::pin(watch_rounds(true))).err());
    assert!(error.as_ref().is_some_and(|error| error.contains("has missed a change")), "{error:?}");
}

/// Sends changes to several receivers. If `subscribes_late` is set, the receivers have a planted bug: they subscribe
/// only after they have read the value.
async fn watch_rounds(subscribes_late: bool) {
    for _ in 0..ROUNDS {
        let (sender, last) = (Published::new(0), 1 + random(2));
        let (report, mut reports) = mpsc::unbounded_channel();
        let start = |_| on_thread(follow(sender.clone(), last, report.clone(), subscribes_late));
        let receivers = join_all((0..THREADS).map(start));
        (1..=last).for_each(|number| sender.send_modify(|value| *value = number));
        // Closing the channel wakes all receivers, which would hide a lost wake-up. So in some rounds, close it only
        // after they have seen the last change.
        if !subscribes_late && random(2) == 0 {
            for _ in 0..THREADS {
                reports.recv().await.unwrap();
            }
        }
        drop(sender);
        assert_eq!(receivers.await, [last; THREADS as usize], "a receiver has missed a change");
    }
}

/// Receives changes until the channel closes, and returns the last value. Sends a report when it sees `last`.
async fn follow(sender: Published<u64>, last: u64, report: mpsc::UnboundedSender<()>, subscribes_late: bool) -> u64 {
    let early = (!subscribes_late).then(|| sender.subscribe());
    let mut seen = sender.get();
    let mut receiver = early.unwrap_or_else(|| sender.subscribe());
    drop(sender);
    let mut report = Some(report);
    loop {
        if let Some(report) = report.take_if(|_| seen == last) {
            report.send(()).unwrap();
        }
        let changed = if random(3) == 0 { or_cancel(receiver.changed()).await } else { Some(receiver.changed().await) };
        match changed {
            Some(Ok(())) => seen = receiver.get(),
            Some(Err(_)) => return seen,
            None => {}
        }
    }
}

#[test]
fn every_short_job_runs_once_even_if_its_task_is_cancelled() {
    run_seeds(SEEDS, Timers::Stopped, |_| {
        Box::pin(async {
            let threads = Threads::dedicated(Handle::current(), |_| Handle::current());
            for _ in 0..2 * ROUNDS {
                let (report, mut reports) = mpsc::unbounded_channel();
                join_all((0..THREADS).map(|number| on_thread(run_job(threads.clone(), number, report.clone())))).await;
                drop(report);
                let mut ran = Vec::new();
                while reports.recv_many(&mut ran, usize::MAX).await > 0 {}
                ran.sort_unstable();
                assert_eq!(ran, Vec::from_iter(0..THREADS));
            }
        })
    });
}

async fn run_job(threads: Threads, number: u64, report: mpsc::UnboundedSender<u64>) {
    let job = threads.run_short(number % 2, move || report.send(number).map(|()| number));
    let result = if random(3) == 0 { or_cancel(job).await } else { Some(job.await) };
    assert!(result.is_none_or(|result| result.unwrap() == Ok(number)));
}

fn open_store() -> Store {
    let (config, clock) =
        (WalConfig::default().with_segment_bytes(MIN_SEGMENT_BYTES), Arc::new(SystemClock::default()));
    Store::open_pausing(&FaultyDisk::default(), Path::new("/data"), "n1", clock, config).unwrap()
}

#[test]
fn every_awaited_record_wakes_the_appender() {
    run_seeds(SEEDS, Timers::Stopped, |_| {
        Box::pin(async {
            let store = open_store();
            let mut replicas = Vec::new();
            for _ in 0..THREADS {
                replicas.push(store.create_replica("g", 0, Vec::new()).await.unwrap().get());
            }
            for index in 0..ROUNDS {
                join_all(replicas.iter().map(|&replica| on_thread(write(store.wal().clone(), replica, index)))).await;
            }
            assert_eq!(store.log_stats().entries, THREADS * ROUNDS);
            store.close().await;
        })
    });
}

/// Appends an entry. At random, also saves a vote and a committed position. Each of the three records wakes the log's
/// writer thread in a different way (`wal/wake.rs`).
async fn write(wal: Wal, replica: u64, index: u64) {
    if random(4) == 0 {
        let vote = VoteRecord { term: 1, voted_for: replica, committed: true };
        until_written(|done| wal.save_vote(replica, vote, done)).await.unwrap();
    }
    let entries = vec![LogEntry { term: 1, index, payload: "x".into() }];
    until_written(|done| wal.append_with_others(replica, entries, done)).await.unwrap();
    if random(4) == 0 {
        wal.save_committed(replica, LogPosition { term: 1, index });
    }
}

/// A list of items. A command appends an item, and replies with its position. A query returns the list's length.
#[derive(Debug, Clone, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct List(Vec<u64>);

impl Value for List {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn shares_entries(_: u32) -> bool {
        true
    }

    fn command(&mut self, item: u64) -> u64 {
        self.0.push(item);
        self.0.len() as u64 - 1
    }

    fn query(&self, (): ()) -> u64 {
        self.0.len() as u64
    }
}

/// The `Route` of a client on the leader's node. It lists no nodes for retries, so a request succeeds only if its first
/// attempt does.
struct LocalLeader(UntypedReplica);

impl Route for LocalLeader {
    fn here(&self) -> &str {
        "n1"
    }
    fn local(&self, _: &str) -> Option<UntypedReplica> {
        Some(self.0.clone())
    }
    fn nodes(&self, _: &str) -> Vec<String> {
        Vec::new()
    }
    fn identity(&self, _: &str) -> Option<(ClusterTag, u64)> {
        Some((ClusterTag::default(), self.0.spec().incarnation))
    }
    fn leader(&self, _: &str) -> Option<String> {
        Some("n1".into())
    }
    fn set_leader(&self, _: &str, _: Option<&str>) {}
}

#[test]
fn concurrent_commands_get_their_own_replies_without_any_timer() {
    run_seeds(SEEDS, Timers::Stopped, |_| {
        Box::pin(async {
            let store = open_store();
            // The two groups share the log and the queue of jobs.
            let start = |group| start_as(&store, group, GroupConfig::default(), ValueFactory::of::<List>(None));
            let replicas = [start("a").await, start("b").await];
            let mut items = 0..;
            for _ in 0..ROUNDS / 4 {
                let clients = items.by_ref().take(1 + random(4 * THREADS) as usize);
                join_all(clients.map(|item| on_thread(append(replicas[random(2) as usize].clone(), item)))).await;
            }
            for replica in replicas {
                replica.shutdown().await;
                let mut list = replica.read_local(|list: &List, _| list.0.clone()).unwrap();
                list.sort_unstable();
                assert!(list.is_sorted_by(|one, next| one < next), "a command has run twice: {list:?}");
            }
            store.close().await;
        })
    });
}

/// Appends an item, and checks the reply and a query after it. Some commands are cancelled.
async fn append(replica: UntypedReplica, item: u64) {
    let client = GroupClient::new(Arc::new(LocalLeader(replica.clone())), Arc::new(NoNetwork));
    let group = &replica.spec().group;
    let command = client.command(group, encode_command::<List>(&item, None, 0).unwrap(), TIMEOUT);
    let Some(reply) = (if random(4) == 0 { or_cancel(command).await } else { Some(command.await) }) else { return };
    let position = decode_reply::<List>(&reply.unwrap()).unwrap();
    let found = replica.read_local(|list: &List, _| list.0.get(position as usize).copied()).unwrap();
    assert_eq!(found, Some(item), "the reply names position {position}");
    if random(2) == 0 {
        let answer = client.query(group, encode_query::<List>(&()).unwrap(), TIMEOUT).await.unwrap();
        assert!(decode_answer::<List>(&answer).unwrap() > position, "a query misses position {position}");
    }
}
