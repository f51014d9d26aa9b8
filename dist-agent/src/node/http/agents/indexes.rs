//! The routes that search indexes, show how far they are built, and check them.

use std::collections::BTreeMap;
use std::ops::Bound;

use axum::body::Body;
use axum::extract::State;
use dist_agent_api::Code;
use dist_agent_api::bodies::{
    CheckedIndexes, Count, Counted, CursorQuery, Find, FoundAgents, IndexList, IndexState, PageQuery, WrongEntries,
};
use dist_agent_core::agents::finding::{EncodedPage, FoundRow, Selection};
use dist_agent_core::agents::indexing::{IndexFailure, IndexProgress};
use dist_agent_core::error::AgentError;
use dist_agent_core::node_support::http_error::ApiError;
use raft_kv::run_blocking;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::RawValue;

use super::codec;
use super::query_all::answer_as_json;
use crate::node::http::Shared;
use crate::node::http::answer::Answer;
use crate::node::http::request::{ApiCaller, ApiPath, ApiQuery, Options, Page, cursor, from_json};
use crate::node::json::codec::{Codec, Returned};
use crate::node::json::indexes::JsonIndex;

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
    let index = JsonIndex::named(&*codec, &module, &name)?;
    let Find { prefix, from, after, to, before, reverse, query, allow_incomplete } = read(&options.json(body).await?)?;
    let entries = Count { prefix, from, after, to, before, allow_incomplete };
    let mut selection = select(index, (&quota, &module), &entries, page.cursor, &options)?;
    selection.limit = Page::new(None, page.limit).limit()?;
    selection.caller = caller;
    selection.is_reverse = reverse.unwrap_or_default();
    let query = query.map(|json| codec.query(json.get().as_bytes(), options.integers)).transpose();
    let query = query
        .map_err(|error| ApiError::invalid(format!("`query` is not a query of the module {module:?}: {error}")))?;
    let registered = agents.registry().module(&module);
    let registered =
        registered.ok_or_else(|| ApiError::new(Code::UnknownModule, format!("the module {module:?} is not known")))?;
    let query = Some(registered).zip(query.as_deref());
    let found = agents.find_page(&selection, query).await?;
    let bytes: usize = found.rows.iter().map(row_bytes).sum();
    let convert = move || {
        let mut json = Vec::with_capacity(bytes);
        write_page(&mut json, &*codec, index, found)?;
        Answer::<FoundAgents>::written(json)
    };
    if bytes <= MAX_INLINE_BYTES { convert() } else { run_blocking(convert).await }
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
    let index = JsonIndex::named(&*codec(&shared, &module)?, &module, &name)?;
    let entries: Count = read(&options.json(body).await?)?;
    let selection = select(index, (&quota, &module), &entries, page.cursor, &options)?;
    let (count, next) = agents.count_page(&selection).await?;
    Answer::json(&Counted { count, next })
}

pub(in crate::node::http) async fn list(
    State(shared): State<Shared>,
    options: Options,
) -> Result<Answer<IndexList>, ApiError> {
    let all = shared.serving()?.agents.index_progress(options.timeout()).await?;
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
    options: Options,
) -> Result<Answer<CheckedIndexes>, ApiError> {
    let agents = &shared.serving()?.agents;
    codec(&shared, &module)?;
    if agents.registry().indexes(&module).is_empty() {
        let message = format!("the module {module:?} has no indexes; `ctl indexes` lists the modules that have some");
        return Err(ApiError::new(Code::NotFound, message));
    }
    let after = Page::new(page.cursor, None).after()?;
    let found = agents.check_indexes(&quota, &module, after.as_deref(), options.timeout()).await?;
    let row = |IndexFailure { agent, index, reason, .. }| WrongEntries { agent, index, reason };
    let wrong = found.wrong.into_iter().map(row).collect();
    Answer::json(&CheckedIndexes { wrong, checked: found.checked, next: found.next.as_deref().map(cursor) })
}

/// Reads the body of a search or count. An empty body selects all entries.
fn read<T: DeserializeOwned + Default>(json: &[u8]) -> Result<T, ApiError> {
    let example = r#"send an object such as {"prefix": ["ann"], "from": 7}"#;
    match json.trim_ascii().first() {
        None => Ok(T::default()),
        Some(b'{') => from_json(json).map_err(|error| {
            let fields: BTreeMap<String, IgnoredAny> = serde_json::from_slice(json).unwrap_or_default();
            let is_paging = fields.contains_key("limit") || fields.contains_key("cursor");
            let advice =
                if is_paging { "`cursor` and a search's `limit` belong in the URL: ?limit=10" } else { example };
            ApiError::invalid(format!("{}; {advice}", error.message))
        }),
        Some(_) => Err(ApiError::invalid(format!("the body is not a JSON object: {example}"))),
    }
}

