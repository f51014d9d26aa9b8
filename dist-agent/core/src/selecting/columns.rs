//! Finds the types of an export's columns, so that no reader has to guess them.
//!
//! A type begins as the program declares it. Each exported value then widens it, until it holds that value exactly. So
//! a decimal gets the digits that it needs, and no text is ever taken for another type.

use serde_json::value::RawValue;

use super::number::Number;
use super::reading::Members;
use super::scalar::Scalar;
use super::{Field, Shape, View};

/// A record lists no undeclared field beyond this number of fields. Such names may be data, and so have no bound.
const MAX_FIELDS: usize = 1_000;
/// Lists, maps and records below this depth are [`Kind::Json`].
const MAX_LEVELS: usize = 16;
/// The number of lists, maps and records in the type of one value. Types that refer to each other can have billions.
const MAX_COMPOSITES: usize = 1_000;
/// A float holds each integer of this many bits.
const FLOAT_BITS: u32 = 53;
/// Up to this distance from 1970, the nanoseconds of a time fit into 64 bits.
const NEAR_SECONDS: i64 = i64::MAX / 1_000_000_000 - 1;

/// The fields of a line, or of a record in it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Columns {
    pub named: Vec<(String, Kind)>,
    /// Whether some values have further fields: too many, or with names that SQL cannot express.
    pub has_more: bool,
}

/// A type that holds all values of a column. Each type also holds null.
#[derive(Debug, Clone, PartialEq)]
pub enum Kind {
    /// No type is declared, and all values have been null.
    Unknown,
    Bool,
    /// `bits` omits the sign, and is 128 for all wider integers.
    Integer {
        bits: u32,
    },
    Float,
    /// The most digits before and after the point. `written_places` also counts the zeros at the end.
    Decimal {
        whole: i64,
        places: i64,
        written_places: i64,
    },
    Text,
    /// At most one of the two is true, because a time with nanoseconds has a short range.
    Time {
        has_nanos: bool,
        is_far: bool,
    },
    Date,
    /// The text that pydantic writes for a `timedelta`, in which a year has 365 days.
    Duration,
    List(Box<Self>),
    Map(Box<Self>),
    Record(Columns),
    Json,
}

impl Columns {
    /// Adds the fields of an object, or widens their types. Returns `None` for any other JSON.
    pub fn widen(&mut self, json: &str) -> Option<()> {
        for (name, json) in Members::parse(json)?.iter() {
            let known = self.named.iter().position(|(known, _)| known == name);
            match known {
                Some(at) => self.named[at].1.widen(json),
                None if self.named.len() < MAX_FIELDS => {
                    let mut kind = Kind::Unknown;
                    kind.widen(json);
                    self.push(name, kind);
                }
                None => self.has_more = true,
            }
        }
        Some(())
    }

    pub(crate) fn push(&mut self, name: &str, kind: Kind) {
        if name.is_empty() || name.contains(char::is_control) {
            self.has_more = true;
        } else {
            self.named.push((name.to_owned(), kind));
        }
    }
}

impl Kind {
    fn widen(&mut self, json: &str) {
        if json == "null" || self.hold(json).is_some() {
            return;
        }
        *self = match (&*self, json.as_bytes().first()) {
            (Self::Unknown | Self::Decimal { .. } | Self::Time { .. } | Self::Date | Self::Duration, Some(b'"')) => {
                Self::Text
            }
            (Self::Unknown, Some(b't' | b'f')) => Self::Bool,
            (Self::Unknown, _) if is_number(json) => bits_of(json).map_or(Self::Float, |bits| Self::Integer { bits }),
            (Self::Integer { bits: ..=FLOAT_BITS }, _) if is_number(json) => Self::Float,
            _ => Self::Json,
        };
    }

