//! The version of a shard's commands and snapshots. Its upper bits are the shard's own *format* (`forms.rs`). Its lower
//! bits are the *schema*: the version of the user's value type.

use rafted_value::error::NotHappened;
use rafted_value::versioned_types::Part;
use rafted_value::{Context, UpgradeError};

use crate::forms::{FIRST_FORMAT, FORMAT};
use crate::keyed_value::{KeyedValue, OlderForm, OlderForms};

pub(super) const SCHEMA_BITS: u32 = 16;
pub(super) const SCHEMA_MASK: u32 = (1 << SCHEMA_BITS) - 1;

/// Returns the [`KeyedValue::VERSION`] with which the current command or timeout was written. After you have published
/// a program that uses some version, do not change that version's behaviour: all later programs must compute the same
/// results for its commands and timeouts.
pub fn written_version(context: &Context<'_>) -> u32 {
    context.written_version().unwrap_or(0) & SCHEMA_MASK
}

pub(super) const fn join(format: u32, schema: u32) -> u32 {
    (format << SCHEMA_BITS) | (schema & SCHEMA_MASK)
}

pub(super) fn format_of(version: u32) -> u32 {
    version >> SCHEMA_BITS
}

/// Returns `None` if this program cannot read the version's format.
pub(super) fn schema_of(version: u32) -> Option<u32> {
    (FIRST_FORMAT..=FORMAT).contains(&format_of(version)).then_some(version & SCHEMA_MASK)
}

/// Whether the current command has the format `since`, or a later one.
pub(crate) fn has_format(context: &Context<'_>, since: u32) -> bool {
    context.written_version().is_none_or(|version| format_of(version) >= since)
}

/// Returns the schema in which the shard writes its values now.
pub(super) fn schema_in<K: KeyedValue>(context: &Context<'_>) -> u32 {
    context.written_version().and_then(schema_of).unwrap_or(K::VERSION)
}

/// Whether this program can read values that were written with this schema.
pub(crate) fn reads_schema<K: KeyedValue>(schema: u32) -> bool {
    (oldest_declared::<K>()..=K::VERSION).contains(&schema) || K::older(schema, IsKnown)
}

/// Returns the oldest schema that needs no `OlderForm`.
pub(super) fn oldest_declared<K: KeyedValue>() -> u32 {
    K::VERSIONS.map_or(K::VERSION, |versions| versions.parts.oldest)
}

/// If `schema` is an older one that `versions!` covers, returns the conversions of `T`. `declaring.rs` lists the types.
pub(super) fn declared<K: KeyedValue, T: 'static>(schema: u32) -> Option<Part<T>> {
    K::VERSIONS.filter(|versions| (versions.parts.oldest..K::VERSION).contains(&schema))?.part()
}

/// If a shard has refused a version of the user's type, returns the error with that type's own numbers.
pub(crate) fn in_users_versions(mut refusal: NotHappened) -> NotHappened {
    if let NotHappened::VersionNotReadable { version, readable, .. } = &mut refusal
        && readable.is_none_or(|readable| readable & SCHEMA_MASK != *version & SCHEMA_MASK)
    {
        (*version, *readable) = (*version & SCHEMA_MASK, readable.map(|readable| readable & SCHEMA_MASK));
    }
    refusal
}

pub(super) fn unknown<K: KeyedValue>(version: u32) -> UpgradeError {
    UpgradeError::UnknownVersion { found: version, known: join(FORMAT, K::VERSION) }
}

struct IsKnown;

impl<K: KeyedValue> OlderForms<K> for IsKnown {
    type Found = bool;

    fn form<O: OlderForm<K>>(self) -> bool {
        true
    }

    fn unknown(self) -> bool {
        false
    }
}
