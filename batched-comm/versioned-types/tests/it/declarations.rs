//! Unusual declarations that rkyv's derives accept. The macro must accept them, too, and add no warning.
#![deny(warnings)]
#![allow(clippy::enum_variant_names, clippy::upper_case_acronyms, reason = "the names collide on purpose")]
#![forbid(unsafe_code)]

use versioned_types::rkyv::rancor::Source;
use versioned_types::wire::encode_to_vec;
use versioned_types::{Part, describe, messages, rkyv};

#[forbid(unused_imports, unused_variables, unreachable_code, non_snake_case, deprecated)]
mod forbidding {
    versioned_types::messages! { pub struct A { size: usize, text: String } }
}

#[deny(unused_qualifications, unused_results, unreachable_pub, trivial_casts, unused_lifetimes, single_use_lifetimes)]
mod shadowed {
    struct Result;
    struct Option;
    struct String;
    struct Vec;
    struct Box;
    versioned_types::messages! {
        struct Storable(u8);
        struct Unknown(Storable, (usize, Storable));
        enum Error { Error, Other(Unknown), FACTS, NUMBER }
    }
}

macro_rules! declare {
    ($(#[$meta:meta])* $vis:vis $name:ident, $(#[$inner:meta])* $field:ident: $ty:ty, $tag:expr, $item:item) => {
        messages! { $(#[$meta])* $vis struct $name { $(#[$inner])* $vis $field: $ty } enum Tagged { A = $tag } $item }
    };
}
declare!(#[derive(Default)] InMacro, #[rkyv(with = rkyv::with::AsBox)] size: usize, 1 + 2, pub struct Whole(usize););

messages! {}
messages! {
    pub struct Unit;
    #[repr(u8)] pub enum Tags { A(u8) = 3, B { b: String } = 7, C }
    pub struct Digest([u8; Digest::LENGTH]);
    #[cfg(any())] pub struct Twice(Missing);
    #[cfg(all())] pub struct Twice(String);
    pub enum Conditional { #[cfg(any())] A(Missing), B { #[cfg(any())] a: Missing, b: u8 } }
    pub struct Shifted(#[cfg(any())] Missing, String);
    pub struct Borrowed<'a> { #[rkyv(with = rkyv::with::InlineAsBox)] text: &'a str }
    pub struct Static { #[rkyv(with = rkyv::with::AsOwned)] text: std::borrow::Cow<'static, str> }
    #[rkyv(derive(PartialEq, Eq, Hash))] #[derive(Eq, Hash)] pub struct Key(usize);
    #[rkyv(serialize_bounds(__S: rkyv::ser::Writer + rkyv::ser::Allocator, __S::Error: Source))]
    #[rkyv(deserialize_bounds(<__D as rkyv::rancor::Fallible>::Error: Source))]
    #[rkyv(bytecheck(bounds(__C: rkyv::validation::ArchiveContext, __C::Error: Source)))]
    pub struct Tree { size: usize, #[rkyv(omit_bounds)] children: Vec<Tree>, #[rkyv(omit_bounds)] far: Vec<Far> }
    pub struct Id { id: u64, of: std::marker::PhantomData<Owner> }
    pub struct Owner { id: Id }
    pub struct Parent { #[rkyv(with = rkyv::with::Skip)] child: Option<Box<Child>> }
}
messages! { pub struct Far(Vec<(usize, Tree)>); pub struct Child(Parent); }
impl Digest {
    const LENGTH: usize = 4;
}

#[test]
fn a_type_with_bounds_of_its_own_is_described() {
    assert!(describe::<Tree>().text().contains("children\tVec<#0>"));
}

#[test]
fn a_type_behind_a_niche_is_converted() {
    messages! {
        struct Old(#[rkyv(with = rkyv::with::Niche)] Option<Box<u32>>);
        struct New(#[rkyv(with = rkyv::with::Niche)] Option<Box<Line>>);
        struct Line { #[since(2)] size: usize, at: u32 }
    }
    let bytes = encode_to_vec(&[Old(None), Old(Some(Box::new(7)))]).unwrap();
    let new = [New(None), New(Some(Box::new(Line { size: 0, at: 7 })))];
    assert_eq!(Part::NEW.write(1, &new).unwrap(), bytes);
    assert_eq!(Part::NEW.read(1, &bytes), Ok(new));
}

#[test]
fn the_usual_derives_and_impl_blocks_are_accepted() {
    messages! {
        #[derive(Debug, Clone, PartialEq, Default)] struct All(u8);
        /// An `impl` may have attributes.
        impl All { const ONE: Self = Self(1); }
        #[derive(Copy, std::clone::Clone)] #[derive(Eq)] struct Partly;
    }
    assert_ne!((All::ONE, Partly), (All::default(), Partly));
}
