//! Locks and atomic integers that pause the calling thread at random. In the unit tests of `batched-comm`,
//! `rafted-value` and `fleet-workers`, this file replaces the crate's `sync.rs`.
//!
//! A race needs another thread to run between two steps of this thread, and that gap usually lasts a few nanoseconds. A
//! pause before each lock and after each unlock makes the gap thousands of times longer. Only the threads of the tests
//! named `thread_races` pause: see `runs.rs`.

#![allow(dead_code, clippy::unwrap_used, reason = "each crate's tests use only a part of this module")]

pub(crate) mod runs;
pub(crate) mod pauses;

use std::ops::{Deref, DerefMut};
use std::panic::Location;
use std::sync::atomic::{self, Ordering};

use self::pauses::{pause, pause_at};

pub type Mutex<T> = Pausing<parking_lot::Mutex<T>>;
pub type MutexGuard<'a, T> = Guard<parking_lot::MutexGuard<'a, T>>;
pub type RwLock<T> = Pausing<parking_lot::RwLock<T>>;
pub type RwLockReadGuard<'a, T> = Guard<parking_lot::RwLockReadGuard<'a, T>>;

/// A lock or an atomic integer that may pause before each use.
#[derive(Debug, Default)]
pub struct Pausing<T>(T);

impl<T> Deref for Pausing<T> {
    type Target = T;

    #[track_caller]
    fn deref(&self) -> &T {
        pause();
        &self.0
    }
}

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    #[track_caller]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        Guard::new(self.deref().lock())
    }
}

impl<T> RwLock<T> {
    pub const fn new(value: T) -> Self {
        Self(parking_lot::RwLock::new(value))
    }

    #[track_caller]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        Guard::new(self.deref().read())
    }

    #[track_caller]
    pub fn read_recursive(&self) -> RwLockReadGuard<'_, T> {
        Guard::new(self.deref().read_recursive())
    }

    #[track_caller]
    pub fn write(&self) -> Guard<parking_lot::RwLockWriteGuard<'_, T>> {
        Guard::new(self.deref().write())
    }
}

/// The guard of a lock. It may pause after it has released the lock.
pub struct Guard<G> {
    guard: G,
    /// This is the last field, so it is dropped after `guard`.
    _unlocked: PauseOnDrop,
}

struct PauseOnDrop(&'static Location<'static>);

impl Drop for PauseOnDrop {
    fn drop(&mut self) {
        pause_at(self.0);
    }
}

impl<G> Guard<G> {
    #[track_caller]
    fn new(guard: G) -> Self {
        Self { guard, _unlocked: PauseOnDrop(Location::caller()) }
    }
}

impl<G: Deref> Deref for Guard<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for Guard<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

macro_rules! atomics {
    ($($name:ident($value:ty)),*) => {$(
        pub type $name = Pausing<atomic::$name>;

        impl $name {
            pub const fn new(value: $value) -> Self {
                Self(atomic::$name::new(value))
            }

            /// Reads the value, and may pause both before and after the read. During the second pause, another thread
            /// can change the value, so that the caller acts on an outdated one.
            #[track_caller]
            pub fn load(&self, order: Ordering) -> $value {
                let value = self.deref().load(order);
                pause();
                value
            }
        }

        impl From<$value> for $name {
            fn from(value: $value) -> Self {
                Self::new(value)
            }
        }
    )*};
}

atomics!(AtomicBool(bool), AtomicU32(u32), AtomicU64(u64), AtomicUsize(usize));
