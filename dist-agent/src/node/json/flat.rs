//! [`FlatJson`]: a JSON value that a module only stores and returns.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, SerializeMap, SerializeSeq, Serializer};
use serde_json::Value;

use super::losses;

/// A small object fits into buffers of these sizes, so that they need not grow.
const INITIAL_TOKENS: usize = 16;
const INITIAL_TEXT_BYTES: usize = 128;

/// Whether [`Value`] sorts members, and keeps numbers in 64 bits. Any crate of a program can change that, with
/// serde_json's features `preserve_order` and `arbitrary_precision`.
static HAS_DEFAULT_FEATURES: LazyLock<bool> = LazyLock::new(|| {
    let written = serde_json::from_str::<Value>(r#"{"b":1.00,"a":0}"#).and_then(|value| serde_json::to_string(&value));
    written.is_ok_and(|text| text == r#"{"a":0,"b":1.0}"#)
});

/// Any JSON value, in two buffers. A [`Value`] instead allocates each string, and over 600 bytes for each object.
///
/// Both types must be serialized to the same bytes. Earlier releases read these bytes as a `Value`, and a retried
/// command must keep its fingerprint.
#[derive(Debug, Clone)]
pub struct FlatJson(Content);

#[derive(Debug, Clone)]
enum Content {
    Flat(Buffers),
    /// Parsing gives a tree only without [`HAS_DEFAULT_FEATURES`].
    Tree(Value),
}

#[derive(Debug, Clone)]
struct Buffers {
    /// The tokens of one value, in the order of the input.
    tokens: Vec<Token>,
    /// All strings and names, without separators.
    text: String,
}

#[derive(Debug, Clone, Copy)]
enum Token {
    Null,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    /// The start and the end of a string in [`Buffers::text`].
    Text(u32, u32),
    /// An array, whose items take this many following tokens.
    Array(usize),
    /// An object, whose alternating names and values take this many following tokens.
    Object(usize),
}

impl FlatJson {
    /// Estimates the size of the value's JSON text.
    pub(crate) fn estimated_bytes(&self) -> usize {
        let Content::Flat(buffers) = &self.0 else { return self.to_string().len() };
        let sizes = buffers.tokens.iter().map(|token| match token {
            Token::Text(..) | Token::Array(_) | Token::Object(_) => 2,
            _ => 2 + size_of::<f64>(),
        });
        buffers.text.len() + sizes.sum::<usize>()
    }
}

impl Default for FlatJson {
    fn default() -> Self {
        Self(Content::Tree(Value::Null))
    }
}

impl fmt::Display for FlatJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

impl PartialEq for FlatJson {
    fn eq(&self, other: &Self) -> bool {
        serde_json::to_vec(self).ok() == serde_json::to_vec(other).ok()
    }
}

impl Serialize for FlatJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Content::Flat(buffers) => buffers.part_from(0).serialize(serializer),
            Content::Tree(value) => value.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for FlatJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !*HAS_DEFAULT_FEATURES {
            return Value::deserialize(deserializer).map(|value| Self(Content::Tree(value)));
        }
        let mut buffers =
            Buffers { tokens: Vec::with_capacity(INITIAL_TOKENS), text: String::with_capacity(INITIAL_TEXT_BYTES) };
        deserializer.deserialize_any(Appender(&mut buffers))?;
        Ok(Self(Content::Flat(buffers)))
    }
}

impl Buffers {
    /// Returns the value that begins at the token `first`, and ends at the last token.
    fn part_from(&self, first: usize) -> Part<'_> {
        Part { tokens: &self.tokens[first..], text: &self.text }
    }
}

/// One value inside [`Buffers`]. It has at least one token.
#[derive(Clone, Copy)]
struct Part<'a> {
    tokens: &'a [Token],
    text: &'a str,
}

impl<'a> Part<'a> {
    fn text(self) -> Option<&'a str> {
        let Token::Text(start, end) = self.tokens[0] else { return None };
        Some(&self.text[start as usize..end as usize])
    }

    /// Returns the items of an array, or the names and values of an object.
    fn children(self) -> impl Iterator<Item = Part<'a>> {
        let (mut rest, text) = (&self.tokens[1..], self.text);
        std::iter::from_fn(move || {
            let (tokens, later) = match *rest.first()? {
                Token::Array(inner) | Token::Object(inner) => rest.split_at(1 + inner),
                _ => rest.split_at(1),
            };
            rest = later;
            Some(Part { tokens, text })
        })
    }

    fn members(self) -> impl Iterator<Item = (&'a str, Part<'a>)> {
        let mut children = self.children();
        std::iter::from_fn(move || Some((children.next()?.text()?, children.next()?)))
    }

    fn serialize_array<S: Serializer>(self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut array = serializer.serialize_seq(Some(self.children().count()))?;
        for item in self.children() {
            array.serialize_element(&item)?;
        }
        array.end()
    }

    /// Writes the members in the order of their names. Stored objects already have that order.
    fn serialize_object<S: Serializer>(self, serializer: S) -> Result<S::Ok, S::Error> {
        if !self.members().is_sorted_by(|one, next| one.0 < next.0) {
            let mut sorted: BTreeMap<&str, Part<'_>> = BTreeMap::new();
            sorted.extend(self.members());
            return sorted.serialize(serializer);
        }
        let mut object = serializer.serialize_map(Some(self.children().count() / 2))?;
        for (name, value) in self.members() {
            object.serialize_entry(name, &value)?;
        }
        object.end()
    }
}

