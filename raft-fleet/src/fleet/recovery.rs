//! Lets an operator recover groups that lost their majority: list the groups, make a plan, and apply the plan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::StreamExt;
use rafted_value::{CommandError, LogTime};
use tokio::time::Instant;

use super::Fleet;
use crate::bootstrap::ClusterKey;
use crate::cluster::{Command, GroupPhase, Refusal, Reply};
use crate::error::RecoverError;
use crate::failover::leaderless_monitor::without_leader;
use crate::messages::Verdict;
use crate::node_context::Node;
use crate::recovery::survey::survey;
use crate::recovery::{
    GroupDiagnosis, GroupRecovery, LeaderlessGroup, MAX_PLANNED_GROUPS, RecoveryOutcome, RecoveryPlan, Survey,
    diagnose, members_of,
};
use crate::{purge, verification};

/// The maximum number of groups that are recovered concurrently.
const MAX_CONCURRENT_RECOVERIES: usize = 16;
/// How long the cluster group may take to accept or refuse a recovery.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// A recovery begins with a *survey*, which asks the nodes for the state of their replicas. If some nodes do not
/// answer, the recovery waits up to this long for the cluster to mark them as unreachable.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a recovered group may take to elect a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a recovery waits until its survivors have verified their files. The verifications then continue, so that a
/// later attempt gets their results.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);
const VERIFY_POLL: Duration = Duration::from_millis(100);

impl Fleet {
    /// Lists the groups that have had no leader for a while. Each entry shows the state of the group's replicas on
    /// reachable nodes. The list is sorted by group name, and has at most [`MAX_PLANNED_GROUPS`] entries. A group is
    /// not listed if any node reports a leader for it.
    pub fn leaderless_groups(&self) -> impl Future<Output = Vec<LeaderlessGroup>> + Send {
        async move {
            let node = self.node();
            let since = leaderless_since(node).await;
            let asked: BTreeSet<_> = since.keys().take(MAX_PLANNED_GROUPS).cloned().collect();
            let found = ask(node, &asked).await;
            let view = node.view.get();
            let groups = since.into_iter().filter(|(name, _)| asked.contains(name));
            let leaderless = groups.filter_map(|(name, since)| {
                let group = view.group(&name)?;
                if diagnose(&view, &found, &name, group) == GroupDiagnosis::Led {
                    return None;
                }
                let (members, is_majority_lost) = members_of(&view, &found, &name, group);
                Some(LeaderlessGroup { name, since, members, is_majority_lost })
            });
            leaderless.collect()
        }
        .boxed()
    }

    /// Returns the groups whose leader has been missing for longer than an election takes, as far as this node knows.
    /// Each group comes with the time when this node noticed that the leader is missing. This method asks no other
    /// node, so a listed group may already have a new leader.
    pub fn known_leaderless(&self) -> BTreeMap<String, LogTime> {
        self.node().leaderless.reported()
    }

    /// Plans the recovery of all groups that lost their majority. For each group, the plan names the replica whose log
    /// is kept, the data that may be lost, and the replicas that are abandoned. Planning changes nothing in the
    /// cluster.
    ///
    /// The survivors first verify their files, and a damaged replica counts as missing. If that takes more than a
    /// minute, the plan lists the group as [hopeless](RecoveryPlan::hopeless) for now, and you must plan again.
    pub fn recovery_plan(&self) -> impl Future<Output = Result<RecoveryPlan, RecoverError>> + Send {
        async move {
            let node = self.node();
            let mut plan = RecoveryPlan::new(cluster_key(node)?);
            let leaderless = leaderless_since(node).await;
            plan.left_out = leaderless.len().saturating_sub(MAX_PLANNED_GROUPS) as u64;
            let groups: BTreeSet<_> = leaderless.into_keys().take(MAX_PLANNED_GROUPS).collect();
            let found = ask_verified(node, &groups).await;
            let view = node.view.get();
            for name in &groups {
                if let Some(group) = view.group(name) {
                    plan.add(name, diagnose(&view, &found, name, group));
                }
            }
            Ok(plan)
        }
        .boxed()
    }

    /// Recovers groups as the plan says. A group that has changed since the plan was made is skipped.
    ///
    /// Read the plan first: data that existed only on the missing replicas is lost permanently. It is safe to apply a
    /// plan twice.
    pub fn recover<'a>(
        &'a self,
        plan: &'a RecoveryPlan,
    ) -> impl Future<Output = Result<Vec<(String, RecoveryOutcome)>, RecoverError>> + Send {
        async move {
            let (own, given) = (cluster_key(self.node())?, plan.cluster);
            if own != given {
                return Err(RecoverError::OtherCluster { given: given.id, own: own.id });
            }
            let found =
                ask_verified(self.node(), &plan.groups.iter().map(|planned| planned.group.clone()).collect()).await;
            let recover = async |planned: &GroupRecovery| {
                (planned.group.clone(), recover_group(self.node(), planned, &found).await)
            };
            let recoveries: Vec<_> = plan.groups.iter().map(recover).collect();
            let mut outcomes: Vec<_> =
                futures_util::stream::iter(recoveries).buffer_unordered(MAX_CONCURRENT_RECOVERIES).collect().await;
            outcomes.sort_by(|a, b| a.0.cmp(&b.0));
            Ok(outcomes)
        }
        .boxed()
    }
}

