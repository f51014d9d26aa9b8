//! The struct of an agent. If it has collections, it cannot be cloned, which the conversions between versions need. So
//! they use a *twin* with the same encoding, in which a marker replaces each collection.

use heck::ToUpperCamelCase as _;
use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote, quote_spanned};
use syn::ext::IdentExt as _;
use syn::spanned::Spanned as _;
use syn::{Data, DeriveInput, Error, ItemStruct, PathArguments, Type, Visibility, parse_quote};

use super::declaring::{
    CHANGES_KEY, DERIVED, Declarations, IS_JSON, MOVES_ROWS, fields, remove_attributes, remove_derives,
};
use super::scope::{Scope, collection_arguments, is_spelled_alike};
use crate::attributes::{Change, FIRST, has_word, take, take_former_names, version_in};

pub struct State {
    pub written: ItemStruct,
    pub has_default: bool,
    pub collections: Vec<Collection>,
}

pub struct Collection {
    pub field: Ident,
    pub stored_name: String,
    pub since: u32,
    /// The version that has removed the collection.
    pub until: Option<u32>,
    pub key: Type,
    pub value: Type,
    is_list: bool,
    is_foreign: bool,
    /// The former types of the values.
    changes: Vec<Change>,
}

impl Collection {
    fn new(field: &syn::Field, scope: &Scope) -> syn::Result<Option<Self>> {
        let (is_list, key, value) = match collection_arguments(&field.ty).as_deref() {
            Some([value]) => (true, parse_quote!(u64), scope.expanded(value)),
            Some([key, value]) => (false, key.clone(), scope.expanded(value)),
            _ => return Ok(None),
        };
        let unnamed = || Error::new_spanned(field, "a collection needs a name: write `struct Name { field: .. }`");
        let (mut attributes, name) = (field.attrs.clone(), field.ident.clone().ok_or_else(unnamed)?);
        if ["since", "removed"].iter().any(|name| has_word(&attributes, name, "default")) {
            return Err(Error::new(name.span(), "a new or removed collection is empty: remove `default`"));
        }
        let mut collection = Self {
            until: version_in(&attributes, "removed"),
            changes: Vec::new(),
            stored_name: take_former_names(&mut attributes)?.into_iter().next().unwrap_or_else(|| name.to_string()),
            since: version_in(&attributes, "since").unwrap_or(FIRST),
            is_foreign: scope.is_foreign(&value, &attributes),
            field: name,
            key,
            value,
            is_list,
        };
        Change::take_all(&mut attributes)?.into_iter().try_for_each(|change| collection.add_change(change, scope))?;
        Ok(Some(collection))
    }

    /// Turns a change of the collection into a change of its values.
    fn add_change(&mut self, change: Change, scope: &Scope) -> syn::Result<()> {
        let span = change.span;
        let refuse = |message: &str| -> syn::Result<()> { Err(Error::new(span, message)) };
        let from = match (collection_arguments(&change.from).as_deref(), self.is_list) {
            (Some([key, _]), false) if !is_spelled_alike(&scope.expanded(key), &scope.expanded(&self.key)) => {
                return refuse(CHANGES_KEY);
            }
            (Some([value]), true) | (Some([_, value]), false) => value.clone(),
            _ => {
                let same = if self.is_list { "List<OLD>" } else { "Map<KEY, OLD>" };
                return refuse(&format!("{MOVES_ROWS}. If only the values have changed, write `from = {same}`"));
            }
        };
        let was_foreign = change.was_foreign || scope.is_foreign(&from, &[]);
        if self.is_foreign || was_foreign && !self.changes.is_empty() {
            return refuse("a foreign row does not show its version: put the new value into a struct of your own");
        }
        if change.version <= self.since || self.until.is_some_and(|until| until <= change.version) {
            return refuse("use a number above that of `since`, and below that of `removed`");
        }
        self.changes.push(Change { from, was_foreign, ..change });
        Ok(())
    }

    /// If the values have changed their type, returns the name of the struct that carries their attributes.
    fn row(&self) -> Option<Ident> {
        (!self.changes.is_empty())
            .then(|| format_ident!("__RowOf{}", self.field.unraw().to_string().to_upper_camel_case()))
    }

