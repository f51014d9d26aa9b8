//! The plan to recover a group that has lost its majority permanently. An operator makes the plan from the reports of
//! the surviving replicas, checks which data may be lost, and applies the plan. Nothing here happens automatically.
//!
//! ```text
//! stopped survivors --Store::recovery_reports--> reports --plan--> plan --Store::recover, on each node--> restart
//!
//! the new term:                      the highest reported term + 2^20
//! the survivor with the newest log:  appends a membership entry of the new term, which lists only the survivors
//! every survivor:                    stores a vote of the new term, and the new incarnation number (see below)
//! ```
//!
//! The group continues with the newest of the survivors' logs. Logs are compared by the term and index of their last
//! entry. The newest log has every entry that any survivor knows to be committed (the Raft paper, section 5.4). Entries
//! that existed only on lost replicas are lost. All entries in the newest log become committed, even those that no
//! survivor knew to be committed.
//!
//! Each recovery increments the group's *incarnation* number. The number distinguishes the recovered group from the
//! group before the recovery. If a replica of the old incarnation comes back, it is quarantined: the replicas of the
//! new incarnation do not answer it. Apply only **one** plan, made from the reports of **all** survivors, because two
//! plans would create two groups.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::status::{LogPosition, Member, Members, ReplicaId};

/// A recovered group's term is the highest known term plus this step. The step is so large that no lost replica can
/// have reached the new term in practice.
pub const RECOVERY_TERM_STEP: u64 = 1 << 20;

/// The state of one surviving replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The group.
    pub group: String,
    /// The group's incarnation number, as stored by this replica.
    pub incarnation: u64,
    /// The replica.
    pub replica: ReplicaId,
    /// The name of the replica's node.
    pub node: String,
    /// The term of the replica's latest vote.
    pub term: u64,
    /// The last entry of the replica's log.
    pub last: Option<LogPosition>,
    /// The last entry that the replica knows to be committed.
    pub committed: Option<LogPosition>,
    /// The members according to the replica's log.
    pub members: Members,
}

/// The plan that is applied on the survivors' nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The group.
    pub group: String,
    /// The new incarnation of the group.
    pub incarnation: u64,
    /// The term in which the group continues.
    pub term: u64,
    /// The replica that has the newest log. The group continues with that log.
    pub chosen: ReplicaId,
    /// The last entry of the chosen replica's log. Later entries are lost.
    pub last: Option<LogPosition>,
    /// The members of the recovered group. All of them vote.
    pub members: BTreeMap<ReplicaId, Member>,
    /// The members for which there is no report. If they come back, the recovered group does not answer them.
    pub lost: BTreeMap<ReplicaId, Member>,
    /// The replicas that sent a report but are left out of the recovered group. Either they are not members, or they
    /// belong to an older incarnation.
    pub strangers: BTreeSet<ReplicaId>,
    /// The number of entries that the recovery will commit although no survivor knew them to be committed. The senders
    /// of these entries' commands got an unknown outcome, or are still waiting for an answer.
    pub uncertain_entries: u64,
    /// Whether acknowledged commands may be lost. This is the case if the lost voters were a majority, because they may
    /// have committed commands that no survivor has. It is also the case if the newest membership is not known to be
    /// committed.
    pub may_lose_acknowledged: bool,
    /// The survivors' states when they reported. Recovery is refused on a replica whose state has changed since.
    pub found: BTreeMap<ReplicaId, SurvivorState>,
}

/// The state of a survivor when it reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SurvivorState {
    /// The group's incarnation number, as stored by this replica.
    pub incarnation: u64,
    /// The term of the replica's latest vote.
    pub term: u64,
    /// The last entry of the replica's log.
    pub last: Option<LogPosition>,
}

/// Why no plan can be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// There is no report.
    #[error("no report was given; pass the reports of all surviving replicas of one group")]
    NoReports,
    /// The reports belong to more than one group.
    #[error("the reports belong to two groups, {one} and {other}; make a separate plan for each group")]
    TwoGroups {
        /// One of the two groups.
        one: String,
        /// The other group.
        other: String,
    },
    /// There are two reports from the same replica. The replica may have run between the two reports.
    #[error("replica {replica} on {node} reported twice; stop the replica, and pass only its latest report")]
    ReportedTwice {
        /// The replica.
        replica: ReplicaId,
        /// The node of the replica.
        node: String,
    },
    /// According to their own logs, none of the survivors is a member of the group.
    #[error("no report comes from a member of group {group}, so the group cannot be recovered")]
    NoMember {
        /// The group.
        group: String,
    },
    /// The survivors are a majority, so the group can continue without a recovery.
    #[error("{survivors} of {voters} voting members of group {group} survive, which is a majority; start them")]
    MajoritySurvives {
        /// The group.
        group: String,
        /// The number of voters that sent a report.
        survivors: usize,
        /// The total number of voters.
        voters: usize,
    },
}

