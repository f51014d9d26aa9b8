//! Finds the cause if a node stays much fuller than the others. This module does no I/O.

use std::time::Duration;

use tokio::time::Instant;

use super::plan::{Group, Host, Scale, keeps_zones};

/// A node is too full from this multiple of the mean on.
const TOO_FULL: f64 = 1.25;
/// A node with fewer bytes above the mean needs no operator, unless it has [`NOTABLE_FILL`].
const NOTABLE_EXCESS_BYTES: f64 = 64e6;
/// An imbalance is reported once it has lasted this long.
const LASTING: Duration = Duration::from_secs(60);
/// Large or pinned groups matter only on a node that has used this part of its room.
const NOTABLE_FILL: f64 = 0.25;

#[derive(Default)]
pub(super) struct Lasting {
    since: Option<Instant>,
}

impl Lasting {
    /// Returns the fullest node with a message. `is_stuck` means that the planner moves nothing, and `could_move` that
    /// this is only because of a pause.
    pub(super) fn update(
        &mut self,
        hosts: (&[&str], &[Host<'_>]),
        groups: (&[&str], &[Group]),
        (is_stuck, could_move): (bool, bool),
        now: Instant,
    ) -> Option<(String, String)> {
        let found = is_stuck.then(|| find(hosts, groups, could_move)).flatten();
        self.since = found.as_ref().map(|_| self.since.unwrap_or(now));
        found.filter(|_| self.since.is_some_and(|since| now - since >= LASTING))
    }
}

fn find(
    (names, hosts): (&[&str], &[Host<'_>]),
    (group_names, groups): (&[&str], &[Group]),
    could_move: bool,
) -> Option<(String, String)> {
    let scale = Scale::of_bytes(hosts, groups);
    let fullest = *scale.highest_first().first().filter(|&&host| scale.level[host] > TOO_FULL * scale.mean)?;
    let excess_bytes = (scale.level[fullest] - scale.mean) * hosts[fullest].room;
    if excess_bytes < NOTABLE_EXCESS_BYTES && scale.level[fullest] < NOTABLE_FILL {
        return None;
    }
    // Any other group must be on every node.
    let held = Vec::from_iter(scale.held[fullest].iter().copied().filter(|&at| groups[at].nodes.len() < hosts.len()));
    let largest = *held.iter().max_by(|a, b| groups[**a].bytes.total_cmp(&groups[**b].bytes))?;
    let (name, zone) = (names[fullest], hosts[fullest].zone);
    let can_leave = |at: &usize| {
        let is_free = |to: &usize| !groups[*at].nodes.contains(to) && scale.level[*to] < scale.mean;
        (0..hosts.len()).filter(is_free).any(|to| keeps_zones(hosts, &groups[*at].nodes, fullest, to))
    };
    let has_emptier =
        |at: &usize| (0..hosts.len()).any(|to| !groups[*at].nodes.contains(&to) && scale.level[to] < scale.mean);
    let cause = if could_move {
        "balancing is paused. Resume it".to_owned()
    } else if !held.iter().any(can_leave) && held.iter().any(has_emptier) {
        let count = hosts.iter().filter(|host| host.zone == zone).count();
        let nodes = if count == 1 { "one node".to_owned() } else { format!("{count} nodes") };
        format!("its zone {zone:?} has only {nodes}, and must keep a replica of all data. Add a node in that zone")
    } else if scale.level[fullest] < NOTABLE_FILL || held.iter().any(|&at| !groups[at].may_move) {
        return None;
    } else if held.iter().all(|&at| groups[at].is_pinned) {
        "its groups are being backed up, split or merged. If that never ends, leave pauses between backups".to_owned()
    } else {
        let (group, megabytes) = (group_names[largest], groups[largest].bytes / 1e6);
        format!(
            "no other node has room for one of its groups, of which {group} is the largest with {megabytes:.0} MB. Add \
             a node, or allow more and smaller groups"
        )
    };
    let times = (scale.level[fullest] / scale.mean).min(999.0);
    Some((name.to_owned(), format!("{name} is {times:.1} times as full as the mean of the nodes, because {cause}")))
}
