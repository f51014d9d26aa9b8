//! Tests how the groups of one node share its window of rounds (`runtime/round_window.rs`). The tests run in virtual
//! time with a fixed seed, so the counts are the same on every machine.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use checked_locks::Mutex;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::single_replica::{Bag, TIMEOUT, lead, start};
use crate::clock::{Clock, TokioClock};
use crate::config::GroupConfig;
use crate::disk::faulty::FaultyDisk;
use crate::replica::{ReplicaSpec, UntypedReplica, batch_policy};
use crate::rpc::{ClusterTag, peek};
use crate::runtime::{self, Scope};
use crate::sessions::encoding::encode_command;
use crate::status::Member;
use crate::storage::store::Store;
use crate::storage::wal::WalConfig;
use crate::transport::{Body, BoxFuture, Transport, TransportError};
use crate::value::LogTime;
use crate::value::erased_value::ValueFactory;

const SEED: u64 = 7;
const GROUPS: usize = 32;
const CLIENTS: u32 = 96;
const COMMANDS_EACH: u32 = 16;
/// How long a request between members occupies the followers. They handle one request at a time.
const REQUEST_TIME: Duration = Duration::from_millis(1);
const SEGMENT_BYTES: u64 = 1 << 20;

/// In virtual time, no task ever waits for the processor. This clock imitates such waits: each reading advances it by
/// `delay`.
#[derive(Default)]
struct DelayedClock {
    clock: TokioClock,
    delay: Duration,
    readings: AtomicU32,
}

impl Clock for DelayedClock {
    fn wall(&self) -> LogTime {
        self.clock.wall()
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic() + self.delay * self.readings.fetch_add(1, Relaxed)
    }
}

/// Passes one request at a time to the replicas, and counts the requests.
#[derive(Default)]
struct SlowFollowers {
    /// The replicas, by the names of their node and their group.
    replicas: Mutex<BTreeMap<(String, String), UntypedReplica>>,
    turn: Arc<tokio::sync::Mutex<()>>,
    requests: AtomicU32,
}

impl Transport for SlowFollowers {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        self.requests.fetch_add(1, Relaxed);
        let replica = self.replicas.lock().get(&(node.to_owned(), peek(&request).unwrap().group)).cloned();
        let turn = self.turn.clone();
        Box::pin(async move {
            let replica = replica.ok_or_else(|| TransportError::NotSent("the test has ended".into()))?;
            let turn = turn.lock().await;
            tokio::time::sleep(REQUEST_TIME).await;
            drop(turn);
            Ok(replica.handle(request, timeout).await)
        })
    }

    fn call_with_body(
        &self,
        _: &str,
        _: Bytes,
        _: Box<dyn Body>,
        _: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        Box::pin(async { Err(TransportError::NotSent("no member should need a snapshot in this test".into())) })
    }
}

async fn command(leader: &UntypedReplica) {
    leader.propose(encode_command::<Bag>(&vec![7], None, 0).unwrap(), TIMEOUT).await.unwrap();
}

/// Creates a group with a replica in each store, and returns its leader, which is in the first store.
async fn found(group: &str, stores: &[Store], network: &Arc<SlowFollowers>) -> UntypedReplica {
    // Heartbeats are rare, so that they do not add to the count.
    let seconds = Duration::from_secs;
    let config = GroupConfig::default().with_timing(seconds(100), seconds(400), seconds(800)).unwrap();
    let (mut members, mut replicas) = (BTreeMap::new(), Vec::new());
    for store in stores {
        let (replica, node) = (store.create_replica(group, 0, Vec::new()).await.unwrap(), store.node());
        let (cluster, config) = (ClusterTag::default(), config.clone());
        let spec = ReplicaSpec { group: group.into(), incarnation: 0, replica, cluster, config, is_alone: false };
        let started = UntypedReplica::start(store, spec, ValueFactory::of::<Bag>(None), network.clone()).await.unwrap();
        network.replicas.lock().insert((node.name.clone(), group.into()), started.clone());
        members.insert(replica, Member { name: node.name, node: node.node_id, ..Member::default() });
        replicas.push(started);
    }
    replicas[0].initialize(members).await.unwrap();
    lead(&replicas[0]).await;
    // Let the leader learn how short a round is on a calm node.
    for _ in 0..3 {
        command(&replicas[0]).await;
    }
    replicas.swap_remove(0)
}

/// Sends commands to random groups, whose leaders are all on one node. That node's tasks seem to wait for `delay`
/// before they run. Returns the requests between members per 1,000 commands, and whether the window was ever full.
async fn requests_with(delay: Duration) -> (u32, bool) {
    let stores = [("n1", delay), ("n2", Duration::ZERO), ("n3", Duration::ZERO)].map(|(name, delay)| {
        let (disk, log) = (Arc::new(FaultyDisk::default()), WalConfig::default().with_segment_bytes(SEGMENT_BYTES));
        Store::open_simulated_on(disk, Path::new("/data"), name, log, DelayedClock { delay, ..Default::default() })
            .unwrap()
    });
    let (network, mut leaders) = (Arc::<SlowFollowers>::default(), Vec::new());
    for group in 0..GROUPS {
        leaders.push(found(&format!("g{group}"), &stores, &network).await);
    }
    let before = network.requests.load(Relaxed);
    let clients = (0..CLIENTS).map(|_| {
        let (leaders, window) = (leaders.clone(), stores[0].round_window().clone());
        runtime::spawn(async move {
            let mut was_full = false;
            for _ in 0..COMMANDS_EACH {
                command(&leaders[runtime::random_range(0..GROUPS)]).await;
                was_full |= window.is_full();
            }
            was_full
        })
    });
    let was_full = try_join_all(clients).await.unwrap().contains(&true);
    // Break the reference cycle between the network and the replicas.
    network.replicas.lock().clear();
    ((network.requests.load(Relaxed) - before) * 1_000 / (CLIENTS * COMMANDS_EACH), was_full)
}

#[tokio::test(start_paused = true)]
async fn groups_take_turns_only_on_a_saturated_node_and_then_need_fewer_requests() {
    let scope = Scope::new(SEED);
    let (calm, was_full) = scope.spawn(requests_with(Duration::ZERO)).await.unwrap();
    let (saturated, _) = scope.spawn(requests_with(Duration::from_micros(200))).await.unwrap();
    scope.end();
    println!("1,000 commands: {calm} requests between members on a calm node, {saturated} on a saturated one");
    assert!(!was_full, "slow followers alone must not narrow the window");
    assert!(saturated * 3 <= calm * 2, "{saturated} requests instead of {calm}: the window saves less than a third");
}

#[tokio::test(start_paused = true)]
async fn a_command_bypasses_a_window_that_stays_full_and_widens_it() {
    let store = Store::memory_simulated("n1");
    let leader = start(&store, "g").await;
    command(&leader).await;
    let _of_other_groups = store.round_window().saturate();
    let began = Instant::now();
    command(&leader).await;
    assert!(began.elapsed() >= batch_policy::MAX_WAIT);
    for _ in 0..3 {
        command(&leader).await;
    }
    assert!(began.elapsed() < 2 * batch_policy::MAX_WAIT, "{:?}", began.elapsed());
}
