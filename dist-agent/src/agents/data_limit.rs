//! The limit for the data of a node. A node that reaches its limit is *full*, and publishes this in an *attribute*: a
//! named value that all nodes can read. While a node is full, all processes refuse requests that may add data.
//!
//! ```text
//!   has room --- data at 100 % of the limit ---> full --- data below 90 % of the limit ---> has room
//! ```
//!
//! The limit applies to the data, not to the memory of the process. When data is deleted, the process keeps the freed
//! memory and reuses it for new data. If the limit applied to the process's memory, a node would stay full even after
//! data was deleted.

use std::fmt;
use std::time::Duration;

use raft_fleet::{NodeInfo, NodeState, supervise};
use raft_kv::{DataMeter, Kv};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::config::AgentsConfig;
use crate::error::AgentError;

/// The attribute that a node has while it is full. Its value is the size of the node's data and the node's limit, as
/// `BYTES/MAX_BYTES`.
const FULL_ATTRIBUTE: &str = "agents.full";

/// How often a node with a limit measures its data.
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);

/// A full node has room again when its data is below this percentage of its limit. Without the gap between this
/// percentage and 100 %, the cluster would constantly switch between refusing and accepting writes.
const ROOM_PERCENT: u64 = 90;

/// How long a node waits for the cluster to store a change of its attribute. After this timeout, the node continues to
/// measure, while the change is still sent in the background.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(2);

/// The retry delay that is suggested to callers while a node is full.
const FULL_RETRY_AFTER: Duration = Duration::from_secs(1);

/// A node that has reached its limit for data. Its `Display` output explains the problem and the remedies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FullNode {
    pub(crate) name: String,
    bytes: u64,
    max_bytes: u64,
}

/// A number of bytes, shown in MiB or GiB.
pub(crate) struct Size(pub(crate) u64);

/// Returns the nodes that are full. Unreachable nodes do not count, because they cannot report that they have room
/// again.
pub(crate) fn full_nodes(nodes: &[NodeInfo]) -> impl Iterator<Item = FullNode> {
    let reachable = nodes.iter().filter(|node| matches!(node.state, NodeState::Active | NodeState::Draining));
    reachable.filter_map(FullNode::of)
}

/// Spawns the task that publishes whether this node is full. Does nothing if the node has no limit.
pub(super) fn enforce(tasks: &mut JoinSet<()>, kv: &Kv, config: &AgentsConfig) {
    if let Some(max_bytes) = config.max_data_bytes() {
        supervise(tasks, kv.fleet().name().as_str(), "data limit", kv, move |kv| follow_data(kv, max_bytes));
    }
}

async fn follow_data(kv: Kv, max_bytes: u64) {
    let (fleet, meter) = (kv.fleet(), DataMeter::default());
    // If this task was restarted after a panic, the node may already have the attribute.
    let own = fleet.nodes().into_iter().find(|node| node.name == fleet.name().as_str());
    let mut published = own.as_ref().and_then(FullNode::of).map(|full| full.bytes);
    let mut interval = tokio::time::interval(MEASURE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let bytes = meter.measure(&kv).await;
        let next = to_publish(published, bytes, max_bytes);
        match (published, next) {
            _ if next == published => continue,
            (None, _) => tracing::warn!(bytes, max_bytes, "this node is full: the cluster refuses new data"),
            (_, None) => tracing::info!(bytes, max_bytes, "this node has room for data again"),
            _ => {}
        }
        let text = next.map(|bytes| format!("{bytes}/{max_bytes}"));
        let publishing = fleet.set_attributes([(FULL_ATTRIBUTE, text.as_deref())]);
        if let Ok(Err(error)) = tokio::time::timeout(PUBLISH_TIMEOUT, publishing).await {
            tracing::warn!(%error, "the other nodes were not informed whether this node is full; will retry");
            continue;
        }
        published = next;
    }
}

/// Returns the size that a node with `bytes` of data should publish, or `None` if the node has room. `published` is the
/// previous result. The published size is updated only if `bytes` differs from it by at least 1 % of the limit, because
/// each update is a write that all nodes receive.
fn to_publish(published: Option<u64>, bytes: u64, max_bytes: u64) -> Option<u64> {
    match published {
        None => (bytes >= max_bytes).then_some(bytes),
        Some(_) if bytes < room_below(max_bytes) => None,
        Some(published) if published.abs_diff(bytes) < max_bytes / 100 => Some(published),
        Some(_) => Some(bytes),
    }
}

/// The size below which a full node has room again.
fn room_below(max_bytes: u64) -> u64 {
    max_bytes / 100 * ROOM_PERCENT
}

impl FullNode {
    fn of(node: &NodeInfo) -> Option<Self> {
        let (bytes, max_bytes) = node.attributes.get(FULL_ATTRIBUTE)?.split_once('/')?;
        Some(Self { name: node.name.clone(), bytes: bytes.parse().ok()?, max_bytes: max_bytes.parse().ok()? })
    }

    /// The error for a request that may add data.
    pub(super) fn refusal(&self) -> AgentError {
        AgentError::Overloaded { reason: self.to_string(), retry_after: FULL_RETRY_AFTER }
    }
}

impl fmt::Display for FullNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (bytes, max_bytes, room) = (Size(self.bytes), Size(self.max_bytes), Size(room_below(self.max_bytes)));
        write!(
            f,
            "{} is full, so the cluster refuses writes: the node has {bytes} of data, and its --max-data is \
             {max_bytes}. Delete keys or end agents until it has less than {room}, or raise the limit",
            self.name
        )
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, name) = if self.0 < 1 << 30 { (1 << 20, "MiB") } else { (1 << 30, "GiB") };
        write!(f, "{:.1} {name}", self.0 as f64 / f64::from(unit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_full_from_its_limit_until_it_is_below_90_percent() {
        let steps =
            [(999, None), (1_000, Some(1_000)), (1_009, Some(1_000)), (900, Some(900)), (899, None), (950, None)];
        let mut published = None;
        for (bytes, expected) in steps {
            published = to_publish(published, bytes, 1_000);
            assert_eq!(published, expected, "{bytes} bytes");
        }
    }
}
