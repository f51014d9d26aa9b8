//! Implements [`Versioned`] for the standard types. A container changes whenever its elements change.

mod hash_map;
mod tree_map;

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use rkyv::primitive::{FixedIsize, FixedUsize};

use crate::layout::{ConversionError, Cursor, Layout};
use crate::reader::Reader;
use crate::shape::{Detail, LAST_GENERATION, Types};
use crate::versioned::{FIRST_VERSION, Facts, Versioned, check_sizes, layout, max, read, read_next, write};
use crate::wire::CutSize;
use crate::writer::{Inline, Writer};

macro_rules! unchanged {
    ($facts:expr => $($unchanged:ty),*) => {
        $(impl Versioned for $unchanged {
            const FACTS: Facts = $facts;

            fn describe(_: &mut Types) -> String {
                stringify!($unchanged).to_owned()
            }
        })*
    };
}

const SHARED: Facts = Facts { has_shared: true, generation: LAST_GENERATION, ..Facts::UNCHANGED };

unchanged!(Facts::UNCHANGED => u8, u16, u32, u64, u128, i8, i16, i32, i64, i128, f32, f64);
unchanged!(Facts::UNCHANGED => bool, char, String, (), Duration);
unchanged!(SHARED => Arc<str>);

#[cfg(feature = "serde")]
const _: () = {
    use uuid::Uuid;

    use crate::foreign::Foreign;

    unchanged!(Facts::UNCHANGED => Foreign);
    unchanged!(Facts { generation: 1, ..Facts::UNCHANGED } => Uuid);
};

macro_rules! sizes {
    ($($size:ty: $stored:ty),*) => {
        $(impl Versioned for $size {
            const FACTS: Facts = Facts { has_sizes: true, ..Facts::UNCHANGED };

            fn describe(_: &mut Types) -> String {
                stringify!($size).to_owned()
            }

            fn check_sizes(&self) -> Result<(), CutSize> {
                CutSize::check::<$stored>(*self as i128)
            }
        })*
    };
}

sizes!(usize: FixedUsize, isize: FixedIsize);

/// Returns the facts about the key of a map or set. If a key changed, two keys could become equal.
///
/// ```compile_fail
/// versioned_types::messages! {
///     #[key] #[derive(Eq, PartialOrd, Ord)]
///     pub enum Team { Support, #[since(2)] Sales }
///     pub struct Desk { places: std::collections::BTreeMap<Team, u8> }
/// }
/// ```
const fn key_facts<K: Versioned>() -> Facts {
    assert!(
        K::FACTS.changed == FIRST_VERSION,
        "the key of a map or set cannot change: keep its type, add a map with a new type of key, and move the entries"
    );
    K::FACTS
}

fn read_all<T: Versioned, C: FromIterator<T>>(
    reader: &mut Reader<'_>,
    at: usize,
    count: usize,
) -> Result<C, ConversionError> {
    let size = layout::<T>(reader.version()).size;
    (0..count).map(|index| read(reader, at + index * size)).collect()
}

fn write_all<'a, T: Versioned>(
    values: impl IntoIterator<Item = &'a T>,
    writer: &mut Writer<'_>,
) -> Result<Inline, ConversionError> {
    let all = values.into_iter().map(|value| write(value, writer)).collect::<Result<Vec<_>, _>>()?;
    Ok(Inline::padded(layout::<T>(writer.version()).times(all.len()), all))
}

macro_rules! lists {
    ($($list:ident),*) => {
        $(impl<T: Versioned> Versioned for $list<T> {
            const FACTS: Facts = T::FACTS;
            const NUMBER: u32 = T::NUMBER;

            fn describe(types: &mut Types) -> String {
                format!("{}<{}>", stringify!($list), T::describe(types))
            }

            fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
                let fields = &mut Cursor(at);
                let (at, count) = (reader.pointer(fields)?, reader.count(fields)?);
                reader.follow((at, layout::<T>(reader.version()).times(count)), |reader| read_all(reader, at, count))
            }

            fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
                let (count, all) = (self.len(), write_all(self, writer)?);
                Ok(Inline::of_struct(vec![Inline::pointer(Some(writer.place(all)?)), Inline::count(count)]))
            }

            fn check_sizes(&self) -> Result<(), CutSize> {
                check_sizes(self)
            }
        })*
    };
}

lists!(Vec, VecDeque);

impl<T: Versioned, const N: usize> Versioned for [T; N] {
    const FACTS: Facts = T::FACTS;
    const NUMBER: u32 = T::NUMBER;

    fn describe(types: &mut Types) -> String {
        format!("[{}; {N}]", T::describe(types))
    }

    fn former_layout(version: u32) -> Layout {
        layout::<T>(version).times(N)
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        read_all::<T, Vec<T>>(reader, at, N)?.try_into().map_err(|_| reader.invalid("an array is incomplete"))
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        write_all(self, writer)
    }

    fn check_sizes(&self) -> Result<(), CutSize> {
        check_sizes(self)
    }
}

impl<T: Versioned> Versioned for Box<T> {
    const FACTS: Facts = T::FACTS;
    const NUMBER: u32 = T::NUMBER;

    fn describe(types: &mut Types) -> String {
        let content = T::describe(types);
        if types.detail() == Detail::Full { format!("Box<{content}>") } else { content }
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        let at = reader.pointer(&mut Cursor(at))?;
        reader.follow((at, layout::<T>(reader.version())), |reader| read(reader, at)).map(Self::new)
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        let content = write::<T>(self, writer)?;
        Ok(Inline::pointer(Some(writer.place(content)?)))
    }

