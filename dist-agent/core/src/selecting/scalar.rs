//! A single value in the form in which it is compared.

use std::cmp::Ordering;
use std::mem::discriminant;

use jiff::SignedDuration;
use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;

use super::Shape;
use super::number::Number;
use super::reading::Members;

pub(super) const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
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
    /// Returns `None` if the JSON does not fit the shape, which must not be optional. Null fits every shape.
    pub(crate) fn read(shape: &Shape, json: &str) -> Option<Self> {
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
            (Shape::Time, Self::Text(text)) => instant(&text).map(Self::time),
            (Shape::Time, Self::Number(_)) => json.parse().ok().map(SignedDuration::from_millis).map(Self::time),
            (Shape::Time, Self::Composite(_)) => system_time(json).map(Self::time),
            (Shape::Date, Self::Text(text)) => instant(&text).filter(|_| !text.contains([':', 'T'])).map(Self::time),
            // A Rust variant with fields counts as its name.
            (Shape::Enum(_), Self::Composite(_)) => Some(Self::Text(Members::parse(json)?.only_name()?.to_owned())),
            (Shape::Any | Shape::Unordered | Shape::Enum(_), plain) => Some(plain),
            _ => None,
        }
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

/// Parses RFC 3339. A time without an offset is in UTC, and a date stands for its beginning.
fn instant(text: &str) -> Option<SignedDuration> {
    let pieces = Pieces::parse(text).ok()?;
    let offset = pieces.to_numeric_offset();
    if offset.is_none() && pieces.time_zone_annotation().is_some() {
        return None;
    }
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight())).duration_since(EPOCH);
    Some(local - SignedDuration::from_secs(offset.map_or(0, |offset| offset.seconds().into())))
}

/// Reads the JSON of a date, or of a time without an offset, as a time in this zone.
pub(super) fn local_time(json: &str, zone: &TimeZone) -> Option<Scalar> {
    let text: String = serde_json::from_str(json).ok()?;
    let pieces = Pieces::parse(&text).ok().filter(|it| it.offset().is_none() && it.time_zone_annotation().is_none())?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
    Some(Scalar::time(zone.to_timestamp(local).ok()?.as_duration()))
}

/// Reads serde's form of a `SystemTime`.
fn system_time(json: &str) -> Option<SignedDuration> {
    let time: std::time::SystemTime = serde_json::from_str(json).ok()?;
    time.duration_since(std::time::UNIX_EPOCH).ok()?.try_into().ok()
}

/// Returns the runs of letters and digits, in lower case.
pub(super) fn words(text: &str) -> impl Iterator<Item = String> {
    text.split(|next: char| !next.is_alphanumeric()).filter(|word| !word.is_empty()).map(str::to_lowercase)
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
            r#""2026-01-05 14:30:00.5""#,
            "1767623400500",
            r#"{"secs_since_epoch":1767623400,"nanos_since_epoch":500000000}"#,
        ];
        for json in spellings {
            assert_eq!(Scalar::read(&Shape::Time, json), Some(Scalar::Time(1_767_623_400, 500_000_000)), "{json}");
        }
        let time = |json| Scalar::read(&Shape::Time, json).unwrap();
        assert!(["\"0001-01-01\"", "-1001", "-999", "0", "\"9999-12-31T23:59:59.999999Z\""].map(time).is_sorted());
        for wrong in [r#""yesterday""#, "1.5", "true", r#""2026-01-05T15:30[Europe/Berlin]""#] {
            assert_eq!(Scalar::read(&Shape::Time, wrong), None, "{wrong}");
        }
    }

    #[test]
    fn words_ignore_case_and_punctuation() {
        assert_eq!(Vec::from_iter(words("Drucker-STÖRUNG, 2x!")), ["drucker", "störung", "2x"]);
    }
}
