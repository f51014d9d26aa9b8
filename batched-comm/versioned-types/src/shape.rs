//! The table that the macro generates for each type, with its variants and fields in all versions. Descriptions and
//! layouts are computed from it. All tables of a program are registered, so that [`describe`] needs no trait bound.
#![allow(missing_docs, reason = "public only for generated code")]

use std::any::type_name;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::description::{DescribedType, DescribedVariant, Description};
use crate::expression::{Expression, OPAQUE};
use crate::hash::stable_hash;
use crate::layout::Layout;
use crate::wire::{Wire, encoded_size, has_checked_sizes};

/// Stands for the newest version of any type.
const NEWEST: u32 = u32::MAX - 1;

/// The end of a member that still exists.
const NEVER: u32 = u32::MAX;

/// See [`Detail::Released`].
pub(crate) const LAST_GENERATION: u8 = 2;

pub struct Shape {
    pub name: &'static str,
    pub type_name: fn() -> &'static str,
    pub is_enum: bool,
    /// The version from which on the type has its present format.
    pub changed: u32,
    /// Before this version, tags count from 0, even if the source gives them. Earlier releases wrote the former
    /// versions of such enums in this way.
    pub explicit_tags_since: u32,
    /// A struct has one variant, without a name.
    pub variants: &'static [VariantShape],
}

/// A variant, which exists in the versions `since..until`.
pub struct VariantShape {
    pub index: usize,
    /// The first name that the variant had.
    pub name: &'static str,
    /// The present name, with that of the type.
    pub path: &'static str,
    pub since: u32,
    pub until: u32,
    pub explicit_tag: Option<u8>,
    pub fields: &'static [FieldShape],
}

/// A field in the versions `since..until`. A field has one entry for each type that it has had.
pub struct FieldShape {
    /// The first name that the field had, and rkyv's wrapper, such as `cache with=Skip`.
    pub name: &'static str,
    /// Empty, or a text such as ` = 5`. It is described, because another default would change old values.
    pub default: &'static str,
    pub since: u32,
    pub until: u32,
    pub is_known: bool,
    pub checks_sizes: bool,
    pub generation: u8,
    pub layout: fn(u32) -> Layout,
    pub describe: fn(&mut Types, u8) -> String,
    /// If the field was added later than its variant: that version, and a function that writes the field's default.
    pub added: Option<(u32, WriteDefault)>,
}

type WriteDefault = fn() -> Option<Vec<u8>>;

impl FieldShape {
    /// Hashes the default of an added field, in the format of the version that added the field. Returns `None` if the
    /// same default could have other bytes in another program.
    fn hash_of_default(&self) -> Option<String> {
        let ((_, write), mut types) = (self.added?, Types::new(NEWEST, Detail::Full));
        let root = (self.describe)(&mut types, self.generation);
        let mut variants = types.met.iter().flat_map(|(shape, ..)| shape.variants);
        let has_removed = variants.any(|one| one.until != NEVER || one.fields.iter().any(|it| it.until != NEVER));
        let ty = Description { root, types: types.met.into_iter().map(|(.., ty)| ty).collect(), ..Default::default() };
        let ty = ty.stored();
        let hash = || {
            let bytes = write()?;
            // Each hash map has its own order.
            Some(if ty.contains("Hash") { bytes.len() as u64 } else { stable_hash(bytes) })
        };
        let is_comparable = !has_removed && !ty.contains("Foreign");
        is_comparable.then(hash)?.filter(|first| hash() == Some(*first)).map(|hash| format!("{hash:x}"))
    }
}

