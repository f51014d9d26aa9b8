//! A node with agents. The node also runs the benchmark's clients, because only nodes can use the library's API.
//!
//! ```text
//!   "quota"                     --> {}: creates a quota without a limit
//!   "count"                     --> {"entries", "cpu_us", ...}: the work that the node has done, and its groups
//!   "shards COUNT"              --> {"seconds"}: divides the agents into COUNT shards
//!   "spread COUNT"              --> {}: like "shards", and spreads the leaders evenly, as the default policy does
//!   "counters FROM TO"          --> {"seconds"}: adds 1 to each counter in the range
//!   "timers TICKS FROM TO"      --> {"seconds"}: sets a timeout of TICKS ticks on each timer agent in the range
//!   "fired FROM TO"             --> {"fired"}: how many timeouts have run on the timer agents in the range
//!   "existing work KIND ..."    --> "begin", {"operations", ...}: commands to random existing agents
//!   "among COUNT work KIND ..." --> "begin", {"operations", ...}: commands to random agents among the first COUNT
//!   "new work KIND ..."         --> "begin", {"operations", ...}: each command activates a new agent
//!   "budgets ...", "orders ..." --> see the modules with these names
//!   "methods ..."               --> see the module `methods`
//!   "listeners ..."             --> see the module `protocols::listeners`
//! ```

mod budgets;
pub mod methods;
mod orders;
mod snapshot_bytes;
mod topics;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dist_agent::budget::Budget;
use dist_agent::modules::{After, Counter, CounterCommand, Timer, TimerCommand, TimerQuery, Topic};
use dist_agent::{Agents, AgentsConfig};
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use futures_util::{StreamExt, TryStreamExt};
use raft_fleet::Fleet;
use raft_fleet::batched_comm::Identity;
use raft_fleet::batched_comm::stats::Traffic;
use raft_kv::{KeyedTypes, Kv, Policy};
use serde_json::{Value as Json, json};

use self::topics::{LibraryTopics, Watched};
use super::budget_load::Tally;
use super::keyspace::{resize, resize_with};
use super::listeners::Listeners;
use super::shard::scattered;
use super::{Client, PeerOptions, Protocol, do_work, input, now_us, parse};
use crate::machine::own_cpu_time;

/// The number of agents that are created (activated) before the measurement. The workloads for existing agents send
/// their commands to these agents.
pub const AGENTS: u64 = 1_000;
/// The name of the quota to which all agents belong. A quota can limit the number of agents, but this one has no limit.
pub const QUOTA: &str = "bench";
/// The interval between two *ticks*. At each tick, the nodes run the agents' timeouts that are due. The interval is
/// long, so that the benchmark has time to set many timeouts between two ticks.
pub const TICK: Duration = Duration::from_secs(10);
/// The timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of requests in flight for the commands `counters`, `timers` and `fired`.
const CONCURRENCY: usize = 1_024;

/// On machines with at most this many cores, a node uses only one thread.
const MAX_CORES_OF_ONE_THREAD: usize = 2;

/// Whether a node's tasks and its network run on one thread. This mirrors the default of `--threads` in the
/// `dist-agent` program, so that these nodes behave like real ones.
pub fn has_one_thread() -> bool {
    std::thread::available_parallelism().is_ok_and(|cores| cores.get() <= MAX_CORES_OF_ONE_THREAD)
}

/// The key of an agent.
pub fn key(number: u64) -> String {
    format!("agent-{number:07}")
}

/// Runs a node.
pub async fn serve(options: &PeerOptions) -> Result<()> {
    let snapshot_bytes = snapshot_bytes::count()?;
    let mut registry = Registry::new();
    registry.register::<Counter>()?;
    registry.register::<Timer>()?;
    registry.register::<Budget>()?;
    registry.register::<Topic>()?;
    registry.register::<Watched>()?;
    registry.register::<methods::Room>()?;
    registry.register::<methods::MethodCounter>()?;
    let registry = Arc::new(registry);
    let members = &options.members;
    let builder = Fleet::builder(&options.name).listen(options.address);
    let builder = builder.identity(Identity::load(&options.tls, &options.name)?);
    let builder = builder.seeds(members.iter().map(|member| member.address).collect());
    let builder = builder.bootstrap_expect(u32::try_from(members.len())?).network_thread(!has_one_thread());
    let builder = match (&options.data, options.protocol) {
        (_, Protocol::AgentsInMemory) => builder.in_memory(),
        (Some(data), _) => builder.data_dir(data),
        (None, _) => bail!("a node with a log needs --data"),
    };
    let config = AgentsConfig::default().with_tick_interval(TICK)?;
    let (builder, types) = Agents::register(builder, KeyedTypes::new(), registry.clone(), &config)?;
    let fleet = builder.start().await?;
    // Print `ready` before waiting for the cluster, because the benchmark starts the next node only after it has read
    // that line. The cluster cannot form until all nodes have started.
    println!("ready {} {}", fleet.address(), now_us());
    fleet.ready().await?;
    let kv = Kv::start(fleet.clone(), types);
    kv.ready().await;
    let agents = Agents::start(kv.clone(), registry, config).await;
    let mut listeners = Listeners::new(LibraryTopics(agents.clone()));
    let node = Node {
        name: options.name.as_str().into(),
        kv,
        agents,
        next: Arc::default(),
        tally: Tally::default(),
        snapshot_bytes,
    };
    let mut input = input();
    while let Some(line) = input.recv().await {
        let done = match line.strip_prefix("listeners ") {
            Some(command) => listeners.handle_command(command).await,
            None => node.handle_command(&line).await,
        };
        done.with_context(|| format!("command {line:?} failed"))?;
    }
    Ok(())
}

