//! Deletes replicas that are no longer needed. A replica is deleted only if there is proof that it is not needed. An
//! unanswered request is not such a proof. There are two kinds of proof.
//!
//! The first proof is a linearizable read of the cluster group, the Raft group that stores which groups exist. The read
//! must show that the replica's group was removed, or has a newer *incarnation* than the replica. An incarnation is a
//! number that changes when the group is created anew or recovered.
//!
//! The second proof is a committed membership of the replica's group. Each replica records the membership that was
//! current at its creation. If a newer membership does not include the replica, the replica is not needed.
//!
//! The second proof is safe because such a replica can never be added later. A new replica can join only in the very
//! next membership change after its creation. The newer membership shows that this change has already happened.
//!
//! If a replica was created but never added, the group's members may stay unchanged forever. There is then no newer
//! membership to serve as proof. In that case, the replica's node asks the group's leader to commit the current members
//! again, which creates a newer membership.
//!
//! Replica ids are never reused, so these two proofs are enough, and no list of removed replicas is needed.
//!
//! A replica that is damaged, or that a recovery has abandoned, is not deleted here unless its group was removed.
//! `damage.rs` deletes it later.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rafted_value::ReplicaId;
use rafted_value::hosting::StoredReplica;
use tokio::time::Instant;

use crate::cluster::replica_report::LogEnd;
use crate::cluster::{Answer, CLUSTER_GROUP, Command, Query};
use crate::messages::{GroupMembers, Membership, Released, Stray};
use crate::node_context::Node;
use crate::replicas::{Hosted, ReplicaMetadata, Replicas};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of groups in one `CleanedUp` command.
const GROUPS_PER_REPORT: usize = 256;

/// Deletes replicas that are no longer needed. Runs for the lifetime of the node.
pub(crate) async fn clean_up(node: Arc<Node>) {
    let mut view = node.view.subscribe();
    let jitter = |pause: Duration| Instant::now() + pause.mul_f64(rand::random_range(0.75..1.25));
    let mut next_check = jitter(node.config.reconcile_interval());
    let mut doubted = BTreeSet::new();
    loop {
        node.running().await;
        view.mark_seen();
        let finished = clean_removed(&node).await;
        let next = if finished { next_check } else { next_check.min(jitter(TIMEOUT / 10)) };
        loop {
            tokio::select! {
                Ok(()) = view.changed() => {
                    let cluster = view.get_and_update();
                    let me = node.name.as_str();
                    let concerned = cluster.removed().any(|(_, removed)| removed.pending.contains(me));
                    if concerned { break; }
                }
                () = tokio::time::sleep_until(next) => break,
            }
        }
        // Run `check_all` whenever it is due, so that frequent removals of groups cannot postpone it.
        if Instant::now() >= next_check {
            doubted = check_all(&node, &doubted).await;
            next_check = jitter(node.config.reconcile_interval());
        }
    }
}

/// Deletes the replicas of removed groups, and reports the deletions to the cluster group. Returns `false` if a
/// deletion or a report must be retried.
async fn clean_removed(node: &Node) -> bool {
    let cluster = node.view.get();
    let mut cleaned = Vec::new();
    let mut finished = true;
    for (name, removed) in cluster.removed().filter(|(_, removed)| removed.pending.contains(node.name.as_str())) {
        let mut old = node.replicas.stored();
        old.retain(|stored| stored.group == *name && stored.incarnation <= removed.incarnation);
        // The last argument of `fate` is a replica that a recovery may have spared. A removed group spares none of its
        // replicas, so pass `None`.
        if old.is_empty()
            || (fate(node, name, removed.incarnation, None).await.is_some() && remove_all(node, &old).await)
        {
            cleaned.push((name.clone(), removed.incarnation));
        } else {
            finished = false;
        }
    }
    for groups in cleaned.chunks(GROUPS_PER_REPORT) {
        let report = Command::CleanedUp { node: node.name.to_string(), groups: groups.to_vec() };
        finished &= node.access.cluster_command(report, TIMEOUT).await.is_ok();
    }
    finished
}

/// Why an incarnation of a group has ended.
enum Fate {
    Removed,
    Recovered,
}

