//! Measures the cost of commands in a group of three members: the number of rounds, requests between members, log
//! syncs, log bytes and wake-ups of tasks. A *round* is a batch of commands that the leader writes and replicates
//! together. The test runs in virtual time with a fixed seed, so the result is the same on every machine. It fails if a
//! change makes batching less effective.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use checked_locks::Mutex;

use super::single_replica::{Bag, TIMEOUT, lead};
use crate::clock::TokioClock;
use crate::config::GroupConfig;
use crate::disk::faulty::FaultyDisk;
use crate::replica::{ReplicaSpec, UntypedReplica};
use crate::rpc::ClusterTag;
use crate::runtime::{self, Scope};
use crate::sessions::client_session::ClientSession;
use crate::sessions::encoding::encode_command;
use crate::status::Member;
use crate::storage::store::Store;
use crate::storage::wal::WalConfig;
use crate::transport::{Body, BoxFuture, Transport, TransportError};
use crate::value::erased_value::ValueFactory;

/// The limits for 1,000 commands. Each tuple contains the name of a counter, its maximum, and the probable cause if the
/// maximum is exceeded.
///
/// The test prints the measured counts. When you update a limit, set it 25 % above the printed count. For the limit on
/// bytes, 5 % is enough, because the size of the log hardly depends on how commands are batched.
const AT_MOST: [(&str, u64, &str); 5] = [
    ("rounds of the leader", 40, "commands are not batched while a round is in flight (replica/batch_policy.rs)"),
    (
        "requests between members",
        80,
        "commit indexes are sent in separate requests (raft/network/commit_coalescing.rs), or rounds are small",
    ),
    ("syncs of the three logs", 125, "a round takes more than one sync per member, or rounds are small"),
    ("bytes in a member's log", 200_000, "an entry, or the records written with it, have become longer"),
    ("wake-ups of tasks", 4_500, "a command or a round passes through more tasks, or rounds are small"),
];

const SEED: u64 = 7;
const CLIENTS: u64 = 64;
const COMMANDS_EACH: u64 = 32;
const COMMAND_BYTES: usize = 64;
/// The maximum pause of a client before each command. Without pauses, the clients would all send at the same time and
/// fill every round, even if the leader did not batch commands.
const MAX_PAUSE: Duration = Duration::from_millis(5);
/// The one-way latency of the network.
const DELAY: Duration = Duration::from_millis(2);
/// The size of a segment (one file of the log). All entries of the test fit into one segment, so the log never switches
/// to a second one.
const SEGMENT_BYTES: u64 = 1 << 20;

/// The network between the members. It loses nothing, and counts requests.
#[derive(Clone, Default)]
struct CountingNetwork {
    members: Arc<Mutex<BTreeMap<String, UntypedReplica>>>,
    requests: Arc<AtomicU64>,
}

impl Transport for CountingNetwork {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let member = self.members.lock().get(node).cloned();
        Box::pin(async move {
            let member = member.ok_or_else(|| TransportError::NotSent("the member has not started".into()))?;
            tokio::time::sleep(DELAY).await;
            let answer = member.handle(request, timeout).await;
            tokio::time::sleep(DELAY).await;
            Ok(answer)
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

struct GroupMember {
    store: Store,
    replica: UntypedReplica,
}

impl GroupMember {
    async fn start(network: &CountingNetwork, name: &str) -> Self {
        let (disk, log) = (Arc::new(FaultyDisk::default()), WalConfig::default().with_segment_bytes(SEGMENT_BYTES));
        let store = Store::open_simulated_on(disk, Path::new("/data"), name, log, TokioClock::default()).unwrap();
        let replica = store.create_replica("g", 0, Vec::new()).await.unwrap();
        let (cluster, config) = (ClusterTag::default(), GroupConfig::default());
        let spec = ReplicaSpec { group: "g".into(), incarnation: 0, replica, cluster, config, is_alone: false };
        let (factory, transport) = (ValueFactory::of::<Bag>(None), Arc::new(network.clone()));
        let replica = UntypedReplica::start(&store, spec, factory, transport).await.unwrap();
        network.members.lock().insert(name.to_owned(), replica.clone());
        Self { store, replica }
    }

    /// Sends `commands_each` commands from each client to this member, which must be the leader.
    async fn serve(&self, commands_each: u64) {
        let session = ClientSession::random();
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let (replica, clock, session) = (self.replica.clone(), self.store.clock().clone(), session.clone());
            clients.push(runtime::spawn(async move {
                for _ in 0..commands_each {
                    tokio::time::sleep(runtime::random_range(Duration::ZERO..MAX_PAUSE)).await;
                    let open = session.open(clock.wall(), TIMEOUT).await;
                    let command = encode_command::<Bag>(&vec![7; COMMAND_BYTES], Some(open.id()), 0).unwrap();
                    replica.propose(command, TIMEOUT).await.unwrap();
                }
            }));
        }
        for client in clients {
            client.await.unwrap();
        }
    }
}

/// Creates a group of three members. The first member is the leader.
async fn found(network: &CountingNetwork) -> Vec<GroupMember> {
    let (mut members, mut placed) = (Vec::new(), BTreeMap::new());
    for name in ["n1", "n2", "n3"] {
        let member = GroupMember::start(network, name).await;
        let node = member.store.node().node_id;
        placed.insert(member.replica.spec().replica, Member { name: name.into(), node, ..Member::default() });
        members.push(member);
    }
    members[0].replica.initialize(placed).await.unwrap();
    lead(&members[0].replica).await;
    members
}

/// Returns the counts so far, in the order of [`AT_MOST`].
fn totals(scope: &Scope, network: &CountingNetwork, members: &[GroupMember]) -> [u64; AT_MOST.len()] {
    let logs: Vec<_> = members.iter().map(|member| member.store.log_stats()).collect();
    // The leader writes the commands of a round as one batch.
    let rounds = logs[0].batches;
    let syncs = logs.iter().map(|log| log.syncs).sum();
    let bytes = logs.iter().map(|log| log.bytes).sum::<u64>() / logs.len() as u64;
    [rounds, network.requests.load(Ordering::Relaxed), syncs, bytes, scope.polls()]
}

/// Returns the total cost of the clients' commands.
async fn count(scope: Scope) -> [u64; AT_MOST.len()] {
    let network = CountingNetwork::default();
    let members = found(&network).await;
    // Before the first command, the leader asks the members which versions of the value's type they can read. Do not
    // count these requests.
    members[0].serve(1).await;
    let before = totals(&scope, &network, &members);
    members[0].serve(COMMANDS_EACH).await;
    let after = totals(&scope, &network, &members);
    // Break the reference cycle between the network and the members.
    network.members.lock().clear();
    std::array::from_fn(|at| after[at] - before[at])
}

#[tokio::test(start_paused = true)]
async fn a_command_costs_no_more_than_it_did() {
    let scope = Scope::new(SEED);
    let counted = scope.spawn(count(scope.clone())).await.unwrap();
    scope.end();
    let mut exceeded = Vec::new();
    for ((what, at_most, lost), counted) in AT_MOST.into_iter().zip(counted) {
        let cost = counted * 1_000 / (CLIENTS * COMMANDS_EACH);
        println!("1,000 commands: {cost} {what}, at most {at_most}");
        if !(1..=at_most).contains(&cost) {
            exceeded.push(format!("{cost} {what}, expected 1 to {at_most}; probable cause: {lost}"));
        }
    }
    let told = exceeded.join("\n");
    assert!(exceeded.is_empty(), "1,000 commands cost\n{told}\nRaise a limit only if the change is worth it.");
}
