//! The positions of fields in an archive. rkyv lays out a struct like `#[repr(C)]`, and an enum like `#[repr(u8)]`. The
//! data behind a pointer precedes the pointer, and the root comes last.

use rkyv::primitive::ArchivedUsize;

use crate::wire::WireError;

/// rkyv marks a missing target with this offset.
pub(crate) const NO_TARGET: isize = 1;

/// The size and the alignment of a value, without the data behind its pointers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Layout {
    pub(crate) size: usize,
    pub(crate) align: usize,
}

impl Layout {
    pub(crate) const EMPTY: Self = Self::of::<()>();
    pub(crate) const TAG: Self = Self::of::<u8>();
    /// A length, or a relative pointer.
    pub(crate) const WORD: Self = Self::of::<ArchivedUsize>();

    /// The layout of an archived type.
    pub const fn of<T>() -> Self {
        Self { size: size_of::<T>(), align: align_of::<T>() }
    }

    /// The layout of a struct with these fields.
    pub fn of_struct(fields: impl IntoIterator<Item = Self>) -> Self {
        let (mut end, mut align) = (Cursor(0), 1);
        for field in fields {
            end.take(field);
            align = align.max(field.align);
        }
        Self { size: end.0.next_multiple_of(align), align }
    }

    /// Each variant is a struct that begins with the tag.
    pub fn of_enum(variants: impl IntoIterator<Item = Self>) -> Self {
        let widen = |all: Self, one: Self| Self { size: all.size.max(one.size), align: all.align.max(one.align) };
        Self::of_struct([variants.into_iter().fold(Self::EMPTY, widen)])
    }

    pub(crate) fn times(self, count: usize) -> Self {
        Self { size: self.size.saturating_mul(count), ..self }
    }
}

/// The position behind the previous field.
pub struct Cursor(pub usize);

impl Cursor {
    /// Returns the position of the next field.
    pub(crate) fn take(&mut self, field: Layout) -> usize {
        let at = self.0.next_multiple_of(field.align);
        self.0 = at + field.size;
        at
    }
}

/// The reason why a value cannot be read from a version, or written in it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConversionError {
    /// The bytes are invalid, or the value cannot be encoded.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The version is too old for the value.
    #[error("this value of `{member}` needs version {needs}")]
    TooOld {
        /// The field or variant, such as `Seat::price`.
        member: &'static str,
        /// The next version that may be able to represent the value.
        needs: u32,
    },
    /// The version no longer has the variant.
    #[error("`{member}` was removed in version {since}, so it can no longer be sent or stored")]
    Removed {
        /// The variant, such as `Command::Void`.
        member: &'static str,
        /// The version that has removed the variant.
        since: u32,
    },
}