/// Returns a fate if a linearizable read of the cluster group shows that the group was removed, or that its incarnation
/// is now newer than `incarnation`. Returns `None` if a recovery has spared `replica` for the new incarnation.
async fn fate(node: &Node, group: &str, incarnation: u64, replica: Option<ReplicaId>) -> Option<Fate> {
    match node.access.cluster_query(Query::Incarnation { group: group.to_owned() }, TIMEOUT).await {
        Ok(Answer::Incarnation { current, spared, .. }) => {
            let is_spared = replica.is_some_and(|replica| spared.contains(&replica.get()));
            let has_ended = current.is_none_or(|current| current > incarnation) && !is_spared;
            has_ended.then_some(if spared.is_empty() { Fate::Removed } else { Fate::Recovered })
        }
        Ok(Answer::ChangedAt(_) | Answer::InitialValue(_)) | Err(_) => None,
    }
}

async fn remove_all(node: &Node, replicas: &[StoredReplica]) -> bool {
    let mut removed = true;
    for stored in replicas {
        removed &= remove(node, stored.replica, &stored.group, "its group is gone").await;
    }
    removed
}

/// Deletes a replica that is no member of its group, or keeps it if it is damaged.
async fn dismiss(node: &Node, stored: &StoredReplica, why: &str) {
    if node.replicas.copies.is_damaged(stored.replica) && stored.group != CLUSTER_GROUP {
        node.replicas.keep(stored.replica).await;
    } else {
        remove(node, stored.replica, &stored.group, why).await;
    }
}

pub(super) async fn remove(node: &Node, replica: ReplicaId, group: &str, why: &str) -> bool {
    tracing::info!(node = %node.name, group, %replica, why, "deleting a replica");
    match node.replicas.remove(replica).await {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(group, %replica, %error, "replica was not deleted, retrying");
            false
        }
    }
}

/// Checks all stored replicas, and deletes those that are provably not needed. Returns the replicas whose membership is
/// still in doubt (see `is_doubtful`). They are kept, because their groups may be about to add them. `doubted` is the
/// result of the previous call.
async fn check_all(node: &Node, doubted: &BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
    let mut left = BTreeSet::new();
    let cluster = node.view.get();
    for stored in node.replicas.stored() {
        if stored.group != CLUSTER_GROUP {
            let current = cluster.group(&stored.group).map(|group| group.incarnation);
            if current != Some(stored.incarnation) {
                match fate(node, &stored.group, stored.incarnation, Some(stored.replica)).await {
                    Some(Fate::Removed) => _ = remove(node, stored.replica, &stored.group, "its group is gone").await,
                    Some(Fate::Recovered) => node.replicas.keep(stored.replica).await,
                    None => {}
                }
                continue;
            }
        }
        let hosted = node.replicas.get(stored.replica);
        if !node.replicas.is_damaged(stored.replica) && !hosted.is_some_and(|hosted| is_doubtful(node, &hosted)) {
            continue;
        }
        let proves = |(position, members): (LogEnd, BTreeSet<u64>)| may_delete(&stored, position, &members);
        let is_stray = doubted.contains(&stored.replica);
        if own_members(&node.replicas, &stored).into_iter().any(proves)
            || ask_members(node, &stored, is_stray).await.is_some_and(proves)
        {
            dismiss(node, &stored, "it is not a member of its group").await;
        } else {
            left.insert(stored.replica);
        }
    }
    left
}

/// Whether the group may have removed this replica without telling it. In that case, the replica's own copy of the
/// membership may be outdated, and does not prove that the replica is still needed.
fn is_doubtful(node: &Node, hosted: &Hosted) -> bool {
    let cached = node.leaders.get(hosted.group()).unwrap_or_default();
    let is_listed = cached.members.iter().any(|member| node.is_here(member));
    if !is_listed || node.replicas.all_of_group(hosted.group()).len() > 1 {
        return true;
    }
    // A sleeping replica does not need the check `is_member`: when it fell asleep, the leader confirmed that it is a
    // member.
    let is_member = || {
        let status = hosted.replica.status();
        status.leader.is_some() && status.members.replicas.contains_key(&status.replica)
    };
    !node.replicas.has_slept(hosted.id()) && !is_member()
}

