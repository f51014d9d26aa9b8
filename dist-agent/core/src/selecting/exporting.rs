//! Writes states and rows as JSON that SQL tools read: times are RFC 3339 in UTC, and decimals are strings.

use std::fmt::Write as _;

use jiff::SignedDuration;
use serde_json::value::RawValue;

use super::columns::{Columns, Kind};
use super::reading::{MAX_DEPTH, Members, State, Unread, quoted};
use super::scalar::Scalar;
use super::time::EPOCH;
use super::{Shape, View};
use crate::stored::state::StoredState;

/// The columns that an export adds. The last one has a value without fields.
const OWN_COLUMNS: [&str; 4] = ["_quota", "_key", "_row", "_value"];

impl View {
    /// Appends a whole value.
    pub(crate) fn export(&self, to: &mut String, stored: StoredState<'_>) -> Result<(), Unread> {
        self.with_json(stored, |json| self.write_exported(to, json, self.required(0).0, 0))
    }

    /// Appends the fields of a value as members of an object, each after a comma. The keys of a map are data, so they
    /// do not become columns. `is_record` says that the value has fields, even if no shape describes them.
    pub(crate) fn export_columns(
        &self,
        to: &mut String,
        stored: StoredState<'_>,
        is_record: bool,
    ) -> Result<(), Unread> {
        let shape = self.required(0).0;
        let has_fields = matches!(shape, Shape::Record(_)) || (is_record && *shape == Shape::Any);
        self.with_json(stored, |json| match Members::parse(json).filter(|_| has_fields) {
            Some(members) if members.iter().all(|(name, _)| !OWN_COLUMNS.contains(&name)) => {
                for member in members.iter() {
                    to.push(',');
                    self.write_member(to, member, shape, 0);
                }
            }
            _ => {
                to.push_str(r#","_value":"#);
                self.write_exported(to, json, shape, 0);
            }
        })
    }

    /// Adds the columns that [`Self::export_columns`] writes, as far as they are declared.
    pub(crate) fn declare_columns(&self, to: &mut Columns, is_record: bool) {
        match self.kind() {
            Kind::Record(fields) if fields.named.iter().all(|(name, _)| !OWN_COLUMNS.contains(&name.as_str())) => {
                to.named.extend(fields.named);
                to.has_more |= fields.has_more;
            }
            Kind::Unknown if is_record => {}
            kind => to.push("_value", kind),
        }
    }

    fn with_json(&self, stored: StoredState<'_>, write: impl FnOnce(&str)) -> Result<(), Unread> {
        let json = self.read(stored).map_err(Unread::Invalid)?.ok_or(Unread::NeedsCode)?;
        write(&State::new(self, stored.version, &json).get(&[])?);
        Ok(())
    }

    fn write_member(&self, to: &mut String, (name, json): (&str, &str), parent: &Shape, depth: usize) {
        let at = match parent {
            Shape::Record(fields) => fields.iter().find(|field| field.name == name).map(|field| field.shape),
            Shape::Map(value) => Some(*value),
            _ => None,
        };
        to.extend([quoted(name).as_str(), ":"]);
        self.write_exported(to, json, at.map_or(&Shape::Any, |at| self.required(at).0), depth + 1);
    }

    /// JSON that does not fit its shape stays as it is.
    fn write_exported(&self, to: &mut String, json: &str, shape: &Shape, depth: usize) {
        let written = match shape {
            _ if depth > MAX_DEPTH => None,
            Shape::Time => write_time(to, json),
            Shape::Decimal if json.starts_with(|first: char| first == '-' || first.is_ascii_digit()) => {
                write!(to, "\"{json}\"").ok()
            }
            Shape::List(item) => serde_json::from_str::<Vec<&RawValue>>(json).ok().map(|items| {
                to.push('[');
                for (position, json) in items.into_iter().enumerate() {
                    to.extend((position > 0).then_some(','));
                    self.write_exported(to, json.get(), self.required(*item).0, depth + 1);
                }
                to.push(']');
            }),
            Shape::Record(_) | Shape::Map(_) => Members::parse(json).map(|members| {
                to.push('{');
                for (position, member) in members.iter().enumerate() {
                    to.extend((position > 0).then_some(','));
                    self.write_member(to, member, shape, depth);
                }
                to.push('}');
            }),
            _ => None,
        };
        if written.is_none() {
            // In JSON, a line break can only be spacing.
            to.extend(json.split(['\n', '\r']));
        }
    }
}

/// Writes six digits of a second, or nine if it has them. So tools find one format, and texts sort like their times.
fn write_time(to: &mut String, json: &str) -> Option<()> {
    let Scalar::Time(seconds, nanos) = Scalar::read(&Shape::Time, json)? else { return None };
    let time = EPOCH.checked_add(SignedDuration::new(seconds, nanos)).ok()?;
    let digits = if nanos % 1_000 == 0 { 6 } else { 9 };
    write!(to, "\"{time:.digits$}Z\"").ok()
}

#[cfg(test)]
mod tests {
    use super::super::{Field, Missing};
    use super::*;

    fn columns(shapes: Vec<Shape>, json: &str) -> String {
        let show: crate::selecting::ShowState = |state| Ok(Some(String::from_utf8_lossy(state.bytes)));
        let (view, mut line) = (View { shapes, show, is_stored: false }, String::new());
        view.export_columns(&mut line, StoredState { version: 1, form: 0, bytes: json.as_bytes() }, false).unwrap();
        line
    }

    fn record(names: &[&str]) -> Shape {
        let field = |(at, name): (usize, &&str)| {
            let (name, missing) = ((*name).to_owned(), Missing::Invalid);
            Field { stored: name.clone(), name, former: Vec::new(), shape: at + 1, readable_since: 0, missing }
        };
        Shape::Record(names.iter().enumerate().map(field).collect())
    }

    #[test]
    fn times_get_one_format_and_numbers_keep_their_digits() {
        let shapes = vec![record(&["at", "all", "price", "wide"]), Shape::Time, Shape::List(1), Shape::Decimal];
        let json = r#"{"at":"2026-01-05T15:30:00+01:00","all":[-1,null,"0001-01-01T00:00:00.000000001Z","soon"],
            "price":0.10,"wide":[340282366920938463463374607431768211455,
            1]}"#;
        let expected = concat!(
            r#","at":"2026-01-05T14:30:00.000000Z","all":["1969-12-31T23:59:59.999000Z",null,"#,
            r#""0001-01-01T00:00:00.000000001Z","soon"],"price":"0.10","#,
            r#""wide":[340282366920938463463374607431768211455,            1]"#
        );
        assert_eq!(columns(shapes, json), expected);
    }

    #[test]
    fn a_value_cannot_replace_a_column_of_the_export() {
        assert_eq!(columns(vec![record(&["_key"])], r#"{"_key":1}"#), r#","_value":{"_key":1}"#);
        assert_eq!(columns(vec![Shape::Map(1)], r#"{"a":1}"#), r#","_value":{"a":1}"#);
        assert_eq!(columns(vec![Shape::Text], r#""a""#), r#","_value":"a""#);
    }
}
