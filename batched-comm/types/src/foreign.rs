//! Stores *foreign* types: those that have only serde's traits. The format is MessagePack with the names of fields, so
//! a type can read its earlier values as it would from JSON. Unlike JSON, it also keeps NaN, and keys that are no text.

use rkyv::rancor::{Fallible, Source};
use rkyv::ser::{Allocator, Writer};
use rkyv::vec::{ArchivedVec, VecResolver};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum nesting of a value. It exceeds that of JSON requests, and protects the stack.
const MAX_DEPTH: usize = 160;

/// The wrapper for a field or a row of a foreign type.
#[derive(Debug, Clone, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Foreign;

/// The requirements of `#[foreign]`.
#[diagnostic::on_unimplemented(
    message = "a `#[foreign]` type needs `Serialize`, `Deserialize`, `Clone`, `PartialEq` and `Debug`: derive them for `{Self}`",
    note = "if the type is from another crate, enable that crate's feature `serde`"
)]
pub trait ForeignType {}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned + Clone + PartialEq + std::fmt::Debug> ForeignType for T {}

/// A foreign value cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
#[error("a value of the `#[foreign]` type {0} cannot be {1}: {2}")]
pub struct ForeignError(&'static str, &'static str, String);

/// Encodes a value. Fails unless the value can be decoded again, because the data around it would be unreadable from then on.
pub fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, ForeignError> {
    let mut bytes = Vec::new();
    let written = value.serialize(&mut rmp_serde::Serializer::new(&mut bytes).with_struct_map().with_human_readable());
    written.map_err(|error| ForeignError(std::any::type_name::<T>(), "written", error.to_string()))?;
    decode::<T>(&bytes).map(|_| bytes)
}

/// Decodes a value.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ForeignError> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
    reader.set_max_depth(MAX_DEPTH);
    T::deserialize(&mut reader).map_err(|error| ForeignError(std::any::type_name::<T>(), "read", error.to_string()))
}

impl<T> ArchiveWith<T> for Foreign {
    type Archived = ArchivedVec<u8>;
    type Resolver = (usize, VecResolver);

    fn resolve_with(_: &T, (length, resolver): Self::Resolver, out: rkyv::Place<Self::Archived>) {
        ArchivedVec::resolve_from_len(length, resolver, out);
    }
}

impl<T, S> SerializeWith<T, S> for Foreign
where
    T: Serialize + DeserializeOwned,
    S: Fallible<Error: Source> + Allocator + Writer + ?Sized,
{
    fn serialize_with(value: &T, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
        let bytes = encode(value).map_err(S::Error::new)?;
        Ok((bytes.len(), ArchivedVec::serialize_from_slice(&bytes, serializer)?))
    }
}

impl<T: DeserializeOwned, D: Fallible<Error: Source> + ?Sized> DeserializeWith<ArchivedVec<u8>, T, D> for Foreign {
    fn deserialize_with(bytes: &ArchivedVec<u8>, _: &mut D) -> Result<T, D::Error> {
        decode(bytes).map_err(D::Error::new)
    }
}
