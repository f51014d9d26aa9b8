//! The route that sends one query to all agents of a module (agent type) in a quota (tenant).

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use dist_agent_api::Code;
use dist_agent_api::bodies::{Answers, KeyAnswer};
use dist_agent_core::agents::{AnswerPage, AnswerRow, PageRequest};
use dist_agent_core::node_support::http_error::ApiError;
use raft_kv::{run_blocking, with_pauses};

use super::codec;
use crate::node::http::Shared;
use crate::node::http::answer::Answer;
use crate::node::http::request::{ApiPath, ApiQuery, Options, Page, cursor};
use crate::node::json::codec::Codec;

/// Each page except the last is delayed by this time per row. So a client that reads page after page leaves the
/// processors to commands for a part of the time.
const REST_PER_ROW: Duration = Duration::from_micros(16);

/// Answers with one page.
pub(in crate::node::http) async fn query_all(
    State(shared): State<Shared>,
    ApiPath((quota, module)): ApiPath<(String, String)>,
    ApiQuery(page): ApiQuery<Page>,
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
    let request =
        PageRequest { quota: &quota, module: &module, query: &query, cursor: after.as_deref(), limit, timeout };
    let found = agents.answer_page(registered, request).await?;
    let rest = found.next.is_some().then(|| REST_PER_ROW * u32::try_from(found.rows.len()).unwrap_or_default());
    let answer = run_blocking(move || Answer::json(&page_as_json(&*codec, found))).await;
    if let Some(rest) = rest {
        tokio::time::sleep(rest).await;
    }
    answer
}

fn page_as_json(codec: &dyn Codec, AnswerPage { rows, next, .. }: AnswerPage<Vec<u8>>) -> Answers {
    let as_json =
        |bytes: Vec<u8>| codec.answer(&bytes).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    let rows = with_pauses(rows).map(|AnswerRow { id, answer, .. }| {
        let row = KeyAnswer { key: id.key().to_owned(), ..KeyAnswer::default() };
        match answer.map_err(ApiError::from).and_then(as_json) {
            Ok(answer) => KeyAnswer { answer: Some(answer), ..row },
            Err(error) => KeyAnswer {
                refusal: error.body().refusal,
                error: Some(error.code.name().into()),
                message: Some(error.message),
                ..row
            },
        }
    });
    Answers { agents: rows.collect(), next: next.as_deref().map(cursor) }
}
