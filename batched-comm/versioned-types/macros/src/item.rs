//! Parses one type, and records in which versions each of its variants and fields exists.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote};
use syn::{Attribute, Data, DeriveInput, Error, Expr, Fields, Member, Type, parse_quote};

use crate::attributes::{FIRST, Mark, NEVER, has_rkyv_option, has_word, named, take, take_former_names, wrapper};
use crate::tokens::{local_names, mentions, text, walk};

pub struct Item {
    /// The type as the user wrote it, but without this macro's attributes.
    pub written: DeriveInput,
    pub is_enum: bool,
    pub is_key: bool,
    pub is_transparent: bool,
    pub has_versions: bool,
    /// The number in `#[explicit_tags]`.
    pub explicit_tags_since: Option<u32>,
    /// A struct has one variant, without a name.
    pub variants: Vec<Variant>,
}

/// A variant, which exists in the versions `since..until`.
#[derive(Default)]
pub struct Variant {
    pub name: Option<Ident>,
    /// The names from `#[was]`, oldest first.
    pub former_names: Vec<String>,
    pub since: u32,
    pub until: u32,
    pub becomes: Option<Expr>,
    pub explicit_tag: Option<Expr>,
    pub fields: Vec<Field>,
    pub attributes: Vec<Attribute>,
}

pub struct Field {
    pub member: Member,
    pub former_names: Vec<String>,
    /// The types before the present one, oldest first.
    pub former: Vec<Era>,
    pub present: Era,
    /// The default from `#[since]`, which has the first type.
    pub default: Option<Expr>,
    /// The default from `#[removed]`, which has the present type.
    pub removed_default: Option<Expr>,
    pub attributes: Vec<Attribute>,
    /// The name that binds this field in generated patterns.
    pub variable: Ident,
}

/// The type of a field in the versions `since..until`.
pub struct Era {
    pub since: u32,
    pub until: u32,
    pub ty: Type,
    pub is_foreign: bool,
    pub wrapper: Option<Type>,
    /// The conversions to and from the next type, and the place of their attribute.
    pub up: Option<Expr>,
    pub back: Option<Expr>,
    pub span: Span,
}

impl Item {
    pub fn new(mut written: DeriveInput) -> syn::Result<Self> {
        for name in ["since", "changed", "removed", "was", "foreign"] {
            if let Some(attribute) = named(&written.attrs, name).first() {
                let message = format!("`{name}` is allowed only on fields and variants, not on a type");
                return Err(Error::new_spanned(attribute, message));
            }
        }
        let name = &written.ident;
        let variants = match &mut written.data {
            Data::Struct(data) => {
                let fields = fields(name, &mut data.fields, FIRST)?;
                vec![Variant { since: FIRST, until: NEVER, fields, ..Variant::default() }]
            }
            Data::Enum(data) => {
                data.variants.iter_mut().map(|one| Variant::new(name, one)).collect::<Result<_, _>>()?
            }
            Data::Union(data) => return Err(Error::new(data.union_token.span, "expected a struct or an enum")),
        };
        let [is_key, is_transparent, is_unversioned] =
            ["key", "transparent", "unversioned"].map(|name| !take(&mut written.attrs, name).is_empty());
        let is_enum = matches!(written.data, Data::Enum(_));
        let number = |attribute: Attribute| attribute.parse_args::<syn::LitInt>()?.base10_parse();
        let explicit_tags_since = take(&mut written.attrs, "explicit_tags").pop().map(number).transpose()?;
        let mut item =
            Self { is_enum, is_key, is_transparent, explicit_tags_since, has_versions: false, written, variants };
        // The format of these types depends on more than their declaration.
        let is_opaque = !item.written.generics.params.is_empty()
            || ["remote", "as"].iter().any(|option| has_rkyv_option(&item.written.attrs, option))
            || item.fields().any(|field| has_word(&field.attributes, "cfg_attr", "rkyv"));
        item.has_versions = !is_opaque && !is_unversioned;
        item.check(is_opaque).map_err(|message| Error::new(item.name().span(), message))?;
        Ok(item)
    }

