//! Finds the changed defaults that would change stored data.
//!
//! A runner writes all fields, so only the data from before a field's addition depends on its default. The default of
//! any other field may change freely.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Recorded;
use crate::versions::layout::same_objects;

/// The default of a field in one version, or a part of it. This is a stored form.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct FieldDefault {
    version: u32,
    /// The position of the field's object in the layout of that version.
    owner: usize,
    /// The field's stored name.
    member: String,
    /// The field's name in the source, with that of its class.
    name: String,
    /// A path within the default. Each field of a model is a part of its own, because the model may gain fields.
    part: String,
    value: String,
    /// Whether data of this version may lack the field. The mark outlasts the record of the program without the field.
    #[serde(default)]
    is_new: bool,
}

/// Returns a sentence for each new field whose default differs from the last recorded one. Also marks the new fields.
pub(super) fn changed_defaults(earlier: &[Recorded], now: &mut Recorded) -> BTreeSet<String> {
    if now.defaults.is_empty() {
        // An earlier SDK describes no defaults. A rollback to it must not erase their record.
        let same = earlier.iter().find(|then| then.program == now.program);
        now.defaults = same.map(|then| then.defaults.clone()).unwrap_or_default();
        return BTreeSet::new();
    }
    let mut last_values = BTreeMap::new();
    for then in earlier {
        let recorded = BTreeMap::from_iter(
            then.defaults.iter().map(|one| ((one.version, one.owner, one.member.as_str(), one.part.as_str()), one)),
        );
        for (version, old) in then.program.layouts() {
            let Some(new) = now.program.layout(version) else { continue };
            for (old_owner, owner) in same_objects(old, new) {
                let fields = now.defaults.iter_mut().enumerate();
                for (at, field) in fields.filter(|(_, field)| (field.version, field.owner) == (version, owner)) {
                    let was = recorded.get(&(version, old_owner, field.member.as_str(), field.part.as_str())).copied();
                    let was_missing = old.get(old_owner).is_some_and(|object| !object.has(&field.member));
                    field.is_new |= was_missing || was.is_some_and(|was| was.is_new);
                    last_values.extend(was.map(|was| (at, was.value.as_str())));
                }
            }
        }
    }
    let next = now.program.next_version();
    let describe = |(at, was): (usize, &str)| {
        let field = now.defaults.get(at).filter(|field| field.is_new && field.value != was)?;
        let FieldDefault { name, part, value, .. } = field;
        Some(format!(
            "the default of `{name}{part}` was {was}, and is {value}, which would change the data from before this \
             field. Restore the default, and set the new value in a constructor or command. Or first store the old \
             one: run the class with it and with `version={next}`, run `ctl convert`, and then add `oldest={next}`"
        ))
    };
    last_values.into_iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::super::TypeRecord;
    use crate::manifest::Manifest;

    /// Returns an app whose class has these fields. A default of `None` stands for an SDK that describes none.
    fn app(version: u32, fields: &[(&str, Option<u32>)]) -> Manifest {
        let members = Map::from_iter(fields.iter().map(|(name, _)| ((*name).to_owned(), json!(0))));
        let defaults = Vec::from_iter(fields.iter().filter_map(|(name, default)| {
            let value = (*default)?.to_string();
            Some(json!({"version": version, "owner": 1, "member": name, "name": name, "part": "", "value": value}))
        }));
        let layout = json!([{"kind": "int"}, {"kind": "object", "members": members}]);
        let versions = json!({"oldest": version, "layouts": [layout], "defaults": defaults});
        let manifest = json!({"protocol": 1, "modules": [{"name": "till", "versions": versions}]});
        Manifest::parse(manifest.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn only_the_default_of_a_new_field_must_stay() {
        let directory = tempfile::tempdir().unwrap();
        let start = |version, fields: &[_]| TypeRecord::check(&app(version, fields), directory.path())?.store();
        start(1, &[("a", None)]).unwrap();
        start(1, &[("a", None), ("b", None)]).unwrap();
        start(1, &[("a", Some(1)), ("b", Some(5))]).unwrap();
        start(1, &[("a", Some(2)), ("b", Some(5))]).unwrap();
        for rollback in [&[("a", Some(1)), ("b", Some(5))][..], &[("a", None), ("b", None)], &[("a", Some(1))]] {
            start(1, rollback).unwrap();
            let error = start(1, &[("a", Some(1)), ("b", Some(7))]).unwrap_err();
            assert!(error.contains("the default of `b` was 5, and is 7") && error.contains("`oldest=2`"), "{error}");
        }
        start(2, &[("a", Some(1)), ("b", Some(5))]).unwrap();
        start(2, &[("a", Some(1)), ("b", Some(7))]).unwrap();
    }

    #[test]
    fn a_field_stays_new_when_the_record_drops_its_oldest_programs() {
        let directory = tempfile::tempdir().unwrap();
        let start = |fields: &[_]| TypeRecord::check(&app(1, fields), directory.path())?.store();
        let names = Vec::from_iter((0..40).map(|number| format!("f{number}")));
        let mut fields = Vec::new();
        for name in &names {
            fields.push((name.as_str(), Some(0)));
            start(&fields).unwrap();
        }
        fields[1].1 = Some(1);
        assert!(start(&fields).unwrap_err().contains("the default of `f1` was 0"));
    }

    #[test]
    fn an_app_whose_types_cannot_be_recorded_does_not_start() {
        let directory = tempfile::tempdir().unwrap();
        let record = TypeRecord::check(&app(1, &[]), &directory.path().join("missing")).unwrap();
        assert!(record.store().unwrap_err().contains("cannot be recorded"));
    }
}
