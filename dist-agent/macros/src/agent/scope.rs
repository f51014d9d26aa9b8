//! The type names of an agent's module. A macro sees only how a type is spelled, so all answers here go by names.
//! For *imported* types, which are neither standard nor declared in the module, [`probe`] asks the compiler.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Ident, TokenStream};
use quote::{ToTokens as _, format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{Attribute, GenericArgument, Item, PathArguments, Type, UseTree, parse_quote};

use crate::attributes::{Change, mentions, take};

/// The types of the standard library whose JSON schemas are known.
const STANDARD: &str = "u8 u16 u32 u64 u128 usize i8 i16 i32 i64 i128 isize f32 f64 bool char String Duration \
                        SystemTime Option Result Box Vec VecDeque BTreeMap BTreeSet HashMap HashSet";

/// Aliases are expanded this many levels deep, which ends a circle of them.
const MAX_ALIAS_DEPTH: usize = 8;

#[derive(Default)]
pub struct Scope {
    /// The structs and enums of the module, each with the types of its fields that are not foreign.
    declared: BTreeMap<String, Vec<Type>>,
    aliases: BTreeMap<String, Type>,
    foreign: BTreeSet<String>,
    /// Each type that is the first argument of a generic type, with the name of that generic type.
    first_arguments: Vec<(String, Type)>,
    /// The type and the attributes of each field, and of each argument of a public method.
    fields: Vec<(Type, Vec<Attribute>)>,
    /// The name of the type and of the trait of each `impl`.
    pub impls: Vec<(Ident, Ident)>,
}

/// Calls a function on a type and on all types inside it, the outer ones first.
struct Walk<F>(F);

impl<F: FnMut(&mut Type)> VisitMut for Walk<F> {
    fn visit_type_mut(&mut self, ty: &mut Type) {
        self.0(ty);
        visit_mut::visit_type_mut(self, ty);
    }
}

pub fn walk(ty: &Type, visit: impl FnMut(&mut Type)) -> Type {
    let mut ty = ty.clone();
    Walk(visit).visit_type_mut(&mut ty);
    ty
}

/// Collects the `#[changed]` attributes of an item.
struct Changes(Vec<Change>);

impl VisitMut for Changes {
    fn visit_attribute_mut(&mut self, attribute: &mut Attribute) {
        // An invalid attribute is reported when its field is declared.
        self.0.extend(Change::take_all(&mut vec![attribute.clone()]).unwrap_or_default());
    }
}

/// Returns a block with one of the constants of `generated::Probe`.
pub fn probe(ty: &Type, constant: &str) -> TokenStream {
    let constant = format_ident!("{constant}");
    quote!({
        #[allow(unused_imports)]
        use ::dist_agent::generated::Unknown as _;
        <::dist_agent::generated::Probe<#ty>>::#constant
    })
}

pub fn is_spelled_alike(one: &Type, other: &Type) -> bool {
    let spelled = |ty: &Type| ty.to_token_stream().to_string().replace(' ', "");
    spelled(one) == spelled(other)
}

pub fn without_self(ty: &Type, name: &Ident) -> Type {
    walk(ty, |ty| {
        if let Some(found) = last_name(ty).filter(|found| *found == "Self") {
            let mut name = name.clone();
            name.set_span(found.span());
            *ty = parse_quote!(#name);
        }
    })
}

pub fn last_name(ty: &Type) -> Option<&Ident> {
    last_segment(ty).map(|segment| &segment.ident)
}

/// If the type is spelled `name<A, B>`, returns `[A, B]`.
pub fn arguments_of(ty: &Type, name: &str) -> Option<Vec<Type>> {
    let PathArguments::AngleBracketed(list) = &last_segment(ty).filter(|last| last.ident == name)?.arguments else {
        return None;
    };
    Some(
        list.args
            .iter()
            .filter_map(|one| if let GenericArgument::Type(ty) = one { Some(ty.clone()) } else { None })
            .collect(),
    )
}

/// Returns the arguments of a `List` or `Map`. A type such as `serde_json::Map` is no collection.
pub fn collection_arguments(ty: &Type) -> Option<Vec<Type>> {
    let first = ty.to_token_stream().to_string();
    let is_ours = ["List", "Map", "dist_agent", "crate"]
        .iter()
        .any(|start| first.trim_start_matches([':', ' ']).starts_with(start));
    arguments_of(ty, "List").or_else(|| arguments_of(ty, "Map")).filter(|_| is_ours)
}

fn last_segment(ty: &Type) -> Option<&syn::PathSegment> {
    match ty {
        Type::Path(path) => path.path.segments.last(),
        Type::Group(group) => last_segment(&group.elem),
        _ => None,
    }
}

fn arguments_of_method(item: &syn::ImplItem) -> Vec<(Type, Vec<Attribute>)> {
    let syn::ImplItem::Fn(syn::ImplItemFn { vis: syn::Visibility::Public(_), sig, .. }) = item else {
        return Vec::new();
    };
    let typed =
        sig.inputs.iter().filter_map(|input| if let syn::FnArg::Typed(typed) = input { Some(typed) } else { None });
    typed.map(|typed| ((*typed.ty).clone(), typed.attrs.clone())).collect()
}

pub fn has(attributes: &[Attribute], name: &str) -> bool {
    attributes.iter().any(|attribute| attribute.path().is_ident(name))
}

impl Scope {
    /// Also removes `#[foreign]` from imports and aliases.
    pub fn new(items: &mut [Item]) -> Self {
        // rkyv cannot store a `SystemTime` inside another type, such as an `Option`.
        let mut scope = Self { foreign: ["SystemTime".to_owned()].into(), ..Self::default() };
        for item in items {
            match item {
                Item::Struct(item) => scope.declare(&item.ident, item.fields.iter()),
                Item::Enum(item) => {
                    scope.declare(&item.ident, item.variants.iter().flat_map(|variant| &variant.fields))
                }
                Item::Use(item) => take(&mut item.attrs, "foreign").iter().for_each(|_| scope.mark_foreign(&item.tree)),
                Item::Impl(item) => {
                    scope.fields.extend(item.items.iter().flat_map(arguments_of_method));
                    let implemented = item.trait_.as_ref().and_then(|(path, _)| path.segments.last());
                    scope
                        .impls
                        .extend(last_name(&item.self_ty).cloned().zip(implemented.map(|last| last.ident.clone())));
                }
                Item::Type(item) => {
                    if !take(&mut item.attrs, "foreign").is_empty() {
                        scope.foreign.insert(item.ident.to_string());
                    } else if item.generics.params.is_empty() {
                        scope.aliases.insert(item.ident.to_string(), (*item.ty).clone());
                    }
                }
                _ => {}
            }
            let first = |ty: &Type| {
                last_name(ty)
                    .map(Ident::to_string)
                    .and_then(|name| Some((name.clone(), arguments_of(ty, &name)?.into_iter().next()?)))
            };
            Walk(|ty: &mut Type| scope.first_arguments.extend(first(ty))).visit_item_mut(item);
            let mut changes = Changes(Vec::new());
            changes.visit_item_mut(item);
            for Change { from, was_foreign, .. } in changes.0 {
                walk(&from, |ty| scope.first_arguments.extend(first(ty)));
                scope.fields.push((from, if was_foreign { vec![parse_quote!(#[foreign])] } else { Vec::new() }));
            }
        }
        scope
    }

    /// Replaces the module's aliases with their definitions.
    pub fn expanded(&self, ty: &Type) -> Type {
        struct Expand<'a>(&'a Scope, usize);
        impl VisitMut for Expand<'_> {
            fn visit_type_mut(&mut self, ty: &mut Type) {
                match self.0.aliases.get(&ty.to_token_stream().to_string()).filter(|_| self.1 < MAX_ALIAS_DEPTH) {
                    Some(definition) => {
                        *ty = definition.clone();
                        Expand(self.0, self.1 + 1).visit_type_mut(ty);
                    }
                    None => visit_mut::visit_type_mut(self, ty),
                }
            }
        }
        let mut ty = ty.clone();
        Expand(self, 0).visit_type_mut(&mut ty);
        ty
    }

    pub fn is_foreign(&self, ty: &Type, attributes: &[Attribute]) -> bool {
        // rkyv would cut these numbers to 32 bits.
        let plain = self.expanded(ty);
        let plain = arguments_of(&plain, "Option").and_then(|mut inner| inner.pop()).unwrap_or(plain);
        last_name(&plain).is_some_and(|name| name == "usize" || name == "isize")
            || has(attributes, "foreign")
            || mentions(self.expanded(ty).to_token_stream(), &|name| self.foreign.contains(&name.to_string()))
    }

    /// Whether a value of `ty` can contain the declared type `name`, outside of foreign fields.
    pub fn contains(&self, ty: &Type, name: &Ident) -> bool {
        let (mut found, mut left) = (BTreeSet::new(), vec![ty]);
        while let Some(ty) = left.pop() {
            walk(&self.expanded(ty), |inner| {
                let spelled = inner.to_token_stream().to_string();
                left.extend(self.declared.get(&spelled).filter(|_| found.insert(spelled)).into_iter().flatten());
            });
        }
        found.contains(&name.to_string())
    }

    pub fn implements(&self, name: &Ident, implemented: &str) -> bool {
        self.impls.iter().any(|found| found.0 == *name && found.1 == implemented)
    }

    /// Whether a foreign field, argument or row can contain the declared type `name`.
    pub fn is_inside_foreign(&self, name: &Ident) -> bool {
        self.fields.iter().any(|(ty, attributes)| {
            let stored = collection_arguments(ty).and_then(|mut all| all.pop()).unwrap_or_else(|| ty.clone());
            self.is_foreign(&stored, attributes) && self.contains(&stored, name)
        })
    }

    /// Whether the declared type `name` is, or is a part of, the key of one of these containers.
    pub fn is_key_of(&self, name: &Ident, containers: &[&str]) -> bool {
        self.first_arguments.iter().any(|(outer, key)| containers.contains(&outer.as_str()) && self.contains(key, name))
    }

    /// Returns a type that has the JSON schema of `ty`. Parts without a schema become "any value".
    pub fn for_schema(&self, ty: &Type) -> Type {
        self.walk_imported(ty, &mut |ty| {
            let has_schema = probe(ty, "HAS_SCHEMA");
            let name = last_name(ty).map(Ident::to_string).unwrap_or_default();
            let shown: Type = match name.as_str() {
                "Uuid" | "AgentId" => parse_quote!(::std::string::String),
                "LogTime" => parse_quote!(u64),
                // schemars takes the type as a string, in which `$crate` does not work.
                _ if has_schema.to_string().contains('$') => parse_quote!(::dist_agent::generated::AnyJson),
                _ => parse_quote!(::dist_agent::generated::Shown<#ty, #has_schema>),
            };
            let format = match name.as_str() {
                "Uuid" => 'u',
                "LogTime" | "DateTime" | "NaiveDateTime" => 't',
                "NaiveDate" => 'd',
                "Decimal" | "BigDecimal" => 'n',
                _ => ' ',
            };
            *ty = if format == ' ' { shown } else { parse_quote!(::dist_agent::generated::Formatted<#shown, #format>) };
        })
    }

    /// Returns the imported types that `ty` consists of.
    pub fn imported(&self, ty: &Type) -> Vec<Type> {
        let mut found = Vec::new();
        self.walk_imported(ty, &mut |ty| found.push(ty.clone()));
        found
    }

    pub fn declares(&self, ty: &Type) -> bool {
        let spelled = ty.to_token_stream().to_string().replace(' ', "");
        spelled == "Self" || self.declared.contains_key(spelled.trim_start_matches("self::"))
    }

    /// Skips the arguments of imported types, because they may be constants.
    fn walk_imported(&self, ty: &Type, visit: &mut dyn FnMut(&mut Type)) -> Type {
        struct Imported<'a, 'b>(&'a Scope, &'b mut dyn FnMut(&mut Type));
        impl VisitMut for Imported<'_, '_> {
            fn visit_type_mut(&mut self, ty: &mut Type) {
                if last_name(ty).is_none_or(|name| STANDARD.split(' ').any(|known| name == known)) {
                    visit_mut::visit_type_mut(self, ty);
                } else if !self.0.declares(ty) {
                    self.1(ty);
                }
            }
        }
        let mut ty = self.expanded(ty);
        Imported(self, visit).visit_type_mut(&mut ty);
        ty
    }

    fn declare<'a>(&mut self, name: &Ident, fields: impl Iterator<Item = &'a syn::Field>) {
        let types = fields
            .inspect(|field| self.fields.push((field.ty.clone(), field.attrs.clone())))
            .filter(|field| !has(&field.attrs, "foreign"))
            .map(|field| field.ty.clone());
        self.declared.insert(name.to_string(), types.collect());
    }

    fn mark_foreign(&mut self, tree: &UseTree) {
        match tree {
            UseTree::Path(path) => self.mark_foreign(&path.tree),
            UseTree::Group(group) => group.items.iter().for_each(|tree| self.mark_foreign(tree)),
            UseTree::Name(syn::UseName { ident }) | UseTree::Rename(syn::UseRename { rename: ident, .. }) => {
                self.foreign.insert(ident.to_string());
            }
            UseTree::Glob(_) => {}
        }
    }
}
