//! Writes the archive of an earlier version, with the same bytes that rkyv writes for the types of that version.
//!
//! Like rkyv, it writes a value in two steps: first the data behind its pointers, and later the value itself. An
//! [`Inline`] is a value between these steps.

use std::any::{Any, type_name};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Display;

use rkyv::api::high::HighSerializer;
use rkyv::api::serialize_using;
use rkyv::rancor::{Error, Fallible, Strategy};
use rkyv::ser::Serializer;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::ser::sharing::Share;
use rkyv::util::AlignedVec;
use rkyv::with::{ArchiveWith, Identity, SerializeWith};
use rkyv::{Archive, Place, Serialize};

use crate::layout::{ConversionError, Layout, NO_TARGET};
use crate::shape::Shape;
use crate::wire::{Wire, WireError};

type Output<'a> = Serializer<AlignedVec, ArenaHandle<'a>, Share>;
type Resolve = Box<dyn FnOnce(&mut Output<'_>) -> Result<usize, Error>>;

/// An archive that is being written.
pub struct Writer<'a> {
    output: Output<'a>,
    version: u32,
    root: &'static str,
    is_lossy: bool,
    /// The position of the content of each `Arc`, by its address.
    pub(crate) shared: BTreeMap<usize, usize>,
    /// Converted values stay alive, so that no other `Arc` gets the address of one of theirs.
    kept: Vec<Box<dyn Any>>,
}

/// A value whose pointers' targets are written, while the value itself is not.
pub struct Inline {
    layout: Layout,
    content: Content,
}

enum Content {
    Archived(Resolve),
    Tag(u8),
    Count(usize),
    Pointer(Option<usize>),
    Fields(Vec<Inline>),
}

impl Inline {
    pub(crate) fn tag(tag: u8) -> Self {
        Self { layout: Layout::TAG, content: Content::Tag(tag) }
    }

    pub(crate) fn count(count: usize) -> Self {
        Self { layout: Layout::WORD, content: Content::Count(count) }
    }

    pub(crate) fn pointer(target: Option<usize>) -> Self {
        Self { layout: Layout::WORD, content: Content::Pointer(target) }
    }

    pub(crate) fn of_struct(fields: Vec<Self>) -> Self {
        Self::padded(Layout::of_struct(fields.iter().map(|field| field.layout)), fields)
    }

    /// Zeros fill the part of `layout` that the fields leave.
    pub fn padded(layout: Layout, fields: Vec<Self>) -> Self {
        Self { layout, content: Content::Fields(fields) }
    }
}

impl<'a> Writer<'a> {
    pub(crate) fn new<T>(version: u32, is_lossy: bool, arena: ArenaHandle<'a>) -> Self {
        let output = Serializer::new(AlignedVec::new(), arena, Share::new());
        Self { output, version, root: type_name::<T>(), is_lossy, shared: BTreeMap::new(), kept: Vec::new() }
    }

    /// The version of the archive.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Writes a value in rkyv's format of `T`.
    pub fn plain<T: Wire>(&mut self, value: T) -> Result<Inline, ConversionError> {
        self.wrapped::<T, Identity>(value)
    }

    pub(crate) fn wrapped<T: 'static, W>(&mut self, value: T) -> Result<Inline, ConversionError>
    where
        W: for<'b> SerializeWith<T, HighSerializer<AlignedVec, ArenaHandle<'b>, Error>> + 'static,
    {
        let resolver = W::serialize_with(&value, Strategy::wrap(&mut self.output));
        let late = Late::<T, W> { value, resolver: Cell::new(Some(resolver.map_err(|error| self.failed(error))?)) };
        let content = Content::Archived(Box::new(move |output| serialize_using(&late, output)));
        Ok(Inline { layout: Layout::of::<W::Archived>(), content })
    }

    /// Leaves out a member that needs a later version. Fails if that loses data, unless a loss is allowed.
    pub fn omit(&self, is_default: bool, member: &'static str, needs: u32) -> Result<(), ConversionError> {
        if is_default || self.is_lossy { Ok(()) } else { Err(ConversionError::TooOld { member, needs }) }
    }

