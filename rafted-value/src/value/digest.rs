//! The *digest* of a value: a hash of its encoding. Replicas compare their digests, and check their replays with them.
//! A false alarm would stop a healthy replica, so a value gets a digest only if equal values have equal bytes.

use versioned_types::hash::stable_hash;
use versioned_types::{Part, describe};

use crate::value::Value;
use crate::value::conversions::has_own_pieces;
use crate::value::wire::{Wire, with_encoded};

/// The reason why a value has no digest.
pub type NotCompared = &'static str;

const MIXED_VERSIONS: NotCompared = "its group still uses a version in which some fields had other types";

/// The words in a type's description that allow several encodings of one value.
const UNORDERED: [(&str, NotCompared); 6] = [
    ("HashMap<", "it has a `HashMap`"),
    ("HashSet<", "it has a `HashSet`"),
    ("BinaryHeap<", "it has a `BinaryHeap`"),
    ("Arc<", "it has an `Arc`"),
    ("Foreign", "it has a `#[foreign]` field"),
    (" with", "it has a field with a wrapper of rkyv"),
];

/// The undeclared types of these crates that have only one encoding.
const ORDERED: [&str; 2] = ["LogTime", "Rows"];

/// Computes the digests of values of the type `T` in one version.
pub struct Digester<T> {
    older: Option<(Part<T>, u32)>,
}

impl<T: Wire> Digester<T> {
    /// `newest` is the program's version, and `part` has the conversions to `version`, if they exist.
    pub fn new(version: u32, newest: u32, part: Option<Part<T>>) -> Result<Self, NotCompared> {
        let text = describe::<T>().stored().to_string();
        if let Some((_, reason)) = UNORDERED.iter().find(|(word, _)| text.contains(word)) {
            return Err(reason);
        }
        // An undeclared type is described as `?Name`, or with its size, as `?8?Name`.
        let words =
            text.split('?').skip(1).filter_map(|rest| rest.split(|it: char| !it.is_alphanumeric() && it != '_').next());
        if words.filter(|word| word.parse::<usize>().is_err()).any(|name| !ORDERED.contains(&name)) {
            return Err("it has a type that is not declared in `messages!`");
        }
        // The older program fills a removed or retyped field in ways that the newer one need not repeat.
        let part = part.filter(|part| part.facts().replaced <= version);
        if version == newest {
            Ok(Self { older: None })
        } else {
            Ok(Self { older: Some((part.ok_or(MIXED_VERSIONS)?, version)) })
        }
    }

    /// Returns the digest of a value, without its fields of later versions.
    pub fn digest(&self, value: &T) -> Result<u64, NotCompared> {
        let hash = |bytes: &[u8]| stable_hash(bytes.iter().copied());
        match self.older {
            Some((part, version)) => Ok(hash(&part.write_lossy(version, value).map_err(|_| MIXED_VERSIONS)?)),
            None => with_encoded(value, hash).map_err(|_| "it cannot be encoded"),
        }
    }
}

/// The default of [`Value::digest`].
pub(super) fn of_state<V: Value>(value: &V, version: u32) -> Result<u64, NotCompared> {
    if has_own_pieces::<V>() {
        return Err("it has its own `write_pieces`");
    }
    let part = V::PARTS.filter(|parts| parts.covers(version)).map(|parts| parts.state);
    Digester::new(version, V::VERSION, part)?.digest(value)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashMap};

    use super::*;
    use crate::value::LogTime;

    crate::messages! {
        struct First { jobs: BTreeMap<u64, String>, at: Option<LogTime> }
        struct Added { jobs: BTreeMap<u64, String>, #[since(2)] tries: u8, at: Option<LogTime> }
        struct Retyped { #[changed(2, from = u8)] tries: u16 }
        struct Timed { at: LogTime }
        struct Inner { seen: HashMap<u8, u8> }
        struct Nested { inner: Vec<Inner> }
    }

    #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
    struct RowsByDay(HashMap<u8, u8>);

    #[test]
    fn a_new_field_keeps_the_digest_of_the_old_version() {
        let (jobs, at) = (BTreeMap::from_iter((0..40).map(|id| (id, "job".repeat(id as usize)))), None);
        let first = Digester::new(1, 1, None).unwrap().digest(&First { jobs: jobs.clone(), at });
        let added = Digester::new(1, 2, Some(Part::NEW)).unwrap();
        assert_eq!(added.digest(&Added { jobs, tries: 3, at }), first);
        assert_ne!(added.digest(&Added { jobs: BTreeMap::new(), tries: 3, at }), first);
    }

    #[test]
    fn the_digest_is_the_same_in_all_releases() {
        assert_eq!(Digester::new(1, 1, None).unwrap().digest(&7_u16), Ok(stable_hash([7, 0])));
    }

    #[test]
    fn a_value_with_several_encodings_has_no_digest() {
        assert!(Digester::<Timed>::new(1, 1, None).is_ok());
        assert!(Digester::<RowsByDay>::new(1, 1, None).is_err());
        assert_eq!(Digester::<Nested>::new(1, 1, None).err(), Some("it has a `HashMap`"));
        assert_eq!(Digester::<Retyped>::new(1, 2, Some(Part::NEW)).err(), Some(MIXED_VERSIONS));
        assert_eq!(Digester::<First>::new(1, 2, None).err(), Some(MIXED_VERSIONS));
    }
}
