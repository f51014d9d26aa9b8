//! The limit for the data of a node. A node that reaches its limit is *full*, and publishes this in an *attribute*: a
//! named value that all nodes can read. All processes then refuse requests that may add data (`room.rs`).
//!
//! ```text
//!   has room --- data at 100 % of the limit ---> full --- data below 90 % of the limit ---> has room
//! ```
//!
//! The limit applies to the data, not to the memory of the process. When data is deleted, the process keeps the freed
//! memory and reuses it for new data. If the limit applied to the process's memory, a node would stay full even after
//! data was deleted. Only data in memory counts. A node is also full while its disk is nearly full (`disk.rs`).
#![allow(missing_docs, reason = "public only for the node")]

mod room;
mod disk;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use dist_agent_api::RefusalReason;
use raft_fleet::info::{NodeInfo, NodeState};
use raft_fleet::{Fleet, supervise};
use raft_kv::{DataMeter, Kv};
use rafted_value::LogTime;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use self::disk::FullDisk;
pub(crate) use self::room::Room;
use crate::config::AgentsConfig;
use crate::error::AgentError;

/// The attribute that a node has while it is full. Its value is the size of the node's data and the node's limit, as
/// `BYTES/MAX_BYTES`.
const FULL_ATTRIBUTE: &str = "agents.full";

/// The attribute in which a full node publishes its [`Records`], as `BYTES/MINUTES`. It is separate, because earlier
/// releases cannot parse further numbers in [`FULL_ATTRIBUTE`].
const RECORDS_ATTRIBUTE: &str = "agents.full.records";

/// Even a write that grows no value adds a record if it has an idempotency key. Such records may take a node this many
/// percent over its limit.
const RECORDS_EXCESS_PERCENT: u64 = 50;

/// How often a node measures its data, and the free space on its disk.
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);

/// A full node has room again when its data is below this percentage of its limit. Without the gap between this
/// percentage and 100 %, the cluster would constantly switch between refusing and accepting writes.
const ROOM_PERCENT: u64 = 90;

/// Data that can move to the disk always gets this percentage of the limit. With less, each command would cause a flush.
const MIN_MOVABLE_PERCENT: u64 = 5;

/// How long a node waits for the cluster to store a change of its attribute. After this timeout, the node continues to
/// measure, while the change is still sent in the background.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(2);

/// A node that has no room for new data. Its `Display` output explains the problem and the remedies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FullNode {
    pub name: String,
    /// The node's zone, if a replica cannot leave it.
    needed_zone: Option<String>,
    cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Memory(FullMemory),
    Disk(FullDisk),
}

/// The data of a node that has reached its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FullMemory {
    bytes: u64,
    max_bytes: u64,
    records: Option<Records>,
}

/// The part of a full node's data that remembers idempotency keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Records {
    /// The size, rounded down to a multiple of 1 % of the limit, so that it rarely has to be published again.
    bytes: u64,
    /// The time until the first record expires, rounded up.
    minutes: u64,
}

/// A number of bytes, shown in MiB or GiB.
pub struct Size(pub u64);

/// With up to this many zones, each of them has a replica of every shard.
const MAX_ZONES_WITH_ALL_DATA: usize = 3;

/// Returns the nodes that are full. Unreachable nodes do not count, because they cannot report that they have room
/// again.
pub fn full_nodes(nodes: &[NodeInfo]) -> impl Iterator<Item = FullNode> {
    nodes.iter().filter(|node| is_reachable(node)).flat_map(move |node| {
        let causes = [FullMemory::of(node).map(Cause::Memory), FullDisk::of(node).map(Cause::Disk)];
        causes.into_iter().flatten().map(move |cause| {
            let zones = BTreeSet::from_iter(nodes.iter().map(|node| &node.zone));
            let needed_zone = (2..=MAX_ZONES_WITH_ALL_DATA).contains(&zones.len()).then(|| node.zone.clone());
            FullNode { name: node.name.clone(), needed_zone, cause }
        })
    })
}

fn is_reachable(node: &NodeInfo) -> bool {
    matches!(node.state, NodeState::Active | NodeState::Draining)
}

/// Spawns the tasks that publish whether this node is full.
pub(super) fn enforce(tasks: &mut JoinSet<()>, kv: &Kv, config: &AgentsConfig) {
    if let Some(max_bytes) = config.max_data_bytes() {
        supervise(tasks, kv.fleet().name().as_str(), "data limit", kv, move |kv| follow_data(kv, max_bytes));
    }
    if kv.fleet().store().table_stats().is_some() {
        supervise(tasks, kv.fleet().name().as_str(), "disk reserve", kv.fleet(), disk::follow);
    }
}

/// Returns this node's entry. If a task was restarted after a panic, the entry may already have the task's attributes.
fn own_info(fleet: &Fleet) -> Option<NodeInfo> {
    fleet.nodes().into_iter().find(|node| node.name == fleet.name().as_str())
}

/// Reads an attribute of the form `NUMBER/NUMBER`.
fn numbers(node: &NodeInfo, attribute: &str) -> Option<(u64, u64)> {
    let (first, second) = node.attributes.get(attribute)?.split_once('/')?;
    Some((first.parse().ok()?, second.parse().ok()?))
}

/// Changes attributes of this node. Returns `false` if the caller must retry.
async fn publish<const N: usize>(fleet: &Fleet, attributes: [(&str, Option<&str>); N]) -> bool {
    let Ok(Err(error)) = tokio::time::timeout(PUBLISH_TIMEOUT, fleet.set_attributes(attributes)).await else {
        return true;
    };
    tracing::warn!(%error, "the other nodes were not informed whether this node is full; will retry");
    false
}

