//! Runs nodes with agents in the test's own process, without HTTP.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use dist_agent::{Agent, Agents, AgentsConfig};
use dist_agent_core::agents::LocalAgents;
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_fleet::rafted_value::StoreConfig;
use raft_kv::{KeyedTypes, Kv, Policy};
use testkit::fleet::World;
use testkit::wait::Wait;

/// The timeout for starting a node, and for `eventually`.
const TIMEOUT: Duration = Duration::from_secs(40);
const WAIT: Wait = Wait { timeout: TIMEOUT, interval: Duration::from_millis(20) };

pub struct Node {
    pub agents: Agents,
    pub kv: Kv,
}

impl Node {
    /// Simulates a crash: stops the node without handing over its leaderships or notifying other nodes.
    pub async fn crash(self) {
        self.kv.fleet().endpoint().shutdown().await;
        LocalAgents::new(&self.agents).finish_sink_calls(Duration::MAX).await;
        self.stop().await;
    }

    pub async fn stop(self) {
        self.agents.shutdown().await;
        self.kv.shutdown().await;
        self.kv.fleet().shutdown().await;
    }
}

pub async fn stop_all(nodes: Vec<Node>) {
    for node in nodes {
        node.stop().await;
    }
}

/// A [`World`] whose nodes run agents. Each node can have its own modules.
pub struct Site {
    pub world: World,
    config: AgentsConfig,
    /// The limit for the data of the first node.
    max_data_bytes: Option<u64>,
}

impl Site {
    pub fn new(count: usize, shards: u32) -> Self {
        Self::of(World::new(count), shards)
    }

    pub fn real(count: usize, shards: u32) -> Self {
        Self::of(World::real(count), shards)
    }

    pub fn of(world: World, shards: u32) -> Self {
        let config = AgentsConfig::default().with_tick_interval(Duration::from_millis(100)).unwrap();
        Self { world: world.numbered_from_one(), config: config.with_shards(shards).unwrap(), max_data_bytes: None }
    }

    pub fn upgraded(self) -> Self {
        Self { world: self.world.upgraded(), ..self }
    }

    /// Sets the time limit for each call of a handler.
    pub fn limiting_handlers(self, limit: Duration) -> Self {
        Self { config: self.config.with_handler_limit(limit).unwrap(), ..self }
    }

    /// Limits the deliveries of one agent that wait for one sink.
    pub fn limiting_backlogs(self, bytes: u64) -> Self {
        Self { config: self.config.with_sink_backlog_bytes(None, bytes).unwrap(), ..self }
    }

    /// Limits the data of the first node.
    pub fn limiting_data(self, bytes: u64) -> Self {
        Self { max_data_bytes: Some(bytes), ..self }
    }

    pub fn on_disk(self) -> Self {
        Self { world: self.world.on_disk(), ..self }
    }

    /// Makes the store start its blocking jobs immediately instead of after a random delay. Measured counts then hardly
    /// differ between runs. Use this together with [`Self::on_disk`].
    pub fn with_free_threads(self) -> Self {
        Self { world: self.world.with(|_, node| node.store_config(StoreConfig::default().with_free_threads())), ..self }
    }

    /// Returns a node's completed snapshot files. Small snapshots have no file, because they are stored in the log.
    pub fn snapshot_files(&self, at: usize) -> BTreeSet<PathBuf> {
        let directory = self.world.directory(at).join("snapshots");
        let files = std::fs::read_dir(directory).unwrap().map(|file| file.unwrap().path());
        files.filter(|path| path.extension().is_none_or(|extension| extension != "tmp")).collect()
    }

    /// Makes a group hibernate when it has had no requests for the duration `rest`.
    pub fn sleeping_after(self, rest: Duration) -> Self {
        Self { world: self.world.with_config(|config| config.with_sleep_after(Some(rest))), ..self }
    }

    /// Starts a node in the background, with ticks of 100 ms. The returned task finishes when the node is ready, which
    /// requires the other nodes to run.
    pub fn start(&self, at: usize, registry: Registry) -> tokio::task::JoinHandle<Node> {
        let (builder, registry, config) = (self.world.builder(at), Arc::new(registry), self.config.clone());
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
        Agents::from_client(raft_kv::Client::new(self.world.connect(name).await))
    }

    /// Starts all nodes, and waits until they serve.
    pub async fn start_all(&self, registry: impl Fn(usize) -> Registry) -> Vec<Node> {
        let starting: Vec<_> = (0..self.world.count()).map(|at| self.start(at, registry(at))).collect();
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
    let check = async || match ask().await {
        answer if answer == expected => Ok(()),
        answer => Err(format!("got {answer:?}, expected {expected:?}")),
    };
    WAIT.until(what, check).await;
}

/// Begins to split or merge the shards of the agents.
pub async fn set_shards(kv: &Kv, shards: u32, timeout: Duration) -> Result<(), String> {
    let policy = Policy::new().with_shards(shards..=shards).unwrap();
    kv.set_policy(AGENTS_KEYSPACE, policy).timeout(timeout).await.map_err(|error| error.to_string())
}

/// Waits until the agents have this many shards, and no keys are moving.
pub async fn wait_for_shards(kv: &Kv, shards: u32) {
    let ask = async || kv.keyspace_info(AGENTS_KEYSPACE).await.map(|info| (info.shards, info.moves));
    eventually("the numbers of shards and moves", Ok((shards, 0)), ask).await;
}
