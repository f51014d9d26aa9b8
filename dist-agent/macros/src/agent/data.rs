//! Expands `#[data]`, which declares one type as if it were alone in the module of an agent.

use proc_macro2::TokenStream;
use quote::quote;
use syn::parse::Parser as _;
use syn::{Data, DeriveInput, Error, Item};

use super::declaring::{DERIVED, Declarations, IS_JSON, fields, has_versions, skipped_field};
use super::scope::{Scope, probe};
use crate::attributes::{has_serde_option, has_word};

pub fn expand(options: TokenStream, item: Item) -> syn::Result<TokenStream> {
    let mut scope = Scope::new(&mut [item.clone()]);
    let mut ty: DeriveInput = match item {
        Item::Struct(item) => item.into(),
        Item::Enum(item) => item.into(),
        other => return Err(Error::new_spanned(other, "`#[data]` belongs on a struct or an enum: remove it here")),
    };
    if !ty.generics.params.is_empty() {
        let message = "the format of a generic type is not known: use concrete types, or `#[foreign]` instead";
        return Err(Error::new_spanned(&ty.generics, message));
    }
    let name = ty.ident.clone();
    let parser = syn::meta::parser(|option| {
        let unknown = "unknown option: write `without(..)` with `Debug`, `Clone` or `PartialEq`";
        if !option.path.is_ident("without") {
            return Err(option.error(unknown));
        }
        option.parse_nested_meta(|one| {
            let own = one.path.get_ident().filter(|own| DERIVED.contains(&own.to_string().as_str()));
            scope.impls.push((name.clone(), own.ok_or_else(|| one.error(unknown))?.clone()));
            Ok(())
        })
    });
    parser.parse2(options)?;
    let fault = foreign_fault(&mut ty);
    // Foreign fields have their own checks.
    let native = fields(&mut ty).into_iter().filter(|field| !scope.is_foreign(&field.ty, &field.attrs));
    let inner =
        Vec::from_iter(native.flat_map(|field| scope.imported(&field.ty)).map(|ty| probe(&ty, "FOREIGN_FAULT")));
    let mut declarations = Declarations::new(&scope, &name);
    // The type may have been stored as a foreign value, with fields that it has lost since.
    declarations.accepts_unknown_fields = has_word(&ty.attrs, "derive", "Deserialize");
    declarations.add(ty)?;
    let declarations = declarations.finish();
    Ok(quote! {
        #declarations

        #[automatically_derived]
        impl ::dist_agent::generated::Data for #name {
            const FOREIGN_FAULT: &'static str = ::dist_agent::generated::first_fault(&[#fault, #(#inner),*]);
        }
    })
}

/// Returns why serde must not store this type, or an empty text.
fn foreign_fault(ty: &mut DeriveInput) -> String {
    let has_own_names = ["rename_all", "untagged"].iter().any(|option| has_serde_option(&ty.attrs, option));
    let fault = if has_versions(ty) {
        "so its `since`, `changed`, `removed` and `was` have no effect here. Change this type only after you have \
         retired all its foreign uses, or use an unchanged copy of it here"
    } else if skipped_field(ty).is_some() {
        "so a field would be lost: remove its `skip`"
    } else if IS_JSON && matches!(ty.data, Data::Enum(_)) && !has_own_names {
        "so the names of its variants are stored. If it had only serde's derives before, give it \
         `#[serde(rename_all = \"PascalCase\")]`. Otherwise, give it `#[serde(rename_all = \"snake_case\")]`"
    } else {
        return String::new();
    };
    format!("`{}` is or was inside this foreign value, {fault}", ty.ident)
}
