//! Runs the nodes of a cluster in the test's own process.
//!
//! By default, the nodes use a simulated network and tokio's virtual clock, under
//! `#[tokio::test(start_paused = true)]`. With [`World::real`], they use real sockets, threads and the machine's clock.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, LocalBoxFuture, join_all};
use raft_fleet::batched_comm::error::BindError;
use raft_fleet::batched_comm::test_net::{Link, TestNet};
use raft_fleet::batched_comm::{Identity, MemoryCa};
use raft_fleet::rafted_value::TokioClock;
use raft_fleet::{Client, ClientBuilder, ConfigError, Fleet, FleetBuilder, FleetConfig, FleetError};
use tempfile::TempDir;

use crate::machine::free_udp;

/// The timeout for starting or stopping a node, and for the waits of this module.
pub const DEADLINE: Duration = Duration::from_secs(30);
crate::waits!(DEADLINE, interval_ms = 20);

/// The one-way latency of the simulated network. With a lower latency, clients that send in a loop would make more
/// requests per simulated second, and the tests would use more CPU.
pub const DELAY: Duration = Duration::from_millis(5);

/// The environment that the nodes of a test share: certificate authority, network, clocks, disks and settings.
pub struct World {
    ca: MemoryCa,
    /// The simulated network, or `None` if the nodes use real sockets.
    net: Option<TestNet>,
    addresses: Vec<SocketAddr>,
    clocks: Vec<TokioClock>,
    disk: Option<TempDir>,
    first_number: usize,
    config: FleetConfig,
    steps: Vec<Box<BuilderStep>>,
}

type BuilderStep = dyn Fn(usize, FleetBuilder) -> FleetBuilder + Send + Sync;

/// Returns a node's address in the simulated network. Its port is outside the range that clients get.
pub fn address(node: usize) -> SocketAddr {
    ([127, 0, 0, 1], 7_000 + node as u16).into()
}

impl World {
    /// Creates a simulated world for the nodes n0, n1, … The cluster is bootstrapped once all `count` nodes run.
    pub fn new(count: usize) -> Self {
        Self::seeded(count, RandomState::new().hash_one(()))
    }

    /// Like [`Self::new`], but with a seed for the network.
    pub fn seeded(count: usize, seed: u64) -> Self {
        let net = TestNet::new(seed);
        net.set_default_link(Link::with_delay(DELAY..DELAY));
        Self::at((0..count).map(address).collect(), Some(net))
    }

    /// Like [`Self::new`], but uses real sockets, threads and clocks, for tests on a multi-threaded runtime.
    pub fn real(count: usize) -> Self {
        Self::at((0..count).map(|_| free_udp()).collect(), None)
    }

    fn at(addresses: Vec<SocketAddr>, net: Option<TestNet>) -> Self {
        let clocks = addresses.iter().map(|_| TokioClock::default()).collect();
        let (ca, config) = (Identity::in_memory_ca().unwrap(), FleetConfig::default());
        Self { ca, net, addresses, clocks, disk: None, first_number: 0, config, steps: Vec::new() }
    }

    /// Changes the builder of each node. `step` also gets the node's index.
    pub fn with(mut self, step: impl Fn(usize, FleetBuilder) -> FleetBuilder + Send + Sync + 'static) -> Self {
        self.steps.push(Box::new(step));
        self
    }

    /// Changes the settings of all nodes.
    pub fn with_config(self, change: impl FnOnce(FleetConfig) -> Result<FleetConfig, ConfigError>) -> Self {
        Self { config: change(self.config).unwrap(), ..self }
    }

    /// Bootstraps the cluster once `expect` nodes run. Only the first two nodes are seeds.
    pub fn expecting(self, expect: u32) -> Self {
        let seeds = vec![self.address(0), self.address(1 % self.count())];
        self.with(move |_, builder| builder.seeds(seeds.clone()).bootstrap_expect(expect))
    }

    /// Names the nodes n1, n2, …
    pub fn numbered_from_one(self) -> Self {
        Self { first_number: 1, ..self }
    }

    /// Spreads the nodes over this many zones.
    pub fn zones(self, zones: usize) -> Self {
        self.with(move |node, builder| builder.zone(&format!("z{}", node % zones)))
    }

    /// Gives each node a data directory.
    pub fn on_disk(self) -> Self {
        Self { disk: Some(tempfile::tempdir().unwrap()), ..self }
    }

    /// Makes the cluster behave as if it had just been upgraded from the first release. It can roll back for a day.
    pub fn upgraded(self) -> Self {
        self.with(|_, builder| builder.as_if_upgraded())
    }

    /// Sets the heartbeat interval, and the minimum and maximum election timeout, for all groups.
    pub fn with_timing(self, heartbeat: Duration, shortest: Duration, longest: Duration) -> Self {
        let group = self.config.group().clone().with_timing(heartbeat, shortest, longest).unwrap();
        self.with_config(|config| Ok(config.with_group(group)))
    }

    /// Uses short election timeouts, and reconciles often.
    pub fn fast(self) -> Self {
        let ms = Duration::from_millis;
        self.with_timing(ms(100), ms(300), ms(600)).with_config(|config| config.with_reconcile_interval(ms(500)))
    }

