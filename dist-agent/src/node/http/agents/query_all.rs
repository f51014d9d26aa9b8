//! The route that sends one query to all agents of a module (agent type) in a quota (tenant).

use std::fmt::Write as _;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use raft_kv::{run_blocking, with_pauses};
use serde_json::json;

use super::codec;
use crate::agents::{AnswerPage, AnswerRow, PageRequest};
use crate::node::http::Shared;
use crate::node::http::error::{ApiError, Code};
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
) -> Result<Response, ApiError> {
    let agents = &shared.serving()?.agents;
    let codec = codec(&shared, &module)?;
    let (after, limit) = (page.after()?, page.limit()?);
    let query = codec.query(&options.json(body).await?, options.integers);
    let query = query
        .map_err(|error| ApiError::invalid(format!("the body is not a query of the module {module:?}: {error}")))?;
    let registered = agents.registry().module(&module);
    let registered =
        registered.ok_or_else(|| ApiError::new(Code::UNKNOWN_MODULE, format!("the module {module:?} is not known")))?;
    let timeout = options.timeout();
    let request =
        PageRequest { quota: &quota, module: &module, query: &query, cursor: after.as_deref(), limit, timeout };
    let found = agents.answer_page(registered, request).await?;
    let rest = found.next.is_some().then(|| REST_PER_ROW * u32::try_from(found.rows.len()).unwrap_or_default());
    let text = run_blocking(move || page_as_json(&*codec, found)).await;
    if let Some(rest) = rest {
        tokio::time::sleep(rest).await;
    }
    Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response())
}

/// Writes a page as JSON. The answers stay text, so that their numbers keep all their digits.
fn page_as_json(codec: &dyn Codec, AnswerPage { rows, next }: AnswerPage<Vec<u8>>) -> String {
    let as_json =
        |bytes: Vec<u8>| codec.answer(&bytes).map_err(|error| ApiError::new(Code::INTERNAL, error.to_string()));
    let mut text = String::from("{\"agents\":[");
    for (index, AnswerRow { id, answer }) in with_pauses(rows).enumerate() {
        let (comma, key) = (if index == 0 { "" } else { "," }, json!(id.key()));
        // Writing to a string cannot fail.
        _ = match answer.map_err(ApiError::from).and_then(as_json) {
            Ok(answer) => write!(text, "{comma}{{\"key\":{key},\"answer\":{answer}}}"),
            Err(error) => {
                write!(text, "{comma}{}", json!({"key": key, "error": error.code.1, "message": error.message}))
            }
        };
    }
    text + &next.map_or_else(|| "]}".to_owned(), |next| format!("],\"next\":\"{}\"}}", cursor(&next)))
}
