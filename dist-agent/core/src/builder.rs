//! [`AgentsBuilder`], which embeds a node in the user's own program. The node runs agents.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt as _;
use raft_fleet::batched_comm::Identity;
use raft_fleet::{Fleet, FleetBuilder, FleetConfig, FleetError};
use raft_kv::KeyedTypes;
use rafted_value::StoreConfig;

use crate::agent::Agent;
use crate::agent::effects::{Delivery, NotDelivered, Sink, SinkAnswer};
use crate::agent::hook::AgentHook;
use crate::agent::methods::{Methods, Unsent};
use crate::agents::{Agents, NodeOwner};
use crate::config::AgentsConfig;
use crate::local_node::LocalNode;
use crate::memory_limit::{MIN_MAX_MEMORY_BYTES, default_max_memory};
use crate::state_machine::registry::{RegisterError, RegistryBuilder};
#[cfg(feature = "workers")]
use crate::state_store::AgentStateStore;

type FleetSettings = Box<dyn FnOnce(FleetBuilder) -> Result<FleetBuilder, FleetError> + Send>;

/// Collects the settings of a node with agents; see [`Agents::builder`]. Invalid settings are reported by
/// [`AgentsBuilder::start`].
///
/// You must choose a [directory](AgentsBuilder::data_dir) for the data, or [memory](AgentsBuilder::in_memory). By
/// default, the node forms a single-node cluster, and listens on a free local port.
#[must_use]
pub struct AgentsBuilder {
    name: String,
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
    data_dir: Option<PathBuf>,
    is_in_memory: bool,
    max_memory_bytes: Option<u64>,
    erase_within: Option<Duration>,
    identity: Option<Identity>,
    initial_members: Vec<SocketAddr>,
    seeds: Vec<SocketAddr>,
    modules: RegistryBuilder,
    types: KeyedTypes,
    config: AgentsConfig,
    fleet: Vec<FleetSettings>,
}

/// Why a node with agents did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An agent type (module) or a sink cannot be registered.
    #[error(transparent)]
    Module(#[from] RegisterError),
    /// A setting is missing or wrong, or the cluster refused the node.
    #[error(transparent)]
    Node(#[from] FleetError),
}

impl Agents {
    /// Makes this process a node with agents. The name must be unique in the cluster, and must match the name in the
    /// node's certificate.
    ///
    /// ```
    /// # use dist_agent::{Agent, AgentId, Agents, Outcome, messages};
    /// # messages! { pub struct Counter { value: i64 } }
    /// # impl Agent for Counter {
    /// #     const MODULE: &'static str = "counter";
    /// #     type Command = i64; type Reply = i64; type Query = (); type Answer = i64;
    /// #     fn handle_command(_: &AgentId, state: Option<&Self>, add: i64) -> Outcome<Self, i64> {
    /// #         let value = state.map_or(0, |counter| counter.value) + add;
    /// #         Outcome::set(Self { value }, value)
    /// #     }
    /// #     fn handle_query(&self, _: &AgentId, (): ()) -> i64 { self.value }
    /// # }
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let agents = Agents::builder("n1").in_memory().agent::<Counter>().start().await?;
    /// agents.quotas().put("acme", None, Duration::from_secs(5)).await?;
    /// assert_eq!(agents.agent::<Counter>("acme", "visits")?.command(1).await?, 1);
    /// agents.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder(name: &str) -> AgentsBuilder {
        AgentsBuilder {
            name: name.to_owned(),
            listen: None,
            advertise: None,
            data_dir: None,
            is_in_memory: false,
            max_memory_bytes: None,
            erase_within: None,
            identity: None,
            initial_members: Vec::new(),
            seeds: Vec::new(),
            modules: RegistryBuilder::default(),
            types: KeyedTypes::new(),
            config: AgentsConfig::default(),
            fleet: Vec::new(),
        }
    }
}

