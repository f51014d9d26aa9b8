//! Recovery plans for groups that lost their majority. A plan shows which replicas of a group are left (the survivors),
//! and how the group can continue with them. The plan is made from *reports*, in which the nodes describe their
//! replicas. An operator reads the plan and applies it; nothing here happens automatically. This module does no I/O.
//!
//! ```text
//! reports of all nodes that answer --diagnose each group----> has a leader, or can elect one
//!                                                         |-> GroupRecovery: the log that is kept, the data that may
//!                                                         |   be lost, and the replicas that are abandoned
//!                                                         \-> nothing of the group is left
//! plan --recover--> do new reports match the plan? --> cluster group: a new incarnation (cluster/groups.rs)
//!                                                --> each survivor's node carries out the recovery (executor.rs)
//! ```
//!
//! Each recovery starts a new incarnation (epoch) of the recovered group. The recovery is recorded in the cluster
//! group, the Raft group that stores which nodes and groups exist. Replicas of the new incarnation do not answer
//! replicas of the old one. The plan *abandons* all replicas except the survivors. As soon as a node learns of the
//! recovery, it stops its abandoned replica for good. But a node that is cut off does not learn of the recovery,
//! and may continue to serve its old data. So before you apply a plan, make sure that the nodes with abandoned replicas
//! have stopped, and are not merely unreachable.
//!
//! The cluster group assigns the incarnations, so that a single committed entry defines which replicas continue and
//! which are abandoned. The order in which nodes learn of this entry does not matter. If a survivor's node is
//! unreachable during the recovery, the survivor joins later, provided that its log still matches the plan. The plan
//! records where each survivor's log ends. If the survivor has meanwhile followed a leader of the old incarnation, its
//! log ends elsewhere. Such a survivor is replaced, because it has applied entries that the recovered group does not
//! have.
//!
//! The nodes of a lost majority may return later. Their entries are not merged into the recovered group: that group has
//! new entries by then, and conflicts could not be resolved automatically. The replicas on these nodes are deleted
//! once a majority of the recovered group has verified its files (`groups/damage.rs`). They cannot stay for ever: the
//! node's log would keep copying their records, and the node could never be drained (emptied of replicas).
//!
//! The printed plan warns of the deletion, and advises copying the data directory to keep the data. The cluster group
//! is an exception: its abandoned replicas stay on disk, unused. They are few and small, and an operator recovers that
//! group by hand anyway (`cluster_recovery.rs`).

pub(crate) mod executor;
pub(crate) mod survey;
pub(crate) mod cluster_recovery;
pub(crate) mod redundancy;
pub(crate) mod hex_text;

use std::collections::BTreeSet;
use std::fmt;

use rafted_value::recovery::{PlanError, plan_recovery};
use rafted_value::{LogTime, messages};

use crate::bootstrap::ClusterKey;
use crate::cluster::replica_report::{MemberRecord, Recovery, Report};
use crate::cluster::{Cluster, GroupPhase, GroupRecord, NodePhase};
use crate::error::ParsePlanError;

/// The maximum number of groups in one plan. If more groups have lost their majority, apply the plan and make another.
pub const MAX_PLANNED_GROUPS: usize = 500;

