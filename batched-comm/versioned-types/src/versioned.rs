//! The trait of types whose earlier versions are known.

use crate::layout::{ConversionError, Cursor, Layout};
use crate::reader::Reader;
use crate::shape::Types;
use crate::wire::{CutSize, Wire};
use crate::writer::{Inline, Writer};

/// The number of the first version.
pub const FIRST_VERSION: u32 = 1;

/// A type whose earlier versions are known.
///
/// [`messages!`](crate::messages) implements it for each type without generic parameters. It is also implemented for
/// numbers and strings. Lists, maps and options implement it if their elements do. The defaults suit a type that has
/// never changed.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be stored or sent: if the type is yours, declare it with `#[data]` or in `messages!`. \
               Otherwise replace it, or mark it as `#[foreign]`",
    label = "the format and the earlier versions of this type are not known",
    note = "if the type is yours, write `#[dist_agent::data]` before its declaration; without that crate, put the \
            declaration into `messages! {{ .. }}`",
    note = "any type with serde's traits works with `#[foreign]` before its field, but its changes are not checked",
    note = "a generic type always needs `#[foreign]`"
)]
pub trait Versioned: Wire + Clone {
    /// The facts about this type and all types that it contains.
    const FACTS: Facts = Facts::UNCHANGED;
    /// The newest version: the highest number in the block that declares the type, or in a type that it contains.
    const NUMBER: u32 = Self::FACTS.changed;

    /// Describes the type in the version of `types`.
    fn describe(types: &mut Types) -> String;

    /// The layout in a version before [`Facts::changed`].
    fn former_layout(version: u32) -> Layout {
        let _ = version;
        Layout::of::<Self::Archived>()
    }

    /// Reads a value of a version before [`Facts::changed`].
    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        reader.plain(at)
    }

    /// Writes the value in a version before [`Facts::changed`].
    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        writer.plain(self.clone())
    }

    /// Fails if rkyv would cut a `usize` or `isize`. Declared types check their own fields when they are encoded.
    fn check_sizes(&self) -> Result<(), CutSize> {
        Ok(())
    }
}

/// Facts about a type that the compiler knows.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Facts {
    /// The version from which on the type has its present format.
    pub changed: u32,
    /// The highest number in a `#[changed]` or `#[removed]`, or 1.
    pub replaced: u32,
    /// Whether a variant is `#[removed]` without `becomes`. A state cannot have such a variant, because the newest
    /// version could not store it.
    pub keeps_removed_variant: bool,
    /// Whether the type has an `Arc`. rkyv cannot validate a part alone if it shares data with another part.
    pub(crate) has_shared: bool,
    /// Whether [`Versioned::check_sizes`] can fail.
    pub(crate) has_sizes: bool,
    /// See [`Detail::Released`](crate::Detail::Released).
    pub(crate) generation: u8,
}

impl Facts {
    /// The facts about a type that has never changed.
    pub const UNCHANGED: Self = Self::new(FIRST_VERSION, FIRST_VERSION, false);

    /// The facts about a type's own attributes.
    pub const fn new(changed: u32, replaced: u32, keeps_removed_variant: bool) -> Self {
        Self { changed, replaced, keeps_removed_variant, has_shared: false, has_sizes: false, generation: 0 }
    }

    /// Adds the facts about a contained type.
    pub const fn and(self, other: Self) -> Self {
        Self {
            changed: self.newest(other.changed),
            replaced: max(self.replaced, other.replaced),
            keeps_removed_variant: self.keeps_removed_variant || other.keeps_removed_variant,
            has_shared: self.has_shared || other.has_shared,
            has_sizes: self.has_sizes || other.has_sizes,
            generation: max(self.generation as u32, other.generation as u32) as u8,
        }
    }

    /// Returns the higher of `version` and [`Self::changed`].
    pub const fn newest(self, version: u32) -> u32 {
        max(self.changed, version)
    }

    /// Turns the facts about the fields of a declared type into those about the type, which has this `generation`.
    pub const fn declared(self, generation: u8) -> Self {
        Self { has_sizes: false, generation, ..self }
    }

    const fn may_convert(self) -> bool {
        self.converts(FIRST_VERSION)
    }

    const fn converts(self, version: u32) -> bool {
        version < self.changed || self.has_shared
    }
}

pub(crate) const fn max(one: u32, other: u32) -> u32 {
    if one > other { one } else { other }
}

// The constant conditions below keep the compiler from generating conversions for types that have never changed.

pub(crate) fn layout<T: Versioned>(version: u32) -> Layout {
    if const { T::FACTS.may_convert() } && version < T::FACTS.changed {
        return T::former_layout(version);
    }
    Layout::of::<T::Archived>()
}

pub(crate) fn read<T: Versioned>(reader: &mut Reader<'_>, at: usize) -> Result<T, ConversionError> {
    if const { T::FACTS.may_convert() } && T::FACTS.converts(reader.version()) {
        return T::read_former(reader, at);
    }
    reader.plain(at)
}

pub(crate) fn read_next<T: Versioned>(reader: &mut Reader<'_>, fields: &mut Cursor) -> Result<T, ConversionError> {
    let at = fields.take(layout::<T>(reader.version()));
    read(reader, at)
}

pub(crate) fn write<T: Versioned>(value: &T, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
    if const { T::FACTS.may_convert() } && T::FACTS.converts(writer.version()) {
        return value.write_former(writer);
    }
    check_sizes([value]).map_err(|error| writer.failed(error))?;
    writer.plain(value.clone())
}

pub(crate) fn check_sizes<'a, T: Versioned>(values: impl IntoIterator<Item = &'a T>) -> Result<(), CutSize> {
    if const { T::FACTS.has_sizes } { values.into_iter().try_for_each(T::check_sizes) } else { Ok(()) }
}
