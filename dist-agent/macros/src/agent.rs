//! Expands `#[agent]`. The module's types, and enums that are made from the methods, become one block as in `messages!`.
//! So they get the same conversions between versions. The rest of the output implements the trait `Agent`.

pub mod data;
mod dispatch;
mod handle;
mod overflow;
mod searching;
mod literals;
mod state;
mod method;
mod index;
mod declaring;
mod enum_value;
mod scope;

use std::collections::BTreeMap;

use heck::ToSnakeCase as _;
use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};
use syn::parse::{Parse, ParseStream};
use syn::{DeriveInput, Error, ImplItem, ItemMod, LitInt, LitStr, Token, Type, Visibility};

use self::declaring::Declarations;
use self::index::Index;
use self::literals::Literals;
use self::method::{Kind, Method};
use self::scope::{Scope, has, last_name};
use self::state::State;
use crate::attributes::{FIRST, MAX_VERSION};

const MAX_NAME_BYTES: usize = 128;

/// The arguments of the attribute.
pub struct Options {
    name: LitStr,
    /// The first version of this code, if it replaces former code.
    version: Option<u32>,
    /// The oldest version that this code can read, if the attributes up to that version were deleted.
    oldest: Option<u32>,
    tells: Option<Type>,
}

/// A parsed agent.
struct Agent {
    options: Options,
    state: State,
    methods: Vec<Method>,
    /// The number of arguments of each function, including the private ones.
    argument_counts: BTreeMap<Ident, usize>,
    indexes: Vec<Index>,
    /// The content of the user's own `impl Agent`.
    overrides: Vec<ImplItem>,
    /// How that `impl` names the trait.
    agent_trait: syn::Path,
    scope: Scope,
}

impl Parse for Options {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let unnamed = |error: Error| Error::new(error.span(), "name the agent: write `#[dist_agent::agent(\"room\")]`");
        let mut options = Self { name: input.parse().map_err(unnamed)?, version: None, oldest: None, tells: None };
        let name = options.name.value();
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.chars().all(is_allowed) {
            let message =
                format!("{name:?} is not a valid name: use 1 to {MAX_NAME_BYTES} characters of [A-Za-z0-9_.-]");
            return Err(Error::new(options.name.span(), message));
        }
        while input.parse::<Option<Token![,]>>()?.is_some() && !input.is_empty() {
            let (option, _): (Ident, Token![=]) = (input.parse()?, input.parse()?);
            if option == "tells" {
                options.tells = Some(input.parse()?);
            } else if option == "version" || option == "oldest" {
                let version =
                    Some(input.parse::<LitInt>()?.base10_parse()?).filter(|n| (FIRST + 1..=MAX_VERSION).contains(n));
                let invalid =
                    || Error::new(option.span(), format!("use a version from 2 to {MAX_VERSION}, or leave it out"));
                let first = if option == "version" { &mut options.version } else { &mut options.oldest };
                *first = Some(version.ok_or_else(invalid)?);
            } else {
                return Err(Error::new(
                    option.span(),
                    "unknown option: use `tells = TYPE`, `oldest = N` or `version = N`",
                ));
            }
        }
        if options.version.is_some() && options.oldest.is_some() {
            let message = "`oldest` retires the former code, too: remove `version`, and the `impl Upgrade`";
            return Err(Error::new(options.name.span(), message));
        }
        Ok(options)
    }
}

