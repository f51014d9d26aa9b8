//! Turns the body of a search into its selection, and writes its pages. The routes and `TestAgents` share this code.

use std::collections::BTreeMap;
use std::ops::Bound;

use dist_agent_api::Code;
use dist_agent_api::bodies::{Count, Counted, Find};
use dist_agent_core::agent::indexes::Index;
use dist_agent_core::agents::finding::{EncodedPage, Group, Selection};
use dist_agent_core::caller::Caller;
use dist_agent_core::error::AgentError;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::selecting::{Select, Shape, Source, View};
use dist_agent_core::state_machine::registry::Registry;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::codec::{Codec, Codecs, Integers, Returned, not_shown};
use super::indexes::JsonIndex;

/// The index that stands for all agents.
const NO_INDEX: &str = "-";

/// OpenAPI describes this many levels of records and lists in a state. A type may contain itself.
const DESCRIBED_LEVELS: usize = 3;

/// The address of a search.
pub struct Searched<'a> {
    /// The codecs of all modules.
    pub codecs: &'a Codecs,
    /// The codec of the searched module.
    pub codec: &'a dyn Codec,
    /// The node's modules.
    pub registry: &'a Registry,
    /// The searched quota.
    pub quota: &'a str,
    /// The searched module.
    pub module: &'a str,
    /// The index, as the request's path names it.
    pub index: &'a str,
}

impl Searched<'_> {
    /// Returns `None` if the search uses no index.
    pub fn index(&self) -> Result<Option<JsonIndex>, ApiError> {
        (self.index != NO_INDEX).then(|| JsonIndex::named(self.codec, self.module, self.index)).transpose()
    }

    /// Returns the selection of a search, and its encoded query.
    pub fn find(&self, body: Find, integers: Integers) -> Result<(Selection, Option<Vec<u8>>), ApiError> {
        let Find {
            prefix,
            from,
            after,
            to,
            before,
            reverse,
            query,
            allow_incomplete,
            keys,
            r#where,
            fields,
            order,
            zone,
        } = body;
        let entries =
            Count { prefix, from, after, to, before, allow_incomplete, keys, r#where, zone, ..Count::default() };
        let mut selection =
            self.select(entries, Select { fields: fields.unwrap_or_default(), order, ..Select::default() })?;
        selection.is_reverse = reverse.unwrap_or_default();
        let query = query.map(|json| self.codec.query(json.get().as_bytes(), integers)).transpose();
        let wrong =
            |error| ApiError::invalid(format!("`query` is not a query of the module {:?}: {error}", self.module));
        Ok((selection, query.map_err(wrong)?))
    }

    /// Returns the selection of a count, and whether it asks for groups.
    pub fn count(&self, mut body: Count) -> Result<(Selection, bool), ApiError> {
        let has_groups = body.by.is_some() || body.of.is_some();
        let (by, of) = (body.by.take().unwrap_or_default(), body.of.take().unwrap_or_default());
        let (order, first_groups) = (body.order.take(), body.limit);
        if (order.is_some() && !has_groups) || (first_groups.is_some() && order.is_none()) {
            return Err(ApiError::invalid("in a count, `limit` needs `order`, and `order` needs `by` or `of`"));
        }
        Ok((self.select(body, Select { by, of, order, first_groups, ..Select::default() })?, has_groups))
    }

    fn select(&self, entries: Count, mut select: Select) -> Result<Selection, ApiError> {
        let prefix = Vec::from_iter(entries.prefix.iter().flatten().map(|member| member.get()));
        let lower = bound("`from` and `after`", entries.from.as_deref(), entries.after.as_deref())?;
        let upper = bound("`to` and `before`", entries.to.as_deref(), entries.before.as_deref())?;
        let mut selection = match (self.index()?, entries.keys) {
            (Some(index), None) => index.rounding(self.registry.rounds_decimals()).selection(
                self.quota,
                self.module,
                &prefix,
                lower,
                upper,
                entries.zone.as_deref(),
            )?,
            (Some(_), Some(_)) => return Err(ApiError::invalid("`keys` replaces an index: search the index `-`")),
            (None, keys) if prefix.is_empty() && (lower, upper) == (Bound::Unbounded, Bound::Unbounded) => {
                select.source = keys.map_or(Source::All, Source::Keys);
                Selection::new(self.quota, self.module, Index::none())
            }
            (None, _) => return Err(ApiError::invalid("a prefix and bounds need an index: name one, or use `where`")),
        };
        let conditions = entries.r#where.into_iter().flatten();
        select.conditions.extend(conditions.map(|(field, operator, json)| (field, operator, json.get().to_owned())));
        // Even a condition reveals values.
        if select.names_fields() && !self.codecs.shows(self.module) {
            return Err(ApiError::new(
                Code::Forbidden,
                format!("a search names a field, but {}", not_shown(self.module)),
            ));
        }
        selection.select = Select { view: self.registry.view(self.module).cloned(), zone: entries.zone, ..select };
        selection.allows_incomplete = entries.allow_incomplete.unwrap_or_default();
        Ok(selection)
    }
}