messages! {
    /// A plan for groups that lost their majority: see [`Fleet::recovery_plan`](crate::Fleet::recovery_plan). Print
    /// it to read it, and store it with [`RecoveryPlan::to_text`].
    pub struct RecoveryPlan {
        pub(crate) cluster: ClusterKey,
        /// The groups that have at least one surviving replica.
        pub groups: Vec<GroupRecovery>,
        /// The groups that have no intact replica on the nodes that answer, or whose replicas are still being verified.
        pub hopeless: Vec<UnrecoverableGroup>,
        /// The number of leaderless groups that were left out because of the limit [`MAX_PLANNED_GROUPS`].
        pub left_out: u64,
    }

    /// The plan for one group.
    pub struct GroupRecovery {
        /// The name of the group.
        pub group: String,
        /// The node whose log is kept, because it is the newest log among the survivors. Entries that are not in this
        /// log are discarded.
        pub chosen: String,
        /// The nodes whose replicas continue.
        pub survivors: Vec<String>,
        /// The replicas that the plan abandons. If their nodes return, the group ignores these replicas, and they are
        /// deleted once a majority of the group has verified its own files. To keep their data for longer, copy the
        /// data directories before you start these nodes.
        pub fenced: Vec<FencedReplica>,
        /// The number of entries in the log that is kept.
        pub entries: u64,
        /// The number of entries in the kept log that may or may not be committed. The recovery commits them. The
        /// clients that sent these commands got either no answer, or an error that reports an unknown outcome.
        pub uncertain_entries: u64,
        /// Whether acknowledged commands may be lost. This is the case if a majority could have committed commands
        /// without any of the survivors.
        pub may_lose_acknowledged: bool,
        pub(crate) recovery: Recovery,
    }

    /// A replica that a plan abandons.
    #[derive(Eq)]
    pub struct FencedReplica {
        /// The name of its node.
        pub node: String,
        /// The id of its node's data directory.
        pub node_id: u64,
        /// Why the replica sent no report when the plan was made.
        pub absence: AbsenceReason,
    }

    /// A group that no plan can recover.
    #[derive(Eq)]
    pub struct UnrecoverableGroup {
        /// The name of the group.
        pub group: String,
        /// Why it cannot be recovered.
        pub reason: String,
    }

    /// Why a member of a group does not answer.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum AbsenceReason {
        /// Its node does not answer now, and may return.
        Unreachable,
        /// Its node has been unreachable for so long that the cluster is replacing the node's replicas.
        Dead,
        /// Its node answers, but does not have the replica, or the replica is damaged.
        Missing,
        /// Its node was removed from the cluster, or has lost its data directory.
        Gone,
    }
}

/// A group without a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderlessGroup {
    /// The name of the group.
    pub name: String,
    /// The last time at which this node knew a leader of the group.
    pub since: LogTime,
    /// The members, according to the most up-to-date replica that answers. Each item has the name of the member's node.
    /// If the member does not answer, the item also has the reason. The list is empty if no replica answers.
    pub members: Vec<(String, Option<AbsenceReason>)>,
    /// Whether the group has lost its majority permanently, and so needs a recovery before it can elect a leader. This
    /// is true if the group would lack a majority even after all unreachable nodes had returned. Nodes that were
    /// declared dead are not expected to return.
    pub is_majority_lost: bool,
}

/// The result of a plan for one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoveryOutcome {
    /// The group was recovered, and has a leader.
    Recovered,
    /// This plan has already recovered the group.
    AlreadyRecovered,
    /// The recovery is committed but not finished. Each survivor is recovered as soon as its node is reachable.
    Begun,
    /// Nothing was changed: the group has changed since the plan was made.
    Outdated {
        /// A description of the change.
        reason: String,
    },
    /// Nothing was changed. You can apply the same plan again.
    NotHappened {
        /// Why the recovery did not happen.
        reason: String,
    },
    /// The recovery may have been committed. You can apply the same plan again.
    Unknown {
        /// The error of the request.
        reason: String,
    },
}

/// The state of a group without a leader, as the reports show it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum GroupDiagnosis {
    /// One of the replicas leads.
    Led,
    /// A majority of the members answers, so that the group can elect a leader.
    CanElect,
    /// A recovery is committed, and all survivors answer.
    BeingRecovered,
    /// The group lost its majority, and can be recovered.
    Recoverable(Box<GroupRecovery>),
    /// No replica of the group is known to be intact.
    Hopeless(String),
}

/// The reports of all nodes that answered.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(crate) reports: Vec<Report>,
    /// The ids of the data directories whose nodes answered.
    pub(crate) answered: BTreeSet<u64>,
    /// The replicas whose verification was requested, but has no result yet.
    pub(crate) unverified: BTreeSet<u64>,
}

impl Survey {
    /// The reports of the group's replicas, including survivors that have not joined the new incarnation yet.
    pub(crate) fn of<'a>(&'a self, name: &'a str, group: &'a GroupRecord) -> impl Iterator<Item = &'a Report> {
        let spared = group.spared();
        let is_spared =
            move |report: &Report| report.incarnation < group.incarnation && spared.contains(&report.replica);
        let reports = self.reports.iter().filter(move |report| report.group == name);
        reports.filter(move |report| report.incarnation == group.incarnation || is_spared(report))
    }

    /// Why a member does not answer; `None` if it does.
    fn absence(&self, cluster: &Cluster, own: &[&Report], member: &MemberRecord) -> Option<AbsenceReason> {
        if own.iter().any(|report| report.replica == member.replica) {
            return None;
        }
        let record = cluster.node(&member.node).filter(|record| record.node_id == member.node_id);
        Some(match record {
            None => AbsenceReason::Gone,
            Some(_) if self.answered.contains(&member.node_id) => AbsenceReason::Missing,
            Some(record) if record.phase == NodePhase::Dead => AbsenceReason::Dead,
            Some(_) => AbsenceReason::Unreachable,
        })
    }
}

