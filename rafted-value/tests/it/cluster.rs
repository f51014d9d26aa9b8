//! A test cluster: one group that replicates a `Journal`. Each node has its own store, and all nodes run in this
//! process.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rafted_value::encoded::{decode_answer, decode_reply, encode_command, encode_query};
use rafted_value::error::{QueryError, StartError, StoreError};
use rafted_value::hosting::{ReplicaSpec, UntypedReplica, ValueFactory};
use rafted_value::requests::ClientSession;
use rafted_value::routing::{ClusterTag, GroupClient, Route};
use rafted_value::{
    Clock, CommandError, GroupConfig, LogTime, Member, ReplicaId, Role, Store, SystemClock, TokioClock, Value,
};
use tokio::time::Instant;

use crate::hub::Hub;

pub const GROUP: &str = "counter";
pub const TIMEOUT: Duration = Duration::from_secs(20);
testkit::waits!(TIMEOUT, interval_ms = 5);

rafted_value::messages! {
    /// Keeps all added numbers in order, so that tests can detect reordered or duplicated commands.
    #[derive(Default)]
    pub struct Journal { pub added: Vec<i64>, pub padding: Vec<u8> }
    pub enum Command { Add(i64), Pad(u64), Panic }
    pub enum Query { All, Panic }
}

impl Value for Journal {
    type Command = Command;
    type Reply = u64;
    type Query = Query;
    type Answer = Vec<i64>;

    fn command(&mut self, command: Command) -> u64 {
        match command {
            Command::Add(n) => self.added.push(n),
            Command::Pad(bytes) => self.padding = vec![7; bytes as usize],
            Command::Panic => panic!("as asked"),
        }
        self.added.len() as u64
    }

    fn query(&self, query: Query) -> Vec<i64> {
        match query {
            Query::All => self.added.clone(),
            Query::Panic => panic!("as asked"),
        }
    }
}

/// Whether the test runs in virtual time, which stands still while a thread sleeps.
pub fn is_virtual() -> bool {
    let before = Instant::now();
    std::thread::sleep(Duration::from_micros(1));
    before == Instant::now()
}

/// Returns the time of the nodes' wall clocks.
pub fn wall() -> LogTime {
    if is_virtual() { TokioClock::default().wall() } else { SystemClock::default().wall() }
}

/// Opens the store in `dir`, or in memory. Retries while a task of a stopped replica still holds the directory's lock.
pub async fn open(dir: Option<PathBuf>, name: &str) -> Result<Store, StoreError> {
    let open = async || match (&dir, is_virtual()) {
        (Some(dir), true) => Store::open_simulated(dir, name, Default::default()).await,
        (Some(dir), false) => Store::open(dir, name).await,
        (None, true) => Ok(Store::memory_simulated(name)),
        (None, false) => Ok(Store::memory(name)),
    };
    let unlocked = async || Some(open().await).filter(|opened| !matches!(opened, Err(StoreError::Locked { .. })));
    WAIT.until("the directory is unlocked", unlocked).await
}

pub struct Node {
    pub name: String,
    pub store: Store,
    pub replica: UntypedReplica,
}

/// The clocks of the nodes that do not use the machine's clocks.
enum CustomClock {
    /// The name of one node, and its clock.
    OfNode(String, Arc<dyn Clock>),
    /// All nodes run in virtual time.
    Virtual(TokioClock),
}

pub struct Cluster {
    pub hub: Hub,
    pub nodes: BTreeMap<String, Node>,
    pub session: ClientSession,
    dirs: Option<tempfile::TempDir>,
    /// The nodes that use an in-memory store even if `dirs` is set.
    without_disk: &'static [&'static str],
    config: GroupConfig,
    clock: Option<CustomClock>,
}

impl Cluster {
    /// Creates a group with the members `names`, in memory.
    pub async fn memory(names: &[&str]) -> Self {
        Self::form(names, None, GroupConfig::default(), ValueFactory::of::<Journal>(None), None).await
    }

    /// Creates a group with the members `names`, in memory. The node `with_clock` uses `clock`.
    pub async fn memory_with_clock(names: &[&str], with_clock: &str, clock: Arc<dyn Clock>) -> Self {
        let clock = Some(CustomClock::OfNode(with_clock.to_owned(), clock));
        Self::form(names, None, GroupConfig::default(), ValueFactory::of::<Journal>(None), clock).await
    }

