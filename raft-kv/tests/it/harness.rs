//! Starts nodes in one process, and waits for conditions with a deadline.
//!
//! The nodes are in a simulated network and use tokio's clock, under `#[tokio::test(start_paused = true)]`. With
//! [`World::real`], they use real sockets, threads and the machine's clock instead.

use std::net::SocketAddr;
use std::time::Duration;

use raft_fleet::batched_comm::test_net::{Link, TestNet, free_addresses};
use raft_fleet::batched_comm::{BindError, Identity, MemoryCa};
use raft_fleet::{Fleet, FleetBuilder, FleetConfig, FleetError};
use raft_kv::{Client, KeyedTypes, Keyspace, Kv, ShardId};
use rafted_value::{GroupConfig, TokioClock};
use tempfile::TempDir;
use tokio::time::Instant;

use crate::values::{Fixed, List, Slow};

/// The timeout for each wait in a test.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// The latency of the simulated network. With a lower latency, clients that write continuously would send more commands
/// per virtual second, and the tests would need more CPU time.
const DELAY: Duration = Duration::from_millis(5);

/// The environment of a test's nodes: their network, certificates, clocks and disks.
pub struct World {
    ca: MemoryCa,
    /// The simulated network; `None` with [`World::real`].
    net: Option<TestNet>,
    addresses: Vec<SocketAddr>,
    /// The simulated clocks of the nodes. They are unused with [`World::real`].
    clocks: Vec<TokioClock>,
    disk: Option<TempDir>,
    is_upgraded: bool,
}

impl World {
    pub fn new(count: usize) -> Self {
        let net = TestNet::new(rand::random());
        net.set_default_link(Link::with_delay(DELAY..DELAY));
        // These ports are outside the range that the simulated network assigns to clients.
        Self::at((0..count as u16).map(|node| ([127, 0, 0, 1], 7_000 + node).into()).collect(), Some(net))
    }

    /// Creates a world with real sockets, threads and clocks, for multi-threaded tests.
    pub fn real(count: usize) -> Self {
        Self::at(free_addresses(count), None)
    }

    fn at(addresses: Vec<SocketAddr>, net: Option<TestNet>) -> Self {
        let filter = std::env::var("RUST_LOG").unwrap_or_default();
        let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
        let clocks = addresses.iter().map(|_| TokioClock::default()).collect();
        Self { ca: Identity::in_memory_ca().unwrap(), net, addresses, clocks, disk: None, is_upgraded: false }
    }

    /// Sets a node's wall clock `ahead_millis` ahead of the correct time.
    pub fn set_clock(&self, node: usize, ahead_millis: i64) {
        self.clocks[node].set_ahead(ahead_millis);
    }

    /// Cuts all links between a node and the other nodes.
    pub fn isolate(&self, node: usize) {
        let others = self.addresses.iter().filter(|other| **other != self.addresses[node]);
        others.for_each(|other| self.net.as_ref().unwrap().cut(self.addresses[node], *other));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.net.as_ref().unwrap().heal_all();
    }

    pub fn on_disk(self) -> Self {
        Self { disk: Some(tempfile::tempdir().unwrap()), ..self }
    }

    /// Makes the cluster behave as if it had just been upgraded from the first release. For a day, it can still roll
    /// back to that release.
    pub fn upgraded(self) -> Self {
        Self { is_upgraded: true, ..self }
    }

    fn builder(&self, node: usize) -> FleetBuilder {
        let name = format!("n{node}");
        let ms = Duration::from_millis;
        let timing = GroupConfig::default().with_timing(ms(100), ms(300), ms(600)).unwrap();
        let config = FleetConfig::default().with_group(timing).with_reconcile_interval(ms(500)).unwrap();
        // Use a short idle time, so that groups hibernate and wake frequently.
        let config = config.with_sleep_after(Some(ms(300))).unwrap();
        let builder = Fleet::builder(&name)
            .listen(self.addresses[node])
            .identity(self.ca.issue(&name).unwrap())
            .seeds(self.addresses.clone())
            .bootstrap_expect(self.addresses.len() as u32)
            .config(config);
        let builder = if self.is_upgraded { builder.as_if_upgraded() } else { builder };
        let builder = match &self.net {
            Some(net) => builder.in_test_net(net).test_clock(self.clocks[node].clone()),
            None => builder,
        };
        match &self.disk {
            Some(disk) => builder.data_dir(disk.path().join(name)),
            None => builder.in_memory(),
        }
    }

    pub async fn start_with(&self, node: usize, types: KeyedTypes) -> Kv {
        let deadline = Instant::now() + DEADLINE;
        loop {
            match types.register(self.builder(node)).unwrap().start().await {
                Err(FleetError::Bind(BindError::AddressInUse { .. })) if Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                started => return Kv::start(started.unwrap(), types),
            }
        }
    }

    /// Connects a client whose certificate is issued for `name`.
    pub async fn client(&self, name: &str) -> Client {
        let builder = raft_fleet::Client::builder(self.ca.issue(name).unwrap()).seeds(self.addresses.clone());
        let builder = match &self.net {
            Some(net) => builder.in_test_net(net),
            None => builder,
        };
        Client::new(within("a client", builder.connect()).await.unwrap())
    }

    /// Starts all nodes, and waits until each node is ready to serve keyspaces.
    pub async fn start_all(&self) -> Vec<Kv> {
        self.start_all_with(|| KeyedTypes::new().with::<List>().with::<Fixed>().with::<Slow>()).await
    }

    /// Starts all nodes with these types, and waits until each node is ready to serve keyspaces.
    pub async fn start_all_with(&self, types: impl Fn() -> KeyedTypes) -> Vec<Kv> {
        let mut nodes = Vec::new();
        for node in 0..self.addresses.len() {
            nodes.push(self.start_with(node, types()).await);
        }
        for kv in &nodes {
            within("ready", kv.ready()).await;
        }
        nodes
    }
}

/// Waits for a future. Fails the test if this takes too long.
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap_or_else(|_| panic!("{what}: not within {DEADLINE:?}"))
}

/// Polls `found` until it returns `Some`. Fails the test after `DEADLINE`.
pub async fn eventually<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + DEADLINE;
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(Instant::now() < deadline, "{what}: not within {DEADLINE:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub fn lists(kv: &Kv) -> Keyspace<List> {
    kv.keyspace("lists")
}

/// Returns the names of all shard groups that a node knows.
pub fn shard_groups(kv: &Kv) -> Vec<String> {
    let groups = kv.fleet().groups().into_iter().map(|group| group.name);
    groups.filter(|name| ShardId::of_group(name).is_some()).collect()
}

pub async fn stop(kv: Kv) {
    within("shutdown", async {
        kv.shutdown().await;
        kv.fleet().shutdown().await;
    })
    .await;
}

pub async fn stop_all(nodes: Vec<Kv>) {
    for kv in nodes {
        stop(kv).await;
    }
}
