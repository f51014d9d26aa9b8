//! The requests that nodes send each other when a client monitors the cluster. A request asks a node for its samples
//! (periodic measurements), for its problems and failures, or for the load of the shards that it leads.
//!
//! ```text
//!   a client's request --> a request to each node (timeout: 1 s) --> the answers, and the nodes that did not answer
//! ```
//!
//! Requests and answers are JSON, because another version of the program may have more or fewer fields. If a node does
//! not understand a request, it sends no answer, and the response to the client lists that node as missing.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dist_agent_api::bodies::{FailureGroup, Problem, RangeRow, Sample};
use dist_agent_api::time::rfc3339;
use dist_agent_core::agents::request_counts::TypeTotals;
use dist_agent_core::agents::{LocalAgents, client_counts};
use dist_agent_core::state_machine::local_state::failures::{Failure, Group};
use futures_util::future::join_all;
use raft_fleet::Fleet;
use raft_fleet::batched_comm::{Address, Incoming};
use raft_fleet::info::{ListedNode, NodeState};
use raft_kv::{Kv, Phase, ShardActivity, run_blocking};
use rafted_value::decode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::serving::{moving, phase};
use crate::{Monitor, problems};

/// The mailbox for these requests.
const MAILBOX: &str = "dist-agent.numbers";

/// The kind of all requests in this mailbox.
const QUERY_KIND: u32 = 1;

/// The timeout for answering a request. The requesting node does not wait longer than this.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of queued requests. Further requests are refused.
const MAX_WAITING: usize = 64;

/// The maximum number of requests that are answered concurrently.
const MAX_ANSWERING: usize = 4;

/// The maximum total size of the samples in a node's answer. The same limit applies to the response to a client.
pub(crate) const MAX_SAMPLES_BYTES: usize = 6 << 20;

/// The maximum number of shards in an answer. An answer with this many shards has about 3 MiB. If a node leads more
/// shards, it sends the busiest ones.
const MAX_SHARDS_SENT: usize = 16_384;

/// The maximum number of keys in a node's answer, and in the response to a client.
pub(crate) const MAX_HOT: usize = 20;

/// The maximum number of agents that are named for one cause of failures.
pub(crate) const MAX_FAILED_AGENTS: usize = 10;

/// The maximum number of listed agents that wait for one agent.
pub(crate) const MAX_WAITING_CALLS: usize = 100;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NodeQuery {
    /// Asks for the samples whose numbers are above `after`. `run` identifies the process that issued the number
    /// `after`. If the node has restarted since then, its numbers have begun at 0 again, so it ignores `after` and
    /// sends all its samples. If the samples exceed `max_bytes`, the oldest are left out.
    Samples { run: u64, after: Option<u64>, max_bytes: usize },
    /// Asks for the shards that the node leads.
    Shards,
    /// Asks for the busiest keys of the shards that the node leads.
    Hot,
    /// Asks for the problems of the node.
    Problems,
    /// Asks for the failures that the node keeps, of one agent or of all.
    Failures { agent: Option<String> },
    /// Asks for the number of failures that the node keeps.
    FailureCount,
    /// Asks for the agents whose calls to this agent the node retries, each with the reason.
    WaitingCalls { agent: String },
}

/// The answer to [`NodeQuery::Samples`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Samples {
    pub(crate) run: u64,
    /// The number of the last sample. `age_ms` is that sample's age.
    pub(crate) last: u64,
    pub(crate) age_ms: u64,
    pub(crate) samples: Vec<Sample>,
}

/// A row of the answer to [`NodeQuery::Shards`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LedShard {
    pub(crate) group: String,
    pub(crate) phase: String,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    pub(crate) load_per_second: f64,
    #[serde(default)]
    pub(crate) moving: Option<MovingRange>,
}

/// The range of hashes that is moving to or from a shard.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MovingRange {
    /// The ids of the keyspace and of the move. The source shard and the target shard report the same pair.
    pub(crate) id: (u64, u64),
    pub(crate) is_target: bool,
    pub(crate) range: RangeRow,
    /// For the source shard, the number of keys in the range. For the target shard, the number of keys that have
    /// arrived.
    pub(crate) keys: u64,
}

/// The answer to [`NodeQuery::Hot`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct HotKeys {
    /// The load of all shards that the node leads.
    pub(crate) per_second: f64,
    /// The group, key and load of each busy key, busiest first.
    pub(crate) keys: Vec<(String, String, f64)>,
}

/// The answer of a node.
#[derive(Debug)]
pub(crate) struct NodeAnswer<T> {
    pub(crate) node: String,
    /// When the answer came, by this node's clock.
    pub(crate) at: SystemTime,
    pub(crate) answer: T,
}

