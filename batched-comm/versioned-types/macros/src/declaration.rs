//! Declares a type in its newest version. The format must be the same as if the removed members had been deleted from
//! the source, because the user will delete them later.

use std::collections::BTreeSet;

use heck::{ToKebabCase as _, ToLowerCamelCase as _, ToShoutySnakeCase as _, ToSnakeCase as _, ToUpperCamelCase as _};
use proc_macro2::TokenStream;
use quote::{format_ident, quote, quote_spanned};
use syn::spanned::Spanned as _;
use syn::{Attribute, Data, Fields, parse_quote};

use crate::attributes::{NEVER, has_word, named, take};
use crate::block::Block;
use crate::item::{Era, Field, Item, Variant};
use crate::tokens::{local_names, text};

/// Returns the checks whose errors are more helpful than rkyv's. They precede all other output.
pub fn checks(block: &Block, item: &Item) -> TokenStream {
    let (path, attributes) = (&block.path, item.generated_attributes());
    let is_checked =
        |attributes: &[Attribute]| item.has_versions && !block.is_strict() && named(attributes, "cfg").is_empty();
    let variants = item.variants.iter().filter(|variant| is_checked(&variant.attributes));
    let fields = variants.flat_map(|variant| &variant.fields).filter(|field| is_checked(&field.attributes));
    let check = |era: &Era| {
        let (ty, is_foreign) = (&era.ty, era.is_foreign);
        let name = if is_foreign { quote!(ForeignType) } else { quote!(Storable) };
        let serde = is_foreign.then(|| quote!(#path::require_serde!();));
        let bound = quote_spanned!(ty.span()=> #ty: __Bound);
        quote!(#attributes const _: () = {
            #serde
            use #path::generated::#name as __Bound;
            fn _check() where #bound {}
        };)
    };
    fields.flat_map(Field::eras).filter(|era| era.wrapper.is_none() && !is_simple(&era.ty)).map(check).collect()
}

/// Whether the type is certainly storable and unchanged, which saves the compiler some work.
pub fn is_simple(ty: &syn::Type) -> bool {
    let simple = ["u8", "u16", "u32", "u64", "u128", "i32", "i64", "f64", "bool"];
    matches!(ty, syn::Type::Path(ty) if simple.iter().any(|name| ty.path.is_ident(name)))
}

pub fn declare(block: &Block, item: &Item) -> TokenStream {
    let (path, mut written) = (&block.path, item.written.clone());
    let rkyv = quote!(#path::rkyv);
    match &mut written.data {
        Data::Struct(data) => declare_fields(block, item, &item.variants[0], &mut data.fields),
        Data::Enum(data) => {
            let mut variants = Vec::from_iter(std::mem::take(&mut data.variants).into_iter().zip(&item.variants));
            // Removed variants come last, so that they do not shift the tags of the others.
            variants.sort_by_key(|(_, variant)| variant.until != NEVER);
            for (mut written, variant) in variants.into_iter().filter(|(_, variant)| variant.becomes.is_none()) {
                // If a field has a new meaning but no new name, only the variant's name shows which meaning is sent.
                if variant.fields.iter().all(|field| field.is_renamed() || !field.may_change_meaning()) {
                    written.attrs.extend(aliases(item, &variant.former_names));
                }
                declare_fields(block, item, variant, &mut written.fields);
                data.variants.push(written);
            }
        }
        Data::Union(_) => {}
    }
    written.attrs.extend(must_deny_unknown_fields(item).then(|| parse_quote!(#[serde(deny_unknown_fields)])));
    if item.is_key {
        let derived = [("Ord", quote!(PartialOrd, Ord)), ("Hash", quote!(Hash))].into_iter();
        let derived =
            derived.filter(|(name, _)| has_word(&item.written.attrs, "derive", name)).map(|(_, traits)| traits);
        written.attrs.push(parse_quote!(#[rkyv(derive(PartialEq, Eq, #(#derived),*))]));
    }
    if item.fields().any(|field| block.needs_recursion(item, field)) {
        written.attrs.push(parse_quote! {
            #[rkyv(
                deserialize_bounds(__D: #rkyv::de::Pooling, __D::Error: #rkyv::rancor::Source),
                bytecheck(bounds(
                    __C: #rkyv::validation::ArchiveContext + #rkyv::validation::SharedContext,
                    __C::Error: #rkyv::rancor::Source
                ))
            )]
        });
    }
    let is_missing = |name: &&str| !block.is_strict() && !has_word(&item.written.attrs, "derive", name);
    let standard = ["Debug", "Clone", "PartialEq"].into_iter().filter(is_missing).map(|name| format_ident!("{name}"));
    let by_hand = (item.keeps_removed_variant() || item.fields().any(|field| block.needs_recursion(item, field)))
        .then(|| serialize(block, item));
    let derived = by_hand.is_none().then(|| quote!(#rkyv::Serialize));
    quote! {
        #[derive(#(#standard,)* #rkyv::Archive, #rkyv::Deserialize, #derived)]
        #[rkyv(crate = #rkyv)]
        #written
        #by_hand
    }
}

fn declare_fields(block: &Block, item: &Item, variant: &Variant, fields: &mut Fields) {
    let path = &block.path;
    for (written, field) in fields.iter_mut().zip(&variant.fields) {
        if field.is_removed() || variant.until != NEVER {
            take(&mut written.attrs, "rkyv");
        }
        written
            .attrs
            .extend(added_wrapper(block, item, variant, field).map(|with| parse_quote!(#[rkyv(with = #with)])));
        written.attrs.extend(block.needs_recursion(item, field).then(|| parse_quote!(#[rkyv(omit_bounds)])));
        if field.is_removed() {
            let ty = &written.ty;
            let custom = ["with", "deserialize_with", "skip", "skip_deserializing"];
            let parses = !custom.iter().any(|option| has_word(&written.attrs, "serde", option));
            written.ty = parse_quote!(#path::Removed<#ty, #parses>);
            let names = serde_names(take(&mut written.attrs, "serde"));
            let is_named = written.ident.is_some();
            let options = if is_named { quote!(#(#names,)* default, skip_serializing) } else { quote!(skip) };
            written.attrs.extend(has_serde(item).then(|| parse_quote!(#[serde(#options)])));
        } else if field.since() > variant.since
            && item.has_versions
            && has_serde(item)
            && written.ident.is_some()
            && !has_word(&written.attrs, "serde", "default")
        {
            let function = format!("{}::{}", item.name(), variant.default_function(field));
            written.attrs.push(parse_quote!(#[serde(default = #function)]));
        }
        if !field.may_change_meaning() {
            written.attrs.extend(aliases(item, &field.former_names));
        }
    }
}

/// Returns the wrapper that the macro gives to a field.
fn added_wrapper(block: &Block, item: &Item, variant: &Variant, field: &Field) -> Option<TokenStream> {
    let (path, ty) = (&block.path, &field.present.ty);
    let names = local_names(ty);
    let generics = &item.written.generics;
    let is_concrete = generics.params.is_empty()
        || names.iter().all(|name| name == "usize" || name == "isize") && matches!(ty, syn::Type::Path(_));
    if variant.until != NEVER {
        Some(quote!(#path::generated::Absent))
    } else if field.is_removed() {
        Some(quote!(#path::rkyv::with::Skip))
    } else if field.present.is_foreign {
        Some(block.wrapper(&field.present))
    } else if field.checks_sizes() && is_concrete {
        Some(quote!(#path::generated::Checked<{
            use #path::generated::Unknown as _;
            <#path::generated::Probe<#ty>>::IS_KNOWN
        }>))
    } else {
        block.needs_recursion(item, field).then(|| quote!(#path::generated::Checked<false>))
    }
}

/// Implements rkyv's `Serialize` without bounds on the fields. It fails for a removed variant.
fn serialize(block: &Block, item: &Item) -> TokenStream {
    let (path, name, attributes) = (&block.path, item.name(), item.generated_attributes());
    let rkyv = quote!(#path::rkyv);
    let arms = item.variants.iter().filter(|variant| variant.becomes.is_none()).map(|variant| {
        let (suffix, shown, until) = (variant.suffix(), item.shown_path(variant), variant.until);
        if until != NEVER {
            return quote!(Self #suffix { .. } => ::core::result::Result::Err(#path::generated::removed_variant(#shown, #until)));
        }
        let resolvers = variant.fields.iter().map(|field @ Field { member, variable, .. }| {
            let with = added_wrapper(block, item, variant, field).unwrap_or_else(|| block.wrapper(&field.present));
            let conditions = named(&field.attributes, "cfg");
            quote!(#(#conditions)* #member: <#with as #rkyv::with::SerializeWith<_, __S>>::serialize_with(#variable, _output)?)
        });
        let pattern = variant.pattern();
        quote!(#pattern => ::core::result::Result::Ok(__Resolver #suffix { #(#resolvers),* }))
    });
    quote! {
        #attributes
        #[allow(clippy::all)]
        impl<__S> #rkyv::Serialize<__S> for #name
        where
            __S: #rkyv::rancor::Fallible + #rkyv::ser::Writer + #rkyv::ser::Allocator + #rkyv::ser::Sharing + ?Sized,
            __S::Error: #rkyv::rancor::Source,
        {
            fn serialize(&self, _output: &mut __S) -> ::core::result::Result<#rkyv::Resolver<Self>, __S::Error> {
                type __Resolver = #rkyv::Resolver<#name>;
                match *self { #(#arms),* }
            }
        }
    }
}

fn has_serde(item: &Item) -> bool {
    ["Serialize", "Deserialize"].iter().any(|name| has_word(&item.written.attrs, "derive", name))
}

/// Whether a former name has no alias. serde would ignore that name, and give an optional field its default.
fn must_deny_unknown_fields(item: &Item) -> bool {
    let has = |attributes: &[Attribute], option: &str| {
        ["serde", "cfg_attr"].iter().any(|name| has_word(attributes, name, option))
    };
    let attributes = &item.written.attrs;
    // serde writes the tag of a struct, but reads it as an unknown field.
    let is_impossible = has(attributes, "transparent")
        || !item.is_enum && has(attributes, "tag")
        || item.fields().any(|field| has(&field.attributes, "flatten"));
    has_serde(item)
        && item.fields().any(|field| field.is_renamed() && field.may_change_meaning())
        && !has(attributes, "deny_unknown_fields")
        && !is_impossible
}

/// Returns those of serde's options that name a field.
fn serde_names(attributes: Vec<Attribute>) -> Vec<syn::Meta> {
    let parse = syn::punctuated::Punctuated::<syn::Meta, syn::Token![,]>::parse_terminated;
    let options = attributes.into_iter().flat_map(|attribute| attribute.parse_args_with(parse).unwrap_or_default());
    options.filter(|option| option.path().is_ident("rename") || option.path().is_ident("alias")).collect()
}

/// Lets serde read the former names. If the type has an unusual `rename_all`, all common spellings are accepted.
fn aliases(item: &Item, names: &[String]) -> Vec<Attribute> {
    let options = Vec::from_iter(named(&item.written.attrs, "serde").iter().map(|one| text(quote!(#one))));
    let has_other_case = options.concat().replace("rename_all=\"snake_case\"", "").contains("rename_all");
    let spellings = |name: &String| match has_other_case {
        true => vec![
            name.to_snake_case(),
            name.to_lower_camel_case(),
            name.to_upper_camel_case(),
            name.to_kebab_case(),
            name.to_shouty_snake_case(),
            name.to_lowercase(),
        ],
        false => vec![name.to_snake_case(), name.clone()],
    };
    let names = BTreeSet::from_iter(names.iter().filter(|_| has_serde(item)).flat_map(spellings));
    names.into_iter().map(|name| parse_quote!(#[serde(alias = #name)])).collect()
}
