//! Explains why a node is still waiting for its cluster: which nodes are missing, and which of the nodes' settings
//! conflict.
//!
//! Nodes that wait for each other still answer all requests, so no error reveals why they are stuck. To find the
//! reason, they exchange their *bootstrap plans* after a while. A plan describes how a node expects the cluster to be
//! created: with how many nodes, and by which node (the *initiator*). The functions that turn the plans into
//! explanations are pure.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use batched_comm::error::{ConnectError, Refusal};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::advice::Advice;
use crate::bootstrap::{Bootstrap, BootstrapRole};
use crate::discovery::seeds::ContactAttempt;
use crate::messages::BootstrapPlan;
use crate::node_context::Node;

/// Nodes that are started together normally find each other within this time. A node reports why it is waiting only
/// after this time has passed.
const USUAL_WAIT: Duration = Duration::from_secs(3);
/// How long another node may take to send its plan.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The information from which a node explains why it is waiting for a new cluster.
struct Situation {
    advice: Advice,
    name: String,
    address: SocketAddr,
    role: BootstrapRole,
    plan: BootstrapPlan,
    /// The node that should create the cluster, if it answers.
    initiator: Option<String>,
    /// The other nodes that answer. Each comes with its plan, unless it runs an older program that sends no plan.
    others: Vec<(String, Option<BootstrapPlan>)>,
}

/// Returns this node's bootstrap plan: how it expects the cluster to be created.
pub(crate) fn own_plan(node: &Node) -> BootstrapPlan {
    let members = match &node.state_file.get().bootstrap {
        Bootstrap::Collecting { promises, .. } => promises.keys().cloned().collect(),
        Bootstrap::Decided { members, .. } => members.iter().map(|member| member.node.clone()).collect(),
        Bootstrap::Fresh | Bootstrap::Promised { .. } | Bootstrap::Member { .. } => Vec::new(),
    };
    BootstrapPlan { members, ..node.joining.plan.clone() }
}

/// Reports why this node is still waiting for a cluster. `since` is the start of the wait, and `answering` lists the
/// other nodes that answer.
pub(crate) async fn report_bootstrap(node: &Node, since: Instant, tried: &ContactAttempt, answering: Vec<String>) {
    if since.elapsed() < USUAL_WAIT {
        return;
    }
    let plan = own_plan(node);
    let plans = join_all(answering.iter().map(|name| node.call(name, &plan, TIMEOUT))).await;
    let initiator = match (&plan.initiator, &plan.first_seed) {
        (Some(name), _) => answering.iter().find(|other| *other == name).cloned(),
        (None, Some(address)) if tried.failures.iter().any(|(who, _)| who == address) => None,
        (None, Some(address)) => node_at(node, address).await,
        (None, None) => None,
    };
    let others = answering.into_iter().zip(plans).map(|(name, plan)| (name, plan.ok())).collect();
    let (name, address, role) = (node.name.to_string(), node.profile.address, node.joining.role);
    let mut reason = Situation { advice: node.joining.advice, name, address, role, plan, initiator, others }.reason();
    if !tried.failures.is_empty() {
        reason = format!("{reason}. No answer: {tried}");
    }
    // Log the reason only if some node has answered. If none has answered, the code that searches for other nodes
    // (`discovery/seeds.rs`) already logs the problem.
    node.set_waiting(reason, tried.answered);
}

/// Returns the name of the node that answers at `address`. The result may be this node's own name.
async fn node_at(node: &Node, address: &str) -> Option<String> {
    let contacts = node.joining.contacts.get();
    if let Some((name, _)) = contacts.iter().find(|(_, known)| *known == address) {
        return Some(name.clone());
    }
    match node.endpoint.probe(address.parse().ok()?, TIMEOUT).await {
        Ok(name) => Some(name.to_string()),
        Err(ConnectError::Refused { refusal: Refusal::OwnName { .. }, .. }) => Some(node.name.to_string()),
        Err(_) => None,
    }
}

