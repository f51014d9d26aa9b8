//! rafted-value: a node with replicas and a durable log, and a client process that is not a member of any Raft group.
//!
//! The client reaches the groups with the library's own types: a `GroupClient` over a `QuicTransport`. It uses a
//! `ClientSession`, which gives each command an id, so that a retried command runs only once. The client finds the
//! leader through redirects, and then sends requests directly to the leader, as this benchmark's etcd client does.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use batched_comm::{Endpoint, EndpointConfig, Identity, NodeName};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt};
use rafted_value::encoded::{decode_answer, decode_reply, encode_command, encode_query};
use rafted_value::hosting::UntypedReplica;
use rafted_value::requests::ClientSession;
use rafted_value::routing::{ClusterTag, GroupClient, QuicTransport, Route};
use rafted_value::{Clock, GroupConfig, Replica, Store, SystemClock, Value};
use serde_json::json;

use super::{Client, PeerOptions, Protocol, input, now_us, work};

/// The timeout of one operation.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// At startup, the client writes once to each group. This is the number of those writes in flight.
const FIRST_WRITE_CONCURRENCY: usize = 64;

rafted_value::messages! {
    /// The replicated value, which is like the table of a key-value store.
    #[derive(Default)]
    pub struct Table { rows: BTreeMap<u64, Vec<u8>> }
    pub struct Put { key: u64, bytes: Vec<u8> }
}

impl Value for Table {
    const RUNS_ON_LEADER: bool = false;
    type Command = Put;
    type Reply = bool;
    type Query = u64;
    type Answer = Option<Vec<u8>>;

    fn shares_entries(_: u32) -> bool {
        true
    }

    fn command(&mut self, put: Put) -> bool {
        self.rows.insert(put.key, put.bytes).is_some()
    }

    fn query(&self, key: u64) -> Option<Vec<u8>> {
        self.rows.get(&key).cloned()
    }
}

/// The name of a group.
pub fn group_name(group: usize) -> String {
    format!("bench-{group}")
}

/// Returns the groups' settings. A single group uses the defaults. Several groups use a longer heartbeat interval,
/// because the groups in this benchmark never hibernate (pause their heartbeats while idle). At the default of 50 ms,
/// 2,000 groups with two followers each would send 80,000 heartbeats per second, which would dominate the measurement.
/// An operator with thousands of such groups would raise the interval, too.
fn config(options: &PeerOptions) -> Result<GroupConfig> {
    if options.groups == 1 {
        return Ok(GroupConfig::default());
    }
    let seconds = Duration::from_secs;
    Ok(GroupConfig::default().with_timing(seconds(10), seconds(40), seconds(80))?)
}

/// Binds an endpoint without a separate network thread. The network can share the process's runtime, because that
/// runtime runs no user code that could delay the network.
pub async fn bind(options: &PeerOptions) -> Result<Endpoint> {
    let config = EndpointConfig::new().with_network_thread(false);
    Ok(Endpoint::bind_with(options.address, Identity::load(&options.tls, &options.name)?, config).await?)
}

/// Opens the node's log and its other data.
pub async fn open_store(options: &PeerOptions) -> Result<Store> {
    let name = options.name.as_str();
    match (&options.data, options.protocol) {
        (_, Protocol::RaftInMemory) => Ok(Store::memory(name)),
        (Some(data), _) => Ok(Store::open(data, name).await?),
        (None, _) => bail!("a node with a log needs --data"),
    }
}

/// Runs a node with a replica of every group. The node answers `count` with the statistics of its log.
pub async fn serve(options: &PeerOptions) -> Result<()> {
    let endpoint = bind(options).await?;
    let store = open_store(options).await?;
    let config = config(options)?;
    // Start all groups concurrently, so that their waiting times overlap. Each replica first asks the other nodes
    // whether they know its group, and waits for their answers.
    let starting = (0..options.groups).map(|group| {
        let mut builder = Replica::<Table>::builder(&group_name(group)).config(config.clone());
        // Begin each group's member list at a different node, to spread the leaders over the nodes. The first member
        // creates the group and becomes its leader.
        let members = options.members.iter().cycle().skip(group % options.members.len());
        for member in members.take(options.members.len()) {
            builder = builder.member(&member.name, member.address);
        }
        builder.start(&store, &endpoint)
    });
    let replicas = try_join_all(starting).await?;
    println!("ready {} {}", endpoint.local_address(), now_us());
    let mut input = input();
    while let Some(line) = input.recv().await {
        ensure!(line == "count", "unknown node command {line:?}");
        let log = store.log_stats();
        let applied: u64 = replicas.iter().map(|replica| replica.untyped().applied().get()).sum();
        println!("{}", json!({ "applied": applied, "entries": log.entries, "batches": log.batches }));
    }
    Ok(())
}

