//! Implements `Versioned` for a type: generates the table of its fields, and the functions that read and write any of
//! its versions. The version is an argument at run time, so a type need not know the versions of the types in it.

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens as _, format_ident, quote, quote_spanned};
use syn::Member;
use syn::spanned::Spanned as _;

use crate::attributes::{FIRST, NEVER, has_word, named};
use crate::block::Block;
use crate::declaration::is_simple;
use crate::item::{Era, Field, Item, Variant};
use crate::tokens::{text, walk};

pub fn implement(block: &Block, item: &Item) -> TokenStream {
    let (path, name, shown, is_enum) = (&block.path, item.name(), item.shown_name(), item.is_enum);
    let (attributes, number, generation) = (item.generated_attributes(), block.number(), block.generation());
    let variants =
        Vec::from_iter(item.variants.iter().enumerate().map(|(index, variant)| Code { block, item, variant, index }));
    let (formats, defaults, shapes) =
        (variants.iter().map(Code::formats), variants.iter().map(Code::defaults), variants.iter().map(Code::shape));
    let (reads, writes, facts) =
        (variants.iter().map(Code::read), variants.iter().map(Code::write), facts(block, item, false));
    let last_added = item.variants.iter().filter(|_| !block.is_plain()).map(|variant| variant.since).max();
    let explicit_tags_since = item.explicit_tags_since.or(last_added).unwrap_or(FIRST);
    let describe = if item.is_transparent { quote!(content) } else { quote!(declare) };
    let conversions = (!item.may_shift_fields()).then(|| {
        quote! {
            #[inline]
            fn read_former(__reader: &mut #path::Reader<'_>, __at: usize) -> __Result<Self, __Error> {
                let (__version, __fields) = (__reader.version(), &mut __generated::Cursor(__at));
                match __reader.variant(&__SHAPE, __fields)? {
                    #(#reads)*
                    _ => __Result::Err(__reader.unknown_variant(#shown)),
                }
            }

            #[inline]
            fn write_former(&self, __writer: &mut #path::Writer<'_>) -> __Result<#path::Inline, __Error> {
                let __version = __writer.version();
                match *self { #(#writes)* }
            }
        }
    });
    let check = conversions.is_none().then(|| {
        let message = format!("`{shown}` contains a changed type, so its unnamed fields cannot have `cfg`: remove it");
        quote!(::core::assert!(<#name as __Versioned>::FACTS.changed == #path::FIRST_VERSION, #message);)
    });
    // The expressions in the user's attributes may cause these warnings.
    let allowed = (item.replaced() > FIRST).then(|| quote!(deprecated, unreachable_code, unused_variables));
    quote! {
        #attributes
        #[allow(clippy::all, clippy::pedantic, #allowed)]
        const _: () = {
            use ::core::result::Result as __Result;
            use #path::generated::{self as __generated, FieldFormat as __FieldFormat, Unknown as _};
            use #path::{ConversionError as __Error, Versioned as __Versioned};

            #(#formats)*
            #(#defaults)*
            #check

            static __SHAPE: __generated::Shape = __generated::Shape {
                name: #shown,
                type_name: ::core::any::type_name::<#name>,
                is_enum: #is_enum,
                changed: <#name as __Versioned>::FACTS.changed,
                explicit_tags_since: #explicit_tags_since,
                variants: &[#(#shapes),*],
            };
            #path::generated::inventory::submit!(__generated::Registered(&__SHAPE));

            #[automatically_derived]
            impl __Versioned for #name {
                const FACTS: #path::Facts = { let __facts = #path::Facts::UNCHANGED; #facts __facts.declared(#generation) };
                const NUMBER: u32 = <Self as __Versioned>::FACTS.newest(#number);

                #[inline]
                fn describe(__types: &mut #path::Types) -> ::std::string::String { __types.#describe(&__SHAPE) }

                #[inline]
                fn former_layout(__version: u32) -> #path::Layout { __SHAPE.layout(__version) }

                #conversions
            }
        };
    }
}

/// Generates the statements that add the facts about a type and its fields. A constant cannot depend on itself. So for
/// a recursive field, the macro visits the block's types, and asks the compiler only about the other types in them.
fn facts(block: &Block, item: &Item, is_in_cycle: bool) -> TokenStream {
    let (path, changed, replaced, keeps) = (&block.path, item.changed(), item.replaced(), item.keeps_removed_variant());
    let mut all = quote!(let __facts = __facts.and(#path::Facts::new(#changed, #replaced, #keeps)););
    for (variant, field) in item.variants.iter().flat_map(|one| one.fields.iter().map(move |field| (one, field))) {
        let conditions =
            [&item.written.attrs, &variant.attributes, &field.attributes].map(|all| named(all, "cfg")).concat();
        let add =
            |ty: TokenStream| quote!(#(#conditions)* let __facts = __facts.and(<__generated::Probe<#ty>>::FACTS););
        for era @ Era { ty, .. } in field.eras().filter(|era| !era.is_foreign && !is_simple(&era.ty)) {
            // A skipped field may end a cycle through another block. Only earlier releases have described it.
            if block.is_plain() && era.is_skipped() {
                continue;
            }
            // The user's `omit_bounds` may end a cycle through another block.
            let may_hide_cycle = has_word(&field.attributes, "rkyv", "omit_bounds");
            if !is_in_cycle && !may_hide_cycle && !block.is_recursive(item, era) {
                let wrapper = block.wrapper(era);
                all.extend(add(quote!(#ty, #wrapper)));
                continue;
            }
            walk(ty, |ty| {
                let is_outside = block.named_in(ty).is_empty();
                all.extend((is_outside && !may_hide_cycle).then(|| add(quote!(#ty))));
                !is_outside
            });
            let inner = block.contained_in(era).filter(|inner| inner.has_versions && !is_in_cycle);
            all.extend(inner.map(|inner| facts(block, inner, true)));
        }
    }
    all
}

/// Generates the code for one variant.
struct Code<'a> {
    block: &'a Block,
    item: &'a Item,
    variant: &'a Variant,
    index: usize,
}

impl Code<'_> {
    /// Returns the name of the alias that implements `FieldFormat`.
    fn alias(&self, field: &Field, era: &Era) -> Ident {
        let index = self.variant.fields.iter().position(|other| other.variable == field.variable).unwrap_or_default();
        format_ident!("__Variant{}Field{index}Since{}", self.index, era.since)
    }

    fn format(&self, field: &Field, era: &Era) -> TokenStream {
        let (alias, ty) = (self.alias(field, era), &era.ty);
        quote!(<#alias as __FieldFormat<#ty>>)
    }

    fn eras(&self) -> impl Iterator<Item = (&Field, &Era)> {
        self.variant.fields.iter().flat_map(|field| field.eras().map(move |era| (field, era)))
    }

    fn formats(&self) -> TokenStream {
        let declare = |(field, era): (&Field, &Era)| {
            let conditions = [named(&self.variant.attributes, "cfg"), named(&field.attributes, "cfg")].concat();
            let (alias, ty, wrapper) = (self.alias(field, era), &era.ty, self.block.wrapper(era));
            let is_known = match era.wrapper {
                _ if era.is_foreign => quote!(false),
                None if is_simple(ty) || self.block.is_strict() => quote!(true),
                _ => quote!({ <__generated::Probe<#ty, #wrapper>>::IS_KNOWN }),
            };
            quote!(#(#conditions)* type #alias = __generated::Field<#ty, #wrapper, #is_known>;)
        };
        self.eras().map(declare).collect()
    }

    fn shape(&self) -> TokenStream {
        let (path, Variant { since, until, .. }) = (&self.block.path, self.variant);
        let fields = self.eras().map(|(field, era @ Era { since, until, ty, .. })| {
            let (conditions, name, format) =
                (named(&field.attributes, "cfg"), field.described(), self.format(field, era));
            let default = field.default.as_ref().map_or(String::new(), |value| format!(" = {}", text(quote!(#value))));
            let identity = quote!(#path::rkyv::with::Identity);
            let described = match era.wrapper {
                _ if era.is_foreign => quote!(__generated::Field<__generated::Foreign, #identity, true>),
                Some(_) => quote!(__generated::Field<#ty, #identity, { <__generated::Probe<#ty>>::IS_KNOWN }>),
                None => self.alias(field, era).into_token_stream(),
            };
            let checks_sizes = field.checks_sizes() || *until != NEVER;
            let generation = self.block.field_generation(era);
            let (name_of_type, write, first) = (self.item.name(), self.default_writer(field), field.since());
            let added = self.default(field).map_or(quote!(None), |_| quote!(Some((#first, #name_of_type::#write))));
            quote! {
                #(#conditions)*
                __generated::FieldShape {
                    name: #name, default: #default, since: #since, until: #until, generation: #generation,
                    is_known: #format::IS_KNOWN, checks_sizes: #checks_sizes, layout: #format::layout,
                    describe: <#described as __generated::Describes>::describe,
                    added: ::core::option::Option::#added,
                }
            }
        });
        let (index, name, shown) = (self.index, self.variant.described(), self.item.shown_path(self.variant));
        let tag = self.variant.explicit_tag.as_ref().map_or(quote!(None), |tag| quote!(Some(#tag)));
        let conditions = named(&self.variant.attributes, "cfg");
        quote! {
            #(#conditions)*
            __generated::VariantShape {
                index: #index, name: #name, path: #shown, since: #since, until: #until,
                explicit_tag: ::core::option::Option::#tag, fields: &[#(#fields),*],
            }
        }
    }

    fn default_writer(&self, field: &Field) -> Ident {
        format_ident!("{}_written", self.variant.default_function(field))
    }

    /// Generates two functions for the default of each added field. One returns it in the field's present type, and
    /// the other writes it in the field's first type.
    fn defaults(&self) -> TokenStream {
        let declare = |field: &Field| {
            let (name, function, ty) = (self.item.name(), self.variant.default_function(field), &field.present.ty);
            let first = field
                .default
                .as_ref()
                .map_or(quote_spanned!(ty.span()=> ::core::default::Default::default()), |value| quote!(#value));
            let value = steps(field).fold(first.clone(), |value, (_, up, _)| quote!((#up)(#value)));
            let (path, write, era) =
                (&self.block.path, self.default_writer(field), field.former.first().unwrap_or(&field.present));
            let conditions = [named(&self.variant.attributes, "cfg"), named(&field.attributes, "cfg")].concat();
            let (format, first_type, since) = (self.format(field, era), &era.ty, field.since());
            quote! {
                #[allow(non_snake_case)]
                impl #name {
                    #[doc(hidden)]
                    fn #function() -> #ty { #value }

                    #(#conditions)*
                    fn #write() -> ::core::option::Option<::std::vec::Vec<u8>> {
                        #path::Writer::default_bytes(#since, |__writer| {
                            let __default: #first_type = #first;
                            #format::write(&__default, __writer)
                        })
                    }
                }
            }
        };
        self.variant.fields.iter().filter(|field| self.default(field).is_some()).map(declare).collect()
    }

    /// If the field was added later than its variant, returns its default.
    fn default(&self, field: &Field) -> Option<TokenStream> {
        let function = self.variant.default_function(field);
        (field.since() > self.variant.since).then(|| quote!(Self::#function()))
    }

    fn read(&self) -> TokenStream {
        let (conditions, index, fields) = (named(&self.variant.attributes, "cfg"), self.index, &self.variant.fields);
        let reads = fields.iter().map(|field| self.read_field(field));
        let value = if let Some(becomes) = &self.variant.becomes {
            let names = fields.iter().map(|field| match &field.member {
                Member::Named(name) => name.clone(),
                Member::Unnamed(index) => format_ident!("_{}", index, span = becomes.span()),
            });
            quote!({ let (#(#names,)*) = (#(#reads,)*); #becomes })
        } else {
            let (suffix, members) = (self.variant.suffix(), fields.iter().map(Field::conditional_member));
            quote!(Self #suffix { #(#members: #reads),* })
        };
        quote!(#(#conditions)* ::core::option::Option::Some(#index) => __Result::Ok(#value),)
    }

    fn read_field(&self, field: &Field) -> TokenStream {
        let read = |era: &Era| {
            let format = self.format(field, era);
            quote!(#format::read(__reader, __fields)?)
        };
        let mut value = read(field.former.first().unwrap_or(&field.present));
        for (next @ Era { since, .. }, up, _) in steps(field) {
            let read = read(next);
            value = quote!(if __version < #since { (#up)(#value) } else { #read });
        }
        let (path, since, until) = (&self.block.path, field.since(), field.present.until);
        if let Some(default) = self.default(field) {
            value = quote!(if __version < #since { #default } else { #value });
        }
        if field.is_removed() {
            value = quote!(if __version < #until { #path::Removed::__new(#value) } else { ::core::default::Default::default() });
        }
        value
    }

    fn write(&self) -> Option<TokenStream> {
        let (index, pattern) = (self.index, self.variant.pattern());
        let writes = self.variant.fields.iter().map(|field| {
            let (conditions, write) = (named(&field.attributes, "cfg"), self.write_field(field));
            quote!(#(#conditions)* { #write })
        });
        let mutable = (!self.variant.fields.is_empty()).then(|| quote!(mut));
        self.variant.becomes.is_none().then(|| {
            quote!(#pattern => {
                let #mutable __fields = __writer.begin(&__SHAPE, #index)?;
                #(#writes)*
                __Result::Ok(__writer.end(&__SHAPE, __fields))
            })
        })
    }

    fn write_field(&self, field: &Field) -> TokenStream {
        let (path, value, since) = (&self.block.path, &field.variable, field.since());
        let shown = format!("{}::{}", self.item.shown_path(self.variant), field.member.to_token_stream());
        let write = |era: &Era| {
            let format = self.format(field, era);
            quote!(__fields.push(#format::write(#value, __writer)?);)
        };
        let mut code = write(field.former.first().unwrap_or(&field.present));
        for (next @ Era { since, .. }, up, back) in steps(field) {
            let (write, converted) =
                (write(next), quote!(__writer.convert_back(#value, #up, #back, (#shown, #since))?));
            code = quote!(if __version < #since { let #value = &#converted; #code } else { #write });
        }
        if let Some(default) = self.default(field) {
            code =
                quote!(if __version < #since { __writer.omit(*#value == #default, #shown, #since)?; } else { #code });
        }
        if field.is_removed() {
            let Era { until, span, ty, .. } = &field.present;
            let default = field.removed_default.as_ref().map(|value| quote!(#value)).or_else(|| self.default(field));
            let default = default.unwrap_or(quote_spanned!(*span=> <#ty as __generated::HasDefault>::default()));
            let kept = quote!(#path::Removed::__into_inner(::core::clone::Clone::clone(#value)));
            code =
                quote!(if __version < #until { let #value = &__writer.keep(#kept.unwrap_or_else(|| #default)); #code });
        }
        code
    }
}

/// For each `#[changed]`, returns the new type, the function that converts to it, and the one that converts back.
fn steps(field: &Field) -> impl Iterator<Item = (&Era, TokenStream, TokenStream)> {
    field.former.iter().zip(field.eras().skip(1)).map(
        |(Era { ty: old, up, back, span, .. }, next @ Era { ty: new, .. })| {
            let up = up
                .as_ref()
                .map_or(quote_spanned!(*span=> <#new as __generated::ConvertsUp<#old>>::up), |up| quote!(#up));
            let back = back
                .as_ref()
                .map_or(quote_spanned!(*span=> <#new as __generated::ConvertsBack<#old>>::back), |back| quote!(#back));
            let typed = quote!(::core::convert::identity);
            (
                next,
                quote!(#typed::<fn(#old) -> #new>(#up)),
                quote!(#typed::<fn(#new) -> ::core::option::Option<#old>>(#back)),
            )
        },
    )
}
