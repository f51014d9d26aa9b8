//! Applies recoveries to this node's replicas, and stops replicas of old incarnations. A recovery lets a group continue
//! after the loss of its majority. Each recovery starts a new incarnation (epoch) of the group, and is first committed
//! in the cluster group, the Raft group that stores which groups exist. A survivor is a replica that the recovery plan
//! keeps. The plan records where each survivor's log ends.
//!
//! ```text
//! the cluster's state: group g, incarnation 9, survivors r1, r2
//!   r1 here, of incarnation 5: stop it --> is its log as planned? --> Store::recover --> start it, of incarnation 9
//!                                                |-> no, and the group has no leader yet: it stays stopped, and keeps
//!                                                |   its data for another plan
//!                                                \-> no, and the group continues: give it up; it is replaced
//!   r3 here, of incarnation 5: stop it; groups/replica_gc.rs asks the cluster group, and gives it up
//! ```
//!
//! If the node of a survivor learns of the recovery late, the survivor may meanwhile have followed a leader of the old
//! incarnation. The survivor may then have applied entries that are missing from the recovered group's log. The new
//! leader would correct the survivor's log, but not its value (the state machine), so such a survivor must not
//! continue.
//!
//! Every step is safe to retry: `Store::recover` writes a replica's recovery atomically, and that same write moves the
//! replica to the new incarnation.

use std::sync::Arc;
use std::time::Duration;

use rafted_value::ReplicaId;
use rafted_value::hosting::StoredReplica;
use rafted_value::recovery::SurvivorState;

use crate::cluster::replica_report::{LogEnd, Recovery};
use crate::cluster::{Answer, CLUSTER_GROUP, Cluster, GroupPhase, GroupRecord, Query};
use crate::messages::Lost;
use crate::node_context::Node;

/// The pause before a failed step is retried.
const RETRY: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(3);

/// The action to take for a survivor that still belongs to the old incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SurvivorAction {
    /// The replica continues in the new incarnation.
    Recover,
    /// The replica is kept, but not started: another plan may need it.
    KeepStopped,
    /// The group continues without the replica, which can never be a part of it again.
    Discard,
}

fn action_for(
    phase: &GroupPhase,
    recovery: &Recovery,
    replica: u64,
    term: u64,
    last: Option<LogEnd>,
) -> SurvivorAction {
    if recovery.is_as_planned(replica, term, last) {
        return SurvivorAction::Recover;
    }
    match phase {
        GroupPhase::Running => SurvivorAction::Discard,
        GroupPhase::Recovering | GroupPhase::Forming { .. } | GroupPhase::Founded { .. } => SurvivorAction::KeepStopped,
    }
}

/// Carries out recoveries. Runs until the node stops.
pub(crate) async fn run_recoveries(node: Arc<Node>) {
    let mut view = node.view.subscribe();
    // The index in the cluster group's log up to which this node has carried out all recoveries.
    let mut done_to = 0;
    loop {
        node.running().await;
        let cluster = view.get_and_update();
        let mut finished = true;
        for (name, group) in cluster.groups_since(done_to) {
            finished &= advance_incarnation(&node, name, group).await;
        }
        if finished {
            done_to = cluster.changed_at;
        }
        tokio::select! {
            Ok(()) = view.changed() => {}
            () = tokio::time::sleep(RETRY), if !finished => {}
        }
    }
}

/// Whether the replica belongs to the current incarnation of its group. Only such replicas run.
pub(crate) fn is_current(cluster: &Cluster, stored: &StoredReplica) -> bool {
    stored.group == CLUSTER_GROUP
        || cluster.group(&stored.group).is_some_and(|group| group.incarnation == stored.incarnation)
}

/// Stops the replicas of the group's old incarnations, and moves survivors to the new incarnation. Returns `false` if
/// the caller must retry.
async fn advance_incarnation(node: &Node, name: &str, group: &GroupRecord) -> bool {
    let hosted = node.replicas.all_of_group(name).into_iter();
    for ended in hosted.filter(|hosted| hosted.incarnation() < group.incarnation) {
        if node.replicas.stop(ended.id()).await {
            tracing::info!(
                node = %node.name, group = name, replica = %ended.id(),
                "stopped a replica that belongs to an old incarnation of its group"
            );
        }
    }
    let survivors = group.recovery.iter().flat_map(|recovery| &recovery.survivors);
    let mut finished = true;
    for survivor in survivors.filter(|survivor| survivor.member.node_id == node.start.node_id) {
        let stored = ReplicaId::new(survivor.member.replica).and_then(|id| node.replicas.stored_as(id));
        if let Some(stored) = stored.filter(|stored| stored.incarnation < group.incarnation) {
            finished &= recover(node, name, group, &stored).await;
        }
    }
    finished
}