pub struct Registered(pub &'static Shape);

inventory::collect!(Registered);

/// The declared types by their names in Rust. A name that several types share has `None`.
static SHAPES: LazyLock<BTreeMap<&str, Option<&Shape>>> = LazyLock::new(|| {
    let mut shapes = BTreeMap::new();
    for Registered(shape) in inventory::iter::<Registered> {
        shapes.entry((shape.type_name)()).and_modify(|known| *known = None).or_insert(Some(*shape));
    }
    shapes
});

impl Shape {
    /// Returns the variants of a version, with their tags.
    pub(crate) fn tags(&self, version: u32) -> impl Iterator<Item = (u8, &VariantShape)> {
        let variants = self.variants.iter().filter(move |variant| (variant.since..variant.until).contains(&version));
        variants.scan(u8::MAX, move |tag, variant| {
            *tag = variant.explicit_tag.filter(|_| version >= self.explicit_tags_since).unwrap_or(tag.wrapping_add(1));
            Some((*tag, variant))
        })
    }

    pub fn layout(&self, version: u32) -> Layout {
        Layout::of_enum(self.tags(version).map(|(_, variant)| {
            let fields = variant.fields_in(version).map(|field| (field.layout)(version));
            Layout::of_struct(self.is_enum.then_some(Layout::TAG).into_iter().chain(fields))
        }))
    }
}

impl VariantShape {
    fn fields_in(&self, version: u32) -> impl Iterator<Item = &FieldShape> {
        self.fields.iter().filter(move |field| (field.since..field.until).contains(&version))
    }
}

/// How much a description shows.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Detail {
    /// Everything that is known, except the fields that rkyv skips.
    Full,
    /// The text of earlier releases, whose hashes are stored in data. It omits boxes and explicit tags. It shows only
    /// the name of a field's type if that type has a higher *generation* than the field: `Uuid` has generation 1, and
    /// all types that the releases could not describe have generation 2.
    Released,
}

/// Describes the present format of any type, as far as its parts are declared with [`messages!`](crate::messages). Of
/// other types, only the names and some sizes are known. This is slow, so keep the result.
pub fn describe<T: Wire>() -> Description {
    let mut types = Types::new(NEWEST, Detail::Full);
    let root = types.by_name(type_name::<T>());
    types.finish(type_name::<T>(), encoded_size::<T>(), root)
}

/// Returns the highest number in the attributes of the types that [`describe`] finds, or 1. This is slow.
pub fn newest_version<T: Wire>() -> u32 {
    let mut types = Types::new(NEWEST, Detail::Full);
    types.by_name(type_name::<T>());
    types.last_change()
}

