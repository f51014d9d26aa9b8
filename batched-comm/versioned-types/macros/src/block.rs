//! The types of one invocation, and which of them contain each other.

use proc_macro2::{Group, Ident, TokenStream};
use quote::quote;
use syn::Type;
use syn::parse::{Parse, ParseStream};

use crate::attributes::{FIRST, has_word};
use crate::item::{Era, Field, Item};
use crate::tokens::{local_names, mentions};

/// See `Detail::Released` in the crate `versioned_types`.
const LAST_GENERATION: u8 = 2;

pub struct Block {
    /// The path of the crate `versioned_types`.
    pub path: TokenStream,
    mode: Ident,
    pub items: Vec<Item>,
    /// The user's `impl` blocks, which stay unchanged.
    pub impls: Vec<syn::ItemImpl>,
    /// For each type, the indexes of the types that its fields name.
    edges: Vec<Vec<usize>>,
}

impl Parse for Block {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let (path, mode, _): (Group, _, syn::Token![,]) = (input.parse()?, input.parse()?, input.parse()?);
        let mut block = Self { path: path.stream(), mode, items: Vec::new(), impls: Vec::new(), edges: Vec::new() };
        while !input.is_empty() {
            let ahead = input.fork();
            ahead.call(syn::Attribute::parse_outer)?;
            if ahead.peek(syn::Token![impl]) {
                block.impls.push(input.parse()?);
            } else {
                block.items.push(Item::new(input.parse()?)?);
            }
        }
        let edges = |item: &Item| {
            let eras = item.fields().flat_map(Field::eras).filter(|era| !era.is_foreign);
            eras.flat_map(|era| block.named_in(&era.ty)).collect()
        };
        block.edges = block.items.iter().map(edges).collect();
        Ok(block)
    }
}

impl Block {
    pub fn is_plain(&self) -> bool {
        self.mode == "plain"
    }

    pub fn is_strict(&self) -> bool {
        self.mode == "strict"
    }

    pub fn versioned(&self) -> impl Iterator<Item = &Item> {
        self.items.iter().filter(|item| item.has_versions)
    }

    /// The highest number in the block.
    pub fn number(&self) -> u32 {
        self.versioned().map(Item::changed).fold(FIRST, u32::max)
    }

    pub fn generation(&self) -> u8 {
        if self.is_plain() { LAST_GENERATION } else { 0 }
    }

    pub fn field_generation(&self, era: &Era) -> u8 {
        if self.mode == "released" { self.changes_in(era).into() } else { LAST_GENERATION }
    }

    /// Whether the field mentions a type of this block that has changed, also at the end of a path.
    fn changes_in(&self, Era { ty, .. }: &Era) -> bool {
        let mentioned = self.items.iter().filter(|item| mentions(quote!(#ty), &|name| name == item.name()));
        let inner = mentioned.clone().flat_map(Item::fields).flat_map(|field| self.contained_in(&field.present));
        mentioned.chain(inner).any(|item| item.changed() > FIRST)
    }

    pub fn named_in(&self, ty: &Type) -> Vec<usize> {
        let names = local_names(ty);
        (0..self.items.len()).filter(|index| names.contains(self.items[*index].name())).collect()
    }

    /// Returns the types of this block that a field contains, at any depth.
    pub fn contained_in(&self, era: &Era) -> impl Iterator<Item = &Item> {
        let (mut found, mut left) = (Vec::new(), if era.is_foreign { Vec::new() } else { self.named_in(&era.ty) });
        while let Some(index) = left.pop() {
            if !found.contains(&index) {
                found.push(index);
                left.extend(&self.edges[index]);
            }
        }
        found.into_iter().map(|index| &self.items[index])
    }

    pub fn is_recursive(&self, item: &Item, era: &Era) -> bool {
        self.contained_in(era).any(|inner| inner.name() == item.name())
    }

    /// Whether the macro must tell rkyv that a field is recursive, because the user has not.
    pub fn needs_recursion(&self, item: &Item, field: &Field) -> bool {
        let is_handled = |inner: &Item| {
            let is_marked =
                |field: &&Field| field.present.wrapper.is_some() || has_word(&field.attributes, "rkyv", "omit_bounds");
            inner.fields().filter(is_marked).any(|field| self.is_recursive(item, &field.present))
        };
        item.has_versions
            && self.is_recursive(item, &field.present)
            && !self.contained_in(&field.present).any(is_handled)
    }

    /// Returns rkyv's wrapper, as far as it affects the format.
    pub fn wrapper(&self, era: &Era) -> TokenStream {
        let path = &self.path;
        match &era.wrapper {
            _ if era.is_foreign => quote!(#path::generated::Foreign),
            Some(wrapper) => quote!(#wrapper),
            None => quote!(#path::rkyv::with::Identity),
        }
    }
}
