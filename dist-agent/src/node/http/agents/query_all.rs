//! The route that sends one query to all agents of a module (agent type) in a quota (tenant).

use axum::body::Body;
use axum::extract::State;
use dist_agent_api::Code;
use dist_agent_api::bodies::{Answers, KeyAnswer};
use dist_agent_core::agents::{AnswerPage, AnswerRow, PageRequest, Searches};
use dist_agent_core::caller::Caller;
use dist_agent_core::id::AgentId;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_json::codec::{Codec, Returned};
use dist_agent_json::searches::answer_as_json;
use raft_kv::{run_blocking, yielding};

use super::codec;
use crate::node::http::Shared;
use crate::node::http::answer::Answer;
use crate::node::http::request::{ApiCaller, ApiPath, ApiQuery, Options, Page, cursor};

/// Answers with one page.
pub(in crate::node::http) async fn query_all(
    State(shared): State<Shared>,
    ApiPath((quota, module)): ApiPath<(String, String)>,
    ApiQuery(page): ApiQuery<Page>,
    ApiCaller(caller): ApiCaller,
    options: Options,
    body: Body,
) -> Result<Answer<Answers>, ApiError> {
    let agents = &shared.serving()?.agents;
    let codec = codec(&shared, &module)?;
    let (after, limit) = (page.after()?, page.limit()?);
    let query = codec.query(&options.json(body).await?, options.integers);
    let query = query
        .map_err(|error| ApiError::invalid(format!("the body is not a query of the module {module:?}: {error}")))?;
    let registered = agents.registry().module(&module);
    let registered =
        registered.ok_or_else(|| ApiError::new(Code::UnknownModule, format!("the module {module:?} is not known")))?;
    let timeout = options.timeout();
    let request = PageRequest {
        quota: &quota,
        module: &module,
        query: &query,
        caller: &caller,
        cursor: after.as_deref(),
        limit,
        timeout,
    };
    let found = agents.answer_page(registered, request).await?;
    let mut memory = Searches::new(agents).search_memory();
    memory.hold_page(found.rows.iter().flat_map(|row| &row.answer).map(Vec::len).sum());
    run_blocking(move || Answer::held_json(&page_as_json(&*codec, &caller, found), memory)).await
}

fn page_as_json(codec: &dyn Codec, caller: &Caller, AnswerPage { rows, next, .. }: AnswerPage<Vec<u8>>) -> Answers {
    let rows =
        yielding(rows).map(|AnswerRow { id, answer, .. }| row_as_json(&id, answer_as_json(codec, caller, answer)));
    Answers { agents: rows.collect(), next: next.as_deref().map(cursor) }
}

fn row_as_json(id: &AgentId, answer: Returned) -> KeyAnswer {
    let row = KeyAnswer { key: id.key().to_owned(), ..KeyAnswer::default() };
    match answer {
        Ok(answer) => KeyAnswer { answer: Some(answer), ..row },
        Err(error) => KeyAnswer {
            refusal: error.body().refusal,
            error: Some(error.code.name().into()),
            message: Some(error.message),
            ..row
        },
    }
}