/// Diagnoses a group from the reports.
pub(crate) fn diagnose(cluster: &Cluster, survey: &Survey, name: &str, group: &GroupRecord) -> GroupDiagnosis {
    let own: Vec<&Report> = survey.of(name, group).collect();
    if own.iter().any(|report| report.leads && report.incarnation == group.incarnation) {
        return GroupDiagnosis::Led;
    }
    if let (GroupPhase::Recovering, Some(recovery)) = (&group.phase, &group.recovery)
        && survivors_match_plan(recovery, group.incarnation, &own)
    {
        return GroupDiagnosis::BeingRecovered;
    }
    let reports: Vec<_> = own.iter().filter_map(|report| report.to_report()).collect();
    let plan = match plan_recovery(&reports) {
        Ok(plan) => plan,
        Err(PlanError::MajoritySurvives { .. }) => return GroupDiagnosis::CanElect,
        Err(PlanError::NoReports) => {
            return GroupDiagnosis::Hopeless("no reachable node has a replica of the group that is intact".into());
        }
        Err(error) => return GroupDiagnosis::Hopeless(error.to_string()),
    };
    if let Some(Report { node, .. }) = own.iter().find(|report| survey.unverified.contains(&report.replica)) {
        return GroupDiagnosis::Hopeless(format!(
            "not yet, because {node} is still verifying its files; try again soon"
        ));
    }
    let recovery = Recovery::new(&plan, group.incarnation);
    let lost = plan.lost.iter().map(|(&id, member)| MemberRecord::new(id, member));
    let fenced = lost.map(|member| FencedReplica {
        absence: survey.absence(cluster, &own, &member).unwrap_or(AbsenceReason::Missing),
        node: member.node,
        node_id: member.node_id,
    });
    GroupDiagnosis::Recoverable(Box::new(GroupRecovery {
        group: name.to_owned(),
        chosen: plan.members.get(&plan.chosen).map(|member| member.name.clone()).unwrap_or_default(),
        survivors: recovery.survivors.iter().map(|survivor| survivor.member.node.clone()).collect(),
        fenced: fenced.collect(),
        entries: plan.last.map_or(0, |last| last.index + 1),
        uncertain_entries: plan.uncertain_entries,
        may_lose_acknowledged: plan.may_lose_acknowledged,
        recovery,
    }))
}

/// Whether all survivors have reported, and each one either still matches the plan or is already recovered.
fn survivors_match_plan(recovery: &Recovery, incarnation: u64, own: &[&Report]) -> bool {
    recovery.survivors.iter().all(|survivor| {
        let report = own.iter().find(|report| report.replica == survivor.member.replica);
        report.is_some_and(|report| {
            report.incarnation == incarnation || recovery.is_as_planned(report.replica, report.term, report.last)
        })
    })
}

/// Returns the group's members, with a reason for each one that does not answer. The `bool` is true if the group has
/// permanently lost its majority.
pub(crate) fn members_of(
    cluster: &Cluster,
    survey: &Survey,
    name: &str,
    group: &GroupRecord,
) -> (Vec<(String, Option<AbsenceReason>)>, bool) {
    let own: Vec<&Report> = survey.of(name, group).collect();
    let Some(newest) = own.iter().max_by_key(|report| (report.incarnation, report.last)) else {
        return (Vec::new(), false);
    };
    let absence = |member: &MemberRecord| survey.absence(cluster, &own, member);
    let members = newest.members.iter().map(|member| (member.node.clone(), absence(member))).collect();
    let may_vote = |id: &u64| {
        let member = newest.members.iter().find(|member| member.replica == *id);
        member.is_some_and(|member| matches!(absence(member), None | Some(AbsenceReason::Unreachable)))
    };
    let is_lost =
        newest.voters.iter().any(|voters| voters.iter().filter(|id| may_vote(id)).count() * 2 <= voters.len());
    (members, is_lost)
}