    fn check(&self, is_opaque: bool) -> Result<(), &'static str> {
        let mut attributes =
            self.variants.iter().map(|one| &one.attributes).chain(self.fields().map(|one| &one.attributes));
        match self.changed() {
            _ if self.is_transparent && (self.is_enum || self.fields().count() != 1) => {
                Err("only a struct with one field can be `transparent`: remove this attribute")
            }
            FIRST => Ok(()),
            _ if is_opaque => Err("a generic type cannot contain `since`, `changed` or `removed`: use concrete types"),
            _ if self.variants.iter().all(|variant| variant.since > FIRST) => {
                Err("an enum needs at least one variant without `since`")
            }
            _ if attributes.any(|attributes| !named(attributes, "cfg").is_empty()) => {
                Err("a type with versions must be the same in every build, so it cannot contain `cfg`")
            }
            _ => Ok(()),
        }
    }

    pub fn name(&self) -> &Ident {
        &self.written.ident
    }

    pub fn fields(&self) -> impl Iterator<Item = &Field> {
        self.variants.iter().flat_map(|variant| &variant.fields)
    }

    /// The highest number in this type's own attributes.
    pub fn changed(&self) -> u32 {
        self.variants
            .iter()
            .map(|variant| variant.since)
            .chain(self.fields().map(Field::since))
            .fold(self.replaced(), u32::max)
    }

    /// The highest number in this type's own `#[changed]` and `#[removed]`.
    pub fn replaced(&self) -> u32 {
        let ends = self.fields().flat_map(Field::eras).map(|era| era.until);
        ends.chain(self.variants.iter().map(|one| one.until)).filter(|end| *end != NEVER).fold(FIRST, u32::max)
    }

    pub fn keeps_removed_variant(&self) -> bool {
        self.variants.iter().any(|variant| variant.until != NEVER && variant.becomes.is_none())
    }

    /// Whether `cfg` may change the number of an unnamed field, so that generated code cannot name the field.
    pub fn may_shift_fields(&self) -> bool {
        let mut before_last = self.variants.iter().flat_map(|variant| variant.fields.iter().rev().skip(1));
        before_last.any(|one| matches!(one.member, Member::Unnamed(_)) && !named(&one.attributes, "cfg").is_empty())
    }

    /// The attributes for generated items. A lint is allowed only where needed, because the user may forbid it.
    pub fn generated_attributes(&self) -> TokenStream {
        let (written, conditions) = (&self.written, named(&self.written.attrs, "cfg"));
        let allowed = mentions(quote!(#written), &|word| word == "deprecated").then(|| quote!(#[allow(deprecated)]));
        quote!(#(#conditions)* #allowed)
    }

    /// The name for messages. Generated types begin with underscores.
    pub fn shown_name(&self) -> String {
        self.name().to_string().trim_start_matches("__").to_owned()
    }

    pub fn shown_path(&self, variant: &Variant) -> String {
        variant.name.as_ref().map_or(self.shown_name(), |name| format!("{}::{name}", self.shown_name()))
    }
}

impl Variant {
    fn new(item: &Ident, variant: &mut syn::Variant) -> syn::Result<Self> {
        for name in ["changed", "foreign"] {
            if let Some(attribute) = named(&variant.attrs, name).first() {
                return Err(Error::new_spanned(attribute, format!("move `{name}` to the field inside the variant")));
            }
        }
        let since = Mark::take(&mut variant.attrs, "since", &[])?.map_or(FIRST, |since| since.version);
        let removed = Mark::take(&mut variant.attrs, "removed", &["becomes"])?;
        Ok(Self {
            name: Some(variant.ident.clone()),
            former_names: take_former_names(&mut variant.attrs)?,
            since,
            until: removed.as_ref().map_or(Ok(NEVER), |removed| removed.after(since))?,
            becomes: removed.and_then(|removed| removed.value("becomes")),
            explicit_tag: variant.discriminant.as_ref().map(|(_, tag)| tag.clone()),
            fields: fields(item, &mut variant.fields, since)?,
            attributes: variant.attrs.clone(),
        })
    }

    /// Returns the name in the type's description, which a rename does not change.
    pub fn described(&self) -> String {
        self.former_names.first().cloned().or_else(|| self.name.as_ref().map(ToString::to_string)).unwrap_or_default()
    }

    /// Returns the part of the variant's path that follows the type.
    pub fn suffix(&self) -> Option<TokenStream> {
        self.name.as_ref().map(|name| quote!(::#name))
    }

    /// Returns the pattern that borrows each field of `*self`.
    pub fn pattern(&self) -> TokenStream {
        let (conditions, suffix) = (named(&self.attributes, "cfg"), self.suffix());
        let (members, variables) =
            (self.fields.iter().map(Field::conditional_member), self.fields.iter().map(|field| &field.variable));
        quote!(#(#conditions)* Self #suffix { #(#members: ref #variables),* })
    }

    /// Returns the name of the generated function that returns the field's default.
    pub fn default_function(&self, field: &Field) -> Ident {
        let variant = self.name.as_ref().map_or(String::new(), |name| format!("{name}_"));
        let name = format!("__default_{variant}{}", quote::ToTokens::to_token_stream(&field.member));
        format_ident!("{}", name.replace("r#", ""))
    }
}

impl Field {
    /// `first` is the version that added the struct or variant.
    fn new(item: &Ident, field: &mut syn::Field, (index, member): (usize, Member), first: u32) -> syn::Result<Self> {
        let added = Mark::take(&mut field.attrs, "since", &["default"])?;
        let removed = Mark::take(&mut field.attrs, "removed", &["default"])?;
        let mut since = added.as_ref().map_or(Ok(first), |added| added.after(first))?;
        let (wrapper, mut former) = (wrapper(&field.attrs)?, Vec::new());
        let is_foreign = !take(&mut field.attrs, "foreign").is_empty();
        for change in Mark::take_all(&mut field.attrs, "changed", &["from", "with", "back", "was_foreign"])? {
            let message = format!("name the former type: write `#[changed({}, from = TYPE)]`", change.version);
            former.push(Era {
                since,
                until: change.after(since)?,
                ty: without_self(change.from.as_ref().ok_or_else(|| Error::new(change.span, message))?, item),
                is_foreign: change.was_foreign,
                wrapper: wrapper.clone(),
                up: change.value("with"),
                back: change.value("back"),
                span: change.span,
            });
            since = change.version;
        }
        let until = removed.as_ref().map_or(Ok(NEVER), |removed| removed.after(since))?;
        let (ty, span) = (without_self(&field.ty, item), removed.as_ref().map_or(Span::call_site(), |mark| mark.span));
        Ok(Self {
            member,
            former_names: take_former_names(&mut field.attrs)?,
            former,
            present: Era { since, until, ty, is_foreign, wrapper, up: None, back: None, span },
            default: added.and_then(|added| added.value("default")),
            removed_default: removed.and_then(|removed| removed.value("default")),
            attributes: field.attrs.clone(),
            variable: format_ident!("__field_{index}"),
        })
    }

    pub fn eras(&self) -> impl Iterator<Item = &Era> {
        self.former.iter().chain([&self.present])
    }

    pub fn since(&self) -> u32 {
        self.former.first().unwrap_or(&self.present).since
    }

    pub fn is_removed(&self) -> bool {
        self.present.until != NEVER
    }

    pub fn is_renamed(&self) -> bool {
        matches!(self.member, Member::Named(_)) && !self.former_names.is_empty()
    }

    /// Whether a former value may be misread if serde parses it as the present type, without the conversions. The value
    /// of a removed field is never used.
    pub fn may_change_meaning(&self) -> bool {
        let mut steps = self.former.iter().zip(self.eras().skip(1));
        !self.is_removed() && steps.any(|(old, new)| old.up.is_some() || !from_keeps_meaning(&old.ty, &new.ty))
    }

    /// Whether the field spells a `usize` or `isize`, and the user leaves its wrapper to the macro.
    pub fn checks_sizes(&self) -> bool {
        local_names(&self.present.ty).iter().any(|name| name == "usize" || name == "isize")
            && !["with", "omit_bounds", "niche"].iter().any(|option| has_word(&self.attributes, "rkyv", option))
            && !has_word(&self.attributes, "cfg_attr", "rkyv")
    }

    /// Returns the name for a pattern or a literal.
    pub fn conditional_member(&self) -> TokenStream {
        let (conditions, member) = (named(&self.attributes, "cfg"), &self.member);
        quote!(#(#conditions)* #member)
    }

    /// Returns the name in the type's description. It ends with rkyv's wrapper, which affects the format.
    pub fn described(&self) -> String {
        let name = match &self.member {
            Member::Named(name) => self.former_names.first().cloned().unwrap_or_else(|| name.to_string()),
            Member::Unnamed(_) => String::new(),
        };
        let ways = named(&self.attributes, "rkyv").into_iter().filter_map(|one| one.meta.require_list().ok());
        let ways = ways.map(|list| text(list.tokens.clone()));
        let ways = ways.filter_map(|settings| Some(settings[settings.find("with=")?..].to_owned()));
        ways.fold(name, |name, way| format!("{name} {way}"))
    }
}

impl Era {
    pub fn is_skipped(&self) -> bool {
        let Some(Type::Path(wrapper)) = &self.wrapper else { return false };
        wrapper.path.segments.last().is_some_and(|last| last.ident == "Skip")
    }
}

fn fields(item: &Ident, fields: &mut Fields, first: u32) -> syn::Result<Vec<Field>> {
    let members = Vec::from_iter(fields.members().enumerate());
    fields.iter_mut().zip(members).map(|(field, member)| Field::new(item, field, member, first)).collect()
}

/// Whether the spelling of both types shows that `From` is the standard library's, and keeps the value.
fn from_keeps_meaning(old: &Type, new: &Type) -> bool {
    let numbers =
        ["u8", "u16", "u32", "u64", "u128", "usize", "i8", "i16", "i32", "i64", "i128", "isize", "f32", "f64"];
    let (old, new) = (text(quote!(#old)), text(quote!(#new)));
    old == new || new == format!("Option<{old}>") || [old, new].iter().all(|ty| numbers.contains(&ty.as_str()))
}

fn without_self(ty: &Type, item: &Ident) -> Type {
    walk(ty, |ty| {
        if matches!(ty, Type::Path(path) if path.path.is_ident("Self")) {
            *ty = parse_quote!(#item);
        }
        true
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_has_the_setting_with_even_after_other_settings() -> syn::Result<()> {
        let item = Item::new(parse_quote! {
            struct Node {
                #[rkyv(with = Skip)] first: u8,
                #[rkyv(omit_bounds, with = AsBox)] second: u8,
                #[rkyv(omit_bounds)] third: u8,
            }
        })?;
        assert_eq!(
            Vec::from_iter(item.fields().map(Field::described)),
            ["first with=Skip", "second with=AsBox", "third"]
        );
        Ok(())
    }

    #[test]
    fn a_wrong_attribute_is_refused_with_advice() {
        let rows = [
            ("struct A { #[removed] a: u8 }", "as in `#[removed(2)]`"),
            ("struct A { #[since(1)] a: u8 }", "from 2 to 256"),
            ("struct A { #[changed(2)] a: u8 }", "`#[changed(2, from = TYPE)]`"),
            ("struct A { #[changed(2, form = u8)] a: u8 }", "use `from`, `with`"),
            ("struct A { #[since(3)] #[removed(3)] a: u8 }", "use a higher number"),
            ("struct A<T> { #[removed(2)] a: T }", "use concrete types"),
            ("enum A { #[changed(2, from = u8)] B(u16) }", "to the field inside"),
            ("#[removed(2)] struct A;", "not on a type"),
        ];
        for (source, advice) in rows {
            let error = syn::parse_str(source).and_then(Item::new).err().map(|error| error.to_string());
            assert!(error.as_ref().is_some_and(|error| error.contains(advice)), "{source}: {error:?}");
        }
    }
}
