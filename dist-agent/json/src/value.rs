//! [`Json`]: any JSON value as a type that can be replicated. It is stored as a tree, not as text.

use std::borrow::Cow;

use dist_agent_core::generated::schemars::{JsonSchema, Schema, SchemaGenerator};
use rafted_value::rkyv;
use serde::de::{self, Deserialize, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, Serializer};

use crate::flat;

/// Any JSON value. Values are compared by meaning, not by text: the order of an object's members does not matter, and 1
/// equals 1.0.
#[derive(Debug, Clone, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[rkyv(crate = rkyv)]
// A recursive type must state its bounds explicitly, because `omit_bounds` stops rkyv from deriving them from the
// fields.
#[rkyv(serialize_bounds(__S: rkyv::ser::Writer + rkyv::ser::Allocator, __S::Error: rkyv::rancor::Source))]
#[rkyv(deserialize_bounds(__D::Error: rkyv::rancor::Source))]
#[rkyv(bytecheck(bounds(__C: rkyv::validation::ArchiveContext, __C::Error: rkyv::rancor::Source)))]
pub enum Json {
    /// `null`
    Null,
    /// `true` or `false`
    Bool(bool),
    /// A whole number of 0 or more.
    Unsigned(u64),
    /// A whole number below 0.
    Negative(i64),
    /// Any other number.
    Float(f64),
    /// A string.
    String(String),
    /// An array.
    Array(#[rkyv(omit_bounds)] Vec<Json>),
    /// An object. Its members are sorted by name, and the names are unique.
    Object(#[rkyv(omit_bounds)] Vec<(String, Json)>),
}

impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::Bool(one), Self::Bool(two)) => one == two,
            (Self::Unsigned(one), Self::Unsigned(two)) => one == two,
            (Self::Negative(one), Self::Negative(two)) => one == two,
            (Self::Float(one), Self::Float(two)) => one == two,
            (Self::Float(float), whole) | (whole, Self::Float(float)) => whole.is_whole(*float),
            (Self::String(one), Self::String(two)) => one == two,
            (Self::Array(one), Self::Array(two)) => one == two,
            (Self::Object(one), Self::Object(two)) => one == two,
            _ => false,
        }
    }
}

impl Json {
    /// Whether `self` is an integer that is exactly equal to `float`.
    fn is_whole(&self, float: f64) -> bool {
        // A cast from a float truncates and saturates, so cast the result back, and compare it with `float`. That
        // misses one case: 2^64 saturates to `u64::MAX`, which rounds back to 2^64. The comparison with `TWO_TO_64`
        // excludes this case.
        match self {
            Self::Unsigned(whole) => float < TWO_TO_64 && float as u64 == *whole && (float as u64) as f64 == float,
            Self::Negative(whole) => float as i64 == *whole && (float as i64) as f64 == float,
            _ => false,
        }
    }
}

const TWO_TO_64: f64 = 18_446_744_073_709_551_616.0;

impl From<serde_json::Value> for Json {
    fn from(value: serde_json::Value) -> Self {
        match value {
            serde_json::Value::Null => Self::Null,
            serde_json::Value::Bool(value) => Self::Bool(value),
            serde_json::Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(whole), _) => Self::Unsigned(whole),
                (None, Some(whole)) => Self::Negative(whole),
                // serde_json reads any other number as a float.
                (None, None) => number.as_f64().map_or(Self::Null, Self::Float),
            },
            serde_json::Value::String(value) => Self::String(value),
            serde_json::Value::Array(values) => Self::Array(values.into_iter().map(Self::from).collect()),
            serde_json::Value::Object(members) => {
                let mut members: Vec<(String, Self)> =
                    members.into_iter().map(|(name, value)| (name, value.into())).collect();
                members.sort_by(|(one, _), (two, _)| one.cmp(two));
                Self::Object(members)
            }
        }
    }
}

impl From<Json> for serde_json::Value {
    fn from(json: Json) -> Self {
        // This cannot fail, because all keys are strings.
        serde_json::to_value(json).unwrap_or_default()
    }
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if *flat::HAS_DEFAULT_FEATURES {
            deserializer.deserialize_any(JsonVisitor)
        } else {
            through_value(deserializer)
        }
    }
}

fn through_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Json, D::Error> {
    serde_json::Value::deserialize(deserializer).map(Json::from)
}