/// Sends a request to all nodes, including this one. Returns the answers, and the names of the nodes that did not
/// answer. Dead nodes are neither asked nor listed as missing.
pub(crate) async fn ask_all<T: DeserializeOwned>(
    monitor: &Monitor,
    fleet: &Fleet,
    time_limit: Duration,
    query: impl Fn(&str) -> NodeQuery,
) -> (Vec<NodeAnswer<T>>, Vec<String>) {
    let nodes = fleet.subscribe_nodes().get();
    let nodes: Vec<&ListedNode> = nodes.nodes.iter().filter(|node| node.info.state != NodeState::Dead).collect();
    let time_limit = time_limit.min(ANSWER_TIMEOUT);
    let answers = join_all(nodes.iter().map(|node| {
        let query = query(&node.info.name);
        async move {
            let encoded = if node.info.name == fleet.name().as_str() {
                timeout(time_limit, answer(monitor, query)).await.ok().flatten()?
            } else {
                ask(fleet, node, query, time_limit).await?
            };
            Some((serde_json::from_slice(&encoded).ok()?, SystemTime::now()))
        }
    }));
    let (mut answered, mut missing) = (Vec::new(), Vec::new());
    for (node, answer) in nodes.iter().zip(answers.await) {
        let node = node.info.name.clone();
        match answer {
            Some((answer, at)) => answered.push(NodeAnswer { node, at, answer }),
            None => missing.push(node),
        }
    }
    (answered, missing)
}

async fn ask(fleet: &Fleet, node: &ListedNode, query: NodeQuery, time_limit: Duration) -> Option<Vec<u8>> {
    if node.unreachable_since.is_some() {
        return None;
    }
    let address = Address { node: node.info.name.parse().ok()?, mailbox: MAILBOX.parse().ok()? };
    let query = serde_json::to_vec(&query).ok()?;
    let answer = fleet.endpoint().call_bytes(&address, QUERY_KIND, &query, time_limit).await;
    answer.ok().map(|answer| answer.to_vec())
}

/// Answers the requests of other nodes, until this node stops. Also receives reports from clients that use the Rust
/// library. Such a client counts its own requests to agents, and this node adds those counts to its statistics.
pub(crate) async fn serve(monitor: Arc<Monitor>, fleet: Fleet) {
    let open = |name| fleet.endpoint().mailbox(name, MAX_WAITING);
    let (mut queries, mut reports) = match (open(MAILBOX), open(client_counts::MAILBOX)) {
        (Ok(queries), Ok(reports)) => (queries, reports),
        (Err(error), _) | (_, Err(error)) => {
            return tracing::error!(%error, "opening a mailbox failed; other nodes cannot get this node's statistics");
        }
    };
    // Drop the handle, so that this task does not keep the fleet alive.
    drop(fleet);
    let answering = Arc::new(Semaphore::new(MAX_ANSWERING));
    loop {
        let incoming = tokio::select! {
            Some(incoming) = queries.recv() => incoming,
            Some(incoming) = reports.recv() => {
                take_counts(&monitor, incoming);
                continue;
            }
            else => return,
        };
        let Ok(query) = serde_json::from_slice::<NodeQuery>(incoming.body()) else { continue };
        let Ok(permit) = answering.clone().acquire_owned().await else { return };
        let monitor = monitor.clone();
        tokio::spawn(async move {
            let answered = async {
                if let Some(encoded) = answer(&monitor, query).await {
                    // Ignore errors: the requesting node may have stopped by now.
                    let _ = incoming.reply_bytes_waiting(&encoded).await;
                }
            };
            // Time out, so that a node that does not read its answer cannot delay the answers to other nodes.
            let _ = timeout(ANSWER_TIMEOUT, answered).await;
            drop(permit);
        });
    }
}

fn take_counts(monitor: &Monitor, incoming: Incoming) {
    if incoming.type_number != client_counts::COUNTS {
        return;
    }
    if let (Ok(counts), Some(serving)) = (decode::<Vec<TypeTotals>>(incoming.body()), monitor.serving()) {
        LocalAgents::new(&serving.agents).add_requests(&counts);
        // The empty reply confirms to the client that its counts were added.
        let _ = incoming.reply_bytes(&[]);
    }
}