/// Returns the committed memberships known to this node's other replicas of the same group. A committed membership can
/// serve as a proof even if it is not the group's latest.
fn own_members(replicas: &Replicas, stored: &StoredReplica) -> Vec<(LogEnd, BTreeSet<u64>)> {
    let others = replicas.all_of_group(&stored.group).into_iter();
    let others = others.filter(|other| other.id() != stored.replica && other.incarnation() == stored.incarnation);
    let committed = others.filter_map(|other| {
        let members = other.replica.status().members;
        let position = members.position.filter(|_| members.committed)?;
        let position = position.into();
        Some((position, members.replicas.keys().map(|id| id.get()).collect()))
    });
    committed.collect()
}

/// Asks the leader of the group for a committed membership.
async fn ask_members(node: &Node, stored: &StoredReplica, is_stray: bool) -> Option<(LogEnd, BTreeSet<u64>)> {
    let (group, after) = (stored.group.as_str(), metadata(stored)?.after);
    let stray = after.filter(|_| is_stray).map(|after| Stray { replica: stored.replica.get(), after });
    let request = Membership { group: group.to_owned(), incarnation: stored.incarnation, stray };
    let cached = node.leaders.get(group).unwrap_or_default();
    let mut asked: Vec<String> = cached.leader.into_iter().chain(cached.members).collect();
    if group == CLUSTER_GROUP {
        let view = node.view.get();
        asked.extend(view.voters(node.config.cluster_voters()).into_iter().map(str::to_owned));
    }
    let mut seen = BTreeSet::new();
    // Ask this node, too: another replica on it may be the leader.
    asked.retain(|name| !node.peers.is_silent(name) && seen.insert(name.clone()));
    for name in asked {
        if let Ok(GroupMembers::Committed { position, replicas }) = node.call(&name, &request, TIMEOUT).await {
            return Some((position, replicas.into_iter().collect()));
        }
    }
    None
}

/// Whether a committed membership proves that the replica is not needed, and never will be.
fn may_delete(stored: &StoredReplica, position: LogEnd, members: &BTreeSet<u64>) -> bool {
    metadata(stored).is_some_and(|metadata| is_proof(stored.replica.get(), metadata.after, position, members))
}

fn metadata(stored: &StoredReplica) -> Option<ReplicaMetadata> {
    rafted_value::decode(&stored.detail).ok()
}

/// Whether a committed membership proves that a replica is not needed. `after` is the log position of the membership
/// that was current when the replica was created, or `None` for an initial member of the group.
fn is_proof(replica: u64, after: Option<LogEnd>, position: LogEnd, members: &BTreeSet<u64>) -> bool {
    let is_later = after.is_none_or(|after| position.index > after.index);
    is_later && !members.contains(&replica)
}

/// Handles a leader's message that one of this node's replicas was removed from its group. The proof is the committed
/// membership whose log position is in the message.
pub(crate) async fn released(node: &Node, released: Released) {
    let Some(stored) = ReplicaId::new(released.replica).and_then(|id| node.replicas.stored_as(id)) else { return };
    let is_same = stored.group == released.group && stored.incarnation == released.incarnation;
    if is_same && may_delete(&stored, released.position, &BTreeSet::new()) {
        dismiss(node, &stored, "it has left its group").await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_membership_without_the_replica_proves_that_it_may_go() {
        let at = |term, index| LogEnd { term, index };
        let table = [
            ("an initial member that the membership includes", None, at(1, 0), &[1, 2, 3][..], false),
            ("an initial member that a later membership excludes", None, at(1, 9), &[2, 3], true),
            ("the membership is unchanged since the replica's creation", Some(at(3, 50)), at(3, 50), &[2, 3], false),
            ("the membership predates the replica", Some(at(3, 50)), at(2, 40), &[2, 3], false),
            ("the membership predates the replica, but has a later term", Some(at(3, 50)), at(7, 40), &[2, 3], false),
            ("the next membership includes the replica", Some(at(3, 50)), at(3, 51), &[1, 2, 3], false),
            ("the unchanged membership includes the replica", Some(at(3, 50)), at(3, 50), &[1, 2, 3], false),
            ("the next membership excludes the replica", Some(at(3, 50)), at(3, 51), &[2, 3], true),
            ("a much later membership excludes the replica", Some(at(3, 50)), at(9, 900), &[4], true),
        ];
        for (what, after, position, members, goes) in table {
            let members: BTreeSet<u64> = members.iter().copied().collect();
            assert_eq!(is_proof(1, after, position, &members), goes, "{what}");
        }
    }
}