    /// Converts a field to the type that it had before the version `needs`. A lossy writer checks the result, too,
    /// because a wrong value is worse than a missing one.
    #[doc(hidden)]
    pub fn convert_back<Old: Clone + 'static, New: Clone + PartialEq>(
        &mut self,
        value: &New,
        up: fn(Old) -> New,
        back: fn(New) -> Option<Old>,
        (member, needs): (&'static str, u32),
    ) -> Result<Old, ConversionError> {
        let copy = value.clone();
        // A value with a NaN differs from itself, so no comparison can check it.
        let is_comparable = copy == *value;
        let old = back(copy).filter(|old| !is_comparable || up(old.clone()) == *value);
        old.map(|old| self.keep(old)).ok_or(ConversionError::TooOld { member, needs })
    }

    #[doc(hidden)]
    pub fn keep<T: Clone + 'static>(&mut self, value: T) -> T {
        if std::mem::needs_drop::<T>() {
            self.kept.push(Box::new(value.clone()));
        }
        value
    }

    /// Begins the fields of a struct or variant.
    #[doc(hidden)]
    pub fn begin(&self, shape: &Shape, index: usize) -> Result<Vec<Inline>, ConversionError> {
        let Some((tag, variant)) = shape.tags(self.version).find(|(_, variant)| variant.index == index) else {
            return Err(match shape.variants.iter().find(|variant| variant.index == index) {
                Some(new) if self.version < new.since => ConversionError::TooOld { member: new.path, needs: new.since },
                Some(old) => ConversionError::Removed { member: old.path, since: old.until },
                None => self.failed("a variant is not declared"),
            });
        };
        let mut fields = Vec::with_capacity(variant.fields.len() + 1);
        fields.extend(shape.is_enum.then(|| Inline::tag(tag)));
        Ok(fields)
    }

    #[doc(hidden)]
    pub fn end(&self, shape: &Shape, fields: Vec<Inline>) -> Inline {
        if shape.is_enum { Inline::padded(shape.layout(self.version), fields) } else { Inline::of_struct(fields) }
    }

    /// Writes the value itself, and returns its position.
    pub(crate) fn place(&mut self, Inline { layout, content }: Inline) -> Result<usize, ConversionError> {
        let at = self.output.writer.len().next_multiple_of(layout.align);
        if i32::try_from(at + layout.size).is_err() {
            return Err(self.failed("the value has more than 2 GiB"));
        }
        self.output.writer.resize(at, 0);
        let written = match content {
            Content::Archived(resolve) => resolve(&mut self.output),
            Content::Tag(tag) => serialize_using(&tag, &mut self.output),
            Content::Count(count) => serialize_using(&count, &mut self.output),
            Content::Pointer(target) => {
                serialize_using(&target.map_or(NO_TARGET, |target| target as isize - at as isize), &mut self.output)
            }
            Content::Fields(fields) => {
                fields.into_iter().try_for_each(|field| self.place(field).map(drop))?;
                Ok(at)
            }
        };
        written.map_err(|error| self.failed(error))?;
        self.output.writer.resize(at + layout.size, 0);
        Ok(at)
    }

    /// Appends bytes, and returns their position.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> usize {
        self.output.writer.extend_from_slice(bytes);
        self.output.writer.len() - bytes.len()
    }

    /// Encodes the default of a field in the format of `version`.
    #[doc(hidden)]
    pub fn default_bytes(
        version: u32,
        write: fn(&mut Writer<'_>) -> Result<Inline, ConversionError>,
    ) -> Option<Vec<u8>> {
        rkyv::util::with_arena(|arena| {
            let mut writer = Writer::new::<()>(version, true, arena.acquire());
            write(&mut writer).and_then(|default| writer.finish(default)).ok()
        })
    }

    pub(crate) fn finish(mut self, root: Inline) -> Result<Vec<u8>, ConversionError> {
        self.place(root)?;
        Ok(self.output.writer.to_vec())
    }

    pub(crate) fn failed(&self, reason: impl Display) -> ConversionError {
        WireError { what: "encode", type_name: self.root, reason: reason.to_string() }.into()
    }
}

/// A value after rkyv's first step. Serializing it takes only the second step.
struct Late<T, W: ArchiveWith<T>> {
    value: T,
    resolver: Cell<Option<W::Resolver>>,
}

impl<T, W: ArchiveWith<T>> Archive for Late<T, W> {
    type Archived = W::Archived;
    type Resolver = ();

    fn resolve(&self, (): (), out: Place<W::Archived>) {
        if let Some(resolver) = self.resolver.take() {
            W::resolve_with(&self.value, resolver, out);
        }
    }
}

impl<T, W: ArchiveWith<T>, S: Fallible + ?Sized> Serialize<S> for Late<T, W> {
    fn serialize(&self, _: &mut S) -> Result<(), S::Error> {
        Ok(())
    }
}
