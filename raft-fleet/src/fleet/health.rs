//! Finds the problems that an operator should solve, and records the metrics of nodes and groups. Every node knows the
//! problems of the cluster. Only a node itself knows those of its replicas.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use rafted_value::{Health, LogTime, Problem};

use super::Fleet;
use super::outages::{Majority, Members, Outages, majority};
use crate::cluster::CLUSTER_GROUP;
use crate::info::{DamagedReplica, DiskFault, DrainProgress, GroupInfo, GroupState, ListedNode, NodeState};
use crate::messages::balancing::BalanceReport;
use crate::purge;
use crate::supervise::supervise;

/// How long [`Fleet::health`] waits for the cluster group.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// A drain is reported as stalled after this long without progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of groups that a message names.
const MAX_NAMED: usize = 5;
const METRICS_INTERVAL: Duration = Duration::from_secs(10);

/// The parts of [`Fleet::health`], for a program that shows the state of the cluster. No method asks another node.
#[derive(Debug, Clone, Copy)]
pub struct Monitor<'a> {
    fleet: &'a Fleet,
}

impl Fleet {
    /// Returns the handle that reports what this node knows of the nodes, the groups and their problems.
    pub fn monitor(&self) -> Monitor<'_> {
        Monitor { fleet: self }
    }

    /// Returns the problems of the cluster, and those of this node's replicas. Only a group's leader knows whether its
    /// replicas differ, so call this on every node. If the node is cut off, the call takes 2 s.
    pub fn health(&self) -> impl Future<Output = Health> + Send {
        async move { self.monitor().known_health(self.catch_up(CATCH_UP_TIMEOUT).await) }.boxed()
    }

    /// Replaces this node's replica of `group` with a copy of the one on the node `from`. Call it if [`Fleet::health`]
    /// reports `replicas_differ`, and you have chosen the right value. The group keeps serving.
    ///
    /// The old value is kept as a snapshot in the folder `replaced` of the data directory, which nothing deletes.
    /// Returns the path of that file, unless the node has no directory. After an error, you can repeat the call.
    pub async fn replace_replica(&self, group: &str, from: &str) -> io::Result<Option<PathBuf>> {
        let Some(hosted) = self.node().replicas.of_group(group) else {
            let message = format!("{} runs no replica of {group:?}: call this on the node to repair", self.name());
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        };
        hosted.replica.replace_from(from).await
    }
}

