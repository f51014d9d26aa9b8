//! The problems of disks that lack space, with the steps that make room.

use dist_agent_api::bodies::{Problem, Severity};
use dist_agent_core::agents::data_limit::{FullNode, Size};
use raft_fleet::Fleet;

use super::{BuildProblem, named};

/// `stops_writes` says whether any shard lacks a majority with room.
pub(super) fn nearly_full(full: &FullNode, stops_writes: bool) -> Problem {
    let state = if stops_writes {
        "Shards are refusing new data now, and their timers may wait. Reads and deletions work"
    } else {
        "All shards still take new data, so this disk keeps filling. Do not stop another node"
    };
    let message = format!(
        "{full}. {state}. A history keeps deleted data: find the largest with `ctl history usage`, and delete it with \
         `ctl history keep MODULE off`. After any deletion, run `ctl purge` to free the space. Histories can be \
         measured only once an upgrade is released; until then, list their settings"
    );
    Problem::new(Severity::Critical, "disk_nearly_full", &full.name, message).command("ctl history usage".to_owned())
}

/// Continues the message of the problem `disk_full`.
pub(super) fn if_deletions_fail(node: &str) -> String {
    format!(
        ". If even deletions fail, stop the clients and restart {node}: its log then releases more of its reserve. \
         Then delete data, and run `ctl purge`"
    )
}

pub(super) fn unfit_snapshots(fleet: &Fleet) -> Option<Problem> {
    let (groups, sizes): (Vec<String>, Vec<u64>) = fleet.store().space().unfit_snapshots().into_iter().unzip();
    let (node, needed) = (fleet.name().as_str(), Size(sizes.into_iter().max()?));
    let message = format!(
        "the replicas of {} on {node} cannot catch up, because a snapshot needs {needed} of free disk space. Free some \
         space, enlarge the disk, or delete data. Until then, do not stop another node",
        named(&groups)
    );
    Some(Problem::new(Severity::Critical, "no_room_for_snapshot", node, message))
}