/// Reports that this node already belongs to a cluster, but gets no answer from the cluster group. That is the Raft
/// group with which every node must register when it starts. `voters` lists the members of that group, as far as this
/// node knows them.
pub(crate) fn report_majority(node: &Node, voters: BTreeSet<String>) {
    let up: BTreeSet<String> = node.connected_peers().into_iter().chain([node.name.to_string()]).collect();
    node.set_waiting(majority_reason(node.name.as_str(), &voters, &up), true);
}

fn majority_reason(name: &str, voters: &BTreeSet<String>, up: &BTreeSet<String>) -> String {
    let silent: Vec<&String> = voters.difference(up).collect();
    let all = list(voters);
    match voters.len() {
        0 => format!("{name} belongs to a cluster, but no reachable node knows the leader: start the other nodes"),
        count if silent.len() * 2 < count => {
            format!(
                "{name} waits until the cluster group (on {all}) has elected a leader and registered this node's start"
            )
        }
        count => format!(
            "{name} waits for a majority of {all}, which host the cluster group: {} do not answer. Start at \
             least {} of them",
            list(silent.iter().copied()),
            silent.len() + 1 - count.div_ceil(2)
        ),
    }
}

fn list<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    names.into_iter().map(|name| name.as_ref().to_owned()).collect::<Vec<_>>().join(", ")
}

impl Situation {
    fn reason(&self) -> String {
        match self.role {
            BootstrapRole::Initiator { .. } => format!("{} {}", self.name, self.collects(&self.name, &self.plan)),
            BootstrapRole::Founder => self.waits_for_initiator(),
            BootstrapRole::Joiner => self.waits_for_cluster(),
        }
    }

    /// Describes what the node that creates the cluster still needs.
    fn collects(&self, initiator: &str, plan: &BootstrapPlan) -> String {
        let (expected, there) = (plan.expect.unwrap_or(1), plan.members.len());
        let reason = format!(
            "creates the cluster when {expected} nodes are there ({}). So far: {}",
            self.advice.expecting(expected as usize),
            list(&plan.members)
        );
        let missing = self.others.iter().filter(|(name, _)| name != initiator && !plan.members.contains(name));
        let differing: Vec<String> =
            missing.filter_map(|(name, theirs)| differs(&self.advice, name, theirs.as_ref()?, plan)).collect();
        if differing.is_empty() {
            return format!(
                "{reason}. Start the others. If there are none, restart all nodes with {}",
                self.advice.expecting(there)
            );
        }
        format!("{reason}. {}. Start all initial nodes with the same settings", differing.join("; "))
    }

    fn waits_for_initiator(&self) -> String {
        let (name, plan) = (&self.name, &self.plan);
        let Advice { bootstrap_expect, bootstrap_node, .. } = self.advice;
        let others = if self.others.is_empty() {
            "no other node answers either".to_owned()
        } else {
            format!("those that answer are {}", list(self.others.iter().map(|(name, _)| name)))
        };
        let Some(initiator) = &self.initiator else {
            return match (&plan.initiator, &plan.first_seed) {
                (Some(wanted), _) => format!(
                    "{name} waits for {wanted}, which {bootstrap_node} names as the cluster's creator. No node of this \
                     name answers; {others}. Start {wanted}, or correct {bootstrap_node} on all nodes"
                ),
                (None, first) => format!(
                    "{name} waits for the node at the first seed, {}, to create the cluster, but no node answers \
                     there. Start that node, or name another node with {bootstrap_node} on all nodes",
                    first.as_deref().unwrap_or("which is missing")
                ),
            };
        };
        let first = plan.first_seed.as_deref().unwrap_or_default();
        if initiator == name {
            return format!(
                "the first seed, {first}, leads to {name} itself, but {name} does not know this address as its own, so \
                 it does not create the cluster. On all nodes, put {} first among the seeds, or use {}",
                self.address,
                self.advice.created_by(name)
            );
        }
        let theirs = self.others.iter().find(|(other, _)| other == initiator).and_then(|(_, plan)| plan.as_ref());
        match theirs {
            None => format!(
                "{name} waits for {initiator}, which creates the cluster: the log of {initiator} says what is missing"
            ),
            Some(theirs) if !theirs.members.is_empty() => {
                format!("{name} waits for {initiator}, which {}", self.collects(initiator, theirs))
            }
            Some(theirs) => {
                let why = differs(&self.advice, initiator, theirs, plan).unwrap_or_else(|| {
                    format!("{initiator} does not know that {first}, the first seed, is its own address")
                });
                format!(
                    "{name} waits for {initiator} to create the cluster, but {why}. Start all initial nodes with \
                     {} and the same {bootstrap_expect}",
                    self.advice.created_by(initiator)
                )
            }
        }
    }

