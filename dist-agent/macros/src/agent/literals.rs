//! Adds the `#[removed]` fields to the struct literals and patterns in an agent's module, so that the user's code looks
//! as if these fields were gone.

use std::collections::BTreeMap;

use proc_macro2::{Ident, TokenStream};
use quote::quote;
use syn::parse::ParseStream;
use syn::visit_mut::{self, VisitMut};
use syn::{Data, DeriveInput, Expr, Fields, Member, Pat, Token, parse_quote};

use super::scope::{has, last_name};

/// The macros whose arguments are known to be expressions. The second argument of `matches` is a pattern.
const MACROS: &str = "vec matches assert assert_eq assert_ne debug_assert debug_assert_eq debug_assert_ne format json";

pub struct Literals {
    /// The removed fields of each struct and variant, by a path such as `Seat` or `State::Held`.
    removed: BTreeMap<String, Vec<Ident>>,
    /// The type that `Self` stands for.
    this: String,
}

impl Literals {
    pub fn new(state: &DeriveInput, others: &[DeriveInput]) -> Self {
        let mut removed = BTreeMap::<String, Vec<Ident>>::new();
        let mut add = |path: String, fields: &Fields| {
            for field in fields.iter().filter(|field| has(&field.attrs, "removed")) {
                removed.entry(path.clone()).or_default().extend(field.ident.clone());
            }
        };
        for DeriveInput { ident, data, .. } in others.iter().chain([state]) {
            match data {
                Data::Struct(data) => add(ident.to_string(), &data.fields),
                Data::Enum(data) => {
                    data.variants.iter().for_each(|one| add(format!("{ident}::{}", one.ident), &one.fields))
                }
                Data::Union(_) => {}
            }
        }
        Self { removed, this: state.ident.to_string() }
    }

    /// `overrides` are the items of the state's `impl Agent`.
    pub fn complete(mut self, items: &mut [syn::Item], overrides: &mut [syn::ImplItem]) {
        if !self.removed.is_empty() {
            items.iter_mut().for_each(|item| self.visit_item_mut(item));
            overrides.iter_mut().for_each(|item| self.visit_impl_item_mut(item));
        }
    }

    fn removed_from(&self, path: &syn::Path) -> &[Ident] {
        let names = path.segments.iter().map(|segment| segment.ident.to_string()).filter(|name| name != "self");
        let names = Vec::from_iter(names.map(|name| if name == "Self" { self.this.clone() } else { name }));
        self.removed.get(&names.join("::")).map(Vec::as_slice).unwrap_or_default()
    }

    fn arguments(&mut self, input: ParseStream<'_>, has_pattern: bool) -> syn::Result<TokenStream> {
        let mut output = TokenStream::new();
        while !input.is_empty() {
            let mut value: Expr = input.parse()?;
            self.visit_expr_mut(&mut value);
            let (comma, semicolon): (Option<Token![,]>, Option<Token![;]>) = (input.parse()?, input.parse()?);
            output.extend(quote!(#value #comma #semicolon));
            if has_pattern {
                let (mut pattern, guard) = (Pat::parse_multi_with_leading_vert(input)?, input.parse::<TokenStream>()?);
                self.visit_pat_mut(&mut pattern);
                output.extend(quote!(#pattern #guard));
            }
        }
        Ok(output)
    }
}

impl VisitMut for Literals {
    /// In an inner module, the same names may stand for other types.
    fn visit_item_mod_mut(&mut self, _: &mut syn::ItemMod) {}

    fn visit_item_impl_mut(&mut self, block: &mut syn::ItemImpl) {
        let outer =
            std::mem::replace(&mut self.this, last_name(&block.self_ty).map(Ident::to_string).unwrap_or_default());
        visit_mut::visit_item_impl_mut(self, block);
        self.this = outer;
    }

    fn visit_expr_struct_mut(&mut self, literal: &mut syn::ExprStruct) {
        visit_mut::visit_expr_struct_mut(self, literal);
        for name in self.removed_from(&literal.path) {
            let is_given =
                literal.fields.iter().any(|field| matches!(&field.member, Member::Named(one) if one == name));
            if !is_given && literal.dot2_token.is_none() {
                literal.fields.push(parse_quote!(#name: ::core::default::Default::default()));
            }
        }
    }

    fn visit_pat_struct_mut(&mut self, pattern: &mut syn::PatStruct) {
        visit_mut::visit_pat_struct_mut(self, pattern);
        if !self.removed_from(&pattern.path).is_empty() {
            pattern.rest = Some(syn::PatRest { attrs: Vec::new(), dot2_token: Default::default() });
        }
    }

    fn visit_macro_mut(&mut self, call: &mut syn::Macro) {
        let name = call.path.segments.last().map(|last| last.ident.to_string()).unwrap_or_default();
        if MACROS.split(' ').any(|known| known == name)
            && let Ok(tokens) = call.parse_body_with(|input: ParseStream<'_>| self.arguments(input, name == "matches"))
        {
            call.tokens = tokens;
        }
    }
}
