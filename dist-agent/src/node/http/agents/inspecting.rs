//! The routes that show one agent and its collections as they are stored.

use axum::extract::State;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dist_agent_api::Code;
use dist_agent_api::bodies::{CollectionSize, ExactJson, Row, RowPage, RowPageQuery, StoredAgent, StoredAgentQuery};
use dist_agent_api::time::rfc3339;
use dist_agent_core::agent::methods::description::Collection;
use dist_agent_core::agents::Inspector;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::stored::message::{AGENTS_KEYSPACE, RowsQuery};
use dist_agent_core::stored::state::StoredState;
use dist_agent_json::codec::not_shown;
use raft_kv::time_of_version;

use super::{Shared, codec};
use crate::node::http::answer::Answer;
use crate::node::http::request::{AgentPath, ApiPath, ApiQuery, Options, Page};

/// The maximum size of a stored state that this route shows.
const MAX_SHOWN_BYTES: usize = 1 << 20;

/// Shows an agent. A missing agent is not an error: the answer still names the Raft group and the nodes that would
/// store the agent.
pub(in crate::node::http) async fn inspect(
    State(shared): State<Shared>,
    ApiPath(AgentPath(id)): ApiPath<AgentPath>,
    ApiQuery(asked): ApiQuery<StoredAgentQuery>,
    options: Options,
) -> Result<Answer<StoredAgent>, ApiError> {
    let serving = shared.serving()?;
    let id = id?;
    let collections = collections(&shared, &id)?;
    let found = Inspector::new(&serving.agents).stored(&id, options.timeout()).await?;
    let group = serving.kv.shard_of(AGENTS_KEYSPACE, &id.stored());
    let groups = serving.fleet().groups();
    let found_in = groups.iter().find(|info| group.as_deref() == Some(info.name.as_str()));
    let mut agent = StoredAgent {
        active: found.state.is_some(),
        bytes: found.state.as_ref().map_or(0, |(_, state)| state.len()),
        version: found.version,
        changed_at: found.version.map(|version| rfc3339(time_of_version(version))),
        next_timeout: found.due.map(rfc3339),
        effects_waiting: found.effects_waiting,
        dead_letters: found.dead_letters,
        group: group.as_deref().map(str::to_owned),
        leader: found_in.and_then(|info| info.leader.as_ref()).map(|leader| leader.to_string()),
        replicas: found_in.map(|info| info.members.clone()).unwrap_or_default(),
        allows_listeners: shared.codecs.messages(id.module()).map(|_| true),
        ..StoredAgent::default()
    };
    if let Some((version, bytes)) = &found.state {
        let size = |collection: &Collection| {
            let (_, rows, bytes) =
                found.rows.collections().find(|(name, ..)| *name == collection.stored_name).unwrap_or_default();
            CollectionSize { name: collection.name.to_owned(), rows, bytes }
        };
        agent.collections = (!collections.is_empty()).then(|| collections.iter().map(size).collect());
        match state(&shared, id.module(), StoredState { version: *version, form: 0, bytes }, asked.max_state_bytes) {
            Ok(state) => agent.state = Some(state),
            Err(reason) => agent.state_missing = Some(reason),
        }
    }
    Answer::json(&agent)
}

/// The state as JSON, or the reason why it is not shown.
fn state(shared: &Shared, module: &str, stored: StoredState<'_>, max_json: Option<usize>) -> Result<ExactJson, String> {
    if stored.bytes.len() > MAX_SHOWN_BYTES {
        return Err(format!("the state has {} bytes; at most {MAX_SHOWN_BYTES} can be shown", stored.bytes.len()));
    }
    let state = shared.codecs.state(module, stored).ok_or_else(|| not_shown(module))?;
    let state = state.map_err(|error| format!("the state cannot be shown: {error}"))?;
    // An app's stored JSON has former names.
    let view = shared.serving().ok().and_then(|serving| serving.agents.registry().view(module).cloned());
    let renamed = view.filter(|view| view.is_stored).and_then(|view| view.whole(stored));
    let state = renamed.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or(state);
    match max_json.map(|max| (state.to_string().len(), max)) {
        Some((bytes, max)) if bytes > max => {
            Err(format!("the state has {bytes} bytes of JSON; at most {max} were requested"))
        }
        _ => Ok(state),
    }
}

pub(in crate::node::http) async fn rows(
    State(shared): State<Shared>,
    ApiPath((quota, module, key, name)): ApiPath<(String, String, String, String)>,
    ApiQuery(asked): ApiQuery<RowPageQuery>,
    options: Options,
) -> Result<Answer<RowPage>, ApiError> {
    let (serving, id) = (shared.serving()?, AgentId::of(&quota, &module, &key)?);
    let collections = collections(&shared, &id)?;
    let Some(collection) = collections.iter().find(|collection| collection.name == name) else {
        let known = Vec::from_iter(collections.iter().map(|collection| collection.name));
        return Err(ApiError::new(
            Code::NotFound,
            format!("the module {module:?} has no collection {name:?}; its collections are {known:?}"),
        ));
    };
    if !shared.codecs.shows(&module) {
        return Err(ApiError::new(Code::Forbidden, not_shown(&module)));
    }
    let after =
        asked.cursor.map(|cursor| URL_SAFE_NO_PAD.decode(cursor)).transpose().map_err(|_| ApiError::wrong_cursor())?;
    let (limit, is_reverse) = (Page::new(None, asked.limit).limit()?, asked.reverse);
    let query = RowsQuery { collection: collection.stored_name.to_owned(), after, limit, is_reverse };
    let (found, more) = Inspector::new(&serving.agents).stored_rows(&id, query, options.timeout()).await?;
    let next = found.last().filter(|_| more).map(|(key, _)| URL_SAFE_NO_PAD.encode(key));
    let raw = |value: ExactJson| serde_json::value::to_raw_value(&value).unwrap_or_default();
    let row = |(key, value)| Row { key: raw(key), value: raw(value) };
    let rows = found.iter().map(|(key, value)| (collection.show)(key, value).map(row));
    let unreadable = |error| ApiError::new(Code::OtherVersion, format!("this node cannot show the rows: {error}"));
    Answer::json(&RowPage { rows: rows.collect::<Result<_, _>>().map_err(unreadable)?, next })
}

fn collections(shared: &Shared, id: &AgentId) -> Result<&'static [Collection], ApiError> {
    Ok(codec(shared, id.module())?.description().map_or(&[], |description| description.collections))
}
