//! [`Agents`]: sends commands and queries to agents, and lists agents. It works on any node, and in any *client*. A
//! client is a process that uses the cluster without being a node.
//!
//! A *quota* is a tenant with a limited number of *slots*, one for each agent. A command that creates an agent must
//! carry a slot. Processes get slots from the *quota group*, the Raft group that stores all quotas. Every command also
//! carries the quota's *incarnation*, a number that increases when the quota is deleted and created again.
//!
//! ```text
//!   command --> quota's incarnation --> shard -----------------------------> reply
//!                  (cached, or read)      |  with a slot, if this process holds one
//!                                         |
//!                                     needs a slot, or its slot has expired
//!                                         |
//!                                 quota group: a slot --> shard again
//!                                              other processes hold all free slots: retry with backoff
//!                                              limit reached: retry for a short time, then refuse
//! ```
//!
//! [`Agents`] is the same type on nodes and in clients, because both send requests with the same code. That code needs
//! to know the modules (agent types) and the tick interval (the unit of timers). Each node publishes these values as
//! *attributes*, which clients can read.

pub mod usage_reporter;
pub(crate) mod active_agents;
pub mod indexing;
mod jobs;
mod converting;
pub(crate) mod saved_parts;
pub mod saved_rows;
pub mod delivery;
mod waiting;
mod requests;
pub mod batch;
pub mod listening;
mod query_all;
pub mod finding;
mod last_backup;
mod saving;
pub mod listing;
mod restores;
#[cfg(feature = "node")]
pub mod saved_json;
mod backup;
pub mod saved_versions;
pub mod history;
mod ending;
pub mod keys;
mod querying;
pub(crate) mod command_execution;
mod untyped;
pub(crate) mod inspection;
mod sent_keys;
pub(crate) mod retiring;
pub mod nodes;
pub mod app_classes;
mod published_indexes;
pub mod data_limit;
mod watch;
pub mod replies;
pub mod client_counts;
pub mod request_counts;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use checked_locks::Mutex;
use dist_agent_api::RefusalReason;
use quota::{Limiter, Rate, TakeError};
use raft_fleet::batched_comm::Identity;
use raft_fleet::{ClientError, Fleet, FleetBuilder, FleetError, GroupError, UpgradeRefused, supervise};
use raft_kv::{KeyedTypes, Keyspace, Kv, KvError};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::agent::Agent;
use crate::agent::methods::Methods;
use crate::agent::module::Module;
use crate::agents::active_agents::ActiveAgents;
use crate::agents::delivery::EffectSender;
use crate::agents::delivery::schedule::{SinkPauses, StuckEffects};
use crate::agents::delivery::sink_gate::SinkGate;
use crate::agents::nodes::{Nodes, Source};
use crate::agents::request_counts::{RequestCounts, TypeTotals};
use crate::agents::usage_reporter::{QuotaReporter, ReportHealth};
use crate::caller::Caller;
use crate::config::AgentsConfig;
use crate::error::{AgentError, COMMAND_TOKENS, IdempotencyKey};
use crate::id::{AgentId, IdError};
use crate::quotas::client::Quotas;
use crate::quotas::state::{self, QuotaGroup};
use crate::state_machine::hook_adapter::HookAdapter;
use crate::state_machine::local_state::failed_timeouts::FailedTimeout;
use crate::state_machine::local_state::failures::Group;
use crate::state_machine::registry::Registry;
use crate::stored::message::{AGENTS_KEYSPACE, AgentCell};
use crate::stored::timers::TIMEOUT_RETRY_AFTER;

pub use self::backup::{
    CELL_VERSION, CELL_VERSIONS, MAX_RESTORED_BYTES, Restorer, check_readable, other_cell_version, targets_of,
    too_large, waiting_in,
};
pub use self::command_execution::{CommandDetails, encode_parsed};
pub use self::converting::Conversions;
pub use self::delivery::dead_letters::Outboxes;
pub use self::finding::Searches;
pub use self::history::Histories;
pub use self::inspection::Inspector;
pub use self::query_all::{AnswerPage, AnswerRow, QueryAll};
pub use self::querying::QueryOptions;
pub use self::requests::{AgentCommandRequest, AgentEndRequest, AgentEraseRequest, AgentHandle, AgentQueryRequest};
pub use self::saving::{SavedAt, Saver};
pub use self::untyped::UntypedAgents;
pub use self::watch::{AgentUpdate, AgentWatch, TypedWatch};

