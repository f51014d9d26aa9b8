//! Reads, writes and describes one field of a declared type. The macro sees only how a field's type is spelled, so the
//! compiler decides whether that type is [`Versioned`]. Any other type is *opaque*: it has one format in all versions.
#![allow(missing_docs, reason = "public only for generated code")]

use std::any::type_name;
use std::borrow::Borrow;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::marker::PhantomData;

use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Error;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::with::{ArchiveWith, AsBox, AsVec, DeserializeWith, Identity, Map, Niche, SerializeWith, Skip};

use crate::layout::{ConversionError, Cursor, Layout};
use crate::reader::Reader;
use crate::shape::{Detail, Types};
use crate::versioned::{self, FIRST_VERSION, Facts, Versioned};
use crate::wire::Wire;
use crate::writer::{Inline, Writer};

/// A wrapper of rkyv that stores a `T` like some versioned type.
pub trait StoredAs<T> {
    type Stored: Versioned;
    const FACTS: Facts = Self::Stored::FACTS;

    fn store(value: &T) -> impl Borrow<Self::Stored>;
    fn load(stored: Self::Stored) -> T;
}

impl<T: Versioned> StoredAs<T> for Identity {
    type Stored = T;

    fn store(value: &T) -> impl Borrow<T> {
        value
    }

    fn load(stored: T) -> T {
        stored
    }
}

impl<T: Versioned> StoredAs<T> for AsBox {
    type Stored = Box<T>;

    fn store(value: &T) -> impl Borrow<Box<T>> {
        Box::new(value.clone())
    }

    fn load(stored: Box<T>) -> T {
        *stored
    }
}

impl<T: Versioned + Default> StoredAs<T> for Skip {
    type Stored = ();
    // The descriptions of earlier releases show a skipped type in each of its versions.
    const FACTS: Facts = Facts::new(T::FACTS.changed, FIRST_VERSION, false);

    fn store(_: &T) -> impl Borrow<()> {}

    fn load((): ()) -> T {
        T::default()
    }
}

impl<T, W: StoredAs<T>> StoredAs<Option<T>> for Map<W> {
    type Stored = Option<W::Stored>;

    fn store(option: &Option<T>) -> impl Borrow<Self::Stored> {
        option.as_ref().map(|value| W::Stored::clone(W::store(value).borrow()))
    }

    fn load(option: Self::Stored) -> Option<T> {
        option.map(W::load)
    }
}

impl<T, W: StoredAs<T>> StoredAs<Vec<T>> for Map<W> {
    type Stored = Vec<W::Stored>;

    fn store(list: &Vec<T>) -> impl Borrow<Self::Stored> {
        Vec::from_iter(list.iter().map(|value| W::Stored::clone(W::store(value).borrow())))
    }

    fn load(list: Self::Stored) -> Vec<T> {
        list.into_iter().map(W::load).collect()
    }
}

impl<T: Versioned> StoredAs<Option<Box<T>>> for Niche {
    type Stored = Niched<T>;

    fn store(option: &Option<Box<T>>) -> impl Borrow<Niched<T>> {
        Niched(option.clone())
    }

    fn load(stored: Niched<T>) -> Option<Box<T>> {
        stored.0
    }
}

/// A pointer that may have no target.
#[derive(Clone, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub struct Niched<T>(#[rkyv(with = Niche)] Option<Box<T>>);

impl<T: Versioned> Versioned for Niched<T> {
    const FACTS: Facts = T::FACTS;

    fn describe(types: &mut Types) -> String {
        Option::<Box<T>>::describe(types)
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        reader.optional_pointer(&mut Cursor(at))?.map(|_| Box::read_former(reader, at)).transpose().map(Self)
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        self.0.as_ref().map_or(Ok(Inline::pointer(None)), |content| Box::write_former(content, writer))
    }
}

macro_rules! maps_as_lists {
    ($($map:ident: $($bound:path),*;)*) => {
        $(impl<K: Versioned $(+ $bound)*, V: Versioned> StoredAs<$map<K, V>> for AsVec {
            type Stored = Vec<(K, V)>;

            fn store(map: &$map<K, V>) -> impl Borrow<Self::Stored> {
                Vec::from_iter(map.clone())
            }

            fn load(list: Self::Stored) -> $map<K, V> {
                list.into_iter().collect()
            }
        })*
    };
}

maps_as_lists! {
    BTreeMap: Ord;
    HashMap: Hash, Eq;
}

/// Finds out whether the versions of `T` are known, because an inherent constant hides that of a trait.
pub struct Probe<T: ?Sized, W = Identity>(PhantomData<W>, PhantomData<T>);

