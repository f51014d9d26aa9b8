//! Describes the nodes that do not answer, and the groups that have no leader. If groups have lost their majority, the
//! operator needs the names of the nodes to start, so all this is one problem. This module does no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use rafted_value::{LogTime, Problem};

use crate::info::{ListedNode, NodeState};

/// The maximum number of groups that a message names.
const MAX_NAMED: usize = 5;

/// The facts that one node has about the others.
pub(super) struct Outages<'a> {
    pub(super) here: &'a str,
    pub(super) nodes: &'a [ListedNode],
    pub(super) groups: Vec<Members<'a>>,
    /// The voters of the cluster group, if this node cannot reach that group.
    pub(super) cut_off_from: Option<&'a [String]>,
    pub(super) now: LogTime,
    /// A recovery can lose data, so it is suggested only for nodes that have been silent for this long.
    pub(super) lost_after: Duration,
}

/// A group with its voters.
pub(super) struct Members<'a> {
    pub(super) group: &'a str,
    pub(super) voters: &'a [String],
    pub(super) leaderless_since: Option<LogTime>,
}

/// Whether a majority of a group's voters answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Majority {
    Answers,
    /// The group continues when its silent nodes are back.
    Silent,
    /// Too many voters have left the cluster.
    Removed,
}

pub(super) fn majority(voters: &[String], nodes: &[ListedNode]) -> Majority {
    let listed = Vec::from_iter(nodes.iter().filter(|node| voters.contains(&node.info.name)));
    if listed.iter().filter(|node| silent_since(node).is_none()).count() * 2 > voters.len() {
        Majority::Answers
    } else if listed.len() * 2 > voters.len() {
        Majority::Silent
    } else {
        Majority::Removed
    }
}

fn silent_since(node: &ListedNode) -> Option<LogTime> {
    node.unreachable_since.or((node.info.state == NodeState::Dead).then_some(node.info.since))
}

impl Outages<'_> {
    /// Returns the problems. If silent nodes have stopped groups, that problem is the first.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let cluster = self.cut_off_from.map(|voters| majority(voters, self.nodes));
        let is_cut_off = cluster == Some(Majority::Silent);
        // An idle leader does not notice that its followers are gone, so a known leader proves nothing.
        let (stopped, others): (Vec<_>, Vec<_>) = self.groups.iter().partition(|group| {
            majority(group.voters, self.nodes) == Majority::Silent || (is_cut_off && group.leaderless_since.is_some())
        });
        let needed: BTreeSet<&String> = stopped.iter().flat_map(|group| group.voters).collect();
        let silent = self.nodes.iter().filter(|node| silent_since(node).is_some());
        let (needed, spare): (Vec<_>, Vec<_>) = silent.partition(|node| is_cut_off || needed.contains(&node.info.name));

        let mut problems = Vec::from_iter(self.lost_majority(&needed, &stopped, is_cut_off));
        problems.extend(cluster.filter(|_| !is_cut_off).map(|majority| cut_off(self.here, majority)));
        problems.extend(others.into_iter().filter_map(|group| leaderless(group, majority(group.voters, self.nodes))));
        problems.extend(spare.into_iter().filter_map(|node| self.silent_node(node)));
        problems
    }

    fn lost_majority(&self, silent: &[&ListedNode], groups: &[&Members<'_>], is_cut_off: bool) -> Option<Problem> {
        let (last, others) = silent.split_last()?;
        let since = silent.iter().filter_map(|node| silent_since(node)).max()?;
        let (here, last) = (self.here, &last.info.name);
        let others = Vec::from_iter(others.iter().map(|node| node.info.name.as_str())).join(", ");
        let (cause, them, they_are) = match others.as_str() {
            "" => (format!("{last} does not answer"), "it", "it is"),
            _ => (format!("{others} and {last} do not answer"), "them", "they are"),
        };
        let names = Vec::from_iter(groups.iter().take(MAX_NAMED).map(|group| group.group)).join(", ");
        let stopped = match groups.len() {
            0 => String::new(),
            1 => format!(" Requests to {names} fail."),
            2..=MAX_NAMED => format!(" Requests to these groups fail: {names}."),
            count => format!(" Requests to {count} groups fail: {names}, and others."),
        };
        let advice = format!("Start {them}, or repair the network if {they_are} running.{stopped}");
        let (problem, remedy) = if is_cut_off {
            let message = format!(
                "{cause}, so {here} reaches no majority of the cluster. {advice} The answers of {here} may be \
                 outdated. Recover the cluster only if a majority is lost for good"
            );
            (Problem::critical("cut_off", here, message), "recover_cluster")
        } else {
            let message = format!(
                "{cause}, so a majority of replicas is missing. {advice} Recover a group only if its majority is lost \
                 for good"
            );
            (Problem::critical("group_leaderless", groups.first()?.group, message), "recovery_plan")
        };
        let silent_for = Duration::from_millis(self.now.as_millis().saturating_sub(since.as_millis()));
        Some(if silent_for >= self.lost_after { problem.remedy(remedy) } else { problem }.since(since))
    }

    fn silent_node(&self, node: &ListedNode) -> Option<Problem> {
        let name = &node.info.name;
        if node.info.state == NodeState::Dead {
            let message = format!(
                "{name} has been unreachable for a long time, so other nodes replace its replicas. If it comes back, \
                 it gets new replicas. Otherwise, remove it"
            );
            return Some(Problem::warning("node_dead", name, message).since(node.info.since).remedy("remove_node"));
        }
        let waiting = self.groups.iter().filter(|group| group.voters.contains(name)).count();
        let message = format!(
            "{name} does not answer, and {waiting} replicas wait for it. Start it again. Remove it only if its disk is \
             lost"
        );
        Some(Problem::warning("node_unreachable", name, message).since(node.unreachable_since?))
    }
}

