//! Runs nodes with agents in the test's own process, without HTTP.
//!
//! The nodes use a simulated network and tokio's virtual clock, under `#[tokio::test(start_paused = true)]`. Some tests
//! use real sockets, threads and clocks instead.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::test_net::{Link, TestNet};
use batched_comm::{Identity, MemoryCa};
use dist_agent::{Agent, Agents, AgentsConfig, Registry};
use raft_fleet::rafted_value::StoreConfig;
use raft_fleet::{Fleet, FleetConfig};
use raft_kv::{KeyedTypes, Kv};
use tempfile::TempDir;

use crate::support::free_udp;

/// The timeout for starting a node, and for `eventually`.
const TIMEOUT: Duration = Duration::from_secs(40);

pub struct Node {
    pub agents: Agents,
    pub kv: Kv,
}

impl Node {
    /// Simulates a crash: stops the node without handing over its leaderships or notifying other nodes.
    pub async fn crash(self) {
        self.kv.fleet().endpoint().shutdown().await;
        self.stop().await;
    }

    pub async fn stop(self) {
        self.agents.shutdown().await;
        self.kv.shutdown().await;
        self.kv.fleet().shutdown().await;
    }
}

/// The one-way latency of the simulated network. With a lower latency, clients that send in a loop would make more
/// requests per simulated second, and the tests would use more CPU.
const DELAY: Duration = Duration::from_millis(5);

/// The addresses and settings for the nodes of a cluster. Each node can have its own modules.
pub struct Site {
    authority: MemoryCa,
    /// `None` if the network is real.
    net: Option<TestNet>,
    addresses: Vec<SocketAddr>,
    shards: u32,
    disk: Option<TempDir>,
    store: StoreConfig,
    config: FleetConfig,
    is_upgraded: bool,
    handler_limit: Option<Duration>,
    /// The limit for the data of the first node.
    max_data_bytes: Option<u64>,
}

impl Site {
    pub fn new(count: usize, shards: u32) -> Self {
        let net = TestNet::new(rand::random());
        net.set_default_link(Link::with_delay(DELAY..DELAY));
        // These ports do not collide with the ports that the simulated network assigns to clients.
        Self::at((0..count as u16).map(|node| ([127, 0, 0, 1], 7_000 + node).into()).collect(), shards, Some(net))
    }

    /// Like [`Self::new`], but uses real sockets, threads and clocks, for tests on a multi-threaded runtime.
    pub fn real(count: usize, shards: u32) -> Self {
        let addresses: Vec<SocketAddr> = (0..count).map(|_| free_udp()).collect();
        assert!(addresses.iter().all(|address| address.ip() == Ipv4Addr::LOCALHOST));
        Self::at(addresses, shards, None)
    }

    fn at(addresses: Vec<SocketAddr>, shards: u32, net: Option<TestNet>) -> Self {
        Self {
            authority: Identity::in_memory_ca().unwrap(),
            net,
            addresses,
            shards,
            disk: None,
            store: StoreConfig::default(),
            config: FleetConfig::default(),
            is_upgraded: false,
            handler_limit: None,
            max_data_bytes: None,
        }
    }

    /// Makes the cluster behave as if it had just been upgraded from the first release. The upgrade stays reversible
    /// for a day, unless a test releases it.
    pub fn upgraded(self) -> Self {
        Self { is_upgraded: true, ..self }
    }

    /// Sets the time limit for each call of a handler.
    pub fn limiting_handlers(self, limit: Duration) -> Self {
        Self { handler_limit: Some(limit), ..self }
    }

    /// Limits the data of the first node.
    pub fn limiting_data(self, bytes: u64) -> Self {
        Self { max_data_bytes: Some(bytes), ..self }
    }

    pub fn on_disk(self) -> Self {
        Self { disk: Some(tempfile::tempdir().unwrap()), ..self }
    }

    /// Makes the store start its blocking jobs immediately instead of after a random delay. Measured counts then hardly
    /// differ between runs. Use this together with [`Self::on_disk`].
    pub fn with_free_threads(self) -> Self {
        Self { store: self.store.with_free_threads(), ..self }
    }

    /// Returns the simulated network, to count its traffic.
    pub fn net(&self) -> &TestNet {
        self.net.as_ref().unwrap()
    }