impl AgentsBuilder {
    /// Sets the UDP address on which the node listens for other nodes. By default, the other nodes also connect to this
    /// address. This setting is required if the cluster has more than one node.
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = Some(address);
        self
    }

    /// Sets the address that other nodes use to reach this node. Set it if it differs from the listen address, for
    /// instance in a container or when the node listens on `0.0.0.0`.
    pub fn advertise(mut self, address: SocketAddr) -> Self {
        self.advertise = Some(address);
        self
    }

    /// Keeps all data in memory, for tests and caches. A restarted node gets its data from the other nodes. A shard's
    /// data is lost if a majority of its replicas are down at the same time. A [directory](Self::data_dir) takes
    /// precedence.
    pub fn in_memory(mut self) -> Self {
        self.is_in_memory = true;
        self
    }

    /// Sets the directory in which the node keeps its data. This or [`AgentsBuilder::in_memory`] is required.
    pub fn data_dir(mut self, directory: impl AsRef<Path>) -> Self {
        self.data_dir = Some(directory.as_ref().to_owned());
        self
    }

    /// Sets the memory of the whole node, at least 1 MiB. To stay within it, the node moves idle data to its
    /// [directory](Self::data_dir). This needs the cargo feature `disk`. The default is three quarters of the cgroup's
    /// limit, or otherwise half of the machine's memory. Set less if the rest of your program needs much memory.
    ///
    /// A [`FleetBuilder::store_config`] in [`Self::fleet_settings`] replaces this setting. In that case, call
    /// [`StoreConfig::with_memory_bytes`].
    pub fn max_memory_bytes(mut self, bytes: u64) -> Self {
        self.max_memory_bytes = Some(bytes);
        self
    }

    /// Sets the time within which deleted and overwritten data leaves the node's files: at least a minute, and 7 days
    /// by default.
    ///
    /// A [`FleetBuilder::config`] in [`Self::fleet_settings`] replaces this setting. In that case, call
    /// [`FleetConfigBuilder::erase_within`](raft_fleet::FleetConfigBuilder::erase_within).
    pub fn erase_within(mut self, period: Duration) -> Self {
        self.erase_within = Some(period);
        self
    }

    /// Sets the node's certificate and key. The certificates of all nodes in a cluster must be issued by the same
    /// authority. [`Identity::load`] reads a certificate and key from files. [`Identity::dev`] creates them, for a
    /// cluster whose nodes all run on one machine.
    pub fn identity(mut self, identity: Identity) -> Self {
        self.identity = Some(identity);
        self
    }

    /// Adds the address of an initial member of a new cluster. Give every initial member the same list of addresses, in
    /// the same order. The list includes the member's own address. The cluster is created once all initial members are
    /// up. If the cluster already exists, the node joins it.
    pub fn initial_member(mut self, address: SocketAddr) -> Self {
        self.initial_members.push(address);
        self
    }

    /// Adds the address of a node through which this node joins an existing cluster. You can add several seeds. Only
    /// one of them has to be up.
    pub fn seed(mut self, address: SocketAddr) -> Self {
        self.seeds.push(address);
        self
    }

    /// Adds an agent type. Every node of a cluster needs the same types.
    pub fn agent<A: Agent>(mut self) -> Self {
        self.modules.add(|registry| registry.register::<A>());
        self
    }

    /// Adds an agent type with a hook. A hook is your own code that runs after each command or timeout, on the leader
    /// of the agent's shard.
    pub fn agent_with<A: Agent>(mut self, hook: impl AgentHook<A>) -> Self {
        self.modules.add(|registry| registry.register_with::<A>(hook));
        self
    }

    /// Declares a job, which calls an internal method of one agent at the times of a cron expression:
    /// `.job::<Report>("nightly", ("default", "all"), ("0 3 * * *", "Europe/Berlin"), |report| report.close_day())`.
    ///
    /// The job is the agent's timer `name`, so it runs once in the cluster, and missed runs become one run. The node
    /// sets the timer in the background, and creates the agent if necessary. The quota must exist.
    ///
    /// If a later program adds, changes or omits a job, that takes effect when all nodes declare the same jobs. An
    /// invalid job keeps the node from starting.
    pub fn job<A: Methods + Default>(
        mut self,
        name: &str,
        (quota, key): (&str, &str),
        (cron, zone): (&str, &str),
        call: impl FnOnce(A::Internal<Unsent>) -> A::Command,
    ) -> Self {
        self.modules.add(|registry| {
            registry.job::<A>(name, (quota, key), (cron, zone), call);
            Ok(())
        });
        self
    }

    /// Adds a sink. A sink is code that you write to pass data from agents to an external system. Agents send data to
    /// the sink with [`Effect::deliver`](crate::Effect::deliver). Every node needs the same sinks.
    pub fn sink(mut self, name: &str, sink: impl Sink) -> Self {
        self.modules.add(|registry| registry.sink(name, sink));
        self
    }

    /// Adds a sink that is an async function. The function gets this node's [`Agents`], and its result can be a
    /// [command for the agent](SinkAnswer::command) that caused the delivery. Every node needs the same sinks.
    ///
    /// `patience` is the time limit for one call. It is clamped to the range from 100 ms to 1 hour. A call that takes
    /// longer is cancelled and retried.
    ///
    /// The agent's shard may get a new leader during a call. If `patience` is over 5 s, the new leader waits for the
    /// running call instead of repeating it, unless the calling node stops or becomes unreachable.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use dist_agent::{Agents, SinkAnswer};
    /// let builder = Agents::builder("n1").sink_fn("print", Duration::from_secs(60), |_agents, delivery| async move {
    ///     println!("{} has sent {} bytes", delivery.sender, delivery.payload.len());
    ///     Ok(SinkAnswer::done())
    /// });
    /// ```
    pub fn sink_fn<F: Future<Output = Result<SinkAnswer, NotDelivered>> + Send + 'static>(
        mut self,
        name: &str,
        patience: Duration,
        sink: impl Fn(Agents, Delivery) -> F + Send + Sync + 'static,
    ) -> Self {
        self.modules.add(|registry| registry.sink_fn(name, patience, sink));
        self
    }

    /// Like [`AgentsBuilder::sink_fn`], but each call gets a *batch*: waiting deliveries of one agent, in order. A
    /// batch has at most `max_items` deliveries (clamped to 1 to 1,000), and exceeds 256 KiB only if it has just one.
    /// The node never waits for a batch to fill.
    ///
    /// The result applies to the whole batch. A retry may group the deliveries differently, so detect duplicates by
    /// each [`Delivery::id`]. After [`NotDelivered::Never`], the sink gets smaller batches, and only a delivery that it
    /// rejects alone becomes a dead letter.
    pub fn sink_batch_fn<F: Future<Output = Result<(), NotDelivered>> + Send + 'static>(
        mut self,
        name: &str,
        patience: Duration,
        max_items: usize,
        sink: impl Fn(Agents, Vec<Delivery>) -> F + Send + Sync + 'static,
    ) -> Self {
        self.modules.add(|registry| registry.sink_batch_fn(name, patience, max_items, sink));
        self
    }

    /// Declares that a module (an agent type) has no agents any more, and that its code is permanently removed. If the
    /// log still contains commands for the module, they then have no effect.
    ///
    /// Without this call, a replica stops when it reaches a command for an unknown module. The replica cannot simply
    /// skip the command: other nodes may still run it, and their states would diverge.
    pub fn retire(mut self, module: &str) -> Self {
        self.modules.add(|registry| registry.retire(module));
        self
    }

    /// Uses agents to store the states of live workers; see [`AgentStateStore`]. Live workers are the supervised async
    /// tasks of the crate `fleet-workers`. Call this on every node.
    #[cfg(feature = "workers")]
    pub fn worker_states(mut self) -> Self {
        self.modules.add(AgentStateStore::register);
        self
    }

    /// Replaces the default settings of the agents, such as the length of a tick (the unit of timers).
    pub fn config(mut self, config: AgentsConfig) -> Self {
        self.config = config;
        self
    }

    /// Sets the value types for your own [keyspaces](Agents::kv), which are sharded key-value maps. Every node needs
    /// the same types.
    pub fn keyspace_types(mut self, types: KeyedTypes) -> Self {
        self.types = types;
        self
    }

    /// Configures the underlying `raft-fleet` node. Use it for settings that have no method here, such as zones, seeds
    /// given as host names, or your own Raft groups; see [`FleetBuilder`]. The closure `settings` runs last, so it
    /// overrides what the other methods of this builder have set.
    ///
    /// ```
    /// # use dist_agent::Agents;
    /// let builder = Agents::builder("n1").fleet_settings(|fleet| Ok(fleet.zone("berlin")));
    /// ```
    pub fn fleet_settings(
        mut self,
        settings: impl FnOnce(FleetBuilder) -> Result<FleetBuilder, FleetError> + Send + 'static,
    ) -> Self {
        self.fleet.push(Box::new(settings));
        self
    }

    /// Starts the node. Returns once the node has joined its cluster and can serve requests to agents. In a new
    /// cluster, this waits until all initial members are up. To cancel, drop the future.
    pub fn start(mut self) -> impl Future<Output = Result<Agents, StartError>> + Send {
        async move {
            let (fleet, registry) = (self.fleet()?, self.modules.build()?);
            let node = LocalNode::start(fleet, self.types, registry, self.config).await?;
            let started = tokio::select! {
                started = node.agents(NodeOwner::Agents) => started,
                failure = node.kv().fleet().failed() => Err(failure.into()),
            };
            if started.is_err() {
                // Free the address and the directory before the caller gets the error.
                node.shutdown().await;
            }
            Ok(started?)
        }
        .boxed()
    }

    fn fleet(&mut self) -> Result<FleetBuilder, FleetError> {
        let mut fleet = Fleet::builder(&self.name);
        fleet = match &self.data_dir {
            Some(directory) => fleet.data_dir(directory),
            None if self.is_in_memory => fleet.in_memory(),
            None => fleet,
        };
        if let Some(bytes) = self.max_memory_bytes.or_else(|| self.data_dir.is_some().then(default_max_memory)) {
            if bytes < MIN_MAX_MEMORY_BYTES {
                return Err(FleetError::Setting(format!("max_memory_bytes = {bytes} is not allowed: at least 1 MiB")));
            }
            fleet = fleet.store_config(
                StoreConfig::default().with_memory_bytes(bytes).with_max_data(self.config.max_data_bytes()),
            );
        }
        if let Some(period) = self.erase_within {
            let config = FleetConfig::builder().erase_within(period).build();
            fleet = fleet.config(config.map_err(|error| FleetError::Setting(error.to_string()))?);
        }
        let is_alone = self.initial_members.is_empty() && self.seeds.is_empty();
        if let Some(address) = self.listen.or(is_alone.then_some(ANY_LOCAL_PORT)) {
            fleet = fleet.listen(address);
        }
        if let Some(address) = self.advertise {
            fleet = fleet.advertise(address);
        }
        match self.identity.take() {
            Some(identity) => fleet = fleet.identity(identity),
            // A single-node cluster creates its own certificate authority, because no other node has to trust it.
            None if is_alone => fleet = fleet.identity(Identity::in_memory_ca()?.issue(&self.name)?),
            None => {}
        }
        if !self.initial_members.is_empty() {
            fleet = fleet.bootstrap_expect(u32::try_from(self.initial_members.len()).unwrap_or(u32::MAX));
        }
        let seeds = self.initial_members.iter().chain(&self.seeds).copied().collect();
        std::mem::take(&mut self.fleet).into_iter().try_fold(fleet.seeds(seeds), |fleet, settings| settings(fleet))
    }
}

/// The default listen address of a single-node cluster: any free port on localhost.
const ANY_LOCAL_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

impl std::fmt::Debug for AgentsBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentsBuilder")
            .field("name", &self.name)
            .field("modules", &self.modules)
            .finish_non_exhaustive()
    }
}
