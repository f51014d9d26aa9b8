//! Rewrites the values of a search into the JSON of an index's members. A time or an id has many spellings, and only
//! one of them sorts like the entries. The node does this, so that all clients and `TestAgents` accept the same values.

use dist_agent_core::agent::methods::description::{DescribedIndex, Member};
use dist_agent_core::generated::schemars::SchemaGenerator;
use dist_agent_core::selecting::time::{TIME_EXAMPLE, check_unit, instant};
use jiff::civil::Time;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use serde::Serialize;
use serde_json::{Value, json};

/// The description by which the SDK marks an integer as a `datetime`. Released SDKs send no other mark.
const APP_TIME_DESCRIPTION: &str = "Milliseconds since 1970.";
const NANOS_PER_MILLI: i128 = 1_000_000;
const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// A type of member that accepts further spellings. OpenAPI has the serialized names, for `ctl types`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Format {
    /// An app's `datetime`, in milliseconds. It may be negative.
    #[serde(rename = "date-time")]
    AppTime,
    #[serde(rename = "date-time")]
    LogTime,
    #[serde(rename = "date-time")]
    SystemTime,
    Date,
    Uuid,
    /// An app's `bytes`.
    Hex,
    Float,
    /// An app's `Decimal`. Clients may send the same types as for a float.
    #[serde(rename = "float")]
    Decimal,
    /// An app's float or `Decimal`, from an SDK that does not say which.
    #[serde(rename = "float")]
    Unmarked,
}

/// The use of a value in a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Prefix,
    /// `from` or `before`: the range is cut just below the value.
    Below,
    /// `after` or `to`: the range is cut just above the value.
    Above,
}

impl Format {
    /// Returns the format of each member.
    pub(crate) fn of_members(index: &DescribedIndex) -> Vec<Option<Self>> {
        let name = (index.value_type)();
        if name.starts_with("json(") {
            let of_app = |member: &Member| Self::of_app((member.schema)(&mut SchemaGenerator::default()).as_value());
            return index.members.iter().map(of_app).collect();
        }
        let tuple = name.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')).filter(|_| index.members.len() > 1);
        let mut depth = 0;
        let names = tuple.unwrap_or(&name).split(|next: char| {
            depth += i32::from("({[<".contains(next)) - i32::from(")}]>".contains(next));
            next == ',' && depth == 0
        });
        names.map(|name| Self::of_rust(name.trim())).collect()
    }

    /// Takes the stored name of a type, which is the same for all its aliases.
    fn of_rust(name: &str) -> Option<Self> {
        match name.trim_start_matches("Option<").trim_end_matches('>') {
            "LogTime" => Some(Self::LogTime),
            "SystemTime" => Some(Self::SystemTime),
            "Uuid" => Some(Self::Uuid),
            "f32" | "f64" => Some(Self::Float),
            _ => None,
        }
    }

    fn of_app(schema: &Value) -> Option<Self> {
        let schema = schema["anyOf"].get(0).unwrap_or(schema);
        match schema["format"].as_str().or(schema["type"].as_str())? {
            "integer" if schema["description"] == APP_TIME_DESCRIPTION => Some(Self::AppTime),
            "date" => Some(Self::Date),
            "uuid" => Some(Self::Uuid),
            "hex" => Some(Self::Hex),
            "number" => Some(match schema["x-decimal"].as_bool() {
                Some(true) => Self::Decimal,
                Some(false) => Self::Float,
                None => Self::Unmarked,
            }),
            _ => None,
        }
    }

    /// Returns `None` if the member's own parser should get the JSON unchanged.
    pub(crate) fn rewrite(self, json: &str, place: Place, zone: Option<&TimeZone>) -> Result<Option<Value>, String> {
        let Ok(text) = serde_json::from_str::<String>(json) else { return self.rewrite_other(json.trim()) };
        let millis = |nanos: i128| json!(nanos.div_euclid(NANOS_PER_MILLI) as i64);
        Ok(match self {
            Self::AppTime => Some(millis(nanos_of(&text, zone)?)),
            Self::LogTime => Some(millis(since_1970(&text, place, zone)?)),
            Self::SystemTime => {
                let nanos = since_1970(&text, place, zone)?;
                let [seconds, rest] = [nanos / NANOS_PER_SECOND, nanos % NANOS_PER_SECOND].map(|part| part as u64);
                Some(json!({"secs_since_epoch": seconds, "nanos_since_epoch": rest}))
            }
            Self::Date => Some(date(&text, place)?.into()),
            Self::Uuid => Some(uuid(&text).into()),
            Self::Hex => Some(hex(&text, place)?.into()),
            // Clients send a `Decimal` as a string.
            Self::Float | Self::Unmarked => {
                text.parse::<f64>().ok().filter(|number| number.is_finite()).map(Value::from)
            }
            Self::Decimal => None,
        })
    }

    fn rewrite_other(self, json: &str) -> Result<Option<Value>, String> {
        match self {
            Self::AppTime | Self::LogTime => json.parse().map_or(Ok(()), check_unit).map(|()| None),
            Self::Hex => Ok(serde_json::from_str::<Vec<u8>>(json)
                .ok()
                .map(|bytes| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).into())),
            // The entry of a large integer is rounded, too.
            Self::Float | Self::Unmarked => Ok(json.parse::<i128>().ok().map(|whole| json!(whole as f64))),
            Self::SystemTime | Self::Date | Self::Uuid | Self::Decimal => Ok(None),
        }
    }
}

