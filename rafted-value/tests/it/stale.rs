//! Tests that no read is stale during partitions and restarts. In each round of a test, the old leader is cut off from
//! the other members, but still gets queries. Meanwhile, a voter restarts and helps to elect a new leader. Just before
//! its restart, that voter may have acknowledged a heartbeat of the old leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rafted_value::encoded::{decode_answer, encode_query};
use rafted_value::hosting::UntypedReplica;
use rafted_value::{GroupConfig, Role};

use crate::cluster::{Cluster, GROUP, Journal, Query, TIMEOUT, eventually};
use crate::hub::Hub;

const THREE: [&str; 3] = ["n1", "n2", "n3"];

/// How a reader gets the value of a replica.
#[derive(Clone, Copy, PartialEq)]
enum ReadMethod {
    /// The library's normal linearizable read.
    ReadIndex,
    /// A read of the member's local value with a maximum staleness of zero. The leader must confirm after the query has
    /// arrived that the value is current.
    NoStaleness,
    /// A deliberately wrong read, which the test must detect: a replica that considers itself the leader answers from
    /// its local value, without confirming its leadership.
    UnconfirmedLeader,
}

impl ReadMethod {
    /// Returns how many numbers the replica's journal has, or `None` if the replica does not answer.
    async fn read(self, replica: &UntypedReplica) -> Option<usize> {
        match self {
            Self::ReadIndex => {
                let query = encode_query::<Journal>(&Query::All).unwrap();
                let answer = replica.read(query, Duration::from_millis(200)).await.ok()?;
                Some(decode_answer::<Journal>(&answer).unwrap().len())
            }
            Self::NoStaleness => {
                let query = encode_query::<Journal>(&Query::All).unwrap();
                let timeout = Duration::from_millis(200);
                let answer = replica.read_with_staleness(query, Duration::ZERO, timeout).await.ok()?;
                Some(decode_answer::<Journal>(&answer).unwrap().len())
            }
            Self::UnconfirmedLeader => {
                tokio::task::yield_now().await;
                let leads = replica.status().role == Role::Leader;
                leads.then(|| replica.read_local(|journal: &Journal, _| journal.added.len()).unwrap())
            }
        }
    }
}

/// The moment at which one of the old leader's followers restarts. The *cut* isolates the old leader, and the *write*
/// commits the first commands under the new leader.
#[derive(Debug, Clone, Copy)]
enum Restart {
    BeforeTheCut,
    BetweenCutAndWrite,
    AfterTheWrite,
}

/// Tasks that read from every replica in a loop. They count all answers, and the stale ones. An answer is stale if it
/// is missing a command that was acknowledged before the read began.
struct Readers {
    acknowledged: Arc<AtomicUsize>,
    answers: Arc<AtomicUsize>,
    stale: Arc<AtomicUsize>,
    ended: Arc<AtomicBool>,
    tasks: tokio::task::JoinSet<()>,
}

impl Readers {
    fn start(method: ReadMethod, hub: &Hub, acknowledged: usize) -> Self {
        let mut readers = Self {
            acknowledged: Arc::new(AtomicUsize::new(acknowledged)),
            answers: Arc::default(),
            stale: Arc::default(),
            ended: Arc::default(),
            tasks: tokio::task::JoinSet::new(),
        };
        THREE.iter().for_each(|name| readers.add(method, hub.clone(), name));
        readers
    }

