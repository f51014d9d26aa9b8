//! Parses one type in `messages!`, and records which version added each field and variant. The user marks such
//! additions with an attribute, for example `#[since(2)]` for version 2.

use std::collections::BTreeSet;

use heck::{ToKebabCase as _, ToLowerCamelCase as _, ToShoutySnakeCase as _, ToSnakeCase as _, ToUpperCamelCase as _};
use proc_macro2::{Delimiter, Ident, Span, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote};
use syn::parse::{Parse, ParseStream};
use syn::punctuated::Punctuated;
use syn::spanned::Spanned;
use syn::{Attribute, Data, DeriveInput, Expr, Fields, Member, Token, Type, Visibility};

/// The first version of every type.
pub const FIRST: u32 = 1;

/// The maximum version. There is a limit because the macro generates code for each version.
pub const MAX_VERSION: u32 = 256;

/// A type as the user wrote it, but with the `#[since]` attributes removed.
pub struct Item {
    pub written: DeriveInput,
    pub is_enum: bool,
    /// The variants of an enum. A struct is represented as a single variant without a name.
    pub variants: Vec<Variant>,
}

pub struct Variant {
    pub name: Option<Ident>,
    /// The names from `#[was]`, oldest first.
    former_names: Vec<String>,
    pub style: Style,
    pub since: u32,
    pub fields: Vec<Field>,
    pub attributes: Vec<Attribute>,
}

/// How the fields of a struct or variant are written.
#[derive(Clone, Copy, PartialEq)]
pub enum Style {
    Named,
    Unnamed,
    Unit,
}

impl Style {
    fn of(fields: &Fields) -> Self {
        match fields {
            Fields::Named(_) => Self::Named,
            Fields::Unnamed(_) => Self::Unnamed,
            Fields::Unit => Self::Unit,
        }
    }
}

pub struct Field {
    pub member: Member,
    /// The names from `#[was]`, oldest first.
    former_names: Vec<String>,
    pub ty: Type,
    /// Whether `#[agent]` stores the field with serde.
    pub is_foreign: bool,
    pub since: u32,
    pub default: Option<Expr>,
    pub attributes: Vec<Attribute>,
    /// The name of the variable that binds this field in generated patterns.
    pub variable: Ident,
}

/// A parsed `#[since(2)]` or `#[since(2, default = VALUE)]`.
pub struct Since {
    pub version: u32,
    pub default: Option<Expr>,
}

impl Parse for Since {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let number: syn::LitInt = input.parse()?;
        let version = number.base10_parse().ok().filter(|version| (FIRST + 1..=MAX_VERSION).contains(version));
        let version = version.ok_or_else(|| {
            let message = format!("`since` needs a version number from {} to {MAX_VERSION}", FIRST + 1);
            syn::Error::new(number.span(), message)
        })?;
        let mut default = None;
        if input.parse::<Option<Token![,]>>()?.is_some() && !input.is_empty() {
            let name: Ident = input.parse()?;
            if name != "default" {
                return Err(syn::Error::new(name.span(), "expected `default = VALUE`"));
            }
            input.parse::<Token![=]>()?;
            default = Some(input.parse()?);
            input.parse::<Option<Token![,]>>()?;
        }
        Ok(Self { version, default })
    }
}

