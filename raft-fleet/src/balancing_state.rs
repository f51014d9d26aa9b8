//! A node's part in balancing: how its program weighs groups, and what the planner has told it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::info::LedGroup;
use crate::messages::balancing::BalanceReport;

/// A report is dropped after this time, because its planner is gone.
const REPORT_LIFETIME: Duration = Duration::from_secs(45);

/// The cost of a group for its nodes; see [`Fleet::balance`](crate::Fleet::balance). With the default, groups count alike.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Weight {
    /// The size of one replica.
    pub bytes: u64,
    /// The total time that this node has worked for the group, such as in hooks. Only its growth counts. The fleet adds
    /// the time of commands and queries itself.
    pub work: Duration,
    /// The idle leaders of each family are spread evenly. Groups of different types are never one family.
    pub family: u64,
    /// Whether the replicas and the leader should stay for now, unless a disk is nearly full.
    pub is_pinned: bool,
}

pub(crate) type Weigher = Arc<dyn Fn(&LedGroup) -> Option<Weight> + Send + Sync>;

#[derive(Default)]
pub(crate) struct BalancingState {
    pub(crate) weighers: Vec<Weigher>,
    pub(crate) first_weighed: Option<Instant>,
    report: Option<(Instant, Arc<BalanceReport>)>,
    /// The leaders that the program has chosen with `Placement::prefer_leaders`, by group. Any other group should be
    /// led by the first of the nodes that are assigned to hold its replicas.
    pub(crate) preferred_leaders: BTreeMap<String, String>,
}

impl BalancingState {
    pub(crate) fn set_report(&mut self, report: BalanceReport) {
        self.report = Some((Instant::now(), Arc::new(report)));
    }

    pub(crate) fn report(&self) -> Arc<BalanceReport> {
        let report = self.report.clone();
        report.filter(|(at, _)| at.elapsed() < REPORT_LIFETIME).map(|(_, report)| report).unwrap_or_default()
    }

    /// Replaces all preferred leaders. Returns the groups whose preference has changed.
    pub(crate) fn prefer(&mut self, leaders: BTreeMap<String, String>) -> Vec<String> {
        let before = std::mem::replace(&mut self.preferred_leaders, leaders);
        let after = &self.preferred_leaders;
        let groups: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        groups.into_iter().filter(|group| before.get(*group) != after.get(*group)).cloned().collect()
    }
}