fn select(
    index: JsonIndex,
    (quota, module): (&str, &str),
    entries: &Count,
    cursor: Option<String>,
    options: &Options,
) -> Result<Selection, ApiError> {
    let prefix = Vec::from_iter(entries.prefix.iter().flatten().map(|member| member.get()));
    let lower = bound("`from` and `after`", entries.from.as_deref(), entries.after.as_deref())?;
    let upper = bound("`to` and `before`", entries.to.as_deref(), entries.before.as_deref())?;
    let mut selection = index.selection(quota, module, &prefix, lower, upper)?;
    selection.allows_incomplete = entries.allow_incomplete.unwrap_or_default();
    selection.cursor = cursor;
    selection.timeout = options.timeout();
    Ok(selection)
}

fn bound<'a>(
    names: &str,
    included: Option<&'a RawValue>,
    excluded: Option<&'a RawValue>,
) -> Result<Bound<&'a str>, ApiError> {
    match (included, excluded) {
        (None, None) => Ok(Bound::Unbounded),
        (Some(json), None) => Ok(Bound::Included(json.get())),
        (None, Some(json)) => Ok(Bound::Excluded(json.get())),
        (Some(_), Some(_)) => Err(ApiError::invalid(format!(
            "{names} are both set: send the first to include the value, or the second to exclude it"
        ))),
    }
}

fn row_bytes(row: &EncodedRow) -> usize {
    let answer: usize = row.answer.iter().flatten().map(Vec::len).sum();
    size_of::<EncodedRow>() + row.id.key().len() + row.value.len() + answer
}

/// Writes the JSON of [`FoundAgents`]. Building that type would allocate, parse and copy each value again.
fn write_page(json: &mut Vec<u8>, codec: &dyn Codec, index: JsonIndex, page: EncodedPage) -> Result<(), ApiError> {
    json.extend_from_slice(br#"{"agents":["#);
    for (position, row) in page.rows.into_iter().enumerate() {
        json.extend((position > 0).then_some(b','));
        write_after(json, r#"{"key":"#, row.id.key())?;
        json.extend_from_slice(br#","value":"#);
        index.write_value(&row.value, json)?;
        if let Some(answer) = row.answer {
            write_answer(json, answer_as_json(codec, answer))?;
        }
        json.push(b'}');
    }
    json.push(b']');
    if let Some(next) = page.next {
        write_after(json, r#","next":"#, next.as_str())?;
    }
    json.push(b'}');
    Ok(())
}

fn write_answer(json: &mut Vec<u8>, answer: Returned) -> Result<(), ApiError> {
    match answer {
        Ok(answer) => write_after(json, r#","answer":"#, &answer),
        Err(error) => {
            write_after(json, r#","error":"#, error.code.name())?;
            write_after(json, r#","message":"#, error.message.as_str())?;
            error.body().refusal.map_or(Ok(()), |refusal| write_after(json, r#","refusal":"#, &refusal))
        }
    }
}

/// Appends `text` unchanged, and then `value` as JSON.
fn write_after<T: Serialize + ?Sized>(json: &mut Vec<u8>, text: &str, value: &T) -> Result<(), ApiError> {
    json.extend_from_slice(text.as_bytes());
    serde_json::to_writer(json, value).map_err(|error| ApiError::new(Code::Internal, error.to_string()))
}

#[cfg(test)]
mod tests {
    use dist_agent_api::bodies::FoundAgent;

    use super::*;

    #[test]
    fn a_written_answer_equals_the_json_of_the_declared_type() {
        let null = RawValue::from_string("null".to_owned()).unwrap();
        let cases: [(Returned, _); 3] = [
            (Ok(null), [true, false, false]),
            (Err(ApiError::invalid("a \"b\"\n".to_owned())), [false, true, false]),
            (Err(ApiError::refused("7")), [false, true, true]),
        ];
        for (answer, fields) in cases {
            let mut json = br#"{"key":"k","value":1"#.to_vec();
            write_answer(&mut json, answer).unwrap();
            json.push(b'}');
            let row: FoundAgent = serde_json::from_slice(&json).unwrap();
            assert_eq!([row.answer.is_some(), row.error.is_some(), row.refusal.is_some()], fields);
            assert_eq!(serde_json::to_vec(&row).unwrap(), json);
        }
    }
}
