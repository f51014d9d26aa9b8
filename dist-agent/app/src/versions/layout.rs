//! Finds the stored data that a new program would lose or misread.
//!
//! A *layout* lists the stored types of one version of a module. The types refer to each other by position, and the
//! last one is the module. Unlike in Rust, a version may gain members, because older programs keep unknown ones. It
//! may not gain variants: older programs cannot read them, and a hold only stops data that needs a new version.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// One type of a layout. This is a stored form.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Type {
    /// `object`, `collections`, `methods`, `union`, `constant` and `any` have rules. Other kinds must stay equal.
    kind: String,
    /// The name in the source, or the JSON of a constant.
    name: String,
    members: BTreeMap<String, usize>,
    /// The members without a default.
    required: Vec<String>,
    /// The members that a function converts to this version.
    changed: Vec<String>,
}

impl Type {
    pub(super) fn has(&self, member: &str) -> bool {
        self.members.contains_key(member)
    }
}

/// The rules of one comparison.
#[derive(Clone, Copy)]
pub(super) struct Rules {
    /// Whether members and variants may be missing, because a rollback has already dropped them.
    pub(super) allows_missing: bool,
    /// Whether a type may gain variants.
    pub(super) allows_new_variants: bool,
    /// Whether both programs still convert data to this version.
    pub(super) compares_conversions: bool,
    /// The version for a new mark.
    pub(super) next: u32,
}

/// The differences within two types, or `None` if the types themselves differ.
type Found = Option<BTreeSet<String>>;

/// Returns one sentence for each harmful difference, with the mark to add.
pub(super) fn differences(then: &[Type], now: &[Type], rules: Rules) -> BTreeSet<String> {
    let mut comparison = Comparison { then, now, rules, seen: BTreeMap::new() };
    let found = comparison.compare(then.len().saturating_sub(1), now.len().saturating_sub(1));
    found.unwrap_or_else(|| BTreeSet::from(["its types are invalid: install the node's SDK".to_owned()]))
}

/// Returns the positions of each old object, and of a new one that reads its data.
pub(super) fn same_objects(then: &[Type], now: &[Type]) -> Vec<(usize, usize)> {
    let rules = Rules { allows_missing: true, allows_new_variants: true, compares_conversions: false, next: 0 };
    let mut comparison = Comparison { then, now, rules, seen: BTreeMap::new() };
    comparison.compare(then.len().saturating_sub(1), now.len().saturating_sub(1));
    let is_object = |layout: &[Type], position: usize| layout.get(position).is_some_and(|ty| ty.kind == "object");
    let fitting = comparison.seen.into_iter().filter(|(_, found)| found.as_ref().is_some_and(BTreeSet::is_empty));
    fitting.map(|(pair, _)| pair).filter(|(old, new)| is_object(then, *old) && is_object(now, *new)).collect()
}

struct Comparison<'a> {
    then: &'a [Type],
    now: &'a [Type],
    rules: Rules,
    seen: BTreeMap<(usize, usize), Found>,
}

