//! The encoding of row writes in log entries, snapshots, moves and backups.
//!
//! ```text
//!   write:  length of the key u16 | length of the value + 1, or 0 for a deletion, u32 | key | value
//! ```
//!
//! The numbers are little-endian.

use std::ops::Deref;

use rafted_value::Table;
use rafted_value::rkyv::Place;
use rafted_value::rkyv::rancor::Fallible;
use rafted_value::rkyv::ser::{Allocator, Writer};
use rafted_value::rkyv::vec::{ArchivedVec, VecResolver};
use rafted_value::rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};

rafted_value::messages! {
    /// A sequence of encoded writes.
    #[derive(Default, Eq)]
    pub struct RowBatch(#[rkyv(with = InOneCopy)] pub Vec<u8>);
}

impl RowBatch {
    /// Adds a write. `None` deletes the row. The limits on keys and values make the casts lossless.
    pub(crate) fn push(&mut self, key: &[u8], value: Option<&[u8]>) {
        let lengths = ((key.len() as u16).to_le_bytes(), value.map_or(0, |value| value.len() as u32 + 1).to_le_bytes());
        let parts = [&lengths.0, &lengths.1[..], key, value.unwrap_or_default()];
        self.0.reserve(parts.iter().map(|part| part.len()).sum());
        parts.iter().for_each(|part| self.0.extend_from_slice(part));
    }

    /// Returns the writes, up to the first incomplete one.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let key_bytes = u16::from_le_bytes(rest.split_off(..2)?.try_into().ok()?);
            let value_bytes = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?).checked_sub(1);
            let key = rest.split_off(..usize::from(key_bytes))?;
            let value = rest.split_off(..value_bytes.unwrap_or(0) as usize)?;
            Some((key, value_bytes.map(|_| value)))
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies the writes, with `prefix` before each key.
    pub(crate) fn write_to(&self, table: &mut Table, prefix: &[u8]) {
        self.iter().for_each(|(key, value)| table.write(&[prefix, key].concat(), value));
    }
}

/// Gives bytes the format of a `Vec<u8>`, and decodes them with one copy. In a debug build, rkyv copies each byte.
#[derive(Debug)]
pub struct InOneCopy;

impl<B: Deref<Target = [u8]>> ArchiveWith<B> for InOneCopy {
    type Archived = ArchivedVec<u8>;
    type Resolver = VecResolver;

    fn resolve_with(bytes: &B, resolver: VecResolver, out: Place<ArchivedVec<u8>>) {
        ArchivedVec::resolve_from_len(bytes.len(), resolver, out);
    }
}

impl<B: Deref<Target = [u8]>, S: Fallible + Allocator + Writer + ?Sized> SerializeWith<B, S> for InOneCopy {
    fn serialize_with(bytes: &B, serializer: &mut S) -> Result<VecResolver, S::Error> {
        ArchivedVec::serialize_from_slice(bytes, serializer)
    }
}

impl<B: for<'a> From<&'a [u8]>, D: Fallible + ?Sized> DeserializeWith<ArchivedVec<u8>, B, D> for InOneCopy {
    fn deserialize_with(bytes: &ArchivedVec<u8>, _: &mut D) -> Result<B, D::Error> {
        Ok(B::from(bytes.as_slice()))
    }
}