    fn check_sizes(&self) -> Result<(), CutSize> {
        T::check_sizes(self)
    }
}

impl<T: Versioned> Versioned for Arc<T> {
    const FACTS: Facts = T::FACTS.and(SHARED);
    const NUMBER: u32 = T::NUMBER;

    fn describe(types: &mut Types) -> String {
        format!("Arc<{}>", T::describe(types))
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        let at = reader.pointer(&mut Cursor(at))?;
        if let Some(known) = reader.shared.get(&at).and_then(|known| known.clone().downcast().ok()) {
            return Ok(known);
        }
        let content = Self::new(reader.follow((at, layout::<T>(reader.version())), |reader| read(reader, at))?);
        reader.shared.insert(at, content.clone());
        Ok(content)
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        let address = Self::as_ptr(self).addr();
        if !writer.shared.contains_key(&address) {
            let content = write::<T>(self, writer)?;
            let at = writer.place(content)?;
            // Each shared value needs a position of its own.
            if layout::<T>(writer.version()).size == 0 {
                writer.append(&[0]);
            }
            writer.shared.insert(address, at);
        }
        Ok(Inline::pointer(writer.shared.get(&address).copied()))
    }

    fn check_sizes(&self) -> Result<(), CutSize> {
        T::check_sizes(self)
    }
}

/// An option has the format of `Result<(), T>`.
impl<T: Versioned> Versioned for Option<T> {
    const FACTS: Facts = T::FACTS;
    const NUMBER: u32 = T::NUMBER;

    fn describe(types: &mut Types) -> String {
        format!("Option<{}>", T::describe(types))
    }

    fn former_layout(version: u32) -> Layout {
        Result::<(), T>::former_layout(version)
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        Result::<(), T>::read_former(reader, at).map(Result::err)
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        write_result(self.as_ref().map_or(Ok(&()), Err), writer)
    }

    fn check_sizes(&self) -> Result<(), CutSize> {
        check_sizes(self)
    }
}

impl<T: Versioned, E: Versioned> Versioned for Result<T, E> {
    const FACTS: Facts = T::FACTS.and(E::FACTS);
    const NUMBER: u32 = max(T::NUMBER, E::NUMBER);

    fn describe(types: &mut Types) -> String {
        format!("Result<{}, {}>", T::describe(types), E::describe(types))
    }

    fn former_layout(version: u32) -> Layout {
        Layout::of_enum([layout::<T>(version), layout::<E>(version)].map(|one| Layout::of_struct([Layout::TAG, one])))
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        let fields = &mut Cursor(at);
        match reader.tag(fields)? {
            0 => read_next(reader, fields).map(Ok),
            1 => read_next(reader, fields).map(Err),
            _ => Err(reader.invalid("an option or result has an invalid tag")),
        }
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        write_result(self.as_ref(), writer)
    }

    fn check_sizes(&self) -> Result<(), CutSize> {
        self.as_ref().map_or_else(E::check_sizes, T::check_sizes)
    }
}

fn write_result<T: Versioned, E: Versioned>(
    result: Result<&T, &E>,
    writer: &mut Writer<'_>,
) -> Result<Inline, ConversionError> {
    let fields = match result {
        Ok(value) => vec![Inline::tag(0), write(value, writer)?],
        Err(error) => vec![Inline::tag(1), write(error, writer)?],
    };
    Ok(Inline::padded(Result::<T, E>::former_layout(writer.version()), fields))
}

macro_rules! tuples {
    ($($($member:ident $index:tt),*;)*) => {
        $(impl<$($member: Versioned),*> Versioned for ($($member,)*) {
            const FACTS: Facts = Facts::UNCHANGED$(.and($member::FACTS))*;
            const NUMBER: u32 = {
                let number = FIRST_VERSION;
                $(let number = max(number, $member::NUMBER);)*
                number
            };

            fn describe(types: &mut Types) -> String {
                format!("({})", [$($member::describe(types)),*].join(", "))
            }

            fn former_layout(version: u32) -> Layout {
                Layout::of_struct([$(layout::<$member>(version)),*])
            }

            fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
                let fields = &mut Cursor(at);
                Ok(($(read_next::<$member>(reader, fields)?,)*))
            }

            fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
                Ok(Inline::of_struct(vec![$(write(&self.$index, writer)?),*]))
            }

            fn check_sizes(&self) -> Result<(), CutSize> {
                $(self.$index.check_sizes()?;)*
                Ok(())
            }
        })*
    };
}

tuples! {
    A 0;
    A 0, B 1;
    A 0, B 1, C 2;
    A 0, B 1, C 2, D 3;
    A 0, B 1, C 2, D 3, E 4;
    A 0, B 1, C 2, D 3, E 4, F 5;
}

/// A set has the format of a map whose values are `()`.
macro_rules! sets {
    ($($set:ident as $map:ident, $($bound:path),*;)*) => {
        $(impl<T: Versioned $(+ $bound)*> Versioned for $set<T>
        where
            T::Archived: Sized $(+ $bound)*,
        {
            const FACTS: Facts = key_facts::<T>();

            fn describe(types: &mut Types) -> String {
                format!("{}<{}>", stringify!($set), T::describe(types))
            }

            fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
                Ok(std::collections::$map::<T, ()>::read_former(reader, at)?.into_keys().collect())
            }

            fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
                std::collections::$map::<T, ()>::from_iter(self.iter().map(|key| (key.clone(), ()))).write_former(writer)
            }

            fn check_sizes(&self) -> Result<(), CutSize> {
                check_sizes(self)
            }
        })*
    };
}

sets! {
    BTreeSet as BTreeMap, Ord;
    HashSet as HashMap, Hash, Eq;
}