/// Describes a module's state as searches see it. OpenAPI has the result in `x-states`, for the web page.
pub fn describe_state(view: &View) -> Value {
    describe_shape(view, 0, DESCRIBED_LEVELS)
}

fn describe_shape(view: &View, position: usize, levels: usize) -> Value {
    let shape_at = |position: usize| view.shapes.get(position).unwrap_or(&Shape::Any);
    let (shape, is_optional) = match shape_at(position) {
        Shape::Optional(inner) => (shape_at(*inner), true),
        shape => (shape, false),
    };
    let kind = match shape {
        Shape::Any | Shape::Optional(_) => "any",
        Shape::Unordered | Shape::Duration => "unordered",
        Shape::Secret => "secret",
        Shape::Bool => "boolean",
        Shape::Integer | Shape::Float => "number",
        Shape::Decimal => "decimal",
        Shape::Text => "text",
        Shape::Uuid => "uuid",
        Shape::Time => "time",
        Shape::Date => "date",
        Shape::Enum(_) => "enum",
        Shape::List(_) => "list",
        Shape::Map(_) => "map",
        Shape::Record(_) => "record",
    };
    let mut described = json!({"kind": kind, "optional": is_optional});
    match shape {
        Shape::Enum(variants) => {
            described["variants"] = variants.iter().filter_map(|one| serde_json::from_str::<Value>(one).ok()).collect();
        }
        Shape::List(item) if levels > 0 => described["items"] = describe_shape(view, *item, levels - 1),
        Shape::Record(fields) if levels > 0 => {
            for field in fields.iter().filter(|field| !view.is_secret_at(field.shape)) {
                described["fields"][field.name.as_str()] = describe_shape(view, field.shape, levels - 1);
            }
        }
        _ => {}
    }
    described
}

/// Reads the body of a search or count. An empty body selects all entries.
pub fn read<T: DeserializeOwned + Default>(
    json: &[u8],
    parse: impl FnOnce(&[u8]) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let example = r#"send an object such as {"prefix": ["ann"], "from": 7}"#;
    match json.trim_ascii().first() {
        None => Ok(T::default()),
        Some(b'{') => parse(json).map_err(|error| {
            let fields: BTreeMap<String, IgnoredAny> = serde_json::from_slice(json).unwrap_or_default();
            let advice = if fields.contains_key("limit") || fields.contains_key("cursor") {
                "`cursor` and a search's `limit` belong in the URL: ?limit=10"
            } else if fields.contains_key("where") {
                r#"send an object such as {"where": [["status", "==", "open"]], "fields": ["subject"]}"#
            } else {
                example
            };
            ApiError::invalid(format!("{}; {advice}", error.message))
        }),
        Some(_) => Err(ApiError::invalid(format!("the body is not a JSON object: {example}"))),
    }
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

/// Returns the answer to a count that asks for groups.
pub fn grouped(groups: &[Group]) -> Result<Counted, ApiError> {
    let json =
        serde_json::value::to_raw_value(groups).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    Ok(Counted { count: groups.iter().map(|group| group.count).sum(), next: None, groups: Some(json) })
}

/// Converts one agent's answer to a query, or its error as `caller` may see it.
fn answer_as_json(codec: &dyn Codec, caller: &Caller, answer: Result<Vec<u8>, AgentError>) -> Returned {
    let answer = answer.map_err(|error| ApiError::from(error).shown_to(caller))?;
    codec.answer(&answer).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?
}

/// The `value` in the rows of a page.
#[derive(Clone, Copy)]
pub enum Values {
    /// The rows have no such field, as in `Answers`.
    Omitted,
    /// The value in this index, or null without an index, as in `FoundAgents`.
    Of(Option<JsonIndex>),
}

/// Writes the JSON of `FoundAgents` or `Answers`. Building those types would allocate, parse and copy each value again.
pub fn write_page(
    json: &mut Vec<u8>,
    page: EncodedPage,
    values: Values,
    codec: &dyn Codec,
    caller: &Caller,
) -> Result<(), ApiError> {
    json.extend_from_slice(br#"{"agents":["#);
    for (position, row) in raft_kv::yielding(page.rows).enumerate() {
        json.extend((position > 0).then_some(b','));
        write_after(json, r#"{"key":"#, row.id.key())?;
        match values {
            Values::Of(Some(index)) => {
                json.extend_from_slice(br#","value":"#);
                index.write_value(&row.value, json)?;
            }
            Values::Of(None) => json.extend_from_slice(br#","value":null"#),
            Values::Omitted => {}
        }
        if let Some(fields) = row.fields {
            json.extend_from_slice(br#","fields":"#);
            json.extend_from_slice(fields.as_bytes());
        }
        if let Some(answer) = row.answer {
            write_answer(json, answer_as_json(codec, caller, answer))?;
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