impl Monitor<'_> {
    /// Returns the nodes. Only a majority can record that a node is unreachable or back. So unless `is_current`, the
    /// states come from this node's own connections.
    pub fn observed_nodes(self, is_current: bool) -> Vec<ListedNode> {
        let mut nodes = self.fleet.subscribe_nodes().read(|list| list.nodes.clone());
        let (peers, now) = (&self.fleet.node().peers, self.fleet.store().clock().wall().as_millis());
        for ListedNode { info, unreachable_since, .. } in nodes.iter_mut().filter(|_| !is_current) {
            if let Some(silent_for) = peers.silent_for(&info.name) {
                let began = LogTime::from_millis(now.saturating_sub(silent_for.as_millis() as u64));
                let since = *unreachable_since.get_or_insert(began);
                if info.state == NodeState::Active {
                    (info.state, info.since) = (NodeState::Unreachable, since);
                }
            } else if self.fleet.node().is_here(&info.name) || peers.was_connected(&info.name) {
                *unreachable_since = None;
                if info.state != NodeState::Draining {
                    info.state = NodeState::Active;
                }
            }
        }
        nodes
    }

    /// Returns the groups. A group whose majority is silent counts as leaderless, even if its idle leader has not
    /// noticed that yet. `is_current` is as in [`Monitor::observed_nodes`].
    pub fn observed_groups(self, is_current: bool) -> Vec<GroupInfo> {
        let (nodes, mut groups) = (self.observed_nodes(is_current), self.fleet.groups());
        for group in &mut groups {
            if group.leader.is_some() && majority(&group.members, &nodes) == Majority::Silent {
                (group.leader, group.state) = (None, GroupState::Leaderless);
            }
        }
        groups
    }

    /// Whether so many voters of the cluster group are silent that this node reaches no majority.
    pub fn lacks_majority(self) -> bool {
        majority(&self.cluster_voters(), &self.observed_nodes(false)) == Majority::Silent
    }

    /// Returns the problems of the cluster. `is_current` says whether the node has just caught up with the cluster
    /// group.
    pub fn cluster_problems(self, is_current: bool) -> Vec<Problem> {
        let (nodes, groups, leaderless) =
            (self.observed_nodes(is_current), self.fleet.groups(), self.fleet.known_leaderless());
        let all = Vec::from_iter(nodes.iter().map(|node| node.info.name.clone()));
        let members = groups.iter().filter_map(|group| {
            let leaderless_since = leaderless.get(&group.name).copied();
            // Until a leader has reported the group's members, assume that any node may be a member.
            let voters = if group.members.is_empty() { leaderless_since.and(Some(&all))? } else { &group.members };
            Some(Members { group: &group.name, voters, leaderless_since })
        });
        let (voters, now) = (self.cluster_voters(), self.fleet.store().clock().wall());
        let outages = Outages {
            here: self.fleet.name().as_str(),
            nodes: &nodes,
            groups: members.collect(),
            cut_off_from: (!is_current).then_some(&voters[..]),
            now,
            lost_after: self.fleet.config().purge_after(),
        };
        let mut problems = outages.problems();
        let draining = nodes.iter().map(|node| &node.info).filter(|node| node.state == NodeState::Draining);
        problems.extend(draining.filter_map(|node| stalled_drain(&node.name, node.drain?, now)));
        problems.extend(self.fleet.disk_faults().iter().map(DiskFault::problem));
        let imbalance = self.balance_report().imbalance.clone().filter(|_| is_current);
        problems.extend(imbalance.map(|(node, message)| Problem::warning("unbalanced", &node, message)));
        problems
    }

    /// Returns the health of this node's replicas. It is known even before the node is ready.
    pub fn replica_health(self) -> Health {
        let (node, mut health) = (self.fleet.name().as_str(), Health::default());
        let (mut stopped, damaged) = (self.fleet.stopped_replicas(), self.fleet.damaged_replicas());
        stopped.retain(|stopped| !damaged.iter().any(|other| other.group == stopped.group && !other.is_deleted));
        health.problems.extend(damaged.iter().map(|replica| damaged_replica(node, replica)));
        health.problems.extend(self.fleet.file_verification().and_then(|found| found.log_damage).map(|reason| {
            let message = format!(
                "{node} has found damage in its log: {reason}. The node may stop at any time, and cannot start again. \
                 Take a backup before you stop it. Then replace its disk, or, if it is the only node, restore the \
                 backup into a new cluster"
            );
            Problem::critical("log_damaged", node, message).remedy("export")
        }));
        if let Some(first) = stopped.first() {
            let names = Vec::from_iter(stopped.iter().take(MAX_NAMED).map(|replica| replica.group.as_str())).join(", ");
            let more = if stopped.len() > MAX_NAMED { ", and others" } else { "" };
            let message = format!(
                "replicas on {node} have stopped: {names}{more}. Do not restart another node now. Reason for the \
                 first replica: {}",
                first.reason
            );
            health.problems.push(Problem::warning("replicas_stopped", node, message));
        }
        self.fleet.node().replicas.all().iter().for_each(|hosted| hosted.replica.add_findings(&mut health));
        health
    }

    /// Updates the gauges now. Each state has a series, because alerts need series that always exist.
    pub fn record_metrics(self) {
        let record = |name: &'static str, label: &'static str, states: &[&'static str], found: Vec<&str>| {
            for &state in states {
                metrics::gauge!(name, label => state).set(found.iter().filter(|found| **found == state).count() as f64);
            }
        };
        let is_current = !self.lacks_majority();
        let nodes = self.observed_nodes(is_current).iter().map(|node| node.info.state.label()).collect();
        record("raft_fleet_nodes", "state", &["active", "unreachable", "draining", "dead"], nodes);
        let groups = self.observed_groups(is_current).iter().map(|group| group.state.label()).collect();
        record("raft_fleet_groups", "state", &["active", "hibernating", "leaderless"], groups);
        let severity = |problem: &Problem| if problem.is_critical { "critical" } else { "warning" };
        let problems = self.known_health(is_current).problems.iter().map(severity).collect();
        record("raft_fleet_problems", "severity", &["critical", "warning"], problems);
    }

    /// The planner's last report, which is up to ten seconds old. It is empty while nothing is balanced.
    pub fn balance_report(self) -> Arc<BalanceReport> {
        self.fleet.node().local.lock().balancing.report()
    }

    /// If this node's purge is stuck, returns since when, and why.
    pub fn stuck_purge(self) -> Option<(LogTime, String)> {
        self.fleet.node().purges.state.lock().stuck.clone()
    }

    /// If this node's files may contain data that was deleted more than `erase_within` ago, returns since when that is
    /// the case. Also returns why the purge is stuck, if it is.
    pub fn overdue_purge(self) -> Option<(LogTime, Option<String>)> {
        let (node, period) = (self.fleet.node(), self.fleet.config().erase_within());
        let state = node.purges.state.lock();
        let purged_at = state.purged_at.filter(|time| purge::age(node, *time) > period)?;
        Some((purged_at.saturating_add(period).min(node.store.clock().wall()), state.failure.clone()))
    }

    fn known_health(self, is_current: bool) -> Health {
        let mut health = self.replica_health();
        health.problems.sort_by(|one, other| (one.code, &one.subject).cmp(&(other.code, &other.subject)));
        // Silent nodes cause other problems, so they come first. The sort is stable.
        health.problems.splice(..0, self.cluster_problems(is_current));
        health.problems.sort_by_key(|problem| !problem.is_critical);
        health
    }

    /// Returns the voters of the cluster group. Until its leader has reported them, returns the intended ones.
    fn cluster_voters(self) -> Vec<String> {
        let node = self.fleet.node();
        let reported = node.leaders.get(CLUSTER_GROUP).map(|cached| cached.members).filter(|names| !names.is_empty());
        let view = node.view.get();
        reported.unwrap_or_else(|| view.voters(node.config.cluster_voters()).into_iter().map(str::to_owned).collect())
    }
}