pub fn expand(options: Options, item: syn::Item) -> syn::Result<TokenStream> {
    let syn::Item::Mod(ItemMod { attrs, vis, ident, content: Some((_, mut items)), .. }) = item else {
        let message = "`#[agent]` belongs on a module with braces, and cannot read other files: put the struct and \
                       all its commands and queries into one `#[agent(..)] pub mod name { .. }`";
        return Err(Error::new(options.name.span(), message));
    };
    let scope = Scope::new(&mut items);
    let found = find_state(&items, [ident.to_string(), options.name.value().to_snake_case()])?;
    let Some(syn::Item::Struct(state)) = found.map(|at| items.remove(at)) else {
        return Err(Error::new(ident.span(), "this module has no agent: add a struct, and an `impl` with `pub fn`s"));
    };
    if let Some(field) = state.fields.iter().find(|field| has(&field.attrs, "index")) {
        let message = "`#[index]` belongs on a method: write `#[index] fn by_name(&self) -> String { .. }`";
        return Err(Error::new_spanned(&field.ty, message));
    }
    let mut agent = Agent {
        options,
        state: State::new(state, &scope)?,
        methods: Vec::new(),
        argument_counts: BTreeMap::new(),
        indexes: Vec::new(),
        overrides: Vec::new(),
        agent_trait: syn::parse_quote!(::dist_agent::Agent),
        scope,
    };
    let (mut types, mut rest) = (Vec::<DeriveInput>::new(), Vec::new());
    for item in items {
        match item {
            syn::Item::Struct(item) if item.generics.params.is_empty() => types.push(item.into()),
            syn::Item::Enum(item) if item.generics.params.is_empty() => types.push(item.into()),
            syn::Item::Impl(block) if last_name(&block.self_ty) == Some(agent.name()) => {
                rest.extend(agent.read_impl(block)?.map(syn::Item::Impl));
            }
            other => rest.push(other),
        }
    }
    agent.check(&types)?;
    types.extend(agent.enums());
    Literals::new(&agent.state.written.clone().into(), &types).complete(&mut rest, &mut agent.overrides);
    let mut declarations = Declarations::new(&agent.scope, agent.name());
    agent.state.declare(&mut declarations)?;
    types.into_iter().try_for_each(|ty| declarations.add(ty))?;
    declarations.bounds.extend(agent.index_bounds());
    let finder = agent.finder();
    let (declarations, handle, dispatch) = (declarations.finish(), agent.handle(), agent.dispatch());
    let (outer, inner): (Vec<_>, Vec<_>) =
        attrs.iter().partition(|attribute| matches!(attribute.style, syn::AttrStyle::Outer));
    let name = agent.name();
    let export = matches!(agent.state.written.vis, Visibility::Public(_))
        .then(|| quote!(#[allow(unused_imports)] pub use super::#name;));
    Ok(quote! {
        #(#outer)*
        #[allow(elided_lifetimes_in_paths)]
        #vis mod #ident {
            #(#inner)* #declarations #(#rest)* #handle #finder #dispatch
            #[doc(hidden)]
            pub mod __exported { #export }
        }

        // A glob import never conflicts with the user's own names, or with a former agent of the same name.
        #[allow(unused_imports, ambiguous_glob_reexports, unreachable_pub)]
        #vis use #ident::__exported::*;
    })
}

/// Finds the struct that has one of these names. If there is none, finds the only struct that has methods.
fn find_state(items: &[syn::Item], names: [String; 2]) -> syn::Result<Option<usize>> {
    let has_methods = |name: &Ident| {
        items.iter().any(|item| matches!(item, syn::Item::Impl(block) if block.trait_.is_none() && last_name(&block.self_ty) == Some(name)))
    };
    let structs = items.iter().enumerate().filter_map(|(at, item)| match item {
        syn::Item::Struct(item) if has_methods(&item.ident) => {
            Some((!names.contains(&item.ident.to_string().to_snake_case()), at, &item.ident))
        }
        _ => None,
    });
    match (structs.clone().min(), structs.count()) {
        (Some((true, _, name)), 2..) => Err(Error::new(
            name.span(),
            "several structs could be the agent: name the module after the right one, as in `mod chat_room`",
        )),
        (found, _) => Ok(found.map(|(_, at, _)| at)),
    }
}

impl Agent {
    fn name(&self) -> &Ident {
        &self.state.written.ident
    }

    /// Returns the name of a generated type, such as `RoomCommand`.
    fn generated(&self, suffix: &str) -> Ident {
        format_ident!("{}{suffix}", self.name())
    }

    fn commands(&self) -> impl Iterator<Item = &Method> {
        self.methods.iter().filter(|method| method.kind != Kind::Query)
    }

    fn queries(&self) -> impl Iterator<Item = &Method> {
        self.methods.iter().filter(|method| method.kind == Kind::Query)
    }

    fn has_constructor(&self) -> bool {
        self.methods.iter().any(|method| method.kind == Kind::Constructor && !method.is_removed())
    }

    /// Reads an `impl` of the state. Returns it, unless the generated `impl Agent` takes its content.
    fn read_impl(&mut self, mut block: syn::ItemImpl) -> syn::Result<Option<syn::ItemImpl>> {
        match block.trait_.as_ref().and_then(|(path, _)| Some((path, path.segments.last()?))) {
            Some((path, implemented)) if implemented.ident == "Agent" => {
                self.agent_trait = path.clone();
                self.overrides.extend(block.items);
                return Ok(None);
            }
            Some((_, implemented)) => self.state.has_default |= implemented.ident == "Default",
            None => {
                for item in &mut block.items {
                    if let ImplItem::Fn(function) = item {
                        self.indexes.extend(Index::new(function, &block.attrs, &self.scope)?);
                        self.methods.extend(Method::new(function, &block.attrs, &self.state.written.ident)?);
                        let signature = &function.sig;
                        self.argument_counts.insert(signature.ident.clone(), method::argument_count(signature));
                    }
                }
            }
        }
        Ok(Some(block))
    }

    fn check(&self, types: &[DeriveInput]) -> syn::Result<()> {
        let name = self.name();
        if !matches!(self.state.written.vis, Visibility::Public(_) | Visibility::Restricted(_)) {
            return Err(Error::new(
                name.span(),
                format!("the program cannot use a private agent: write `pub struct {name}`"),
            ));
        }
        if self.commands().next().is_none() {
            return Err(Error::new(name.span(), format!("`{name}` has no command: add a `pub fn` with `&mut self`")));
        }
        if !self.state.has_default && !self.has_constructor() {
            let message =
                format!("nothing can create a `{name}`: add `#[derive(Default)]`, or a `pub fn` that returns `Self`");
            return Err(Error::new(name.span(), message));
        }
        let reserved = ["Command", "Reply", "Query", "Answer", "Handle"].map(|suffix| self.generated(suffix));
        if let Some(ty) = types.iter().find(|ty| reserved.contains(&ty.ident)) {
            return Err(Error::new(
                ty.ident.span(),
                format!("`#[agent]` generates the type `{}`: rename yours", ty.ident),
            ));
        }
        for (at, method) in self.methods.iter().enumerate() {
            if let Some(taken) =
                self.methods[..at].iter().flat_map(|other| &other.names).find(|name| method.names.contains(name))
            {
                let message = format!("two methods have or had the name `{taken}`: choose a name that was never used");
                return Err(Error::new(method.ident.span(), message));
            }
        }
        Ok(())
    }

    /// Returns the enums of commands, replies, queries and answers. Variants are sorted by the first names of their
    /// methods, so that the order of the source is not a stored form. `__None` keeps an enum from being empty.
    fn enums(&self) -> Vec<DeriveInput> {
        let visibility = &self.state.written.vis;
        let kinds =
            [("Command", "Reply", Vec::from_iter(self.commands())), ("Query", "Answer", self.queries().collect())];
        let pair = |(request, response, mut methods): (&str, &str, Vec<&Method>)| {
            methods.sort_by_key(|method| &method.names[0]);
            let about =
                format!("A {} of [`{}`], with one variant for each method.", request.to_lowercase(), self.name());
            let (request, response) = (self.generated(request), self.generated(response));
            let (requests, responses) = (
                methods.iter().map(|method| method.request()),
                methods.iter().map(|method| method.responses(self.name())),
            );
            let none = quote!(
                #[doc(hidden)]
                #[serde(skip)]
                __None
            );
            let lints = quote!(#[allow(missing_docs, non_camel_case_types, clippy::all)]);
            [
                syn::parse_quote!(#[doc = #about] #lints #visibility enum #request { #none, #(#requests),* }),
                syn::parse_quote!(#[doc(hidden)] #[only_output] #[serde(untagged)] #lints #visibility enum #response { #none, #(#responses)* }),
            ]
        };
        kinds.into_iter().flat_map(pair).collect()
    }
}
