//! Refuses a value with a `usize` that is too large to store. Such a value would make all snapshots and moves of its
//! shard fail. The check encodes the value, so it runs only for types that have a `usize` or `isize`.

use std::sync::OnceLock;

use rafted_value::versioned_types::{ConversionError, Detail, describe};
use rafted_value::{Context, encode};

use super::rules::EntryRules;
use super::version::{declared, oldest_declared, schema_in};
use crate::keyed_value::{KeyedValue, Next};

#[derive(Debug, Clone, Default)]
pub(super) struct SizeCheck {
    /// Describing a type is slow, so this is computed once, at the first write.
    has_sizes: OnceLock<bool>,
}

impl SizeCheck {
    fn has_sizes<K: KeyedValue>() -> bool {
        let older = (oldest_declared::<K>()..K::VERSION)
            .filter_map(|schema| Some(declared::<K, K>(schema)?.describe(schema, Detail::Full)));
        let mut texts = std::iter::once_with(describe::<K>).chain(older).map(|ty| ty.stored());
        texts.any(|ty| ty.contains("usize") || ty.contains("isize"))
    }

    /// Panics if the next value cannot be stored. Like a panic in the value's own code, this fails only one command.
    pub(super) fn assert_storable<K: KeyedValue>(&self, context: &Context<'_>, next: &Next<K>) {
        let Next::Set(value) = next else { return };
        let is_checked = !K::IS_BUILT_IN && EntryRules::of(context).checks_sizes;
        if !is_checked || !*self.has_sizes.get_or_init(Self::has_sizes::<K>) {
            return;
        }
        // Use the command's version, so that the command fails again in a later program that has a larger type.
        let schema = schema_in::<K>(context);
        let error = match declared::<K, K>(schema) {
            Some(part) => part.write_lossy(schema, value).err(),
            None => encode(value).err().map(ConversionError::Wire),
        };
        if let Some(ConversionError::Wire(error)) = error {
            panic!("the new value cannot be stored, so the key is unchanged: {}", error.reason);
        }
    }
}
