//! Replaces the secrets in stored JSON with asterisks, before anything shows or searches that JSON.
//!
//! If a type has a secret anywhere, its parts that no shape describes are masked, too. A removed field, or a value of
//! an earlier version, may have been a secret.

use std::borrow::Cow;

use serde_json::value::RawValue;

use super::reading::{MAX_DEPTH, Members, named, quoted};
use super::{Field, Shape, View};
use crate::stored::state::StoredState;

/// The JSON that pydantic writes for a secret.
const MASK: &str = r#""**********""#;

impl View {
    /// Returns the result of [`View::show`] without its secrets.
    pub(crate) fn read<'a>(&self, stored: StoredState<'a>) -> Result<Option<Cow<'a, str>>, String> {
        Ok((self.show)(stored)?.map(|json| self.masked(json, stored.version)))
    }

    /// Masks the secrets in the JSON of a value, which was written in this version of its module.
    pub fn masked<'a>(&self, json: Cow<'a, str>, version: u32) -> Cow<'a, str> {
        if self.shapes.contains(&Shape::Secret) { self.mask(&json, 0, version, 0).into() } else { json }
    }

    /// Whether the type at this position is a secret, or a list of secrets.
    pub fn is_secret_at(&self, position: usize) -> bool {
        self.is_secret(self.required(position).0)
    }

    pub(super) fn is_secret(&self, shape: &Shape) -> bool {
        *shape == Shape::Secret || matches!(shape, Shape::List(item) if *self.required(*item).0 == Shape::Secret)
    }

    fn mask(&self, json: &str, position: usize, version: u32, depth: usize) -> String {
        let inner = |json: &str, position: usize| self.mask(json, position, version, depth + 1);
        let shown = match self.required(position).0 {
            _ if json == "null" => Some(json.to_owned()),
            _ if depth > MAX_DEPTH => None,
            Shape::Secret => None,
            Shape::List(item) => serde_json::from_str::<Vec<&RawValue>>(json).ok().map(|items| {
                format!("[{}]", Vec::from_iter(items.iter().map(|json| inner(json.get(), *item))).join(","))
            }),
            Shape::Map(value) => map_members(json, |_, json| inner(json, *value)),
            Shape::Record(fields) => map_members(json, |name, json| match field_of(fields, name) {
                Some(field) if version >= field.readable_since => inner(json, field.shape),
                _ => MASK.to_owned(),
            }),
            _ => Some(json.to_owned()),
        };
        shown.unwrap_or_else(|| MASK.to_owned())
    }
}

/// A client's arguments may have any name of a field.
fn field_of<'a>(fields: &'a [Field], name: &str) -> Option<&'a Field> {
    fields.iter().find(|field| field.stored == name).or_else(|| named(fields, name))
}

/// Replaces the value of each member. Returns `None` unless the JSON is an object.
fn map_members(json: &str, value: impl Fn(&str, &str) -> String) -> Option<String> {
    let members = Members::parse(json)?;
    let members = Vec::from_iter(members.iter().map(|(name, json)| format!("{}:{}", quoted(name), value(name, json))));
    Some(format!("{{{}}}", members.join(",")))
}

#[cfg(test)]
mod tests {
    use super::super::Missing;
    use super::*;

    fn masked(last: Shape, json: &str, version: u32) -> String {
        let field = |name: &str, shape, readable_since| {
            let (former, stored) = (Vec::new(), format!("old_{name}"));
            Field { name: name.to_owned(), former, stored, shape, readable_since, missing: Missing::Invalid }
        };
        let fields = vec![field("pin", 1, 0), field("all", 2, 0), field("by", 3, 0), field("hash", 4, 2)];
        let shapes = vec![Shape::Record(fields), Shape::Optional(5), Shape::List(0), Shape::Map(5), Shape::Text, last];
        let view = View { shapes, show: |_| Ok(None), is_stored: true };
        view.masked(json.into(), version).replace(MASK, "*")
    }

    #[test]
    fn secrets_and_unknown_parts_are_masked_at_any_depth() {
        let rows = [
            (r#"{"old_pin":"s","hash":"h"}"#, 2, r#"{"old_pin":*,"hash":"h"}"#),
            (r#"{"pin":null,"by":{"a":[1]},"all":[{"pin":7}]}"#, 2, r#"{"pin":null,"by":{"a":*},"all":[{"pin":*}]}"#),
            (r#"{"removed":"s","all":"s","hash":"s"}"#, 1, r#"{"removed":*,"all":*,"hash":*}"#),
        ];
        for (json, version, expected) in rows {
            assert_eq!(masked(Shape::Secret, json, version), expected);
            assert_eq!(masked(Shape::Text, json, version), json, "a type without secrets");
        }
    }
}
