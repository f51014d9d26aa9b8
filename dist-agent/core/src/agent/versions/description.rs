//! Structural descriptions of types. A developer may change one of an agent's types, and forget to increase the agent's
//! version. A node detects this by comparing descriptions. The comparison ignores the names of types, because encoded
//! values do not contain these names.

use std::any::type_name;
use std::fmt::Write as _;
use std::marker::PhantomData;

use rafted_value::{Wire, encoded_size};

use super::Versioned;

/// Describes a type, and all types that it contains.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Description {
    /// The inline size of an encoded value. It excludes data behind pointers, such as the elements of a `Vec`.
    pub(crate) size: usize,
    /// The type as text, such as `Vec<#0>`, where `#n` stands for `types[n]`. Empty if only the size is known.
    pub(crate) root: String,
    /// The structs and enums that the type uses, in the order in which they first occur.
    pub(crate) types: Vec<DescribedType>,
}

#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct DescribedType {
    pub(crate) name: String,
    /// A struct has one variant, without a name.
    pub(crate) variants: Vec<DescribedVariant>,
}

/// A variant with its fields.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct DescribedVariant {
    pub(crate) name: String,
    /// The name and the type of each field.
    pub(crate) fields: Vec<(String, String)>,
}

/// Collects the structs and enums that are encountered while a type is being described.
#[derive(Default)]
pub struct Types {
    /// Each type with its full name in Rust.
    met: Vec<(&'static str, DescribedType)>,
}

impl Types {
    /// Describes a type, unless it has already been described. Returns the placeholder for the type, such as `#0`.
    pub fn declare(
        &mut self,
        type_name: &'static str,
        name: &'static str,
        describe: impl FnOnce(&mut Self, &mut Variants),
    ) -> String {
        if let Some(index) = self.met.iter().position(|(known, _)| *known == type_name) {
            return format!("#{index}");
        }
        let index = self.met.len();
        self.met.push((type_name, DescribedType { name: name.to_owned(), variants: Vec::new() }));
        // The type is already in `met` at this point, which prevents infinite recursion if the type contains itself.
        let mut variants = Variants(Vec::new());
        describe(self, &mut variants);
        if let Some((_, described)) = self.met.get_mut(index) {
            described.variants = variants.0;
        }
        format!("#{index}")
    }
}

/// The variants of a type that is being described.
pub struct Variants(Vec<DescribedVariant>);

impl Variants {
    /// Adds a variant. A struct has one variant, without a name.
    pub fn variant(&mut self, name: &str) -> &mut DescribedVariant {
        let index = self.0.len();
        self.0.push(DescribedVariant { name: name.to_owned(), fields: Vec::new() });
        &mut self.0[index]
    }
}

impl DescribedVariant {
    /// Adds a field.
    pub fn field(&mut self, name: &str, ty: String) {
        self.fields.push((name.to_owned(), ty));
    }
}

/// Selects how to describe a field of type `T`, by autoref specialization. Calling `describe` on `&&Described<T>` uses
/// [`DescribeKnown`] if `T` implements `Versioned`, and [`DescribeOther`] otherwise.
pub struct Described<T>(PhantomData<T>);

impl<T> Described<T> {
    /// The only value of this zero-sized type.
    pub const NEW: Self = Self(PhantomData);
}

/// Describes types whose earlier versions are known, that is, types that implement `Versioned`.
///
/// A field may have a type that itself uses `#[since]`. Such a type must be declared in the same `messages!` block as
/// the field. The field's declaration must also name the type directly, not through an alias. For example, this does
/// not compile:
///
/// ```compile_fail
/// dist_agent::messages! {
///     pub struct Line { text: String, #[since(2)] at: u64 }
///     pub struct Room { lines: Lines }
/// }
/// type Lines = Vec<Line>;
/// let _ = dist_agent::wire::decode_version::<Room>(2, &[]);
/// ```
pub trait DescribeKnown {
    /// Describes the type, and all types that it contains.
    fn describe(&self, types: &mut Types) -> String;
}

impl<T: Versioned> DescribeKnown for &Described<T> {
    fn describe(&self, types: &mut Types) -> String {
        const {
            assert!(
                !T::CHANGES,
                "the type of a field uses `since`, but was not found in this `messages!` block: declare the type in \
                 this block, and refer to it by its own name, not by an alias"
            )
        };
        // Earlier releases did not know `Uuid`, and have stored descriptions that only name such a field's type.
        if type_name::<T>().contains(type_name::<uuid::Uuid>()) {
            return DescribeOther::describe(*self, types);
        }
        T::describe(types)
    }
}

/// Describes types that do not implement `Versioned`.
pub trait DescribeOther {
    /// Returns the name of the type.
    fn describe(&self, types: &mut Types) -> String;
}

impl<T> DescribeOther for Described<T> {
    /// Omits module paths from the name, because they may change between versions of a library.
    fn describe(&self, _: &mut Types) -> String {
        let is_separator = |letter: char| !(letter.is_alphanumeric() || letter == '_' || letter == ':');
        let parts = type_name::<T>().split_inclusive(is_separator);
        parts.map(|part| part.rsplit("::").next().unwrap_or(part)).collect()
    }
}

/// The id of a format that is not known.
pub(crate) const UNKNOWN_FORMAT: u32 = 0;

/// Whether two format ids may stand for the same format. The high 16 bits of an id are derived from the type's size,
/// and the low 16 bits are a hash of its structure. If one of these two halves is 0, that half is unknown, and matches
/// any value.
pub(crate) fn may_be_same_format(one: u32, other: u32) -> bool {
    let may_be = |one: u32, other: u32| one == 0 || other == 0 || one == other;
    may_be(one >> 16, other >> 16) && may_be(one & 0xFFFF, other & 0xFFFF)
}

impl Description {
    pub(crate) fn new<T: Wire>(describe: impl FnOnce(&mut Types) -> String) -> Self {
        let mut types = Types::default();
        let root = describe(&mut types);
        Self { size: encoded_size::<T>(), root, types: types.met.into_iter().map(|(_, ty)| ty).collect() }
    }

