//! Records which Rust types each version of a module (an agent type) uses for its state and its messages. A node keeps
//! this record in its data directory. The node refuses to start if its program declares different types for a recorded
//! version.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use super::description::{DescribedType, DescribedVariant, Description};

/// The name of the record's file in the data directory.
const FILE: &str = "modules";

/// The five *parts* of a module, each of which has a Rust type. If several parts use a changed type, the error message
/// mentions only one of those parts: the first one in this list.
const PARTS: [&str; 5] = ["state", "command", "reply", "query", "answer"];

/// The maximum number of changes in one error message.
const MAX_REPORTED: usize = 8;

/// `#[agent]` describes the error of a method as a variant with this suffix, and adds a placeholder to its enums.
const REFUSAL_SUFFIX: &str = "::Err";
const PLACEHOLDER: &str = "__None";

const HEAD: &str = "# What each version of a module stores and sends: its types, with their variants and fields.\n";

/// Descriptions by module, version and part of the module: "state", "command", "reply", "query" or "answer".
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct KnownTypes(BTreeMap<(String, u32, String), Description>);

impl KnownTypes {
    pub(crate) fn insert(&mut self, module: &str, version: u32, part: &str, description: Description) {
        self.0.insert((module.to_owned(), version, part.to_owned()), description);
    }

