//! Turns the fields in a manifest into the views with which the node reads an app's states and rows.

use std::borrow::Cow;

use dist_agent_core::selecting::{Field, Missing, Shape, ShowState, View};
use serde::Deserialize;
use serde_json::Value;

use crate::{keys, stored};

/// A type in a state. Types refer to each other by their positions.
#[derive(Debug, Clone, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[allow(missing_docs, reason = "each variant is that of `Shape`")]
pub enum ShapeManifest {
    Any,
    Secret,
    Bool,
    Integer,
    Float,
    Decimal,
    Text,
    Uuid,
    Time,
    Date,
    Duration,
    Enum {
        variants: Vec<String>,
    },
    Optional {
        of: usize,
    },
    List {
        of: usize,
    },
    Map {
        of: usize,
    },
    Record {
        fields: Vec<FieldManifest>,
    },
    #[serde(other)]
    Unordered,
}

/// A field of a record.
#[derive(Debug, Clone, Deserialize)]
pub struct FieldManifest {
    name: String,
    former: Vec<String>,
    stored: String,
    shape: usize,
    /// The version of its latest `Changed`.
    changed: u32,
    is_required: bool,
    /// The JSON of its default, if that is the same in each call.
    default: Option<String>,
}

/// Masks the secrets in the JSON of a state, a row or arguments, which was written in this version of its module.
pub fn masked<'a>(shapes: &[ShapeManifest], json: &'a str, version: u32) -> Cow<'a, str> {
    let has_secrets = shapes.iter().any(|shape| matches!(shape, ShapeManifest::Secret));
    has_secrets.then(|| view(shapes)).flatten().map_or(json.into(), |view| view.masked(json.into(), version))
}

/// Returns `None` if the SDK describes no fields.
pub(crate) fn view(shapes: &[ShapeManifest]) -> Option<View> {
    let show: ShowState = |state| stored::state(state).map(|json| Some(json.into())).map_err(|error| error.to_string());
    let view = View { shapes: shapes.iter().cloned().map(shape).collect(), show, is_stored: true };
    (!shapes.is_empty()).then_some(view)
}

/// Returns the views of the keys and of the values in a collection. `key` is the schema of a map's keys.
pub(crate) fn row_views(shapes: &[ShapeManifest], key: &Value, is_list: bool) -> (View, View) {
    let of_list: ShowState = |key| {
        stored::item_number(key.bytes).map(|number| Some(number.to_string().into())).map_err(|error| error.to_string())
    };
    let of_map: ShowState = |key| {
        let mut json = Vec::new();
        keys::show(&mut { key.bytes }, &mut json).ok_or_else(|| stored::other_row().to_string())?;
        String::from_utf8(json).map(|json| Some(json.into())).map_err(|error| error.to_string())
    };
    let show: ShowState = |row| {
        let (version, json) = stored::row(row.bytes).ok_or_else(|| stored::other_row().to_string())?;
        Ok((version == row.version).then_some(json.into()))
    };
    let (of_key, show_key) = if is_list { (Shape::Integer, of_list) } else { (key_shape(key), of_map) };
    let key = View { shapes: vec![of_key], show: show_key, is_stored: false };
    (key, View { shapes: shapes.iter().cloned().map(shape).collect(), show, is_stored: true })
}

fn key_shape(schema: &Value) -> Shape {
    let required = schema["anyOf"].get(0).unwrap_or(schema);
    match (required["type"].as_str(), required["format"].as_str()) {
        (Some("boolean"), _) => Shape::Bool,
        (Some("integer"), _) => Shape::Integer,
        (Some("string"), Some("date-time")) => Shape::Time,
        (Some("string"), Some("date")) => Shape::Date,
        (Some("string"), _) => Shape::Text,
        _ => Shape::Any,
    }
}

fn shape(described: ShapeManifest) -> Shape {
    match described {
        ShapeManifest::Any => Shape::Any,
        ShapeManifest::Secret => Shape::Secret,
        ShapeManifest::Bool => Shape::Bool,
        ShapeManifest::Integer => Shape::Integer,
        ShapeManifest::Float => Shape::Float,
        ShapeManifest::Decimal => Shape::Decimal,
        ShapeManifest::Text => Shape::Text,
        ShapeManifest::Uuid => Shape::Uuid,
        ShapeManifest::Time => Shape::Time,
        ShapeManifest::Date => Shape::Date,
        ShapeManifest::Duration => Shape::Duration,
        ShapeManifest::Enum { variants } => Shape::Enum(variants),
        ShapeManifest::Optional { of } => Shape::Optional(of),
        ShapeManifest::List { of } => Shape::List(of),
        ShapeManifest::Map { of } => Shape::Map(of),
        ShapeManifest::Record { fields } => Shape::Record(fields.into_iter().map(field).collect()),
        ShapeManifest::Unordered => Shape::Unordered,
    }
}

fn field(FieldManifest { name, former, stored, shape, changed, is_required, default }: FieldManifest) -> Field {
    let missing = default.map_or(if is_required { Missing::Invalid } else { Missing::Computed }, Missing::Constant);
    Field { name, former, stored, shape, readable_since: changed, missing }
}
