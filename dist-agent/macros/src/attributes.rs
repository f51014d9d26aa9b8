//! Reads the attributes that these macros need to know. The crate `versioned-types` implements and checks them.

use proc_macro2::{Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens as _, quote};
use syn::parse::ParseStream;
use syn::punctuated::Punctuated;
use syn::spanned::Spanned as _;
use syn::{Attribute, Data, DeriveInput, Error, Expr, LitInt, Token, Type, parse_quote, parse_quote_spanned};

/// The first version of every type.
pub const FIRST: u32 = 1;

/// The maximum version, so that one byte can store a version.
pub const MAX_VERSION: u32 = 256;

/// A parsed `#[changed]`.
#[derive(Clone)]
pub struct Change {
    pub version: u32,
    pub span: Span,
    pub from: Type,
    pub with: Option<Expr>,
    pub back: Option<Expr>,
    pub was_foreign: bool,
}

impl Change {
    /// Removes each `#[changed]` from the attributes, and returns them, the oldest first.
    pub fn take_all(attributes: &mut Vec<Attribute>) -> syn::Result<Vec<Self>> {
        let parse = |one: &Attribute| one.parse_args_with(|input: ParseStream<'_>| Self::parse(input, one.meta.span()));
        let mut changes = take(attributes, "changed").iter().map(parse).collect::<syn::Result<Vec<_>>>()?;
        changes.sort_by_key(|change| change.version);
        Ok(changes)
    }

    fn parse(input: ParseStream<'_>, span: Span) -> syn::Result<Self> {
        let incomplete = || Error::new(span, "name the version and the former type, as in `#[changed(2, from = u32)]`");
        let version = input.parse::<LitInt>().map_err(|_| incomplete())?.base10_parse()?;
        let (mut from, mut with, mut back, mut was_foreign) = (None::<Type>, None, None, false);
        while input.parse::<Option<Token![,]>>()?.is_some() && !input.is_empty() {
            let (option, _): (Ident, Option<Token![=]>) = (input.parse()?, input.parse()?);
            match option.to_string().as_str() {
                "from" => from = Some(input.parse()?),
                "with" => with = Some(input.parse::<Expr>()?),
                "back" => back = Some(input.parse::<Expr>()?),
                "was_foreign" => was_foreign = true,
                _ => {
                    return Err(Error::new(
                        option.span(),
                        "unknown option: use `from`, `with`, `back` or `was_foreign`",
                    ));
                }
            }
        }
        Ok(Self { version, span, from: from.ok_or_else(incomplete)?, with, back, was_foreign })
    }

    pub fn attribute(&self) -> Attribute {
        let (Self { version, from, .. }, with, back) = (self, self.with.iter(), self.back.iter());
        let foreign = self.was_foreign.then(|| quote!(was_foreign));
        let options = quote!(from = #from, #(with = #with,)* #(back = #back,)* #foreign);
        parse_quote_spanned!(self.span=> #[changed(#version, #options)])
    }

    /// Turns the change of a type to `new` into the change of its `Option`.
    pub fn optional(&self, new: &Type) -> Self {
        let (old, path) = (&self.from, quote!(::dist_agent::rafted_value::versioned_types::generated));
        let up = self.with.clone().unwrap_or_else(|| parse_quote!(<#new as #path::ConvertsUp<#old>>::up));
        let back = self.back.clone().unwrap_or_else(|| parse_quote!(<#new as #path::ConvertsBack<#old>>::back));
        Self {
            from: parse_quote!(::core::option::Option<#old>),
            with: Some(parse_quote!(|__old| __old.map(#up))),
            back: Some(
                parse_quote!(|__new| if __new.is_some() { __new.and_then(#back).map(Some) } else { Some(None) }),
            ),
            ..self.clone()
        }
    }
}

/// Lets serde refuse each removed variant, with the reason.
pub fn refuse_removed_variants(ty: &mut DeriveInput) {
    let Data::Enum(data) = &mut ty.data else { return };
    for variant in &mut data.variants {
        let is_custom = ["with", "deserialize_with"].iter().any(|name| has_serde_option(&variant.attrs, name));
        if let Some(version) = version_in(&variant.attrs, "removed").filter(|_| !is_custom) {
            let function = format!("::dist_agent::generated::refuse_removed::<_, _, {version}>");
            variant.attrs.push(parse_quote!(#[serde(deserialize_with = #function)]));
        }
    }
}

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
        let list = list.map_err(|_| Error::new(attribute.span(), "quote the former name: write `#[was(\"name\")]`"))?;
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
