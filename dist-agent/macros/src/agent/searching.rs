//! Generates the code for an agent's indexes and searches.

use proc_macro2::TokenStream;
use quote::{ToTokens as _, format_ident, quote, quote_spanned};
use syn::spanned::Spanned as _;

use super::Agent;
use super::declaring::IS_JSON;
use super::index::{Index, Values};

impl Agent {
    /// The bounds that report a type that cannot be in an index.
    pub(super) fn index_bounds(&self) -> Vec<TokenStream> {
        let bound =
            |Index { value, .. }: &Index| quote_spanned!(value.span()=> #value: ::dist_agent::generated::IndexValue);
        self.indexes.iter().map(bound).collect()
    }

    /// The items of `impl Agent` that declare the indexes, and compute their values.
    pub(super) fn index_items(&self) -> Option<TokenStream> {
        if self.indexes.is_empty() {
            return None;
        }
        let declared = self.indexes.iter().map(|index| {
            let (declared, body) = (index.declared(), &index.body);
            quote!(#declared.with_code(#body))
        });
        let arms = self.indexes.iter().enumerate().map(|(position, Index { ident, values, .. })| {
            let all = if *values == Values::One { quote!([Self::#ident(self)]) } else { quote!(Self::#ident(self)) };
            quote!(#position => __generated::add_values(__values, #all),)
        });
        Some(quote! {
            fn declared_indexes() -> ::std::vec::Vec<__generated::Index> { ::std::vec![#(#declared),*] }

            fn index_values(&self, __position: usize, __values: &mut __generated::IndexValues) {
                match __position { #(#arms)* _ => {} }
            }
        })
    }

    /// The type that `find` returns, with one method for each index.
    pub(super) fn finder(&self) -> TokenStream {
        let count = self.indexes.len();
        let (name, visibility, path) = (self.name(), &self.state.written.vis, quote!(::dist_agent::generated));
        let finder = format_ident!("__{}Indexes", name);
        let methods = self.indexes.iter().map(|index| {
            let (Index { ident, value, docs, .. }, declared) = (index, index.declared());
            quote! {
                #(#docs)*
                pub fn #ident(&self) -> #path::Search<#name, #value, <#value as #path::IndexValue>::Members, __D> {
                    self.0.search(#declared)
                }
            }
        });
        let message =
            format!("this agent has {count} indexes, but at most 16 are allowed: remove some, or join them in a tuple");
        let limit = self.indexes.last().map(|last| {
            let check = quote_spanned!(last.ident.span()=> ::core::assert!(#count <= #path::MAX_INDEXES, #message));
            quote!(#[allow(clippy::all)] const _: () = #check;)
        });
        // An index may have one of these names.
        let is_free = |name: &str| IS_JSON && self.indexes.iter().all(|index| index.name() != name);
        let all = is_free("all").then(|| {
            quote! {
                /// Selects all agents, in no particular order.
                pub fn all(&self) -> #path::Search<#name, (), (), __D> { self.0.search_all(None) }
            }
        });
        let keys = is_free("keys").then(|| {
            quote! {
                /// Selects the existing agents among up to 1,000 keys, in the order of their keys.
                pub fn keys(&self, keys: impl ::core::iter::IntoIterator<Item: ::core::convert::AsRef<str>>)
                    -> #path::Search<#name, (), (), __D>
                {
                    self.0.search_all(Some(keys.into_iter().map(|key| key.as_ref().into()).collect()))
                }
            }
        });
        quote! {
            #limit

            #[doc(hidden)]
            #[derive(Debug, Clone)]
            #[allow(dead_code)]
            #visibility struct #finder<__D>(#path::Finder<__D>);

            #[allow(dead_code, missing_docs, private_interfaces, clippy::all)]
            impl<__D: ::core::clone::Clone> #finder<__D> { #(#methods)* #all #keys }

            impl #path::Indexed for #name {
                type Indexes<__D> = #finder<__D>;
                fn wrap_finder<__D>(__finder: #path::Finder<__D>) -> #finder<__D> { #finder(__finder) }
            }
        }
    }

    /// Describes an index for the HTTP interface.
    pub(super) fn describe_index(&self, index: &Index) -> TokenStream {
        let members = index.members().into_iter().map(|ty| {
            let (spelled, shown) = (ty.to_token_stream().to_string().replace(' ', ""), self.scope.for_schema(ty));
            quote! {
                __generated::Member {
                    type_name: #spelled,
                    schema: &__generated::schemars::SchemaGenerator::subschema_for::<#shown>,
                    parse: &__generated::parse_member::<#ty>,
                    show: __generated::show_member::<#ty>,
                }
            }
        });
        let lines = index.docs.iter().filter_map(|line| line.meta.require_name_value().ok()).map(|line| &line.value);
        let (name, is_each, Index { revision, value, .. }) = (index.name(), index.values == Values::Each, index);
        quote! {
            __generated::DescribedIndex {
                name: #name,
                revision: #revision,
                value_type: &<#value as __generated::IndexValue>::value_type,
                docs: &[#(#lines),*],
                is_each: #is_each,
                members: &[#(#members),*],
            }
        }
    }
}

impl Index {
    fn declared(&self) -> TokenStream {
        let (Self { value, revision, refresh, .. }, name, path) = (self, self.name(), quote!(::dist_agent::generated));
        quote!(#path::Index::new(#name, &<#value as #path::IndexValue>::value_type(), #revision).refreshed(#refresh))
    }
}
