//! Tests that user code can panic anywhere, or run for a long time, without harming its replica or other groups.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rafted_value::encoded::{decode_answer, decode_reply, encode_command, encode_query};
use rafted_value::error::{NotHappened, QueryError};
use rafted_value::hosting::{ReplicaSpec, UntypedReplica, ValueFactory};
use rafted_value::limits::MAX_QUERY_BYTES;
use rafted_value::routing::ClusterTag;
use rafted_value::{Clock, CommandError, GroupConfig, PieceError, PieceWriter, Role, SystemClock, Value};

use crate::cluster::{Cluster, GROUP, TIMEOUT, eventually};
use crate::telemetry::{collect_warnings, recorded, was_reported};

const THREE: [&str; 3] = ["n1", "n2", "n3"];

/// The number of panics in `clone` and in `write_pieces`. The counters are static, because a value has no other way to
/// reach its test. Each counter is used by only one test.
static PANICS_IN_CLONE: AtomicU64 = AtomicU64::new(0);
static PANICS_IN_WRITE: AtomicU64 = AtomicU64::new(0);
/// Unblocks `Command::HoldOn` when set.
static RELEASED: AtomicBool = AtomicBool::new(false);
/// Unblocks `Query::HoldOn` when set.
static QUERIES_RELEASED: AtomicBool = AtomicBool::new(false);

rafted_value::messages! {
    pub enum Command { Add, Panic, AddThenPanic, PanicInDrop, PanicIn(Option<Snapshotting>), Block(u64), HoldOn }
    /// Where the value panics during a snapshot: in `clone` or in `write_pieces`.
    pub enum Snapshotting { Clone, Write }
    pub enum Query { Count, Panic, HoldOn }
}

#[derive(Debug, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Misbehaving {
    count: u64,
    panics_in: Option<Snapshotting>,
}

impl Clone for Misbehaving {
    fn clone(&self) -> Self {
        if self.panics_in == Some(Snapshotting::Clone) {
            PANICS_IN_CLONE.fetch_add(1, Ordering::SeqCst);
            panic!("asked to panic in clone");
        }
        Self { count: self.count, panics_in: self.panics_in.clone() }
    }
}

impl Drop for Misbehaving {
    fn drop(&mut self) {
        // A test asks for this panic by creating a value whose `count` is `MARKED`. All other values must not panic,
        // because other tests in this process drop their values at any time.
        assert!(self.count < MARKED || std::thread::panicking(), "asked to panic in drop");
    }
}

const MARKED: u64 = 1 << 40;

impl Value for Misbehaving {
    const RUNS_ON_LEADER: bool = false;
    type Command = Command;
    type Reply = u64;
    type Query = Query;
    type Answer = u64;

    fn command(&mut self, command: Command) -> u64 {
        match command {
            Command::Add => self.count += 1,
            Command::Panic => panic!("as asked"),
            Command::AddThenPanic => {
                self.count += 1;
                panic!("as asked")
            }
            Command::PanicInDrop => drop(Misbehaving { count: MARKED, panics_in: None }),
            Command::PanicIn(panics_in) => self.panics_in = panics_in,
            Command::HoldOn => drop(hold_on(&RELEASED)),
            Command::Block(millis) => std::thread::sleep(Duration::from_millis(millis)),
        }
        self.count
    }

    fn query(&self, query: Query) -> u64 {
        match query {
            Query::Count => self.count,
            Query::Panic => panic!("as asked"),
            Query::HoldOn => u64::from(hold_on(&QUERIES_RELEASED)),
        }
    }

    fn write_pieces(&self, pieces: &mut PieceWriter<'_>) -> Result<(), PieceError> {
        if self.panics_in == Some(Snapshotting::Write) {
            PANICS_IN_WRITE.fetch_add(1, Ordering::SeqCst);
            panic!("asked to panic in write_pieces");
        }
        pieces.write(self)
    }
}

/// Blocks until `released` is set, but for at most `TIMEOUT`. Returns whether `released` was set.
fn hold_on(released: &AtomicBool) -> bool {
    let since = Instant::now();
    while !released.load(Ordering::SeqCst) && since.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(1));
    }
    released.load(Ordering::SeqCst)
}

