//! Generates the version conversions and the descriptions for the types in one `messages!` block. A *description* is a
//! text that shows a type's format. By comparing descriptions, a node can detect that a type was changed without a new
//! version number.
//!
//! All types in a block share the same version numbers. A type *changes* in a version if it gets a new field or variant
//! in that version. It also changes whenever a type that it contains changes. For each change, the macro declares the
//! type as it was before. For example, if `Ticket` gets a field in version 2, then `__TicketUntil1` is `Ticket` without
//! that field.
//!
//! The macro also declares one marker type for each earlier version of `Ticket`, such as `__At1` for version 1. Each
//! marker implements the trait `Forms`. The trait's associated type `Form` is `Ticket` as it was in that version. So
//! the `Form` of `__At1` is `__TicketUntil1`. A type that never changes gets no markers.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens as _, format_ident, quote, quote_spanned};
use syn::spanned::Spanned as _;
use syn::{Attribute, Member};

use crate::item::{FIRST, Field, Item, Style, mentions, text};

const CHANGES_ELSEWHERE: &str =
    "this type has the `#[since]` versions of another module: declare a copy of it in this module";

/// The types of one `messages!` invocation.
pub struct Block<'a> {
    dist_agent: &'a TokenStream,
    items: &'a [Item],
    /// The newest version.
    number: u32,
    /// The versions in which each type changes.
    changes: BTreeMap<String, BTreeSet<u32>>,
    /// Whether the type of each field must implement `Versioned`, unless the field is foreign.
    has_known_fields: bool,
}

impl<'a> Block<'a> {
    pub fn new(dist_agent: &'a TokenStream, items: &'a [Item]) -> syn::Result<Self> {
        for item in items.iter().filter(|item| !item.has_versions()) {
            if let Some(since) = item.changes().first() {
                let message = format!("a generic type cannot contain `since`, but this type has `since({since})`");
                return Err(syn::Error::new(item.name().span(), message));
            }
        }
        let with_versions = items.iter().filter(|item| item.has_versions());
        let changes: BTreeMap<String, BTreeSet<u32>> =
            with_versions.map(|item| (item.name().to_string(), item.changes())).collect();
        let number = changes.values().flatten().copied().max().unwrap_or(FIRST);
        let mut block = Self { dist_agent, items, number, changes, has_known_fields: false };
        while block.propagate_changes() {}
        Ok(block)
    }

    pub fn with_known_fields(self) -> Self {
        Self { has_known_fields: true, ..self }
    }

    /// Propagates each type's changes to the types that contain it. Returns whether this added any change.
    fn propagate_changes(&mut self) -> bool {
        let mut has_changed = false;
        for item in self.items.iter().filter(|item| item.has_versions()) {
            let mut changes = BTreeSet::<u32>::new();
            for field in item.fields().filter(|field| !field.is_foreign) {
                for (name, of_field) in &self.changes {
                    if mentions(field.ty.to_token_stream(), &|ident| ident == name) {
                        changes.extend(of_field.iter().copied().filter(|version| *version > field.since));
                    }
                }
            }
            let known = self.changes.entry(item.name().to_string()).or_default();
            let before = known.len();
            known.extend(changes);
            has_changed |= known.len() > before;
        }
        has_changed
    }

    fn changes_of(&self, name: &Ident) -> Option<&BTreeSet<u32>> {
        self.changes.get(&name.to_string()).filter(|changes| !changes.is_empty())
    }

    /// Whether the field's type has changed in any version.
    fn changes_in(&self, field: &Field) -> bool {
        !field.is_foreign && mentions(field.ty.to_token_stream(), &|name| self.changes_of(name).is_some())
    }

    pub fn declared(&self) -> TokenStream {
        self.items.iter().filter(|item| item.has_versions()).map(|item| self.versions(item)).collect()
    }

