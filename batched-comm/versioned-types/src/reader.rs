//! Reads the archive of an earlier version. rkyv validates and reads each part that has not changed since that version.
//! This crate only finds those parts, so it needs no Rust type for the earlier version.

use std::any::{Any, type_name};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use rkyv::Portable;
use rkyv::api::high::{HighDeserializer, HighValidator, access_pos};
use rkyv::bytecheck::CheckBytes;
use rkyv::de::Pool;
use rkyv::rancor::{Error, Strategy};
use rkyv::with::{ArchiveWith, DeserializeWith, Identity};

use crate::layout::{ConversionError, Cursor, Layout, NO_TARGET};
use crate::shape::Shape;
use crate::wire::{Wire, WireError};

/// The maximum number of pointers on a path from the root. It protects the stack.
const MAX_POINTER_DEPTH: usize = 512;

/// An archive that is being read.
pub struct Reader<'a> {
    bytes: &'a [u8],
    version: u32,
    root: &'static str,
    depth: usize,
    /// The targets of valid pointers do not overlap. Counting their bytes bounds the work for invalid ones.
    unvisited_bytes: usize,
    pool: Pool,
    pub(crate) shared: BTreeMap<usize, Arc<dyn Any + Send + Sync>>,
}

impl<'a> Reader<'a> {
    /// The bytes must be aligned.
    pub(crate) fn new<T>(version: u32, bytes: &'a [u8]) -> Self {
        let (root, pool, shared) = (type_name::<T>(), Pool::new(), BTreeMap::new());
        Self { bytes, version, root, depth: 0, unvisited_bytes: bytes.len(), pool, shared }
    }

    /// The version of the archive.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Reads a value that the archive has in rkyv's format of `T`.
    pub fn plain<T: Wire>(&mut self, at: usize) -> Result<T, ConversionError> {
        self.wrapped::<T, Identity>(at)
    }

    pub(crate) fn wrapped<T, W>(&mut self, at: usize) -> Result<T, ConversionError>
    where
        W: ArchiveWith<T> + DeserializeWith<W::Archived, T, HighDeserializer<Error>>,
        W::Archived: Portable + for<'b> CheckBytes<HighValidator<'b, Error>>,
    {
        access_pos::<W::Archived, Error>(self.bytes, at)
            .and_then(|archived| W::deserialize_with(archived, Strategy::wrap(&mut self.pool)))
            .map_err(|error| self.invalid(error))
    }

    pub(crate) fn tag(&self, fields: &mut Cursor) -> Result<u8, ConversionError> {
        self.bytes.get(fields.take(Layout::TAG)).copied().ok_or_else(|| self.invalid("the bytes end too early"))
    }

    /// Reads the tag of an enum, and returns the index of its variant.
    #[doc(hidden)]
    pub fn variant(&self, shape: &Shape, fields: &mut Cursor) -> Result<Option<usize>, ConversionError> {
        let found = if shape.is_enum { self.tag(fields)? } else { 0 };
        Ok(shape.tags(self.version).find(|(tag, _)| *tag == found).map(|(_, variant)| variant.index))
    }

    /// Returns the error for a tag that belongs to no variant of the enum `name`.
    pub fn unknown_variant(&self, name: &str) -> ConversionError {
        self.invalid(format_args!("`{name}` has no such variant"))
    }

    pub(crate) fn count(&mut self, fields: &mut Cursor) -> Result<usize, ConversionError> {
        self.plain(fields.take(Layout::WORD))
    }

    /// Reads a pointer, and returns the position of its target, if it has one.
    pub(crate) fn optional_pointer(&mut self, fields: &mut Cursor) -> Result<Option<usize>, ConversionError> {
        let at = fields.take(Layout::WORD);
        let offset: isize = self.plain(at)?;
        match at.checked_add_signed(offset) {
            _ if offset == NO_TARGET => Ok(None),
            Some(target) if target <= at => Ok(Some(target)),
            _ => Err(self.invalid("a pointer leaves its range")),
        }
    }

    pub(crate) fn pointer(&mut self, fields: &mut Cursor) -> Result<usize, ConversionError> {
        self.optional_pointer(fields)?.ok_or_else(|| self.invalid("a pointer has no target"))
    }

    /// Checks the target of a pointer, and calls `read` for it.
    pub(crate) fn follow<T>(
        &mut self,
        (at, layout): (usize, Layout),
        read: impl FnOnce(&mut Self) -> Result<T, ConversionError>,
    ) -> Result<T, ConversionError> {
        let is_inside = at % layout.align == 0 && at.saturating_add(layout.size) <= self.bytes.len();
        let unvisited = self.unvisited_bytes.checked_sub(layout.size).filter(|_| is_inside);
        self.unvisited_bytes = unvisited.ok_or_else(|| self.invalid("a part lies outside the bytes"))?;
        if self.depth == MAX_POINTER_DEPTH {
            return Err(self.invalid(format_args!("the value has more than {MAX_POINTER_DEPTH} levels")));
        }
        self.depth += 1;
        let value = read(self);
        self.depth -= 1;
        value
    }

    pub(crate) fn invalid(&self, reason: impl Display) -> ConversionError {
        let reason = format!("in version {}, {reason}", self.version);
        WireError { what: "decode", type_name: self.root, reason }.into()
    }
}