/// Creates another group on a node's storage, with this node as the only member.
async fn lone(cluster: &Cluster, node: &str, group: &str) -> UntypedReplica {
    let store = &cluster.nodes[node].store;
    let replica = store.create_replica(group, 0, Vec::new()).await.unwrap();
    let spec = ReplicaSpec {
        group: group.into(),
        incarnation: 0,
        replica,
        cluster: ClusterTag::default(),
        config: GroupConfig::default(),
        is_alone: false,
    };
    let factory = ValueFactory::of::<Misbehaving>(None).called(group);
    let lone = UntypedReplica::start(store, spec, factory, cluster.hub.transport(node)).await.unwrap();
    lone.initialize([(replica, cluster.member(node))].into()).await.unwrap();
    eventually("the only member becomes the leader", || lone.status().role == Role::Leader).await;
    lone
}

async fn send(cluster: &Cluster, command: Command) -> Result<u64, CommandError> {
    let open = cluster.session.open(SystemClock::default().wall(), TIMEOUT).await;
    let bytes = encode_command::<Misbehaving>(&command, Some(open.id()), 0).unwrap();
    let reply = cluster.client("n1").command(GROUP, bytes, TIMEOUT).await?;
    Ok(decode_reply::<Misbehaving>(&reply).unwrap())
}

async fn count(cluster: &Cluster, at: &str) -> u64 {
    let query = encode_query::<Misbehaving>(&Query::Count).unwrap();
    decode_answer::<Misbehaving>(&cluster.nodes[at].replica.read_any(query).await.unwrap()).unwrap()
}

