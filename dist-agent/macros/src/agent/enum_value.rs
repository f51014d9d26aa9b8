//! Lets an enum without fields be a value of an index. A variant is stored as its position in the source.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Data, DeriveInput, Fields, Variant};

use super::scope::has;
use crate::attributes::{has_word, take_former_names, version_in};

/// Returns `None` if the type is no such enum, or depends on the build.
pub fn index_value_impl(ty: &DeriveInput) -> Option<TokenStream> {
    let Data::Enum(data) = &ty.data else { return None };
    let is_plain = |variant: &Variant| matches!(variant.fields, Fields::Unit) && !has(&variant.attrs, "cfg");
    let last = u8::try_from(data.variants.len().checked_sub(1)?).ok()?;
    if has(&ty.attrs, "cfg") || !data.variants.iter().all(is_plain) {
        return None;
    }
    // A variant with `becomes` is missing from the compiled enum.
    let present = data.variants.iter().zip(0..=last).filter(|(one, _)| !has_word(&one.attrs, "removed", "becomes"));
    let (variants, positions): (Vec<_>, Vec<_>) = present.map(|(one, position)| (&one.ident, position)).unzip();
    let (name, described) = (&ty.ident, describe(&Vec::from_iter(&data.variants)));
    let (byte, option) = (quote!(::core::primitive::u8), quote!(::core::option::Option));
    // An unconditional `allow` would break a program that forbids this lint.
    let is_deprecated = has(&ty.attrs, "deprecated") || data.variants.iter().any(|one| has(&one.attrs, "deprecated"));
    let lints = is_deprecated.then(|| quote!(#[allow(deprecated)]));
    Some(quote! {
        #[automatically_derived]
        #lints
        impl ::dist_agent::generated::IndexValue for #name {
            type Members = (Self, ());

            fn write_value(&self, __bytes: &mut ::std::vec::Vec<#byte>) {
                __bytes.push(match *self { #(#name::#variants => #positions,)* });
            }

            fn read_value(__bytes: &mut &[#byte]) -> #option<Self> {
                match <#byte as ::dist_agent::generated::Key>::read(__bytes)? {
                    #(#positions => #option::Some(#name::#variants),)*
                    _ => #option::None,
                }
            }

            fn value_type() -> ::std::string::String { ::std::string::String::from(#described) }
        }
    })
}

/// Describes the variants. The text is a part of the index's id, so another text rebuilds the index. Variants that were
/// appended with `#[since]` are omitted, because they leave all stored positions valid.
fn describe(mut variants: &[&Variant]) -> String {
    let mut later = u32::MAX;
    while let [earlier @ .., last] = variants
        && let Some(since) = version_in(&last.attrs, "since")
        && since <= later
        && !has(&last.attrs, "removed")
    {
        (variants, later) = (earlier, since);
    }
    let names = variants.iter().map(|variant| {
        let former = take_former_names(&mut variant.attrs.clone()).unwrap_or_default();
        let name = former.into_iter().next().unwrap_or_else(|| variant.ident.to_string());
        if has(&variant.attrs, "removed") { format!("-{name}") } else { name }
    });
    format!("[{}]", Vec::from_iter(names).join(" | "))
}