/// The pause between attempts to set up a new cluster. The setup creates the quota group and the agents' keyspace (a
/// sharded key-value map).
const RETRY: Duration = Duration::from_millis(250);

/// The timeout for returning unused slots to the quotas during a shutdown.
const SHUTDOWN_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the agents of a cluster. Use [`Agents::builder`] to make this process a node of the cluster, or
/// [`Agents::connect`] to reach the agents from a process that is not a node. Clones are cheap and share all state.
#[derive(Clone)]
pub struct Agents {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) keyspace: Keyspace<AgentCell>,
    /// The modules of this node. The untyped methods, such as `command_bytes`, work only for these modules.
    pub(crate) registry: Arc<Registry>,
    pub(crate) quotas: Quotas,
    pub(crate) nodes: Arc<Nodes>,
    recent: ActiveAgents,
    /// The rate limiter of this process, with one token bucket per agent.
    limiter: Limiter<String>,
    /// The counters for the requests that entered the cluster through this process.
    counts: Arc<RequestCounts>,
    /// A summary of the agents whose effects (outgoing messages) are stuck. It covers the shards that this node leads.
    pub(crate) stuck: Mutex<Option<StuckEffects>>,
    report_health: ReportHealth,
    pub(crate) sink_pauses: Mutex<SinkPauses>,
    sink_gate: SinkGate,
    pub(crate) hubs: listening::Hubs,
    access: Access,
    /// The background tasks. They are aborted when this field is dropped.
    tasks: Mutex<JoinSet<()>>,
}

/// How this process reaches the cluster.
enum Access {
    Client(raft_kv::Client),
    Node { kv: Kv, owner: NodeOwner },
}

/// Specifies which code owns the node, and therefore has to shut it down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeOwner {
    /// The `Agents` handle owns the node: [`Agents::shutdown`] also shuts down the keyspaces and the fleet (the node's
    /// Raft groups).
    Agents,
    /// The code that started the node owns it.
    Caller,
}

/// The kind of a request. Under a rate limit, the kind determines how many tokens the request takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cost {
    /// A command takes 3 tokens.
    Command,
    /// A query takes 1 token.
    Query,
}

impl Cost {
    fn tokens(self) -> u32 {
        match self {
            Self::Command => COMMAND_TOKENS,
            Self::Query => 1,
        }
    }
}

/// The default rate of the rate limiter. It is never applied to a request, because each call to the limiter passes its
/// own rate. The default only determines how soon an idle token bucket may be dropped.
const DEFAULT_RATE: Rate = match Rate::new(Duration::from_millis(100), 10) {
    Ok(rate) => rate,
    Err(_) => panic!("the default rate must have a nonzero interval and token count"),
};

/// One page of a list of agents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentPage {
    /// The agents, sorted by module and then by key.
    pub agents: Vec<AgentId>,
    /// The value to pass as `after` to `Agents::list` to get the next page; `None` on the last page.
    pub next: Option<String>,
}

impl Agents {
    /// Registers the types that store agents and quotas. `fleet` is the builder of a `raft-fleet` node that has not
    /// started yet. `types` contains any other value types that the node stores. Every node needs the same modules,
    /// types and settings. Pass the returned types to [`Kv::start`]. [`Agents::builder`] does all of this for you.
    #[doc(hidden)]
    pub fn register(
        fleet: FleetBuilder,
        types: KeyedTypes,
        registry: Arc<Registry>,
        config: &AgentsConfig,
    ) -> Result<(FleetBuilder, KeyedTypes), FleetError> {
        registry.types().check_sizes().map_err(FleetError::Setting)?;
        fleet.directory().map_or(Ok(()), |directory| registry.check_types(directory)).map_err(FleetError::Setting)?;
        registry.check_jobs().map_err(FleetError::Setting)?;
        let fleet = retiring::prepare(fleet, &registry).map_err(FleetError::Setting)?;
        let fleet = indexing::refreshing::prepare(fleet, &registry).map_err(FleetError::Setting)?;
        let fleet = nodes::publish(fleet, &registry, config);
        registry.local.config.get_or_init(|| config.clone());
        let types = match !registry.hooks.is_empty() {
            true => types.with_hold().with_hook::<AgentCell>(Some(registry.clone()), HookAdapter::new(registry)),
            false => types.with_hold().with_environment::<AgentCell>(registry),
        };
        let fleet = types.register(fleet)?.register::<QuotaGroup>(state::TYPE_NAME)?;
        Ok((fleet, types))
    }

