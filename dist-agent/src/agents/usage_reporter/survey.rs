//! Counts the agents of a shard per *quota* (tenant), and builds the shard's usage report from the counts. The report
//! goes to the *quota group*, the Raft group that stores all quotas. Each agent takes one *slot* of its quota, and
//! slots are granted in batches, called *reservations*. A quota gets a new *incarnation* number when it is deleted and
//! created again. This code does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use raft_kv::Tenure;
use rafted_value::Context;

use super::ReportState;
use crate::agent::message::AgentCell;
use crate::quotas::state::{QuotaUse, ShardReport};

/// The agent counts of a shard, as of one log entry.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) index: u64,
    log_time: u64,
    used: BTreeMap<(String, u64), QuotaCount>,
    /// The agents that must be deleted because their quota was deleted, as `(key, incarnation of the deleted quota)`.
    pub(super) to_drop: Vec<(String, u64)>,
    /// The incarnations of deleted quotas that have no agents left in this shard.
    emptied: Vec<u64>,
}

#[derive(Debug, Default)]
struct QuotaCount {
    count: u64,
    spent: BTreeMap<u64, u64>,
}

impl Survey {
    /// Counts the agents per quota. Also counts how many slots the agents took from each reservation. Without this
    /// second count, the quota group would count a taken slot twice until the reservation expires: once as used, and
    /// once as reserved.
    ///
    /// The second count covers only the reservations that may still be open. The quota group has either listed them as
    /// pending in its latest answer, or granted them after that answer.
    pub(super) fn of<'a>(
        cells: impl Iterator<Item = (&'a str, &'a AgentCell)>,
        context: &Context<'_>,
        seen: &ReportState,
    ) -> Self {
        let mut survey = Self { index: context.index(), log_time: context.log_time().as_millis(), ..Self::default() };
        let pending: BTreeSet<u64> = seen.pending.reservations.iter().map(|(id, _)| *id).collect();
        let deleted: BTreeMap<u64, &str> = seen.pending.deleted.iter().map(|(id, name)| (*id, name.as_str())).collect();
        let mut alive = BTreeSet::new();
        for (key, cell) in cells {
            let Some((quota, _)) = key.split_once('/') else { continue };
            let activation = cell.activation;
            if deleted.contains_key(&activation.incarnation) {
                alive.insert(activation.incarnation);
                survey.to_drop.push((key.to_owned(), activation.incarnation));
            }
            let used = survey.used.entry((quota.to_owned(), activation.incarnation)).or_default();
            used.count += u64::from(cell.takes_slot());
            let is_new = activation.reservation > seen.pending.last_reservation;
            if is_new || pending.contains(&activation.reservation) {
                *used.spent.entry(activation.reservation).or_default() += 1;
            }
        }
        survey.emptied = deleted.into_keys().filter(|incarnation| !alive.contains(incarnation)).collect();
        survey
    }

    pub(super) fn report(&self, tenure: Tenure) -> ShardReport {
        let used = self.used.iter().map(|((quota, incarnation), used)| QuotaUse {
            quota: quota.clone(),
            incarnation: *incarnation,
            used: used.count,
            spent: used.spent.iter().map(|(id, count)| (*id, *count)).collect(),
        });
        ShardReport {
            tenure,
            index: self.index,
            log_time: self.log_time,
            used: used.collect(),
            emptied: self.emptied.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::HashRange;
    use rafted_value::LogTime;

    use super::*;
    use crate::agent::message::Activation;
    use crate::agent::timers::Schedule;
    use crate::quotas::state::PendingWork;

    const TENURE: Tenure = Tenure { since: 0, range: HashRange::ALL };

    fn cell(incarnation: u64, reservation: u64) -> AgentCell {
        AgentCell {
            activation: Activation { incarnation, reservation },
            version: 1,
            tick_millis: 1_000,
            schedule: Schedule::Idle,
            state: Some(Vec::new()),
            outbox: None,
            name: 0,
            form: 0,
            extras: None,
        }
    }

    fn survey(cells: &[(&str, AgentCell)], seen: &ReportState) -> ShardReport {
        let context = Context::new(LogTime::from_millis(70), 7, None);
        Survey::of(cells.iter().map(|(key, cell)| (*key, cell)), &context, seen).report(TENURE)
    }

    fn used(quota: &str, incarnation: u64, used: u64, spent: &[(u64, u64)]) -> QuotaUse {
        QuotaUse { quota: quota.into(), incarnation, used, spent: spent.to_vec() }
    }

    #[test]
    fn agents_are_counted_by_quota_and_incarnation() {
        let cells = [("a/m/1", cell(1, 5)), ("a/m/2", cell(1, 5)), ("a/m/3", cell(4, 6)), ("b/m/1", cell(2, 9))];
        let report = survey(&cells, &ReportState::default());
        let expected = vec![used("a", 1, 2, &[(5, 2)]), used("a", 4, 1, &[(6, 1)]), used("b", 2, 1, &[(9, 1)])];
        assert_eq!((report.index, report.log_time, report.used), (7, 70, expected));
    }

    #[test]
    fn used_slots_are_reported_for_pending_and_new_reservations() {
        let cells = [("a/m/1", cell(1, 5)), ("a/m/2", cell(1, 6)), ("a/m/3", cell(1, 9)), ("a/m/4", cell(1, 9))];
        let pending = PendingWork { reservations: vec![(5, 100)], last_reservation: 8, ..PendingWork::default() };
        let seen = ReportState { pending, ..ReportState::default() };
        assert_eq!(survey(&cells, &seen).used, vec![used("a", 1, 4, &[(5, 1), (9, 2)])]);
    }

    #[test]
    fn a_deleted_quota_is_reported_as_emptied_when_its_last_agent_has_ended() {
        let deleted = vec![(1, "a".to_owned()), (3, "b".to_owned())];
        let seen = ReportState { pending: PendingWork { deleted, ..PendingWork::default() }, ..ReportState::default() };
        let context = Context::new(LogTime::from_millis(70), 7, None);
        let cells = [("a/m/1", cell(1, 5)), ("a/m/2", cell(2, 6))];
        let survey = Survey::of(cells.iter().map(|(key, cell)| (*key, cell)), &context, &seen);
        assert_eq!(survey.to_drop, vec![("a/m/1".to_owned(), 1)]);
        assert_eq!(survey.report(TENURE).emptied, vec![3]);
    }
}
