//! The wire and storage formats that are used to recover a group after it has lost its majority: each replica's report
//! about its log, and the recovery that is planned from these reports. Nodes send these types to each other, and the
//! cluster group stores them. They are converted to and from the corresponding types of `rafted_value`.

use std::collections::{BTreeMap, BTreeSet};

use rafted_value::recovery::RECOVERY_TERM_STEP;
use rafted_value::recovery::SurvivorState;
use rafted_value::recovery::{RecoveryPlan as LogRecoveryPlan, RecoveryReport};
use rafted_value::{LogPosition, Member, Members, ReplicaId, messages};

messages! {
    /// A position in a group's log.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub(crate) struct LogEnd {
        pub(crate) term: u64,
        pub(crate) index: u64,
    }

    /// A member of a group.
    #[derive(Eq)]
    pub(crate) struct MemberRecord {
        pub(crate) replica: u64,
        pub(crate) node: String,
        pub(crate) node_id: u64,
        pub(crate) zone: String,
        pub(crate) decided_at: u64,
    }

    /// The state of one replica, as stored in its node's log.
    #[derive(Eq)]
    pub(crate) struct Report {
        pub(crate) group: String,
        pub(crate) incarnation: u64,
        pub(crate) replica: u64,
        pub(crate) node: String,
        /// Whether the replica is the leader and is in contact with a majority.
        pub(crate) leads: bool,
        pub(crate) term: u64,
        pub(crate) last: Option<LogEnd>,
        pub(crate) committed: Option<LogEnd>,
        pub(crate) members: Vec<MemberRecord>,
        pub(crate) voters: Vec<BTreeSet<u64>>,
        /// The position of the log entry that set the current membership.
        pub(crate) members_at: Option<LogEnd>,
        pub(crate) members_are_committed: bool,
    }

    /// The recovery of a group that lost its majority.
    #[derive(Eq)]
    pub(crate) struct Recovery {
        /// The group's incarnation before the recovery. An incarnation is a number that changes with each recovery.
        pub(crate) ended: u64,
        pub(crate) term: u64,
        /// The replica whose log is kept.
        pub(crate) chosen: u64,
        /// The end of the chosen log.
        pub(crate) last: Option<LogEnd>,
        pub(crate) survivors: Vec<Survivor>,
    }

    /// A replica that remains a member after the recovery. `last` is the end of its log at the time of its report.
    #[derive(Eq)]
    pub(crate) struct Survivor {
        pub(crate) member: MemberRecord,
        pub(crate) last: Option<LogEnd>,
    }
}

impl Report {
    pub(crate) fn new(report: RecoveryReport, leads: bool) -> Self {
        let members = report.members;
        Self {
            group: report.group,
            incarnation: report.incarnation,
            replica: report.replica.get(),
            node: report.node,
            leads,
            term: report.term,
            last: report.last.map(LogEnd::from),
            committed: report.committed.map(LogEnd::from),
            members: members.replicas.iter().map(|(&id, member)| MemberRecord::new(id, member)).collect(),
            voters: members.voters.iter().map(|voters| voters.iter().map(|id| id.get()).collect()).collect(),
            members_at: members.position.map(LogEnd::from),
            members_are_committed: members.committed,
        }
    }

    /// Converts the report to the type of `rafted_value`. Returns `None` if a replica id is invalid.
    pub(crate) fn to_report(&self) -> Option<RecoveryReport> {
        let ids = |voters: &BTreeSet<u64>| voters.iter().copied().map(ReplicaId::new).collect::<Option<_>>();
        Some(RecoveryReport {
            group: self.group.clone(),
            incarnation: self.incarnation,
            replica: ReplicaId::new(self.replica)?,
            node: self.node.clone(),
            term: self.term,
            last: self.last.map(LogPosition::from),
            committed: self.committed.map(LogPosition::from),
            members: Members {
                replicas: self.members.iter().map(MemberRecord::to_member).collect::<Option<_>>()?,
                voters: self.voters.iter().map(ids).collect::<Option<_>>()?,
                position: self.members_at.map(LogPosition::from),
                committed: self.members_are_committed,
            },
        })
    }
}

impl MemberRecord {
    pub(crate) fn new(id: ReplicaId, member: &Member) -> Self {
        let Member { name, node, zone, decided_at, addresses: _ } = member.clone();
        Self { replica: id.get(), node: name, node_id: node, zone, decided_at }
    }

    pub(crate) fn to_member(&self) -> Option<(ReplicaId, Member)> {
        let (name, zone) = (self.node.clone(), self.zone.clone());
        let member = Member { name, node: self.node_id, zone, decided_at: self.decided_at, addresses: Vec::new() };
        Some((ReplicaId::new(self.replica)?, member))
    }
}