impl<T, W: StoredAs<T>> Probe<T, W> {
    pub const IS_KNOWN: bool = true;
    pub const FACTS: Facts = W::FACTS;
}

pub trait Unknown {
    const IS_KNOWN: bool = false;
    const FACTS: Facts = Facts::UNCHANGED;
}

impl<T: ?Sized, W> Unknown for Probe<T, W> {}

/// A field of the type `T`, with rkyv's wrapper `W`.
pub struct Field<T, W, const IS_KNOWN: bool>(PhantomData<(T, W)>);

pub trait FieldFormat<T> {
    const IS_KNOWN: bool;

    fn layout(version: u32) -> Layout;
    fn read(reader: &mut Reader<'_>, fields: &mut Cursor) -> Result<T, ConversionError>;
    fn write(value: &T, writer: &mut Writer<'_>) -> Result<Inline, ConversionError>;
}

impl<T, W: StoredAs<T>> FieldFormat<T> for Field<T, W, true> {
    const IS_KNOWN: bool = true;

    fn layout(version: u32) -> Layout {
        versioned::layout::<W::Stored>(version)
    }

    fn read(reader: &mut Reader<'_>, fields: &mut Cursor) -> Result<T, ConversionError> {
        versioned::read_next(reader, fields).map(W::load)
    }

    fn write(value: &T, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        versioned::write::<W::Stored>(W::store(value).borrow(), writer)
    }
}

impl<T: Clone + 'static, W: 'static> FieldFormat<T> for Field<T, W, false>
where
    W: ArchiveWith<T> + for<'a> SerializeWith<T, HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
    W: DeserializeWith<W::Archived, T, HighDeserializer<Error>>,
    W::Archived: for<'a> CheckBytes<HighValidator<'a, Error>>,
{
    const IS_KNOWN: bool = false;

    fn layout(_: u32) -> Layout {
        Layout::of::<W::Archived>()
    }

    fn read(reader: &mut Reader<'_>, fields: &mut Cursor) -> Result<T, ConversionError> {
        reader.wrapped::<T, W>(fields.take(Layout::of::<W::Archived>()))
    }

    fn write(value: &T, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        writer.wrapped::<T, W>(value.clone())
    }
}

pub trait Describes {
    /// [`Detail::Released`] explains `generation`.
    fn describe(types: &mut Types, generation: u8) -> String;
}

impl<T: Versioned> Describes for Field<T, Identity, true> {
    fn describe(types: &mut Types, generation: u8) -> String {
        let is_described = types.detail() == Detail::Full || T::FACTS.generation <= generation;
        if is_described { T::describe(types) } else { types.by_name(type_name::<T>()) }
    }
}

impl<T> Describes for Field<T, Identity, false> {
    fn describe(types: &mut Types, _: u8) -> String {
        types.by_name(type_name::<T>())
    }
}

#[diagnostic::on_unimplemented(
    message = "nothing converts `{Old}` to `{Self}`: implement `From`, or add `with = FUNCTION` to `#[changed]`",
    note = "the function is a `fn({Old}) -> {Self}`"
)]
pub trait ConvertsUp<Old> {
    fn up(old: Old) -> Self;
}

#[diagnostic::do_not_recommend]
impl<Old: Into<New>, New> ConvertsUp<Old> for New {
    fn up(old: Old) -> New {
        old.into()
    }
}

#[diagnostic::on_unimplemented(
    message = "nothing converts `{Self}` back to `{Old}`: implement `TryFrom`, or add `back = FUNCTION` to `#[changed]`",
    note = "the function is a `fn({Self}) -> Option<{Old}>`, which lets older programs read the data during the upgrade"
)]
pub trait ConvertsBack<Old> {
    fn back(self) -> Option<Old>;
}

#[diagnostic::do_not_recommend]
impl<Old, New: TryInto<Old>> ConvertsBack<Old> for New {
    fn back(self) -> Option<Old> {
        self.try_into().ok()
    }
}

#[diagnostic::on_unimplemented(
    message = "older programs need a value of the removed `{Self}`: add `default = VALUE` to `#[removed]`"
)]
pub trait HasDefault {
    fn default() -> Self;
}

#[diagnostic::do_not_recommend]
impl<T: Default> HasDefault for T {
    fn default() -> T {
        Default::default()
    }
}

#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be stored or sent: declare your own types in `messages!`, with `#[key]` before the key \
               of a map or set. Replace a type from another crate, or write `#[foreign]` before this field",
    note = "`Vec`, `VecDeque`, `String`, and the standard maps and sets need no attribute",
    note = "`#[foreign]` works for any type with serde's traits, `Clone`, `PartialEq` and `Debug`"
)]
pub trait Storable {}

#[diagnostic::do_not_recommend]
impl<T: Wire> Storable for T {}
