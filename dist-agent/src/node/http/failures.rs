//! The routes that list the recent failures of agents' code. Each node keeps its own, so all nodes are asked.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use axum::extract::State;
use dist_agent_api::bodies::{FailureGroup, FailureList};
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::state_machine::local_state::failures::MAX_CAUSES;

use super::Shared;
use super::agents::codec;
use super::answer::Answer;
use super::peers::{MAX_FAILED_AGENTS, NodeAnswer, NodeQuery, ask_all};
use super::request::{AgentPath, ApiPath, Options};

pub(super) async fn of_all(State(shared): State<Shared>, options: Options) -> Result<Answer<FailureList>, ApiError> {
    list(&shared, None, &options).await
}

pub(super) async fn of_agent(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    options: Options,
) -> Result<Answer<FailureList>, ApiError> {
    let id = id?;
    // A mistyped module must not look healthy.
    codec(&shared, id.module())?;
    list(&shared, Some(id.as_stored()), &options).await
}

async fn list(shared: &Shared, agent: Option<&str>, options: &Options) -> Result<Answer<FailureList>, ApiError> {
    let (serving, query) = (shared.serving()?, |_: &str| NodeQuery::Failures { agent: agent.map(str::to_owned) });
    let (answers, missing) = ask_all(shared, serving.fleet(), options.timeout(), query).await;
    Answer::json(&FailureList { failures: merged(answers), missing })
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
