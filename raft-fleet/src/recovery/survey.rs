//! Surveys all nodes, and answers the surveys of other nodes. There are two kinds of survey. `survey` asks each node
//! for the state of its replicas of the given groups. `ask_members` asks each node for the members of the groups that
//! it leads.

use std::collections::BTreeSet;
use std::time::Duration;

use batched_comm::CallError;
use futures_util::future::join_all;
use rafted_value::{Member, ReplicaId, Role, Status};

use crate::cluster::replica_report::Report;
use crate::messages::{
    AskMembers, AskReports, AskStopped, LedMembers, MemberSeen, MembersSeen, Reports, Stopped, StoppedAt,
};
use crate::node_context::Node;
use crate::recovery::Survey;
use crate::recovery::redundancy::MemberSurvey;
use crate::replicas::{Hosted, Replicas};

/// The maximum number of groups in one request. To answer, a node has to read the log of each of these groups.
const GROUPS_PER_REQUEST: usize = 100;
/// How long a node may take for one answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Asks all registered nodes for the state of their replicas of these groups. A node that does not answer in time is
/// left out of the result.
pub(crate) async fn survey(node: &Node, groups: &BTreeSet<String>) -> Survey {
    let view = node.view.get();
    let asked = view.nodes().filter(|(name, _)| !node.peers.is_silent(name));
    let answers =
        asked.map(|(name, record)| async move { (record.node_id, ask(node, name, record.node_id, groups).await) });
    let mut survey = Survey::default();
    for (node_id, answer) in join_all(answers).await {
        if let Some(reports) = answer {
            survey.answered.insert(node_id);
            survey.reports.extend(reports);
        }
    }
    survey
}

/// Returns all reports of one node, or `None` if any request fails. A partial result would make replicas look lost.
async fn ask(node: &Node, name: &str, node_id: u64, groups: &BTreeSet<String>) -> Option<Vec<Report>> {
    let groups: Vec<_> = groups.iter().cloned().collect();
    let mut all = Vec::new();
    for part in groups.chunks(GROUPS_PER_REQUEST) {
        match node.call(name, &AskReports { groups: part.to_vec() }, TIMEOUT).await {
            Ok(Reports::Of { node_id: answered, reports }) if answered == node_id => all.extend(reports),
            Ok(_) => return None,
            Err(error) => {
                tracing::info!(node = name, %error, "node did not report its replicas");
                return None;
            }
        }
    }
    Some(all)
}

/// Returns the state of this node's replicas of these groups.
pub(crate) async fn own_reports(node: &Node, groups: Vec<String>) -> Reports {
    if !node.is_running() {
        return Reports::NotHere;
    }
    match node.store.recovery_reports_of(groups.into_iter().collect()).await {
        Ok(mut reports) => {
            // A damaged or abandoned replica cannot run, so a recovery must not count it as a survivor.
            reports.retain(|report| !node.replicas.is_given_up(report.replica));
            let reports = reports.into_iter().map(|report| {
                let hosted = node.replicas.get(report.replica);
                Report::new(report, hosted.is_some_and(|hosted| hosted.replica.status().role == Role::Leader))
            });
            Reports::Of { node_id: node.start.node_id, reports: reports.collect() }
        }
        Err(error) => {
            tracing::warn!(%error, "could not read this node's replicas of some groups");
            Reports::NotHere
        }
    }
}

/// The answers to `AskMembers` and `AskStopped` are paginated. This is the number of groups per page.
const GROUPS_PER_ANSWER: usize = 1_000;

