//! Writes an export's `views.sql`, which gives DuckDB a view with exact types for each file.
//!
//! Names come from users, so each one passes through [`identifier`] or [`literal`]. No value is part of the SQL.

use std::collections::{BTreeMap, BTreeSet};

use dist_agent_backup::export::Content;
use dist_agent_core::selecting::columns::{Columns, Kind};

/// The most digits of a `DECIMAL`.
pub(super) const MAX_DIGITS: i64 = 38;
/// DuckDB's default for `maximum_object_size`.
const LINE_BYTES: usize = 16 << 20;

/// DuckDB cannot cast a duration of ISO 8601. The paths are relative, so that a copy of the folder reads its own files.
const HEAD: &str = r"-- Views for DuckDB 2. Each export replaces this file. In its folder, run: duckdb -init views.sql
CREATE OR REPLACE MACRO _duration_part(iso, unit) AS
    ('0' || regexp_extract(iso, '([0-9.]+)' || unit, 1))::DECIMAL(24, 6) * if(starts_with(iso, '-'), -1, 1);
CREATE OR REPLACE MACRO _duration(iso) AS
    to_days((_duration_part(iso, 'Y') * 365 + _duration_part(iso, 'D'))::INTEGER)
    + to_microseconds(
        ((_duration_part(iso, 'H') * 3600 + _duration_part(iso, 'M') * 60 + _duration_part(iso, 'S')) * 1000000)::BIGINT
    );
";

pub(super) fn sql(files: &BTreeMap<String, Content>) -> String {
    let names = distinct(files.keys().map(|file| file.strip_suffix(".jsonl").unwrap_or(file)));
    let views = files.iter().zip(names).map(|((file, content), name)| view(&name, file, content));
    std::iter::once(HEAD.to_owned()).chain(views).collect()
}

/// Whether DuckDB reads a decimal somewhere in this type as a text.
pub(super) fn has_long_decimals(kind: &Kind) -> bool {
    match kind {
        Kind::Decimal { whole, places, .. } => whole + places > MAX_DIGITS,
        Kind::List(inner) | Kind::Map(inner) => has_long_decimals(inner),
        Kind::Record(fields) => fields.named.iter().any(|(_, kind)| has_long_decimals(kind)),
        _ => false,
    }
}

fn view(name: &str, file: &str, Content { columns, longest_line_bytes, .. }: &Content) -> String {
    // `read_json` is faster, but needs a struct. Otherwise each column parses the line again.
    let is_direct = is_struct(columns);
    let selected = |((name, kind), alias): (&(String, Kind), String)| {
        let value = if is_direct {
            format!("line.{}", identifier(name))
        } else {
            let pointer = literal(&format!("/{}", name.replace('~', "~0").replace('/', "~1")));
            let structure = literal(&serde_json::Value::from(read_as(kind)).to_string());
            format!("from_json(json_extract(line.json, {pointer}), {structure})")
        };
        format!("\n    {} AS {}", converted(kind, &value).unwrap_or(value), identifier(&alias))
    };
    // `_line` is first, so that it keeps its name.
    let aliases = distinct(columns.has_more.then_some("_line").into_iter().chain(names(columns)));
    let aliases = aliases.into_iter().skip(columns.has_more.into());
    let whole_line = columns.has_more.then(|| "\n    line.json AS _line".to_owned());
    let selected = joined(columns.named.iter().zip(aliases).map(selected).chain(whole_line), ",");
    let mut source = literal(file);
    if *longest_line_bytes >= LINE_BYTES {
        source += &format!(", maximum_object_size = {}", longest_line_bytes + 1);
    }
    let source = if is_direct {
        let typed = |(name, kind): &(String, Kind)| format!("\n    {}: {}", literal(name), literal(&read_as(kind)));
        format!("read_ndjson({source}, columns = {{{}\n}})", joined(columns.named.iter().map(typed), ","))
    } else {
        format!("read_ndjson_objects({source})")
    };
    format!("\nCREATE OR REPLACE VIEW {} AS SELECT{selected}\nFROM {source} AS line;\n", identifier(name))
}