    /// Serves agents on a node that has already joined its cluster. In a new cluster, this creates the keyspace that
    /// stores the agents. It also creates the quota group, which initially contains the quota `default`. Creating the
    /// keyspace and the group may have to wait until enough nodes are up.
    #[doc(hidden)]
    pub async fn start(kv: Kv, registry: Arc<Registry>, config: AgentsConfig) -> Self {
        if let Err(reason) = registry.store_types() {
            tracing::error!("{reason}");
        }
        Self::on_node(kv, registry, config, NodeOwner::Caller).await
    }

    pub(crate) async fn on_node(kv: Kv, registry: Arc<Registry>, config: AgentsConfig, owner: NodeOwner) -> Self {
        retiring::begin(kv.fleet(), &registry).await;
        registry.local.clock.get_or_init(|| kv.fleet().store().clock().clone());
        kv.fleet().store().table_stats().inspect(|it| registry.local.search_memory.limit_by(it.max_memory_bytes));
        make_quota_group(kv.fleet(), &config).await;
        let keyspace = make_keyspace(&kv, &config).await;
        if !registry.runner_gates.is_empty() {
            keyspace.declare_slow(registry.runner_gates.keys().copied().collect());
        }
        let source = Source::Node { fleet: kv.fleet().clone(), registry: registry.clone(), config: config.clone() };
        let nodes = Arc::new(Nodes::new(source));
        indexing::refreshing::follow_forms(&registry, &nodes);
        let quotas = Quotas::new(kv.fleet().group(state::GROUP_NAME), keyspace.clone());
        let node = kv.fleet().name().as_str();
        let mut tasks = manage_quotas(node, &quotas);
        kv.follow_ticks(config.tick_interval());
        quotas.hold_in_drills(&kv);
        data_limit::enforce(&mut tasks, &kv, &config);
        supervise(&mut tasks, node, "sweeper", &registry.local, |local| async move { local.sweep_regularly().await });
        supervise(&mut tasks, node, "retired versions", &(kv.clone(), registry.clone()), |(kv, registry)| async move {
            retiring::follow(kv.fleet(), &registry).await
        });
        let filling = (kv.clone(), registry.clone(), nodes.clone());
        supervise(&mut tasks, node, "index backfill", &filling, indexing::backfill::run);
        supervise(&mut tasks, node, "index refreshes", &filling, |(kv, registry, nodes)| async move {
            indexing::refreshing::follow(kv.fleet(), &registry, &nodes).await
        });
        let access = Access::Node { kv: kv.clone(), owner };
        let agents = Self::new(keyspace, quotas, nodes, registry, Arc::default(), access);
        let Inner { keyspace, quotas, report_health, .. } = &*agents.inner;
        let reporting = (kv.clone(), keyspace.clone(), quotas.clone(), report_health.clone());
        supervise(&mut tasks, node, "quota reporter", &reporting, |(kv, keyspace, quotas, health)| {
            QuotaReporter::new(kv, keyspace, quotas, health).run()
        });
        let (local, weak) = (&agents.inner.registry.local, Arc::downgrade(&agents.inner.nodes));
        local.learn_versions_from(Box::new(move |module| Some(weak.upgrade()?.published().in_use(module))));
        // Due jobs wait for this call. Without the versions in use, an omitted job would run once more.
        jobs::start(&mut tasks, node, &agents.inner);
        let weak = Arc::downgrade(&agents.inner);
        local.learn_disk_room_from(Box::new(move |key| {
            let inner = weak.upgrade()?;
            Some(inner.nodes.published().room.on_disks(|| inner.keyspace.group_of(key)))
        }));
        agents.inner.sink_gate.stop_timeout.get_or_init(|| config.sink_stop_timeout());
        let sending = (Arc::downgrade(&agents.inner), kv.clone(), config);
        supervise(&mut tasks, node, "effect sender", &sending, |(agents, kv, config)| {
            EffectSender::new(agents, kv, config).run()
        });
        agents.with_tasks(tasks)
    }

