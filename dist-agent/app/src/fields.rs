//! Turns the fields in a manifest into the views with which the node reads an app's states and rows.

use std::borrow::Cow;

use dist_agent_core::selecting::{Shape, ShowState, View};
use serde_json::Value;

use crate::{keys, stored};

/// Masks the secrets in the JSON of a state, a row or arguments, which was written in this version of its module.
pub fn masked<'a>(shapes: &[Shape], json: &'a str, version: u32) -> Cow<'a, str> {
    let has_secrets = shapes.iter().any(|shape| matches!(shape, Shape::Secret));
    has_secrets.then(|| view(shapes)).flatten().map_or(json.into(), |view| view.masked(json.into(), version))
}

/// Returns `None` if the SDK describes no fields.
pub(crate) fn view(shapes: &[Shape]) -> Option<View> {
    let show: ShowState = |state| stored::state(state).map(|json| Some(json.into())).map_err(|error| error.to_string());
    let view = View { shapes: shapes.to_vec(), show, is_stored: true };
    (!shapes.is_empty()).then_some(view)
}

/// Returns the views of the keys and of the values in a collection. `key` is the schema of a map's keys.
pub(crate) fn row_views(shapes: &[Shape], key: &Value, is_list: bool) -> (View, View) {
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
    (key, View { shapes: shapes.to_vec(), show, is_stored: true })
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
