//! The locks and atomic integers without checks. `checks.rs` has the same names for tests.

pub use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};

pub use parking_lot::{Condvar, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Creates a lock that may be held while its thread waits for the disk. No async task may take it.
pub const fn waits_for_disk<T>(value: T) -> Mutex<T> {
    Mutex::new(value)
}

/// Like [`waits_for_disk`], for a lock that several threads may share.
pub const fn shared_waits_for_disk<T>(value: T) -> RwLock<T> {
    RwLock::new(value)
}

/// Declares that this thread is about to wait for the disk. It may hold only locks from [`waits_for_disk`].
#[inline]
pub fn blocking() {}
