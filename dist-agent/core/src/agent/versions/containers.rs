//! Implements [`Versioned`] for containers, such as lists and maps. The types named `…Forms` represent the formats that
//! a container had in earlier versions. A container's format changes whenever the format of its elements changes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::marker::PhantomData;
use std::time::Duration;

use rafted_value::LogTime;
use rafted_value::rkyv::Archive;
use uuid::Uuid;

use super::foreign::Foreign;
use super::{FIRST_VERSION, Forms, Same, Types, Versioned, common};
use crate::id::AgentId;

macro_rules! unchanged {
    ($($unchanged:ty),* $(,)?) => {
        $(impl Versioned for $unchanged {
            const NUMBER: u32 = FIRST_VERSION;
            const CHANGES: bool = false;
            type Forms = Same<Self>;

            fn describe(_: &mut Types) -> String {
                stringify!($unchanged).to_owned()
            }
        })*
    };
}

unchanged!(u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128, isize, f32, f64, bool, char, String, (), Duration);
unchanged!(Uuid, LogTime, AgentId, Foreign);

/// Implements the traits for a container of one element type. `read` and `write` convert the container with the
/// element's formats `F`. `items` iterates over the elements, and `describe` gets the description of their type.
macro_rules! of_one {
    (
        $forms:ident for $container:ident $(<$length:ident>)?,
        read: |$form:ident| $read:expr,
        write: |$latest:ident| $write:expr,
        items: |$all:ident| $items:expr,
        describe: |$element:ident| $describe:expr,
    ) => {
        pub struct $forms<F $(, const $length: usize)?>(PhantomData<F>);

        impl<F: Forms $(, const $length: usize)?> Forms for $forms<F $(, $length)?> {
            type Latest = $container<F::Latest $(, $length)?>;
            type Form = $container<F::Form $(, $length)?>;
            type Older = $forms<F::Older $(, $length)?>;

            fn read($form: Self::Form) -> Self::Latest {
                $read
            }

            fn write($latest: Self::Latest) -> Option<Self::Form> {
                $write
            }

            fn describe(types: &mut Types) -> String {
                let $element = F::describe(types);
                $describe
            }
        }

        impl<T: Versioned $(, const $length: usize)?> Versioned for $container<T $(, $length)?> {
            const NUMBER: u32 = T::NUMBER;
            const CHANGES: bool = T::CHANGES;
            type Forms = $forms<T::Forms $(, $length)?>;

            fn fits(&self, version: u32) -> bool {
                let $all = self;
                $items.all(|one: &T| one.fits(version))
            }

            fn describe(types: &mut Types) -> String {
                let $element = T::describe(types);
                $describe
            }
        }
    };
}

type Array<T, const N: usize> = [T; N];

of_one! {
    ArrayForms for Array<N>,
    read: |form| form.map(F::read),
    write: |latest| latest.into_iter().map(F::write).collect::<Option<Vec<_>>>()?.try_into().ok(),
    items: |array| array.iter(),
    describe: |element| format!("[{element}; {N}]"),
}

of_one! {
    VecForms for Vec,
    read: |form| form.into_iter().map(F::read).collect(),
    write: |latest| latest.into_iter().map(F::write).collect(),
    items: |list| list.iter(),
    describe: |element| format!("Vec<{element}>"),
}

of_one! {
    DequeForms for VecDeque,
    read: |form| form.into_iter().map(F::read).collect(),
    write: |latest| latest.into_iter().map(F::write).collect(),
    items: |list| list.iter(),
    describe: |element| format!("VecDeque<{element}>"),
}

of_one! {
    OptionForms for Option,
    read: |form| form.map(F::read),
    write: |latest| latest.map_or(Some(None), |latest| F::write(latest).map(Some)),
    items: |option| option.iter(),
    describe: |element| format!("Option<{element}>"),
}

of_one! {
    BoxForms for Box,
    read: |form| Box::new(F::read(*form)),
    write: |latest| F::write(*latest).map(Box::new),
    items: |boxed| std::iter::once(&**boxed),
    describe: |element| element,
}

/// The formats of a result.
pub struct ResultForms<T, E>(PhantomData<(T, E)>);

impl<T: Forms, E: Forms> Forms for ResultForms<T, E> {
    type Latest = Result<T::Latest, E::Latest>;
    type Form = Result<T::Form, E::Form>;
    type Older = ResultForms<T::Older, E::Older>;

    fn read(form: Self::Form) -> Self::Latest {
        form.map(T::read).map_err(E::read)
    }

    fn write(latest: Self::Latest) -> Option<Self::Form> {
        match latest {
            Ok(value) => T::write(value).map(Ok),
            Err(error) => E::write(error).map(Err),
        }
    }

    fn describe(types: &mut Types) -> String {
        format!("Result<{}, {}>", T::describe(types), E::describe(types))
    }
}

impl<T: Versioned, E: Versioned> Versioned for Result<T, E> {
    const NUMBER: u32 = common(T::NUMBER, E::NUMBER);
    const CHANGES: bool = T::CHANGES || E::CHANGES;
    type Forms = ResultForms<T::Forms, E::Forms>;

    fn fits(&self, version: u32) -> bool {
        self.as_ref().map_or_else(|error| error.fits(version), |value| value.fits(version))
    }

    fn describe(types: &mut Types) -> String {
        format!("Result<{}, {}>", T::describe(types), E::describe(types))
    }
}

