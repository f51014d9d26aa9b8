//! A tree of JSON whose numbers keep all their digits. A `serde_json::Value` would round those beyond 64 bits.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::{RawValue, to_raw_value};

/// Deeper parts stay texts, so that no value can overflow the stack.
const MAX_LEVELS: usize = 128;

/// Any JSON, with the members of its objects sorted by name. `Display` writes it, and `{:#}` indents it.
#[derive(Debug, Clone, Serialize)]
#[serde(untagged)]
pub enum ExactJson {
    Object(BTreeMap<String, Self>),
    Array(Vec<Self>),
    Other(Box<RawValue>),
}

impl ExactJson {
    /// Converts a value.
    pub fn of(value: &impl Serialize) -> serde_json::Result<Self> {
        Ok(Self::split(&to_raw_value(value)?, 0))
    }

    /// Converts a text into a string of JSON.
    pub fn text(text: &str) -> Self {
        Self::of(&text).unwrap_or_default()
    }

    fn split(json: &RawValue, level: usize) -> Self {
        let (text, inner) = (json.get(), |part: &RawValue| Self::split(part, level + 1));
        let parts = match text.bytes().next().filter(|_| level < MAX_LEVELS) {
            Some(b'{') => serde_json::from_str::<BTreeMap<String, &RawValue>>(text)
                .ok()
                .map(|members| Self::Object(members.into_iter().map(|(name, part)| (name, inner(part))).collect())),
            Some(b'[') => serde_json::from_str::<Vec<&RawValue>>(text)
                .ok()
                .map(|items| Self::Array(items.into_iter().map(inner).collect())),
            _ => None,
        };
        parts.unwrap_or_else(|| Self::Other(json.to_owned()))
    }
}

impl Default for ExactJson {
    fn default() -> Self {
        Self::Other(RawValue::NULL.to_owned())
    }
}

/// Numbers and strings are equal only if they are spelled alike.
impl PartialEq for ExactJson {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Object(one), Self::Object(other)) => one == other,
            (Self::Array(one), Self::Array(other)) => one == other,
            (Self::Other(one), Self::Other(other)) => one.get() == other.get(),
            _ => false,
        }
    }
}

impl fmt::Display for ExactJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = if f.alternate() { serde_json::to_string_pretty(self) } else { serde_json::to_string(self) };
        f.write_str(&json.map_err(|_| fmt::Error)?)
    }
}

impl<'de> Deserialize<'de> for ExactJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Box::<RawValue>::deserialize(deserializer).map(|json| Self::split(&json, 0))
    }
}

impl JsonSchema for ExactJson {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "ExactJson".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        true.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> ExactJson {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn numbers_keep_their_digits_at_any_depth() {
        let json = parse(r#"{"b": [25000000000000000001, 1e400], "a": {"c": 0.10000000000000000001}}"#);
        assert_eq!(json.to_string(), r#"{"a":{"c":0.10000000000000000001},"b":[25000000000000000001,1e400]}"#);
        assert_ne!(parse("25000000000000000001"), parse("25000000000000000002"));
        assert_eq!(format!("{:#}", ExactJson::of(&[u128::MAX]).unwrap()), format!("[\n  {}\n]", u128::MAX));
        let deep = format!("{}{}{}", "[".repeat(5_000), u128::MAX, "]".repeat(5_000));
        assert_eq!(parse(&deep).to_string(), deep);
    }
}
