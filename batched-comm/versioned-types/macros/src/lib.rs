#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

mod conversions;
mod declaration;
mod block;
mod item;
mod attributes;
mod tokens;

use proc_macro2::TokenStream;

use crate::block::Block;

/// Declares types with rkyv's traits, their descriptions, and the conversions between their versions.
///
/// The input is `(PATH) MODE, ITEMS`, where `PATH` is the path of the crate `versioned_types`.
///
/// | mode | meaning |
/// |---|---|
/// | `plain` | The macro also derives `Debug`, `Clone` and `PartialEq`. Fields may have opaque types. |
/// | `released` | Like `plain`, for types that the descriptions of earlier releases show. |
/// | `strict` | The caller adds those derives, and checks that the types of all fields are known. |
///
/// If a type derives serde's traits, the attributes apply to them, too. A type with `#[unversioned]` gets only its
/// newest format. A struct with `#[transparent]` has the description of its only field.
#[proc_macro]
pub fn declare(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let declare = |block: Block| -> TokenStream {
        let checks = block.items.iter().map(|item| declaration::checks(&block, item));
        let declarations = block.items.iter().map(|item| declaration::declare(&block, item));
        let conversions = block.versioned().map(|item| conversions::implement(&block, item));
        let impls = block.impls.iter().map(quote::ToTokens::to_token_stream);
        checks.chain(declarations).chain(conversions).chain(impls).collect()
    };
    syn::parse(input).map_or_else(syn::Error::into_compile_error, declare).into()
}
