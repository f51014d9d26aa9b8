//! Passes a JSON value that is stored as MessagePack to a serializer, in one pass and without allocations.

use std::cell::Cell;

use serde::ser::{Error, Serialize, SerializeMap, SerializeSeq, Serializer};

/// The maximum number of nested arrays and objects. The reader of foreign values has the same limit.
const MAX_LEVELS: usize = 159;

/// Serializes the value at the start of `bytes`. Fails if the value is invalid, or JSON cannot express it.
pub(crate) fn transcode<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    Reader { rest: &Cell::new(bytes), levels_left: MAX_LEVELS }.serialize(serializer)
}

/// Each serialization of a reader consumes one value.
struct Reader<'a, 'b> {
    rest: &'a Cell<&'b [u8]>,
    levels_left: usize,
}

/// A scalar, or the length of an array or object.
enum Head<'a> {
    Null,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Text(&'a str),
    Array(usize),
    Object(usize),
}

impl<'b> Reader<'_, 'b> {
    fn take(&self, count: usize) -> Option<&'b [u8]> {
        let (taken, rest) = self.rest.get().split_at_checked(count)?;
        self.rest.set(rest);
        Some(taken)
    }

    /// Reads a big-endian number of `2^power` bytes.
    fn number(&self, power: u8) -> Option<u64> {
        Some(self.take(1_usize << power)?.iter().fold(0_u64, |number, byte| (number << 8) | u64::from(*byte)))
    }

    /// Reads a length. Serializers may reserve memory for it, so it must not exceed the remaining bytes.
    fn length(&self, power: u8) -> Option<usize> {
        usize::try_from(self.number(power)?).ok().filter(|length| *length <= self.rest.get().len())
    }

    fn text(&self, length: usize) -> Option<Head<'b>> {
        std::str::from_utf8(self.take(length)?).ok().map(Head::Text)
    }

    /// The markers are those of MessagePack's specification.
    fn head(&self) -> Option<Head<'b>> {
        let marker = self.take(1)?[0];
        Some(match marker {
            0x00..=0x7f => Head::Unsigned(u64::from(marker)),
            0x80..=0x8f => Head::Object(usize::from(marker - 0x80)),
            0x90..=0x9f => Head::Array(usize::from(marker - 0x90)),
            0xa0..=0xbf => self.text(usize::from(marker - 0xa0))?,
            0xc0 => Head::Null,
            0xc2 | 0xc3 => Head::Bool(marker == 0xc3),
            0xca => Head::Float(f64::from(f32::from_bits(self.number(2)? as u32))),
            0xcb => Head::Float(f64::from_bits(self.number(3)?)),
            0xcc..=0xcf => Head::Unsigned(self.number(marker - 0xcc)?),
            0xd0 => Head::Signed(i64::from(self.number(0)? as i8)),
            0xd1 => Head::Signed(i64::from(self.number(1)? as i16)),
            0xd2 => Head::Signed(i64::from(self.number(2)? as i32)),
            0xd3 => Head::Signed(self.number(3)? as i64),
            0xd9..=0xdb => self.text(self.length(marker - 0xd9)?)?,
            0xdc | 0xdd => Head::Array(self.length(marker - 0xdc + 1)?),
            0xde | 0xdf => Head::Object(self.length(marker - 0xde + 1)?),
            0xe0..=0xff => Head::Signed(i64::from(marker as i8)),
            _ => return None,
        })
    }

    fn nested(&self) -> Option<Self> {
        Some(Self { rest: self.rest, levels_left: self.levels_left.checked_sub(1)? })
    }
}

impl Serialize for Reader<'_, '_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let invalid = || S::Error::custom(format!("the bytes are not a JSON value of at most {MAX_LEVELS} levels"));
        match self.head().ok_or_else(invalid)? {
            Head::Null => serializer.serialize_unit(),
            Head::Bool(value) => serializer.serialize_bool(value),
            Head::Unsigned(value) => serializer.serialize_u64(value),
            Head::Signed(value) => serializer.serialize_i64(value),
            Head::Float(value) => serializer.serialize_f64(value),
            Head::Text(value) => serializer.serialize_str(value),
            Head::Array(length) => {
                let item = self.nested().ok_or_else(invalid)?;
                let mut array = serializer.serialize_seq(Some(length))?;
                for _ in 0..length {
                    array.serialize_element(&item)?;
                }
                array.end()
            }
            Head::Object(length) => {
                let value = self.nested().ok_or_else(invalid)?;
                let mut object = serializer.serialize_map(Some(length))?;
                for _ in 0..length {
                    let Some(Head::Text(name)) = self.head() else { return Err(invalid()) };
                    object.serialize_entry(name, &value)?;
                }
                object.end()
            }
        }
    }
}