impl Recovery {
    pub(crate) fn new(plan: &LogRecoveryPlan, ended: u64) -> Self {
        let survivor = |(id, member): (&ReplicaId, &Member)| Survivor {
            member: MemberRecord::new(*id, member),
            last: plan.found.get(id).and_then(|found| found.last).map(LogEnd::from),
        };
        Self {
            ended,
            term: plan.term,
            chosen: plan.chosen.get(),
            last: plan.last.map(LogEnd::from),
            survivors: plan.members.iter().map(survivor).collect(),
        }
    }

    /// Returns the recovery plan for the surviving `replica`, whose current state is `found`. Returns `None` if a
    /// replica id is invalid.
    pub(crate) fn to_plan(
        &self,
        group: &str,
        incarnation: u64,
        replica: ReplicaId,
        found: SurvivorState,
    ) -> Option<LogRecoveryPlan> {
        Some(LogRecoveryPlan {
            group: group.to_owned(),
            incarnation,
            term: self.term,
            chosen: ReplicaId::new(self.chosen)?,
            last: self.last.map(LogPosition::from),
            members: self.survivors.iter().map(|survivor| survivor.member.to_member()).collect::<Option<_>>()?,
            lost: BTreeMap::new(),
            strangers: BTreeSet::new(),
            uncertain_entries: 0,
            may_lose_acknowledged: false,
            found: BTreeMap::from([(replica, found)]),
        })
    }

    pub(crate) fn survivor(&self, replica: ReplicaId) -> Option<&Survivor> {
        self.survivors.iter().find(|survivor| survivor.member.replica == replica.get())
    }

    /// Whether the plan is still safe for a surviving replica. The plan keeps the log of one replica, the *chosen* log.
    /// The plan is safe only if the chosen log contains every entry that the survivor has applied, including the
    /// entries applied after the plan was made. `term` is the term of the survivor's last vote. `last` is the current
    /// end of the survivor's log. This end must not have changed since the plan was made.
    ///
    /// If both logs end in the same term, the survivor's log is a prefix of the chosen log, so the plan is safe.
    ///
    /// If the survivor's log ends in an earlier term, it may have entries that the chosen log lacks. The plan is unsafe
    /// if a new leader has committed these entries since the reports were made. A commit does not change `last`, but a
    /// new leader would have raised `term`. So the plan is safe if `term` is at most the highest term in the reports.
    /// The plan's own term is that highest term plus `RECOVERY_TERM_STEP`.
    pub(crate) fn is_as_planned(&self, replica: u64, term: u64, last: Option<LogEnd>) -> bool {
        let planned = self.survivors.iter().find(|survivor| survivor.member.replica == replica);
        if planned.is_none_or(|planned| planned.last != last) {
            return false;
        }
        let is_part_of_chosen = last.is_none() || last.map(|last| last.term) == self.last.map(|last| last.term);
        is_part_of_chosen || term <= self.term.saturating_sub(RECOVERY_TERM_STEP)
    }

    /// Whether both recoveries have the same survivors with the same log ends, and keep the log of the same replica.
    /// The terms of the recoveries may differ, because the replicas may have voted in the time between the two plans.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let kept = |recovery: &Self| -> BTreeMap<u64, Option<LogEnd>> {
            recovery.survivors.iter().map(|survivor| (survivor.member.replica, survivor.last)).collect()
        };
        (self.ended, self.chosen, self.last) == (other.ended, other.chosen, other.last) && kept(self) == kept(other)
    }
}

impl From<LogPosition> for LogEnd {
    fn from(position: LogPosition) -> Self {
        Self { term: position.term, index: position.index }
    }
}

impl From<LogEnd> for LogPosition {
    fn from(end: LogEnd) -> Self {
        Self { term: end.term, index: end.index }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_the_same_on_the_other_side() {
        let id = |n| ReplicaId::new(n).unwrap();
        let member = |n: u64| {
            let (name, zone) = (format!("n{n}"), "z".to_owned());
            Member { name, node: n, zone, decided_at: 7, addresses: Vec::new() }
        };
        let position = |term, index| Some(LogPosition { term, index });
        let report = RecoveryReport {
            group: "g".into(),
            incarnation: 3,
            replica: id(1),
            node: "n1".into(),
            term: 9,
            last: position(8, 100),
            committed: position(8, 90),
            members: Members {
                replicas: (1..=3).map(|n| (id(n), member(n))).collect(),
                voters: vec![(1..=3).map(id).collect(), (1..=2).map(id).collect()],
                position: position(2, 5),
                committed: true,
            },
        };
        let bytes = rafted_value::encode(&Report::new(report.clone(), false)).unwrap();
        let read: Report = rafted_value::decode(&bytes).unwrap();
        assert_eq!(read.to_report(), Some(report));
        assert_eq!(Report { replica: 0, ..read }.to_report(), None);
    }
}
