//! Reports the state of all replicas, so that an operator can check whether it is safe to stop or remove a node.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use tokio::time::Instant;

use super::{ADMIN_TIMEOUT, Fleet};
use crate::cluster::CLUSTER_GROUP;
use crate::config::FleetConfig;
use crate::info::{DamagedReplica, DiskFault, FileVerification, StoppedReplica};
use crate::node_context::Node;
use crate::recovery::redundancy::{GroupReplicas, MAX_COPY_WAIT, ReplicaProblem, all_replicas};
use crate::recovery::survey::ask_members;
use crate::replicas::ReplicaFailure;

/// The pause between two surveys. A *survey* asks the nodes for the state of the groups that they lead. The pause gives
/// replicas time to catch up, and groups time to elect leaders.
const SURVEY_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of each check of [`Fleet::wait_safe`], and the pause between two checks.
const SAFE_TIMEOUT: Duration = Duration::from_secs(2);
const SAFE_INTERVAL: Duration = Duration::from_millis(500);
/// How many groups [`Fleet::wait_safe`] has compared at the same time.
const MAX_COMPARED_AT_ONCE: usize = 8;
/// [`Fleet::drain`] returns an error if the drain makes no progress for this long, and no replica is being copied.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

impl Fleet {
    /// The settings with which this node was started.
    pub fn config(&self) -> &FleetConfig {
        &self.node().config
    }

    /// The [minimum number of replicas](crate::FleetConfigBuilder::min_replicas) that is in effect in the cluster.
    pub fn min_replicas(&self) -> u32 {
        self.node().view.get().min_replicas()
    }

    /// The number of replicas that was last requested for a group, even if the cluster's [minimum](Fleet::min_replicas)
    /// is higher. Returns `None` if this node knows no such group.
    pub fn requested_replicas(&self, group: &str) -> Option<u32> {
        self.node().view.get().group(group).map(|group| group.replicas)
    }

    /// Returns the replicas of all groups, as the groups' leaders see them now. The cluster group comes first. Returns
    /// `None` if there is no result within `timeout`. That happens if this node is not registered, if it is cut off, or
    /// if the cluster group has no majority.
    ///
    /// If no group is [lacking](GroupReplicas::lacking) a replica, you can stop one node. Every acknowledged change is
    /// then still on the remaining nodes, provided that the cluster has more than one node. A replica that still
    /// runs on damaged files counts as healthy here, so also check [`Fleet::damaged_replicas`] on each node.
    pub fn group_replicas(&self, timeout: Duration) -> impl Future<Output = Option<Vec<GroupReplicas>>> + Send {
        async move { tokio::time::timeout(timeout, survey_replicas(self, timeout)).await.ok().flatten() }.boxed()
    }

    /// Returns the replicas that should run on this node but do not, because they failed to start or stopped
    /// unexpectedly. They are sorted by group name. The node tries to restart them every ten seconds. Wait until the
    /// list is empty before you restart another node. Otherwise, the listed groups could lose their majorities.
    ///
    /// A [damaged](Fleet::damaged_replicas) replica is not restarted. It is listed until it has been replaced.
    pub fn stopped_replicas(&self) -> Vec<StoppedReplica> {
        let stopped = |failure: ReplicaFailure| StoppedReplica { group: failure.group, reason: failure.reason };
        let mut stopped = Vec::from_iter(failures(self.node()).into_iter().map(stopped));
        stopped.sort();
        stopped
    }

