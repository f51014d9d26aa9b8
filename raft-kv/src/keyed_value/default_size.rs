//! Recognizes a value that does not implement `KeyedValue::size`. The default result cannot show that: a type's own
//! result may be the same number. Nor may the default change, because snapshots contain it, and commands may read it.

use std::cell::Cell;

thread_local! {
    static WAS_USED: Cell<bool> = const { Cell::new(false) };
}

/// The default of `KeyedValue::size`.
pub(super) fn default_size<K>() -> u64 {
    WAS_USED.set(true);
    size_of::<K>() as u64
}

/// Whether `size` returns the result of [`default_size`].
pub(crate) fn is_default_size<K>(size: impl FnOnce() -> u64) -> bool {
    WAS_USED.set(false);
    size() == size_of::<K>() as u64 && WAS_USED.get()
}
