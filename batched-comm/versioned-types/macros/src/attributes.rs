//! Parses the attributes of fields and variants.

use proc_macro2::{Ident, Span};
use quote::ToTokens as _;
use syn::parse::ParseStream;
use syn::punctuated::Punctuated;
use syn::spanned::Spanned as _;
use syn::{Attribute, Error, Expr, Token, Type};

use crate::tokens::mentions;

/// The first version of every type.
pub const FIRST: u32 = 1;

/// The end of the versions of a member that is not removed.
pub const NEVER: u32 = u32::MAX;

/// The maximum version, so that one byte can store a version.
const MAX_VERSION: u32 = 256;

/// A parsed `#[since]`, `#[changed]` or `#[removed]`.
pub struct Mark {
    pub version: u32,
    pub span: Span,
    pub from: Option<Type>,
    pub was_foreign: bool,
    values: Vec<(Ident, Expr)>,
}

impl Mark {
    /// Removes the attributes of this name, and returns them in the order of their versions.
    pub fn take_all(attributes: &mut Vec<Attribute>, name: &str, options: &[&str]) -> syn::Result<Vec<Self>> {
        let parse = |attribute: &Attribute| {
            let unnumbered = format!("`{name}` needs a version number from 2 to {MAX_VERSION}, as in `#[{name}(2)]`");
            let unnumbered = || Error::new(attribute.meta.span(), &unnumbered);
            attribute.meta.require_list().map_err(|_| unnumbered())?.parse_args_with(|input: ParseStream<'_>| {
                let version = input.parse::<syn::LitInt>().and_then(|number| number.base10_parse()).ok();
                let version = version.filter(|one| (FIRST + 1..=MAX_VERSION).contains(one)).ok_or_else(unnumbered)?;
                let mark =
                    Self { version, span: attribute.meta.span(), from: None, was_foreign: false, values: Vec::new() };
                mark.with_options(input, options)
            })
        };
        let mut marks = take(attributes, name).iter().map(parse).collect::<syn::Result<Vec<_>>>()?;
        marks.sort_by_key(|mark| mark.version);
        Ok(marks)
    }

    pub fn take(attributes: &mut Vec<Attribute>, name: &str, options: &[&str]) -> syn::Result<Option<Self>> {
        let mut marks = Self::take_all(attributes, name, options)?;
        match marks.get(1) {
            Some(second) => Err(Error::new(second.span, format!("duplicate `{name}` attribute: remove one"))),
            None => Ok(marks.pop()),
        }
    }

    fn with_options(mut self, input: ParseStream<'_>, options: &[&str]) -> syn::Result<Self> {
        while input.parse::<Option<Token![,]>>()?.is_some() && !input.is_empty() {
            let option: Ident = input.parse()?;
            if !options.iter().any(|known| option == known) {
                let advice =
                    if options.is_empty() { "remove it".to_owned() } else { format!("use `{}`", options.join("`, `")) };
                return Err(Error::new(option.span(), format!("`{option}` is not allowed here: {advice}")));
            }
            if option == "was_foreign" {
                self.was_foreign = true;
                continue;
            }
            input.parse::<Token![=]>()?;
            if option == "from" {
                self.from = Some(input.parse()?);
            } else {
                self.values.push((option, input.parse()?));
            }
        }
        Ok(self)
    }

    pub fn value(&self, option: &str) -> Option<Expr> {
        self.values.iter().find(|(name, _)| name == option).map(|(_, value)| value.clone())
    }

    /// Returns the version, which must be later than the member's previous change.
    pub fn after(&self, previous: u32) -> syn::Result<u32> {
        let message = format!("this was added or changed in version {previous}: use a higher number, or no attribute");
        if self.version > previous { Ok(self.version) } else { Err(Error::new(self.span, message)) }
    }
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

pub fn named<'a>(attributes: &'a [Attribute], name: &str) -> Vec<&'a Attribute> {
    attributes.iter().filter(|attribute| attribute.path().is_ident(name)).collect()
}

/// Whether an attribute of this name contains the word, such as `derive` the word `Ord`.
pub fn has_word(attributes: &[Attribute], name: &str, word: &str) -> bool {
    named(attributes, name).iter().any(|attribute| mentions(attribute.meta.to_token_stream(), &|one| one == word))
}

/// Whether `#[rkyv]` has this option. Unlike [`has_word`], this skips nested lists, such as bounds.
pub fn has_rkyv_option(attributes: &[Attribute], option: &str) -> bool {
    let lists = named(attributes, "rkyv").into_iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.flat_map(|list| list.tokens.clone()).any(|token| token.to_string() == option)
}

/// Returns the wrapper from `#[rkyv(with = ..)]`.
pub fn wrapper(attributes: &[Attribute]) -> syn::Result<Option<Type>> {
    let mut wrapper = None;
    for attribute in named(attributes, "rkyv") {
        attribute.parse_args_with(|input: ParseStream<'_>| {
            while !input.is_empty() {
                if input.parse::<proc_macro2::TokenTree>()?.to_string() == "with" && input.parse::<Token![=]>().is_ok()
                {
                    wrapper = Some(input.parse()?);
                }
            }
            Ok(())
        })?;
    }
    Ok(wrapper)
}
