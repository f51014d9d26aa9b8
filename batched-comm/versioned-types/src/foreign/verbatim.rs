//! [`Verbatim`]: a foreign value that stays encoded in memory.

use std::any::type_name;
use std::fmt;
use std::ops::Deref;

use serde::de::value::Error;
use serde::de::{self, Deserialize, DeserializeOwned, Deserializer, Visitor};
use serde::ser::{Serialize, Serializer};

/// Wraps a type that holds its own MessagePack. A foreign field of this type is copied, without parsing or checks.
/// The `Serialize` of `T` must fail for invalid bytes.
///
/// Formats that are not human-readable get the bytes. All other formats get the value that `T` represents.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Verbatim<T>(T);

impl<T> Deref for Verbatim<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Serialize + AsRef<[u8]>> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return self.0.serialize(serializer);
        }
        serializer.serialize_bytes(self.0.as_ref())
    }
}

impl<'de, T: Deserialize<'de> + From<Vec<u8>>> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return T::deserialize(deserializer).map(Self);
        }
        deserializer.deserialize_bytes(BytesVisitor).map(|bytes| Self(T::from(bytes)))
    }
}

/// Whether `T` is a [`Verbatim`]. This compares names, because foreign types have only serde's traits. A `Verbatim`
/// that is not recognized, such as one inside a `Vec`, is converted like any value, and gets the same bytes.
pub(super) fn is_verbatim<T>() -> bool {
    type_name::<Verbatim<()>>().strip_suffix("()>").is_some_and(|start| type_name::<T>().starts_with(start))
}

/// Copies the bytes of a [`Verbatim`] into an empty buffer.
pub(super) fn write(value: &impl Serialize, bytes: &mut Vec<u8>) -> Result<(), rmp_serde::encode::Error> {
    value.serialize(&mut rmp_serde::Serializer::new(&mut *bytes))?;
    // Remove MessagePack's header for binary data: a marker, and a length of 1, 2 or 4 bytes.
    let header_bytes = match bytes.first() {
        Some(0xc4) => 2,
        Some(0xc5) => 3,
        Some(0xc6) => 5,
        _ => return Err(serde::ser::Error::custom("the value has not written its bytes")),
    };
    bytes.drain(..header_bytes);
    Ok(())
}

/// Creates a [`Verbatim`] with a copy of the bytes.
pub(super) fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    T::deserialize(BytesSource(bytes))
}

struct BytesSource<'a>(&'a [u8]);

impl<'de> Deserializer<'de> for BytesSource<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(self.0)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

struct BytesVisitor;

impl Visitor<'_> for BytesVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the bytes of an encoded value")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
        Ok(bytes.to_vec())
    }
}
