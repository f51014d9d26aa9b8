//! Compares two descriptions, and advises the attribute for each difference.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use crate::description::{DescribedType, DescribedVariant, Description};
use crate::expression::Expression;

/// One difference between a type as it was, and as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The type, variant or field, such as `Seat::price`.
    pub member: String,
    /// How it differs.
    pub change: Change,
}

/// A kind of difference.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// The field or variant is new.
    Added,
    /// The field or variant is gone.
    Removed,
    /// The field or variant had this name, in the same place.
    Renamed(String),
    /// The field or variant is new, and replaces the one with this name, but in another place or with another type.
    Replaced(String),
    /// The field had the first type, and has the second.
    Retyped(String, String),
    /// The field is a map or set, which had the first type, and has the second, with another key.
    Rekeyed(String, String),
    /// The first member preceded the second.
    Reordered(String, String),
    /// The member was the first text, and is the second. No attribute can express this change.
    Other(String, String),
    /// The field was added later than its type, and older data would now get another value for it.
    OtherDefault,
    /// The descriptions differ, but no known part of the format does.
    Redeclared,
    /// The member has this change inside the generic type of this name, where attributes convert nothing.
    InGeneric(String, Box<Change>),
}

impl Difference {
    /// Whether the bytes keep their meaning, as far as the descriptions show.
    pub fn is_harmless(&self) -> bool {
        self.change == Change::Redeclared
    }

    /// Returns the correction of the source. `version` is the number for a new attribute.
    pub fn advice(&self, version: u32) -> String {
        let name = self.member.rsplit("::").next().unwrap_or_default();
        match &self.change {
            Change::Added => format!("Write `#[since({version})]` before `{name}`"),
            Change::Removed => {
                // By convention, only the name of a variant begins with a capital letter.
                let successor = match name.starts_with(char::is_uppercase) {
                    true => ". If it is a variant of stored data, add `becomes = ..` to name its successor",
                    false => "",
                };
                format!("Put `{name}` back in its former place, and write `#[removed({version})]` before it{successor}")
            }
            Change::Renamed(old) | Change::Replaced(old) => format!(
                "If this is a rename, write `#[was({old:?})]` before `{name}`. Otherwise write `#[since({version})]` \
                 there, and put `{old}` back with `#[removed({version})]`"
            ),
            Change::Retyped(old, new) if old == "Foreign" => {
                format!("Write `#[changed({version}, from = {new}, was_foreign)]` before it")
            }
            Change::Retyped(old, _) => format!("Write `#[changed({version}, from = {old})]` before it"),
            Change::Rekeyed(..) => format!(
                "A key cannot change: change it back, add another map with `#[since({version})]`, and move the entries"
            ),
            Change::OtherDefault => "Restore the former default, because stored values get it when they are read. To \
                                     give new values another one, set it where you create them"
                .to_owned(),
            Change::Reordered(..) => "Restore the order, which is a part of the format".to_owned(),
            Change::Other(old, new) if new == &format!("`{name}`") && old.starts_with(&format!("`{name} = ")) => {
                "Restore its number. If the source still has that number, write `#[explicit_tags(N)]` before the enum, \
                 where N is the number in the enum's previous `#[since]`, or 1"
                    .to_owned()
            }
            Change::InGeneric(generic, _) => format!(
                "A type inside the generic type `{generic}` cannot change: change it back. Then give the field that \
                 holds the `{generic}` a new, concrete type, and write \
                 `#[changed({version}, from = .., with = .., back = ..)]` before that field"
            ),
            Change::Other(..) | Change::Redeclared => {
                format!("Change it back, or convert the data by hand in a new version {version}")
            }
        }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.change {
            Change::InGeneric(..) => {}
            Change::Other(_, new) if new.trim_matches('`') == self.member => f.write_str("the type ")?,
            _ => write!(f, "`{}` ", self.member)?,
        }
        match &self.change {
            Change::Added => f.write_str("is new"),
            Change::Removed => f.write_str("is missing"),
            Change::Renamed(old) | Change::Replaced(old) => write!(f, "replaces `{old}`"),
            Change::Retyped(old, new) | Change::Rekeyed(old, new) => write!(f, "was `{old}`, and is `{new}`"),
            Change::Reordered(first, second) => write!(f, "had `{first}` before `{second}`"),
            Change::Other(old, new) => write!(f, "was {old}, and is {new}"),
            Change::OtherDefault => f.write_str("has another default"),
            Change::Redeclared => f.write_str("is declared with other types of the same format"),
            Change::InGeneric(_, change) => Self { member: self.member.clone(), change: (**change).clone() }.fmt(f),
        }
    }
}