async fn follow_data(kv: Kv, max_bytes: u64) {
    let (fleet, meter) = (kv.fleet(), DataMeter::default());
    let own = own_info(fleet).as_ref().and_then(FullMemory::of);
    let (mut published, mut published_records) = own.map_or((None, None), |full| (Some(full.bytes), full.records));
    let mut interval = tokio::time::interval(MEASURE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let bytes = meter.measure(&kv).await;
        if let Some(tables) = fleet.store().table_stats() {
            let unmovable = bytes.saturating_sub(tables.active_bytes + tables.change_bytes);
            let left = room_below(max_bytes).saturating_sub(unmovable);
            fleet.store().space().limit_movable_bytes(left.max(max_bytes / 100 * MIN_MOVABLE_PERCENT));
        }
        let next = to_publish(published, bytes, max_bytes);
        let records = next.and_then(|_| Records::measured(&meter, fleet.store().clock().wall(), max_bytes));
        match (published, next) {
            _ if (next, records) == (published, published_records) => continue,
            (None, _) => tracing::warn!(bytes, max_bytes, "this node is full: the cluster refuses new data"),
            (_, None) => tracing::info!(bytes, max_bytes, "this node has room for data again"),
            _ => {}
        }
        let text = next.map(|bytes| format!("{bytes}/{max_bytes}"));
        let records_text = records.map(|Records { bytes, minutes }| format!("{bytes}/{minutes}"));
        if publish(fleet, [(FULL_ATTRIBUTE, text.as_deref()), (RECORDS_ATTRIBUTE, records_text.as_deref())]).await {
            (published, published_records) = (next, records);
        }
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

impl Records {
    /// Returns the records of the meter's last measurement, unless they take less than 1 % of the limit.
    fn measured(meter: &DataMeter, now: LogTime, max_bytes: u64) -> Option<Self> {
        let (bytes, first_expiry) = meter.idempotency_records();
        let bytes = bytes - bytes.checked_rem(max_bytes / 100)?;
        let minutes = first_expiry?.as_millis().saturating_sub(now.as_millis()).div_ceil(60_000).max(1);
        (bytes > 0).then_some(Self { bytes, minutes })
    }
}

impl FullMemory {
    fn of(node: &NodeInfo) -> Option<Self> {
        let (bytes, max_bytes) = numbers(node, FULL_ATTRIBUTE)?;
        let records = numbers(node, RECORDS_ATTRIBUTE).map(|(bytes, minutes)| Records { bytes, minutes });
        Some(Self { bytes, max_bytes, records })
    }

    fn has_room_for_records(&self) -> bool {
        let excess = self.bytes.saturating_sub(self.max_bytes).min(self.records.map_or(0, |records| records.bytes));
        excess < self.max_bytes / 100 * RECORDS_EXCESS_PERCENT
    }
}

impl FullNode {
    /// Whether the node lacks room on its disk, as opposed to in its memory.
    pub fn lacks_disk(&self) -> bool {
        matches!(self.cause, Cause::Disk(_))
    }

    /// Whether the node can still remember the idempotency key of a write that grows no value.
    pub(crate) fn has_room_for_records(&self) -> bool {
        match self.cause {
            Cause::Memory(memory) => memory.has_room_for_records(),
            Cause::Disk(disk) => disk.has_room_for_records(),
        }
    }

    /// The error for a request that may add data.
    pub(crate) fn refusal(&self) -> AgentError {
        let reason = if self.lacks_disk() { RefusalReason::DiskNearlyFull } else { RefusalReason::DataFull };
        AgentError::refusing(reason, self.to_string())
    }
}

impl fmt::Display for FullNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.cause {
            Cause::Memory(memory) => write!(f, "{name} is full, so the cluster refuses writes that add data: {memory}"),
            Cause::Disk(disk) => {
                let place = self.needed_zone.as_ref().map(|zone| format!(" in the zone {zone:?}, or in a new zone"));
                write!(
                    f,
                    "the disk of {name} is nearly full, so the cluster refuses writes that add data to a shard unless \
                     a majority of the shard's replicas has room: {disk}. Or add a node{}: it takes over replicas",
                    place.unwrap_or_default()
                )
            }
        }
    }
}

impl fmt::Display for FullMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (bytes, max_bytes, room) = (Size(self.bytes), Size(self.max_bytes), Size(room_below(self.max_bytes)));
        write!(f, "the node has {bytes} of data in memory, and its --max-data is {max_bytes}. ")?;
        if let Some(Records { bytes, minutes }) = self.records {
            write!(
                f,
                "Idempotency keys take {} of this, and stay if you delete data. The first of them expires in {} h {} \
                 min, and each lasts 24 h unless its request has another Idempotency-Keep-Ms. ",
                Size(bytes),
                minutes / 60,
                minutes % 60
            )?;
            if bytes >= room.0 {
                return write!(f, "Wait until the node has less than {room}, or raise the limit");
            }
        }
        write!(f, "Delete keys or end agents until the node has less than {room}, or raise the limit")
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
    fn idempotency_keys_may_take_a_node_50_percent_over_its_limit() {
        for (bytes, records, has_room) in [(1_499, 1_499, true), (1_500, 500, false), (9_000, 499, true)] {
            let records = Some(Records { bytes: records, minutes: 1 });
            let full = FullMemory { bytes, max_bytes: 1_000, records };
            assert_eq!(full.has_room_for_records(), has_room, "{full:?}");
        }
    }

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
