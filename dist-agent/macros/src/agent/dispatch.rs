//! Generates the `impl Agent`, whose handlers call the user's methods.

use proc_macro2::TokenStream;
use quote::{quote, quote_spanned};
use syn::spanned::Spanned as _;

use super::declaring::IS_JSON;
use super::method::{Kind, Method};
use super::scope::{probe, walk};
use super::state::Collection;
use super::{Agent, overflow};
use crate::attributes::FIRST;

impl Agent {
    pub(super) fn dispatch(&self) -> TokenStream {
        let (name, module, overrides) = (self.name(), &self.options.name, &self.overrides);
        let [command, reply, query, answer] =
            ["Command", "Reply", "Query", "Answer"].map(|suffix| self.generated(suffix));
        let (tells, agent_trait) = (self.options.tells.iter(), &self.agent_trait);
        let (versions, handlers, properties) = (self.versions(), self.handlers(), self.properties());
        let (indexes, reasons, overflow) = (self.index_items(), self.reasons(), overflow::item());
        let (description, checks) = (IS_JSON.then(|| self.description()), self.alias_checks());
        quote! {
            #[allow(clippy::all, unused, unreachable_patterns)]
            const _: () = {
                use ::dist_agent::generated as __generated;

                impl #agent_trait for #name {
                    const MODULE: &'static str = #module;
                    const HAS_ROWS: bool = true;
                    type Command = #command;
                    type Reply = #reply;
                    type Query = #query;
                    type Answer = #answer;
                    #versions #handlers #properties #reasons #overflow #indexes #description #(#overrides)*
                }

                #(impl ::dist_agent::Tells for #name { type Message = #tells; })*
                #checks
                // The compiler checks an associated constant only if it is used.
                const _: u32 = <#name as ::dist_agent::Agent>::VERSION;
            };
        }
    }

    /// An alias of `Result` would make an `Err` commit its changes. The macro cannot see that, but the compiler can.
    fn alias_checks(&self) -> TokenStream {
        let check = |Method { result, .. }: &Method| {
            quote_spanned! {result.span()=>
                const _: () = {
                    use ::dist_agent::generated::NoResult as _;
                    let is_result = ::dist_agent::generated::Returned::<#result>::IS_RESULT;
                    assert!(!is_result, "a refusal is recognized by its spelling: write `Result<T, E>` instead of this alias");
                };
            }
        };
        self.methods.iter().filter(|method| method.error.is_none()).map(check).collect()
    }

    fn versions(&self) -> TokenStream {
        let (twin, first) = (self.state.twin(), self.options.version.or(self.options.oldest).unwrap_or(FIRST));
        let told = self.message_versions();
        let make = if self.state.collections.is_empty() { quote!(since) } else { quote!(stored_as::<#twin>) };
        let (upgrade, error) = (quote!(<Self as ::dist_agent::Upgrade>), quote!(__generated::UpgradeError));
        let check = self.options.version.map(|_| {
            quote!(assert!(<#upgrade::Former as ::dist_agent::Agent>::VERSION + 1 == #first, "set `version` to one above the former agent's");)
        });
        let former = self.options.version.map(|_| {
            quote! {
                fn former() -> Option<__generated::Successor> { Some(__generated::Successor::of::<#upgrade::Former>()) }

                fn upgrade(version: u32, bytes: &[u8]) -> ::core::result::Result<Self, #error> {
                    __generated::read_former_state(version, bytes).map(#upgrade::state)
                }

                fn read_converted(
                    inputs: &__generated::Inputs<'_>,
                    state: __generated::StoredState<'_>,
                    cx: Option<&mut ::dist_agent::Context<'_, Self>>,
                ) -> Option<::core::result::Result<Self, __generated::HandlerError>> {
                    (state.version < #first).then(|| inputs.convert(state, cx))
                }

                fn upgrade_command(version: u32, bytes: &[u8]) -> ::core::result::Result<Self::Command, #error> {
                    __generated::read_command::<#upgrade::Former>(version, bytes).map(#upgrade::command)
                }
            }
        });
        quote! {
            const VERSION: u32 = {
                #check
                let __lowest = ::dist_agent::versions::highest(&[#first, #(#told),*]);
                ::dist_agent::versions::newest_with::<Self, #twin>(__lowest)
            };
            const QUERY_VERSION: u32 = <Self as ::dist_agent::Agent>::VERSION;

            fn versions() -> Option<::dist_agent::versions::Versions<Self>> { Some(::dist_agent::versions::Versions::#make(#first)) }

            #former
        }
    }

    /// Returns the versions of the types in the message for listeners. A type from `messages!` or from another agent
    /// does not count, because it did not in earlier releases.
    fn message_versions(&self) -> Vec<TokenStream> {
        let Some(message) = &self.options.tells else { return Vec::new() };
        let mut versions = Vec::from_iter(self.scope.imported(message).iter().map(|ty| probe(ty, "VERSION")));
        walk(&self.scope.expanded(message), |ty| {
            versions
                .extend(self.scope.declares(ty).then(|| quote!(<#ty as ::dist_agent::versions::Versioned>::NUMBER)));
        });
        versions.push(quote!(<#message as ::dist_agent::versions::Versioned>::FACTS.replaced));
        versions
    }

    fn handlers(&self) -> TokenStream {
        let (commands, queries) = (
            self.commands().map(|method| self.command_arm(method)),
            self.queries().map(|method| self.query_arm(method)),
        );
        let (query, answer) = (self.generated("Query"), self.generated("Answer"));
        let has_internal = self.queries().any(|method| method.is_internal);
        let internal = self.queries().filter(|method| method.is_internal).map(Method::variant);
        let collections = self.state.collections.iter().map(|collection| {
            let (Collection { field, stored_name, since, value, .. }, format) = (collection, collection.format());
            let (until, inner) = (collection.until.unwrap_or(u32::MAX), collection.until.map(|_| quote!(.__rows())));
            quote! {
                visit(__generated::Field {
                    name: #stored_name,
                    since: #since,
                    until: #until,
                    forms: __generated::RowForms::of::<#value, #format>(),
                    collection: self.#field #inner.untyped(),
                });
            }
        });
        quote! {
            fn handle_command_in(
                __cx: &mut ::dist_agent::Context<'_, Self>,
                __state: Option<Self>,
                command: Self::Command,
            ) -> ::core::result::Result<::dist_agent::Outcome<Self, Self::Reply>, __generated::HandlerError> {
                match command {
                    #(#commands)*
                    _ => Err(__generated::HandlerError::Malformed("the call is missing its `#[reply]` argument".into())),
                }
            }

            fn handle_query_in(&self, __cx: &::dist_agent::Context<'_, Self>, query: Self::Query) -> Self::Answer {
                match query { #(#queries)* _ => #answer::__None }
            }

            const QUERIES_HAVE_CALLER: bool = true;
            const HAS_INTERNAL_QUERIES: bool = #has_internal;

            fn is_internal_query(query: &#query) -> bool { match query { #(#query::#internal { .. } => true,)* _ => false } }

            fn visit_collections(&mut self, visit: &mut dyn FnMut(__generated::Field<'_>)) { #(#collections)* }
        }
    }

    fn command_arm(&self, method: &Method) -> TokenStream {
        let (command, reply) = (self.generated("Command"), self.generated("Reply"));
        let (variant, refused, fields) = (method.variant(), method.refused(), method.fields());
        let mut call = method.invocation((method.kind == Kind::Command).then(|| quote!(&mut __state,)));
        if method.error.is_some() {
            call = quote!(match #call { Ok(value) => value, Err(error) => return Ok(::dist_agent::Outcome::refuse(#reply::#refused(error))) });
        }
        let body = match (method.kind, self.has_constructor()) {
            (Kind::Constructor, _) => quote! {
                if __state.is_some() { return Err(__generated::HandlerError::Exists) }
                let (__state, __value) = (#call, ());
            },
            (_, true) => {
                quote!(let mut __state = __state.ok_or(__generated::HandlerError::NotFound)?; let __value = #call;)
            }
            (_, false) => quote!(let mut __state = __state.unwrap_or_default(); let __value = #call;),
        };
        let reason = method.reason().map(|reason| quote!(#reason, __failure,));
        let pattern = quote!(#command::#variant { #fields #reason .. });
        quote!(#pattern => { #body Ok(__cx.commit(__state, #reply::#variant(__value))) })
    }

    fn query_arm(&self, method: &Method) -> TokenStream {
        let (query, answer) = (self.generated("Query"), self.generated("Answer"));
        let (variant, refused, fields) = (method.variant(), method.refused(), method.fields());
        let call = method.invocation(Some(quote!(self,)));
        match method.error {
            Some(_) => {
                quote!(#query::#variant { #fields .. } => #call.map_or_else(#answer::#refused, #answer::#variant),)
            }
            None => quote!(#query::#variant { #fields .. } => #answer::#variant(#call),),
        }
    }

    /// Generates the functions by which the runtime examines commands and replies.
    fn properties(&self) -> TokenStream {
        let [command, reply, answer] = ["Command", "Reply", "Answer"].map(|suffix| self.generated(suffix));
        let internal = self.commands().filter(|method| method.is_internal).map(Method::variant);
        let refused = |method: &Method| method.error.as_ref().map(|_| method.refused());
        let (replies, answers) = (self.commands().filter_map(refused), self.queries().filter_map(refused));
        let (results, any) = (
            self.commands().map(Method::variant).chain(self.commands().filter_map(refused)),
            quote!(::std::boxed::Box<dyn ::core::any::Any>),
        );
        let insertions = self.commands().filter_map(|method| {
            let argument = method.arguments.iter().find(|argument| argument.is_reply)?;
            let (variant, field, parse) = (method.variant(), &argument.ident, probe(&argument.ty, "PARSE_REPLY"));
            let insert = quote!((#parse)(reply).downcast().ok().map(|reply| *field = Some(*reply)));
            Some(quote!(#command::#variant { #field: field, .. } => #insert,))
        });
        quote! {
            fn is_internal_command(command: &#command) -> bool { match command { #(#command::#internal { .. } => true,)* _ => false } }

            fn is_refusing_reply(reply: &#reply) -> bool { match reply { #(#reply::#replies(_) => true,)* _ => false } }

            fn is_refusing_answer(answer: &#answer) -> bool { match answer { #(#answer::#answers(_) => true,)* _ => false } }

            fn reply_for_agent(reply: #reply) -> #any {
                match reply {
                    #(#reply::#results(value) => ::std::boxed::Box::new(value),)*
                    other => ::std::boxed::Box::new(other),
                }
            }

            fn insert_reply(command: &mut #command, reply: #any) -> Option<()> { match command { #(#insertions)* _ => Some(()) } }
        }
    }

    /// Generates the function by which a method's error reaches the `#[reason]` argument of another agent.
    fn reasons(&self) -> TokenStream {
        let command = self.generated("Command");
        let fields = self.commands().filter_map(|method| {
            let (variant, reason) = (method.variant(), method.reason()?);
            let parse = probe(&method.arguments.iter().find(|argument| argument.is_reason)?.ty, "PARSE_REPLY");
            let fields = quote!(__generated::ReasonFields::new(#reason, __failure, #parse));
            Some(quote!(#command::#variant { #reason, __failure, .. } => Some(#fields),))
        });
        quote! {
            fn reason_fields_of(command: &mut #command) -> Option<__generated::ReasonFields<'_>> {
                match command { #(#fields)* _ => None }
            }
        }
    }

    fn description(&self) -> TokenStream {
        let schema = |ty: &syn::Type| {
            let ty = self.scope.for_schema(ty);
            quote!(&__generated::schemars::SchemaGenerator::subschema_for::<#ty>)
        };
        let optional = |ty: &Option<syn::Type>| ty.as_ref().map(schema).map_or(quote!(None), |of| quote!(Some(#of)));
        let methods = self.methods.iter().filter(|method| !method.is_internal && !method.is_removed()).map(|method| {
            let (name, is_query, result) = (method.name(), method.kind == Kind::Query, schema(&method.result));
            let (is_constructor, refusal) = (method.kind == Kind::Constructor, optional(&method.error));
            quote!(__generated::Method {
                name: #name, is_query: #is_query, is_constructor: #is_constructor, result: #result, refusal: #refusal
            })
        });
        let collections = self.state.collections.iter().filter(|one| one.until.is_none()).map(|collection| {
            let (Collection { stored_name, key, value, .. }, name, format) = (collection, collection.field.to_string(), collection.format());
            quote!(__generated::Collection { name: #name, stored_name: #stored_name, show: &__generated::show_row::<#key, #value, #format> })
        });
        let row_views = self.state.collections.iter().filter(|one| one.until.is_none()).map(|collection| {
            let (Collection { stored_name, key, value, .. }, format) = (collection, collection.format());
            let (name, schemas) = (collection.field.to_string(), [schema(key), schema(value)]);
            quote!(__generated::row_view_of::<#key, #value, #format>((#name, #stored_name), #(#schemas),*))
        });
        let (commands, queries) = (self.generated("Command"), self.generated("Query"));
        let indexes = self.indexes.iter().map(|index| self.describe_index(index));
        let (message, former) = (optional(&self.options.tells), self.state.former_names());
        quote! {
            const METHODS_DESCRIBED: Option<&'static __generated::Description> = Some(&__generated::Description {
                commands: &<#commands as __generated::schemars::JsonSchema>::json_schema,
                queries: &<#queries as __generated::schemars::JsonSchema>::json_schema,
                message: #message,
                methods: &[#(#methods),*],
                collections: &[#(#collections),*],
                indexes: &[#(#indexes),*],
                view: Some(|| __generated::view_of::<Self>(&[#(#former),*])),
                row_views: || ::std::vec![#(#row_views),*],
            });
        }
    }
}

impl Method {
    fn invocation(&self, receiver: Option<TokenStream>) -> TokenStream {
        let (ident, context) = (&self.ident, self.has_context.then(|| quote!(__cx,)));
        let arguments = self.arguments.iter().filter(|argument| !argument.is_removed).map(|argument| {
            let name = &argument.ident;
            if argument.is_reason {
                quote!(::dist_agent::Failure::from_fields(#name, __failure))
            } else {
                quote!(#name)
            }
        });
        quote!(Self::#ident(#receiver #context #(#arguments),*))
    }
}