/// Removes `#[since]` from the attributes, and returns it.
pub fn take_since(attributes: &mut Vec<Attribute>) -> syn::Result<Option<(Since, Span)>> {
    match &take(attributes, "since")[..] {
        [] => Ok(None),
        [only] => Ok(Some((only.parse_args()?, only.span()))),
        [_, second, ..] => Err(syn::Error::new(second.span(), "duplicate `since` attribute: remove one")),
    }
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

pub fn has_serde_option(attributes: &[Attribute], name: &str) -> bool {
    let mut of_serde = attributes.iter().filter(|attribute| attribute.path().is_ident("serde"));
    of_serde.any(|attribute| mentions(attribute.meta.to_token_stream(), &|option| option == name))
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

/// Lets JSON use the former names. If the type has serde's `rename_all`, each name is accepted in the usual spellings.
fn aliases(names: &[String], has_other_case: bool) -> impl Iterator<Item = Attribute> {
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
    BTreeSet::from_iter(names.iter().flat_map(spellings))
        .into_iter()
        .map(|name| syn::parse_quote!(#[serde(alias = #name)]))
}

/// Returns the `rkyv` and `cfg` attributes. The macro copies them to the types that it generates for earlier versions.
fn inherited_attributes(attributes: &[Attribute]) -> Vec<Attribute> {
    let is_kept = |attribute: &&Attribute| ["rkyv", "cfg"].iter().any(|name| attribute.path().is_ident(name));
    attributes.iter().filter(is_kept).cloned().collect()
}

impl Item {
    pub fn new(mut written: DeriveInput) -> syn::Result<Self> {
        if let Some((_, span)) = take_since(&mut written.attrs)? {
            return Err(syn::Error::new(span, "`since` is allowed only on fields and variants, not on a type"));
        }
        let mut variants = Vec::new();
        let is_enum = match &mut written.data {
            Data::Struct(data) => {
                let (style, fields) = (Style::of(&data.fields), fields(&mut data.fields, FIRST)?);
                variants.push(Variant {
                    name: None,
                    former_names: Vec::new(),
                    style,
                    since: FIRST,
                    fields,
                    attributes: Vec::new(),
                });
                false
            }
            Data::Enum(data) => {
                for variant in &mut data.variants {
                    let since = take_since(&mut variant.attrs)?;
                    if let Some((Since { default: Some(_), .. }, span)) = since {
                        return Err(syn::Error::new(span, "`default` is not allowed on a variant"));
                    }
                    let since = since.map_or(FIRST, |(since, _)| since.version);
                    let (style, fields) = (Style::of(&variant.fields), fields(&mut variant.fields, since)?);
                    let attributes = inherited_attributes(&variant.attrs);
                    variants.push(Variant {
                        name: Some(variant.ident.clone()),
                        former_names: take_former_names(&mut variant.attrs)?,
                        style,
                        since,
                        fields,
                        attributes,
                    });
                }
                true
            }
            Data::Union(data) => return Err(syn::Error::new(data.union_token.span, "expected a struct or an enum")),
        };
        if !variants.is_empty() && variants.iter().all(|variant| variant.since > FIRST) {
            return Err(syn::Error::new(written.ident.span(), "an enum needs at least one variant without `since`"));
        }
        let item = Self { written, is_enum, variants };
        if let Some(span) = item.cfg_span().filter(|_| !item.changes().is_empty()) {
            return Err(syn::Error::new(
                span,
                "a type with `since` must be the same in every build, so it cannot contain `cfg`",
            ));
        }
        Ok(item)
    }

    pub fn name(&self) -> &Ident {
        &self.written.ident
    }

    /// Returns the span of a `cfg` attribute on any field or variant, if there is one.
    pub fn cfg_span(&self) -> Option<Span> {
        let attributes = self.variants.iter().flat_map(|variant| &variant.attributes);
        let mut attributes = attributes.chain(self.fields().flat_map(|field| &field.attributes));
        attributes.find(|attribute| attribute.path().is_ident("cfg")).map(Spanned::span)
    }

    pub fn visibility(&self) -> &Visibility {
        &self.written.vis
    }

    /// Whether the macro generates earlier versions of the type. The macro skips generic types, because their versions
    /// would depend on their type parameters.
    pub fn has_versions(&self) -> bool {
        self.written.generics.params.is_empty()
    }

    /// Returns the type's attributes that are called `name`, such as `cfg` or `rkyv`.
    pub fn attributes(&self, name: &str) -> impl Iterator<Item = &Attribute> {
        self.written.attrs.iter().filter(move |attribute| attribute.path().is_ident(name))
    }

    pub fn fields(&self) -> impl Iterator<Item = &Field> {
        self.variants.iter().flat_map(|variant| &variant.fields)
    }

    /// Returns the versions that add a field or variant to this type. Changes in nested types are not included.
    pub fn changes(&self) -> BTreeSet<u32> {
        let variants = self.variants.iter().map(|variant| variant.since);
        variants.chain(self.fields().map(|field| field.since)).filter(|since| *since > FIRST).collect()
    }

    /// Returns the type's declaration as the user wrote it. If `is_json` is set, fields with `#[since]` get
    /// `#[serde(default)]`, so that JSON input may omit them.
    pub fn declared(&self, is_json: bool) -> TokenStream {
        let mut written = self.written.clone();
        if is_json {
            let name = self.name();
            let has_other_case =
                ["rename_all", "rename_all_fields"].iter().any(|name| has_serde_option(&written.attrs, name));
            if let Data::Enum(data) = &mut written.data {
                for (written, variant) in data.variants.iter_mut().zip(&self.variants) {
                    written.attrs.extend(aliases(&variant.former_names, has_other_case));
                }
            }
            let all = match &mut written.data {
                Data::Struct(data) => vec![&mut data.fields],
                Data::Enum(data) => data.variants.iter_mut().map(|variant| &mut variant.fields).collect(),
                Data::Union(_) => Vec::new(),
            };
            for (fields, variant) in all.into_iter().zip(&self.variants) {
                for (written, field) in fields.iter_mut().zip(&variant.fields) {
                    written.attrs.extend(aliases(&field.former_names, has_other_case));
                    if field.since > variant.since && !has_serde_option(&written.attrs, "default") {
                        let function = format!("{name}::{}", variant.default_function(field));
                        written.attrs.push(syn::parse_quote!(#[serde(default = #function)]));
                    }
                }
            }
        }
        written.into_token_stream()
    }
}

impl Variant {
    /// Returns the name in the type's description, which a rename does not change.
    pub fn described(&self) -> String {
        self.former_names.first().cloned().or_else(|| self.name.as_ref().map(ToString::to_string)).unwrap_or_default()
    }

    /// Returns the name of the generated function that returns the field's default value.
    pub fn default_function(&self, field: &Field) -> Ident {
        let variant = self.name.as_ref().map_or(String::new(), |name| format!("{name}_"));
        let member = &field.member;
        format_ident!("__default_{variant}{}", quote!(#member).to_string().trim_start_matches("r#"))
    }
}

impl Field {
    /// Returns the field's name as it appears in the type's description. A description is a text that shows a type's
    /// format, and nodes compare descriptions to detect changed types. Any `#[rkyv(with = ...)]` setting is appended to
    /// the name, because that setting affects how the field is stored.
    pub fn described(&self) -> String {
        let member = &self.member;
        let name = match member {
            Member::Named(name) => self.former_names.first().cloned().unwrap_or_else(|| name.to_string()),
            Member::Unnamed(_) => String::new(),
        };
        if self.is_foreign {
            return name;
        }
        let ways = self.attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
        let ways = ways.map(|list| text(list.tokens.clone()));
        let ways = ways.filter_map(|settings| Some(settings[settings.find("with=")?..].to_owned()));
        ways.fold(name, |name, way| format!("{name} {way}"))
    }
}

/// Parses the fields of a struct or variant. `first` is the version that added the struct or variant.
fn fields(fields: &mut Fields, first: u32) -> syn::Result<Vec<Field>> {
    let is_named = matches!(fields, Fields::Named(_));
    let members: Vec<Member> = fields.members().collect();
    let each = fields.iter_mut().zip(members).enumerate();
    let each = each.map(|(index, (field, member))| {
        let since = take_since(&mut field.attrs)?;
        if let Some((since, span)) = &since {
            if !is_named {
                let message = "a new field needs a name: write `{ NAME: TYPE, .. }` for all fields, or add a variant";
                return Err(syn::Error::new(*span, message));
            }
            if since.version <= first && first > FIRST {
                let message = format!("the variant is new in version {first}: remove `since` from its original fields");
                return Err(syn::Error::new(*span, message));
            }
        }
        let (version, default) = since.map_or((first, None), |(since, _)| (since.version, since.default));
        let attributes = inherited_attributes(&field.attrs);
        let variable = format_ident!("__field_{index}");
        // `#[agent]` adds rkyv's attribute. Elsewhere, `foreign` stays, and the compiler reports it as unknown.
        let is_foreign = !attributes.is_empty() && !take(&mut field.attrs, "foreign").is_empty();
        Ok(Field {
            former_names: take_former_names(&mut field.attrs)?,
            is_foreign,
            member,
            ty: field.ty.clone(),
            since: version,
            default,
            attributes,
            variable,
        })
    });
    each.collect()
}

/// Whether the tokens of a type contain an identifier for which `names` returns `true`.
pub fn mentions(tokens: TokenStream, names: &dyn Fn(&Ident) -> bool) -> bool {
    tokens.into_iter().any(|token| match token {
        TokenTree::Ident(name) => names(&name),
        TokenTree::Group(group) => mentions(group.stream(), names),
        _ => false,
    })
}

/// Formats tokens as text. Unlike `to_string`, this gives the same text with every compiler version.
pub fn text(tokens: TokenStream) -> String {
    let mut text = String::new();
    for token in tokens {
        let next = match token {
            TokenTree::Group(group) => {
                let (open, close) = match group.delimiter() {
                    Delimiter::Parenthesis => ("(", ")"),
                    Delimiter::Brace => ("{", "}"),
                    Delimiter::Bracket => ("[", "]"),
                    Delimiter::None => ("", ""),
                };
                format!("{open}{}{close}", self::text(group.stream()))
            }
            token => token.to_string(),
        };
        let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
        if text.ends_with(is_word) && next.starts_with(is_word) || text.ends_with(',') {
            text.push(' ');
        }
        text.push_str(&next);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_has_the_setting_with_even_after_other_settings() -> syn::Result<()> {
        let item = Item::new(syn::parse_quote! {
            struct Node {
                #[rkyv(with = Skip)] first: u8,
                #[rkyv(omit_bounds, with = AsBox)] second: u8,
                #[rkyv(omit_bounds)] third: u8,
            }
        })?;
        let described: Vec<_> = item.variants[0].fields.iter().map(Field::described).collect();
        assert_eq!(described, ["first with=Skip", "second with=AsBox", "third"]);
        Ok(())
    }
}
