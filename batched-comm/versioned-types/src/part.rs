//! The conversions of one type, for code that has no [`Versioned`] bound.

use std::any::type_name;

use rkyv::util::with_arena;

use crate::description::Description;
use crate::layout::ConversionError;
use crate::reader::Reader;
use crate::shape::{Detail, Types};
use crate::versioned::{self, FIRST_VERSION, Facts, Versioned};
use crate::wire::{CutSize, Wire, WireError, aligned, decode, encode_to_vec};
use crate::writer::Writer;

type Written = Result<Vec<u8>, ConversionError>;

/// The conversions for a type that is stored or sent as a whole, such as a state or a command. All versions from
/// [`Facts::changed`] on have the present format, so the caller must refuse versions that its program does not know.
pub struct Part<T> {
    facts: Facts,
    read: fn(u32, &[u8]) -> Result<T, ConversionError>,
    write: fn(u32, &T, bool) -> Written,
    check_sizes: fn(&T) -> Result<(), CutSize>,
    describe: fn(u32, Detail) -> Description,
}

impl<T> Clone for Part<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Part<T> {}

impl<T: Versioned> Part<T> {
    /// The conversions of `T`.
    pub const NEW: Self = Self { check_sizes: T::check_sizes, ..Self::with::<T>(read, write) };
}

impl<T: Wire> Part<T> {
    /// The conversions of a type that has the same encoding as `S`.
    pub const fn stored_as<S: Versioned + Into<T> + for<'a> From<&'a T>>() -> Self {
        Self::with::<S>(
            |version, bytes| read::<S>(version, bytes).map(S::into),
            |version, value, is_lossy| write(version, &S::from(value), is_lossy),
        )
    }

    const fn with<S: Versioned>(
        read: fn(u32, &[u8]) -> Result<T, ConversionError>,
        write: fn(u32, &T, bool) -> Written,
    ) -> Self {
        Self { facts: S::FACTS, read, write, check_sizes: |_| Ok(()), describe: describe::<S> }
    }

    /// The facts about the type.
    pub const fn facts(&self) -> Facts {
        self.facts
    }

    /// Reads a value of `version`. This runs the user's conversions, which may panic.
    pub fn read(&self, version: u32, bytes: &[u8]) -> Result<T, ConversionError> {
        let version = version.max(FIRST_VERSION);
        if version < self.facts.changed { (self.read)(version, bytes) } else { Ok(decode(bytes)?) }
    }

    /// Writes a value in `version`. Fails if that would lose data.
    pub fn write(&self, version: u32, value: &T) -> Written {
        self.write_in(version, value, false)
    }

    /// Like [`Self::write`], but drops the fields that were added later.
    pub fn write_lossy(&self, version: u32, value: &T) -> Written {
        self.write_in(version, value, true)
    }

    /// Writes a value in the oldest version from `version` on that loses no data, and returns that version.
    pub fn write_from(&self, mut version: u32, value: &T) -> Result<(u32, Vec<u8>), ConversionError> {
        loop {
            match self.write(version, value) {
                Err(ConversionError::TooOld { needs, .. }) if needs > version => version = needs,
                written => return Ok((version, written?)),
            }
        }
    }

    /// Describes the type as it is in `version`. This is slow, so keep the result.
    pub fn describe(&self, version: u32, detail: Detail) -> Description {
        (self.describe)(version.max(FIRST_VERSION), detail)
    }

    fn write_in(&self, version: u32, value: &T, is_lossy: bool) -> Written {
        let version = version.max(FIRST_VERSION);
        if version < self.facts.changed {
            return (self.write)(version, value, is_lossy);
        }
        (self.check_sizes)(value).map_err(|error| WireError::new::<T>("encode", error))?;
        Ok(encode_to_vec(value)?)
    }
}

/// Returns the version since which `T` is as in `version`. A new meaning counts as a change. This is slow.
pub fn last_change<T: Versioned>(version: u32) -> u32 {
    let mut types = Types::new(version, Detail::Full);
    T::describe(&mut types);
    types.last_change()
}

fn read<T: Versioned>(version: u32, bytes: &[u8]) -> Result<T, ConversionError> {
    if const { T::FACTS.changed == FIRST_VERSION } {
        return Ok(decode(bytes)?);
    }
    let layout = T::former_layout(version);
    let at = bytes.len().saturating_sub(layout.size);
    aligned(bytes, |bytes| Reader::new::<T>(version, bytes).follow((at, layout), |reader| T::read_former(reader, at)))
}

fn write<T: Versioned>(version: u32, value: &T, is_lossy: bool) -> Written {
    if const { T::FACTS.changed == FIRST_VERSION } {
        return Ok(encode_to_vec(value)?);
    }
    with_arena(|arena| {
        let mut writer = Writer::new::<T>(version, is_lossy, arena.acquire());
        let root = value.write_former(&mut writer)?;
        writer.finish(root)
    })
}

fn describe<T: Versioned>(version: u32, detail: Detail) -> Description {
    let mut types = Types::new(version, detail);
    let root = T::describe(&mut types);
    types.finish(type_name::<T>(), versioned::layout::<T>(version).size, root)
}