    /// Returns the field's type as it was in `version`, and the `Forms` marker for that version. The marker is `None`
    /// if `version` is the newest, or if the field's type never changes.
    fn field_type(&self, field: &Field, version: u32) -> (TokenStream, Option<TokenStream>) {
        let (dist_agent, ty) = (self.dist_agent, &field.ty);
        if version == self.number || !self.changes_in(field) {
            return (ty.to_token_stream(), None);
        }
        let mut forms = quote!(<#ty as #dist_agent::versions::Versioned>::Forms);
        for _ in version + 1..self.number {
            forms = quote!(<#forms as #dist_agent::versions::Forms>::Older);
        }
        (quote!(<#forms as #dist_agent::versions::Forms>::Form), Some(forms))
    }

    /// Generates the function that returns the description of a type's format in `version`. `declared` is the name of
    /// the Rust type that has this format, such as `__TicketUntil1`.
    fn describe(&self, item: &Item, declared: &Ident, version: u32) -> TokenStream {
        let dist_agent = self.dist_agent;
        let is_there = |since: u32| since <= version;
        let variants = item.variants.iter().filter(|variant| is_there(variant.since)).map(|variant| {
            let name = variant.described();
            let fields = variant.fields.iter().filter(|field| is_there(field.since)).map(|field| {
                let (name, ty, conditions) = (field.described(), &field.ty, conditions(&field.attributes));
                let described = match self.field_type(field, version).1 {
                    Some(forms) => quote!(<#forms as #dist_agent::versions::Forms>::describe(types)),
                    None if self.changes_in(field) => {
                        quote!(<#ty as #dist_agent::versions::Versioned>::describe(types))
                    }
                    None if field.is_foreign => quote!(::std::string::String::from("Foreign")),
                    None if self.has_known_fields => {
                        let versioned = quote!(<#ty as #dist_agent::versions::Versioned>);
                        let check = quote_spanned!(ty.span()=> assert!(!#versioned::CHANGES, #CHANGES_ELSEWHERE));
                        quote!({ const _: () = #check; #versioned::describe(types) })
                    }
                    None => quote!((&&#dist_agent::versions::Described::<#ty>::NEW).describe(types)),
                };
                // Include the default in the description, so that a changed default is detected. A value that was
                // stored before the field existed does not contain the field. Reading such a value fills in the
                // default, so a new default would silently change the value.
                let default = field.default.as_ref().map(|default| {
                    let default = format!(" = {}", text(default.to_token_stream()));
                    quote!(+ #default)
                });
                quote!(#(#conditions)* { variant.field(#name, #described #default); })
            });
            let conditions = conditions(&variant.attributes);
            quote!(#(#conditions)* { let variant = variants.variant(#name); let _ = &variant; #(#fields)* })
        });
        let name = item.name().to_string().trim_start_matches("__").to_owned();
        let is_named =
            !self.has_known_fields && item.fields().any(|field| is_there(field.since) && !self.changes_in(field));
        // The import may be unused, because `cfg` may remove all fields that need it.
        let may_be_unused = item.cfg_span().map(|_| quote!(#[allow(unused_imports)]));
        let import = is_named.then(|| quote!(#may_be_unused use #dist_agent::versions::describe::*;));
        quote! {
            fn describe(types: &mut #dist_agent::versions::Types) -> ::std::string::String {
                #import
                types.declare(::core::any::type_name::<#declared>(), #name, |types, variants| {
                    let _ = (&types, &variants);
                    #(#variants)*
                })
            }
        }
    }

    fn versions(&self, item: &Item) -> TokenStream {
        let (dist_agent, name, number) = (self.dist_agent, item.name(), self.number);
        let describe = self.describe(item, name, number);
        let conditions = item.attributes("cfg");
        let Some(changes) = self.changes_of(name) else {
            return quote! {
                #(#conditions)*
                impl #dist_agent::versions::Versioned for #name {
                    const NUMBER: u32 = #number;
                    const CHANGES: bool = false;
                    type Forms = #dist_agent::versions::Same<Self>;
                    #describe
                }
            };
        };
        let defaults = item.variants.iter().flat_map(|variant| {
            let new = variant.fields.iter().filter(|field| field.since > variant.since);
            new.map(|field| {
                let (function, ty) = (variant.default_function(field), &field.ty);
                let value =
                    field.default.as_ref().map_or(quote!(::core::default::Default::default()), |value| quote!(#value));
                quote!(#[doc(hidden)] fn #function() -> #ty { #value })
            })
        });
        let newest = version_marker(number - 1);
        let fits = self.fits(item);
        let forms = (FIRST..number).map(|version| {
            let (this, older) = (version_marker(version), version_marker(version.saturating_sub(1).max(FIRST)));
            if changes.contains(&(version + 1)) {
                return self.earlier_type(item, version, &this, &older);
            }
            // The type is the same as in the next version.
            let next = if version + 1 == number {
                quote!(#dist_agent::versions::Same<#name>)
            } else {
                version_marker(version + 1).into_token_stream()
            };
            let next = quote!(<#next as #dist_agent::versions::Forms>);
            let describe = quote! {
                fn describe(types: &mut #dist_agent::versions::Types) -> ::std::string::String { #next::describe(types) }
            };
            let (read, write) = (quote!(#next::read(form)), quote!(#next::write(latest)));
            self.forms(item, (&this, &older), &quote!(#next::Form), (&read, &write, &describe))
        });
        quote! {
            #(#conditions)*
            #[allow(clippy::all, dead_code, missing_docs, non_camel_case_types, non_local_definitions, non_snake_case, private_interfaces)]
            const _: () = {
            impl #name { #(#defaults)* }
            impl #dist_agent::versions::Versioned for #name {
                const NUMBER: u32 = #number;
                const CHANGES: bool = true;
                type Forms = #newest;
                fn fits(&self, version: u32) -> bool { #fits }
                #describe
            }
            #(#forms)*
            };
        }
    }

    fn forms(
        &self,
        item: &Item,
        (this, older): (&Ident, &Ident),
        form: &TokenStream,
        (read, write, describe): (&TokenStream, &TokenStream, &TokenStream),
    ) -> TokenStream {
        let (dist_agent, name, visibility) = (self.dist_agent, item.name(), item.visibility());
        quote! {
            #[doc(hidden)]
            #visibility struct #this;
            impl #dist_agent::versions::Forms for #this {
                type Latest = #name;
                type Form = #form;
                type Older = #older;
                fn read(form: #form) -> #name { #read }
                fn write(latest: #name) -> ::core::option::Option<#form> { #write }
                #describe
            }
        }
    }

    /// Declares the type as it was in `version`, and generates its conversions. The type changes in `version + 1`.
    fn earlier_type(&self, item: &Item, version: u32, this: &Ident, older: &Ident) -> TokenStream {
        let (dist_agent, name) = (self.dist_agent, item.name());
        let earlier_type = format_ident!("__{name}Until{version}");
        let rkyv = quote!(#dist_agent::rafted_value::rkyv);
        let (mut declared, mut read, mut write) = (Vec::new(), Vec::new(), Vec::new());
        for variant in item.variants.iter().filter(|variant| variant.since <= version) {
            let (present, new): (Vec<&Field>, Vec<&Field>) =
                variant.fields.iter().partition(|field| field.since <= version);
            let types = present.iter().map(|field| {
                let (ty, attributes) = (self.field_type(field, version).0, &field.attributes);
                match &field.member {
                    Member::Named(name) => quote!(#(#attributes)* #name: #ty),
                    Member::Unnamed(_) => quote!(#(#attributes)* #ty),
                }
            });
            let (variant_name, attributes) = (&variant.name, &variant.attributes);
            declared.push(match variant.style {
                Style::Named => quote!(#(#attributes)* #variant_name { #(#types),* }),
                Style::Unnamed => quote!(#(#attributes)* #variant_name (#(#types),*)),
                Style::Unit => quote!(#(#attributes)* #variant_name),
            });
            let path = |ty: &Ident| variant_name.as_ref().map_or(quote!(#ty), |variant| quote!(#ty::#variant));
            let (latest, older) = (path(name), path(&earlier_type));
            let members: Vec<_> = present.iter().map(|field| &field.member).collect();
            let variables: Vec<_> = present.iter().map(|field| &field.variable).collect();
            let forms: Vec<_> = present.iter().map(|field| self.field_type(field, version).1).collect();
            let from = variables.iter().zip(&forms).map(|(variable, forms)| match forms {
                Some(forms) => quote!(<#forms as #dist_agent::versions::Forms>::read(#variable)),
                None => quote!(#variable),
            });
            let into = variables.iter().zip(&forms).map(|(variable, forms)| match forms {
                Some(forms) => quote!(<#forms as #dist_agent::versions::Forms>::write(#variable)?),
                None => quote!(#variable),
            });
            let new_members = new.iter().map(|field| &field.member);
            let defaults = new.iter().map(|field| variant.default_function(field));
            read.push(quote! {
                #older { #(#members: #variables),* } => #latest { #(#members: #from,)* #(#new_members: #name::#defaults()),* }
            });
            write.push(quote! {
                #latest { #(#members: #variables,)* .. } => #older { #(#members: #into),* }
            });
        }
        let bounds = item.attributes("rkyv");
        let body = match (item.is_enum, item.variants.first().map(|variant| variant.style)) {
            (true, _) => quote!(enum #earlier_type { #(#declared),* }),
            (false, Some(Style::Named)) => quote!(struct #earlier_type #(#declared)*),
            (false, _) => quote!(struct #earlier_type #(#declared)*;),
        };
        let (describe, visibility) = (self.describe(item, &earlier_type, version), item.visibility());
        let read = quote!(match form { #(#read),* });
        let write = quote! {
            Some(match latest {
                #(#write,)*
                #[allow(unreachable_patterns)]
                _ => return None,
            })
        };
        let forms = self.forms(item, (this, older), &quote!(#earlier_type), (&read, &write, &describe));
        quote! {
            #[derive(#rkyv::Archive, #rkyv::Serialize, #rkyv::Deserialize)]
            #[rkyv(crate = #rkyv)]
            #(#bounds)*
            #[doc(hidden)]
            #visibility #body
            #forms
        }
    }

    /// Generates the body of `fits`, which checks whether a value can be written in the format of an earlier version
    /// without losing data.
    fn fits(&self, item: &Item) -> TokenStream {
        let (dist_agent, name) = (self.dist_agent, item.name());
        let variants = item.variants.iter().map(|variant| {
            let path = variant.name.as_ref().map_or(quote!(#name), |variant| quote!(#name::#variant));
            let conditions = variant.fields.iter().filter_map(|field| {
                let (variable, since) = (&field.variable, field.since);
                let fits =
                    self.changes_in(field).then(|| quote!(#dist_agent::versions::Versioned::fits(#variable, version)));
                if since <= variant.since {
                    return fits;
                }
                let default = variant.default_function(field);
                let fits = fits.unwrap_or(quote!(true));
                Some(quote!(if version < #since { *#variable == #name::#default() } else { #fits }))
            });
            let conditions: Vec<_> = conditions.map(|condition| quote!(({ #condition }))).collect();
            let members = variant.fields.iter().map(|field| &field.member);
            let variables = variant.fields.iter().map(|field| &field.variable);
            let since = variant.since;
            quote!(#path { #(#members: #variables),* } => version >= #since #(&& #conditions)*)
        });
        quote! {
            #[allow(unused_variables)]
            match self { #(#variants),* }
        }
    }
}

/// The `cfg` attributes of a field or variant.
fn conditions(attributes: &[Attribute]) -> Vec<&Attribute> {
    attributes.iter().filter(|attribute| attribute.path().is_ident("cfg")).collect()
}

fn version_marker(version: u32) -> Ident {
    format_ident!("__At{version}")
}