/// Plans the recovery of a group. `reports` must come from all surviving replicas, which must be stopped.
pub fn plan(reports: &[RecoveryReport]) -> Result<RecoveryPlan, PlanError> {
    let first = reports.first().ok_or(PlanError::NoReports)?;
    check_reports(first, reports)?;
    let group = first.group.clone();
    let incarnation = reports.iter().map(|report| report.incarnation).max().unwrap_or(0);
    let is_current = |report: &&RecoveryReport| {
        report.incarnation == incarnation && report.members.replicas.contains_key(&report.replica)
    };
    // If several logs are equally new, the replica id decides. So the same reports always lead to the same plan.
    let newest = reports.iter().filter(is_current).max_by_key(|report| (report.last, report.replica));
    let newest = newest.ok_or_else(|| PlanError::NoMember { group: group.clone() })?;
    let is_survivor = |id: &ReplicaId| reports.iter().filter(is_current).any(|report| report.replica == *id);
    let (mut members, lost): (BTreeMap<_, _>, BTreeMap<_, _>) =
        newest.members.replicas.clone().into_iter().partition(|(id, _)| is_survivor(id));
    // Each membership change has a number, `decided_at`, which is higher for later decisions. The group refuses a
    // change with a lower number than the highest one so far. That highest number is stored in the record of one
    // member, which may be a lost member. So copy the number to the survivors' records.
    let decided_at = newest.members.decided_at();
    members.values_mut().for_each(|member| member.decided_at = decided_at);
    let surviving = |voters: &BTreeSet<ReplicaId>| voters.iter().filter(|id| members.contains_key(id)).count();
    if newest.members.voters.iter().all(|voters| surviving(voters) > voters.len() / 2) {
        let voters = newest.members.voter_ids();
        return Err(PlanError::MajoritySurvives { group, survivors: surviving(&voters), voters: voters.len() });
    }
    let meets_every_majority = |voters: &BTreeSet<ReplicaId>| surviving(voters) + voters.len() / 2 + 1 > voters.len();
    let may_lose_acknowledged = !newest.members.committed || !newest.members.voters.iter().any(meets_every_majority);
    let highest_term = reports.iter().map(|report| report.term.max(report.last.map_or(0, |last| last.term))).max();
    let found = reports.iter().filter(|report| members.contains_key(&report.replica)).map(|report| {
        (report.replica, SurvivorState { incarnation: report.incarnation, term: report.term, last: report.last })
    });
    let known = reports.iter().filter(is_current).filter_map(|report| report.committed).max();
    Ok(RecoveryPlan {
        group,
        incarnation: incarnation + 1,
        term: highest_term.unwrap_or(0).saturating_add(RECOVERY_TERM_STEP),
        chosen: newest.replica,
        last: newest.last,
        uncertain_entries: entries(newest.last).saturating_sub(entries(known)),
        may_lose_acknowledged,
        found: found.collect(),
        strangers: reports.iter().map(|report| report.replica).filter(|id| !members.contains_key(id)).collect(),
        members,
        lost,
    })
}

fn check_reports(first: &RecoveryReport, reports: &[RecoveryReport]) -> Result<(), PlanError> {
    let mut seen = BTreeSet::new();
    for report in reports {
        if report.group != first.group {
            return Err(PlanError::TwoGroups { one: first.group.clone(), other: report.group.clone() });
        }
        if !seen.insert(report.replica) {
            return Err(PlanError::ReportedTwice { replica: report.replica, node: report.node.clone() });
        }
    }
    Ok(())
}

fn entries(last: Option<LogPosition>) -> u64 {
    last.map_or(0, |last| last.index + 1)
}

impl RecoveryPlan {
    /// The index of the membership entry that the recovery appends.
    pub(crate) fn entry_index(&self) -> u64 {
        entries(self.last)
    }
}

impl fmt::Display for RecoveryPlan {
    /// Describes the plan for the operator, who decides whether to apply it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |members: &BTreeMap<ReplicaId, Member>| {
            members.values().map(|member| member.name.clone()).collect::<Vec<_>>().join(", ")
        };
        let chosen = self.members.get(&self.chosen).map_or("?", |member| &member.name);
        writeln!(f, "group {}: becomes incarnation {} with {}", self.group, self.incarnation, names(&self.members))?;
        writeln!(f, "  the log of {chosen} decides: {} entries", entries(self.last))?;
        writeln!(f, "  given up: {}", names(&self.lost))?;
        writeln!(f, "  {} entries of unknown outcome will be committed", self.uncertain_entries)?;
        match self.may_lose_acknowledged {
            true => {
                write!(f, "  acknowledged commands MAY BE LOST: a majority may have had them without the survivors")
            }
            false => write!(f, "  no acknowledged command is lost"),
        }
    }
}

#[cfg(test)]
mod tests;