    /// Waits until you can restart or remove one node without stopping a group: every group has all its replicas, and
    /// they are up to date. This node's replicas must also have the same values as the others, so it compares them.
    ///
    /// Call it on a node that you have just restarted, before you restart the next one. It has no timeout. To learn
    /// what it waits for, call [`Fleet::health`] on every node.
    pub fn wait_safe(&self) -> impl Future<Output = ()> + Send {
        async move {
            loop {
                let is_whole = |groups: Vec<GroupReplicas>| groups.iter().all(|group| group.lacking().next().is_none());
                let is_intact =
                    || failures(self.node()).is_empty() && self.damaged_replicas().iter().all(|it| it.is_deleted);
                if self.group_replicas(SAFE_TIMEOUT).await.is_some_and(is_whole)
                    && is_intact()
                    && !differs(self.node()).await
                {
                    return;
                }
                tokio::time::sleep(SAFE_INTERVAL).await;
            }
        }
        .boxed()
    }

    /// Returns this node's damaged replicas, including those that were deleted in the last ten minutes. If the other
    /// replicas of a group have a majority, they replace a damaged one automatically. Its files are kept until a
    /// majority has verified its own files.
    pub fn damaged_replicas(&self) -> Vec<DamagedReplica> {
        let replicas = &self.node().replicas;
        let damaged = replicas.copies.state.lock().damaged.clone();
        let kept = damaged.into_iter().filter_map(|(id, reason)| {
            let (group, is_running) = (replicas.stored_as(id)?.group, replicas.get(id).is_some());
            Some(DamagedReplica { group, reason, is_deleted: false, is_running })
        });
        let deleted = replicas.past_damage().clone().into_iter().map(|(_, ReplicaFailure { group, reason, .. })| {
            DamagedReplica { group, reason, is_deleted: true, is_running: false }
        });
        kept.chain(deleted).collect()
    }

    /// Returns the state of the verification of this node's files; `None` if the node has no data directory.
    pub fn file_verification(&self) -> Option<FileVerification> {
        let state = self.node().replicas.copies.state.lock();
        self.node().store.has_files().then(|| FileVerification {
            verified_at: state.verified_at,
            running_for: state.due_since.map_or(Duration::ZERO, |since| since.elapsed()),
            log_damage: state.log_damage.clone(),
        })
    }

    /// Returns the disks in the cluster that hang, are full, or have failed in the last ten minutes, sorted by node. A
    /// disk hangs if a write to the log has waited for 5 s. Other nodes take over the groups that such a node leads.
    pub fn disk_faults(&self) -> Vec<DiskFault> {
        self.node().disk_faults.all()
    }

    /// Lists the groups that have lost their majority, and could regain it if `node` came back with its data. Unless
    /// the list is empty, [`Fleet::remove_node`] fails.
    ///
    /// Groups may be in the middle of an election, so this checks again until the list is empty or `timeout` expires.
    /// Returns `None` in the same cases as [`Fleet::group_replicas`]. If the whole cluster was recovered without
    /// `node`, the data on that node is of no use any more, so the list is empty.
    pub fn groups_that_need<'a>(
        &'a self,
        node: &'a str,
        timeout: Duration,
    ) -> impl Future<Output = Option<Vec<String>>> + Send {
        async move {
            if is_left_out(self.node(), node) {
                return Some(Vec::new());
            }
            let deadline = Instant::now() + timeout;
            let mut needing = None;
            loop {
                let left = deadline.saturating_duration_since(Instant::now());
                if let Some(groups) = self.group_replicas(left.min(timeout / 3)).await {
                    let needs = |group: &GroupReplicas| group.needs(node) || may_hold(self.node(), group, node);
                    let groups = groups.into_iter().filter(needs).map(|group| group.name);
                    needing = Some(groups.collect::<Vec<_>>());
                }
                if needing.as_ref().is_some_and(Vec::is_empty) || Instant::now() + SURVEY_INTERVAL >= deadline {
                    return needing;
                }
                tokio::time::sleep(SURVEY_INTERVAL).await;
            }
        }
        .boxed()
    }
}

/// Returns the reason if this program cannot use the data of one of this node's replicas.
pub(super) fn unusable_replica(node: &Node) -> Option<String> {
    failures(node).into_iter().find(|failure| failure.is_unusable).map(|failure| failure.reason)
}

