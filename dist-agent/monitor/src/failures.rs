//! Lists the recent failures of agents' code and of their calls. Each node keeps its own, so all nodes are asked.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use dist_agent_api::bodies::{FailureGroup, FailureList};
use dist_agent_core::state_machine::local_state::failures::MAX_CAUSES;

use crate::Monitor;
use crate::peers::{MAX_FAILED_AGENTS, MAX_WAITING_CALLS, NodeAnswer, NodeQuery, ask_all};
use crate::serving::Serving;

impl Monitor {
    /// Lists the recent failures of one agent, given by its stored id, or of all agents.
    pub async fn failures(&self, serving: &Serving, agent: Option<&str>, timeout: Duration) -> FailureList {
        let query = |_: &str| NodeQuery::Failures { agent: agent.map(str::to_owned) };
        let (answers, missing) = ask_all(self, serving.fleet(), timeout, query).await;
        FailureList { failures: merged(answers), missing }
    }

    /// Lists the agents whose calls to this agent are being retried, each with the reason.
    pub async fn waiting_calls(&self, serving: &Serving, agent: &str, timeout: Duration) -> Vec<(String, String)> {
        let query = |_: &str| NodeQuery::WaitingCalls { agent: agent.to_owned() };
        let (answers, _) = ask_all::<Vec<(String, String)>>(self, serving.fleet(), timeout, query).await;
        let all = BTreeMap::from_iter(answers.into_iter().flat_map(|node| node.answer));
        all.into_iter().take(MAX_WAITING_CALLS).collect()
    }
}

/// Joins the groups with the same cause. All times have the same format, so they compare as texts.
fn merged(answers: Vec<NodeAnswer<Vec<FailureGroup>>>) -> Vec<FailureGroup> {
    let mut all = Vec::new();
    for NodeAnswer { node, answer, .. } in answers {
        all.extend(answer.into_iter().map(|group| FailureGroup { nodes: vec![node.clone()], ..group }));
    }
    all.sort_by(|one, other| other.last.cmp(&one.last));
    let (mut places, mut groups) = (BTreeMap::new(), Vec::<FailureGroup>::new());
    for group in all {
        match places.entry(group.id.clone()) {
            Entry::Vacant(place) => {
                place.insert(groups.len());
                groups.push(group);
            }
            Entry::Occupied(place) => join(&mut groups[*place.get()], group),
        }
    }
    groups.truncate(MAX_CAUSES);
    groups
}

fn join(newer: &mut FailureGroup, mut older: FailureGroup) {
    newer.count += older.count;
    newer.first = older.first.min(std::mem::take(&mut newer.first));
    older.agents.retain(|agent| !newer.agents.contains(agent));
    newer.agents.extend(older.agents);
    newer.agents.truncate(MAX_FAILED_AGENTS);
    newer.nodes.extend(older.nodes);
    newer.nodes.sort();
}
