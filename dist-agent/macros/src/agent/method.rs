//! Parses one public method of an agent, and makes the enum variants for its calls and results.

use heck::ToUpperCamelCase as _;
use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};
use syn::ext::IdentExt as _;
use syn::{Attribute, Error, FnArg, ImplItemFn, Pat, ReceiverKind, ReturnType, Type, Visibility, parse_quote};

use super::scope::{arguments_of, has, last_name, walk};
use crate::attributes::{take, take_former_names};

#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    Constructor,
    Command,
    Query,
}

pub struct Method {
    pub ident: Ident,
    /// All names that the method has had. The first one is stored, and the last one is the present one.
    pub names: Vec<String>,
    pub kind: Kind,
    pub is_internal: bool,
    pub has_context: bool,
    pub arguments: Vec<Argument>,
    /// The type that the caller gets after success.
    pub result: Type,
    pub error: Option<Type>,
    pub docs: Vec<Attribute>,
    since: Vec<Attribute>,
    foreign: Vec<Attribute>,
}

pub struct Argument {
    pub ident: Ident,
    pub ty: Type,
    pub is_reply: bool,
    attributes: Vec<Attribute>,
    stored_name: String,
}

impl Method {
    /// Returns `None` for a helper. Removes this macro's attributes from the function.
    pub fn new(function: &mut ImplItemFn, of_impl: &[Attribute], state: &Ident) -> syn::Result<Option<Self>> {
        let ImplItemFn { attrs, vis, sig, .. } = function;
        let ident = sig.ident.clone();
        let refuse = |message: &str| Err(Error::new(ident.span(), message));
        if !matches!(vis, Visibility::Public(_)) {
            let is_marked = ["internal", "since", "was"].iter().any(|name| has(attrs, name));
            return if is_marked { refuse("only public methods can be called: write `pub fn`") } else { Ok(None) };
        }
        if sig.asyncness.is_some() {
            return refuse(
                "an agent's method cannot wait: remove `async`, and pass slow work to a sink with `cx.deliver`",
            );
        }
        if !sig.generics.params.is_empty() {
            return refuse("calls are stored, so a method cannot be generic: use concrete, owned types");
        }
        if has(attrs, "cfg") || has(of_impl, "cfg") {
            return refuse(
                "an agent must have the same methods in every build: remove `cfg`, or write `pub(crate) fn`",
            );
        }
        let (result, error) = split_result(&sig.output)?;
        let kind = match sig.receiver().map(|receiver| &receiver.kind) {
            Some(ReceiverKind::Reference(_, _, Some(_))) => Kind::Command,
            Some(ReceiverKind::Reference(..)) => Kind::Query,
            Some(_) => {
                return refuse("write `&mut self` for a command, or `&self` for a query; `cx.end()` ends the agent");
            }
            None if last_name(&result).is_some_and(|name| name == "Self" || name == state) => Kind::Constructor,
            None => return refuse("a `pub fn` without `self` creates the agent: return `Self`, or remove `pub`"),
        };
        let mut inputs = sig
            .inputs
            .iter_mut()
            .filter_map(|input| if let FnArg::Typed(typed) = input { Some(typed) } else { None })
            .peekable();
        let context = inputs.next_if(|input| is_context(&input.ty)).map(|input| &*input.ty);
        match context {
            Some(Type::Reference(context)) if context.mutability.is_some() && kind == Kind::Query => {
                return refuse(
                    "a query changes nothing: write `&mut self` to make it a command, or `cx: &Context<Self>`",
                );
            }
            Some(Type::Path(_)) => return refuse("the context is borrowed: write `cx: &mut Context<Self>`"),
            _ => {}
        }
        let arguments = inputs.map(Argument::new).collect::<syn::Result<Vec<_>>>()?;
        let replies = arguments.iter().filter(|argument| argument.is_reply).count();
        let is_internal = !take(attrs, "internal").is_empty() || replies > 0;
        if replies > 1 {
            return refuse("a method gets only one reply: remove the other `#[reply]`");
        }
        if is_internal && kind == Kind::Query {
            return refuse("queries do not know their caller, so only a command can be internal: write `&mut self`");
        }
        Ok(Some(Self {
            names: take_former_names(attrs)?.into_iter().chain([ident.unraw().to_string()]).collect(),
            result: if kind == Kind::Constructor { parse_quote!(()) } else { without_self(&result, state) },
            docs: attrs.iter().filter(|attribute| attribute.path().is_ident("doc")).cloned().collect(),
            since: take(attrs, "since"),
            foreign: take(attrs, "foreign"),
            has_context: context.is_some(),
            ident,
            kind,
            is_internal,
            arguments,
            error,
        }))
    }

