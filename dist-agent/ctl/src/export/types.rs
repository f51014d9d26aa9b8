//! Writes an export's `types.json`, which lists the columns of each file for programs, such as the Python client.

use std::collections::BTreeMap;

use dist_agent_backup::export::Content;
use dist_agent_core::selecting::columns::{Columns, Kind};
use serde_json::{Value, json};

pub(super) fn json(files: &BTreeMap<String, Content>) -> String {
    let files = files.iter().map(|(name, content)| (name.clone(), pairs(&content.columns)));
    format!("{}\n", Value::Object(files.collect()))
}

/// An object would lose the order of the columns.
fn pairs(columns: &Columns) -> Value {
    columns.named.iter().map(|(name, kind)| json!([name, described(kind)])).collect()
}

fn described(kind: &Kind) -> Value {
    Value::from(match kind {
        Kind::Bool => "boolean",
        Kind::Integer { bits: ..=63 } => "integer",
        Kind::Integer { .. } => "wide_integer",
        Kind::Float => "float",
        Kind::Decimal { .. } => "decimal",
        Kind::Unknown | Kind::Text => "text",
        Kind::Time { has_nanos: false, .. } => "time",
        Kind::Time { has_nanos: true, .. } => "time_ns",
        Kind::Date => "date",
        Kind::Duration => "duration",
        Kind::Json => "json",
        Kind::List(item) => return json!({"list": described(item)}),
        Kind::Map(value) => return json!({"map": described(value)}),
        Kind::Record(fields) => return json!({"record": pairs(fields)}),
    })
}