async fn differs(node: &Node) -> bool {
    let all = node.replicas.all();
    let checks = Vec::from_iter(all.iter().map(|hosted| hosted.replica.differs()));
    stream::iter(checks).buffer_unordered(MAX_COMPARED_AT_ONCE).collect::<Vec<_>>().await.contains(&true)
}

/// Returns the failures of the replicas that should run on this node.
fn failures(node: &Node) -> Vec<ReplicaFailure> {
    let view = node.view.get();
    let belongs_here = |name: &str, incarnation| {
        if name == CLUSTER_GROUP {
            return view.voters(node.config.cluster_voters()).contains(&node.name.as_str());
        }
        let group = view.group(name).filter(|group| group.incarnation == incarnation);
        group.is_some_and(|group| view.places(name, group.replicas).contains(&node.name.as_str()))
    };
    let failures = node.replicas.failures().into_iter();
    failures.filter(|failure| belongs_here(&failure.group, failure.incarnation)).collect()
}

/// Whether the node `name` may hold a replica of a group that has no leader. The answer comes from the last list of
/// members that this node has cached.
fn may_hold(node: &Node, group: &GroupReplicas, name: &str) -> bool {
    let cached = || node.leaders.get(&group.name).unwrap_or_default();
    group.replicas.is_empty() && cached().members.iter().any(|member| member == name)
}

/// Whether the node `name` was left out of a recovery of the whole cluster. After such a recovery, the cluster refuses
/// connections from the nodes that were left out. So if the cluster has been recovered and `name` has never
/// connected to this process, the function assumes that `name` was left out.
///
/// This assumption is wrong if `name` took part in the recovery, but has been unreachable ever since this process
/// started.
fn is_left_out(node: &Node, name: &str) -> bool {
    let was_recovered = node.replicas.cluster().is_some_and(|cluster| cluster.generation > 0);
    was_recovered && !node.is_here(name) && !node.peers.was_connected(name)
}

async fn survey_replicas(fleet: &Fleet, timeout: Duration) -> Option<Vec<GroupReplicas>> {
    // Give each survey only a quarter of `timeout`, because a single unreachable node makes a survey use up all the
    // time that it is given.
    let (node, survey_timeout, deadline) = (fleet.node(), timeout / 4, Instant::now() + timeout);
    if !node.is_running() || !fleet.catch_up(survey_timeout).await {
        return None;
    }
    let before = ask_members(node, survey_timeout).await;
    let mut now = before.clone();
    // Repeat the survey while replicas lag, because the latest entries may still be in flight.
    while now.is_behind(&before) && Instant::now() + SURVEY_INTERVAL + survey_timeout < deadline {
        tokio::time::sleep(SURVEY_INTERVAL).await;
        now = ask_members(node, survey_timeout).await;
    }
    Some(all_replicas(&node.view.get(), node.config.cluster_voters(), &before, &now))
}

/// Waits for `progress` in the drain of `node`. After a timeout, returns how long it has waited.
pub(super) async fn unless_drain_stalls<T>(
    fleet: &Fleet,
    node: &str,
    progress: impl Future<Output = T>,
) -> Result<T, Duration> {
    let is_copied = |group: &GroupReplicas| {
        group.replicas.iter().any(|replica| replica.node == node)
            && group.lacking().any(|(_, problem)| matches!(problem, ReplicaProblem::Copying { .. }))
    };
    let stalled = async {
        let mut waited = Duration::ZERO;
        loop {
            tokio::time::sleep(DRAIN_TIMEOUT).await;
            waited += DRAIN_TIMEOUT;
            let groups = fleet.group_replicas(ADMIN_TIMEOUT).await.unwrap_or_default();
            if waited >= MAX_COPY_WAIT || !groups.iter().any(is_copied) {
                return waited;
            }
        }
    };
    tokio::select! {
        biased;
        progress = progress => Ok(progress),
        waited = stalled => Err(waited),
    }
}