    fn waits_for_cluster(&self) -> String {
        let (name, bootstrap_expect) = (&self.name, self.advice.bootstrap_expect);
        let creating = self.others.iter().find_map(|(other, plan)| Some((other, plan.as_ref()?)));
        let creating = creating.filter(|(_, plan)| !plan.members.is_empty());
        if let Some((initiator, plan)) = creating {
            return format!(
                "{name} waits until {initiator} has created the cluster, and is not one of the initial nodes, \
                 because it has no {bootstrap_expect}. {initiator} {}",
                self.collects(initiator, plan)
            );
        }
        let others = if self.others.is_empty() {
            "no node answers".to_owned()
        } else {
            format!("{} are not in a cluster either", list(self.others.iter().map(|(name, _)| name)))
        };
        format!(
            "{name} has no {bootstrap_expect}, so it waits to join an existing cluster, but {others}. To create a new \
             cluster, start each initial node with {bootstrap_expect} set to the number of initial nodes"
        )
    }
}

/// Explains why the node `name` does not take part in creating the cluster: describes how its plan, `theirs`, differs
/// from `plan`.
fn differs(advice: &Advice, name: &str, theirs: &BootstrapPlan, plan: &BootstrapPlan) -> Option<String> {
    if theirs.expect.is_none() {
        return Some(format!("{name} has no {}", advice.bootstrap_expect));
    }
    if (&theirs.initiator, &theirs.first_seed) == (&plan.initiator, &plan.first_seed) {
        return None;
    }
    match (&theirs.initiator, &theirs.first_seed) {
        (Some(other), _) => Some(format!("{name} has {}", advice.created_by(other))),
        (None, Some(seed)) if plan.initiator.is_none() => Some(format!("{name} has another first seed, {seed}")),
        (None, _) => Some(format!("{name} has no {}", advice.bootstrap_node)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a plan from `EXPECT INITIATOR MEMBERS`. `-` means "not set". If `INITIATOR` contains a colon, it is the
    /// address of the first seed instead of a node's name.
    fn plan(text: &str) -> BootstrapPlan {
        let words: Vec<&str> = text.split(' ').collect();
        let given = |word: &str| (word != "-").then(|| word.to_owned());
        BootstrapPlan {
            expect: words[0].parse().ok(),
            initiator: given(words[1]).filter(|word| !word.contains(':')),
            first_seed: given(words[1]).filter(|word| word.contains(':')),
            members: words[2..].iter().map(|&name| name.to_owned()).collect(),
        }
    }

    fn reason(name: &str, role: BootstrapRole, own: &str, initiator: Option<&str>, others: &[(&str, &str)]) -> String {
        let others = others.iter().map(|(name, text)| ((*name).to_owned(), Some(plan(text)))).collect();
        let (name, initiator) = (name.to_owned(), initiator.map(str::to_owned));
        let address = ([10, 0, 0, 1], 7_101).into();
        Situation { advice: Advice::default(), name, address, role, plan: plan(own), initiator, others }.reason()
    }

    #[test]
    fn a_waiting_node_reports_missing_nodes_and_conflicting_settings() {
        let (first, creates) = ("10.0.0.1:7101", BootstrapRole::Initiator { expect: 3 });
        let collecting = "3 10.0.0.1:7101 n1 n2";
        let table: [(&str, String, &[&str]); 9] = [
            (
                "two of three are started",
                reason("n1", creates, collecting, None, &[("n2", "3 10.0.0.1:7101")]),
                &["when 3 nodes are there", "So far: n1, n2", "Start the others", "bootstrap_expect(2)"],
            ),
            (
                "two of three are started, as n2 sees it",
                reason("n2", BootstrapRole::Founder, "3 10.0.0.1:7101", Some("n1"), &[("n1", collecting)]),
                &["n2 waits for n1, which creates", "So far: n1, n2"],
            ),
            (
                "the third node has no FleetBuilder::bootstrap_expect",
                reason("n1", creates, collecting, None, &[("n2", "3 10.0.0.1:7101"), ("n3", "- 10.0.0.1:7101")]),
                &["n3 has no FleetBuilder::bootstrap_expect", "the same settings"],
            ),
            (
                "the third node has another first seed",
                reason("n1", creates, collecting, None, &[("n3", "3 10.0.0.3:7101")]),
                &["n3 has another first seed, 10.0.0.3:7101"],
            ),
            (
                "a misspelt name",
                reason("n1", BootstrapRole::Founder, "3 N1", None, &[("n2", "3 N1"), ("n3", "3 N1")]),
                &[
                    "waits for N1, which FleetBuilder::bootstrap_node names",
                    "those that answer are n2, n3",
                    "correct FleetBuilder::bootstrap_node",
                ],
            ),
            (
                "the first seed is an external address of this node",
                reason("n1", BootstrapRole::Founder, "3 1.2.3.4:7101", Some("n1"), &[]),
                &["1.2.3.4:7101, leads to n1 itself", "put 10.0.0.1:7101 first", "bootstrap_node(\"n1\")"],
            ),
            (
                "the first seed is an external address of n1, as n2 sees it",
                reason("n2", BootstrapRole::Founder, "3 1.2.3.4:7101", Some("n1"), &[("n1", "3 1.2.3.4:7101")]),
                &["n1 does not know that 1.2.3.4:7101", "bootstrap_node(\"n1\")"],
            ),
            (
                "no node has FleetBuilder::bootstrap_expect",
                reason("n1", BootstrapRole::Joiner, &format!("- {first}"), None, &[("n2", &format!("- {first}"))]),
                &["n1 has no FleetBuilder::bootstrap_expect", "n2 are not in a cluster", "start each initial node"],
            ),
            (
                "only this node has no FleetBuilder::bootstrap_expect",
                reason("n3", BootstrapRole::Joiner, &format!("- {first}"), None, &[("n1", collecting)]),
                &["until n1 has created", "not one of the initial nodes", "So far: n1, n2"],
            ),
        ];
        for (what, reason, parts) in table {
            assert!(!reason.contains("--"), "{what}: a library has no flags: {reason}");
            for text in parts {
                assert!(reason.contains(text), "{what}: no {text:?} in: {reason}");
            }
        }
    }

    #[test]
    fn a_node_of_an_old_cluster_says_which_nodes_are_missing() {
        let names = |text: &str| text.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>();
        let reason = |up: &str| majority_reason("n1", &names("n1 n2 n3 n4 n5"), &names(up));
        assert!(reason("n1 n2").contains("n3, n4, n5 do not answer. Start at least 1"), "{}", reason("n1 n2"));
        assert!(reason("n1").contains("Start at least 2"), "{}", reason("n1"));
        assert!(reason("n1 n2 n3").contains("elected a leader"), "{}", reason("n1 n2 n3"));
    }
}