    /// Creates a group with the members `names`, in memory and in virtual time.
    pub async fn in_virtual_time(names: &[&str], clock: TokioClock) -> Self {
        let clock = Some(CustomClock::Virtual(clock));
        Self::form(names, None, GroupConfig::default(), ValueFactory::of::<Journal>(None), clock).await
    }

    /// Creates a group with the members `names`, each with a data directory on disk.
    pub async fn durable(names: &[&str], config: GroupConfig) -> Self {
        Self::durable_as(names, config, ValueFactory::of::<Journal>(None)).await
    }

    /// Like [`Cluster::durable`], but the nodes in `without_disk` use in-memory stores. This includes nodes that start
    /// later.
    pub async fn mixed(names: &[&str], without_disk: &'static [&'static str], config: GroupConfig) -> Self {
        let (dirs, factory) = (Some(tempfile::tempdir().unwrap()), ValueFactory::of::<Journal>(None));
        Self::form_with(names, dirs, without_disk, config, factory, None).await
    }

    /// Like [`Cluster::durable`], but replicates the value that `factory` creates instead of a `Journal`.
    pub async fn durable_as(names: &[&str], config: GroupConfig, factory: ValueFactory) -> Self {
        Self::form(names, Some(tempfile::tempdir().unwrap()), config, factory, None).await
    }

    async fn form(
        names: &[&str],
        dirs: Option<tempfile::TempDir>,
        config: GroupConfig,
        factory: ValueFactory,
        clock: Option<CustomClock>,
    ) -> Self {
        Self::form_with(names, dirs, &[], config, factory, clock).await
    }

    async fn form_with(
        names: &[&str],
        dirs: Option<tempfile::TempDir>,
        without_disk: &'static [&'static str],
        config: GroupConfig,
        factory: ValueFactory,
        clock: Option<CustomClock>,
    ) -> Self {
        let session = ClientSession::random();
        let (hub, nodes) = (Hub::default(), BTreeMap::new());
        let mut cluster = Self { hub, nodes, session, dirs, without_disk, config, clock };
        for name in names {
            cluster.start_as(name, factory.clone()).await.unwrap();
        }
        let members = cluster.nodes.values().map(|node| (node.replica.spec().replica, cluster.member(&node.name)));
        let members: BTreeMap<ReplicaId, Member> = members.collect();
        cluster.nodes[names[0]].replica.initialize(members).await.unwrap();
        cluster
    }

    pub fn member(&self, name: &str) -> Member {
        let node = self.nodes[name].store.node().node_id;
        Member { name: name.to_owned(), node, zone: String::new(), decided_at: 0, addresses: Vec::new() }
    }

    pub fn dir(&self, name: &str) -> Option<PathBuf> {
        self.dirs.as_ref().filter(|_| !self.without_disk.contains(&name)).map(|dirs| dirs.path().join(name))
    }

    /// Starts a node. If the node has a data directory, it resumes from the data there.
    pub async fn start(&mut self, name: &str) {
        self.start_as(name, ValueFactory::of::<Journal>(None)).await.unwrap();
    }

    /// Like [`Cluster::start`], but replicates the value that `factory` creates instead of a `Journal`.
    pub async fn start_as(&mut self, name: &str, factory: ValueFactory) -> Result<(), StartError> {
        let store = match &self.clock {
            Some(CustomClock::OfNode(node, clock)) if node == name => Store::memory_with_clock(name, clock.clone()),
            Some(CustomClock::Virtual(clock)) => Store::memory_simulated_with_clock(name, clock.clone()),
            _ => open(self.dir(name), name).await.unwrap(),
        };
        let stored = store.replicas().into_iter().find(|stored| stored.group == GROUP);
        let replica = match stored {
            Some(stored) => stored.replica,
            None => store.create_replica(GROUP, 0, Vec::new()).await.unwrap(),
        };
        let spec = ReplicaSpec {
            group: GROUP.into(),
            incarnation: 0,
            replica,
            cluster: ClusterTag::default(),
            config: self.config.clone(),
            is_alone: false,
        };
        let started = UntypedReplica::start(&store, spec, factory, self.hub.transport(name)).await;
        let replica = match started {
            Ok(replica) => replica,
            Err(error) => {
                store.close().await;
                return Err(error);
            }
        };
        self.hub.attach(name, replica.clone());
        self.nodes.insert(name.to_owned(), Node { name: name.to_owned(), store, replica });
        Ok(())
    }

    /// Stops a node, and keeps its data directory.
    pub async fn stop(&mut self, name: &str) {
        self.hub.detach(name, GROUP);
        let node = self.nodes.remove(name).unwrap();
        node.replica.shutdown().await;
        node.store.close().await;
    }

    pub fn names(&self) -> Vec<String> {
        self.nodes.keys().cloned().collect()
    }

    pub fn leader(&self) -> Option<String> {
        let leads = |node: &&Node| node.replica.status().role == Role::Leader;
        let newest = self.nodes.values().filter(leads).max_by_key(|node| node.replica.status().term);
        newest.map(|node| node.name.clone())
    }

    pub async fn wait_leader(&self) -> String {
        eventually("a leader", || self.leader().is_some()).await;
        self.leader().unwrap()
    }

    /// Makes a node the leader.
    pub async fn lead(&self, name: &str) {
        let deadline = Instant::now() + TIMEOUT;
        let leads = || self.nodes[name].replica.status().role == Role::Leader;
        while !leads() {
            assert!(Instant::now() < deadline, "{name} did not become the leader in time");
            if let Some(leader) = self.leader() {
                // Ignore errors, because the loop retries. The transfer may time out, and is refused while the node is
                // missing entries.
                let _ = self.nodes[&leader].replica.transfer_leader(self.nodes[name].replica.spec().replica).await;
            }
            let mut changes = self.nodes[name].replica.status_changes();
            let taken_over = async { while !leads() && changes.changed().await {} };
            let _ = tokio::time::timeout(Duration::from_secs(1), taken_over).await;
        }
    }

    pub fn client(&self, here: &str) -> GroupClient {
        let route = HubRoute {
            hub: self.hub.clone(),
            here: here.to_owned(),
            nodes: ["n1", "n2", "n3", "n4", "n5", "n6", "n7"].map(str::to_owned).to_vec(),
            leader: Mutex::new(None),
        };
        GroupClient::new(Arc::new(route), self.hub.transport(here))
    }

    pub async fn add(&self, here: &str, n: i64) -> Result<u64, CommandError> {
        self.command(here, Command::Add(n)).await
    }

    pub async fn command(&self, here: &str, command: Command) -> Result<u64, CommandError> {
        let open = self.session.open(wall(), TIMEOUT).await;
        let bytes = encode_command::<Journal>(&command, Some(open.id()), 0).unwrap();
        let reply = self.client(here).command(GROUP, bytes, TIMEOUT).await?;
        Ok(decode_reply::<Journal>(&reply).unwrap())
    }

    pub async fn all(&self, here: &str) -> Result<Vec<i64>, QueryError> {
        let query = encode_query::<Journal>(&Query::All).unwrap();
        let answer = self.client(here).query(GROUP, query, TIMEOUT).await?;
        Ok(decode_answer::<Journal>(&answer).unwrap())
    }

    /// Returns all numbers from the local replica of the node `here`. The result may be stale.
    pub async fn any(&self, here: &str) -> Result<Vec<i64>, QueryError> {
        let query = encode_query::<Journal>(&Query::All).unwrap();
        let answer = self.nodes[here].replica.read_any(query).await?;
        Ok(decode_answer::<Journal>(&answer).unwrap())
    }

    pub fn local(&self, name: &str) -> Vec<i64> {
        self.nodes[name].replica.read_local(|journal: &Journal, _| journal.added.clone()).unwrap()
    }

    pub async fn shutdown(mut self) {
        for name in self.names() {
            self.stop(&name).await;
        }
    }
}

struct HubRoute {
    hub: Hub,
    here: String,
    nodes: Vec<String>,
    leader: Mutex<Option<String>>,
}

impl Route for HubRoute {
    fn here(&self) -> &str {
        &self.here
    }
    fn local(&self, group: &str) -> Option<UntypedReplica> {
        self.hub.find(&self.here, group)
    }
    fn nodes(&self, _group: &str) -> Vec<String> {
        self.nodes.clone()
    }
    fn identity(&self, _group: &str) -> Option<(ClusterTag, u64)> {
        Some((ClusterTag::default(), 0))
    }
    fn leader(&self, _group: &str) -> Option<String> {
        self.leader.lock().clone()
    }
    fn set_leader(&self, _group: &str, node: Option<&str>) {
        *self.leader.lock() = node.map(str::to_owned);
    }
}
