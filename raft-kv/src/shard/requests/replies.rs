//! Encodes the replies that a key remembers. A reply may outlive the version of its type, so a header names that
//! version ([`mark_reply`]). A reply without this header counts as version 1.

use std::sync::Arc;

use rafted_value::versioned_types::FIRST_VERSION;
use rafted_value::{Context, Wire, decode, encode_to_vec, mark_reply, unmark_reply};

use crate::keyed_value::KeyedValue;
use crate::shard::rules::EntryRules;
use crate::shard::version::{declared, oldest_declared, reads_schema, schema_in};

/// Encodes a reply in the version of its command, as the replicas with an older program do.
pub(super) fn write<K: KeyedValue, R: Wire>(context: &Context<'_>, reply: &R) -> Option<Arc<[u8]>> {
    let (schema, oldest) = (schema_in::<K>(context), oldest_declared::<K>());
    let bytes = match declared::<K, R>(schema.max(oldest)) {
        Some(part) => part.write_lossy(schema.max(oldest), reply).ok()?,
        None => encode_to_vec(reply).ok()?,
    };
    let has_header = !K::IS_BUILT_IN
        && (schema > FIRST_VERSION || unmark_reply(&bytes).is_some())
        && (schema > oldest || EntryRules::of(context).marks_replies);
    Some(if has_header { mark_reply(schema, &bytes).into() } else { bytes.into() })
}

/// Returns `None` if this program cannot read the reply.
pub(super) fn read<K: KeyedValue>(bytes: &[u8]) -> Option<K::Reply> {
    if K::VERSIONS.is_none() {
        return decode(bytes).ok();
    }
    let schema = unmark_reply(bytes).map_or(FIRST_VERSION, |(schema, _)| schema);
    // An `OlderForm` does not change the type of replies.
    let schema = reads_schema::<K>(schema).then_some(schema.max(oldest_declared::<K>()))?;
    declared::<K, K::Reply>(schema).map_or_else(|| decode(bytes).ok(), |part| part.read(schema, bytes).ok())
}