#[derive(Clone)]
struct Node {
    name: Arc<str>,
    kv: Kv,
    agents: Agents,
    next: Arc<AtomicU64>,
    tally: Tally,
    snapshot_bytes: Arc<AtomicU64>,
}

impl Node {
    async fn handle_command(&self, line: &str) -> Result<()> {
        if let Some(work) = line.strip_prefix("existing ") {
            return do_work(&Existing(self.clone()), parse(work)?).await;
        }
        if let Some(work) = line.strip_prefix("new ") {
            return do_work(&New(self.clone()), parse(work)?).await;
        }
        let answer = match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["quota"] => {
                self.agents.quotas().put(QUOTA, None, TIMEOUT).await?;
                json!({})
            }
            ["count"] => self.count(),
            ["among", agents, ref work @ ..] => {
                self.tally.measure(&Among { node: self.clone(), agents: agents.parse()? }, work).await?
            }
            ["shards", count] => {
                json!({ "seconds": resize(&self.kv, AGENTS_KEYSPACE, count.parse()?).await?.as_secs_f64() })
            }
            ["spread", count] => {
                resize_with(&self.kv, AGENTS_KEYSPACE, Policy::by_load(), count.parse()?).await?;
                json!({})
            }
            ["counters", from, to] => {
                each(from.parse()?..to.parse()?, |agent| async move { self.add(&key(agent)).await.map(drop) }).await?
            }
            ["timers", ticks, from, to] => {
                let ticks = ticks.parse()?;
                each(from.parse()?..to.parse()?, |agent| self.wait(agent, ticks)).await?
            }
            ["fired", from, to] => {
                let fired = futures_util::stream::iter(from.parse()?..to.parse()?).map(|agent| self.fired(agent));
                let add = |sum, fired| async move { anyhow::Ok(sum + fired) };
                json!({ "fired": fired.buffer_unordered(CONCURRENCY).try_fold(0, add).await? })
            }
            ["budgets", ref command @ ..] => budgets::answer(&self.agents, &self.tally, command).await?,
            ["methods", ref command @ ..] => methods::answer(&self.agents, &self.tally, command).await?,
            ["orders", ref command @ ..] => orders::answer(&self.agents, command).await?,
            _ => bail!("unknown command for a node with agents"),
        };
        println!("{answer}");
        Ok(())
    }

    fn count(&self) -> Json {
        let fleet = self.kv.fleet();
        let (log, peers) = (fleet.store().log_stats(), fleet.endpoint().peers());
        let sent = |pick: fn(&Traffic) -> u64| peers.iter().map(|peer| pick(&peer.traffic)).sum::<u64>();
        json!({
            "cpu_us": own_cpu_time().as_secs_f64() * 1e6,
            "commands": self.tally.operations(),
            "entries": log.entries,
            "log_bytes": log.bytes - log.copied_bytes,
            "snapshot_bytes": self.snapshot_bytes.load(Ordering::Relaxed),
            "syncs": log.syncs,
            "messages": sent(|traffic| traffic.messages_sent),
            "batches": sent(|traffic| traffic.batches_sent),
            "leads": fleet.led_groups().len(),
            "replicas": fleet.local_replicas().len(),
        })
    }

    /// Adds 1 to a counter, and returns its new value.
    async fn add(&self, key: &str) -> Result<i64> {
        let counter = self.agents.agent::<Counter>(QUOTA, key)?;
        Ok(counter.command(CounterCommand::Add(1)).timeout(TIMEOUT).await?)
    }

    async fn wait(&self, agent: u64, ticks: u64) -> Result<()> {
        let timer = self.agents.agent::<Timer>(QUOTA, &key(agent))?;
        let after = After { ticks, note: dist_agent::modules::Json::Null };
        Ok(timer.command(TimerCommand::After(after)).timeout(TIMEOUT).await?)
    }

    async fn fired(&self, agent: u64) -> Result<usize> {
        let timer = self.agents.agent::<Timer>(QUOTA, &key(agent))?;
        Ok(timer.query(TimerQuery::Fired).timeout(TIMEOUT).await?.len())
    }
}

async fn each<F: Future<Output = Result<()>>>(agents: Range<u64>, run: impl Fn(u64) -> F) -> Result<Json> {
    let start = Instant::now();
    futures_util::stream::iter(agents).map(run).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    Ok(json!({ "seconds": start.elapsed().as_secs_f64() }))
}

/// Sends commands to agents that exist.
#[derive(Clone)]
struct Existing(Node);

impl Client for Existing {
    async fn write(&self, _task: u64, _body: &[u8]) -> Result<()> {
        let agent = key(scattered(self.0.next.fetch_add(1, Ordering::Relaxed)) % AGENTS);
        let value = self.0.add(&agent).await?;
        ensure!(value > 1, "{agent} did not exist: its value is {value}");
        Ok(())
    }
}

/// Sends commands to the first `agents` agents, which must exist. Each node picks them in a different order.
#[derive(Clone)]
struct Among {
    node: Node,
    agents: u64,
}

impl Client for Among {
    async fn write(&self, _task: u64, _body: &[u8]) -> Result<()> {
        let agent = key(self.node.tally.random() % self.agents);
        let value = self.node.add(&agent).await?;
        ensure!(value > 1, "{agent} did not exist: its value is {value}");
        self.node.tally.acknowledge(0);
        Ok(())
    }
}

/// Sends commands to agents that do not exist yet.
#[derive(Clone)]
struct New(Node);

impl Client for New {
    async fn write(&self, _task: u64, _body: &[u8]) -> Result<()> {
        let agent = format!("{}-{}", self.0.name, self.0.next.fetch_add(1, Ordering::Relaxed));
        let value = self.0.add(&agent).await?;
        ensure!(value == 1, "{agent} already existed: its value is {value}");
        Ok(())
    }
}