impl Comparison<'_> {
    fn compare(&mut self, then: usize, now: usize) -> Found {
        if let Some(found) = self.seen.get(&(then, now)) {
            return found.clone();
        }
        let (old_types, new_types) = (self.then, self.now);
        let (old, new) = (old_types.get(then)?, new_types.get(now)?);
        // A recursive type finds this entry.
        self.seen.insert((then, now), Some(BTreeSet::new()));
        let found = match (old.kind.as_str(), new.kind.as_str()) {
            (_, "any") => Some(BTreeSet::new()),
            ("any", _) => self.rules.allows_missing.then(BTreeSet::new),
            ("union", _) | (_, "union") => self.variants(&variants(old, then), &variants(new, now)),
            (one, other) if one != other => None,
            ("constant", _) => (old.name == new.name).then(BTreeSet::new),
            ("object" | "collections" | "methods", _) => Some(self.members(old, new)),
            _ => self.parts(old, new),
        };
        self.seen.insert((then, now), found.clone());
        found
    }

    /// Each old variant needs a new one that reads it.
    fn variants(&mut self, old: &[usize], new: &[usize]) -> Found {
        if new.len() > old.len() && !self.rules.allows_new_variants {
            return None;
        }
        let (mut lines, mut kept) = (BTreeSet::new(), 0);
        for &then in old {
            let mut candidates = new.to_vec();
            candidates.retain(|&now| name(self.now, now) == name(self.then, then));
            if candidates.is_empty() {
                // Only a variant with a new name can be the renamed one.
                candidates = new.to_vec();
                candidates.retain(|&now| old.iter().all(|&other| name(self.then, other) != name(self.now, now)));
            }
            let closest = candidates.into_iter().filter_map(|now| self.compare(then, now)).min_by_key(BTreeSet::len);
            kept += usize::from(closest.is_some());
            lines.extend(closest.unwrap_or_default());
        }
        (kept == old.len() || (self.rules.allows_missing && kept > 0)).then_some(lines)
    }

    fn parts(&mut self, old: &Type, new: &Type) -> Found {
        let mut lines = BTreeSet::new();
        for (part, then) in &old.members {
            let now = *new.members.get(part)?;
            let found = if part == "key" { self.keys(*then, now) } else { self.compare(*then, now) };
            match found {
                None if part == "key" => lines.extend([format!(
                    "a map of {} had keys of type {}, which cannot change. Add another map, and move the entries",
                    new.name,
                    name(self.then, *then)
                )]),
                found => lines.extend(found?),
            }
        }
        (old.members.len() == new.members.len()).then_some(lines)
    }

    /// The key of a map may gain variants, because it cannot have a mark.
    fn keys(&self, then: usize, now: usize) -> Found {
        let rules = Rules { allows_new_variants: true, ..self.rules };
        let mut comparison = Comparison { then: self.then, now: self.now, rules, seen: BTreeMap::new() };
        comparison.compare(then, now)
    }

    fn members(&mut self, old: &Type, new: &Type) -> BTreeSet<String> {
        let Rules { allows_missing, compares_conversions, next, .. } = self.rules;
        let (owner, at) = (&new.name, if new.kind == "methods" { "@" } else { "" });
        // Data with both unknown and missing members is unreadable, because a rename cannot be ruled out.
        let may_be_renamed =
            new.kind != "methods" && new.members.keys().any(|member| !old.members.contains_key(member));
        let mut lines = BTreeSet::new();
        for (member, &then) in &old.members {
            let Some(&now) = new.members.get(member) else {
                if !allows_missing || may_be_renamed {
                    lines.insert(format!(
                        "`{owner}.{member}` is missing. If you have renamed it, mark it with `{at}Was({member:?})`. \
                         Otherwise put it back, and mark it with `{at}Removed({next})`"
                    ));
                }
                continue;
            };
            match self.compare(then, now) {
                Some(found) => lines.extend(found),
                None => lines.extend([format!("`{owner}.{member}` {}", self.retyped(new, then, now))]),
            }
            if compares_conversions && old.changed.contains(member) != new.changed.contains(member) {
                lines.insert(format!(
                    "`{owner}.{member}` has gained or lost a `Changed` for a version that has already run. Keep each \
                     old mark, and give a new one the number {next}"
                ));
            }
        }
        let required = new.required.iter().filter(|member| !allows_missing && !old.required.contains(member));
        lines.extend(required.map(|member| format!("old data may lack `{owner}.{member}`. Give it a default")));
        lines
    }

    fn retyped(&self, owner: &Type, then: usize, now: usize) -> String {
        let (was, is, next) = (name(self.then, then), name(self.now, now), self.rules.next);
        let is_other_kind = self.then.get(then).map(|ty| &ty.kind) != self.now.get(now).map(|ty| &ty.kind);
        if owner.kind == "collections" && is_other_kind {
            "was another kind of collection. Change it back, add a new collection, and move the rows".to_owned()
        } else if was == is {
            format!("has the type {is}, which has changed. Keep a copy of it, and write `Changed({next}, old=COPY)`")
        } else {
            format!("was {was}, and is {is}. Mark it with `Changed({next}, old={was})`")
        }
    }
}

fn variants(ty: &Type, position: usize) -> Vec<usize> {
    if ty.kind == "union" { ty.members.values().copied().collect() } else { vec![position] }
}

fn name(layout: &[Type], position: usize) -> &str {
    layout.get(position).map_or("", |ty| ty.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a layout whose types are 0: int, 1: str, 2: their union, and 3: an object with these properties.
    fn layout(properties: &str) -> Vec<Type> {
        let plain = r#"{"kind":"int","name":"int"}, {"kind":"str","name":"str"}"#;
        let union = r#"{"kind":"union","name":"int | str","members":{"0":0,"1":1}}"#;
        serde_json::from_str(&format!(r#"[{plain},{union},{{"kind":"object","name":"A","members":{properties}}}]"#))
            .unwrap()
    }

    #[test]
    fn only_new_members_pass_without_a_mark() {
        let cases = [
            (r#"{"x":0,"next":3}"#, r#"{"x":0,"next":3,"y":2}"#, ""),
            (r#"{"x":0}"#, r#"{"x":2}"#, "`Changed(2, old=int)`"),
            (r#"{"x":0}"#, r#"{"y":0}"#, r#"`Was("x")`"#),
            (r#"{"x":0}"#, r#"{"x":1}"#, "`Changed(2, old=int)`"),
            (r#"{"x":2}"#, r#"{"x":1}"#, "`Changed(2, old=int | str)`"),
            ("{}", r#"{"x":0},"required":["x"]"#, "Give it a default"),
            (r#"{"x":0}"#, r#"{"x":0},"changed":["x"]"#, "has already run"),
        ];
        for (then, now, advice) in cases {
            let rules =
                Rules { allows_missing: false, allows_new_variants: false, compares_conversions: true, next: 2 };
            let text = String::from_iter(differences(&layout(then), &layout(now), rules));
            assert!(text.contains(advice) && text.is_empty() == advice.is_empty(), "{then} to {now}: {text}");
        }
    }
}