/// Gives the same result as [`through_value`], without building a second, much larger tree.
struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = Json;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("any valid JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_none<E: de::Error>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Bool(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Json, E> {
        Ok(Json::Unsigned(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Json, E> {
        Ok(u64::try_from(value).map_or(Json::Negative(value), Json::Unsigned))
    }

    fn visit_u128<E: de::Error>(self, value: u128) -> Result<Json, E> {
        through_value(IntoDeserializer::<E>::into_deserializer(value))
    }

    fn visit_i128<E: de::Error>(self, value: i128) -> Result<Json, E> {
        through_value(IntoDeserializer::<E>::into_deserializer(value))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Json, E> {
        Ok(if value.is_finite() { Json::Float(value) } else { Json::Null })
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Json, E> {
        Ok(Json::String(value.to_owned()))
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Json, D::Error> {
        deserializer.deserialize_any(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Json, A::Error> {
        let mut values = Vec::new();
        while let Some(value) = items.next_element::<Json>()? {
            values.push(value);
        }
        Ok(Json::Array(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Json, A::Error> {
        let mut members: Vec<(String, Json)> = Vec::new();
        while let Some(member) = entries.next_entry()? {
            members.push(member);
        }
        // If a name is repeated, keep its last value. The sort is stable.
        members.reverse();
        members.sort_by(|(one, _), (two, _)| one.cmp(two));
        members.dedup_by(|(one, _), (two, _)| one == two);
        Ok(Json::Object(members))
    }
}

impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_unit(),
            Self::Bool(value) => serializer.serialize_bool(*value),
            Self::Unsigned(value) => serializer.serialize_u64(*value),
            Self::Negative(value) => serializer.serialize_i64(*value),
            Self::Float(value) => serializer.serialize_f64(*value),
            Self::String(value) => serializer.serialize_str(value),
            Self::Array(values) => serializer.collect_seq(values),
            Self::Object(members) => serializer.collect_map(members.iter().map(|(name, value)| (name, value))),
        }
    }
}

impl JsonSchema for Json {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Json".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        true.into()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn json(text: &str) -> Json {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn text_and_archive_read_back() {
        let texts = [
            "null",
            "true",
            "0",
            "18446744073709551615",
            "-9223372036854775808",
            "0.5",
            "1e300",
            r#""a\u0000\"é""#,
            "[]",
            "{}",
            r#"[1,[2,[3,{"a":[null]}]]]"#,
            r#"{"a":1,"b":{"c":[true,false]}}"#,
        ];
        for text in texts {
            let value = json(text);
            assert_eq!(json(&serde_json::to_string(&value).unwrap()), value, "{text}");
            let bytes = rafted_value::encode(&value).unwrap();
            assert_eq!(rafted_value::decode::<Json>(&bytes).unwrap(), value, "{text}");
        }
    }

    #[test]
    fn parsing_gives_the_same_variants_as_converting_a_value() {
        let text = r#"{"b":1,"é":[0,-0,-1,1.0,1e300,18446744073709551615],"a":{"z":null,"":true},"b":"last"}"#;
        let converted = Json::from(serde_json::from_str::<serde_json::Value>(text).unwrap());
        assert_eq!(format!("{:?}", json(text)), format!("{converted:?}"));
    }

    #[test]
    fn fractions_are_read_to_their_last_bit() {
        let mut random = StdRng::seed_from_u64(7);
        let random = (0..10_000).map(|_| f64::from_bits(random.random())).filter(|float| float.is_finite());
        // Also include fractions that look like prices and coordinates.
        for float in random.chain([9.204938554384977, 0.1 + 0.2]).chain((1..5_000).map(|part| f64::from(part) / 77.0)) {
            let read = json(&serde_json::to_string(&Json::Float(float)).unwrap());
            assert_eq!(read, Json::Float(float), "{float:e}");
        }
    }

    #[test]
    fn values_are_compared_and_not_texts() {
        let equal = [
            ("1", "1.0"),
            ("-3", "-3.0"),
            ("0", "-0.0"),
            (r#"{"a":1,"b":[2]}"#, r#" { "b" : [2.0], "a" : 1 } "#),
            (r#""A""#, r#""\u0041""#),
        ];
        for (one, two) in equal {
            assert_eq!(json(one), json(two));
            assert_eq!(json(two), json(one));
        }
        let different = [
            ("1", "1.5"),
            ("1", r#""1""#),
            ("0", "false"),
            ("null", "0"),
            ("[1,2]", "[2,1]"),
            (r#"{"a":1}"#, r#"{"a":1,"b":null}"#),
            ("18446744073709551615", "18446744073709551616"),
            ("9007199254740993", "9007199254740992.0"),
        ];
        for (one, two) in different {
            assert_ne!(json(one), json(two));
            assert_ne!(json(two), json(one));
        }
    }

    #[test]
    fn too_deep_a_value_is_an_error_and_not_a_crash() {
        let text = "[".repeat(100_000);
        assert!(serde_json::from_str::<Json>(&text).is_err());
    }
}
