//! Keeps new fields at their defaults until the shard uses their version. Before that, some replicas may run an older
//! program, which cannot set them.
//!
//! Each write is checked at once, because a key may move or be parked before the new version begins. The command's own
//! version does not matter: a late command of an old client must keep the fields that newer commands have set.

use rafted_value::Context;
use rafted_value::versioned_types::ConversionError;

use super::version::schema_of;
use crate::keyed_value::{KeyedValue, Next};

/// Resets the fields of the next value that the shard's version does not have.
pub(super) fn reset<K: KeyedValue>(context: &Context<'_>, next: &mut Next<K>) {
    let (Some(versions), Next::Set(value)) = (K::VERSIONS, next) else { return };
    let in_use = context.version_in_use().and_then(schema_of).unwrap_or(K::VERSION);
    let (part, schema) = (versions.parts.state, in_use.max(versions.parts.oldest));
    if schema >= part.facts().changed {
        return;
    }
    let Err(ConversionError::TooOld { member, .. }) = part.write(schema, value) else { return };
    match part.write_lossy(schema, value).and_then(|bytes| part.read(schema, &bytes)) {
        Ok(older) => {
            *value = older;
            context.report_reset(Ok(member));
        }
        // The older program's result is unknown. A refusal could drop a write that it has acknowledged.
        Err(error) => context.report_reset(Err(error.to_string())),
    }
}
