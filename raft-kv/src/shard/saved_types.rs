//! Describes the types of a backup, compares them with those of this program, and converts saved values.

use rafted_value::versioned_types::{Detail, Record, describe};

use super::version::{oldest_declared, reads_schema};
use crate::keyed_value::KeyedValue;

/// Describes the values and the remembered replies in all versions up to `schema`. A backup has no commands.
pub(super) fn described<K: KeyedValue>(schema: u32) -> Record {
    let mut record = Record::default();
    for at in oldest_declared::<K>()..=schema {
        let (state, reply) = match K::VERSIONS {
            Some(all) => (all.parts.state.describe(at, Detail::Full), all.parts.reply.describe(at, Detail::Full)),
            None => (describe::<K>(), describe::<K::Reply>()),
        };
        record.insert(K::NAME, at, "state", state);
        record.insert(K::NAME, at, "reply", reply);
    }
    record
}

/// Fails if this program would misread a page that has this version and these types.
pub(crate) fn check_saved_types<K: KeyedValue>(schema: u32, types: &str) -> Result<(), String> {
    let (name, oldest, newest) = (K::NAME, oldest_declared::<K>(), K::VERSION);
    if !reads_schema::<K>(schema) {
        return Err(format!(
            "it has version {schema} of the type {name}, but this program has the versions {oldest} to {newest}: use \
             a program that reads version {schema}"
        ));
    }
    let conflicts = described::<K>(newest).conflicts_with(&Record::parse(types));
    let harmful = conflicts.iter().filter(|conflict| !conflict.difference.is_harmless());
    let lines = Vec::from_iter(harmful.map(|conflict| format!("\n- {conflict}."))).concat();
    if lines.is_empty() {
        return Ok(());
    }
    Err(format!(
        "the type {name} has changed without a new version. Mark each change, and write `versions!();` in the type's \
         `impl`:{lines}"
    ))
}