impl RecoveryPlan {
    pub(crate) fn new(cluster: ClusterKey) -> Self {
        Self { cluster, groups: Vec::new(), hopeless: Vec::new(), left_out: 0 }
    }

    pub(crate) fn add(&mut self, group: &str, finding: GroupDiagnosis) {
        match finding {
            GroupDiagnosis::Recoverable(recovery) => self.groups.push(*recovery),
            GroupDiagnosis::Hopeless(reason) => {
                self.hopeless.push(UnrecoverableGroup { group: group.to_owned(), reason })
            }
            GroupDiagnosis::Led | GroupDiagnosis::CanElect | GroupDiagnosis::BeingRecovered => {}
        }
    }

    /// Whether no group needs a recovery.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.hopeless.is_empty()
    }

    /// Encodes the plan as hexadecimal digits, to store it until it is applied.
    pub fn to_text(&self) -> String {
        hex_text::to_text(rafted_value::encode(self))
    }

    /// Decodes the output of [`RecoveryPlan::to_text`].
    pub fn from_text(text: &str) -> Result<Self, ParsePlanError> {
        Ok(rafted_value::decode(&hex_text::from_text(text)?)?)
    }
}

impl GroupRecovery {
    /// Returns the unreachable or dead nodes whose replicas the plan abandons. These nodes may still return with their
    /// data. Each item has the node's name and the id of its data directory.
    pub(crate) fn absent(&self) -> Vec<(String, u64)> {
        let may_return = |absence| matches!(absence, AbsenceReason::Unreachable | AbsenceReason::Dead);
        let absent = self.fenced.iter().filter(|fenced| may_return(fenced.absence));
        absent.map(|fenced| (fenced.node.clone(), fenced.node_id)).collect()
    }
}

impl fmt::Display for AbsenceReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "unreachable, may return",
            Self::Dead => "dead",
            Self::Missing => "answers, but does not have the replica",
            Self::Gone => "removed, or lost its data directory",
        })
    }
}

impl fmt::Display for GroupRecovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "group {}: goes on with {}", self.group, self.survivors.join(", "))?;
        writeln!(f, "  the log of {} decides: {} entries", self.chosen, self.entries)?;
        let fenced = self.fenced.iter().map(|fenced| format!("{} ({})", fenced.node, fenced.absence));
        writeln!(f, "  given up: {}", fenced.collect::<Vec<_>>().join(", "))?;
        writeln!(f, "    their replicas are deleted when these nodes return: to keep the data, copy it first")?;
        writeln!(f, "    the deletion waits until a majority of the group has verified its own files")?;
        writeln!(f, "  {} entries of unknown outcome will be committed", self.uncertain_entries)?;
        if self.may_lose_acknowledged {
            writeln!(f, "  acknowledged commands MAY BE LOST: a majority may have had them without the survivors")
        } else {
            writeln!(f, "  no acknowledged command is lost")
        }
    }
}

impl fmt::Display for RecoveryPlan {
    /// Writes the plan for the operator who decides on it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            writeln!(f, "no group has lost its majority")?;
        }
        self.groups.iter().try_for_each(|group| group.fmt(f))?;
        for hopeless in &self.hopeless {
            writeln!(f, "group {}: cannot be recovered: {}", hopeless.group, hopeless.reason)?;
        }
        if self.left_out > 0 {
            writeln!(f, "{} more groups have no leader: apply this plan, then make another", self.left_out)?;
        }
        Ok(())
    }
}

impl fmt::Display for RecoveryOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Recovered => f.write_str("recovered"),
            Self::AlreadyRecovered => f.write_str("already recovered by this plan"),
            Self::Begun => f.write_str("recovery has begun; each survivor is recovered once its node is reachable"),
            Self::Outdated { reason } => write!(f, "outdated, nothing was changed: {reason}; make a new plan"),
            Self::NotHappened { reason } => write!(f, "nothing was changed: {reason}; apply the plan again"),
            Self::Unknown { reason } => write!(f, "recovery may or may not have begun: {reason}; apply the plan again"),
        }
    }
}

#[cfg(test)]
mod tests;