    /// Reads the types that are recorded in a data directory. Returns an empty record if the file does not exist.
    pub(crate) fn read(directory: &Path) -> io::Result<Self> {
        match std::fs::read_to_string(directory.join(FILE)) {
            Ok(text) => Ok(Self::parse(&text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    /// Whether `others` contains every entry of `self`.
    pub(crate) fn are_in(&self, others: &Self) -> bool {
        self.0.iter().all(|(key, description)| others.0.get(key) == Some(description))
    }

    /// Merges these types into the record in a data directory. If a module was rolled back to an earlier version, the
    /// entries for its later versions are removed. A future program may then reuse those version numbers for different
    /// types.
    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        let known = Self::read(directory)?;
        let mut all = known.clone();
        let newest = |module: &str, part: &str| {
            let versions = self.0.keys().filter(|(other, _, of)| other == module && of == part);
            versions.map(|(_, version, _)| *version).max()
        };
        all.0.retain(|(module, version, part), _| newest(module, part).is_none_or(|newest| *version <= newest));
        all.0.extend(self.0.clone());
        if all == known {
            return Ok(());
        }
        let new = directory.join(format!("{FILE}.new"));
        let mut file = File::create(&new)?;
        file.write_all(all.text().as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&new, directory.join(FILE))
    }

    /// Compares this program's types (`self`) with the types recorded in a data directory (`before`). Returns an error
    /// message if they conflict. A changed type appears only once in the message, even if several parts use it.
    pub(crate) fn conflict_with(&self, before: &Self) -> Option<String> {
        let mut changes: Vec<(usize, String, String)> = Vec::new();
        for (key, now) in &self.0 {
            let Some(then) = before.0.get(key).filter(|then| !then.is_same(now)) else { continue };
            let (module, version, part) = key;
            let of_part = before.0.iter().filter(|((other, _, of), _)| other == module && of == part);
            let recorded = Vec::from_iter(of_part.map(|((_, version, _), description)| (*version, description)));
            let next = recorded.last().map_or(*version, |(newest, _)| *newest).saturating_add(1);
            let raised = if ["query", "answer"].contains(&part.as_str()) { "QUERY_VERSION" } else { "VERSION" };
            let change = change(then, now, &recorded, (next, raised));
            let change = if self.has_methods(module, *version) {
                change.replace(&other_advice(next), &advice_for_methods(next))
            } else {
                change
            };
            let rank = PARTS.iter().position(|one| one == part).unwrap_or(PARTS.len());
            let whole = format!("version {version} of module {module:?} has another {part} than before: {change}");
            changes.push((rank, change, whole));
        }
        changes.sort();
        changes.dedup_by(|(_, one, _), (_, other, _)| one == other);
        let changes: Vec<String> = changes.into_iter().take(MAX_REPORTED).map(|(.., whole)| whole).collect();
        (!changes.is_empty()).then(|| changes.join(".\n"))
    }

    fn has_methods(&self, module: &str, version: u32) -> bool {
        let command = self.0.get(&(module.to_owned(), version, "command".to_owned()));
        command
            .and_then(|command| command.types.first()?.variants.first())
            .is_some_and(|first| first.name == PLACEHOLDER)
    }

    fn text(&self) -> String {
        let mut text = HEAD.to_owned();
        for ((module, version, part), Description { size, root, types }) in &self.0 {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{module}\t{version}\t{part}\t{size}\t{root}");
            for DescribedType { name, variants } in types {
                let _ = writeln!(text, "\t{name}");
                for DescribedVariant { name, fields } in variants {
                    let _ = writeln!(text, "\t\t{name}");
                    for (name, ty) in fields {
                        let _ = writeln!(text, "\t\t\t{name}\t{ty}");
                    }
                }
            }
        }
        text
    }

    /// Reads the text of the file. Skips unrecognized lines, because a newer release of dist-agent may add new kinds of
    /// lines.
    fn parse(text: &str) -> Self {
        let mut known = Self::default();
        let mut last: Option<&mut Description> = None;
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let parts: Vec<&str> = line.split('\t').collect();
            match (parts.as_slice(), &mut last) {
                (["", "", "", name, ty], Some(description)) => {
                    let variant = description.types.last_mut().and_then(|ty| ty.variants.last_mut());
                    variant.into_iter().for_each(|variant| variant.fields.push(((*name).to_owned(), (*ty).to_owned())));
                }
                (["", "", name], Some(description)) => {
                    let variant = DescribedVariant { name: (*name).to_owned(), fields: Vec::new() };
                    description.types.last_mut().into_iter().for_each(|ty| ty.variants.push(variant.clone()));
                }
                (["", name], Some(description)) => {
                    description.types.push(DescribedType { name: (*name).to_owned(), variants: Vec::new() });
                }
                ([module, version, part, size, root], _) => {
                    let (Ok(version), Ok(size)) = (version.parse(), size.parse()) else {
                        last = None;
                        continue;
                    };
                    let description = Description { size, root: (*root).to_owned(), types: Vec::new() };
                    let known = known.0.entry(((*module).to_owned(), version, (*part).to_owned())).or_default();
                    *known = description;
                    last = Some(known);
                }
                _ => {}
            }
        }
        known
    }
}

/// Explains what has changed, and how the developer can correct it. `next` is the first unused version number. `raised`
/// is the name of a version constant, such as `VERSION`. If the agent does not use `versions!()`, the developer must
/// set that constant to `next`. `recorded` has all earlier descriptions of this part, in the order of their versions.
fn change(
    then: &Description,
    now: &Description,
    recorded: &[(u32, &Description)],
    (next, raised): (u32, &str),
) -> String {
    if then.root.is_empty() || now.root.is_empty() {
        return format!(
            "it took {} bytes, and takes {}. Raise {raised} to {next}; then read earlier states in \
             Agent::upgrade, and earlier commands in Agent::upgrade_command. If the types use `since`, add \
             `versions!();` to the agent instead",
            then.size, now.size
        );
    }
    if now.root != then.root {
        return format!("it was {}, and is {}. {}", then.named(&then.root), now.named(&now.root), other_advice(next));
    }
    let differs = |(then, now): &(&DescribedType, &DescribedType)| then.variants != now.variants;
    let Some((old, new)) = then.types.iter().zip(&now.types).find(differs) else {
        return format!("it took {} bytes, and takes {}. {}", then.size, now.size, other_advice(next));
    };
    let advice = match added(&then.with_names(old), &now.with_names(new)) {
        Some(names) => {
            // If a recorded version already has these names, their attribute was deleted.
            let has_names = |other: &Description| {
                let same_type = other.types.iter().find(|ty| ty.name == old.name);
                let additions = same_type.and_then(|ty| added(&then.with_names(old), &other.with_names(ty)));
                additions.is_some_and(|additions| names.iter().all(|name| additions.contains(name)))
            };
            let since = recorded.iter().find(|(_, other)| has_names(other)).map_or(next, |(version, _)| *version);
            format!("Write `#[since({since})]` before {}", names.join(" and "))
        }
        None => match renamed(old, new) {
            Some((old, new)) => format!("If this is a rename, write `#[was({old:?})]` before `{new}`"),
            None => other_advice(next),
        },
    };
    format!("{} was {}, and is {}. {advice}", new.name, then.body(old), now.body(new))
}

/// The advice for a change that `#[since]` cannot express. That attribute can only add fields and variants.
fn other_advice(next: u32) -> String {
    format!(
        "Change it back, and add new fields and variants with `#[since({next})]`. Or start again with \
         `versions!({next}..)`, and read the earlier versions in Agent::upgrade"
    )
}

fn advice_for_methods(next: u32) -> String {
    format!(
        "Change it back, and add a field or method with `#[since({next})]`; `#[internal]` hides an old method. Or convert \
         the data with `version = {next}` and `impl Upgrade`, as in docs/build/versions.md"
    )
}

/// Returns the names of the added fields and variants, if additions are the only change. Otherwise returns `None`.
fn added(then: &[DescribedVariant], now: &[DescribedVariant]) -> Option<Vec<String>> {
    let mut names = Vec::new();
    let mut left = then.iter().peekable();
    for variant in now {
        match left.next_if(|then| then.name == variant.name) {
            Some(then) => {
                let mut fields = then.fields.iter().peekable();
                for field in &variant.fields {
                    if fields.next_if_eq(&field).is_none() {
                        names.push(format!("`{}`", field.0));
                    }
                }
                if fields.next().is_some() {
                    return None;
                }
            }
            None => match variant.name.strip_suffix(REFUSAL_SUFFIX) {
                Some(method) if then.iter().any(|then| then.name == method) => return None,
                Some(_) => {}
                None => names.push(format!("`{}`", variant.name)),
            },
        }
    }
    (left.next().is_none() && !names.is_empty()).then_some(names)
}

/// If exactly one name of a variant or field was replaced by another one, returns both.
fn renamed<'a>(then: &'a DescribedType, now: &'a DescribedType) -> Option<(&'a str, &'a str)> {
    let names = |ty: &'a DescribedType| -> BTreeSet<&'a str> {
        let variants = ty.variants.iter().filter(|variant| !variant.name.ends_with(REFUSAL_SUFFIX));
        variants
            .flat_map(|variant| variant.fields.iter().map(|(name, _)| name).chain([&variant.name]))
            .map(String::as_str)
            .collect()
    };
    let (then, now) = (names(then), names(now));
    let (&[old], &[new]) = (&Vec::from_iter(&then - &now)[..], &Vec::from_iter(&now - &then)[..]) else { return None };
    [old, new].iter().all(|name| !name.is_empty() && !name.contains(' ')).then_some((old, new))
}

impl Description {
    /// Returns the variants with names in place of placeholders, whose numbers shift if a new field brings a new type.
    fn with_names(&self, ty: &DescribedType) -> Vec<DescribedVariant> {
        let mut variants = ty.variants.clone();
        variants.iter_mut().flat_map(|variant| &mut variant.fields).for_each(|(_, ty)| *ty = self.named(ty));
        variants
    }

    /// Formats a type's fields or variants in Rust syntax, without the type's name.
    fn body(&self, ty: &DescribedType) -> String {
        let variants = ty.variants.iter().filter(|variant| variant.name != PLACEHOLDER).map(
            |DescribedVariant { name, fields }| {
                let name = &name.replace(REFUSAL_SUFFIX, "'s error");
                let is_tuple = fields.iter().all(|(name, _)| name.is_empty());
                let fields: Vec<String> = fields
                    .iter()
                    .map(|(name, ty)| if is_tuple { self.named(ty) } else { format!("{name}: {}", self.named(ty)) })
                    .collect();
                match (fields.is_empty(), is_tuple) {
                    (true, _) if !name.is_empty() => name.clone(),
                    (_, true) => format!("{name}({})", fields.join(", ")),
                    (_, false) if name.is_empty() => format!("{{ {} }}", fields.join(", ")),
                    (_, false) => format!("{name} {{ {} }}", fields.join(", ")),
                }
            },
        );
        let variants: Vec<String> = variants.collect();
        match ty.variants.as_slice() {
            [only] if only.name.is_empty() => variants.concat(),
            _ => format!("{{ {} }}", variants.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests;