    /// Makes groups hibernate after only 300 ms without requests, so that they hibernate and wake often.
    pub fn sleepy(self) -> Self {
        self.with_config(|config| config.with_sleep_after(Some(Duration::from_millis(300))))
    }

    /// Disables the hibernation of groups.
    pub fn awake(self) -> Self {
        self.with_config(|config| config.with_sleep_after(None))
    }

    /// The number of nodes that have an address.
    pub fn count(&self) -> usize {
        self.addresses.len()
    }

    /// A node's name.
    pub fn name(&self, node: usize) -> String {
        format!("n{}", self.first_number + node)
    }

    /// A node's address.
    pub fn address(&self, node: usize) -> SocketAddr {
        self.addresses[node]
    }

    /// A node's data directory.
    pub fn directory(&self, node: usize) -> PathBuf {
        self.disk.as_ref().unwrap().path().join(self.name(node))
    }

    /// The simulated network.
    pub fn net(&self) -> &TestNet {
        self.net.as_ref().unwrap()
    }

    /// Cuts all links between a node and the other nodes. Clients still reach the node.
    pub fn isolate(&self, node: usize) {
        (0..self.count())
            .filter(|other| *other != node)
            .for_each(|other| self.net().cut(address(node), address(other)));
    }

    /// Sets a node's wall clock `ahead_millis` ahead of the correct time.
    pub fn set_clock(&self, node: usize, ahead_millis: i64) {
        self.clocks[node].set_ahead(ahead_millis);
    }

    /// Issues a certificate.
    pub fn identity(&self, name: &str) -> Identity {
        self.ca.issue(name).unwrap()
    }

    /// Puts a node into this world's network.
    pub fn place(&self, builder: FleetBuilder) -> FleetBuilder {
        self.net.iter().fold(builder, FleetBuilder::in_test_net)
    }

    /// Returns a builder for a client in this world's network.
    pub fn client(&self, identity: Identity) -> ClientBuilder {
        self.net.iter().fold(Client::builder(identity), ClientBuilder::in_test_net)
    }

    /// Connects a client. Several clients can have the same name.
    pub fn connect(&self, name: &str) -> BoxFuture<'static, Client> {
        let builder = self.client(self.identity(name)).seeds(self.addresses.clone());
        async { within("a client", builder.connect()).await.unwrap() }.boxed()
    }

    /// Returns the builder of a node.
    pub fn builder(&self, node: usize) -> FleetBuilder {
        let name = self.name(node);
        let builder = self.place(Fleet::builder(&name)).listen(self.address(node)).identity(self.identity(&name));
        let builder = builder.seeds(self.addresses.clone()).bootstrap_expect(self.count() as u32);
        let builder = builder.config(self.config.clone());
        let builder = if self.disk.is_some() { builder.data_dir(self.directory(node)) } else { builder.in_memory() };
        self.steps.iter().fold(builder.test_clock(self.clocks[node].clone()), |builder, step| step(node, builder))
    }

    /// Starts a node, without waiting until it is ready.
    pub fn start(&self, node: usize) -> LocalBoxFuture<'_, Fleet> {
        async move { start(&|| self.builder(node)).await }.boxed_local()
    }

    /// Starts nodes at the same instant, and waits until all are ready.
    pub async fn start_all(&self, nodes: impl IntoIterator<Item = usize>) -> Vec<Fleet> {
        start_each(nodes, &|node| self.builder(node)).await
    }
}

/// Starts a node, and retries while its address is in use. After a node stops, its pending connection attempts may keep
/// the socket open for a moment.
pub fn start(builder: &dyn Fn() -> FleetBuilder) -> LocalBoxFuture<'_, Fleet> {
    Box::pin(WAIT.until("the address is free", async move || match builder().start().await {
        Err(FleetError::Bind(BindError::AddressInUse { .. })) => None,
        started => Some(started.unwrap()),
    }))
}

/// Like [`World::start_all`], but with your own builder for each node.
pub async fn start_each(nodes: impl IntoIterator<Item = usize>, builder: &dyn Fn(usize) -> FleetBuilder) -> Vec<Fleet> {
    let mut fleets = Vec::new();
    for node in nodes {
        fleets.push(start(&|| builder(node)).await);
    }
    all_ready(&fleets).await;
    fleets
}

/// Waits until all nodes are ready.
pub fn all_ready(fleets: &[Fleet]) -> BoxFuture<'_, ()> {
    join_all(fleets.iter().map(|fleet| within("ready", fleet.ready()).map(Result::unwrap))).map(drop).boxed()
}

/// Simulates a crash: stops the node without handing over its leaderships, notifying others or taking snapshots.
pub fn crash(fleet: Fleet) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        within("the node closes its connections", fleet.endpoint().shutdown()).await;
        within("shutdown", fleet.shutdown_without_snapshots()).await;
    })
}

/// Stops all nodes at the same time.
pub fn shutdown_all(fleets: Vec<Fleet>) -> BoxFuture<'static, ()> {
    let stopping = fleets.into_iter().map(|fleet| async move { fleet.shutdown().await });
    within("shutdown", join_all(stopping)).map(drop).boxed()
}
