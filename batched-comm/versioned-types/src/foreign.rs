//! Stores *foreign* types: those that have only serde's traits. The format is MessagePack with the names of fields, so
//! a type can read its earlier values as it would from JSON. Unlike JSON, it also keeps NaN, and keys that are no text.

mod verbatim;

use std::cell::Cell;

use rkyv::rancor::{Fallible, Source};
use rkyv::ser::{Allocator, Writer};
use rkyv::vec::{ArchivedVec, VecResolver};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::verbatim::is_verbatim;

pub use self::verbatim::Verbatim;

/// Most values fit into a buffer of this size, so that it need not grow.
const INITIAL_BYTES: usize = 256;

thread_local! {
    /// Whether this thread is inside [`transient`].
    static IS_TRANSIENT: Cell<bool> = const { Cell::new(false) };
}

/// The maximum nesting of a value. It exceeds that of JSON requests, and protects the stack.
const MAX_DEPTH: usize = 160;

/// The wrapper for a field or a row of a foreign type.
#[derive(Debug, Clone, PartialEq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Foreign;

/// The requirements of `#[foreign]`.
#[diagnostic::on_unimplemented(
    message = "a `#[foreign]` type needs `Serialize`, `Deserialize`, `Clone`, `PartialEq` and `Debug`: derive them for \
               `{Self}`, or use another type",
    note = "if the type is from another crate, enable that crate's feature `serde`"
)]
pub trait ForeignType {}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned + Clone + PartialEq + std::fmt::Debug> ForeignType for T {}

/// A foreign value cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
#[error("a value of the `#[foreign]` type {0} cannot be {1}: {2}")]
pub struct ForeignError(&'static str, &'static str, String);

impl ForeignError {
    fn new<T>(action: &'static str, error: impl std::fmt::Display) -> Self {
        Self(std::any::type_name::<T>(), action, error.to_string())
    }
}

/// Encodes a value. Fails unless the value can be decoded again, because the data around it would be unreadable from then on.
pub fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, ForeignError> {
    let bytes = encode_unchecked(value)?;
    decode::<T>(&bytes).map(|_| bytes)
}

/// Like [`encode`], but does not try to decode the result. Use it only for a type that always reads its own bytes.
pub fn encode_unchecked<T: Serialize>(value: &T) -> Result<Vec<u8>, ForeignError> {
    let mut bytes = Vec::with_capacity(INITIAL_BYTES);
    let written = value.serialize(&mut rmp_serde::Serializer::new(&mut bytes).with_struct_map().with_human_readable());
    written.map_err(|error| ForeignError::new::<T>("written", error))?;
    Ok(bytes)
}

/// Runs `write`, which encodes a message that is never stored. Its foreign fields are not decoded on trial, so only the
/// recipient notices an unreadable one.
pub fn transient<R>(write: impl FnOnce() -> R) -> R {
    struct Reset(bool);

    impl Drop for Reset {
        fn drop(&mut self) {
            IS_TRANSIENT.set(self.0);
        }
    }

    let _reset = Reset(IS_TRANSIENT.replace(true));
    write()
}

/// Decodes a value.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ForeignError> {
    if is_verbatim::<T>() {
        return verbatim::read(bytes).map_err(|error| ForeignError::new::<T>("read", error));
    }
    let mut reader = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
    reader.set_max_depth(MAX_DEPTH);
    T::deserialize(&mut reader).map_err(|error| ForeignError::new::<T>("read", error))
}

fn encode_field<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, ForeignError> {
    if is_verbatim::<T>() {
        let mut bytes = Vec::with_capacity(INITIAL_BYTES);
        verbatim::write(value, &mut bytes).map_err(|error| ForeignError::new::<T>("written", error))?;
        return Ok(bytes);
    }
    if IS_TRANSIENT.get() { encode_unchecked(value) } else { encode(value) }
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
        let bytes = encode_field(value).map_err(S::Error::new)?;
        Ok((bytes.len(), ArchivedVec::serialize_from_slice(&bytes, serializer)?))
    }
}

impl<T: DeserializeOwned, D: Fallible<Error: Source> + ?Sized> DeserializeWith<ArchivedVec<u8>, T, D> for Foreign {
    fn deserialize_with(bytes: &ArchivedVec<u8>, _: &mut D) -> Result<T, D::Error> {
        decode(bytes).map_err(D::Error::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Unreadable;

    impl Serialize for Unreadable {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.serialize_u8(7)
        }
    }

    impl<'de> serde::Deserialize<'de> for Unreadable {
        fn deserialize<D: serde::Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
            Err(serde::de::Error::custom("unreadable"))
        }
    }

    #[test]
    fn only_transient_fields_skip_the_trial() {
        assert_eq!(transient(|| encode_field(&Unreadable)).unwrap(), [7_u8]);
        assert!(transient(|| encode(&Unreadable)).is_err());
        assert!(std::panic::catch_unwind(|| transient::<()>(|| panic!("a failed conversion"))).is_err());
        assert!(encode_field(&Unreadable).is_err());
    }

    #[test]
    fn a_verbatim_field_is_copied() {
        for length in [1, 255, 256, 65_535, 65_536] {
            // No parser accepts this marker.
            let bytes = vec![0xc1_u8; length];
            let value: Verbatim<Vec<u8>> = decode(&bytes).unwrap();
            assert_eq!(encode_field(&value).unwrap(), bytes);
        }
        assert!(!is_verbatim::<Option<Verbatim<Vec<u8>>>>() && !is_verbatim::<(Verbatim<Vec<u8>>, u8)>());
    }
}
