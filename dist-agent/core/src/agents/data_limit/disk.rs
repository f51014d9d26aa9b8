//! Keeps a *reserve* of free space on a node's disk. Deleting data needs space too: first in the log, and then to
//! rewrite a table without the deleted rows. So the cluster must refuse new data before the disk is really full.
//!
//! ```text
//!   has room --- less free than the reserve ---> nearly full --- 125 % of the reserve free ---> has room
//!                                                            \-- the reserve free for 10 s --/
//! ```
//!
//! The reserve exists for the node's temporary files, so they never make a disk nearly full.

use std::fmt;

use raft_fleet::Fleet;
use raft_fleet::info::NodeInfo;
use rafted_value::{Store, TableStats};
use tokio::time::MissedTickBehavior;

use super::{MEASURE_INTERVAL, Size, numbers, own_info, publish};

/// The attribute that a node has while its disk is nearly full, as `FREE/NEEDED`.
const ATTRIBUTE: &str = "agents.full.disk";

/// A disk has room again when this percentage of the reserve is free.
const ROOM_PERCENT: u64 = 125;

/// A disk also has room again after this many measurements in a row have found the reserve free. Otherwise a brief
/// shortage would stop writes for good.
const CALM_MEASUREMENTS: u32 = 20;

/// A number is published again when it has changed by `1 / PUBLISHED_CHANGE`, because all nodes receive each update.
const PUBLISHED_CHANGE: u64 = 16;

/// A disk that is nearly full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FullDisk {
    free: u64,
    /// The free bytes at which the disk has room again.
    needed: u64,
}

/// Publishes whether this node's disk is nearly full.
pub(super) async fn follow(fleet: Fleet) {
    let mut published = own_info(&fleet).as_ref().and_then(FullDisk::of);
    let (mut interval, mut calm) = (tokio::time::interval(MEASURE_INTERVAL), 0);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let Some((free, tables)) = fleet.store().space().free_disk_bytes().await.zip(fleet.store().table_stats())
        else {
            continue;
        };
        let reserve = tables.reserve_bytes();
        if published.is_none() && free < reserve && is_shortage_temporary(fleet.store(), free, reserve).await {
            continue;
        }
        calm = if free < reserve { 0 } else { CALM_MEASUREMENTS.min(calm + 1) };
        let next = to_publish(published, free, reserve).filter(|_| calm < CALM_MEASUREMENTS);
        match (published, next) {
            _ if next == published => continue,
            (None, _) => tracing::warn!(free, reserve, "this node's disk is nearly full"),
            (_, None) => tracing::info!(free, reserve, "this node's disk has room for data again"),
            _ => {}
        }
        let text = next.map(|FullDisk { free, needed }| format!("{free}/{needed}"));
        if publish(&fleet, [(ATTRIBUTE, text.as_deref())]).await {
            published = next;
        }
    }
}

/// Whether the reserve would be free without the node's temporary files, and the log still has room.
async fn is_shortage_temporary(store: &Store, free: u64, reserve: u64) -> bool {
    let temporary = store.space().temporary_disk_bytes().await;
    // The files may have been removed before they were counted.
    let free = free.max(store.space().free_disk_bytes().await.unwrap_or(0));
    free > TableStats::LOG_RESERVE_BYTES / 2 && free.saturating_add(temporary) >= reserve
}

/// Returns `None` if the disk has room. `published` is the previous result.
fn to_publish(published: Option<FullDisk>, free: u64, reserve: u64) -> Option<FullDisk> {
    let now = FullDisk { free, needed: reserve * ROOM_PERCENT / 100 };
    let is_close = |old: u64, new: u64| old.abs_diff(new) <= old / PUBLISHED_CHANGE;
    match published {
        None => (free < reserve).then_some(now),
        Some(_) if free >= now.needed => None,
        Some(old) if is_close(old.free, free) && is_close(old.needed, now.needed) => published,
        Some(_) => Some(now),
    }
}

impl FullDisk {
    pub(super) fn of(node: &NodeInfo) -> Option<Self> {
        numbers(node, ATTRIBUTE).map(|(free, needed)| Self { free, needed })
    }

    /// Idempotency keys of writes that grow no value may use the reserve, except for one file of the log.
    pub(super) fn has_room_for_records(self) -> bool {
        self.free > TableStats::LOG_RESERVE_BYTES / 2
    }
}

impl fmt::Display for FullDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} are free, and the node needs {} for its log and to rewrite its files. Free some space, enlarge the \
             disk, or delete data: shorten histories, delete keys, or end agents",
            Size(self.free),
            Size(self.needed)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_holds_copies_of_two_tables() {
        for (largest, all, copies) in [(0, 0, 0), (10, 10, 10), (10, 13, 13), (10, 900, 20)] {
            let mut tables = TableStats::default();
            (tables.largest_bytes, tables.disk_bytes) = (largest, all);
            assert_eq!(tables.reserve_bytes(), TableStats::LOG_RESERVE_BYTES + copies);
        }
    }

    #[test]
    fn a_disk_is_nearly_full_from_its_reserve_until_a_quarter_more_is_free() {
        let mut published = None;
        for (free, shown) in [(100, None), (99, Some(99)), (95, Some(99)), (124, Some(124)), (125, None), (100, None)] {
            published = to_publish(published, free, 100);
            assert_eq!(published.map(|disk| disk.free), shown, "{free} bytes");
        }
    }
}
