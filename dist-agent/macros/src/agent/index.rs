//! Parses a method with `#[index]`. Such a method is not a query, so it adds nothing to the agent's stored types.

use proc_macro2::{Ident, TokenStream, TokenTree};
use quote::ToTokens as _;
use syn::ext::IdentExt as _;
use syn::{Attribute, Error, ImplItemFn, LitInt, Meta, ReceiverKind, ReturnType, Type, Visibility};

use super::scope::{Scope, arguments_of, has, last_name, walk};
use crate::attributes::take;

const FIRST_REVISION: u32 = 1;

const NOT_UNIQUE: &str = "an index cannot keep values unique, because each shard sees only its own agents: make the \
                          value the key of another agent, as in \"Unique values\" in docs/build/searching.md";

pub struct Index {
    pub ident: Ident,
    pub revision: u32,
    pub refresh: u32,
    /// The tokens of the method's body.
    pub body: String,
    /// The type of one value, without the `Option` or list around it.
    pub value: Type,
    pub values: Values,
    pub docs: Vec<Attribute>,
}

/// How many values the method returns.
#[derive(Clone, Copy, PartialEq)]
pub enum Values {
    One,
    Optional,
    Each,
}

impl Index {
    /// Returns `None` for a method without `#[index]`. Removes that attribute.
    pub fn new(function: &mut ImplItemFn, of_impl: &[Attribute], scope: &Scope) -> syn::Result<Option<Self>> {
        let ident = function.sig.ident.clone();
        let refuse = |message: &str| Error::new(ident.span(), message);
        let marks = take(&mut function.attrs, "index");
        let (is_each, [revision, refresh]) = match &marks[..] {
            [] => return Ok(None),
            [mark] => options(mark)?,
            _ => return Err(refuse("a method is one index: join the options, as in `#[index(each, revision = 2)]`")),
        };
        check(function, of_impl).map_err(refuse)?;
        let ReturnType::Type(_, returned) = &function.sig.output else {
            return Err(refuse("an index finds agents by the method's result: return a value, such as a `String`"));
        };
        let (values, value) = split(scope.expanded(returned), is_each).map_err(refuse)?;
        let docs = function.attrs.iter().filter(|attribute| attribute.path().is_ident("doc")).cloned().collect();
        let body = spelled(function.block.to_token_stream());
        Ok(Some(Self { ident, revision, refresh, body, value, values, docs }))
    }

    pub fn name(&self) -> String {
        self.ident.unraw().to_string()
    }

    /// Returns the members of a tuple. Any other value is its own only member.
    pub fn members(&self) -> Vec<&Type> {
        match ungrouped(&self.value) {
            Type::Tuple(tuple) => tuple.elems.iter().collect(),
            other => vec![other],
        }
    }
}

/// Unlike `to_string`, this gives the same text for each layout of the code, and with each compiler.
fn spelled(tokens: TokenStream) -> String {
    let spell = |token| match token {
        TokenTree::Group(group) => format!("({})", spelled(group.stream())),
        other => other.to_string(),
    };
    Vec::from_iter(tokens.into_iter().map(spell)).join(" ")
}

/// Returns whether the attribute has `each`, and its revision and refresh.
fn options(mark: &Attribute) -> syn::Result<(bool, [u32; 2])> {
    const NUMBERS: [&str; 2] = ["revision", "refresh"];
    let (mut is_each, mut numbers) = (false, [FIRST_REVISION; 2]);
    if matches!(mark.meta, Meta::Path(_)) {
        return Ok((is_each, numbers));
    }
    mark.parse_nested_meta(|option| {
        if option.path.is_ident("each") {
            is_each = true;
        } else if let Some(at) = NUMBERS.iter().position(|name| option.path.is_ident(name)) {
            let (name, number) =
                (NUMBERS[at], option.value().and_then(|it| it.parse::<LitInt>()?.base10_parse::<u32>()));
            // A user who writes `revision = 1` after the first change would get no rebuild.
            let invalid = format!("an index begins with {name} 1: write `{name} = 2` or higher, or leave it out");
            numbers[at] = number.ok().filter(|number| *number > FIRST_REVISION).ok_or_else(|| option.error(invalid))?;
        } else if option.path.is_ident("unique") {
            return Err(option.error(NOT_UNIQUE));
        } else {
            return Err(option.error("unknown option: use `each`, `revision = N` or `refresh = N`"));
        }
        Ok(())
    })?;
    Ok((is_each, numbers))
}

fn check(ImplItemFn { attrs, vis, sig, .. }: &ImplItemFn, of_impl: &[Attribute]) -> Result<(), &'static str> {
    let is_shared = matches!(sig.receiver().map(|receiver| &receiver.kind), Some(ReceiverKind::Reference(_, _, None)));
    if matches!(vis, Visibility::Public(_)) {
        Err("a `pub fn` is a query, but an index is not: remove `pub`, and call this method from a query if needed")
    } else if !is_shared || sig.inputs.len() > 1 {
        Err("an index depends only on the agent's state: take `&self`, and no other argument")
    } else if sig.asyncness.is_some() || !sig.generics.params.is_empty() {
        Err("an index is a plain method: remove `async` and generic parameters")
    } else if has(attrs, "cfg") || has(of_impl, "cfg") {
        Err("an agent must have the same indexes in every build: remove `cfg`")
    } else if ["since", "was", "changed", "removed"].iter().any(|name| has(attrs, name)) {
        Err("an index has no versions: just add or delete it, and mark a change with `#[index(revision = 2)]`")
    } else if has(attrs, "internal") || has(attrs, "foreign") {
        Err("`internal` and `foreign` do not apply to an index: remove this attribute")
    } else if !sig.ident.to_string().is_ascii() {
        Err("the name of an index is a part of URLs: use only ASCII letters, digits and `_`")
    } else {
        Ok(())
    }
}

/// Finds the type of one value in the method's result.
fn split(returned: Type, is_each: bool) -> Result<(Values, Type), &'static str> {
    let mut is_owned = true;
    walk(&returned, |ty| is_owned &= !matches!(ty, Type::Reference(_) | Type::ImplTrait(_)));
    if !is_owned {
        return Err("the values of an index are stored: return an owned type, such as `String` or `Vec<String>`");
    }
    let inside = |name: &str| arguments_of(&returned, name)?.into_iter().next();
    let item = match ungrouped(&returned) {
        Type::Array(array) => Some((*array.elem).clone()),
        _ => ["Vec", "VecDeque", "BTreeSet", "HashSet"].into_iter().find_map(inside),
    };
    match (item, inside("Option")) {
        (Some(item), _) if is_each => Ok((Values::Each, item)),
        _ if is_each => Err("`each` needs several values: return a `Vec`, a set or an array, or remove `each`"),
        (Some(item), _) if last_name(&item).is_none_or(|name| name != "u8") => {
            Err("to find an agent by each of these values, write `#[index(each)]`")
        }
        (_, Some(value)) => Ok((Values::Optional, value)),
        _ => Ok((Values::One, returned)),
    }
}

/// Removes parentheses, and the invisible ones that `macro_rules!` adds.
fn ungrouped(ty: &Type) -> &Type {
    match ty {
        Type::Group(group) => ungrouped(&group.elem),
        Type::Paren(inner) => ungrouped(&inner.elem),
        other => other,
    }
}