/// Returns the groups for which this node knows no leader. Each group comes with the time when this node noticed
/// that the leader is missing. If this node has just started, the function first waits until the node knows which
/// other nodes are unreachable. Otherwise, the result would omit the groups whose leaders are on these nodes.
async fn leaderless_since(node: &Node) -> BTreeMap<String, LogTime> {
    node.peers.wait_until_all_met(node.name.as_str(), &node.view).await;
    let (mut since, now) = (node.leaderless.get(), node.access.clock.wall());
    for (name, _) in without_leader(node).into_iter().filter(|(_, is_new)| !is_new) {
        since.entry(name).or_insert(now);
    }
    since
}

async fn recover_group(node: &Node, planned: &GroupRecovery, found: &Survey) -> RecoveryOutcome {
    let name = &planned.group;
    let outdated = |reason: &str| RecoveryOutcome::Outdated { reason: reason.to_owned() };
    let recovery = {
        let view = node.view.get();
        let Some(group) = view.group(name) else { return outdated("there is no such group any more") };
        if group.recovery.as_ref().is_some_and(|made| made.is_same(&planned.recovery)) {
            return match group.phase {
                GroupPhase::Recovering => RecoveryOutcome::Begun,
                _ => RecoveryOutcome::AlreadyRecovered,
            };
        }
        match diagnose(&view, found, name, group) {
            GroupDiagnosis::Recoverable(now)
                if now.recovery.is_same(&planned.recovery) && now.fenced == planned.fenced =>
            {
                now.recovery.clone()
            }
            GroupDiagnosis::Recoverable(_) => {
                return outdated("the group's members, their nodes or their logs have changed");
            }
            GroupDiagnosis::Led => return outdated("the group has a leader"),
            GroupDiagnosis::CanElect => return outdated("a majority of the group's members is reachable"),
            GroupDiagnosis::BeingRecovered => return outdated("another recovery is in progress"),
            GroupDiagnosis::Hopeless(reason) => return outdated(&reason),
        }
    };
    // The *absent* nodes are those that did not answer the survey. Wait until the cluster's state also marks them
    // as unreachable, which may take some time.
    let absent = planned.absent();
    let silence = node.view.wait(|cluster| {
        let answers = absent.iter().any(|(node, node_id)| cluster.reaches(node, *node_id));
        (!answers).then_some(())
    });
    // If one of these nodes is still marked as reachable after the timeout, the cluster group refuses the recovery.
    let _ = tokio::time::timeout(SILENCE_TIMEOUT, silence).await;
    tracing::warn!(
        group = name, survivors = ?planned.survivors, fenced = ?planned.fenced,
        "recovering a group without its majority"
    );
    let command = Command::Recover { group: name.clone(), recovery, absent };
    match node.access.cluster_command(command, DECISION_TIMEOUT).await {
        Ok(Reply::Done { index }) => recovered(node, name, index).await,
        Ok(Reply::Refused(Refusal::Answers { node })) => RecoveryOutcome::NotHappened {
            reason: format!("the plan abandons the replica on node {node}, but that node has answered recently"),
        },
        Ok(Reply::Refused(Refusal::GroupNotFound)) => outdated("there is no such group any more"),
        Ok(Reply::Refused(_)) => outdated("another recovery has changed the group"),
        Err(CommandError::NotHappened(reason)) => RecoveryOutcome::NotHappened { reason: reason.to_string() },
        Err(error) => RecoveryOutcome::Unknown { reason: error.to_string() },
    }
}

/// Waits until the group has a leader.
async fn recovered(node: &Node, name: &str, index: u64) -> RecoveryOutcome {
    let settled = node.view.wait(|cluster| {
        let is_known = cluster.changed_at >= index;
        let recovers = cluster.group(name).is_some_and(|group| group.phase == GroupPhase::Recovering);
        (is_known && !recovers).then_some(())
    });
    match tokio::time::timeout(LEADER_TIMEOUT, settled).await {
        Ok(()) => RecoveryOutcome::Recovered,
        Err(_) => RecoveryOutcome::Begun,
    }
}

async fn ask(node: &Node, groups: &BTreeSet<String>) -> Survey {
    if groups.is_empty() { Survey::default() } else { survey(node, groups).await }
}

/// Surveys groups. In those that need a recovery, has the replicas verified, and leaves out the damaged ones.
async fn ask_verified(node: &Node, groups: &BTreeSet<String>) -> Survey {
    let began = Instant::now();
    let mut found = ask(node, groups).await;
    let (view, leaderless, mut survivors) = (node.view.get(), node.leaderless.get(), Vec::new());
    for name in groups {
        if let Some(group) = view.group(name)
            && matches!(diagnose(&view, &found, name, group), GroupDiagnosis::Recoverable(_))
        {
            // A verification counts if it has ended after the group lost its leader.
            let age = leaderless.get(name).map_or(Duration::ZERO, |since| purge::age(node, *since));
            survivors.extend(found.of(name, group).map(|report| (report.clone(), age)));
        }
    }
    while !survivors.is_empty() && began.elapsed() < VERIFY_TIMEOUT {
        let asked = survivors.iter().map(|(report, age)| (report, *age + began.elapsed())).collect();
        let verdicts = verification::verdicts(node, asked).await;
        found.reports.retain(|report| verdicts.get(&report.replica) != Some(&Verdict::Damaged));
        survivors.retain(|(report, _)| matches!(verdicts.get(&report.replica), None | Some(Verdict::Pending)));
        if !survivors.is_empty() {
            tokio::time::sleep(VERIFY_POLL).await;
        }
    }
    found.unverified = survivors.iter().map(|(report, _)| report.replica).collect();
    found
}

fn cluster_key(node: &Node) -> Result<ClusterKey, RecoverError> {
    let tag = node.replicas.cluster().filter(|_| node.is_running()).ok_or(RecoverError::NotReady)?;
    Ok(ClusterKey { id: tag.id, generation: tag.generation })
}