impl Description {
    /// Returns how `now` differs from this earlier description. If [`Self::is_same`] holds, only defaults can differ.
    pub fn differences(&self, now: &Self) -> Vec<Difference> {
        if !self.is_same(now) {
            return self.compare(now, false);
        }
        self.other_defaults(now).collect()
    }

    pub(crate) fn other_defaults(&self, now: &Self) -> impl Iterator<Item = Difference> {
        now.defaults.iter().filter_map(|(field, hash)| {
            self.defaults.get(field).filter(|then| *then != hash)?;
            let (index, rest) = field.split_once("::")?;
            let member = format!("{}::{rest}", now.types.get(index.parse::<usize>().ok()?)?.name);
            Some(Difference { member, change: Change::OtherDefault })
        })
    }

    /// Whether the only harmful differences are variants at the end of enums, which leave the layout unchanged. Then
    /// each type reads the other's values correctly, and decoding an unknown variant fails.
    pub fn differs_only_in_last_variants(&self, other: &Self) -> bool {
        self.compare(other, true).iter().all(Difference::is_harmless)
    }

    /// Whether `ty` is the whole value, and no part of it. Then it has the size of this description.
    fn is_only_root(&self, ty: &DescribedType) -> bool {
        let mut fields = self.types.iter().flat_map(|one| &one.variants).flat_map(|one| &one.fields);
        self.root == "#0"
            && self.types.first().is_some_and(|first| std::ptr::eq(first, ty))
            && fields.all(|field| !field.1.contains("#0"))
    }

    /// Returns the declared types that a field holds inside a generic type, each with the name of that generic type.
    /// The root does not count, because it may be a library's wrapper that converts its content.
    fn types_in_generics(&self) -> BTreeMap<usize, String> {
        let fields = |ty: &DescribedType| {
            let fields = ty.variants.iter().flat_map(|variant| &variant.fields);
            Vec::from_iter(fields.map(|(_, ty)| Expression::parse(split(ty, " = ").0)))
        };
        let mut left = Vec::from_iter(self.types.iter().flat_map(fields).map(|ty| (ty, None::<String>)));
        let mut found = BTreeMap::new();
        while let Some((ty, outer)) = left.pop() {
            let generic = outer.or_else(|| ty.is_opaque().then(|| ty.plain_name().to_owned()));
            let inner = match ty.index().zip(generic.as_ref()) {
                Some((index, name)) if found.insert(index, name.clone()).is_none() => {
                    self.types.get(index).map(fields).unwrap_or_default()
                }
                _ => ty.arguments,
            };
            left.extend(inner.into_iter().map(|ty| (ty, generic.clone())));
        }
        found
    }

    fn compare(&self, now: &Self, skips_last_variants: bool) -> Vec<Difference> {
        if self.is_same(now) {
            return Vec::new();
        }
        let (seen, left) = (BTreeSet::new(), VecDeque::new());
        let mut walk = Walk { then: self, now, seen, left, generic: None, found: Vec::new() };
        let name = if now.root.is_empty() { "the type".to_owned() } else { now.name() };
        if !self.root.is_empty() && !now.root.is_empty() && !walk.enter(&self.root, &now.root) {
            walk.add(&name, Change::Other(format!("`{}`", self.name()), format!("`{name}`")));
        }
        let in_generics = now.types_in_generics();
        while let Some((old, new)) = walk.left.pop_front() {
            let Some((then, now)) = self.types.get(old).zip(now.types.get(new)) else { continue };
            walk.generic = in_generics.get(&new).cloned();
            let common = if skips_last_variants { walk.common_variants(then, now) } else { None };
            walk.types(then, now, common.unwrap_or(usize::MAX));
        }
        if self.size != now.size && walk.found.iter().all(Difference::is_harmless) {
            walk.add(&name, resized(self.size, now.size));
        }
        if walk.found.is_empty() {
            walk.add(&name, Change::Redeclared);
        }
        walk.found
    }
}

