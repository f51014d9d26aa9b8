//! Generates the handle of an agent, whose methods build calls and pass them to a destination.

use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};

use super::Agent;
use super::method::{Argument, Kind, Method};

impl Agent {
    pub(super) fn handle(&self) -> TokenStream {
        let (name, visibility, handle) = (self.name(), &self.state.written.vis, self.generated("Handle"));
        let (about, internal) = (format!("Calls the methods of a [`{name}`]."), self.internal_handles());
        let calls = self.methods.iter().filter(|method| !method.is_removed()).map(|method| self.call(method));
        quote! {
            #[doc = #about]
            #[derive(Debug, Clone)]
            #visibility struct #handle<D = ::dist_agent::AgentHandle<#name>>(D);

            #[allow(dead_code, missing_docs, clippy::all)]
            impl<__D> #handle<__D> { #(#calls)* }

            impl<D> ::core::ops::Deref for #handle<D> {
                type Target = D;
                fn deref(&self) -> &D { &self.0 }
            }

            #[allow(dead_code, missing_docs, unreachable_pub, clippy::all)]
            const _: () = { #internal };
        }
    }

    /// Generates the handles for timers and callbacks. Users see their names only in the compiler's errors, such as "no
    /// field `count` on type `ThisClosureOnlyNamesAMethodOfOrder`".
    fn internal_handles(&self) -> TokenStream {
        let (name, visibility, handle) = (self.name(), &self.state.written.vis, self.generated("Handle"));
        let internal = format_ident!("InternalMethodsOf{name}");
        let continuations = format_ident!("ThisClosureOnlyNamesAMethodOf{name}");
        let methods = Vec::from_iter(self.commands().filter(|method| method.is_internal && !method.is_removed()));
        let calls = methods.iter().map(|method| self.call(method));
        let with_reply = methods.iter().map(|method| self.continuation(method));
        let is_other = |ident: &Ident| {
            !self.methods.iter().any(|method| method.ident == *ident && method.is_removed())
                && !methods.iter().any(|method| method.ident == *ident)
        };
        let others = self.argument_counts.iter().filter(|(ident, _)| is_other(ident));
        let others = TokenStream::from_iter(others.map(|(ident, count)| uncallable(ident, *count)));
        quote! {
            #[derive(Debug)]
            #visibility struct #internal<D>(D);
            impl<__D> #internal<__D> { #(#calls)* #others }

            #[derive(Debug, Default)]
            #visibility struct #continuations;
            impl #continuations { #(#with_reply)* #others }

            impl ::dist_agent::generated::Methods for #name {
                type Handle<D> = #handle<D>;
                type Internal<D> = #internal<D>;
                type Continuations = #continuations;
                fn handle<D>(destination: D) -> #handle<D> { #handle(destination) }
                fn internal<D>(destination: D) -> #internal<D> { #internal(destination) }
            }
        }
    }

    fn call(&self, method: &Method) -> TokenStream {
        let (name, Method { ident, docs, result, .. }, variant) = (self.name(), method, method.variant());
        let (takes, request, response, parts) = match method.kind {
            Kind::Query => (quote!(TakesQueries), self.generated("Query"), self.generated("Answer"), None),
            _ => (quote!(TakesCommands), self.generated("Command"), self.generated("Reply"), Some(method.parts())),
        };
        let (takes, refused) = (quote!(::dist_agent::generated::#takes<#name>), method.refused());
        let (output, arms) = match &method.error {
            Some(error) => (
                quote!(::core::result::Result<#result, #error>),
                quote!(#response::#variant(value) => Some(Ok(value)), #response::#refused(error) => Some(Err(error))),
            ),
            None => (quote!(#result), quote!(#response::#variant(value) => Some(value))),
        };
        let parameters = method.parameters().map(|Argument { ident, ty, .. }| quote!(#ident: #ty));
        let (fields, removed) = (method.fields(), method.removed_fields());
        let answers = (method.kind == Kind::Query).then(|| quote!(+ ::dist_agent::generated::Answers));
        quote! {
            #(#docs)*
            #[track_caller]
            pub fn #ident(&self, #(#parameters),*) -> <__D as #takes>::Output<#output, #parts> where __D: #takes #answers {
                let __request = #request::#variant { #fields #removed };
                <__D as #takes>::take::<#output, #parts>(&self.0, __request, |response| {
                    match response { #arms, _ => None }
                })
            }
        }
    }

    fn continuation(&self, method: &Method) -> TokenStream {
        let (generic, reply, ty) = match method.arguments.iter().find(|argument| argument.is_reply) {
            Some(Argument { ident, ty, .. }) => (None, quote!(#ident: None,), quote!(#ty)),
            None => (Some(quote!(<__Ignored>)), quote!(), quote!(__Ignored)),
        };
        let others = method.parameters().filter(|argument| !argument.is_reply);
        let removed = method.removed_fields();
        let (names, types): (Vec<_>, Vec<_>) = others.map(|argument| (&argument.ident, &argument.ty)).unzip();
        let (name, command, ident, variant) = (self.name(), self.generated("Command"), &method.ident, method.variant());
        quote! {
            pub fn #ident #generic(&self, #(#names: #types),*) -> ::dist_agent::generated::Continuation<#name, #ty> {
                let __command = #command::#variant { #reply #removed #(#names),* };
                ::dist_agent::generated::Continuation(__command, ::core::marker::PhantomData)
            }
        }
    }
}

/// Generates a method whose call is an error with advice. For a missing method, the compiler would suggest another one.
fn uncallable(ident: &Ident, argument_count: usize) -> TokenStream {
    let parameters = std::iter::repeat_n(quote!(_: impl ::core::marker::Sized), argument_count);
    // Without the lifetime, the compiler would check the bound here, and not at the call.
    quote! {
        pub fn #ident<'__a, __Output>(&'__a self, #(#parameters),*) -> __Output
        where
            &'__a (): ::dist_agent::generated::IsInternal,
        {
            ::core::unreachable!()
        }
    }
}

impl Method {
    /// Returns the types of a command's success, of its error, and of its `#[reason]` argument.
    fn parts(&self) -> TokenStream {
        let (result, path) = (&self.result, quote!(::dist_agent::generated));
        let error = self.error.as_ref().map_or(quote!(#path::AnyError), |error| quote!(#error));
        let reason = self.arguments.iter().find(|argument| argument.is_reason && !argument.is_removed);
        let reason = reason.map_or(quote!(()), |Argument { ty, .. }| quote!(::dist_agent::Failure<#ty>));
        quote!(#result, #error, #reason)
    }

    /// Returns the fields of a call's variant that are not removed. They serve in an expression, and in a pattern.
    pub(super) fn fields(&self) -> TokenStream {
        let field = |Argument { ident, is_reply, .. }: &Argument| {
            if *is_reply { quote!(#ident: Some(#ident)) } else { quote!(#ident) }
        };
        let fields = self.parameters().map(field);
        quote!(#(#fields,)*)
    }

    /// Returns the fields that no caller passes: those of removed arguments, and those of the reason.
    fn removed_fields(&self) -> TokenStream {
        let names = self.arguments.iter().filter(|one| one.is_removed || one.is_reason).map(|one| one.ident.clone());
        let names = names.chain(self.arguments.iter().any(|one| one.is_reason).then(|| format_ident!("__failure")));
        quote!(#(#names: ::core::default::Default::default(),)*)
    }
}