/// Moves a survivor to the new incarnation. Returns `false` if the caller must retry.
async fn recover(node: &Node, name: &str, group: &GroupRecord, stored: &StoredReplica) -> bool {
    let Some(recovery) = &group.recovery else { return true };
    let failed = |error: &dyn std::fmt::Display| {
        tracing::warn!(group = name, replica = %stored.replica, %error, "replica was not recovered, retrying");
        false
    };
    let reports = match node.store.recovery_reports_of([name.to_owned()].into()).await {
        Ok(reports) => reports,
        Err(error) => return failed(&error),
    };
    let Some(report) = reports.into_iter().find(|report| report.replica == stored.replica) else { return true };
    let last = report.last.map(LogEnd::from);
    match action_for(&group.phase, recovery, stored.replica.get(), report.term, last) {
        SurvivorAction::Recover => {}
        SurvivorAction::KeepStopped => {
            tracing::error!(
                group = name, replica = %stored.replica, found = ?last,
                "replica is not started: it has changed since the recovery of its group was planned; make another plan"
            );
            return true;
        }
        SurvivorAction::Discard => return discard(node, name, group, stored.replica, last).await,
    }
    let found = SurvivorState { incarnation: report.incarnation, term: report.term, last: report.last };
    let Some(plan) = recovery.to_plan(name, group.incarnation, stored.replica, found) else { return true };
    match node.replicas.recover(stored.replica, &plan).await {
        Ok(()) => {
            tracing::warn!(
                node = %node.name, group = name, replica = %stored.replica, incarnation = group.incarnation,
                "recovered a replica: its group continues without the majority that it lost"
            );
            true
        }
        Err(error) => failed(&error),
    }
}

/// Gives up a survivor that cannot continue. This node's copy of the cluster's state may be missing a later recovery,
/// which might need this survivor. So this function first makes a linearizable read of the cluster group, to check that
/// no later recovery has been committed. Returns `false` if the caller must retry.
async fn discard(node: &Node, name: &str, group: &GroupRecord, replica: ReplicaId, found: Option<LogEnd>) -> bool {
    let request = Query::Incarnation { group: name.to_owned() };
    match node.access.cluster_query(request, TIMEOUT).await {
        Ok(Answer::Incarnation { current, .. }) if current == Some(group.incarnation) => {}
        // Keep the replica. There is a later recovery, which this node will carry out when it learns of it.
        Ok(_) => return true,
        Err(_) => return false,
    }
    tracing::error!(
        node = %node.name, group = name, %replica, ?found,
        "giving up a replica: after its group was recovered, it followed the majority that was abandoned; it will be \
         replaced"
    );
    node.replicas.keep(replica).await;
    let lost = Lost { group: name.to_owned(), incarnation: group.incarnation };
    for (other, _) in node.view.get().nodes().filter(|(other, _)| !node.is_here(other)) {
        node.cast(other, &lost);
    }
    true
}

#[cfg(test)]
mod tests {
    use rafted_value::recovery::RECOVERY_TERM_STEP;

    use super::*;
    use crate::cluster::replica_report::{MemberRecord, Survivor};

    fn end(term: u64, index: u64) -> Option<LogEnd> {
        Some(LogEnd { term, index })
    }

    /// Returns a recovery that was planned from the reports of four replicas. The highest term in these reports is 9.
    /// The recovery chooses the log of replica 1. Replica 2 has a prefix of that log, replica 3 has a diverging branch,
    /// and replica 4 has an empty log.
    fn recovery() -> Recovery {
        let survivor = |(replica, last)| {
            let member = MemberRecord {
                replica,
                node: format!("n{replica}"),
                node_id: replica,
                zone: "z".into(),
                decided_at: 0,
            };
            Survivor { member, last }
        };
        let survivors = [(1, end(5, 100)), (2, end(5, 90)), (3, end(4, 105)), (4, None)].map(survivor);
        Recovery { ended: 3, term: 9 + RECOVERY_TERM_STEP, chosen: 1, last: end(5, 100), survivors: survivors.into() }
    }

    #[test]
    fn a_survivor_that_followed_the_abandoned_majority_is_not_recovered() {
        let table = [
            ("the chosen log, unchanged", 1, 9, end(5, 100), true),
            ("a prefix of the chosen log", 2, 9, end(5, 90), true),
            ("a prefix of the chosen log, after another election", 2, 10, end(5, 90), true),
            ("more entries of the same leader", 2, 9, end(5, 91), false),
            ("a log that has grown to the chosen log's length", 2, 9, end(5, 100), false),
            ("entries of a later leader", 2, 10, end(10, 91), false),
            ("fewer entries", 2, 9, end(5, 80), false),
            ("no entries any more", 2, 9, None, false),
            ("a divergent log, unchanged", 3, 9, end(4, 105), true),
            ("a divergent log that a later leader may have partly committed", 3, 10, end(4, 105), false),
            ("an empty log, unchanged", 4, 10, None, true),
            ("an entry in a log that was empty", 4, 10, end(1, 0), false),
            ("not a survivor", 7, 9, end(5, 100), false),
        ];
        for (what, replica, term, last, continues) in table {
            let action = |phase| action_for(&phase, &recovery(), replica, term, last);
            let (recovering, running) = match continues {
                true => (SurvivorAction::Recover, SurvivorAction::Recover),
                false => (SurvivorAction::KeepStopped, SurvivorAction::Discard),
            };
            assert_eq!(action(GroupPhase::Recovering), recovering, "{what}, while the group is being recovered");
            assert_eq!(action(GroupPhase::Running), running, "{what}, once the group runs");
        }
    }
}
