//! Decides whether a restarted replica of a standalone group (one that runs without `raft-fleet`) may participate in
//! the group again. The decision is a pure function of what the other members report about the replica's data
//! directory.
//!
//! If a directory was restored from an older copy (*rolled back*), it is missing votes and entries on which other
//! members rely. Its replica must neither vote nor accept entries. Other members know two facts about a directory:
//!
//! - the id of the latest *start* of a node with this directory (`boot_history.rs`). Each time the node boots, it
//!   generates a new id and sends it to all members;
//! - how many entries the replica has acknowledged. Only a current or former leader knows this.
//!
//! If the directory is missing that start or some of those entries, it was rolled back. But a single report cannot
//! prove that the directory is intact, because the reporting member may have outdated knowledge. So the replica waits
//! for reports from a majority of the voters. If the replica is a voter, it counts towards that majority. Once it has
//! these reports, the replica participates, unless one of them shows a rollback. Waiting for these reports costs
//! nothing, because the group can do nothing without a majority.
//!
//! A rollback is not detected in these cases:
//!
//! - The copy is missing a start, but all members that remember that start are down.
//! - The copy is missing only votes: the node cast them after the copy was made, without a restart in between.
//! - The copy is from a time when the group had no other member.
//! - Only former members report. Suppose that all other members that the copy lists went down, and the group then
//!   removed them. They do not know that they were removed. If they restart together with this replica, they may answer
//!   it before any current member has contacted them.
//!
//! Missing entries do not always prove a rollback. Suppose that the replica acknowledged them to the leader of term T.
//! The leader of a later term may have removed them, as Raft allows. But in that case, the replica has first stored a
//! vote of that later term. So missing entries prove a rollback only if the replica's latest vote is of term T or
//! earlier.

use std::collections::BTreeSet;

use crate::codec::coded;
use crate::status::{Members, ReplicaId};

/// The report of another member.
#[derive(Debug, Clone)]
pub(crate) struct PeerReport {
    pub(crate) from: ReplicaId,
    /// The name of the node that sent the report.
    pub(crate) node: String,
    /// Whether the member remembers a start of the directory that is missing from the directory's history.
    pub(crate) knows_missing_start: bool,
    /// The members of the group, as this member knows them.
    pub(crate) members: Members,
    /// How many entries the restarted replica acknowledged to this member while this member was the leader.
    pub(crate) acknowledged: Option<AcknowledgedEntries>,
}

/// The number of entries that the replica has acknowledged to a leader, and that leader's term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AcknowledgedEntries {
    pub(crate) term: u64,
    pub(crate) entries: u64,
}

coded!(struct AcknowledgedEntries { term, entries });

/// The state of the replica when it started.
#[derive(Debug, Clone)]
pub(crate) struct StoredState {
    pub(crate) replica: ReplicaId,
    /// The number of entries in its log and its snapshot.
    pub(crate) entries: u64,
    /// The term of its latest vote; 0 if it has no vote.
    pub(crate) term: u64,
    /// The newest membership in the replica's log, and the newest membership that the replica knows to be committed.
    pub(crate) members: [Members; 2],
}

/// The nodes from which the replica needs reports if it does not know any membership yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InitialPeers {
    /// The other nodes that create the group together with this node.
    Founders(BTreeSet<String>),
    /// The members to which the replica sends its request to join the group. Empty if the replica sends no such
    /// request, and only waits to be added.
    Sponsors(BTreeSet<String>),
}

/// The decision about the replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RejoinDecision {
    Participates,
    /// Too few members have answered.
    Waiting,
    RolledBack(Evidence),
}

/// The evidence that a directory was rolled back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// A member remembers a start that is missing from the directory's history.
    Start { node: String },
    /// The replica has acknowledged more entries than it has now.
    Entries { node: String, acknowledged: u64, stored: u64 },
}

/// Decides whether a replica may participate.
pub(crate) fn decide(stored: &StoredState, initial_peers: &InitialPeers, reports: &[PeerReport]) -> RejoinDecision {
    if let Some(evidence) = reports.iter().find_map(|report| find_evidence(report, stored)) {
        return RejoinDecision::RolledBack(evidence);
    }
    let me = stored.replica;
    // Both this replica's log and the reports contain memberships. Use the newest one. The log alone is not enough,
    // because it may list members that have since been removed. Ignore a reported membership that does not include this
    // replica.
    let reported = reports.iter().map(|report| &report.members).filter(|members| members.replicas.contains_key(&me));
    let known = reported.chain(&stored.members).filter(|members| members.position.is_some());
    let newest = known.clone().max_by_key(|members| members.position);
    // The newest membership may be uncommitted, and a failed leader may have sent it only to this replica. In that
    // case, the group still uses the previous membership. So reports from a majority of the newest *committed*
    // membership are also enough.
    let committed = known.filter(|members| members.committed).max_by_key(|members| members.position);
    let is_enough = match newest {
        Some(newest) => {
            [Some(newest), committed].into_iter().flatten().any(|members| have_majorities(me, members, reports))
        }
        None => enough_peers_answered(initial_peers, reports),
    };
    if is_enough { RejoinDecision::Participates } else { RejoinDecision::Waiting }
}

fn find_evidence(report: &PeerReport, stored: &StoredState) -> Option<Evidence> {
    if report.knows_missing_start {
        return Some(Evidence::Start { node: report.node.clone() });
    }
    let acknowledged =
        report.acknowledged.filter(|acked| acked.term >= stored.term && acked.entries > stored.entries)?;
    Some(Evidence::Entries { node: report.node.clone(), acknowledged: acknowledged.entries, stored: stored.entries })
}

fn have_majorities(me: ReplicaId, members: &Members, reports: &[PeerReport]) -> bool {
    members.voters.iter().all(|set| has_majority(me, set, reports))
}

fn has_majority(me: ReplicaId, set: &BTreeSet<ReplicaId>, reports: &[PeerReport]) -> bool {
    let has_answered = |id: &&ReplicaId| **id == me || reports.iter().any(|report| report.from == **id);
    set.iter().filter(has_answered).count() > set.len() / 2
}

/// Whether enough of the initial peers have answered. Used only if the replica does not know any membership.
fn enough_peers_answered(initial_peers: &InitialPeers, reports: &[PeerReport]) -> bool {
    let count = |names: &BTreeSet<String>| {
        names.iter().filter(|name| reports.iter().any(|report| report.node == **name)).count()
    };
    match initial_peers {
        InitialPeers::Founders(others) => 2 * (count(others) + 1) > others.len() + 1,
        InitialPeers::Sponsors(names) => count(names) > 0,
    }
}

#[cfg(test)]
mod tests;