    /// Makes room for a value. Returns `None` if it needs another variant.
    fn hold(&mut self, json: &str) -> Option<()> {
        let text = json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        let fits = match self {
            Self::Unknown => false,
            Self::Bool => matches!(json, "true" | "false"),
            Self::Integer { bits } => {
                *bits = bits_of(json)?.max(*bits);
                true
            }
            Self::Float => is_number(json) && bits_of(json).is_none_or(|bits| bits <= FLOAT_BITS),
            Self::Decimal { whole, places, written_places } => {
                let (before, after) = Number::parse(text?)?.widths();
                let written = text?.bytes().skip_while(|byte| *byte != b'.').skip(1).take_while(u8::is_ascii_digit);
                (*whole, *places) = (before.max(*whole), after.max(*places));
                *written_places = (written.count() as i64).max(*written_places);
                // Even for zero, DuckDB parses no larger exponent.
                text?.split_once(['e', 'E']).is_none_or(|(_, exponent)| exponent.parse::<i16>().is_ok())
            }
            Self::Text => text.is_some(),
            Self::Time { has_nanos, is_far } => {
                let Scalar::Time(seconds, nanos) = Scalar::read(&Shape::Time, json)? else { return None };
                *has_nanos |= nanos % 1_000 != 0;
                *is_far |= seconds.abs() > NEAR_SECONDS;
                text?.ends_with('Z') && !(*has_nanos && *is_far)
            }
            Self::Date => text?.len() == "1970-01-01".len() && Scalar::read(&Shape::Date, json).is_some(),
            Self::Duration => is_duration(text?),
            Self::List(item) => {
                serde_json::from_str::<Vec<&RawValue>>(json).ok()?.into_iter().for_each(|json| item.widen(json.get()));
                true
            }
            Self::Map(value) => {
                Members::parse(json)?.iter().for_each(|(_, json)| value.widen(json));
                true
            }
            Self::Record(fields) => fields.widen(json).is_some(),
            Self::Json => true,
        };
        fits.then_some(())
    }
}

impl View {
    /// Returns the declared type of a whole value.
    pub(crate) fn kind(&self) -> Kind {
        Declared { view: self, parents: Vec::new(), composites: 0 }.kind(0)
    }
}

/// Unfolds the shapes of a view into a tree.
struct Declared<'a> {
    view: &'a View,
    parents: Vec<&'a Shape>,
    composites: usize,
}

impl<'a> Declared<'a> {
    fn kind(&mut self, at: usize) -> Kind {
        let shape = self.view.required(at).0;
        match shape {
            Shape::Any | Shape::Unordered | Shape::Optional(_) => Kind::Unknown,
            Shape::Bool => Kind::Bool,
            Shape::Integer => Kind::Integer { bits: 0 },
            Shape::Float => Kind::Float,
            Shape::Decimal => Kind::Decimal { whole: 0, places: 0, written_places: 0 },
            // A UUID is often the key of another agent. A join with all keys works only between texts.
            Shape::Text | Shape::Secret | Shape::Uuid => Kind::Text,
            Shape::Time => Kind::Time { has_nanos: false, is_far: false },
            Shape::Date => Kind::Date,
            Shape::Duration => Kind::Duration,
            Shape::Enum(variants) => {
                let mut kind = Kind::Unknown;
                variants.iter().for_each(|json| kind.widen(json));
                kind
            }
            Shape::List(item) => self.inside(shape, |inner| Kind::List(inner.kind(*item).into())),
            Shape::Map(value) => self.inside(shape, |inner| Kind::Map(inner.kind(*value).into())),
            Shape::Record(fields) => self.inside(shape, |inner| Kind::Record(inner.columns(fields))),
        }
    }

    fn inside(&mut self, shape: &'a Shape, unfold: impl FnOnce(&mut Self) -> Kind) -> Kind {
        let is_recursive = self.parents.iter().any(|parent| std::ptr::eq(*parent, shape));
        if is_recursive || self.parents.len() == MAX_LEVELS || self.composites == MAX_COMPOSITES {
            return Kind::Json;
        }
        self.composites += 1;
        self.parents.push(shape);
        let kind = unfold(self);
        self.parents.pop();
        kind
    }

    fn columns(&mut self, fields: &[Field]) -> Columns {
        let mut columns = Columns::default();
        for field in fields {
            columns.push(&field.name, self.kind(field.shape));
        }
        columns
    }
}

fn is_number(json: &str) -> bool {
    json.starts_with(|first: char| first == '-' || first.is_ascii_digit())
}

/// Returns `None` unless the JSON is an integer.
fn bits_of(json: &str) -> Option<u32> {
    let bits = |number: i128| i128::BITS - number.max(!number).leading_zeros();
    (is_number(json) && !json.contains(['.', 'e', 'E'])).then(|| json.parse().map_or(i128::BITS, bits))
}