fn cut_off(here: &str, majority: Majority) -> Problem {
    let problem = |cause: &str| {
        let message = format!(
            "{here} cannot reach the cluster group, which lists all nodes and groups, so its answers may be outdated. \
             {cause}"
        );
        Problem::critical("cut_off", here, message)
    };
    match majority {
        Majority::Answers => problem(
            "A majority of that group's nodes answers, so its replicas are stopped, or are electing a leader. If this \
             lasts, see the other problems, and the logs of the nodes",
        ),
        _ => problem("If a majority of the nodes is lost for good, recover the cluster").remedy("recover_cluster"),
    }
}

fn leaderless(Members { group, voters, leaderless_since }: &Members<'_>, majority: Majority) -> Option<Problem> {
    let (since, nodes) = ((*leaderless_since)?, voters.join(", "));
    let problem = |message| Problem::critical("group_leaderless", group, message).since(since);
    Some(match majority {
        Majority::Answers => problem(format!(
            "{group} has no leader, and answers no requests, although a majority of {nodes} is reachable: its \
             replicas on these nodes are stopped, or are electing a leader. See the other problems, and the logs of \
             these nodes. Unless replicas are damaged, do not recover the group: its data is not lost"
        )),
        _ => problem(format!(
            "{group} has no leader, and answers no requests, because too many of {nodes} were removed. Recover the \
             group"
        ))
        .remedy("recovery_plan"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::info::NodeInfo;

    /// Returns the problems that n1 sees in a cluster of n1 to n5, whose cluster group is on n1, n2 and n3. The group
    /// `idle` has a known leader, and the group `g` has none if `voters` is given.
    fn problems(silent: &[&str], seconds: u64, is_current: bool, voters: Option<[&str; 3]>) -> Vec<Problem> {
        let zero = LogTime::from_millis(0);
        let nodes = ["n1", "n2", "n3", "n4", "n5"].map(|name| {
            let info = NodeInfo {
                name: name.into(),
                node_id: 0,
                zone: String::new(),
                address: String::new(),
                attributes: [].into(),
                state: NodeState::Active,
                since: zero,
                boot: 0,
                drain: None,
            };
            ListedNode { info, revision: 0, instance: 0, unreachable_since: silent.contains(&name).then_some(zero) }
        });
        let (first, voters) = (["n1", "n2", "n3"].map(String::from), voters.map(|names| names.map(String::from)));
        let mut groups = vec![Members { group: "idle", voters: &first, leaderless_since: None }];
        groups.extend(voters.as_ref().map(|voters| Members { group: "g", voters, leaderless_since: Some(zero) }));
        let (cut_off_from, now) = ((!is_current).then_some(&first[..]), LogTime::from_millis(seconds * 1_000));
        Outages { here: "n1", nodes: &nodes, groups, cut_off_from, now, lost_after: Duration::from_secs(600) }
            .problems()
    }

    fn brief(problems: &[Problem]) -> Vec<(&str, &str, Option<&str>)> {
        problems.iter().map(|problem| (problem.code, problem.subject.as_str(), problem.remedy)).collect()
    }

    #[test]
    fn a_lost_majority_is_one_problem_that_begins_with_the_silent_nodes() {
        let found = problems(&["n2", "n3"], 5, false, Some(["n2", "n3", "n4"]));
        assert_eq!(brief(&found), [("cut_off", "n1", None)]);
        let message = &found[0].message;
        assert!(message.starts_with("n2 and n3 do not answer") && message.contains("fail: idle, g."), "{message}");

        let found = problems(&["n4", "n5"], 5, true, Some(["n3", "n4", "n5"]));
        assert_eq!(brief(&found), [("group_leaderless", "g", None)]);
        assert!(found[0].message.starts_with("n4 and n5 do not answer"), "{}", found[0]);
    }

    #[test]
    fn nothing_destructive_is_advised_for_nodes_that_have_just_stopped() {
        assert_eq!(brief(&problems(&["n3"], 5, true, None)), [("node_unreachable", "n3", None)]);
        let electing = problems(&["n3"], 1, false, None);
        assert_eq!(brief(&electing), [("cut_off", "n1", None), ("node_unreachable", "n3", None)]);
        assert_eq!(brief(&problems(&["n2", "n3"], 600, false, None)), [("cut_off", "n1", Some("recover_cluster"))]);
    }

    #[test]
    fn a_recovery_is_advised_immediately_only_if_a_majority_was_removed() {
        let remedy = |voters| problems(&[], 5, true, Some(voters))[0].remedy;
        assert_eq!([remedy(["n1", "n2", "gone"]), remedy(["n1", "gone", "lost"])], [None, Some("recovery_plan")]);
    }
}
