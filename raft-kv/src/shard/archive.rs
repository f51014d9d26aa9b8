//! Serialization of a shard's copy-on-write maps. Before a map is serialized, it is turned into a sorted list of `Arc`s
//! that point to the map's own entries. So taking a snapshot, or copying keys to another shard, does not duplicate the
//! entries in memory.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use rafted_value::rkyv::collections::util::{Entry, EntryAdapter};
use rafted_value::rkyv::rancor::{Fallible, Source};
use rafted_value::rkyv::ser::{Allocator, Writer};
use rafted_value::rkyv::string::{ArchivedString, StringResolver};
use rafted_value::rkyv::vec::{ArchivedVec, VecResolver};
use rafted_value::rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use rafted_value::rkyv::{Archive, Deserialize, Place, Serialize, SerializeUnsized};
use rafted_value::versioned_types::generated::{Cursor, FieldFormat};
use rafted_value::versioned_types::{ConversionError, Inline, Layout, Reader, Versioned};

use crate::envelope::{Usual, opaque};

/// A reference-counted key, shared by the maps and indexes of its shard.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key(Arc<str>);

/// A copy-on-write map from keys to entries. A clone costs the same for one key and for a million.
pub(crate) type SharedMap<V> = OrdMap<Key, Arc<V>>;

/// Stores [`Entries`] as a list.
pub(crate) struct AsList;

/// Some entries of a [`SharedMap`] as a sorted list. Snapshots are written and read in this form.
pub(crate) type Entries<V> = Vec<(Key, Arc<V>)>;

opaque!(Key);

impl Key {
    pub(crate) fn new(key: &str) -> Self {
        Self(Arc::from(key))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Key {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Archive for Key {
    type Archived = ArchivedString;
    type Resolver = StringResolver;

    fn resolve(&self, resolver: StringResolver, out: Place<ArchivedString>) {
        ArchivedString::resolve_from_str(&self.0, resolver, out);
    }
}

impl<S> Serialize<S> for Key
where
    S: Fallible<Error: Source> + ?Sized,
    str: SerializeUnsized<S>,
{
    fn serialize(&self, serializer: &mut S) -> Result<StringResolver, S::Error> {
        ArchivedString::serialize_from_str(&self.0, serializer)
    }
}

impl<D: Fallible + ?Sized> Deserialize<Key, D> for ArchivedString {
    fn deserialize(&self, _: &mut D) -> Result<Key, D::Error> {
        Ok(Key::new(self.as_str()))
    }
}

impl<V: Archive> ArchiveWith<Entries<V>> for AsList {
    type Archived = ArchivedVec<Entry<ArchivedString, V::Archived>>;
    type Resolver = VecResolver;

    fn resolve_with(entries: &Entries<V>, resolver: VecResolver, out: Place<Self::Archived>) {
        ArchivedVec::resolve_from_len(entries.len(), resolver, out);
    }
}

impl<V, S> SerializeWith<Entries<V>, S> for AsList
where
    V: Serialize<S>,
    S: Fallible<Error: Source> + Allocator + Writer + ?Sized,
{
    fn serialize_with(entries: &Entries<V>, serializer: &mut S) -> Result<VecResolver, S::Error> {
        let entries = entries.iter().map(|(key, value)| EntryAdapter::<&Key, &V, Key, V>::new(key, &**value));
        ArchivedVec::serialize_from_iter::<EntryAdapter<&Key, &V, Key, V>, _, S>(entries, serializer)
    }
}

impl<V, D> DeserializeWith<ArchivedVec<Entry<ArchivedString, V::Archived>>, Entries<V>, D> for AsList
where
    V: Archive<Archived: Deserialize<V, D>>,
    D: Fallible + ?Sized,
{
    fn deserialize_with(
        list: &ArchivedVec<Entry<ArchivedString, V::Archived>>,
        deserializer: &mut D,
    ) -> Result<Entries<V>, D::Error> {
        let entry = |entry: &Entry<ArchivedString, V::Archived>| {
            Ok((Key::new(entry.key.as_str()), Arc::new(entry.value.deserialize(deserializer)?)))
        };
        list.iter().map(entry).collect()
    }
}

/// An entry has the format of a pair.
impl<V: Versioned> FieldFormat<Entries<V>> for AsList {
    const IS_KNOWN: bool = true;

    fn layout(_: u32) -> Layout {
        Layout::of::<ArchivedVec<u8>>()
    }

    fn read(reader: &mut Reader<'_>, fields: &mut Cursor) -> Result<Entries<V>, ConversionError> {
        let pairs = <Usual as FieldFormat<Vec<(Key, V)>>>::read(reader, fields)?;
        Ok(pairs.into_iter().map(|(key, value)| (key, Arc::new(value))).collect())
    }

    fn write(
        entries: &Entries<V>,
        writer: &mut rafted_value::versioned_types::Writer<'_>,
    ) -> Result<Inline, ConversionError> {
        let pairs = Vec::from_iter(entries.iter().map(|(key, value)| (key.clone(), V::clone(value))));
        <Usual as FieldFormat<Vec<(Key, V)>>>::write(&pairs, writer)
    }
}
