//! Gets damaged replicas replaced. A replica is never repaired in place, because it would forget its votes and the
//! entries that it has acknowledged. Its group treats it as lost instead:
//!
//! ```text
//! this node:   stops the replica, keeps its files, and reports it as lost (`Lost`, `Held`)
//! the leader:  adds a replica with a new id, and exchanges the two once it has caught up (`membership_plan.rs`)
//! this node:   *keeps* the replica when a committed membership excludes it (`replica_gc.rs`)
//! this node:   deletes the files when a majority of the group has verified its own files
//! ```
//!
//! The other replicas may have unnoticed damage, too, so a kept replica may have the last good copy of a row. The same
//! holds for a replica that a recovery has abandoned, so it is kept in the same way.
//!
//! If a read meets damage, the replica must stop immediately. If only a verification has found the damage, the replica
//! runs until the others have a verified majority without it. Otherwise the verification would cause an outage. Running
//! is safe, because each read checks its block. If too many replicas are damaged for such a majority, but the leader is
//! intact, they stop one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rafted_value::ReplicaId;
use rafted_value::hosting::StoredReplica;
use tokio::time::Instant;

use super::replica_gc;
use crate::cluster::replica_report::Report;
use crate::cluster::{CLUSTER_GROUP, Cluster};
use crate::messages::{Lost, Verdict};
use crate::node_context::Node;
use crate::recovery::survey::survey;
use crate::verification::verdicts;

/// The pause between two checks for a verified majority grows from `MIN_PAUSE` to `MAX_PAUSE`.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// How often a damaged replica is reported. Its group may have no leader yet, and a report may be lost.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Stops the damaged replicas, and reports them until they are deleted. Runs for the lifetime of the node.
pub(crate) async fn report_damage(node: Arc<Node>) {
    loop {
        node.running().await;
        node.replicas.stop_damaged().await;
        let mut damaged = node.replicas.failures();
        damaged.retain(|failure| failure.is_damaged);
        for failure in &damaged {
            let lost = Lost { group: failure.group.clone(), incarnation: failure.incarnation };
            node.view.get().nodes().for_each(|(name, _)| node.cast(name, &lost));
        }
        if damaged.is_empty() {
            node.replicas.ended.notified().await;
        } else {
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}

/// Once a group has a verified majority, stops its damaged replica, and deletes its kept ones. Runs for the lifetime of
/// the node.
pub(crate) async fn settle_copies(node: Arc<Node>) {
    let (copies, mut pause) = (&node.replicas.copies, MIN_PAUSE);
    // When each replica began to wait for its next step. Earlier verifications do not count.
    let mut since = BTreeMap::new();
    loop {
        node.running().await;
        let (mut waiting, kept): (BTreeSet<ReplicaId>, _) = {
            let state = copies.state.lock();
            (state.damaged.keys().copied().collect(), state.kept.clone())
        };
        waiting.retain(|id| !node.replicas.is_damaged(*id));
        let steps = waiting.union(&kept).map(|id| (*id, kept.contains(id)));
        since = steps.map(|step| (step, since.get(&step).copied().unwrap_or_else(Instant::now))).collect();
        settle(&node, &since).await;
        pause = tokio::select! {
            () = copies.to_settle.notified() => MIN_PAUSE,
            () = tokio::time::sleep(pause), if !since.is_empty() => MAX_PAUSE.min(pause + pause / 2),
        };
    }
}

/// Each key of `since` is a replica, and whether it is kept.
async fn settle(node: &Node, since: &BTreeMap<(ReplicaId, bool), Instant>) {
    let stored = since.iter().filter_map(|((id, is_kept), at)| Some((node.replicas.stored_as(*id)?, *is_kept, *at)));
    // A node cannot run without its replica of the cluster group.
    let waiting: Vec<_> = stored.filter(|(stored, ..)| stored.group != CLUSTER_GROUP).collect();
    let groups = waiting.iter().map(|(stored, ..)| stored.group.clone()).collect();
    let reports = survey(node, &groups).await.reports;
    for (stored, is_kept, since) in waiting {
        let Some((others, size)) = other_voters(&node.view.get(), &reports, &stored) else { continue };
        let leader = others.iter().find(|report| report.leads).map(|report| report.replica);
        let asked = others.into_iter().map(|report| (report, since.elapsed())).collect();
        let found = verdicts(node, asked).await;
        let may_stop = !is_kept && leader.is_some_and(|leader| stops_first(stored.replica.get(), leader, &found, size));
        let found: Vec<_> = found.into_values().collect();
        let is_in_doubt = node.replicas.copies.state.lock().requested.contains(&stored.replica);
        if is_in_doubt || !(may_stop || is_dispensable(&found, size)) {
            continue;
        }
        if !is_kept {
            node.replicas.stop_if_damaged(stored.replica).await;
        } else if node.replicas.copies.is_kept(stored.replica) {
            replica_gc::remove(node, stored.replica, &stored.group, "its group has intact copies").await;
        }
    }
}

/// Returns the reports of the group's voters except `own`, and the group's full size. Returns `None` unless these
/// voters are a majority of that size, and the group has a leader and a settled membership.
fn other_voters<'a>(view: &Cluster, reports: &'a [Report], own: &StoredReplica) -> Option<(Vec<&'a Report>, usize)> {
    let group = view.group(&own.group)?;
    let reports = reports.iter().filter(|report| report.group == own.group && report.incarnation == group.incarnation);
    let leader = reports.clone().filter(|report| report.leads).max_by_key(|report| report.term)?;
    let [voters] = &leader.voters[..] else { return None };
    // After a recovery, the survivor may be the only voter.
    let size = voters.len().max(view.places(&own.group, group.replicas).len());
    let others: Vec<_> =
        reports.filter(|report| voters.contains(&report.replica) && report.replica != own.replica.get()).collect();
    (leader.members_are_committed && others.len() * 2 > size).then_some((others, size))
}

/// Whether a group of `size` replicas can do without a copy, given the verdicts on its other voters.
fn is_dispensable(verdicts: &[Verdict], size: usize) -> bool {
    verdicts.iter().filter(|verdict| **verdict == Verdict::Intact { runs: true }).count() * 2 > size
}

/// Whether `own` is the next of several damaged followers to be rebuilt. Those with higher ids keep voting meanwhile.
fn stops_first(own: u64, leader: u64, verdicts: &BTreeMap<u64, Verdict>, size: usize) -> bool {
    let intact = Verdict::Intact { runs: true };
    let staying =
        verdicts.iter().filter(|(id, found)| **found == intact || (**found == Verdict::Damaged && **id > own));
    verdicts.get(&leader) == Some(&intact) && staying.count() * 2 > size
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_needed_until_a_majority_is_verified() {
        use Verdict::{Damaged, Intact, Pending};
        let intact = Intact { runs: true };
        for (verdicts, size, expected) in [
            (&[intact, intact][..], 3, true),
            (&[intact, intact], 4, false),
            (&[intact], 3, false),
            (&[intact, Pending, Damaged], 3, false),
            (&[intact, Intact { runs: false }], 3, false),
        ] {
            assert_eq!(is_dispensable(verdicts, size), expected, "{verdicts:?} of {size}");
        }
    }
}
