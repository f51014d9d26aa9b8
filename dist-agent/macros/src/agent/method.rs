//! Parses one public method of an agent, and makes the enum variants for its calls and results.

use heck::ToUpperCamelCase as _;
use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};
use syn::ext::IdentExt as _;
use syn::{Attribute, Error, FnArg, ImplItemFn, Pat, ReceiverKind, ReturnType, Type, Visibility, parse_quote};

use super::scope::{arguments_of, has, is_spelled_alike, last_name, without_self};
use crate::attributes::{Change, take, take_former_names};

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
    removed: Vec<Attribute>,
    foreign: Vec<Attribute>,
    changes: ResultChanges,
}

/// The `#[changed]` attributes of a method, divided between its success and its error.
#[derive(Default)]
struct ResultChanges {
    success: Vec<Attribute>,
    error: Vec<Attribute>,
    /// The version in which the method began to return a `Result`.
    error_since: Option<u32>,
}

pub struct Argument {
    pub ident: Ident,
    pub ty: Type,
    pub is_reply: bool,
    /// Whether the argument is a `Failure<E>` with `#[reason]`. `ty` is then `E`.
    pub is_reason: bool,
    pub is_removed: bool,
    attributes: Vec<Attribute>,
    stored_name: String,
}

impl Method {
    /// Returns `None` for a helper. Removes this macro's attributes and the removed arguments from the function.
    pub fn new(function: &mut ImplItemFn, of_impl: &[Attribute], state: &Ident) -> syn::Result<Option<Self>> {
        let ImplItemFn { attrs, vis, sig, .. } = function;
        let ident = sig.ident.clone();
        let refuse = |message: &str| Err(Error::new(ident.span(), message));
        if !matches!(vis, Visibility::Public(_)) {
            let is_marked = ["internal", "since", "was", "changed", "removed"].iter().any(|name| has(attrs, name))
                || typed(sig).any(|input| has(&input.attrs, "reply") || has(&input.attrs, "reason"));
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
        let (result, error) = match &sig.output {
            ReturnType::Type(_, ty) => split_result(ty)?,
            ReturnType::Default => (parse_quote!(()), None),
        };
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
        let has_context = context.is_some();
        let leading = std::iter::repeat_n(true, sig.inputs.len() - arguments.len());
        let kept = leading.chain(arguments.iter().map(|argument| !argument.is_removed));
        let inputs = std::mem::take(&mut sig.inputs).into_iter().zip(kept);
        sig.inputs = inputs.filter_map(|(input, is_kept)| is_kept.then_some(input)).collect();
        let replies = arguments.iter().filter(|argument| argument.is_reply || argument.is_reason).count();
        let is_internal = !take(attrs, "internal").is_empty() || replies > 0;
        if replies > 1 {
            return refuse("a method gets only one reply or reason: remove the other `#[reply]` or `#[reason]`");
        }
        if replies > 0 && kind == Kind::Query {
            return refuse("only a command can get the result of a call: write `&mut self`");
        }
        Ok(Some(Self {
            names: take_former_names(attrs)?.into_iter().chain([ident.unraw().to_string()]).collect(),
            result: if kind == Kind::Constructor { parse_quote!(()) } else { without_self(&result, state) },
            docs: attrs.iter().filter(|attribute| attribute.path().is_ident("doc")).cloned().collect(),
            since: take(attrs, "since"),
            foreign: take(attrs, "foreign"),
            removed: take(attrs, "removed"),
            changes: ResultChanges::new(attrs, (kind != Kind::Constructor).then_some(result), error.clone(), state)?,
            has_context,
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

    pub fn is_removed(&self) -> bool {
        !self.removed.is_empty()
    }

    /// Returns the arguments that a caller passes.
    pub fn parameters(&self) -> impl Iterator<Item = &Argument> {
        self.arguments.iter().filter(|argument| !argument.is_removed && !argument.is_reason)
    }

    /// Returns the name of the `#[reason]` argument. That field has the refusal, and `__failure` has other failures.
    pub fn reason(&self) -> Option<&Ident> {
        self.arguments.iter().find(|argument| argument.is_reason && !argument.is_removed).map(|reason| &reason.ident)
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
        let fields =
            arguments.iter().map(|Argument { ident, ty, is_reply, is_reason, attributes, .. }| match is_reply {
                _ if *is_reason => {
                    let versions = ["since", "removed"].map(|name| take(&mut attributes.clone(), name)).concat();
                    let text = quote!(#(#versions)* __failure: ::core::option::Option<::std::string::String>);
                    quote!(#(#attributes)* #ident: ::core::option::Option<#ty>, #text)
                }
                true => quote!(#(#attributes)* #ident: ::core::option::Option<#ty>),
                false => quote!(#(#attributes)* #ident: #ty),
            });
        let (Self { names, docs, since, removed, .. }, name, variant) = (self, self.name(), self.variant());
        let hidden = self.is_internal.then(|| quote!(#[schemars(skip)]));
        let versions = quote!(#(#since)* #(#removed)* #[was(#(#names),*)]);
        quote!(#(#docs)* #versions #[serde(rename = #name)] #hidden #variant { #(#fields),* })
    }

    /// Declares the variants for the results.
    pub fn responses(&self, state: &Ident) -> TokenStream {
        let (Self { result, since, removed, foreign, changes, .. }, name, variant, refused) =
            (self, &self.names[0], self.variant(), self.refused());
        let ResultChanges { success: of_success, error: of_error, error_since } = changes;
        let error = self.error.as_ref().map(|error| {
            let (error, name) = (without_self(error, state), format!("{name}::Err"));
            let since = error_since.map_or(quote!(#(#since)*), |version| quote!(#[since(#version)]));
            quote!(#since #(#removed)* #[was(#name)] #refused(#(#of_error)* #(#foreign)* #error),)
        });
        quote!(#(#since)* #(#removed)* #[was(#name)] #variant(#(#of_success)* #(#foreign)* #result), #error)
    }
}

impl ResultChanges {
    /// In each attribute, `from` is the whole type that the method returned. In a `Result`, `_` stands for an unchanged
    /// side. A constructor has no `success`.
    fn new(
        attributes: &mut Vec<Attribute>,
        mut success: Option<Type>,
        mut error: Option<Type>,
        state: &Ident,
    ) -> syn::Result<Self> {
        let mut all = Self::default();
        for change in Change::take_all(attributes)?.into_iter().rev() {
            let of = |from: &Type| Change { from: without_self(from, state), ..change.clone() }.attribute();
            let (old, old_error) = split_result(&change.from)?;
            let new = success.as_mut().filter(|_| !matches!(old, Type::Infer(_)));
            let is_about_error = match (error.clone(), old_error) {
                (None, Some(_)) => {
                    return Err(Error::new(change.span, "older nodes may still return the error: keep the `Result`"));
                }
                (None, None) | (Some(_), Some(Type::Infer(_))) => false,
                (Some(now), Some(then)) if new.is_some() && is_spelled_alike(&now, &then) => false,
                (Some(_), Some(then)) => {
                    all.error.push(of(&then));
                    error = Some(then);
                    true
                }
                (Some(_), None) => {
                    (all.error_since, error) = (Some(change.version), None);
                    change.with.is_none() && !change.was_foreign
                }
            };
            if let Some(new) = new.filter(|new| !is_about_error || !is_spelled_alike(new, &old)) {
                all.success.push(of(&old));
                *new = old;
            }
        }
        Ok(all)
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
        let names = ["since", "removed", "was", "foreign", "serde", "schemars", "doc"];
        let mut attributes = names.map(|name| take(&mut input.attrs, name)).concat();
        let (is_reply, is_removed) = (!take(&mut input.attrs, "reply").is_empty(), has(&attributes, "removed"));
        if is_reply && is_removed {
            let message =
                "older nodes need the reply: keep this argument, or remove the whole method, and add a new one";
            return Err(Error::new(pattern.ident.span(), message));
        }
        let is_reason = !take(&mut input.attrs, "reason").is_empty();
        let stored = |ty: &Type| if is_reason { refusal_in(ty) } else { Ok(ty.clone()) };
        let ty = stored(&input.ty)?;
        let mut new = ty.clone();
        for mut change in Change::take_all(&mut input.attrs)?.into_iter().rev() {
            change.from = stored(&change.from)?;
            attributes.push(if is_reply || is_reason { change.optional(&new).attribute() } else { change.attribute() });
            new = change.from;
        }
        let stored_name =
            take_former_names(&mut attributes.clone())?.into_iter().next().unwrap_or_else(|| ident.to_string());
        Ok(Self { is_reply, is_reason, is_removed, ty, ident, attributes, stored_name })
    }
}

/// Counts the arguments that a caller would pass to a function.
pub fn argument_count(signature: &syn::Signature) -> usize {
    typed(signature).filter(|input| !is_context(&input.ty)).count()
}

fn typed(signature: &syn::Signature) -> impl Iterator<Item = &syn::PatType> {
    signature.inputs.iter().filter_map(|input| if let FnArg::Typed(typed) = input { Some(typed) } else { None })
}

/// Returns the `E` of `Failure<E>`.
fn refusal_in(ty: &Type) -> syn::Result<Type> {
    let message = "a call can fail in several ways: write `dist_agent::Failure<E>`, with the target's error as `E`";
    arguments_of(ty, "Failure").and_then(|mut all| all.pop()).ok_or_else(|| Error::new_spanned(ty, message))
}

fn is_context(ty: &Type) -> bool {
    match ty {
        Type::Reference(reference) => last_name(&reference.elem).is_some_and(|name| name == "Context"),
        owned => arguments_of(owned, "Context").is_some(),
    }
}

/// Returns the types of success and error.
fn split_result(ty: &Type) -> syn::Result<(Type, Option<Type>)> {
    match arguments_of(ty, "Result").as_deref() {
        None => Ok((ty.clone(), None)),
        Some([result, error]) => Ok((result.clone(), Some(error.clone()))),
        Some(_) => Err(Error::new_spanned(
            ty,
            "the caller gets the error: write `Result<T, E>`, with `String` or your own enum as `E`",
        )),
    }
}
