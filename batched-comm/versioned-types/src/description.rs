//! The structure of a type in one version, and its text. Programs store and send these texts, and compare their hashes,
//! so their layout must never change.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::expression::Expression;
use crate::hash::stable_hash;
use crate::wire::{Wire, encoded_size};

/// Describes a type, and all types that it contains.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Description {
    /// The inline size of an encoded value. It excludes data behind pointers, such as the elements of a `Vec`.
    pub(crate) size: usize,
    /// The type as text, such as `Vec<#0>`, where `#n` stands for `types[n]`. Empty if only the size is known.
    pub(crate) root: String,
    /// The structs and enums that the type uses, in the order in which they first occur.
    pub(crate) types: Vec<DescribedType>,
    /// For each added field, a hash of the value that older data gets. The key is the index of the type, and the rest
    /// of the field's path, such as `0::price`.
    pub(crate) defaults: BTreeMap<String, String>,
    /// The first place with a `usize` or `isize` that nothing checks. It is not a part of the text.
    pub(crate) unchecked_size: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DescribedType {
    pub(crate) name: String,
    /// A struct has one variant, without a name.
    pub(crate) variants: Vec<DescribedVariant>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DescribedVariant {
    pub(crate) name: String,
    /// The name and the type of each field.
    pub(crate) fields: Vec<(String, String)>,
}

impl Description {
    /// Describes a type of which only the size is known.
    pub fn of_size<T: Wire>() -> Self {
        Self { size: encoded_size::<T>(), ..Self::default() }
    }

    /// The name of the type, such as `Vec<Seat>`.
    pub fn name(&self) -> String {
        self.named(Expression::parse(&self.root)).to_string()
    }

    /// Whether both types have the same fingerprint. If only the size of one type is known, compares the sizes.
    pub fn is_same(&self, other: &Self) -> bool {
        self.size == other.size && (self.root.is_empty() || other.root.is_empty() || self.stored() == other.stored())
    }

    /// Fails if encoding a value could cut a `usize` or `isize` without an error.
    pub fn check_sizes(&self) -> Result<(), String> {
        let Some(place) = &self.unchecked_size else { return Ok(()) };
        Err(format!(
            "`{place}` has a `usize` or `isize` that would be cut to 32 bits without an error. In a declared type, \
             write `usize` itself instead of an alias, and use no wrapper. Elsewhere, write `u32` or `i32`. Both \
             keep the stored format"
        ))
    }

    /// A hash of [`Self::stored`]. If two fingerprints differ, [`Self::differences`] shows whether that does harm.
    pub fn fingerprint(&self) -> u64 {
        stable_hash(self.stored().into_bytes())
    }

    /// A short id of the format. Its high 16 bits are derived from the size. Its low 16 bits are a hash of the
    /// structure, or 0 if that is unknown.
    pub fn form(&self) -> u32 {
        let types = if self.root.is_empty() { 0 } else { self.fingerprint() as u16 | 1 };
        u32::from((self.size as u16).wrapping_add(1).max(1)) << 16 | u32::from(types)
    }

    /// Returns the description as text, without the names of declared types, which do not affect stored values.
    pub fn stored(&self) -> String {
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

    /// Returns the whole description as lines.
    pub fn text(&self) -> String {
        let mut text = format!("{}\t{}\n", self.size, self.root);
        for DescribedType { name, variants } in &self.types {
            let _ = writeln!(text, "\t{name}");
            for DescribedVariant { name, fields } in variants {
                let _ = writeln!(text, "\t\t{name}");
                for (name, ty) in fields {
                    let _ = writeln!(text, "\t\t\t{name}\t{ty}");
                }
            }
        }
        for (field, hash) in &self.defaults {
            let _ = writeln!(text, "\tdefault\t{field}\t{hash}");
        }
        text
    }

    /// Reads the result of [`Self::text`].
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let mut description = Self::begin(lines.next()?)?;
        lines.for_each(|line| description.add_line(line));
        Some(description)
    }

    pub(crate) fn begin(line: &str) -> Option<Self> {
        let (size, root) = line.split_once('\t')?;
        Some(Self { size: size.parse().ok()?, root: root.to_owned(), ..Self::default() })
    }

    /// Skips an unknown line, because a later release may add kinds of lines.
    pub(crate) fn add_line(&mut self, line: &str) {
        match (&Vec::from_iter(line.splitn(5, '\t'))[..], self.types.last_mut()) {
            (&["", "", "", name, ty], Some(DescribedType { variants, .. })) => {
                variants.last_mut().into_iter().for_each(|last| last.fields.push((name.to_owned(), ty.to_owned())));
            }
            (&["", "", name], Some(DescribedType { variants, .. })) => {
                variants.push(DescribedVariant { name: name.to_owned(), fields: Vec::new() });
            }
            (&["", "default", field, hash], _) => drop(self.defaults.insert(field.to_owned(), hash.to_owned())),
            (&["", name], _) => self.types.push(DescribedType { name: name.to_owned(), variants: Vec::new() }),
            _ => {}
        }
    }

    /// Spells a type as in the source.
    pub(crate) fn named(&self, ty: Expression) -> Expression {
        let declared = ty.index().and_then(|index| self.types.get(index));
        let name = declared.map_or(ty.plain_name(), |declared| &declared.name).to_owned();
        Expression { name, arguments: ty.arguments.into_iter().map(|one| self.named(one)).collect(), ..ty }
    }
}