    /// Returns a node's completed snapshot files. Small snapshots have no file, because they are stored in the log.
    pub fn snapshot_files(&self, at: usize) -> BTreeSet<PathBuf> {
        let directory = self.disk.as_ref().unwrap().path().join(format!("n{}/snapshots", at + 1));
        let files = std::fs::read_dir(directory).unwrap().map(|file| file.unwrap().path());
        files.filter(|path| path.extension().is_none_or(|extension| extension != "tmp")).collect()
    }

    /// Makes a group hibernate when it has had no requests for the duration `rest`.
    pub fn sleeping_after(self, rest: Duration) -> Self {
        Self { config: FleetConfig::default().with_sleep_after(Some(rest)).unwrap(), ..self }
    }

    /// Starts a node in the background, with ticks of 100 ms. The returned task finishes when the node is ready, which
    /// requires the other nodes to run.
    pub fn start(&self, at: usize, registry: Registry) -> tokio::task::JoinHandle<Node> {
        let (name, registry) = (format!("n{}", at + 1), Arc::new(registry));
        let builder = Fleet::builder(&name).listen(self.addresses[at]).identity(self.authority.issue(&name).unwrap());
        let builder = builder.seeds(self.addresses.clone()).bootstrap_expect(self.addresses.len() as u32);
        let builder = builder.config(self.config.clone()).store_config(self.store.clone());
        let builder = if self.is_upgraded { builder.as_if_upgraded() } else { builder };
        let builder = match &self.net {
            Some(net) => builder.in_test_net(net),
            None => builder,
        };
        let builder = match &self.disk {
            Some(disk) => builder.data_dir(disk.path().join(&name)),
            None => builder.in_memory(),
        };
        let config = AgentsConfig::default().with_tick_interval(Duration::from_millis(100)).unwrap();
        let config = config.with_shards(self.shards).unwrap();
        let config = match self.handler_limit {
            Some(limit) => config.with_handler_limit(limit).unwrap(),
            None => config,
        };
        let config = match self.max_data_bytes.filter(|_| at == 0) {
            Some(bytes) => config.with_max_data_bytes(bytes).unwrap(),
            None => config,
        };
        let (builder, types) = Agents::register(builder, KeyedTypes::new(), registry.clone(), &config).unwrap();
        tokio::spawn(async move {
            let fleet = builder.start().await.unwrap();
            fleet.ready().await.unwrap();
            let kv = Kv::start(fleet, types);
            let agents = Agents::start(kv.clone(), registry, config).await;
            Node { agents, kv }
        })
    }

    /// Connects a client, which sends requests to the cluster without being a node. Several clients can have the same
    /// name.
    pub async fn client(&self, name: &str) -> Agents {
        let builder = raft_fleet::Client::builder(self.authority.issue(name).unwrap()).seeds(self.addresses.clone());
        let builder = match &self.net {
            Some(net) => builder.in_test_net(net),
            None => builder,
        };
        Agents::from_client(raft_kv::Client::new(builder.connect().await.unwrap()))
    }

    /// Starts all nodes, and waits until they serve.
    pub async fn start_all(&self, registry: impl Fn(usize) -> Registry) -> Vec<Node> {
        let starting: Vec<_> = (0..self.addresses.len()).map(|at| self.start(at, registry(at))).collect();
        let mut nodes = Vec::new();
        for node in starting {
            nodes.push(tokio::time::timeout(TIMEOUT, node).await.unwrap().unwrap());
        }
        nodes
    }
}

/// Returns a registry with one module.
pub fn registry<A: Agent>() -> Registry {
    let mut registry = Registry::new();
    registry.register::<A>().unwrap();
    registry
}

/// Starts a cluster whose only module is `A`.
pub async fn cluster<A: Agent>(count: usize, shards: u32) -> Vec<Node> {
    Site::new(count, shards).start_all(|_| registry::<A>()).await
}

/// Polls `ask` until it returns `expected`. If that takes longer than `TIMEOUT`, panics with the last answer.
pub async fn eventually<T: PartialEq + std::fmt::Debug>(what: &str, expected: T, mut ask: impl AsyncFnMut() -> T) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let answer = ask().await;
        if answer == expected {
            return;
        }
        assert!(tokio::time::Instant::now() < deadline, "{what}: got {answer:?}, expected {expected:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