fn resized(then: impl fmt::Display, now: impl fmt::Display) -> Change {
    Change::Other(format!("{then} bytes long"), format!("{now} bytes long"))
}

/// Visits each pair of declared types that stand in the same place.
struct Walk<'a> {
    then: &'a Description,
    now: &'a Description,
    seen: BTreeSet<(usize, usize)>,
    left: VecDeque<(usize, usize)>,
    /// The name of a generic type that contains the type that is being compared.
    generic: Option<String>,
    found: Vec<Difference>,
}

impl<'a> Walk<'a> {
    fn add(&mut self, member: &str, change: Change) {
        let needs_conversion = matches!(
            change,
            Change::Added | Change::Removed | Change::Replaced(_) | Change::Retyped(..) | Change::Rekeyed(..)
        );
        let change = match &self.generic {
            Some(generic) if needs_conversion => Change::InGeneric(generic.clone(), Box::new(change)),
            _ => change,
        };
        self.found.push(Difference { member: member.to_owned(), change });
    }

    /// If both types have the same containers, queues the declared types in them, and returns `true`.
    fn enter(&mut self, then: &str, now: &str) -> bool {
        let mut pairs = Vec::new();
        if !self.matches(&Expression::parse(then), &Expression::parse(now), &mut pairs) {
            return false;
        }
        self.left.extend(pairs.into_iter().filter(|pair| self.seen.insert(*pair)));
        true
    }

    fn matches(&self, then: &Expression, now: &Expression, pairs: &mut Vec<(usize, usize)>) -> bool {
        if let Some((then, now)) = then.index().zip(now.index()) {
            pairs.push((then, now));
            let is_struct = |ty: &DescribedType| ty.variants.first().is_some_and(|first| first.name.is_empty());
            return self.then.types.get(then).map(is_struct) == self.now.types.get(now).map(is_struct);
        }
        // An opaque type may get another name, or be declared. In a field, both at once suggest another type.
        let is_own = |ty: &Expression| ty.is_opaque() || ty.index().is_some();
        let is_root = self.seen.is_empty();
        let is_same_name = || self.then.named(then.clone()).name == self.now.named(now.clone()).name;
        let may_be_same = || is_root || then.is_opaque() == now.is_opaque() || is_same_name();
        (is_own(then) && is_own(now) && may_be_same() || stored_name(then) == stored_name(now))
            && then.opaque_size().zip(now.opaque_size()).is_none_or(|(then, now)| then == now)
            && (then.bracket, then.arguments.len()) == (now.bracket, now.arguments.len())
            && then.arguments.iter().zip(&now.arguments).all(|(then, now)| self.matches(then, now, pairs))
    }

    /// If one enum continues the other, and certainly has its layout, returns the number of their common variants.
    fn common_variants(&self, then: &'a DescribedType, now: &'a DescribedType) -> Option<usize> {
        let (short, long) = if then.variants.len() < now.variants.len() { (then, now) } else { (now, then) };
        let (common, further) = long.variants.split_at(short.variants.len());
        // A variant needs no more room than one that begins with the same types.
        let fits = |new: &DescribedVariant| {
            let types = Vec::from_iter(new.fields.iter().map(|field| &field.1));
            common.iter().any(|old| Vec::from_iter(old.fields.iter().take(types.len()).map(|field| &field.1)) == types)
        };
        let is_continued = common.iter().zip(&short.variants).all(|(one, other)| one.name == other.name);
        let is_root = self.then.is_only_root(then) && self.now.is_only_root(now);
        (is_continued && (is_root || further.iter().all(fits))).then_some(common.len())
    }

    /// Compares the first `count` variants.
    fn types(&mut self, then: &'a DescribedType, now: &'a DescribedType, count: usize) {
        let names =
            |ty: &'a DescribedType| Vec::from_iter(ty.variants.iter().take(count).map(|one| split(&one.name, " ").0));
        let is_alike =
            |_: &Self, old: usize, new: usize| then.variants[old].fields.len() == now.variants[new].fields.len();
        for (old, new) in self.pair(&now.name, &names(then), &names(now), is_alike) {
            let (old, new) = (&then.variants[old], &now.variants[new]);
            let (name, tag) = split(&new.name, " ");
            let path = if name.is_empty() { now.name.clone() } else { format!("{}::{name}", now.name) };
            if split(&old.name, " ").1 != tag {
                self.add(&path, Change::Other(format!("`{}`", old.name), format!("`{}`", new.name)));
            }
            self.fields(&path, old, new);
        }
    }