/// Asks each node for the members of the groups that it leads, and for its stopped replicas. Also records which nodes
/// answer. Stopped replicas are queried separately, because a node knows immediately that one of its replicas has
/// stopped, while the group's leader notices only after a while.
pub(crate) async fn ask_members(node: &Node, timeout: Duration) -> MemberSurvey {
    let view = node.view.get();
    let is_connected = |name: &str| node.is_here(name) || (node.peers.was_met(name) && !node.peers.is_silent(name));
    let asked = view.nodes().filter(|(name, _)| is_connected(name));
    let asked = asked.map(|(name, record)| async move {
        let (led, stopped) = tokio::join!(ask_led(node, name, timeout), ask_stopped(node, name, timeout));
        (name, record.start, led.and_then(|led| Ok((led, stopped?))))
    });
    let mut seen = MemberSurvey::default();
    for (name, registered, answer) in join_all(asked).await {
        let answer = answer.map(|(led, stopped)| {
            seen.stopped.extend(stopped.into_iter().map(|replica| (name.clone(), replica)));
            led
        });
        match answer {
            // Accept an answer only from the process that is registered in the cluster under `name`. Any other process
            // with that name may have lost the node's data.
            Ok((start, groups)) if start == registered => {
                seen.answering.insert(name.clone());
                groups.into_iter().for_each(|group| seen.learn(group));
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(node = %name, %error, "node did not report the members of its groups"),
        }
    }
    seen.hung = node.disk_faults.hung();
    seen.silence_stopped();
    seen
}

/// Asks a node for its stopped replicas.
async fn ask_stopped(node: &Node, name: &str, timeout: Duration) -> Result<Vec<StoppedAt>, CallError> {
    let (mut all, mut more) = (Vec::<StoppedAt>::new(), true);
    while more {
        let after = all.last().map(|last| last.group.clone()).unwrap_or_default();
        let answer = node.call(name, &AskStopped { after }, timeout).await?;
        more = answer.more && !answer.replicas.is_empty();
        all.extend(answer.replicas);
    }
    Ok(all)
}

/// Returns one page of the groups that have a stopped replica on this node. The page starts after the group `after`.
pub(crate) fn stopped_replicas(node: &Node, after: &str) -> Stopped {
    let stopped = node.replicas.not_running().into_iter();
    let mut replicas: Vec<_> = stopped.filter(|stopped| stopped.group.as_str() > after).collect();
    let more = replicas.len() > GROUPS_PER_ANSWER;
    // A group can have several stopped replicas here, from different incarnations (epochs). Keep them all on one page,
    // because the next page starts with the next group.
    let end = replicas.get(GROUPS_PER_ANSWER - 1).map(|last| last.group.clone());
    replicas.retain(|stopped| end.as_ref().is_none_or(|end| stopped.group <= *end));
    Stopped { replicas, more }
}

/// Asks a node for the members of the groups that it leads. Also returns the id of the answering process, which is a
/// random number.
async fn ask_led(node: &Node, name: &str, timeout: Duration) -> Result<(u64, Vec<MembersSeen>), CallError> {
    let (mut start, mut all, mut more) = (0, Vec::<MembersSeen>::new(), true);
    while more {
        let after = all.last().map(|last| last.group.clone()).unwrap_or_default();
        let answer = node.call(name, &AskMembers { after }, timeout).await?;
        (start, more) = (answer.start, answer.more && !answer.groups.is_empty());
        all.extend(answer.groups);
    }
    Ok((start, all))
}

/// Returns the members of the groups that this node leads, as one page that starts after the group `after`.
pub(crate) fn led_members(node: &Node, after: &str) -> LedMembers {
    let start = if node.is_running() { node.start.start } else { 0 };
    let mut groups = observe_members(&node.replicas, |status| status.role == Role::Leader);
    groups.retain(|seen| seen.group.as_str() > after);
    groups.sort_by(|a, b| a.group.cmp(&b.group));
    let more = groups.len() > GROUPS_PER_ANSWER;
    groups.truncate(GROUPS_PER_ANSWER);
    LedMembers { start, groups, more }
}

/// Selects the local replicas for which `is_asked` returns true. For each one, returns the members of its group as that
/// replica sees them.
fn observe_members(replicas: &Replicas, is_asked: impl Fn(&Status) -> bool) -> Vec<MembersSeen> {
    let all = replicas.all().into_iter().map(|hosted| (hosted.replica.status(), hosted));
    all.filter(|(status, _)| is_asked(status)).map(|(status, hosted)| members_seen(&hosted, &status)).collect()
}

/// Returns the members that a replica sees. Only a leader knows how many entries the other members have. A follower
/// assumes that each voter has all entries, because a member must catch up before it becomes a voter.
fn members_seen(hosted: &Hosted, status: &Status) -> MembersSeen {
    let entries = |last: Option<u64>| last.map_or(0, |last| last + 1);
    let (all, leads) = (entries(status.last_log_index), status.role == Role::Leader);
    let seen = |(&id, member): (&ReplicaId, &Member)| {
        let votes = status.members.is_voter(id);
        // A leader's own entries also count only once they are synced, because its disk may hang.
        let has_all = !leads && (votes || id == status.replica);
        MemberSeen {
            node: member.name.clone(),
            node_id: member.node,
            votes,
            answers: status.is_asleep || !status.unresponsive.contains_key(&id),
            entries: if has_all { all } else { entries(status.matched.get(&id).copied().flatten()) },
        }
    };
    MembersSeen {
        group: hosted.group().to_owned(),
        incarnation: hosted.incarnation(),
        term: status.term,
        entries: all,
        is_settled: status.members.committed && !status.members.is_joint(),
        members: status.members.replicas.iter().map(seen).collect(),
    }
}
