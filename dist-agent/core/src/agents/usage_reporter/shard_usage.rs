//! The number of agents per *quota* (tenant) in one shard, and the reports on these numbers. The reports go to the
//! *quota group*, the Raft group that stores all quotas. Each agent takes one *slot* of its quota, and slots are
//! granted in batches, called *reservations*. A quota gets a new *incarnation* number when it is deleted and created
//! again. The work here grows with the number of changes, not with the number of agents.
//! This code does no I/O.
//!
//! Reports also state each quota's bytes, which almost every command changes. Only a large change is reported
//! immediately. Quotas with small changes take turns, so that the reports stay small with any number of busy quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use raft_kv::{KeyCount, Tally, Tenure};

use crate::quotas::state::{PendingWork, QuotaUse, ReportMark, ShardReport};

/// The maximum number of reports with unknown outcomes on which the next report can build.
const MAX_BASES: usize = 16;

/// If the bytes of a quota in the shard have changed by this much, the change does not wait for its turn.
const LARGE_CHANGE_BYTES: u64 = 16 << 10;

/// The number of quotas with small changes that one turn adds to the next report.
const QUOTAS_PER_TURN: usize = 100;

/// The counts of a shard during one tenure, and the quota group's knowledge of them.
#[derive(Debug, Default)]
pub(super) struct ShardUsage {
    tally: Tally,
    /// The sums of `tally`, by quota.
    quotas: BTreeMap<QuotaId, QuotaCount>,
    /// The last report that the quota group has accepted, and later ones with unknown outcomes. If this is empty, the
    /// next report must list all quotas.
    bases: Vec<ReportMark>,
    /// The quotas that the next report must list.
    changed: BTreeSet<QuotaId>,
    /// The quotas whose bytes have changed since they were last reported, with the sum of the changes.
    resized: BTreeMap<QuotaId, i64>,
    /// The last quota that has had its turn.
    turn: QuotaId,
}

/// The incarnation and the name of a quota.
pub(super) type QuotaId = (u64, String);

#[derive(Debug, Default)]
struct QuotaCount {
    /// The number of stored agents, including ended ones that take no slot.
    cells: i64,
    slots: i64,
    bytes: i64,
}

impl ShardUsage {
    /// Brings the counts up to date.
    pub(super) fn update(&mut self, tally: Tally) {
        let earlier = std::mem::take(&mut self.tally);
        for ((name, incarnation), change) in tally.changes_since(&earlier) {
            self.add((incarnation, name.to_owned()), change);
        }
        let spending = tally.grown_batches_since(&earlier);
        self.changed.extend(spending.map(|(name, incarnation)| (incarnation, name.to_owned())));
        self.tally = tally;
    }

    fn add(&mut self, quota: QuotaId, change: KeyCount) {
        let count = self.quotas.entry(quota.clone()).or_default();
        count.cells += i64::from(change.all);
        count.slots += i64::from(change.active);
        count.bytes += change.bytes;
        let unreported = self.resized.entry(quota.clone()).or_default();
        *unreported += change.bytes;
        let is_large = unreported.unsigned_abs() >= LARGE_CHANGE_BYTES;
        if change.all != 0 || change.active != 0 || is_large {
            self.changed.insert(quota);
        }
    }

    /// Adds some quotas with small changes to the next report.
    pub(super) fn take_turn(&mut self) {
        let waiting = self.resized.range((Excluded(&self.turn), Unbounded)).chain(self.resized.range(..=&self.turn));
        let next: Vec<QuotaId> = waiting.take(QUOTAS_PER_TURN).map(|(quota, _)| quota.clone()).collect();
        self.turn = next.last().cloned().unwrap_or_default();
        self.changed.extend(next);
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
            bytes: count.bytes.unsigned_abs(),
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
        if self.bases.is_empty() {
            self.resized.clear();
        }
        self.bases = vec![report];
        for quota in std::mem::take(&mut self.changed) {
            self.resized.remove(&quota);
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

#[cfg(test)]
mod tests {
    use raft_kv::HashRange;

    use super::*;

    fn add(usage: &mut ShardUsage, quota: u64, agents: i32, bytes: i64) {
        let mut change = KeyCount::default();
        (change.all, change.active, change.bytes) = (agents, agents, bytes);
        usage.add((quota, "q".to_owned()), change);
    }

    /// Sends a report if one is due, and returns its bytes by incarnation.
    fn send(usage: &mut ShardUsage) -> Option<Vec<(u64, u64)>> {
        let (tenure, pending) = (Tenure { since: 0, range: HashRange::ALL }, PendingWork::default());
        let report = usage.is_due(1, &pending).then(|| usage.report(tenure, (1, 1), &pending))?;
        usage.accepted(report.mark());
        Some(report.used.iter().map(|used| (used.incarnation, used.bytes)).collect())
    }

    #[test]
    fn small_changes_of_busy_quotas_take_turns_and_large_ones_do_not_wait() {
        let (mut usage, quotas) = (ShardUsage::default(), 1..=10 * QUOTAS_PER_TURN as u64);
        quotas.clone().for_each(|quota| add(&mut usage, quota, 1, 100));
        let mut known: BTreeMap<_, _> = send(&mut usage).unwrap().into_iter().collect();
        for (is_busy, least) in [(true, 101), (false, 110)] {
            for _ in 0..10 {
                quotas.clone().filter(|_| is_busy).for_each(|quota| add(&mut usage, quota, 0, 1));
                assert_eq!(send(&mut usage), None);
                usage.take_turn();
                let listed = send(&mut usage).unwrap_or_default();
                assert!(listed.len() <= QUOTAS_PER_TURN);
                known.extend(listed);
            }
            assert_eq!(known.values().min(), Some(&least));
        }
        usage.take_turn();
        add(&mut usage, 7, 0, LARGE_CHANGE_BYTES.cast_signed() - 1);
        assert_eq!(send(&mut usage), None);
        add(&mut usage, 7, 0, 1);
        assert_eq!(send(&mut usage), Some(vec![(7, 110 + LARGE_CHANGE_BYTES)]));
    }
}