/// Returns this node's answer; `None` if it cannot answer, for instance because it is still starting.
async fn answer(monitor: &Monitor, query: NodeQuery) -> Option<Vec<u8>> {
    let kv = monitor.serving().map(|serving| serving.kv.clone());
    let activity = |kv: Kv, hot| run_blocking(move || kv.led_activity(hot));
    match query {
        NodeQuery::Samples { run, after, max_bytes } => {
            json(&kv.and_then(|_| samples(monitor, run, after, max_bytes))?)
        }
        NodeQuery::Shards => json(&busiest(activity(kv?, 0).await)),
        NodeQuery::Hot => json(&hottest(activity(kv?, MAX_HOT).await)),
        NodeQuery::Problems => json(&own_problems(monitor)?),
        NodeQuery::Failures { agent } => {
            let agents = monitor.serving()?.agents.clone();
            let groups =
                run_blocking(move || LocalAgents::new(&agents).local_failures(agent.as_deref(), MAX_FAILED_AGENTS))
                    .await;
            json(&Vec::from_iter(groups.into_iter().filter_map(failure_group)))
        }
        NodeQuery::WaitingCalls { agent } => {
            json(&monitor.serving()?.agents.registry().local.effect_health.failures_towards(&agent, MAX_WAITING_CALLS))
        }
        NodeQuery::FailureCount => {
            let agents = monitor.serving()?.agents.clone();
            let groups = run_blocking(move || LocalAgents::new(&agents).local_failures(None, 0)).await;
            json(&groups.iter().map(|group| group.count).sum::<u64>())
        }
    }
}

fn failure_group(Group { cause, count, first, latest }: Group) -> Option<FailureGroup> {
    let agents = Vec::from_iter(latest.iter().map(|failure| failure.agent.clone()));
    let Failure { kind, method, message, traceback, last, .. } = latest.into_iter().next()?;
    let [method, traceback] = [method, traceback].map(|text| Some(text).filter(|text| !text.is_empty()));
    let (id, kind, [first, last]) = (format!("{cause:016x}"), kind.to_owned(), [first, last].map(rfc3339));
    Some(FailureGroup { id, kind, method, message, traceback, count, first, last, agents, nodes: Vec::new() })
}

/// Returns the problems that only this node knows; `None` while it reads its log.
pub(crate) fn own_problems(monitor: &Monitor) -> Option<Vec<Problem>> {
    let fleet = monitor.fleet()?;
    let mut own = match monitor.serving() {
        Some(serving) => problems::of_this_node(&serving, &monitor.measurements, &monitor.streams),
        // Report problems even before the node serves requests. If its replicas are stopped, it may never begin to
        // serve, and the operator needs to know why.
        None => problems::of_replicas(fleet),
    };
    own.extend(monitor.lasting.of_this_node(fleet.name().as_str()));
    own.extend(monitor.app.iter().flat_map(|pool| problems::apps::of_runners(fleet.name().as_str(), pool)));
    if let Some(clients) = monitor.clients.get() {
        own.extend(problems::signers::of_keys(fleet.name().as_str(), &clients.get()));
    }
    Some(own)
}

fn json<T: Serialize>(answer: &T) -> Option<Vec<u8>> {
    serde_json::to_vec(answer).ok()
}

fn samples(monitor: &Monitor, run: u64, after: Option<u64>, max_bytes: usize) -> Option<Samples> {
    let measurements = &monitor.measurements;
    let (mut samples, last, age) = measurements.after(after.filter(|_| run == measurements.run))?;
    let (mut bytes, max_bytes) = (0, max_bytes.min(MAX_SAMPLES_BYTES));
    let mut fits = |sample: &Sample| {
        bytes += serde_json::to_vec(sample).map_or(0, |json| json.len());
        bytes <= max_bytes
    };
    let count = samples.iter().rev().take_while(|sample| fits(sample)).count();
    samples.drain(..samples.len() - count);
    let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    Some(Samples { run: measurements.run, last, age_ms, samples })
}

fn busiest(mut led: Vec<ShardActivity>) -> Vec<LedShard> {
    led.sort_by(|one, other| other.load_per_second.total_cmp(&one.load_per_second));
    led.truncate(MAX_SHARDS_SENT);
    led.into_iter().map(led_shard).collect()
}

fn led_shard(shard: ShardActivity) -> LedShard {
    let keyspace = shard.id.map_or(0, |id| id.keyspace);
    let moving = moving(&shard.phase).map(|(workflow, range)| MovingRange {
        id: (keyspace, workflow),
        is_target: matches!(shard.phase, Phase::Receiving { .. }),
        range,
        keys: shard.moving_keys,
    });
    let (phase, load_per_second) = (phase(&shard.phase).to_owned(), shard.load_per_second);
    LedShard { group: shard.group, phase, keys: shard.keys, bytes: shard.bytes, load_per_second, moving }
}

fn hottest(led: Vec<ShardActivity>) -> HotKeys {
    let per_second = led.iter().map(|shard| shard.load_per_second).sum();
    let of_shard = |shard: ShardActivity| {
        let group = shard.group;
        shard.hot.into_iter().map(move |(key, load)| (group.clone(), key, load))
    };
    let mut keys: Vec<_> = led.into_iter().flat_map(of_shard).collect();
    keys.sort_by(|(_, _, one), (_, _, other)| other.total_cmp(one));
    keys.truncate(MAX_HOT);
    HotKeys { per_second, keys }
}