impl Serialize for Part<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.tokens[0] {
            Token::Null => serializer.serialize_unit(),
            Token::Bool(value) => serializer.serialize_bool(value),
            Token::Unsigned(value) => serializer.serialize_u64(value),
            Token::Signed(value) => serializer.serialize_i64(value),
            Token::Float(value) => serializer.serialize_f64(value),
            Token::Text(start, end) => serializer.serialize_str(&self.text[start as usize..end as usize]),
            Token::Array(_) => self.serialize_array(serializer),
            Token::Object(_) => self.serialize_object(serializer),
        }
    }
}

/// Appends one value to the buffers, and returns the index of its first token.
struct Appender<'a>(&'a mut Buffers);

impl Appender<'_> {
    fn push(self, token: Token) -> usize {
        self.0.tokens.push(token);
        self.0.tokens.len() - 1
    }
}

impl<'de> DeserializeSeed<'de> for Appender<'_> {
    type Value = usize;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<usize, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Appender<'_> {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any valid JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<usize, E> {
        Ok(self.push(Token::Null))
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<usize, E> {
        Ok(self.push(Token::Bool(value)))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<usize, E> {
        Ok(self.push(Token::Unsigned(value)))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<usize, E> {
        Ok(self.push(Token::Signed(value)))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<usize, E> {
        Ok(self.push(if value.is_finite() { Token::Float(value) } else { Token::Null }))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<usize, E> {
        // Requests and rows are far smaller than 4 GiB, so the positions fit.
        let start = u32::try_from(self.0.text.len()).map_err(E::custom)?;
        self.0.text.push_str(value);
        let end = u32::try_from(self.0.text.len()).map_err(E::custom)?;
        Ok(self.push(Token::Text(start, end)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<usize, A::Error> {
        let buffers = self.0;
        let first = Appender(buffers).push(Token::Array(0));
        while items.next_element_seed(Appender(buffers))?.is_some() {}
        let inner = buffers.tokens.len() - first - 1;
        buffers.tokens[first] = Token::Array(inner);
        Ok(first)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<usize, A::Error> {
        let buffers = self.0;
        let first = Appender(buffers).push(Token::Object(0));
        let (reserved, mut has_reserved) = (losses::RESERVED_NAME.trim_matches('"'), false);
        while let Some(at) = members.next_key_seed(Appender(buffers))? {
            let Some(name) = buffers.part_from(at).text() else {
                return Err(de::Error::custom("the name of a member must be a string"));
            };
            has_reserved |= name == reserved;
            members.next_value_seed(Appender(buffers))?;
        }
        let inner = buffers.tokens.len() - first - 1;
        buffers.tokens[first] = Token::Object(inner);
        // If sorting moved the reserved name to the front, a `Value` could not read the stored object.
        if has_reserved && buffers.part_from(first).members().all(|(name, _)| name >= reserved) {
            return Err(de::Error::custom(losses::reserved_name_error()));
        }
        Ok(first)
    }
}

#[cfg(test)]
mod tests {
    use dist_agent_core::agent::versions::foreign::{decode, encode};

    use super::*;

    #[test]
    fn a_flat_value_has_the_bytes_and_the_text_of_a_tree() {
        let deep = format!("{}1{}", r#"{"b":0,"a":["#.repeat(62), "]}".repeat(62));
        let wide = format!("{{{}}}", Vec::from_iter((0..300).map(|at| format!(r#""{at}":[{at}]"#))).join(","));
        for text in [
            "null",
            r#""a\u0000\"é\ud83d\ude00""#,
            "[true,false,0,-0,1.0,-1,-33,128,65536,0.1,1e300,18446744073709551615,-9223372036854775808]",
            r#"[[],{},"",[[],[{}]],{"":{}},1]"#,
            r#"{"é":1, "b":{"z":[1,{"y":2,"x":3}],"a":null}, "\u0061":"text", "ab":[], "B":2}"#,
            r#"{"a":1,"a":[2]}"#,
            r#"{"!":1,"$serde_json::private::RawValue":"2"}"#,
            deep.as_str(),
            wide.as_str(),
        ] {
            let flat: FlatJson = serde_json::from_str(text).unwrap();
            let tree: Value = serde_json::from_str(text).unwrap();
            let stored = encode(&tree).unwrap();
            let read: FlatJson = decode(&stored).unwrap();
            assert_eq!(read, flat, "{text}");
            for value in [flat, read] {
                assert_eq!(encode(&value).unwrap(), stored, "{text}");
                assert_eq!(value.to_string(), tree.to_string(), "{text}");
            }
        }
    }

    #[test]
    fn values_that_a_tree_cannot_read_are_refused() {
        let text = r#"{"a":1,"$serde_json::private::RawValue":"2"}"#;
        assert!(serde_json::from_str::<FlatJson>(text).unwrap_err().to_string().contains("is reserved"));
        // In MessagePack: a number as a name, binary data, invalid UTF-8, and a truncated array.
        for bytes in [[0x81_u8, 1, 1], [0xc4, 1, 0], [0xa2, 0xff, 0xff], [0x93, 1, 1]] {
            assert!(decode::<Value>(&bytes).is_err() && decode::<FlatJson>(&bytes).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn reading_a_small_object_takes_two_allocations() {
        let value: FlatJson = serde_json::from_str(r#"{"from":"ann","tags":["a","b"],"to":{"room":7}}"#).unwrap();
        let stored = encode(&value).unwrap();
        let counted = allocation_counter::measure(|| drop(decode::<FlatJson>(&stored).unwrap()));
        assert!(counted.count_total <= 2, "{counted:?}");
    }
}