    fn add(&mut self, method: ReadMethod, hub: Hub, name: &'static str) {
        let (acknowledged, answers) = (self.acknowledged.clone(), self.answers.clone());
        let (stale, ended) = (self.stale.clone(), self.ended.clone());
        self.tasks.spawn(async move {
            while !ended.load(Ordering::SeqCst) {
                let before = acknowledged.load(Ordering::SeqCst);
                let read = match hub.find(name, GROUP) {
                    Some(replica) => method.read(&replica).await,
                    None => None,
                };
                if let Some(read) = read {
                    answers.fetch_add(1, Ordering::SeqCst);
                    stale.fetch_add(usize::from(read < before), Ordering::SeqCst);
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
    }

    async fn end(mut self) -> usize {
        self.ended.store(true, Ordering::SeqCst);
        while self.tasks.join_next().await.is_some() {}
        self.stale.load(Ordering::SeqCst)
    }
}

/// Runs one round: isolates the leader, and restarts one follower at about the time when the other follower is elected.
/// Returns the number of stale answers.
async fn round(cluster: &mut Cluster, method: ReadMethod, restart: Restart, count: &mut usize) -> usize {
    let old = cluster.wait_leader().await;
    let others: Vec<&str> = THREE.into_iter().filter(|name| *name != old).collect();
    let (restarted, next) = (others[*count % 2], others[(*count + 1) % 2]);
    let readers = Readers::start(method, &cluster.hub, *count);
    let answers = readers.answers.clone();
    eventually("a read is answered", || answers.load(Ordering::SeqCst) > 0).await;
    if let Restart::BeforeTheCut = restart {
        again(cluster, restarted).await;
    }
    cluster.hub.isolate(&old, &THREE);
    if let Restart::BetweenCutAndWrite = restart {
        again(cluster, restarted).await;
    }
    cluster.nodes[next].replica.elect().await;
    for _ in 0..3 {
        cluster.add(next, *count as i64).await.unwrap();
        *count += 1;
        readers.acknowledged.store(*count, Ordering::SeqCst);
    }
    if let Restart::AfterTheWrite = restart {
        again(cluster, restarted).await;
    }
    // The readers keep querying the old leader, both before and after it is reconnected.
    let asked = answers.load(Ordering::SeqCst);
    eventually("another read is answered", || answers.load(Ordering::SeqCst) > asked).await;
    cluster.hub.heal();
    cluster.add(&old, *count as i64).await.unwrap();
    *count += 1;
    readers.acknowledged.store(*count, Ordering::SeqCst);
    let stale = readers.end().await;
    for name in THREE {
        assert_eq!(cluster.all(name).await.unwrap().len(), *count, "read at {name}");
    }
    stale
}

async fn again(cluster: &mut Cluster, name: &str) {
    cluster.stop(name).await;
    cluster.start(name).await;
}

async fn rounds(method: ReadMethod, number: usize) -> usize {
    // Use long election timeouts, so that an isolated leader keeps its role for a while before it steps down.
    let (heartbeat, shortest, longest) =
        (Duration::from_millis(50), Duration::from_millis(400), Duration::from_millis(800));
    let config = GroupConfig::default().with_timing(heartbeat, shortest, longest).unwrap();
    let mut cluster = Cluster::durable(&THREE, config).await;
    // Only the first member is initialized. If it were cut off before its first commit, no other could be elected.
    assert!(cluster.all(THREE[0]).await.unwrap().is_empty());
    let started = std::time::Instant::now();
    let (mut stale, mut count) = (0, 0);
    for number in 0..number {
        let moments = [Restart::BetweenCutAndWrite, Restart::BeforeTheCut, Restart::AfterTheWrite];
        stale += round(&mut cluster, method, moments[number % moments.len()], &mut count).await;
        assert!(started.elapsed() < TIMEOUT * 6, "round {number}");
    }
    cluster.shutdown().await;
    stale
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn no_read_is_stale_when_a_voter_restarts_between_the_cut_and_the_write() {
    assert_eq!(rounds(ReadMethod::ReadIndex, 9).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_read_of_a_members_own_value_without_staleness_is_stale() {
    assert_eq!(rounds(ReadMethod::NoStaleness, 6).await, 0);
}

/// Checks that the tests above can detect a stale read: the same rounds must catch a leader that answers without
/// confirming its leadership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_answers_from_memory_is_caught_by_the_same_rounds() {
    assert!(rounds(ReadMethod::UnconfirmedLeader, 3).await > 0);
}
