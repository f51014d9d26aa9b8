//! The number of agents per *quota* (tenant) in one shard, and the reports on these numbers. The reports go to the
//! *quota group*, the Raft group that stores all quotas. Each agent takes one *slot* of its quota, and slots are
//! granted in batches, called *reservations*. A quota gets a new *incarnation* number when it is deleted and created
//! again. The work here grows with the number of changes, not with the number of agents.
//! This code does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use raft_kv::{Tally, Tenure};

use crate::quotas::state::{PendingWork, QuotaUse, ReportMark, ShardReport};

/// The maximum number of reports with unknown outcomes on which the next report can build.
const MAX_BASES: usize = 16;

/// The counts of a shard during one tenure, and the quota group's knowledge of them.
#[derive(Debug, Default)]
pub(super) struct ShardUsage {
    tally: Tally,
    /// The sums of `tally`, by quota.
    quotas: BTreeMap<QuotaId, QuotaCount>,
    /// The last report that the quota group has accepted, and later ones with unknown outcomes. If this is empty, the
    /// next report must list all quotas.
    bases: Vec<ReportMark>,
    /// The quotas that have changed since the last accepted report.
    changed: BTreeSet<QuotaId>,
}

/// The incarnation and the name of a quota.
pub(super) type QuotaId = (u64, String);

#[derive(Debug, Default)]
struct QuotaCount {
    /// The number of stored agents, including ended ones that take no slot.
    cells: i64,
    slots: i64,
}

impl ShardUsage {
    /// Brings the counts up to date.
    pub(super) fn update(&mut self, tally: Tally) {
        for ((name, incarnation), change) in tally.changes_since(&self.tally) {
            let quota = (incarnation, name.to_owned());
            let count = self.quotas.entry(quota.clone()).or_default();
            count.cells += i64::from(change.all);
            count.slots += i64::from(change.active);
            self.changed.insert(quota);
        }
        self.tally = tally;
    }

    /// Whether a report on the state at the command `index` would contain new information.
    pub(super) fn is_due(&self, index: u64, pending: &PendingWork) -> bool {
        let has_work = !pending.reservations.is_empty() || !pending.deleted.is_empty();
        let is_awaited = match self.bases[..] {
            [] => has_work || pending.is_awaited || !self.quotas.is_empty(),
            [accepted] => has_work && accepted.index != index,
            _ => true,
        };
        is_awaited || !self.changed.is_empty()
    }

    /// Whether the quota group has accepted a report on the state at the command `index`.
    pub(super) fn is_reported(&self, index: u64) -> bool {
        self.bases.first().is_some_and(|accepted| accepted.index == index)
    }

    /// Whether the shard stores agents of this quota.
    pub(super) fn has_agents(&self, quota: &QuotaId) -> bool {
        self.quotas.get(quota).is_some_and(|count| count.cells > 0)
    }

    /// The earlier reports to which the next one adds its changes.
    pub(super) fn bases(&self) -> &[ReportMark] {
        &self.bases
    }

    /// Builds the next report. `index` and `log_time` belong to the last tally.
    ///
    /// The report also states how many slots were taken from each reservation that may still be open. Otherwise, the
    /// quota group would count a taken slot twice until the reservation expires: once as used, and once as reserved.
    /// The group has either listed such a reservation in `pending`, or granted it later.
    pub(super) fn report(&self, tenure: Tenure, (index, log_time): (u64, u64), pending: &PendingWork) -> ShardReport {
        let listed = pending.reservations.iter().flat_map(|(id, _)| self.tally.batches(*id..=*id));
        let mut spent = BTreeMap::<u64, Vec<(u64, u64)>>::new();
        for (id, incarnation, slots) in listed.chain(self.tally.batches(pending.last_reservation + 1..)) {
            spent.entry(incarnation).or_default().push((id, slots));
        }
        let entry = |((incarnation, name), count): (&QuotaId, &QuotaCount)| QuotaUse {
            quota: name.clone(),
            incarnation: *incarnation,
            used: count.slots.unsigned_abs(),
            spent: spent.remove(incarnation).unwrap_or_default(),
        };
        let mut used: Vec<QuotaUse> = if self.bases.is_empty() {
            self.quotas.iter().map(entry).collect()
        } else {
            self.changed.iter().filter_map(|quota| self.quotas.get_key_value(quota)).map(entry).collect()
        };
        used.sort_unstable_by(|one, other| one.name().cmp(&other.name()));
        let emptied = pending.deleted.iter().filter(|quota| !self.has_agents(quota));
        let emptied = emptied.map(|(incarnation, _)| *incarnation).collect();
        ShardReport { tenure, index, log_time, used, emptied }
    }

    /// Records that the quota group has accepted the report on the last tally.
    pub(super) fn accepted(&mut self, report: ReportMark) {
        self.bases = vec![report];
        for quota in std::mem::take(&mut self.changed) {
            if !self.has_agents(&quota) {
                self.quotas.remove(&quota);
            }
        }
    }

    /// Records a report that the quota group may have accepted.
    pub(super) fn maybe_accepted(&mut self, report: ReportMark) {
        if (1..MAX_BASES).contains(&self.bases.len()) && !self.bases.contains(&report) {
            self.bases.push(report);
        }
    }

    /// Makes the next report list all quotas.
    pub(super) fn start_over(&mut self) {
        self.bases.clear();
    }
}
