//! The route that shows one agent as it is stored.

use std::time::SystemTime;

use axum::extract::State;
use dist_agent_api::bodies::StoredAgent;
use dist_agent_api::rfc3339;
use dist_agent_core::agent::message::AGENTS_KEYSPACE;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::versions::stored_state::StoredState;
use raft_kv::time_of_version;
use rafted_value::LogTime;
use serde_json::Value;

use super::{Shared, codec};
use crate::node::http::answer::Answer;
use crate::node::http::request::{AgentPath, ApiPath, Options};

/// The maximum size of a stored state that this route shows.
const MAX_SHOWN_BYTES: usize = 1 << 20;

/// Shows an agent. A missing agent is not an error: the answer still names the Raft group and the nodes that would
/// store the agent.
pub(in crate::node::http) async fn inspect(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    options: Options,
) -> Result<Answer<StoredAgent>, ApiError> {
    let serving = shared.serving()?;
    let id = id?;
    codec(&shared, id.module())?;
    let found = serving.agents.stored(&id, options.timeout()).await?;
    let group = serving.kv.shard_of(AGENTS_KEYSPACE, &id.stored());
    let groups = serving.fleet().groups();
    let found_in = groups.iter().find(|info| group.as_deref() == Some(info.name.as_str()));
    let time = |time: LogTime| rfc3339(SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(time.as_millis()));
    let mut agent = StoredAgent {
        active: found.state.is_some(),
        bytes: found.state.as_ref().map_or(0, |(_, state)| state.len()),
        version: found.version,
        changed_at: found.version.map(|version| time(time_of_version(version))),
        next_timeout: found.due.map(time),
        effects_waiting: found.effects_waiting,
        dead_letters: found.dead_letters,
        group: group.as_deref().map(str::to_owned),
        leader: found_in.and_then(|info| info.leader.as_ref()).map(|leader| leader.to_string()),
        replicas: found_in.map(|info| info.members.clone()).unwrap_or_default(),
        ..StoredAgent::default()
    };
    if let Some((version, bytes)) = &found.state {
        match state(&shared, id.module(), StoredState { version: *version, form: 0, bytes }) {
            Ok(state) => agent.state = Some(state),
            Err(reason) => agent.state_missing = Some(reason),
        }
    }
    Answer::json(&agent)
}

/// The state as JSON, or the reason why it is not shown.
fn state(shared: &Shared, module: &str, stored: StoredState<'_>) -> Result<Value, String> {
    if stored.bytes.len() > MAX_SHOWN_BYTES {
        return Err(format!("the state has {} bytes; at most {MAX_SHOWN_BYTES} can be shown", stored.bytes.len()));
    }
    match shared.codecs.state(module, stored) {
        Some(state) => state.map_err(|error| format!("the state cannot be shown: {error}")),
        None => Err(format!("the type {module} does not show its state: build the node with .show_state() for it")),
    }
}