/// A client of groups.
#[derive(Clone)]
pub struct RaftClient {
    groups: Arc<Vec<(String, GroupClient)>>,
    next: Arc<AtomicU64>,
    session: ClientSession,
    clock: SystemClock,
}

impl RaftClient {
    pub fn new(groups: Vec<(String, GroupClient)>) -> RaftClient {
        let (next, session) = (Arc::default(), ClientSession::random());
        RaftClient { groups: Arc::new(groups), next, session, clock: SystemClock::default() }
    }

    /// Returns the next group, round-robin.
    fn group(&self) -> &(String, GroupClient) {
        let next = self.next.fetch_add(1, Ordering::Relaxed) as usize;
        &self.groups[next % self.groups.len()]
    }

    /// Waits until every group has answered.
    pub async fn ready(&self) -> Result<()> {
        let writes = futures_util::stream::iter(0..self.groups.len()).map(|_| self.write(0, &[]));
        writes.buffer_unordered(FIRST_WRITE_CONCURRENCY).try_collect().await
    }
}

impl Client for RaftClient {
    async fn write(&self, key: u64, body: &[u8]) -> Result<()> {
        let (group, client) = self.group();
        let open = self.session.open(self.clock.wall(), TIMEOUT).await;
        let command = encode_command::<Table>(&Put { key, bytes: body.to_vec() }, Some(open.id()), 0)?;
        let reply = client.command(group, command, TIMEOUT).await?;
        decode_reply::<Table>(&reply)?;
        Ok(())
    }

    async fn read(&self, key: u64, body: &[u8]) -> Result<()> {
        let (group, client) = self.group();
        let answer = client.query(group, encode_query::<Table>(&key)?, TIMEOUT).await?;
        ensure!(decode_answer::<Table>(&answer)?.as_deref() == Some(body), "key {key} has a wrong value");
        Ok(())
    }
}

/// Runs a client process.
pub async fn connect(options: &PeerOptions) -> Result<()> {
    let client = RaftClient::new(clients(options).await?);
    client.ready().await?;
    work(client).await
}

/// Returns clients of the groups, for a process that is not a node.
pub async fn clients(options: &PeerOptions) -> Result<Vec<(String, GroupClient)>> {
    let endpoint = bind(options).await?;
    for member in &options.members {
        let name: NodeName =
            member.name.parse().with_context(|| format!("{} is not a valid node name", member.name))?;
        endpoint.set_peer(&name, vec![member.address]);
    }
    let nodes: Vec<_> = options.members.iter().map(|member| member.name.clone()).collect();
    let groups = (0..options.groups).map(|group| {
        let name = group_name(group);
        let transport = Arc::new(QuicTransport::to_group(endpoint.clone(), &name));
        let route = Arc::new(Members::new(&options.name, nodes.clone(), None));
        (name, GroupClient::new(route, transport))
    });
    Ok(groups.collect())
}

/// A `Route` to a fixed set of nodes.
pub struct Members {
    here: String,
    nodes: Vec<String>,
    local: Option<UntypedReplica>,
    leader: Mutex<Option<String>>,
}

impl Members {
    pub fn new(here: &str, nodes: Vec<String>, local: Option<UntypedReplica>) -> Members {
        Members { here: here.to_owned(), nodes, local, leader: Mutex::default() }
    }
}

impl Route for Members {
    fn here(&self) -> &str {
        &self.here
    }

    fn local(&self, _group: &str) -> Option<UntypedReplica> {
        self.local.clone()
    }

    fn nodes(&self, _group: &str) -> Vec<String> {
        self.nodes.clone()
    }

    fn identity(&self, _group: &str) -> Option<(ClusterTag, u64)> {
        Some((ClusterTag::default(), 0))
    }

    fn leader(&self, _group: &str) -> Option<String> {
        self.leader.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_leader(&self, _group: &str, node: Option<&str>) {
        let mut leader = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
        // Allocate only if the leader has changed. This method is called after each answer, mostly with the same node.
        if leader.as_deref() != node {
            *leader = node.map(str::to_owned);
        }
    }
}
