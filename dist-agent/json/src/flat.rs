//! [`FlatJson`]: a JSON value that a module only stores and returns.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use dist_agent_core::agent::versions::foreign::{self, Verbatim};
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::ser::{self, Serialize, SerializeMap, SerializeSeq, Serializer};
use serde_json::Value;

use super::{losses, message_pack};

/// `null` in MessagePack.
const NULL: u8 = 0xc0;

/// A small object fits into buffers of these sizes, so that they need not grow.
const INITIAL_TOKENS: usize = 16;
const INITIAL_TEXT_BYTES: usize = 128;

/// Whether [`Value`] sorts members, and keeps numbers in 64 bits. Any crate of a program can change that, with
/// serde_json's features `preserve_order` and `arbitrary_precision`.
pub(crate) static HAS_DEFAULT_FEATURES: LazyLock<bool> = LazyLock::new(|| {
    let written = serde_json::from_str::<Value>(r#"{"b":1.00,"a":0}"#).and_then(|value| serde_json::to_string(&value));
    written.is_ok_and(|text| text == r#"{"a":0,"b":1.0}"#)
});

/// Any JSON value, in its stored form. Rows, commands and answers pass it on by copying its bytes. A [`Value`] instead
/// allocates each string, and over 600 bytes for each object.
///
/// Both types must be serialized to the same bytes. Earlier releases read these bytes as a `Value`, and a retried
/// command must keep its fingerprint.
pub type FlatJson = Verbatim<StoredJson>;

/// The MessagePack of a JSON value. It is checked when it is written as text, or as a row of its own.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredJson(Vec<u8>);

/// A parsed value. MessagePack cannot be written while parsing, because lengths come first, and members are sorted.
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

impl StoredJson {
    /// The size of the value in its stored form.
    pub fn stored_bytes(&self) -> usize {
        self.0.len()
    }
}

impl Default for StoredJson {
    fn default() -> Self {
        Self(vec![NULL])
    }
}

impl From<Vec<u8>> for StoredJson {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl AsRef<[u8]> for StoredJson {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for StoredJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

impl Serialize for StoredJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if *HAS_DEFAULT_FEATURES {
            return message_pack::transcode(&self.0, serializer);
        }
        foreign::decode::<Value>(&self.0).map_err(<S::Error as ser::Error>::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for StoredJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !*HAS_DEFAULT_FEATURES {
            return foreign::encode(&Value::deserialize(deserializer)?).map(Self).map_err(de::Error::custom);
        }
        let mut buffers =
            Buffers { tokens: Vec::with_capacity(INITIAL_TOKENS), text: String::with_capacity(INITIAL_TEXT_BYTES) };
        deserializer.deserialize_any(Appender(&mut buffers))?;
        foreign::encode_unchecked(&buffers.part_from(0)).map(Self).map_err(de::Error::custom)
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

    /// Writes the members in the order of their names.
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
        let numbers = Vec::from_iter((0..63).flat_map(|bit| [1_i64 << bit, -(1_i64 << bit), -(1_i64 << bit) - 1]));
        let texts = [31, 32, 255, 256, 65_536].map(|length| "x".repeat(length));
        let all_widths = serde_json::to_string(&(numbers, texts, vec![true; 65_536])).unwrap();
        for text in [
            all_widths.as_str(),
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
            assert!(decode::<Value>(&bytes).is_err() && !can_become_row(&bytes), "{bytes:?}");
        }
        for levels in [159, 160, 100_000] {
            let bytes = [vec![0x91_u8; levels], vec![NULL]].concat();
            assert_eq!(can_become_row(&bytes), levels == 159);
        }
    }

    fn can_become_row(bytes: &[u8]) -> bool {
        encode(&decode::<FlatJson>(bytes).unwrap()).is_ok()
    }

    #[test]
    fn a_row_becomes_text_with_one_allocation() {
        let text = format!("[{}]", [r#"{"from":"ann","tags":["a","b"],"to":{"room":7}}"#; 100].join(","));
        let stored = encode(&serde_json::from_str::<FlatJson>(&text).unwrap()).unwrap();
        let mut written = Vec::<u8>::with_capacity(text.len());
        let counted = allocation_counter::measure(|| {
            serde_json::to_writer(&mut written, &decode::<FlatJson>(&stored).unwrap()).unwrap();
        });
        assert_eq!(written, text.as_bytes());
        assert!(counted.count_total <= 1, "{counted:?}");
    }
}
