//! Declares the types of an agent's module: adds the derives, and checks that each field can be stored.

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens as _, format_ident, quote, quote_spanned};
use syn::punctuated::Punctuated;
use syn::spanned::Spanned as _;
use syn::{Attribute, Data, DeriveInput, Error, Token, Type, parse_quote};

use super::scope::{Scope, collection_arguments, last_name, walk};
use crate::attributes::{has_serde_option, serde_options, take};

pub const IS_JSON: bool = cfg!(feature = "json");

/// The standard traits that each declared type gets.
pub const DERIVED: [&str; 3] = ["Debug", "Clone", "PartialEq"];

/// The types that are declared so far.
pub struct Declarations<'a> {
    pub scope: &'a Scope,
    state: &'a Ident,
    /// Whether the state has collections, so that no other type may contain it.
    pub has_collections: bool,
    /// Bounds that must hold. They precede all other output, so that the compiler's first error is one of theirs.
    pub bounds: Vec<TokenStream>,
    pub output: TokenStream,
    items: Vec<TokenStream>,
}

impl<'a> Declarations<'a> {
    pub fn new(scope: &'a Scope, state: &'a Ident) -> Self {
        Self { scope, state, has_collections: false, bounds: Vec::new(), output: TokenStream::new(), items: Vec::new() }
    }