    /// Connects to the agents of a cluster from a process that is not a node, such as a web server or a batch job.
    /// Requests have the same guarantees as on a node. `seeds` are addresses of nodes, at least one of which must
    /// answer within ten seconds. `identity` is this process's certificate. It must be issued by the same certificate
    /// authority as the nodes' certificates. Any number of processes may share one identity. The connection ends with
    /// [`Agents::shutdown`], or when all clones of `Agents` and all agent handles are dropped.
    ///
    /// ```no_run
    /// # use dist_agent::{Agent, AgentId, Agents, Outcome, messages};
    /// # messages! { pub struct Room { lines: u64 } }
    /// # impl Agent for Room {
    /// #     const MODULE: &'static str = "room";
    /// #     type Command = String; type Reply = u64; type Query = (); type Answer = ();
    /// #     fn handle_command(_: &AgentId, _: Option<&Self>, _: String) -> Outcome<Self, u64> { Outcome::keep(0) }
    /// #     fn handle_query(&self, _: &AgentId, (): ()) {}
    /// # }
    /// use std::time::Duration;
    ///
    /// use dist_agent::{AgentError, Identity};
    ///
    /// # async fn say() -> Result<(), Box<dyn std::error::Error>> {
    /// let agents = Agents::connect(vec!["10.0.0.1:7101".parse()?], Identity::load("tls", "web")?).await?;
    /// let room = agents.agent::<Room>("acme", "lobby")?;
    /// match room.command("hi".to_owned()).timeout(Duration::from_secs(2)).await {
    ///     Ok(line) => println!("line {line}"),
    ///     Err(AgentError::Unknown { reason, .. }) => eprintln!("it may or may not have happened: {reason}"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect(seeds: Vec<SocketAddr>, identity: Identity) -> Result<Self, ClientError> {
        Ok(Self::from_client(raft_kv::Client::connect(seeds, identity).await?))
    }

    /// Like [`Agents::connect`], but uses a client that you have configured yourself; see
    /// [`raft_fleet::Client::builder`].
    pub fn from_client(client: raft_kv::Client) -> Self {
        let nodes = Arc::new(Nodes::new(Source::Client(client.fleet().clone())));
        let keyspace = client.keyspace(AGENTS_KEYSPACE);
        let quotas = Quotas::new(client.fleet().group(state::GROUP_NAME), keyspace.clone());
        let mut tasks = manage_quotas(client.fleet().name().as_str(), &quotas);
        let counts = Arc::<RequestCounts>::default();
        let reporting = (client.fleet().clone(), counts.clone());
        supervise(&mut tasks, client.fleet().name().as_str(), "request counts", &reporting, |(client, counts)| {
            client_counts::report_counts(client, counts)
        });
        Self::new(keyspace, quotas, nodes, Arc::default(), counts, Access::Client(client)).with_tasks(tasks)
    }

    fn new(
        keyspace: Keyspace<AgentCell>,
        quotas: Quotas,
        nodes: Arc<Nodes>,
        registry: Arc<Registry>,
        counts: Arc<RequestCounts>,
        access: Access,
    ) -> Self {
        let inner = Inner {
            keyspace,
            registry,
            quotas,
            nodes,
            recent: ActiveAgents::default(),
            limiter: Limiter::new(DEFAULT_RATE),
            counts,
            stuck: Mutex::default(),
            report_health: ReportHealth::default(),
            sink_pauses: Mutex::default(),
            sink_gate: SinkGate::default(),
            hubs: listening::Hubs::default(),
            access,
            tasks: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    fn with_tasks(self, tasks: JoinSet<()>) -> Self {
        *self.inner.tasks.lock() = tasks;
        self
    }

    /// Returns a handle to the agent of type `A` with this quota and key. The agent does not have to exist: the first
    /// command that sets a state creates it.
    pub fn agent<A: Agent>(&self, quota: &str, key: &str) -> Result<AgentHandle<A>, IdError> {
        Ok(AgentHandle::new(self.clone(), AgentId::of(quota, A::MODULE, key)?))
    }

    /// Returns a handle with the methods of the agent `A`: `agents.get::<Room>("acme", "lobby")?.say(text).await?`. The
    /// agent does not have to exist. The handle also has the methods of [`AgentHandle`], such as `listen` and `end`.
    pub fn get<A: Methods>(&self, quota: &str, key: &str) -> Result<A::Handle<AgentHandle<A>>, IdError> {
        self.agent(quota, key).map(A::handle)
    }

    /// The quotas, which limit the number of agents and the rate of requests to them.
    pub fn quotas(&self) -> &Quotas {
        &self.inner.quotas
    }

    /// The names of the modules that all nodes know, sorted.
    pub fn modules(&self) -> Vec<String> {
        self.inner.nodes.published().modules().map(str::to_owned).collect()
    }

    /// Puts an upgrade on hold, or ends the hold. During a hold, neither dist-agent nor your modules write data in new
    /// formats. Commands keep the format that all nodes supported when the hold began. So you can still roll back to
    /// the previous program.
    ///
    /// Returns the version of the data formats that the cluster currently writes. A hold only prevents a switch to
    /// newer formats. It does not undo a switch that has already happened. This method works only on a node.
    pub async fn hold_upgrade(&self, is_held: bool, timeout: Duration) -> Result<u32, UpgradeRefused> {
        self.inner.nodes.hold_upgrade(is_held, timeout).await
    }

    /// Applies a rate limit to a request. This process has one token bucket per agent, which refills at `rate`. A
    /// command takes 3 tokens, and a query takes 1. If the bucket has too few tokens, returns
    /// [`AgentError::RateLimited`] with the time to wait.
    pub fn check_rate(&self, id: &AgentId, rate: Rate, what: Cost) -> Result<(), AgentError> {
        self.inner.limiter.take_with_rate(id.stored(), what.tokens(), rate).map_err(|refused| match refused {
            TakeError::Wait { retry_after } => AgentError::RateLimited { id: Box::new(id.clone()), retry_after },
            TakeError::TooManyBuckets { .. } => AgentError::refusing(RefusalReason::RateBuckets, refused.to_string()),
            _ => malformed(id, refused.to_string()),
        })
    }

    #[doc(hidden)]
    pub fn registry(&self) -> &Registry {
        &self.inner.registry
    }

    /// Runs an encoded command once. With an idempotency key, the command runs only once even if another process sends
    /// it again. The agent's module must be registered on this node. The command and the reply are values of the
    /// module's types, encoded with [`Wire`](crate::Wire).
    pub async fn command_bytes(
        &self,
        id: &AgentId,
        command: Vec<u8>,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> Result<Vec<u8>, AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        self.inner.quotas.check_unblocked(timeout).await?;
        UntypedAgents::new(self).command_from(Caller::Program, id, command, key, left(deadline)).await
    }

    /// The keyspaces of this node; `None` in a process that is not a node.
    pub fn kv(&self) -> Option<&Kv> {
        match &self.inner.access {
            Access::Node { kv, .. } => Some(kv),
            Access::Client(_) => None,
        }
    }

    /// The fleet, which gives access to the cluster's nodes and Raft groups; `None` if this process is not a node.
    pub fn fleet(&self) -> Option<&Fleet> {
        self.kv().map(Kv::fleet)
    }

    /// Shuts down this process's part of the cluster; other nodes keep running. If this node was started with
    /// [`Agents::builder`], the call stops the agents, the keyspaces and the fleet. If the node was started with
    /// `NodeBuilder` or [`Agents::start`], the call stops only the background tasks for quotas and effects. In a
    /// process that is not a node, the call closes the connections.
    ///
    /// A node first lets its running calls of sinks finish; see [`AgentsConfig::with_sink_stop_timeout`].
    pub async fn shutdown(&self) {
        LocalAgents::new(self).finish_sink_calls(Duration::ZERO).await;
        let mut tasks = std::mem::take(&mut *self.inner.tasks.lock());
        tasks.shutdown().await;
        // Give the unused slots back to their quotas. Otherwise other nodes would have to wait until the slots expire.
        let _ = tokio::time::timeout(SHUTDOWN_RELEASE_TIMEOUT, self.inner.quotas.release_all()).await;
        match &self.inner.access {
            Access::Client(client) => client.shutdown().await,
            Access::Node { kv, owner: NodeOwner::Agents } => {
                kv.shutdown().await;
                kv.fleet().shutdown().await;
            }
            Access::Node { owner: NodeOwner::Caller, .. } => {}
        }
    }
}

/// The part of [`Agents`] that belongs to this process: its counters, failures, listeners and calls of sinks.
#[derive(Clone, Copy)]
pub struct LocalAgents<'a> {
    agents: &'a Agents,
}

