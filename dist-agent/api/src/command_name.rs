//! The name of a command or a query in JSON.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;

/// Returns the name in `"name"` or `{"name": …}`.
pub fn name_in(json: &str) -> Option<String> {
    match serde_json::from_str::<BTreeMap<String, IgnoredAny>>(json) {
        Ok(members) if members.len() == 1 => members.into_keys().next(),
        _ => serde_json::from_str(json).ok(),
    }
}