async fn all_live(cluster: &Cluster, expected: u64) {
    for name in THREE {
        let deadline = Instant::now() + TIMEOUT;
        while count(cluster, name).await != expected {
            assert!(Instant::now() < deadline, "{name} has the count {}, not {expected}", count(cluster, name).await);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_ne!(cluster.nodes[name].replica.status().role, Role::Stopped, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panics_in_commands_queries_and_destructors_are_answered_on_every_replica() {
    let cluster = Cluster::durable_as(&THREE, GroupConfig::default(), ValueFactory::of::<Misbehaving>(None)).await;
    send(&cluster, Command::Add).await.unwrap();
    for (command, expected) in [(Command::Panic, "as asked"), (Command::PanicInDrop, "asked to panic in drop")] {
        let error = send(&cluster, command).await.unwrap_err();
        assert!(matches!(&error, CommandError::Failed(message) if message.contains(expected)), "{error}");
    }
    let query = encode_query::<Misbehaving>(&Query::Panic).unwrap();
    let error = cluster.client("n2").query(GROUP, query.clone(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, QueryError::Failed(_)), "{error}");
    for name in THREE {
        let replica = &cluster.nodes[name].replica;
        assert!(matches!(replica.read_any(query.clone()).await, Err(QueryError::Failed(_))));
        let bounded = replica.read_with_staleness(query.clone(), Duration::ZERO, TIMEOUT).await;
        assert!(matches!(bounded, Err(QueryError::Failed(_))));
    }
    assert_eq!(send(&cluster, Command::Add).await.unwrap(), 2);
    all_live(&cluster, 2).await;

    // A command keeps the changes that it made before its panic.
    assert!(matches!(send(&cluster, Command::AddThenPanic).await, Err(CommandError::Failed(_))));
    all_live(&cluster, 3).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_that_panics_when_it_is_copied_for_a_snapshot_gets_none_and_lives() {
    gets_no_snapshot_and_lives(Snapshotting::Clone, &PANICS_IN_CLONE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_value_that_panics_when_it_is_written_for_a_snapshot_gets_none_and_lives() {
    gets_no_snapshot_and_lives(Snapshotting::Write, &PANICS_IN_WRITE).await;
}

async fn gets_no_snapshot_and_lives(panics_in: Snapshotting, panics: &AtomicU64) {
    let config = GroupConfig::default().with_snapshot_after_entries(10).unwrap();
    let mut cluster = Cluster::durable_as(&THREE, config, ValueFactory::of::<Misbehaving>(None)).await;
    send(&cluster, Command::PanicIn(Some(panics_in))).await.unwrap();
    for n in 1..=60 {
        assert_eq!(send(&cluster, Command::Add).await.unwrap(), n);
    }
    all_live(&cluster, 60).await;
    for name in THREE {
        assert_eq!(cluster.nodes[name].replica.status().snapshot, None, "{name}");
    }
    eventually("the value has panicked", || panics.load(Ordering::SeqCst) > 0).await;
    send(&cluster, Command::PanicIn(None)).await.unwrap();
    // Restart all nodes. No data is lost without snapshots, because the log still has all commands.
    for name in THREE {
        cluster.stop(name).await;
    }
    for name in THREE {
        cluster.start_as(name, ValueFactory::of::<Misbehaving>(None)).await.unwrap();
    }
    assert_eq!(send(&cluster, Command::Add).await.unwrap(), 61);
    all_live(&cluster, 61).await;
    let snapshots = || THREE.iter().all(|name| cluster.nodes[*name].replica.status().snapshot.is_some());
    send(&cluster, Command::Add).await.unwrap();
    eventually("snapshots are taken again", snapshots).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_is_answered_while_a_longer_one_of_its_round_runs() {
    let cluster = Cluster::durable_as(&THREE, GroupConfig::default(), ValueFactory::of::<Misbehaving>(None)).await;
    let lone = lone(&cluster, "n1", "lone").await;
    let ask = async |query| {
        let answer = lone.read(encode_query::<Misbehaving>(&query).unwrap(), 2 * TIMEOUT).await.unwrap();
        decode_answer::<Misbehaving>(&answer).unwrap()
    };
    let quick = async {
        assert_eq!(ask(Query::Count).await, 0);
        QUERIES_RELEASED.store(true, Ordering::SeqCst);
    };
    // The leader confirms queries in batches, one batch per ReadIndex round. The first query starts a round alone, so
    // the other two share the next round.
    let (_, (), was_released) = tokio::join!(ask(Query::Count), quick, ask(Query::HoldOn));
    assert_eq!(was_released, 1);
    lone.shutdown().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_command_delays_neither_other_groups_nor_the_heartbeats_of_its_own() {
    let cluster = Cluster::durable_as(&THREE, GroupConfig::default(), ValueFactory::of::<Misbehaving>(None)).await;
    send(&cluster, Command::Add).await.unwrap();
    let leader = cluster.wait_leader().await;
    let before = cluster.nodes[&leader].replica.status();
    let other = lone(&cluster, &leader, "other").await;
    // Block for five times the maximum election timeout.
    let blocked = Duration::from_millis(1_500);
    let started = Instant::now();
    let long = send(&cluster, Command::Block(1_500));
    let others = async {
        let (mut done, mut waiting) = (0, tokio::task::JoinSet::new());
        while started.elapsed() < blocked {
            // More stale reads wait for the long command than the node has threads.
            for _ in 0..if done < 20 { 50 } else { 0 } {
                let (replica, query) =
                    (cluster.nodes[&leader].replica.clone(), encode_query::<Misbehaving>(&Query::Count));
                waiting.spawn(async move { replica.read_any(query.unwrap()).await.unwrap() });
            }
            let command = encode_command::<Misbehaving>(&Command::Add, None, 0).unwrap();
            other.propose(command, TIMEOUT).await.unwrap();
            done += 1;
        }
        waiting.join_all().await;
        done
    };
    let (outcome, done) = tokio::join!(long, others);
    outcome.unwrap();
    assert!(started.elapsed() >= blocked);
    assert!(done >= 20, "the other group ran only {done} commands meanwhile");
    let after = cluster.nodes[&leader].replica.status();
    assert_eq!((after.term, after.role), (before.term, Role::Leader), "the long command must not cause an election");
    other.shutdown().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_takes_long_is_reported_while_it_runs_with_its_groups_name() {
    collect_warnings();
    let recorded = recorded();
    let slow_applies = |group: &'static [(&'static str, &'static str)]| {
        recorded.number("rafted_value_slow_applies_total", group).unwrap_or(0)
    };
    let cluster = Cluster::durable_as(&["n1"], GroupConfig::default(), ValueFactory::of::<Misbehaving>(None)).await;
    let slow = lone(&cluster, "n1", "slow").await;
    let quick = lone(&cluster, "n1", "quick").await;
    let add = encode_command::<Misbehaving>(&Command::Add, None, 0).unwrap();
    quick.propose(add, TIMEOUT).await.unwrap();
    let command = encode_command::<Misbehaving>(&Command::HoldOn, None, 0).unwrap();
    let reported = eventually("the slow command is reported", || {
        slow_applies(&[("type", "slow")]) > 0 && was_reported(&["warning", "group=slow", "is slow"])
    });
    tokio::select! {
        _ = slow.propose(command, TIMEOUT) => panic!("the command ended before it was reported"),
        () = reported => RELEASED.store(true, Ordering::SeqCst),
    }
    assert!(!was_reported(&["group=quick", "is slow"]), "the quick group was reported");
    assert_eq!(slow_applies(&[("type", "quick")]), 0);
    slow.shutdown().await;
    quick.shutdown().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_is_too_large_is_refused_before_it_is_sent() {
    let config = GroupConfig::default().with_max_command_bytes(64).unwrap();
    let cluster = Cluster::durable_as(&THREE, config, ValueFactory::of::<Misbehaving>(None)).await;
    send(&cluster, Command::Add).await.unwrap();
    let (leader, last) =
        (cluster.wait_leader().await, |name: &str| cluster.nodes[name].replica.status().last_log_index);
    let follower = THREE.iter().find(|name| **name != leader).unwrap();
    let sent = cluster.hub.sent(follower, &leader);
    let before = last(&leader);
    let long = bytes::Bytes::from(vec![0; 1_000]);
    let error = cluster.client(follower).command(GROUP, long, TIMEOUT).await.unwrap_err();
    let CommandError::NotHappened(NotHappened::TooLarge { max_bytes: 64, .. }) = &error else { panic!("{error}") };
    assert_eq!(cluster.hub.sent(follower, &leader), sent, "the command must not be sent");
    assert_eq!(last(&leader), before, "the command must not be logged");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_that_is_too_large_is_refused_before_it_is_sent_and_by_every_replica() {
    let cluster = Cluster::durable_as(&THREE, GroupConfig::default(), ValueFactory::of::<Misbehaving>(None)).await;
    let leader = cluster.wait_leader().await;
    let follower = THREE.iter().find(|name| **name != leader).unwrap();
    let long = bytes::Bytes::from(vec![0; MAX_QUERY_BYTES + 1]);
    let too_large = NotHappened::TooLarge { bytes: MAX_QUERY_BYTES + 1, max_bytes: MAX_QUERY_BYTES };
    let client = cluster.client(follower);
    let refused = client.query(GROUP, long.clone(), TIMEOUT).await;
    assert_eq!(refused, Err(too_large.clone().into()));
    let refused = client.query_with_staleness(GROUP, long.clone(), TIMEOUT, TIMEOUT).await;
    assert_eq!(refused, Err(too_large.clone().into()));
    // The replica also refuses the query if the caller bypasses the client.
    let replica = &cluster.nodes[&leader].replica;
    assert_eq!(replica.read(long.clone(), TIMEOUT).await, Err(QueryError::from(too_large.clone()).into()));
    assert_eq!(replica.read_any(long.clone()).await, Err(too_large.clone().into()));
    assert_eq!(replica.read_with_staleness(long, TIMEOUT, TIMEOUT).await, Err(too_large.into()));
    // A query of exactly the maximum size is accepted. It fails only because the value cannot decode it.
    let short = bytes::Bytes::from(vec![0xFF; MAX_QUERY_BYTES]);
    assert!(matches!(client.query(GROUP, short, TIMEOUT).await, Err(QueryError::Failed(_))));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_without_an_id_that_takes_long_has_all_of_its_callers_time() {
    let cluster = Cluster::durable_as(&THREE, GroupConfig::default(), ValueFactory::of::<Misbehaving>(None)).await;
    let leader = cluster.wait_leader().await;
    for at in THREE {
        // The command takes 1.3 s. If it had an id, the client would retry it after 1 s. It has no id, so the client
        // must keep waiting for the first attempt.
        let command = encode_command::<Misbehaving>(&Command::Block(1_300), None, 0).unwrap();
        let outcome = cluster.client(at).command(GROUP, command, TIMEOUT).await;
        assert!(outcome.is_ok(), "sent from {at} to the leader {leader}: {outcome:?}");
    }
    cluster.shutdown().await;
}