    fn declare_row(&self, visibility: &Visibility, declarations: &mut Declarations<'_>) -> syn::Result<()> {
        let Some(name) = self.row() else { return Ok(()) };
        let (value, changes) = (&self.value, self.changes.iter().map(Change::attribute));
        let mut row: DeriveInput =
            parse_quote!(#[doc(hidden)] #[transparent] #visibility struct #name { #(#changes)* value: #value });
        declarations.prepare_fields(&mut row)?;
        declarations.add_prepared(&row, &DERIVED, None);
        declarations.output.extend(quote! {
            impl ::core::convert::From<#value> for #name {
                fn from(value: #value) -> Self { Self { value } }
            }

            impl ::core::convert::From<#name> for #value {
                fn from(row: #name) -> Self { row.value }
            }
        });
        Ok(())
    }

    /// The type that encodes the rows.
    pub fn format(&self) -> TokenStream {
        match (self.row(), self.changes.first()) {
            (Some(row), Some(Change { was_foreign: true, version, .. })) => {
                quote!(::dist_agent::generated::OnceForeign<#row, #version>)
            }
            (Some(row), _) => quote!(::dist_agent::generated::Via<#row>),
            _ if self.is_foreign => quote!(::dist_agent::generated::Foreign),
            _ => quote!(::dist_agent::generated::Native),
        }
    }

    fn marker(&self) -> Type {
        let Self { key, value, is_list, .. } = self;
        let value = if self.is_foreign { self.format() } else { self.row().map_or(quote!(#value), |row| quote!(#row)) };
        parse_quote!(::dist_agent::generated::Declared<#key, #value, #is_list>)
    }

    /// Adapts the field in the real state.
    fn declare_field(&self, field: &mut syn::Field) -> syn::Result<()> {
        field.attrs.push(parse_quote!(#[rkyv(with = ::dist_agent::rafted_value::rkyv::with::Skip)]));
        field.attrs.extend(IS_JSON.then(|| parse_quote!(#[serde(skip)])));
        if let Type::Path(path) = &mut field.ty
            && let Some(PathArguments::AngleBracketed(list)) =
                path.path.segments.last_mut().map(|last| &mut last.arguments)
        {
            list.args.push(syn::parse2(self.format())?);
        }
        if !take(&mut field.attrs, "removed").is_empty() {
            let ty = &field.ty;
            field.ty = parse_quote!(::dist_agent::generated::RemovedCollection<#ty>);
        }
        Ok(())
    }
}

impl State {
    pub fn new(written: ItemStruct, scope: &Scope) -> syn::Result<Self> {
        if !written.generics.params.is_empty() {
            return Err(Error::new_spanned(
                &written.generics,
                "an agent is stored, so it cannot be generic: use concrete types",
            ));
        }
        let mut collections = Vec::<Collection>::new();
        for field in &written.fields {
            let Some(new) = Collection::new(field, scope)? else { continue };
            if collections.iter().any(|known| known.stored_name == new.stored_name) {
                let message = format!(
                    "two collections have or had the name `{}`: choose a name that was never used",
                    new.stored_name
                );
                return Err(Error::new(new.field.span(), message));
            }
            collections.push(new);
        }
        Ok(Self {
            has_default: !remove_derives(&mut written.attrs.clone(), &["Default"])?.is_empty(),
            written,
            collections,
        })
    }

    /// Returns pairs of a field and one of its former names. A changed field has none, because its meaning may be new.
    pub fn former_names(&self) -> Vec<TokenStream> {
        let is_unchanged = |field: &&syn::Field| take(&mut field.attrs.clone(), "changed").is_empty();
        let pairs = self.written.fields.iter().filter(is_unchanged).filter_map(|field| {
            let (name, former) =
                (field.ident.as_ref()?.unraw().to_string(), take_former_names(&mut field.attrs.clone()));
            Some(former.ok()?.into_iter().map(move |former| quote!((#name, #former))))
        });
        pairs.flatten().collect()
    }

    /// The name of the type that implements `Versioned`.
    pub fn twin(&self) -> Ident {
        if self.collections.is_empty() { self.written.ident.clone() } else { format_ident!("__{}", self.written.ident) }
    }

    pub fn declare(&self, declarations: &mut Declarations<'_>) -> syn::Result<()> {
        let mut state = DeriveInput::from(self.written.clone());
        if self.collections.is_empty() {
            return declarations.add(state);
        }
        if let Some(derive) = remove_derives(&mut state.attrs, &["Clone", "PartialEq", "Deserialize"])?.first() {
            return Err(Error::new_spanned(derive, "collections cannot be copied or compared: remove this derive"));
        }
        declarations.has_collections = true;
        let (name, twin_name) = (&self.written.ident, self.twin());
        let mut twin = DeriveInput { attrs: vec![parse_quote!(#[doc(hidden)])], ident: self.twin(), ..state.clone() };
        for field in fields(&mut twin) {
            let Some(collection @ Collection { key, .. }) = self.collection(field) else { continue };
            declarations.bounds.push(quote_spanned!(key.span()=> #key: ::dist_agent::generated::Key));
            declarations.check(&collection.value, collection.is_foreign)?;
            collection.declare_row(&self.written.vis, declarations)?;
            take(&mut field.attrs, "foreign");
            take(&mut field.attrs, "changed");
            field.ty = parse_quote!(());
        }
        declarations.prepare_fields(&mut twin)?;
        for (field, stored) in fields(&mut state).into_iter().zip(fields(&mut twin)) {
            field.attrs.clone_from(&stored.attrs);
            if let Some(collection) = self.collection(field) {
                stored.ty = collection.marker();
                collection.declare_field(field)?;
            } else {
                field.ty.clone_from(&stored.ty);
            }
        }
        remove_attributes(&mut twin, &["serde"]);
        remove_attributes(&mut state, &["since", "changed", "was"]);
        state.attrs.push(parse_quote!(#[unversioned]));
        remove_derives(&mut state.attrs, &["Debug"])?;
        let mut json = declarations.json_derives(&mut state, false)?;
        if let Some(derives) = json.as_mut().filter(|_| !declarations.scope.implements(name, "JsonSchema")) {
            derives.extend(declarations.schema_derive(&mut state)?);
        }
        let Data::Struct(data) = &state.data else { return Ok(()) };
        let plain = Vec::from_iter(
            data.fields.iter().filter(|field| self.collection(field).is_none()).map(|field| &field.ident),
        );
        let empty = self.collections.iter().map(|collection| &collection.field);
        let empty = quote!(#(#empty: ::core::default::Default::default()),*);
        declarations.output.extend(quote! {
            impl ::core::convert::From<#twin_name> for #name {
                fn from(_twin: #twin_name) -> Self { Self { #(#plain: _twin.#plain,)* #empty } }
            }

            impl ::core::convert::From<&#name> for #twin_name {
                fn from(_state: &#name) -> Self { Self { #(#plain: ::core::clone::Clone::clone(&_state.#plain),)* #empty } }
            }
        });
        declarations.add_prepared(&state, &["Debug"], json);
        declarations.add_prepared(&twin, &DERIVED, None);
        Ok(())
    }

    fn collection(&self, field: &syn::Field) -> Option<&Collection> {
        self.collections.iter().find(|collection| field.ident.as_ref() == Some(&collection.field))
    }
}
