//! The routes that search or query all agents, show how far indexes are built, and check them.

use axum::body::{Body, Bytes};
use axum::extract::State;
use dist_agent_api::Code;
use dist_agent_api::bodies::{
    Answers, CheckedIndexes, Counted, CursorQuery, FoundAgents, IndexList, IndexState, PageQuery, WrongEntries,
};
use dist_agent_core::agent::indexes::Index;
use dist_agent_core::agent::module::Module;
use dist_agent_core::agents::finding::{EncodedPage, FoundRow, Selection};
use dist_agent_core::agents::indexing::{IndexFailure, IndexProgress};
use dist_agent_core::agents::{Agents, Searches};
use dist_agent_core::error::AgentError;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_json::searches::{Searched, Values, grouped, read, write_page};
use raft_kv::run_blocking;

use super::{codec, reason_for};
use crate::node::http::Shared;
use crate::node::http::answer::Answer;
use crate::node::http::request::{ApiCaller, ApiPath, ApiQuery, Options, Page, cursor, from_json};

/// A page up to this size is converted to JSON in the request's task, which saves two switches between threads.
const MAX_INLINE_BYTES: usize = 32 * 1024;

/// An encoded value, with the encoded answer if the search has a query.
type EncodedRow = FoundRow<Vec<u8>, Option<Result<Vec<u8>, AgentError>>>;

/// Answers with one page of a search.
pub(in crate::node::http) async fn find(
    State(shared): State<Shared>,
    ApiPath((quota, module, name)): ApiPath<(String, String, String)>,
    ApiQuery(page): ApiQuery<PageQuery>,
    ApiCaller(caller): ApiCaller,
    options: Options,
    body: Body,
) -> Result<Answer<FoundAgents>, ApiError> {
    let agents = &shared.serving()?.agents;
    let codec = codec(&shared, &module)?;
    let registry = agents.registry();
    let searched =
        Searched { codecs: &shared.codecs, codec: &*codec, registry, quota: &quota, module: &module, index: &name };
    let index = searched.index()?;
    let (mut selection, query) = searched.find(read(&options.json(body).await?, from_json)?, options.integers)?;
    selection.limit = Page::new(None, page.limit).limit()?;
    (selection.caller, selection.cursor, selection.timeout) = (caller.clone(), page.cursor, options.timeout());
    let query = Some(registered(agents, &module)?).zip(query.as_deref());
    let found = Searches::new(agents).find_page(&selection, query).await?;
    let json = page_json(agents, found, move |json, page| write_page(json, page, Values::Of(index), &*codec, &caller));
    Answer::written(json.await?)
}

/// Answers with one page of a query of all agents.
pub(in crate::node::http) async fn query_all(
    State(shared): State<Shared>,
    ApiPath((quota, module)): ApiPath<(String, String)>,
    ApiQuery(page): ApiQuery<Page>,
    ApiCaller(caller): ApiCaller,
    options: Options,
    body: Body,
) -> Result<Answer<Answers>, ApiError> {
    let (agents, codec) = (&shared.serving()?.agents, codec(&shared, &module)?);
    let mut selection = Selection::new(&quota, &module, Index::none());
    (selection.cursor, selection.limit) = (page.after()?, page.limit()?);
    let query = codec.query(&options.json(body).await?, options.integers);
    let query = query
        .map_err(|error| ApiError::invalid(format!("the body is not a query of the module {module:?}: {error}")))?;
    (selection.caller, selection.timeout) = (caller.clone(), options.timeout());
    let mut found = Searches::new(agents).answer_page(&selection, (registered(agents, &module)?, &query[..])).await?;
    found.next = found.next.as_deref().map(cursor);
    let json = page_json(agents, found, move |json, page| write_page(json, page, Values::Omitted, &*codec, &caller));
    Answer::written(json.await?)
}

