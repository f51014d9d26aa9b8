//! The types and rkyv wrappers that the macro puts around fields.

use std::cell::Cell;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use rkyv::rancor::{Fallible, Source};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use rkyv::{Archive, Deserialize, Place, Serialize};

use crate::layout::ConversionError;
use crate::versioned::Versioned;

/// The maximum number of levels of a recursive value. It protects the stacks of the threads that decode the value.
const MAX_LEVELS: usize = 128;

/// The type of a `#[removed]` field. Create it with `Default::default()`.
///
/// It carries the old value back to older programs. Your code cannot see that value, because the newest format drops
/// it. So all values of this type are equal. `PARSES` says whether serde reads the value, or ignores it.
#[derive(Clone, Copy)]
pub struct Removed<T, const PARSES: bool = true>(Option<T>);

impl<T, const PARSES: bool> Removed<T, PARSES> {
    #[doc(hidden)]
    pub fn __new(value: T) -> Self {
        Self(Some(value))
    }

    #[doc(hidden)]
    pub fn __into_inner(removed: Self) -> Option<T> {
        removed.0
    }
}

impl<T, const PARSES: bool> Default for Removed<T, PARSES> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T, const PARSES: bool> fmt::Debug for Removed<T, PARSES> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("removed")
    }
}

impl<T, const PARSES: bool> PartialEq for Removed<T, PARSES> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T, const PARSES: bool> Eq for Removed<T, PARSES> {}

impl<T, const PARSES: bool> PartialOrd for Removed<T, PARSES> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T, const PARSES: bool> Ord for Removed<T, PARSES> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl<T, const PARSES: bool> Hash for Removed<T, PARSES> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// Older clients may still send the field. Its value is needed to recognize their retries.
#[cfg(feature = "serde")]
impl<'de, T: serde::Deserialize<'de>> serde::Deserialize<'de> for Removed<T, true> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <T as serde::Deserialize<'de>>::deserialize(deserializer).map(Self::__new)
    }
}

/// For a field with serde's `with` or `skip`, whose type may lack `Deserialize`.
#[cfg(feature = "serde")]
impl<'de, T> serde::Deserialize<'de> for Removed<T, false> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <serde::de::IgnoredAny as serde::Deserialize>::deserialize(deserializer).map(|_| Self(None))
    }
}

#[derive(Debug, thiserror::Error)]
enum Invalid {
    #[error("the bytes have a variant that does not exist")]
    Variant,
    #[error("a recursive value has more than {MAX_LEVELS} levels: store it as a flat list")]
    TooDeep,
}

/// The wrapper for the fields of a removed variant, which take no space in the newest format.
pub struct Absent;

impl<T> ArchiveWith<T> for Absent {
    type Archived = ();
    type Resolver = ();

    fn resolve_with(_: &T, (): (), _: Place<()>) {}
}

impl<T, D: Fallible<Error: Source> + ?Sized> DeserializeWith<(), T, D> for Absent {
    fn deserialize_with((): &(), _: &mut D) -> Result<T, D::Error> {
        Err(Source::new(Invalid::Variant))
    }
}

/// The error for encoding a removed variant.
pub fn removed_variant<E: Source>(member: &'static str, since: u32) -> E {
    E::new(ConversionError::Removed { member, since })
}

/// The wrapper for a recursive field, or one with a `usize`. It keeps the format, and refuses values that could not be
/// read back.
pub struct Checked<const CHECKS_SIZES: bool>;

impl<T: Archive, const CHECKS_SIZES: bool> ArchiveWith<T> for Checked<CHECKS_SIZES> {
    type Archived = T::Archived;
    type Resolver = T::Resolver;

    fn resolve_with(value: &T, resolver: T::Resolver, out: Place<T::Archived>) {
        value.resolve(resolver, out);
    }
}

impl<T: Serialize<S>, S: Fallible<Error: Source> + ?Sized> SerializeWith<T, S> for Checked<false> {
    fn serialize_with(value: &T, serializer: &mut S) -> Result<T::Resolver, S::Error> {
        let level = Level(LEVEL.replace(LEVEL.get() + 1));
        if level.0 < MAX_LEVELS { value.serialize(serializer) } else { Err(Source::new(Invalid::TooDeep)) }
    }
}

impl<T: Versioned + Serialize<S>, S: Fallible<Error: Source> + ?Sized> SerializeWith<T, S> for Checked<true> {
    fn serialize_with(value: &T, serializer: &mut S) -> Result<T::Resolver, S::Error> {
        value.check_sizes().map_err(S::Error::new)?;
        <Checked<false> as SerializeWith<T, S>>::serialize_with(value, serializer)
    }
}

impl<A: Deserialize<T, D>, T, D: Fallible + ?Sized, const SIZES: bool> DeserializeWith<A, T, D> for Checked<SIZES> {
    fn deserialize_with(archived: &A, deserializer: &mut D) -> Result<T, D::Error> {
        archived.deserialize(deserializer)
    }
}

thread_local! {
    static LEVEL: Cell<usize> = const { Cell::new(0) };
}

/// Restores this thread's level, also after a panic.
struct Level(usize);

impl Drop for Level {
    fn drop(&mut self) {
        LEVEL.set(self.0);
    }
}
