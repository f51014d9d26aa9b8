//! Reads the attributes that these macros need to know. The crate `versioned-types` implements and checks them.

use proc_macro2::{Ident, TokenStream, TokenTree};
use quote::{ToTokens as _, quote};
use syn::parse::ParseStream;
use syn::punctuated::Punctuated;
use syn::spanned::Spanned as _;
use syn::{Attribute, DeriveInput, LitInt, Token};

/// The first version of every type.
pub const FIRST: u32 = 1;

/// The maximum version, so that one byte can store a version.
pub const MAX_VERSION: u32 = 256;

/// Returns the number in an attribute such as `#[since(2)]`.
pub fn version_in(attributes: &[Attribute], name: &str) -> Option<u32> {
    let number = |input: ParseStream<'_>| -> syn::Result<u32> {
        let (number, _): (LitInt, TokenStream) = (input.parse()?, input.parse()?);
        number.base10_parse()
    };
    attributes.iter().find(|attribute| attribute.path().is_ident(name))?.parse_args_with(number).ok()
}

/// Removes `#[was("first", "second")]` from the attributes, and returns the names.
pub fn take_former_names(attributes: &mut Vec<Attribute>) -> syn::Result<Vec<String>> {
    let mut names = Vec::new();
    for attribute in take(attributes, "was") {
        let list = attribute.parse_args_with(Punctuated::<syn::LitStr, Token![,]>::parse_terminated);
        let list =
            list.map_err(|_| syn::Error::new(attribute.span(), "quote the former name: write `#[was(\"name\")]`"))?;
        names.extend(list.iter().map(syn::LitStr::value));
    }
    Ok(names)
}

/// Removes the attributes of this name, and returns them.
pub fn take(attributes: &mut Vec<Attribute>, name: &str) -> Vec<Attribute> {
    attributes.extract_if(.., |attribute| attribute.path().is_ident(name)).collect()
}

/// Whether an attribute of this name contains the word, such as `since` the word `default`.
pub fn has_word(attributes: &[Attribute], name: &str, word: &str) -> bool {
    let mut named = attributes.iter().filter(|attribute| attribute.path().is_ident(name));
    named.any(|attribute| mentions(attribute.meta.to_token_stream(), &|one| one == word))
}

pub fn has_serde_option(attributes: &[Attribute], name: &str) -> bool {
    has_word(attributes, "serde", name)
}

/// Returns the options for serde's derives, without those that the user has set. `is_strict` refuses unknown fields.
pub fn serde_options(ty: &DeriveInput, is_strict: bool) -> TokenStream {
    let defaults =
        [("rename_all", quote!(rename_all = "snake_case")), ("deny_unknown_fields", quote!(deny_unknown_fields))];
    let options = defaults
        .into_iter()
        .take(1 + usize::from(is_strict))
        .filter(|(name, _)| !has_serde_option(&ty.attrs, name))
        .map(|(_, option)| option);
    // Spell out the crate's path, because serde takes it as a string, in which `$crate` does not work.
    quote!(#[serde(crate = "::dist_agent::serde", #(#options),*)])
}

/// Whether the tokens of a type contain an identifier for which `names` returns `true`.
pub fn mentions(tokens: TokenStream, names: &dyn Fn(&Ident) -> bool) -> bool {
    tokens.into_iter().any(|token| match token {
        TokenTree::Ident(name) => names(&name),
        TokenTree::Group(group) => mentions(group.stream(), names),
        _ => false,
    })
}