    fn fields(&mut self, path: &str, then: &DescribedVariant, now: &DescribedVariant) {
        let names = |variant: &DescribedVariant| {
            let names = variant.fields.iter().map(|(name, _)| split(name, " ").0).enumerate();
            Vec::from_iter(names.map(|(at, name)| if name.is_empty() { at.to_string() } else { name.to_owned() }))
        };
        let (old_names, new_names) = (names(then), names(now));
        let parse = |(_, ty): &(String, String)| Expression::parse(split(ty, " = ").0);
        let is_alike = |walk: &Self, old: usize, new: usize| {
            walk.matches(&parse(&then.fields[old]), &parse(&now.fields[new]), &mut Vec::new())
        };
        for (old, new) in self.pair(path, &old_names, &new_names, is_alike) {
            let (member, old, new) = (format!("{path}::{}", new_names[new]), &then.fields[old], &now.fields[new]);
            let settings = |(name, ty): &(String, String)| [split(name, " ").1, split(ty, " = ").1].concat();
            let is_retyped = !self.enter(split(&old.1, " = ").0, split(&new.1, " = ").0);
            let (was, is) = (self.then.named(parse(old)), self.now.named(parse(new)));
            if is_retyped {
                let is_keyed = was.name == is.name && (is.name.ends_with("Map") || is.name.ends_with("Set"));
                let change = match parse(old).opaque_size().zip(parse(new).opaque_size()) {
                    Some((then, now)) if was == is => resized(then, now),
                    _ if is_keyed && was.arguments.first() != is.arguments.first() => {
                        Change::Rekeyed(was.to_string(), is.to_string())
                    }
                    _ => Change::Retyped(was.to_string(), is.to_string()),
                };
                self.add(&member, change);
            } else if settings(old) != settings(new) {
                self.add(
                    &member,
                    Change::Other(format!("`{was}{}`", settings(old)), format!("`{is}{}`", settings(new))),
                );
            }
        }
    }

    /// Pairs the old members with the new ones, and reports the rest. Returns the indexes of each pair.
    fn pair<N: AsRef<str> + PartialEq>(
        &mut self,
        path: &str,
        then: &[N],
        now: &[N],
        is_alike: impl Fn(&Self, usize, usize) -> bool,
    ) -> Vec<(usize, usize)> {
        let (member, former) =
            (|name: &N| format!("{path}::{}", name.as_ref()), |at: usize| then[at].as_ref().to_owned());
        let (mut pairs, mut added) = (Vec::new(), Vec::new());
        for (at, name) in now.iter().enumerate() {
            // A name may repeat, because a renamed member is described by its first name.
            let repeats = now[..at].iter().filter(|earlier| *earlier == name).count();
            match (0..then.len()).filter(|old| then[*old] == *name).nth(repeats) {
                Some(old) => pairs.push((old, at)),
                None if then.len() == now.len() && !now.contains(&then[at]) && is_alike(self, at, at) => {
                    self.add(&member(name), Change::Renamed(former(at)));
                    pairs.push((at, at));
                }
                None => added.push(name),
            }
        }
        let gone = Vec::from_iter((0..then.len()).filter(|at| pairs.iter().all(|(old, _)| old != at)));
        if let (&[name], &[old]) = (&added[..], &gone[..]) {
            self.add(&member(name), Change::Replaced(former(old)));
        } else {
            added.into_iter().for_each(|name| self.add(&member(name), Change::Added));
            gone.into_iter().for_each(|old| self.add(&member(&then[old]), Change::Removed));
        }
        if let Some(two) = pairs.windows(2).find(|two| two[0].0 > two[1].0) {
            self.add(path, Change::Reordered(former(two[1].0), former(two[0].0)));
        }
        pairs
    }
}

/// Returns the name of a type. A `usize` or `isize` gets the name of the type as which it is stored.
fn stored_name(ty: &Expression) -> &str {
    match ty.plain_name() {
        "usize" => "u32",
        "isize" => "i32",
        name => name,
    }
}

/// Splits the text before the first separator, if it has one.
fn split<'a>(text: &'a str, separator: &str) -> (&'a str, &'a str) {
    text.split_at(text.find(separator).unwrap_or(text.len()))
}
