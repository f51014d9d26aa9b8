//! Declares the types of an agent's module: adds the derives, and checks that each field can be stored.

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens as _, format_ident, quote, quote_spanned};
use syn::punctuated::Punctuated;
use syn::spanned::Spanned as _;
use syn::{Attribute, Data, DeriveInput, Error, Token, Type, parse_quote};

use super::enum_value::index_value_impl;
use super::scope::{Scope, collection_arguments, has, last_name, probe, walk, without_self};
use crate::attributes::{Change, has_serde_option, has_word, refuse_removed_variants, serde_options, take};

pub const IS_JSON: bool = cfg!(feature = "json");

/// The standard traits that each declared type gets.
pub const DERIVED: [&str; 3] = ["Debug", "Clone", "PartialEq"];

pub const CHANGES_KEY: &str =
    "the key of a map cannot change: keep its type, add a new map with `#[since]`, and move the rows in a method";

pub const MOVES_ROWS: &str = "no attribute moves data into, out of or between collections: add a new field with \
                              `#[since]`, and move the data in a method, or implement `Upgrade`";

/// The types that are declared so far.
pub struct Declarations<'a> {
    pub scope: &'a Scope,
    state: &'a Ident,
    /// Whether the state has collections, so that no other type may contain it.
    pub has_collections: bool,
    /// Whether serde ignores unknown fields, even outside foreign values.
    pub accepts_unknown_fields: bool,
    /// Bounds that must hold. They precede all other output, so that the compiler's first error is one of theirs.
    pub bounds: Vec<TokenStream>,
    pub output: TokenStream,
    items: Vec<TokenStream>,
}

impl<'a> Declarations<'a> {
    pub fn new(scope: &'a Scope, state: &'a Ident) -> Self {
        Self {
            scope,
            state,
            has_collections: false,
            accepts_unknown_fields: false,
            bounds: Vec::new(),
            output: TokenStream::new(),
            items: Vec::new(),
        }
    }

