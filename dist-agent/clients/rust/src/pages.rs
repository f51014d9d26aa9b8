//! Merges the pages of a list.

use anyhow::{Result, bail};
use dist_agent_api::escaped;
use serde_json::Value;

/// Fetches all pages of a list, and merges them into one JSON object. A node sets the field `stale` in a page whose
/// data may be out of date. If any page is stale, `stale` is set in the result, too. `get` fetches the JSON at a path.
pub fn whole<E>(
    path: &str,
    filter: &str,
    array: &str,
    mut get: impl FnMut(&str) -> Result<Value, E>,
) -> Result<Value, E> {
    let mut whole = get(&if filter.is_empty() { path.to_owned() } else { format!("{path}?{filter}") })?;
    while let Value::String(next) = take(&mut whole, "next") {
        let filter = if filter.is_empty() { String::new() } else { format!("{filter}&") };
        let mut page = get(&format!("{path}?{filter}cursor={}", escaped(&next)))?;
        if let (Some(Value::Array(rows)), Value::Array(more)) = (whole.get_mut(array), take(&mut page, array)) {
            rows.extend(more);
        }
        // Merge the `unheard` fields, which name the nodes that did not answer. They can differ from page to page.
        let more = take(&mut page, "unheard");
        if let Some(Value::Array(unheard)) = whole.get_mut("unheard") {
            for node in more.as_array().into_iter().flatten() {
                if !unheard.contains(node) {
                    unheard.push(node.clone());
                }
            }
        }
        if page["stale"] == true {
            whole["stale"] = true.into();
        }
        whole["next"] = take(&mut page, "next");
    }
    Ok(whole)
}

pub(crate) fn elements(path: &str, array: &str, mut list: Value) -> Result<Vec<Value>> {
    match take(&mut list, array) {
        Value::Array(elements) => Ok(elements),
        _ => bail!("the answer to GET {path} has no array {array:?}: {list}"),
    }
}

/// Removes a field and returns its value, or null if the field is missing.
fn take(json: &mut Value, field: &str) -> Value {
    json.as_object_mut().and_then(|fields| fields.remove(field)).unwrap_or_default()
}