/// Implements [`Versioned`] for tuples. A tuple changes whenever one of its members changes.
macro_rules! tuples {
    ($($forms:ident: $($member:ident $index:tt),*;)*) => {
        $(
            /// The formats of a tuple.
            pub struct $forms<$($member),*>(PhantomData<($($member,)*)>);

            impl<$($member: Forms),*> Forms for $forms<$($member),*> {
                type Latest = ($($member::Latest,)*);
                type Form = ($($member::Form,)*);
                type Older = $forms<$($member::Older),*>;

                fn read(form: Self::Form) -> Self::Latest {
                    ($($member::read(form.$index),)*)
                }

                fn write(latest: Self::Latest) -> Option<Self::Form> {
                    Some(($($member::write(latest.$index)?,)*))
                }

                fn describe(types: &mut Types) -> String {
                    format!("({})", [$($member::describe(types)),*].join(", "))
                }
            }

            impl<$($member: Versioned),*> Versioned for ($($member,)*) {
                const NUMBER: u32 = {
                    let number = FIRST_VERSION;
                    $(let number = common(number, $member::NUMBER);)*
                    number
                };
                const CHANGES: bool = $($member::CHANGES)||*;
                type Forms = $forms<$($member::Forms),*>;

                fn fits(&self, version: u32) -> bool {
                    $(self.$index.fits(version))&&*
                }

                fn describe(types: &mut Types) -> String {
                    format!("({})", [$($member::describe(types)),*].join(", "))
                }
            }
        )*
    };
}

tuples! {
    OneForms: A 0;
    TwoForms: A 0, B 1;
    ThreeForms: A 0, B 1, C 2;
    FourForms: A 0, B 1, C 2, D 3;
    FiveForms: A 0, B 1, C 2, D 3, E 4;
    SixForms: A 0, B 1, C 2, D 3, E 4, F 5;
}

/// Describes the key type of a map, or the element type of a set. Such a type must be the same in all versions.
/// Otherwise, its values could sort or hash differently from one version to the next.
///
/// ```
/// dist_agent::messages! {
///     #[derive(Eq, PartialOrd, Ord)]
///     #[rkyv(derive(PartialEq, Eq, PartialOrd, Ord))]
///     pub enum Team { Support }
///     pub struct Desk { #[since(2)] places: std::collections::BTreeMap<Team, u8> }
/// }
/// let _ = dist_agent::wire::decode_version::<Desk>(2, &[]);
/// ```
///
/// A key type that changes is rejected at compile time:
///
/// ```compile_fail
/// dist_agent::messages! {
///     #[derive(Eq, PartialOrd, Ord)]
///     #[rkyv(derive(PartialEq, Eq, PartialOrd, Ord))]
///     pub enum Team { Support, #[since(2)] Sales }
///     pub struct Desk { #[since(2)] places: std::collections::BTreeMap<Team, u8> }
/// }
/// let _ = dist_agent::wire::decode_version::<Desk>(2, &[]);
/// ```
fn describe_key<K: Versioned>(types: &mut Types) -> String {
    const { assert!(!K::CHANGES, "the type of a map key or set element must not contain `since`: use a list instead") };
    K::describe(types)
}

/// Implements [`Versioned`] for maps. Their keys must never change their format.
macro_rules! maps {
    ($($forms:ident: $map:ident, $($bound:path),*;)*) => {
        $(
            /// The formats of a map.
            pub struct $forms<K, F>(PhantomData<(K, F)>);

            impl<K: Versioned $(+ $bound)*, F: Forms> Forms for $forms<K, F>
            where
                <K as Archive>::Archived: Sized $(+ $bound)*,
            {
                type Latest = $map<K, F::Latest>;
                type Form = $map<K, F::Form>;
                type Older = $forms<K, F::Older>;

                fn read(form: Self::Form) -> Self::Latest {
                    form.into_iter().map(|(key, value)| (key, F::read(value))).collect()
                }

                fn write(latest: Self::Latest) -> Option<Self::Form> {
                    latest.into_iter().map(|(key, value)| Some((key, F::write(value)?))).collect()
                }

                fn describe(types: &mut Types) -> String {
                    format!("{}<{}, {}>", stringify!($map), describe_key::<K>(types), F::describe(types))
                }
            }

            impl<K: Versioned $(+ $bound)*, T: Versioned> Versioned for $map<K, T>
            where
                <K as Archive>::Archived: Sized $(+ $bound)*,
            {
                const NUMBER: u32 = T::NUMBER;
                const CHANGES: bool = T::CHANGES;
                type Forms = $forms<K, T::Forms>;

                fn fits(&self, version: u32) -> bool {
                    self.values().all(|one| one.fits(version))
                }

                fn describe(types: &mut Types) -> String {
                    format!("{}<{}, {}>", stringify!($map), describe_key::<K>(types), T::describe(types))
                }
            }
        )*
    };
}

maps! {
    BTreeMapForms: BTreeMap, Ord;
    HashMapForms: HashMap, Hash, Eq;
}

/// Implements [`Versioned`] for sets. Their members must never change their format.
macro_rules! sets {
    ($($set:ident, $($bound:path),*;)*) => {
        $(
            impl<T: Versioned $(+ $bound)*> Versioned for $set<T>
            where
                <T as Archive>::Archived: Sized $(+ $bound)*,
            {
                const NUMBER: u32 = FIRST_VERSION;
                const CHANGES: bool = false;
                type Forms = Same<Self>;

                fn describe(types: &mut Types) -> String {
                    format!("{}<{}>", stringify!($set), describe_key::<T>(types))
                }
            }
        )*
    };
}

sets! {
    BTreeSet, Ord;
    HashSet, Hash, Eq;
}