impl<'a> LocalAgents<'a> {
    /// Borrows the needed handles of `agents`.
    pub fn new(agents: &'a Agents) -> Self {
        Self { agents }
    }

    /// Returns the newest version of the module's commands that all nodes can run, or 0 if some node does not know the
    /// module.
    pub fn version_for_all(self, module: &str) -> u32 {
        self.agents.inner.nodes.published().known(module).map_or(0, |known| known.newest.0)
    }

    /// Adds the request counts that a client has reported. Ignores modules that this node does not know, so that a
    /// client cannot fill the table of counters with arbitrary names.
    pub fn add_requests(self, reported: &[TypeTotals]) {
        let known = reported.iter().filter(|totals| self.agents.inner.registry.module(&totals.module).is_some());
        known.for_each(|totals| self.agents.inner.counts.add(totals));
    }

    /// The counters for the requests that entered the cluster through this process.
    pub fn requests(self) -> &'a RequestCounts {
        &self.agents.inner.counts
    }

    /// Returns a summary of the agents whose effects are stuck. It covers the shards that this node leads.
    pub fn stuck_effects(self) -> Option<StuckEffects> {
        self.agents.inner.stuck.lock().clone()
    }

    /// Returns a shard that this node leads, and whose counts of agents do not reach the quota group.
    pub fn failing_reports(self) -> Option<usage_reporter::FailingReports> {
        self.agents.inner.report_health.lock().clone()
    }

    /// Returns the agents whose timeouts keep failing. Covers only the shards that this node leads. The map is keyed by
    /// `QUOTA/MODULE/KEY`, the key under which each agent is stored.
    pub fn failed_timeouts(self) -> BTreeMap<String, FailedTimeout> {
        let Some(kv) = self.agents.kv() else { return BTreeMap::new() };
        let led = kv.led_shards::<AgentCell>(AGENTS_KEYSPACE);
        let is_led = |group: &str| led.iter().any(|shard| shard.group() == group);
        let now = kv.fleet().store().clock().wall();
        let mut failed = self.agents.inner.registry.local.failed_timeouts.recent(now, TIMEOUT_RETRY_AFTER * 3);
        failed.retain(|key, _| kv.shard_of(AGENTS_KEYSPACE, key).is_some_and(|group| is_led(&group)));
        failed
    }

    /// Returns this node's failures of one agent, or of all. Each group has at most `max_agents` agents.
    pub fn local_failures(self, agent: Option<&str>, max_agents: usize) -> Vec<Group> {
        let Inner { keyspace, registry, .. } = &*self.agents.inner;
        let (failures, Some(fleet)) = (&registry.local.failures, self.agents.fleet()) else { return Vec::new() };
        // Without a replica of an agent, this node would not learn of its erasure.
        let is_here = |group: &str| fleet.replica_status(group).is_some();
        failures.retain(|failure| keyspace.group_of(&failure.agent).is_none_or(|group| is_here(&group)));
        failures.groups(agent, max_agents)
    }
}

