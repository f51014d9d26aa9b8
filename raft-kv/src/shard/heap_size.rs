//! Measures the strings and lists of a value that does not implement `KeyedValue::size`, by encoding the value.
//!
//! A value is measured when it is created, read from a snapshot or moved, and at each write while it is small. A write
//! to a large value only marks its size as *outdated*, and a later tick measures it.
//!
//! These sizes are never stored, and may differ between replicas for a while. No command's result may depend on them.

use std::ops::Bound::{Excluded, Unbounded};
use std::panic::{AssertUnwindSafe, catch_unwind};

use imbl::OrdSet;
use rafted_value::versioned_types::wire::{encoded_size, with_encoded};

use super::archive::Key;
use crate::keyed_value::{KeyedValue, is_default_size};

/// A value with more bytes than this is large.
pub(super) const MAX_SMALL_BYTES: u64 = 512;
/// A tick measures no further value after this many bytes, because commands wait meanwhile.
pub(super) const MEASURED_BYTES_PER_TICK: u64 = 4 << 20;

/// The encoded size of the data behind a value's pointers. It fits into the padding of a record.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct HeapSize(u32);

impl HeapSize {
    /// Returns 0 if the value reports its own size. A type that parks must do so, because parking stores the sizes.
    pub(super) fn of<K: KeyedValue>(value: &K) -> Self {
        if K::IS_BUILT_IN || K::PARKS || !std::mem::needs_drop::<K>() {
            return Self(0);
        }
        let measure = || is_default_size::<K>(|| value.size()).then(|| with_encoded(value, <[u8]>::len).ok())?;
        // The encoding may run user code. Its failure must not fail a command, which other replicas may run.
        let bytes = catch_unwind(AssertUnwindSafe(measure)).ok().flatten().unwrap_or(0);
        Self(u32::try_from(bytes.saturating_sub(encoded_size::<K>())).unwrap_or(u32::MAX))
    }

    pub(super) fn bytes(self) -> u64 {
        self.0.into()
    }

    pub(super) fn is_large(self) -> bool {
        self.bytes() > MAX_SMALL_BYTES
    }
}

/// The keys whose sizes are outdated.
#[derive(Debug, Clone, Default)]
pub(super) struct OutdatedSizes {
    keys: OrdSet<Key>,
    last_taken: Option<Key>,
}

impl OutdatedSizes {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn insert(&mut self, key: &str) {
        if !self.keys.contains(key) {
            self.keys.insert(Key::new(key));
        }
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.keys.remove(key);
    }

    /// Removes the next key. The keys take turns, so that busy keys cannot starve the others.
    pub(super) fn take(&mut self) -> Option<Key> {
        let after = self.last_taken.as_ref().map(Key::as_str).map_or(Unbounded, Excluded);
        let key = self.keys.range::<_, str>((after, Unbounded)).next().or(self.keys.get_min())?.clone();
        self.remove(key.as_str());
        self.last_taken = Some(key.clone());
        Some(key)
    }
}