/// Collects the structs and enums that are encountered while a type is being described.
pub struct Types {
    version: u32,
    detail: Detail,
    met: Vec<(&'static Shape, u32, DescribedType)>,
    /// The added fields, by the keys of `Description::defaults`.
    added: Vec<(String, &'static FieldShape)>,
    unchecked_size: Option<&'static str>,
}

impl Types {
    pub(crate) fn new(version: u32, detail: Detail) -> Self {
        Self { version, detail, met: Vec::new(), added: Vec::new(), unchecked_size: None }
    }

    /// The version that is being described.
    pub fn version(&self) -> u32 {
        self.version
    }

    pub(crate) fn detail(&self) -> Detail {
        self.detail
    }

    /// The highest version, up to the described one, in which a member of an encountered type begins or ends.
    pub(crate) fn last_change(&self) -> u32 {
        let variants = self.met.iter().flat_map(|(shape, ..)| shape.variants);
        let numbers = variants.flat_map(|variant| {
            variant.fields.iter().flat_map(|field| [field.since, field.until]).chain([variant.since, variant.until])
        });
        numbers.filter(|number| *number <= self.version).fold(1, u32::max)
    }

    pub(crate) fn finish(self, name: &str, size: usize, root: String) -> Description {
        let unchecked_size = self.unchecked_size.or((has_size(&root) && !has_checked_sizes(name)).then_some(name));
        Description {
            size,
            root,
            types: self.met.into_iter().map(|(.., ty)| ty).collect(),
            defaults: self.added.into_iter().filter_map(|(key, it)| Some((key, it.hash_of_default()?))).collect(),
            unchecked_size: unchecked_size.filter(|_| self.detail == Detail::Full).map(str::to_owned),
        }
    }

    /// Describes a type, unless it has already been described. Returns its placeholder, such as `#0`.
    #[doc(hidden)]
    pub fn declare(&mut self, shape: &'static Shape) -> String {
        let version = if self.version < shape.changed { self.version } else { NEWEST };
        let known = self.met.iter().position(|(known, of, _)| std::ptr::eq(*known, shape) && *of == version);
        let index = known.unwrap_or(self.met.len());
        if known.is_none() {
            // The entry precedes the fields, because a type may contain itself.
            self.met.push((shape, version, DescribedType { name: shape.name.to_owned(), variants: Vec::new() }));
            let mut counted = 0_u8;
            let variants = shape.tags(version).map(|(tag, variant)| {
                let is_counted = std::mem::replace(&mut counted, tag.wrapping_add(1)) == tag;
                self.variant(index, variant, Some(tag).filter(|_| !is_counted), version)
            });
            self.met[index].2.variants = variants.collect();
        }
        format!("#{index}")
    }

    /// Describes the only field of a struct, whose format the struct shares.
    #[doc(hidden)]
    pub fn content(&mut self, shape: &'static Shape) -> String {
        let version = self.version;
        let fields = shape.variants.iter().flat_map(|variant| variant.fields_in(version));
        fields.map(|field| (field.describe)(self, field.generation)).collect()
    }

    fn variant(
        &mut self,
        index: usize,
        variant: &'static VariantShape,
        tag: Option<u8>,
        version: u32,
    ) -> DescribedVariant {
        let tag = tag.filter(|_| self.detail == Detail::Full);
        let name = tag.map_or_else(|| variant.name.to_owned(), |tag| format!("{} = {tag}", variant.name));
        let is_full = self.detail == Detail::Full;
        let is_shown =
            |field: &&FieldShape| !(is_full && field.name.contains(' ') && (field.layout)(version).size == 0);
        let describe = |field: &'static FieldShape| {
            // Nothing converts the content of an opaque type, so all versions expect its present format.
            let outer = std::mem::replace(&mut self.version, if field.is_known { version } else { NEWEST });
            let mut ty = (field.describe)(self, field.generation);
            self.version = outer;
            let (is_checked, has_wrapper) = (field.checks_sizes && field.is_known, field.name.contains(' '));
            // The user's own wrapper may store a `usize` in any way.
            let is_cut = !is_checked && (field.is_known || !has_wrapper) && (field.layout)(version).size > 0;
            if is_cut && (field.until, variant.until) == (NEVER, NEVER) && has_size(&ty) {
                self.unchecked_size.get_or_insert(variant.path);
            }
            if is_full && field.added.is_some_and(|(since, _)| since == field.since) {
                let place = variant.fields_in(version).position(|other| std::ptr::eq(other, field)).unwrap_or_default();
                let name = field.name.split(' ').next().filter(|name| !name.is_empty());
                let path = [&index.to_string(), variant.name, &name.map_or(place.to_string(), str::to_owned)];
                self.added.push((Vec::from_iter(path.into_iter().filter(|one| !one.is_empty())).join("::"), field));
            }
            if let Some(name) = ty.strip_prefix(OPAQUE) {
                ty = format!("{OPAQUE}{}{OPAQUE}{name}", (field.layout)(version).size);
            }
            (field.name.to_owned(), ty + field.default)
        };
        DescribedVariant { name, fields: variant.fields_in(version).filter(is_shown).map(describe).collect() }
    }

    /// Describes a type by its name in Rust. Omits the paths of modules, which may change between versions of a library.
    pub(crate) fn by_name(&mut self, name: &str) -> String {
        if self.detail == Detail::Full {
            return self.resolve(Expression::parse(name)).to_string();
        }
        let is_separator = |letter: char| !(letter.is_alphanumeric() || letter == '_' || letter == ':');
        name.split_inclusive(is_separator).map(last_segment).collect()
    }

    fn resolve(&mut self, Expression { name, bracket, arguments }: Expression) -> Expression {
        let name = match (SHAPES.get(name.as_str()), name.split_once("::")) {
            (Some(Some(shape)), _) => self.declare(shape),
            (_, None | Some(("core" | "alloc" | "std" | "uuid", _))) => last_segment(&name).to_owned(),
            _ => format!("{OPAQUE}{}", last_segment(&name)),
        };
        Expression { name, bracket, arguments: arguments.into_iter().map(|one| self.resolve(one)).collect() }
    }
}

fn last_segment(path: &str) -> &str {
    path.rsplit("::").next().unwrap_or(path)
}

fn has_size(ty: &str) -> bool {
    ty.split(|letter: char| !letter.is_alphanumeric()).any(|word| word == "usize" || word == "isize")
}
