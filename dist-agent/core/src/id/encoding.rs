//! Lets agents store and send an [`AgentId`], as the text `quota/module/key`.

use rkyv::rancor::{Fallible, Source};
use rkyv::ser::Writer;
use rkyv::string::{ArchivedString, StringResolver};

use super::AgentId;

/// An encoded id. It sorts like the id, so that the id can be the key of a `BTreeMap`.
#[derive(Debug, PartialEq, Eq, Hash, rkyv::Portable, rkyv::bytecheck::CheckBytes)]
#[bytecheck(crate = rkyv::bytecheck)]
#[repr(transparent)]
pub struct ArchivedId(ArchivedString);

impl Ord for ArchivedId {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.0.splitn(3, '/').cmp(other.0.splitn(3, '/'))
    }
}

impl PartialOrd for ArchivedId {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl rkyv::Archive for AgentId {
    type Archived = ArchivedId;
    type Resolver = StringResolver;

    fn resolve(&self, resolver: StringResolver, out: rkyv::Place<ArchivedId>) {
        rkyv::munge::munge!(let ArchivedId(text) = out);
        ArchivedString::resolve_from_str(self.as_stored(), resolver, text);
    }
}

impl<S: Fallible<Error: Source> + Writer + ?Sized> rkyv::Serialize<S> for AgentId {
    fn serialize(&self, serializer: &mut S) -> Result<StringResolver, S::Error> {
        ArchivedString::serialize_from_str(self.as_stored(), serializer)
    }
}

impl<D: Fallible<Error: Source> + ?Sized> rkyv::Deserialize<AgentId, D> for ArchivedId {
    fn deserialize(&self, _: &mut D) -> Result<AgentId, D::Error> {
        AgentId::from_stored(&self.0).map_err(D::Error::new)
    }
}

impl versioned_types::Versioned for AgentId {
    fn describe(_: &mut versioned_types::Types) -> String {
        "AgentId".to_owned()
    }
}

impl serde::Serialize for AgentId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_stored())
    }
}

impl<'de> serde::Deserialize<'de> for AgentId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_stored(&<String as serde::Deserialize>::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}