/// Answers with one page of a count.
pub(in crate::node::http) async fn count(
    State(shared): State<Shared>,
    ApiPath((quota, module, name)): ApiPath<(String, String, String)>,
    ApiQuery(page): ApiQuery<CursorQuery>,
    options: Options,
    body: Body,
) -> Result<Answer<Counted>, ApiError> {
    let agents = &shared.serving()?.agents;
    let (codec, registry) = (codec(&shared, &module)?, agents.registry());
    let searched =
        Searched { codecs: &shared.codecs, codec: &*codec, registry, quota: &quota, module: &module, index: &name };
    searched.index()?;
    let (mut selection, has_groups) = searched.count(read(&options.json(body).await?, from_json)?)?;
    (selection.cursor, selection.timeout) = (page.cursor, options.timeout());
    if has_groups {
        let counted = grouped(&Searches::new(agents).find_groups(&selection).await?)?;
        return Answer::held_json(&counted, Searches::new(agents).search_memory());
    }
    let (count, next) = Searches::new(agents).count_page(&selection).await?;
    Answer::json(&Counted { count, next, groups: None })
}

pub(in crate::node::http) async fn list(
    State(shared): State<Shared>,
    options: Options,
) -> Result<Answer<IndexList>, ApiError> {
    let all = Searches::new(&shared.serving()?.agents).index_progress(options.timeout()).await?;
    let row = |progress: IndexProgress| IndexState {
        ready: progress.is_ready(),
        module: progress.module,
        name: progress.index.name,
        value_type: progress.index.key_type,
        revision: progress.index.revision,
        indexed: progress.indexed,
        missing: progress.missing,
        outdated: progress.outdated,
        unfinished_shards: progress.unfinished_shards,
        on_all_nodes: progress.is_on_all_nodes,
    };
    Answer::json(&IndexList { indexes: all.into_iter().map(row).collect() })
}

/// Answers with one page of a check.
pub(in crate::node::http) async fn check(
    State(shared): State<Shared>,
    ApiPath((quota, module)): ApiPath<(String, String)>,
    ApiQuery(page): ApiQuery<CursorQuery>,
    ApiCaller(caller): ApiCaller,
    options: Options,
) -> Result<Answer<CheckedIndexes>, ApiError> {
    let agents = &shared.serving()?.agents;
    codec(&shared, &module)?;
    if agents.registry().indexes(&module).is_empty() {
        let message = format!("the module {module:?} has no indexes; `ctl indexes` lists the modules that have some");
        return Err(ApiError::new(Code::NotFound, message));
    }
    let after = Page::new(page.cursor, None).after()?;
    let found = Searches::new(agents).check_indexes(&quota, &module, after.as_deref(), options.timeout()).await?;
    let row =
        |IndexFailure { agent, index, reason, .. }| WrongEntries { agent, index, reason: reason_for(&caller, &reason) };
    let wrong = found.wrong.into_iter().map(row).collect();
    Answer::json(&CheckedIndexes { wrong, checked: found.checked, next: found.next.as_deref().map(cursor) })
}

fn registered(agents: &Agents, module: &str) -> Result<&'static dyn Module, ApiError> {
    let unknown = || ApiError::new(Code::UnknownModule, format!("the module {module:?} is not known"));
    agents.registry().module(module).ok_or_else(unknown)
}

/// Converts a page to JSON. Its memory stays reserved until the client has read it.
async fn page_json(
    agents: &Agents,
    page: EncodedPage,
    write: impl FnOnce(&mut Vec<u8>, EncodedPage) -> Result<(), ApiError> + Send + 'static,
) -> Result<Bytes, ApiError> {
    let bytes: usize = page.rows.iter().map(row_bytes).sum();
    let mut memory = Searches::new(agents).search_memory();
    memory.hold_page(bytes);
    let convert = move || {
        let mut json = Vec::with_capacity(bytes);
        write(&mut json, page).map(|()| memory.hold_answer(json))
    };
    if bytes <= MAX_INLINE_BYTES { convert() } else { run_blocking(convert).await }
}

fn row_bytes(row: &EncodedRow) -> usize {
    let answer: usize = row.answer.iter().flatten().map(Vec::len).sum();
    size_of::<EncodedRow>() + row.id.key().len() + row.value.len() + row.fields.as_deref().map_or(0, str::len) + answer
}
