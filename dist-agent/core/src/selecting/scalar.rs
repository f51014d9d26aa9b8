//! A single value in the form in which it is compared.

use std::cmp::Ordering;
use std::mem::discriminant;

use jiff::SignedDuration;
use jiff::tz::TimeZone;

use super::Shape;
use super::number::Number;
use super::reading::Members;
use super::time::instant;

const UUID_CHARS: usize = 36;

rafted_value::messages! {
    /// Values of different variants are sorted in this order.
    #[derive(Eq, PartialOrd, Ord)]
    pub(crate) enum Scalar {
        Bool(bool),
        Number(Number),
        /// The seconds and nanoseconds since 1970, which have the same sign.
        Time(i64, i32),
        Text(String),
        /// The JSON of a list or an object. No operand equals it.
        Composite(String),
        Null,
    }
}

impl Scalar {
    /// Like [`Self::read_in`], in UTC.
    pub(crate) fn read(shape: &Shape, json: &str) -> Option<Self> {
        Self::read_in(shape, json, &TimeZone::UTC)
    }

    /// Returns `None` if the JSON does not fit the shape, which must not be optional. Null fits every shape. A date is
    /// the same in each zone.
    pub(crate) fn read_in(shape: &Shape, json: &str, zone: &TimeZone) -> Option<Self> {
        let plain = match json.as_bytes().first()? {
            b'n' => return Some(Self::Null),
            b't' | b'f' => Self::Bool(json == "true"),
            b'"' => Self::Text(serde_json::from_str(json).ok()?),
            b'[' | b'{' => Self::Composite(json.to_owned()),
            _ => Self::Number(Number::parse(json)?),
        };
        match (shape, plain) {
            (Shape::Bool, plain @ Self::Bool(_))
            | (Shape::Integer | Shape::Float | Shape::Decimal, plain @ Self::Number(_))
            | (Shape::Text, plain @ Self::Text(_))
            | (Shape::List(_) | Shape::Map(_) | Shape::Record(_), plain @ Self::Composite(_)) => Some(plain),
            (Shape::Decimal, Self::Text(text)) => Number::parse(&text).map(Self::Number),
            (Shape::Uuid, Self::Text(text)) => (text.len() == UUID_CHARS).then(|| Self::Text(text.to_lowercase())),
            (Shape::Time, Self::Text(text)) => instant(&text, Some(zone)).map(Self::time),
            (Shape::Time, Self::Number(_)) => json.parse().ok().map(SignedDuration::from_millis).map(Self::time),
            (Shape::Time, Self::Composite(_)) => system_time(json).map(Self::time),
            (Shape::Date, Self::Text(text)) if !text.contains([':', 'T', 't', ' ', '[']) => {
                instant(&text, Some(&TimeZone::UTC)).map(Self::time)
            }
            // A Rust variant with fields counts as its name.
            (Shape::Enum(_), Self::Composite(_)) => Some(Self::Text(Members::parse(json)?.only_name()?.to_owned())),
            (Shape::Any | Shape::Unordered | Shape::Duration | Shape::Enum(_), plain) => Some(plain),
            _ => None,
        }
    }

    /// Compares two values for sorting. Null comes last in both directions.
    pub(crate) fn rank(&self, other: &Self, is_descending: bool) -> Ordering {
        if is_descending && *self != Self::Null && *other != Self::Null { other.cmp(self) } else { self.cmp(other) }
    }

    /// Returns `None` unless both values are of one ordered kind.
    pub(super) fn compare(&self, other: &Self) -> Option<Ordering> {
        let is_ordered = !matches!(self, Self::Null | Self::Composite(_));
        (is_ordered && discriminant(self) == discriminant(other)).then(|| self.cmp(other))
    }

    fn time(since_epoch: SignedDuration) -> Self {
        Self::Time(since_epoch.as_secs(), since_epoch.subsec_nanos())
    }
}

/// Reads serde's form of a `SystemTime`.
fn system_time(json: &str) -> Option<SignedDuration> {
    let time: std::time::SystemTime = serde_json::from_str(json).ok()?;
    time.duration_since(std::time::UNIX_EPOCH).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_an_instant_are_equal() {
        let spellings = [
            r#""2026-01-05T14:30:00.5Z""#,
            r#""2026-01-05T15:30:00.500000+01:00""#,
            r#""2026-01-05T15:30:00.5+01:00[Europe/Berlin]""#,
            r#""2026-01-05T15:30:00.5[Europe/Berlin]""#,
            r#""2026-01-05 14:30:00.5""#,
            "1767623400500",
            r#"{"secs_since_epoch":1767623400,"nanos_since_epoch":500000000}"#,
        ];
        for json in spellings {
            assert_eq!(Scalar::read(&Shape::Time, json), Some(Scalar::Time(1_767_623_400, 500_000_000)), "{json}");
        }
        let time = |json| Scalar::read(&Shape::Time, json).unwrap();
        assert!(["\"0001-01-01\"", "-1001", "-999", "0", "\"9999-12-31T23:59:59.999999Z\""].map(time).is_sorted());
        for wrong in [r#""yesterday""#, "1.5", "true", r#""1767623400500""#] {
            assert_eq!(Scalar::read(&Shape::Time, wrong), None, "{wrong}");
        }
    }
}