    /// Describes a type of which only the size is known.
    pub(crate) fn of_size<T: Wire>() -> Self {
        Self { size: encoded_size::<T>(), ..Self::default() }
    }

    /// Whether values of both types are stored in the same way, and have the same field and variant names in JSON.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.size == other.size && (self.root.is_empty() || other.root.is_empty() || self.stored() == other.stored())
    }

    /// A short id of the format. Compare ids with [`may_be_same_format`].
    pub(crate) fn form(&self) -> u32 {
        let types = if self.root.is_empty() { 0 } else { raft_kv::fingerprint(self.stored().as_bytes()) as u16 | 1 };
        u32::from((self.size as u16).wrapping_add(1).max(1)) << 16 | u32::from(types)
    }

    /// Returns the description as text, without the parts that do not affect stored values. Nodes compare fingerprints
    /// of this text, so its layout must never change.
    pub(crate) fn stored(&self) -> String {
        let mut text = format!("{} {}", self.size, self.root);
        for ty in &self.types {
            text.push('\n');
            for variant in &ty.variants {
                // Writing to a string cannot fail.
                let _ = write!(text, "{}(", variant.name);
                for (name, ty) in &variant.fields {
                    let _ = write!(text, "{name}:{ty},");
                }
                text.push(')');
            }
        }
        text
    }

    /// Replaces each placeholder in `ty`, such as `#0`, with the name of the type that it stands for.
    pub(crate) fn named(&self, ty: &str) -> String {
        let mut text = String::new();
        let mut rest = ty;
        while let Some((before, after)) = rest.split_once('#') {
            let digits = after.len() - after.trim_start_matches(|digit: char| digit.is_ascii_digit()).len();
            let (number, behind) = after.split_at(digits);
            let named = number.parse().ok().and_then(|number: usize| self.types.get(number));
            text.push_str(before);
            text.push_str(named.map_or("?", |named| &named.name));
            rest = behind;
        }
        text + rest
    }
}