/// Whether the text has the form of `-P1Y2DT3H4M5.000006S`, in which each part is optional.
fn is_duration(text: &str) -> bool {
    let has_only = |mut rest: &str, units: &str| {
        for unit in units.chars() {
            let Some((number, after)) = rest.split_once(unit) else { continue };
            let (whole, fraction) = number.split_once('.').filter(|_| unit == 'S').unwrap_or((number, "0"));
            let is_digits = |digits: &str| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
            if !is_digits(whole) || !is_digits(fraction) || fraction.len() > 6 {
                return false;
            }
            rest = after;
        }
        rest.is_empty()
    };
    let Some(parts) = text.strip_prefix("-P").or(text.strip_prefix('P')) else { return false };
    let (date, time) = parts.split_once('T').unwrap_or((parts, ""));
    has_only(date, "YD") && has_only(time, "HMS")
}

#[cfg(test)]
mod tests {
    use super::super::Missing;
    use super::*;

    fn declared(shapes: Vec<Shape>) -> Kind {
        View { shapes, show: |_| Ok(None), is_stored: false }.kind()
    }

    fn record(shapes: impl IntoIterator<Item = usize>) -> Shape {
        let field = |(at, shape): (usize, usize)| {
            let (name, missing) = (format!("f{at}"), Missing::Invalid);
            Field { stored: name.clone(), name, former: Vec::new(), shape, readable_since: 0, missing }
        };
        Shape::Record(shapes.into_iter().enumerate().map(field).collect())
    }

    #[test]
    fn a_type_grows_until_it_holds_each_value() {
        let rows = [
            (Shape::Integer, "[null, -9223372036854775808, 9223372036854775807]", Kind::Integer { bits: 63 }),
            (Shape::Integer, "[9223372036854775808, 0]", Kind::Integer { bits: 64 }),
            (Shape::Integer, "[170141183460469231731687303715884105728]", Kind::Integer { bits: 128 }),
            (Shape::Integer, r#"["7"]"#, Kind::Json),
            (Shape::Float, "[1, 0.5, 1e300]", Kind::Float),
            (Shape::Float, "[0.5, 9007199254740993]", Kind::Json),
            (
                Shape::Decimal,
                r#"["1E+3", "-0.5000", "25e-2"]"#,
                Kind::Decimal { whole: 4, places: 2, written_places: 4 },
            ),
            (Shape::Decimal, r#"["1", "NaN"]"#, Kind::Text),
            (Shape::Decimal, r#"["0E-1000026"]"#, Kind::Text),
            (Shape::Time, r#"["1969-12-31T23:59:59.000000001Z"]"#, Kind::Time { has_nanos: true, is_far: false }),
            (Shape::Time, r#"["1969-12-31T23:59:59.000000001Z", "0001-01-01T00:00:00.000000Z"]"#, Kind::Text),
            (Shape::Date, r#"["2026-02-01", "01-02-2026"]"#, Kind::Text),
            (Shape::Duration, r#"["-P1Y35DT2H3M0.000001S", "PT0S", "P1D"]"#, Kind::Duration),
            (Shape::Duration, r#"["P1M"]"#, Kind::Text),
            (Shape::Any, r#"[null, "2026-02-01"]"#, Kind::Text),
            (Shape::Any, "[1, 0.5]", Kind::Float),
            (Shape::Any, "[9007199254740993, 0.5]", Kind::Json),
            (Shape::Any, r#"["1", 1]"#, Kind::Json),
            (Shape::Enum(vec!["1".into(), "2".into()]), "[]", Kind::Integer { bits: 2 }),
        ];
        for (shape, values, expected) in rows {
            let mut kind = declared(vec![Shape::List(1), shape]);
            kind.widen(values);
            assert_eq!(kind, Kind::List(expected.into()), "{values}");
        }
    }

    #[test]
    fn types_that_refer_to_each_other_stay_small() {
        let named = vec![("f0".to_owned(), Kind::List(Kind::Json.into()))];
        assert_eq!(declared(vec![record([1]), Shape::List(0)]), Kind::Record(Columns { named, has_more: false }));
        let tangle = format!("{:?}", declared(vec![record(0..20); 20]));
        assert_eq!(tangle.matches("Record").count(), MAX_COMPOSITES);
    }

    #[test]
    fn undeclared_fields_are_listed_up_to_a_limit() {
        let mut columns = Columns::default();
        for number in 0..=MAX_FIELDS {
            assert!(!columns.has_more);
            columns.widen(&format!(r#"{{"{number}":true}}"#)).unwrap();
        }
        assert_eq!((columns.named.len(), &columns.named[0].1, columns.has_more), (MAX_FIELDS, &Kind::Bool, true));
    }
}