/// Starts the task that keeps the metrics up to date.
pub(super) fn start_metrics(fleet: &Fleet) {
    let run = |fleet: super::WeakFleet| async move {
        loop {
            fleet.upgrade().inspect(|fleet| fleet.monitor().record_metrics());
            tokio::time::sleep(METRICS_INTERVAL).await;
        }
    };
    supervise(&mut fleet.inner.tasks.lock(), fleet.name().as_str(), "metrics", &fleet.downgrade(), run);
}

impl NodeState {
    /// The state's name in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Unreachable => "unreachable",
            Self::Draining => "draining",
            Self::Dead => "dead",
        }
    }
}

impl GroupState {
    /// The state's name in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Running => "active",
            Self::Hibernating => "hibernating",
            Self::Forming | Self::Leaderless | Self::Recovering => "leaderless",
        }
    }
}

impl DiskFault {
    /// Describes the fault for an operator.
    pub fn problem(&self) -> Problem {
        let node = &self.node;
        let (code, message) = match &self.failure {
            _ if self.is_full() => (
                "disk_full",
                format!(
                    "the disk of {node} is full, and its log accepts no commands. Groups with a majority on other \
                     nodes continue, so do not stop another node. Free some space, or enlarge the disk"
                ),
            ),
            Some(error) => (
                "disk_failed",
                format!(
                    "{node} has stopped in the last ten minutes, because its disk failed: {error}. Replace the disk"
                ),
            ),
            None => (
                "disk_hung",
                format!(
                    "the disk of {node} hangs: a write to its log has waited for {} s. Its replicas store nothing, so \
                     do not stop another node. See the log of {node}: unless the disk is full, or the node has too \
                     many open files, repair or replace the disk",
                    self.waited.as_secs()
                ),
            ),
        };
        Problem::critical(code, node, message)
    }
}

fn stalled_drain(name: &str, drain: DrainProgress, now: LogTime) -> Option<Problem> {
    let stalled = Duration::from_millis(now.as_millis().saturating_sub(drain.since.as_millis()));
    let message = format!(
        "{name} is draining, and has had {} replicas left for {} min. Unless a large shard is being copied, look for \
         nodes that are unreachable or have a full disk, or cancel the drain",
        drain.replicas,
        stalled.as_secs() / 60
    );
    let problem = Problem::warning("drain_stalled", name, message).since(drain.since).remedy("activate");
    (stalled >= DRAIN_TIMEOUT).then_some(problem)
}

fn damaged_replica(node: &str, DamagedReplica { group, reason, is_deleted, .. }: &DamagedReplica) -> Problem {
    let (problem, advice): (fn(_, _, _) -> _, _) = match is_deleted {
        true => (Problem::warning, "The group no longer uses these files. Check the disk"),
        false => (Problem::critical, "A majority of other replicas rebuilds it. Start all nodes, and restart none"),
    };
    problem("replica_damaged", node, format!("{node} has found damage in its replica of {group}: {reason}. {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_without_progress_is_reported_as_stalled() {
        let stalled = |seconds: u64| {
            let drain = DrainProgress { replicas: 7, leaderships: 0, since: LogTime::from_millis(seconds * 1_000) };
            stalled_drain("n1", drain, LogTime::from_millis(1_000_000)).map(|problem| problem.message)
        };
        assert_eq!(stalled(900), None);
        assert!(stalled(870).unwrap().contains("7 replicas left for 2 min"));
    }
}