    pub fn name(&self) -> String {
        self.ident.unraw().to_string()
    }

    /// The variant for a call, and for its success.
    pub fn variant(&self) -> Ident {
        Ident::new(&self.name().to_upper_camel_case(), self.ident.span())
    }

    /// The variant for the method's error.
    pub fn refused(&self) -> Ident {
        format_ident!("__{}Refused", self.variant())
    }

    /// Declares the variant for a call. Arguments are sorted, like methods.
    pub fn request(&self) -> TokenStream {
        let mut arguments = Vec::from_iter(&self.arguments);
        arguments.sort_by_key(|argument| &argument.stored_name);
        let fields = arguments.iter().map(|Argument { ident, ty, is_reply, attributes, .. }| match is_reply {
            true => quote!(#(#attributes)* #ident: ::core::option::Option<#ty>),
            false => quote!(#(#attributes)* #ident: #ty),
        });
        let (Self { names, docs, since, .. }, name, variant) = (self, self.name(), self.variant());
        let hidden = self.is_internal.then(|| quote!(#[schemars(skip)]));
        quote!(#(#docs)* #(#since)* #[was(#(#names),*)] #[serde(rename = #name)] #hidden #variant { #(#fields),* })
    }

    /// Declares the variants for the results.
    pub fn responses(&self, state: &Ident) -> TokenStream {
        let (Self { result, since, foreign, .. }, name, variant, refused) =
            (self, &self.names[0], self.variant(), self.refused());
        let error = self.error.as_ref().map(|error| {
            let (error, name) = (without_self(error, state), format!("{name}::Err"));
            quote!(#(#since)* #[was(#name)] #refused(#(#foreign)* #error),)
        });
        quote!(#(#since)* #[was(#name)] #variant(#(#foreign)* #result), #error)
    }
}

impl Argument {
    fn new(input: &mut syn::PatType) -> syn::Result<Self> {
        let Pat::Ident(pattern) = &*input.pat else {
            return Err(Error::new_spanned(&input.pat, "arguments are sent by name: write `name: Type`"));
        };
        if is_context(&input.ty) {
            return Err(Error::new_spanned(
                &input.ty,
                "move the context to the front: it is the first argument after `self`",
            ));
        }
        // An argument that is no longer used keeps its name in JSON.
        let used = pattern.ident.to_string().strip_prefix('_').and_then(|name| syn::parse_str(name).ok());
        let ident: Ident = used.unwrap_or_else(|| pattern.ident.clone());
        let attributes =
            ["since", "was", "foreign", "serde", "schemars", "doc"].map(|name| take(&mut input.attrs, name)).concat();
        let stored_name =
            take_former_names(&mut attributes.clone())?.into_iter().next().unwrap_or_else(|| ident.to_string());
        Ok(Self {
            is_reply: !take(&mut input.attrs, "reply").is_empty(),
            ty: (*input.ty).clone(),
            ident,
            attributes,
            stored_name,
        })
    }
}

fn is_context(ty: &Type) -> bool {
    match ty {
        Type::Reference(reference) => last_name(&reference.elem).is_some_and(|name| name == "Context"),
        owned => arguments_of(owned, "Context").is_some(),
    }
}

fn without_self(ty: &Type, state: &Ident) -> Type {
    walk(ty, |ty| {
        if let Some(found) = last_name(ty).filter(|name| *name == "Self") {
            let state = Ident::new(&state.to_string(), found.span());
            *ty = parse_quote!(#state);
        }
    })
}

/// Returns the types of success and error.
fn split_result(output: &ReturnType) -> syn::Result<(Type, Option<Type>)> {
    let ReturnType::Type(_, ty) = output else { return Ok((parse_quote!(()), None)) };
    match arguments_of(ty, "Result").as_deref() {
        None => Ok(((**ty).clone(), None)),
        Some([result, error]) => Ok((result.clone(), Some(error.clone()))),
        Some(_) => Err(Error::new_spanned(
            ty,
            "the caller gets the error: write `Result<T, E>`, with `String` or your own enum as `E`",
        )),
    }
}