    /// Declares a type with all derives, and with its versions.
    pub fn add(&mut self, mut ty: DeriveInput) -> syn::Result<()> {
        let is_input = take(&mut ty.attrs, "only_output").is_empty();
        self.prepare_fields(&mut ty)?;
        if self.scope.is_key_of(&ty.ident, &["Map"]) {
            self.output.extend(key_impl(&ty));
        }
        let key_traits = [(["HashMap", "HashSet"], quote!(Hash)), (["BTreeMap", "BTreeSet"], quote!(PartialOrd, Ord))];
        let key_traits = key_traits.iter().filter(|(maps, _)| self.scope.is_key_of(&ty.ident, maps));
        if let key_traits @ [_, ..] = &Vec::from_iter(key_traits.map(|(_, traits)| traits))[..] {
            ty.attrs.push(parse_quote!(#[rkyv(derive(PartialEq, Eq, #(#key_traits),*))]));
        }
        remove_derives(&mut ty.attrs, &DERIVED)?;
        let json = self.json_derives(&mut ty, is_input)?;
        self.add_prepared(&ty, &DERIVED, json);
        Ok(())
    }

    /// Declares a type with rkyv's traits, and with those of `standard` that the user has not implemented.
    pub fn add_prepared(&mut self, ty: &DeriveInput, standard: &[&str], json: Option<TokenStream>) {
        let missing = standard.iter().filter(|derived| !self.scope.implements(&ty.ident, derived));
        let missing = missing.map(|name| format_ident!("{name}"));
        let item = quote!(#[derive(#(#missing),*)] #json #ty);
        self.items.push(item);
    }

    /// Checks the fields, and marks the foreign ones.
    pub fn prepare_fields(&mut self, ty: &mut DeriveInput) -> syn::Result<()> {
        let name = ty.ident.clone();
        for field in fields(ty) {
            let is_foreign = self.scope.is_foreign(&field.ty, &take(&mut field.attrs, "foreign"));
            self.check(&field.ty, is_foreign)?;
            if is_foreign {
                field.attrs.push(parse_quote!(#[foreign]));
            } else if self.scope.contains(&field.ty, &name) {
                return Err(Error::new_spanned(
                    &field.ty,
                    format!("`{name}` contains itself: write `#[foreign]` before this field"),
                ));
            }
            // In enums, rkyv's derives declare a type `Tag`, which would hide the user's.
            field.ty = walk(&self.scope.expanded(&field.ty), |ty| {
                if matches!(ty, Type::Path(name) if name.path.is_ident("Tag")) {
                    *ty = parse_quote!(self::#ty);
                }
            });
        }
        Ok(())
    }

    /// Checks that values of this type can be stored and sent.
    pub fn check(&mut self, ty: &Type, is_foreign: bool) -> syn::Result<()> {
        let mut result = Ok(());
        walk(&self.scope.expanded(ty), |ty| {
            let is_collection = collection_arguments(ty).is_some();
            let message = match ty {
                Type::Reference(_) => {
                    "this value is stored or sent, so it cannot be borrowed: use an owned type, such as `String` or `Vec`"
                }
                Type::ImplTrait(_) | Type::TraitObject(_) => {
                    "this value is stored or sent: use a concrete type, such as `String` or `Vec`"
                }
                _ if is_collection && !is_foreign => {
                    "a `List` or `Map` must be a direct field of the agent: use a `Vec` here, or one `Map` with a tuple as its key"
                }
                _ if self.has_collections && last_name(ty) == Some(self.state) => {
                    "an agent with collections cannot be copied: return the fields that the caller needs"
                }
                _ => return,
            };
            if result.is_ok() {
                result = Err(Error::new_spanned(ty, message));
            }
        });
        self.bounds.push(match is_foreign {
            true => quote_spanned!(ty.span()=> #ty: ::dist_agent::generated::ForeignType),
            false => quote_spanned!(ty.span()=> #ty: ::dist_agent::versions::Versioned),
        });
        result
    }

    /// Returns the derives for JSON, and adapts the type's attributes to them. A type that `is_input` is also read from
    /// JSON, and has a schema.
    pub fn json_derives(&self, ty: &mut DeriveInput, is_input: bool) -> syn::Result<Option<TokenStream>> {
        let serde = ["Serialize", "Deserialize"];
        if !IS_JSON {
            if remove_derives(&mut ty.attrs.clone(), &serde)?.is_empty() {
                remove_attributes(ty, &["serde", "schemars"]);
            }
            return Ok(None);
        }
        // The user's own derives stay, so that their imports are used. They must precede serde's attributes.
        let [serialize, deserialize] = serde.map(|name| {
            let name = Ident::new(name, proc_macro2::Span::call_site());
            let own = remove_derives(&mut ty.attrs, &[&name.to_string()]).ok().and_then(|mut own| own.pop());
            own.unwrap_or_else(|| parse_quote!(::dist_agent::serde::#name))
        });
        // An older program must be able to read a foreign value that has new fields.
        let is_stored_by_name = self.scope.is_inside_foreign(&ty.ident);
        let mut unversioned = ty.clone();
        remove_attributes(&mut unversioned, &["was", "since"]);
        if is_stored_by_name && unversioned.to_token_stream().to_string() != ty.to_token_stream().to_string() {
            let message = "this type is inside a foreign type, so it has no versions: use `#[serde(rename)]` for `#[was]`, \
                           and `#[serde(default)]` for `#[since]`. Set a new field only after the upgrade, because \
                           older programs drop it";
            return Err(Error::new(ty.ident.span(), message));
        }
        let is_skipped = |field: &&mut syn::Field| {
            ["skip", "skip_serializing", "skip_deserializing"].iter().any(|name| has_serde_option(&field.attrs, name))
        };
        if let Some(field) = fields(ty).into_iter().find(is_skipped).filter(|_| is_stored_by_name) {
            let message =
                "this type is stored with serde, inside a foreign type, so this field would be lost: remove `skip`";
            return Err(Error::new_spanned(field, message));
        }
        let options = serde_options(ty, !is_stored_by_name);
        if !is_input {
            return Ok(Some(quote!(#[derive(#serialize)] #options)));
        }
        for field in fields(ty) {
            let is_custom =
                ["with", "serialize_with", "deserialize_with"].iter().any(|name| has_serde_option(&field.attrs, name));
            let shown = if is_custom {
                parse_quote!(::dist_agent::generated::AnyJson)
            } else {
                self.scope.for_schema(&field.ty)
            };
            let shown = shown.to_token_stream().to_string();
            field.attrs.push(parse_quote!(#[schemars(with = #shown)]));
        }
        Ok(Some(quote! {
            #[derive(#serialize, #deserialize, ::dist_agent::generated::schemars::JsonSchema)]
            #options
            #[schemars(crate = "::dist_agent::generated::schemars")]
        }))
    }

    pub fn finish(self) -> TokenStream {
        let (Self { bounds, output, items, .. }, path) = (self, quote!(::dist_agent::rafted_value::versioned_types));
        quote! {
            #[allow(dead_code, clippy::all)]
            fn __check_types() where #(#bounds),* {}
            #path::generated::declare! { (#path) strict, #(#items)* }
            #output
        }
    }
}

pub fn fields(ty: &mut DeriveInput) -> Vec<&mut syn::Field> {
    match &mut ty.data {
        Data::Struct(data) => data.fields.iter_mut().collect(),
        Data::Enum(data) => data.variants.iter_mut().flat_map(|variant| &mut variant.fields).collect(),
        Data::Union(_) => Vec::new(),
    }
}

/// Removes these attributes from a type, its variants and its fields.
pub fn remove_attributes(ty: &mut DeriveInput, names: &[&str]) {
    let remove = |attributes: &mut Vec<Attribute>| names.iter().for_each(|name| drop(take(attributes, name)));
    remove(&mut ty.attrs);
    if let Data::Enum(data) = &mut ty.data {
        data.variants.iter_mut().for_each(|variant| remove(&mut variant.attrs));
    }
    fields(ty).into_iter().for_each(|field| remove(&mut field.attrs));
}

/// Removes the derives of these traits, and returns their paths.
pub fn remove_derives(attributes: &mut Vec<Attribute>, traits: &[&str]) -> syn::Result<Vec<syn::Path>> {
    let mut all = Vec::new();
    for attribute in take(attributes, "derive") {
        all.extend(attribute.parse_args_with(Punctuated::<syn::Path, Token![,]>::parse_terminated)?);
    }
    let is_removed =
        |path: &syn::Path| path.segments.last().is_some_and(|last| traits.iter().any(|name| last.ident == name));
    let (removed, kept): (Vec<_>, Vec<_>) = all.into_iter().partition(is_removed);
    attributes.insert(0, parse_quote!(#[derive(#(#kept),*)]));
    Ok(removed)
}

/// Lets a struct be the key of a `Map`. It sorts by its fields, in their order.
fn key_impl(ty: &DeriveInput) -> Option<TokenStream> {
    let Data::Struct(data) = &ty.data else { return None };
    let (name, key, members) = (&ty.ident, quote!(::dist_agent::generated::Key), Vec::from_iter(data.fields.members()));
    let types = Vec::from_iter(data.fields.iter().map(|field| &field.ty));
    // The names of the fields are described, too, so that a node detects if two of them are swapped.
    let names = data.fields.iter().zip(&members).map(|(field, member)| {
        let former = crate::attributes::take_former_names(&mut field.attrs.clone()).unwrap_or_default();
        former.into_iter().next().unwrap_or_else(|| member.to_token_stream().to_string())
    });
    Some(quote! {
        impl #key for #name {
            fn write(&self, bytes: &mut ::std::vec::Vec<u8>) { #(<#types as #key>::write(&self.#members, bytes);)* }

            #[allow(clippy::init_numbered_fields)]
            fn read(bytes: &mut &[u8]) -> ::core::option::Option<Self> { Some(Self { #(#members: <#types as #key>::read(bytes)?),* }) }

            fn name() -> ::std::string::String {
                ::std::format!("{{ {} }}", [#(::std::format!("{}: {}", #names, <#types as #key>::name())),*].join(", "))
            }
        }
    })
}