impl std::fmt::Debug for Agents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agents").field("modules", &self.modules()).finish_non_exhaustive()
    }
}

impl Inner {
    pub(crate) fn registered(&self, id: &AgentId) -> Result<&'static dyn Module, AgentError> {
        self.registry.module(id.module()).ok_or_else(|| self.nodes.unknown_module(id.module()))
    }
}

/// Spawns the tasks that keep the cached quotas valid, request slots in advance, and give unused slots back. The slots
/// have their own task because other processes may be waiting for them.
fn manage_quotas(process: &str, quotas: &Quotas) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    supervise(&mut tasks, process, "quota slots", quotas, |quotas| async move { quotas.manage_slots().await });
    supervise(&mut tasks, process, "quota cache", quotas, |quotas| async move { quotas.follow_changes().await });
    tasks
}

/// Creates the quota group, unless another node has already created it. A new group contains the quota `default`. If a
/// user deletes that quota, it is not created again.
async fn make_quota_group(fleet: &Fleet, config: &AgentsConfig) {
    let first = if config.awaits_restore { QuotaGroup::awaiting_restore() } else { QuotaGroup::first() };
    loop {
        match fleet.add_group_with_value(state::GROUP_NAME, config.replicas(), &first).await {
            Ok(()) | Err(GroupError::AlreadyExists { .. } | GroupError::NoLeader { .. }) => return,
            Err(error) => tracing::debug!(%error, "quota group not created yet; will retry"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn make_keyspace(kv: &Kv, config: &AgentsConfig) -> Keyspace<AgentCell> {
    let policy = config.policy();
    loop {
        match kv.create_keyspace::<AgentCell>(AGENTS_KEYSPACE, policy.clone()).await {
            Ok(keyspace) => return keyspace,
            Err(KvError::AlreadyExists { .. }) => {
                // Another node has created the keyspace, perhaps only a moment ago. Wait until this node sees that the
                // keyspace is serving.
                if kv.keyspace_info(AGENTS_KEYSPACE).await.is_ok_and(|keyspace| keyspace.is_serving) {
                    return kv.keyspace(AGENTS_KEYSPACE);
                }
            }
            Err(error) => tracing::debug!(%error, "keyspace of agents not created yet; will retry"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Converts the error of a preparatory step, such as reading the quota. If such a step fails, the request is never
/// sent. So the request certainly did not happen, even if the outcome of the step is unknown.
pub(crate) fn as_not_happened(error: impl Into<AgentError>) -> AgentError {
    match error.into() {
        AgentError::Unknown { reason, .. } | AgentError::AgentFailed { reason } => AgentError::not_happened(reason),
        other => other,
    }
}

/// The error for an answer whose kind does not match the request. Only a node that runs a different version of the
/// program could send such an answer.
pub(crate) fn unexpected_answer() -> AgentError {
    AgentError::unknown("unexpected answer from the shard: do all nodes run the same version?".to_owned())
}

/// Reads the incarnation of a quota, which must exist. Also returns how much of `timeout` is left.
async fn incarnation_of(quotas: &Quotas, quota: &str, timeout: Duration) -> Result<(u64, Duration), AgentError> {
    let deadline = rafted_value::deadline_in(timeout);
    Ok((quotas.incarnation(quota, timeout).await?, left(deadline)))
}

fn not_found(id: &AgentId) -> AgentError {
    AgentError::AgentNotFound { id: Box::new(id.clone()) }
}

fn malformed(id: &AgentId, reason: String) -> AgentError {
    invalid(id.module(), reason)
}

fn invalid(module: &str, reason: String) -> AgentError {
    AgentError::malformed(module, reason)
}

/// Returns the time until a deadline.
fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Converts an answer from the format of `version` to the module's newest format.
fn read_answer(module: &dyn Module, version: u32, answer: Vec<u8>) -> Result<Vec<u8>, AgentError> {
    let read = module.read_answer(version, answer);
    read.map_err(|error| AgentError::not_happened(format!("the answer of version {version} cannot be read: {error}")))
}

/// The error when the agent's node does not support the version of a query. This can happen during an upgrade.
fn other_version(id: &AgentId, given: u32, known: u32) -> AgentError {
    let module = id.module();
    let start =
        format!("queries of module {module:?} have version {given} here, but version {known} on the agent's node:");
    AgentError::refusing(RefusalReason::OtherVersion, start)
}
