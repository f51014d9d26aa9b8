//! The macros behind `#[dist_agent::agent]` and `dist_agent::messages!`. Do not use this crate directly.

mod agent;
mod attributes;

use proc_macro2::{Ident, TokenStream, TokenTree};
use quote::quote;
use syn::parse::{Parse, ParseStream};

use crate::attributes::{refuse_removed_variants, serde_options};

/// Turns a module with a struct and its methods into an agent.
///
/// | you write | meaning |
/// |---|---|
/// | `pub fn` with `&mut self` | a command |
/// | `pub fn` with `&self` | a query |
/// | `pub fn` that returns `Self` | the command that creates the agent; without one, `Default` does |
/// | `Result<T, E>` | `Err` discards all changes, and the caller gets the error |
/// | `cx: &mut Context<Self>` | an optional first argument, for timers, calls, sinks and listeners |
/// | `#[internal]` | HTTP clients may not call the method |
/// | `#[reply]` | the argument gets another agent's reply |
/// | `#[reason]` | the argument, a `Failure<E>`, gets the reason for an `or_else` |
/// | `#[foreign]` | the type is stored with serde |
/// | `#[since(2)]`, `#[was("name")]` | an addition, and a rename |
/// | `#[changed(2, from = OLD)]`, `#[removed(2)]` | another type, and a removal |
/// | `#[index]` on a `fn` with only `&self` | `Agents::find` finds the agent by the result; `None` omits the agent |
/// | `#[index(each)]` | the method returns a `Vec`, a set or an array, and each item finds the agent |
/// | `#[index(refresh = 2)]` | forces a refresh of the entries, as a changed body does; searches continue |
/// | `#[index(revision = 2)]` | rebuilds the index; searches wait until all values are new |
///
/// Write `overflow-checks = true` in `[profile.release]`. Without it, numbers would wrap, so the node does not start.
///
/// The macro cannot read other files. So write the module with braces, and keep all commands and queries inside it. An
/// `impl` elsewhere adds only ordinary functions, which the methods can call.
///
/// An index holds the key types of `Map`, floats, structs with `#[key]`, enums without fields, and `Option`s and tuples
/// of these. If its type changes, the index is rebuilt automatically. A variant that you append with `#[since]` causes
/// no rebuild until you delete that attribute.
///
/// The option `tells = TYPE` sets the type of the messages for listeners. The option `oldest = N` replaces the
/// attributes up to version `N`, after `ctl convert`. The option `version = N` belongs to the trait `Upgrade`. For a
/// struct `Room`, the macro adds `RoomHandle`, `RoomCommand` and `RoomQuery` to the module, and imports `Room` next to
/// it. See
/// [Writing agents](https://github.com/dist-agent/dist-agent/blob/main/docs/build/agents.md).
#[proc_macro_attribute]
pub fn agent(options: proc_macro::TokenStream, module: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let expanded = syn::parse(options).and_then(|options| agent::expand(options, syn::parse(module.clone())?));
    expanded.unwrap_or_else(|error| with_empty_module(error, module)).into()
}

/// Keeps the module's name after an error. Otherwise, the compiler would advise adding a crate of that name.
fn with_empty_module(error: syn::Error, module: proc_macro::TokenStream) -> TokenStream {
    let error = error.into_compile_error();
    let Ok(syn::ItemMod { vis, ident, .. }) = syn::parse::<syn::ItemMod>(module) else { return error };
    quote!(#error #vis mod #ident {})
}

/// Declares a struct or enum that several agents or values share. Write it before all `derive`s.
///
/// The type gets the same traits, format and attributes as in an `#[agent]` module, so you can move it in or out. If it
/// is the key of a map or set, add `#[key]`. If you implement `Debug`, `Clone` or `PartialEq` by hand, name that trait,
/// as in `#[data(without(Debug))]`. See
/// [Writing agents](https://github.com/dist-agent/dist-agent/blob/main/docs/build/agents.md#types).
#[proc_macro_attribute]
pub fn data(options: proc_macro::TokenStream, ty: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let expanded = syn::parse(ty).and_then(|ty| agent::data::expand(options.into(), ty));
    expanded.unwrap_or_else(syn::Error::into_compile_error).into()
}

/// Declares types. For each type, also generates the conversions between its versions, and a text that describes its
/// format.
///
/// The input is `(PATH) json|plain, ITEMS`. `PATH` is the path of the crate `dist_agent`. With `json`, the types also
/// derive serde's traits.
#[proc_macro]
pub fn messages(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let declared = syn::parse::<Input>(input).map(Input::declare);
    declared.unwrap_or_else(syn::Error::into_compile_error).into()
}

struct Input {
    dist_agent: TokenStream,
    is_json: bool,
    items: Vec<syn::DeriveInput>,
    impls: Vec<syn::ItemImpl>,
}

impl Parse for Input {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let path: TokenTree = input.parse()?;
        let TokenTree::Group(path) = path else {
            return Err(syn::Error::new(path.span(), "expected a path in parentheses"));
        };
        let is_json = input.parse::<Ident>()? == "json";
        input.parse::<syn::Token![,]>()?;
        let (mut items, mut impls) = (Vec::new(), Vec::new());
        while !input.is_empty() {
            let ahead = input.fork();
            ahead.call(syn::Attribute::parse_outer)?;
            if ahead.peek(syn::Token![impl]) {
                impls.push(input.parse()?);
            } else {
                items.push(input.parse()?);
            }
        }
        Ok(Self { dist_agent: path.stream(), is_json, items, impls })
    }
}

impl Input {
    fn declare(self) -> TokenStream {
        let Self { dist_agent, is_json, mut items, impls } = self;
        items.iter_mut().filter(|_| is_json).for_each(refuse_removed_variants);
        let derive = quote!(#[derive(#dist_agent::serde::Serialize, #dist_agent::serde::Deserialize)]);
        let json =
            items.iter().map(|item| is_json.then(|| serde_options(item, true)).map(|options| quote!(#derive #options)));
        let path = quote!(#dist_agent::rafted_value::versioned_types);
        quote!(#path::generated::declare! { (#path) released, #(#json #items)* #(#impls)* })
    }
}