/// Returns the nanoseconds since 1970. An index holds only instants, so a local time is a slip unless `zone` is set.
fn nanos_of(text: &str, zone: Option<&TimeZone>) -> Result<i128, String> {
    instant(text, zone).map(|time| time.as_nanos()).ok_or_else(|| match instant(text, Some(&TimeZone::UTC)) {
        Some(_) => format!(
            "expected a time of day with a zone, as in {TIME_EXAMPLE}: add an offset, or set the search's `zone`; in \
             Python, you can also pass a `datetime` with `tzinfo`"
        ),
        None => format!("expected a time in RFC 3339, such as {TIME_EXAMPLE}"),
    })
}

/// Like [`nanos_of`], for a type whose JSON cannot express an earlier time.
fn since_1970(text: &str, place: Place, zone: Option<&TimeZone>) -> Result<i128, String> {
    match nanos_of(text, zone)? {
        ..0 if place != Place::Below => Err("this type begins in 1970: send a later time, or omit the bound".into()),
        nanos => Ok(nanos.max(0)),
    }
}

/// Dates are compared as texts. Against a time, a date counts as its midnight in that time's zone.
fn date(text: &str, place: Place) -> Result<String, String> {
    match Pieces::parse(text).map(|pieces| (pieces.date(), pieces.time().filter(|time| *time != Time::midnight()))) {
        Ok((day, None)) => Ok(day.to_string()),
        Ok((day, Some(_))) if place == Place::Prefix => Err(format!("no date equals this time: send \"{day}\"")),
        Ok((day, Some(time))) => Ok(format!("{day}T{time}")),
        Err(_) if sorts_like_a_date(text, place) => Ok(text.to_owned()),
        Err(_) => Err(r#"expected a date with year, month and day, such as "2026-01-05""#.to_owned()),
    }
}

/// Whether a text that is no date still selects the rows that it suggests, like `from: "2026-02"` or
/// `to: "2026-02-31"`. In contrast, `to: "2026-02"` would omit February.
fn sorts_like_a_date(text: &str, place: Place) -> bool {
    let stem = without_high_end(text);
    let day = stem.split_once(['T', ' ']).filter(|(day, _)| day.len() == "2026-01-05".len());
    let parts = Vec::from_iter(day.map_or(stem, |(day, _)| day).split_terminator('-'));
    let has_digits = |(part, count): (&&str, usize)| part.len() == count && part.bytes().all(|it| it.is_ascii_digit());
    // A program may compute 13 as the month after December. A higher number is probably a day.
    let has_month = parts.get(1).is_none_or(|month| *month <= "13" || *month == "99");
    let fits = parts.len() <= 3 && parts.iter().zip([4, 2, 2]).all(has_digits) && has_month;
    let is_open_end = ['0', '9'].into_iter().any(|digit| stem.trim_matches([digit, '-']).is_empty());
    match place {
        Place::Prefix => fits && parts.len() == 3 && day.is_none(),
        Place::Below => fits || is_open_end,
        Place::Above => (fits && (parts.len() == 3 || stem != text)) || is_open_end,
    }
}

/// Removes the characters that programs append to get above all texts with the same beginning, such as `~`.
fn without_high_end(text: &str) -> &str {
    text.trim_end_matches(|last| last >= 'z')
}

/// Spells a UUID, or its beginning, like the entries. Any other text is only lowercased, because a bound such as
/// `"a0eebc99."` or `"{"` relies on the order of its characters.
fn uuid(text: &str) -> String {
    const DASHES: [usize; 4] = [8, 13, 18, 23];
    let lower = text.to_ascii_lowercase();
    let bare = lower.trim_start_matches("urn:uuid:");
    let digits = bare.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(bare).replace('-', "");
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return lower;
    }
    let mut spelled = String::new();
    for digit in digits.chars() {
        spelled.extend(DASHES.contains(&spelled.len()).then_some('-'));
        spelled.push(digit);
    }
    spelled
}

fn hex(text: &str, place: Place) -> Result<String, String> {
    let lower = text.to_ascii_lowercase();
    let digits = if place == Place::Prefix { &lower } else { without_high_end(&lower).trim_end_matches('g') };
    if digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Ok(lower);
    }
    Err(r#"expected bytes: send hexadecimal digits such as "00ff", or an array such as [0, 255]"#.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_that_is_no_date_is_accepted_only_where_it_selects_the_right_rows() {
        for (texts, expected) in [
            (&["2026-02-31", "2026-13-01", "9999-99-99"][..], [true, true, true]),
            (&["", "0", "9999", "~", "2026-01~", "2026-01-05T24:00", "2026-01-05T10:00Z"], [false, true, true]),
            (&["2026", "2026-01", "2026-01-"], [false, true, false]),
            (&["2026-1-1", "2026-1", "12/31/2026", "2026-31-12", "05-01-2026", "Tuesday", "2026 01 05"], [false; 3]),
        ] {
            for text in texts {
                let found = [Place::Prefix, Place::Below, Place::Above].map(|place| date(text, place).is_ok());
                assert_eq!(found, expected, "{text}");
            }
        }
    }

    #[test]
    fn only_a_uuid_or_its_beginning_is_respelled() {
        for text in ["A0EEBC999C0B", "a0eebc99-9c0b-", "{a0eebc99-9c0b}", "urn:uuid:a0eebc999c0b"] {
            assert_eq!(uuid(text), "a0eebc99-9c0b", "{text}");
        }
        for text in ["", "-", "{", "{}", "A0EEBC99.", "a0eebc99{", "a0eebc99-~"] {
            assert_eq!(uuid(text), text.to_ascii_lowercase());
        }
    }
}