/// Returns the type with which DuckDB parses the JSON.
fn read_as(kind: &Kind) -> String {
    let name = match kind {
        Kind::Bool => "BOOLEAN",
        Kind::Integer { bits: ..=63 } => "BIGINT",
        Kind::Integer { bits: ..=127 } => "HUGEINT",
        Kind::Float => "DOUBLE",
        Kind::Decimal { whole, places, written_places } if !has_long_decimals(kind) => {
            return format!("DECIMAL({MAX_DIGITS}, {})", (*written_places).clamp(*places, MAX_DIGITS - whole));
        }
        Kind::Unknown | Kind::Text | Kind::Integer { .. } | Kind::Decimal { .. } | Kind::Duration => "VARCHAR",
        Kind::Time { has_nanos: false, .. } => "TIMESTAMPTZ",
        Kind::Time { has_nanos: true, .. } => "TIMESTAMPTZ_NS",
        Kind::Date => "DATE",
        Kind::List(item) => return format!("{}[]", read_as(item)),
        Kind::Map(value) => return format!("MAP(VARCHAR, {})", read_as(value)),
        Kind::Record(fields) if is_struct(fields) => {
            let typed = |(name, kind): &(String, Kind)| format!("{} {}", identifier(name), read_as(kind));
            return format!("STRUCT({})", joined(fields.named.iter().map(typed), ", "));
        }
        Kind::Record(_) | Kind::Json => "JSON",
    };
    name.to_owned()
}

/// Converts the parts of a value that DuckDB can parse only as texts. Returns `None` if there are none.
fn converted(kind: &Kind, value: &str) -> Option<String> {
    let each =
        |list: &str, inner: &Kind| Some(format!("list_transform({list}, lambda item: {})", converted(inner, "item")?));
    match kind {
        Kind::Integer { bits: 128.. } => Some(format!("{value}::BIGNUM")),
        Kind::Duration => Some(format!("_duration({value})")),
        Kind::List(item) => each(value, item),
        Kind::Map(inner) => Some(format!("map(map_keys({value}), {})", each(&format!("map_values({value})"), inner)?)),
        Kind::Record(fields) if is_struct(fields) => {
            let update = |(name, kind): &(String, Kind)| {
                Some(format!("{} := {}", identifier(name), converted(kind, &format!("{value}[{}]", literal(name)))?))
            };
            let updates = joined(fields.named.iter().filter_map(update), ", ");
            (!updates.is_empty()).then(|| format!("if({value} IS NULL, NULL, struct_update({value}, {updates}))"))
        }
        _ => None,
    }
}

fn is_struct(fields: &Columns) -> bool {
    !fields.has_more && !fields.named.is_empty() && distinct(names(fields)).into_iter().eq(names(fields))
}

fn names(fields: &Columns) -> impl Iterator<Item = &str> {
    fields.named.iter().map(|(name, _)| name.as_str())
}

/// DuckDB ignores the case of names. So this appends `_` to a name until it differs from all others.
fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let names = Vec::from_iter(names);
    let (given, mut used) = (BTreeSet::from_iter(names.iter().map(|name| name.to_ascii_lowercase())), BTreeSet::new());
    let mut rename = |name: &str| {
        let mut new = name.to_owned();
        while (new != name && given.contains(&new.to_ascii_lowercase())) || !used.insert(new.to_ascii_lowercase()) {
            new.push('_');
        }
        new
    };
    names.iter().map(|name| rename(name)).collect()
}

fn joined(parts: impl Iterator<Item = String>, separator: &str) -> String {
    Vec::from_iter(parts).join(separator)
}

fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renamed_column_takes_no_other_name() {
        assert_eq!(distinct(["id", "ID", "Id", "id_", "ä", "Ä"].into_iter()), ["id", "ID__", "Id___", "id_", "ä", "Ä"]);
    }

    #[test]
    fn a_long_line_raises_the_limit_of_its_file() {
        let columns = Columns { named: vec![("a".to_owned(), Kind::Text)], has_more: false };
        let content = Content { lines: 1, longest_line_bytes: 40_000_000, columns };
        assert!(view("a", "a.jsonl", &content).contains("('a.jsonl', maximum_object_size = 40000001, columns"));
    }
}