    /// Declares a type with all derives, and with its versions.
    pub fn add(&mut self, mut ty: DeriveInput) -> syn::Result<()> {
        let is_input = take(&mut ty.attrs, "only_output").is_empty();
        self.prepare_fields(&mut ty)?;
        let is_marked_key = has(&ty.attrs, "key");
        if is_marked_key || self.scope.is_key_of(&ty.ident, &["Map"]) {
            if fields(&mut ty).iter().any(|field| has(&field.attrs, "changed") || has(&field.attrs, "removed")) {
                return Err(Error::new(ty.ident.span(), CHANGES_KEY));
            }
            self.output.extend(key_impl(&ty));
        }
        self.output.extend(index_value_impl(&ty));
        let key_traits = [(["HashMap", "HashSet"], quote!(Hash)), (["BTreeMap", "BTreeSet"], quote!(PartialOrd, Ord))];
        let key_traits = key_traits.iter().filter(|(maps, _)| !is_marked_key && self.scope.is_key_of(&ty.ident, maps));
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
        let is_inside_foreign = self.scope.is_inside_foreign(&name);
        for field in fields(ty) {
            for mut change in Change::take_all(&mut field.attrs)? {
                change.was_foreign |= self.scope.is_foreign(&change.from, &[]);
                if collection_arguments(&change.from).is_some() {
                    return Err(Error::new(change.span, MOVES_ROWS));
                }
                change.from = self.prepare_type(&without_self(&change.from, &name), change.was_foreign)?;
                field.attrs.push(change.attribute());
            }
            let is_foreign = self.scope.is_foreign(&field.ty, &take(&mut field.attrs, "foreign"));
            field.ty = self.prepare_type(&without_self(&field.ty, &name), is_foreign)?;
            if is_foreign {
                field.attrs.push(parse_quote!(#[foreign]));
            } else if is_inside_foreign {
                self.check_foreign_data(&field.ty);
            }
        }
        Ok(())
    }

    fn prepare_type(&mut self, ty: &Type, is_foreign: bool) -> syn::Result<Type> {
        self.check(ty, is_foreign)?;
        // In enums, rkyv's derives declare a type `Tag`, which would hide the user's.
        Ok(walk(&self.scope.expanded(ty), |ty| {
            if matches!(ty, Type::Path(name) if name.path.is_ident("Tag")) {
                *ty = parse_quote!(self::#ty);
            }
        }))
    }

    /// Lets the compiler check that serde can store the `#[data]` types in a foreign value.
    fn check_foreign_data(&mut self, ty: &Type) {
        for imported in self.scope.imported(ty) {
            let fault = probe(&imported, "FOREIGN_FAULT");
            self.output.extend(quote_spanned! {imported.span()=>
                #[allow(clippy::all)]
                const _: () = { let __fault = #fault; ::core::assert!(__fault.is_empty(), "{}", __fault); };
            });
        }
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
        if is_foreign {
            self.check_foreign_data(ty);
        }
        result
    }

    /// Returns the derives for JSON, and adapts the type's attributes to them. A type that `is_input` is also read from
    /// JSON, and has a schema.
    pub fn json_derives(&self, ty: &mut DeriveInput, is_input: bool) -> syn::Result<Option<TokenStream>> {
        let serde = ["Serialize", "Deserialize"];
        let is_stored_by_name = self.scope.is_inside_foreign(&ty.ident);
        // Without JSON, earlier releases have accepted `since` and `was` here.
        if is_stored_by_name && (IS_JSON && has_versions(ty) || uses(ty, &["changed", "removed"])) {
            let message = "this type is inside a foreign type, so it has no versions: use `#[serde(rename)]` for \
                           `#[was]`, and `#[serde(default)]` for `#[since]`. Set a new field only after the upgrade, \
                           because older programs drop it";
            return Err(Error::new(ty.ident.span(), message));
        }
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
        if let Some(field) = skipped_field(ty).filter(|_| is_stored_by_name) {
            let message =
                "this type is stored with serde, inside a foreign type, so this field would be lost: remove `skip`";
            return Err(Error::new_spanned(field, message));
        }
        // An older program must be able to read a foreign value that has new fields.
        let options = serde_options(ty, !is_stored_by_name && !self.accepts_unknown_fields);
        if !is_input {
            return Ok(Some(quote!(#[derive(#serialize)] #options)));
        }
        refuse_removed_variants(ty);
        let schema = self.schema_derive(ty)?;
        Ok(Some(quote!(#[derive(#serialize, #deserialize)] #options #schema)))
    }

    /// Returns the attributes that give a type its JSON schema. They must follow the derives of serde.
    pub fn schema_derive(&self, ty: &mut DeriveInput) -> syn::Result<TokenStream> {
        if let Data::Enum(data) = &mut ty.data {
            data.variants.iter_mut().for_each(|variant| hide_removed(&mut variant.attrs));
        }
        for field in fields(ty) {
            hide_removed(&mut field.attrs);
            let has_own_schema = ["with", "schema_with"].iter().any(|name| has_word(&field.attrs, "schemars", name));
            if has_own_schema || has_serde_option(&field.attrs, "skip") {
                continue;
            }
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
        let schema = remove_derives(&mut ty.attrs, &["JsonSchema"])?.pop();
        let schema = schema.unwrap_or_else(|| parse_quote!(::dist_agent::generated::schemars::JsonSchema));
        Ok(quote!(#[derive(#schema)] #[schemars(crate = "::dist_agent::generated::schemars")]))
    }

    pub fn finish(self) -> TokenStream {
        let check = format_ident!("__check_types_of_{}", self.state);
        let (Self { bounds, output, items, .. }, path) = (self, quote!(::dist_agent::rafted_value::versioned_types));
        quote! {
            #[allow(dead_code, non_snake_case, clippy::all)]
            fn #check() where #(#bounds),* {}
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

/// Whether a field or variant is marked as new, changed, removed or renamed.
pub fn has_versions(ty: &DeriveInput) -> bool {
    uses(ty, &["since", "changed", "removed", "was"])
}

fn uses(ty: &DeriveInput, attributes: &[&str]) -> bool {
    let mut without = ty.clone();
    remove_attributes(&mut without, attributes);
    without.to_token_stream().to_string() != ty.to_token_stream().to_string()
}

/// Returns a field that serde does not write or read.
pub fn skipped_field(ty: &mut DeriveInput) -> Option<&mut syn::Field> {
    let options = ["skip", "skip_serializing", "skip_deserializing"];
    fields(ty).into_iter().find(|field| options.iter().any(|name| has_serde_option(&field.attrs, name)))
}

/// Omits a removed field or variant from the JSON schema.
fn hide_removed(attributes: &mut Vec<Attribute>) {
    if has(attributes, "removed") && !has_word(attributes, "schemars", "skip") {
        attributes.push(parse_quote!(#[schemars(skip)]));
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

/// Lets a struct be the key of a `Map`, and a value of an index. It sorts by its fields, in their order.
fn key_impl(ty: &DeriveInput) -> Option<TokenStream> {
    let Data::Struct(data) = &ty.data else { return None };
    let (name, key, members) = (&ty.ident, quote!(::dist_agent::generated::Key), Vec::from_iter(data.fields.members()));
    let types = Vec::from_iter(data.fields.iter().map(|field| &field.ty));
    // The names of the fields are described, too, so that a node detects if two of them are swapped.
    let names = data.fields.iter().zip(&members).map(|(field, member)| {
        let former = crate::attributes::take_former_names(&mut field.attrs.clone()).unwrap_or_default();
        former.into_iter().next().unwrap_or_else(|| member.to_token_stream().to_string())
    });
    // `#[key]` also serves the standard maps, which accept more types. With `for`, a false bound is no error.
    let bounds = has(&ty.attrs, "key").then(|| quote!(where #(for<'__any> #types: #key),*));
    Some(quote! {
        #[automatically_derived]
        impl #key for #name #bounds {
            fn write(&self, bytes: &mut ::std::vec::Vec<u8>) { #(<#types as #key>::write(&self.#members, bytes);)* }

            #[allow(clippy::init_numbered_fields)]
            fn read(bytes: &mut &[u8]) -> ::core::option::Option<Self> { Some(Self { #(#members: <#types as #key>::read(bytes)?),* }) }

            fn name() -> ::std::string::String {
                ::std::format!("{{ {} }}", [#(::std::format!("{}: {}", #names, <#types as #key>::name())),*].join(", "))
            }
        }

        #[automatically_derived]
        impl ::dist_agent::generated::IndexValue for #name #bounds {
            type Members = (Self, ());
            fn write_value(&self, bytes: &mut ::std::vec::Vec<u8>) { <Self as #key>::write(self, bytes) }
            fn read_value(bytes: &mut &[u8]) -> ::core::option::Option<Self> { <Self as #key>::read(bytes) }
            fn value_type() -> ::std::string::String { <Self as #key>::name() }
        }
    })
}
