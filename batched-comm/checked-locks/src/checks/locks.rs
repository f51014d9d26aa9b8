//! Wrappers around the locks of `parking_lot`, with the same methods. They report each use to `order.rs`.

#![allow(missing_docs, reason = "`parking_lot` documents the methods")]

use std::any::type_name;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use parking_lot::WaitTimeoutResult;

use super::order::{Access, Held, Identity};

pub type MutexGuard<'a, T> = Guard<parking_lot::MutexGuard<'a, T>>;
pub type RwLockReadGuard<'a, T> = Guard<parking_lot::RwLockReadGuard<'a, T>>;
pub type RwLockWriteGuard<'a, T> = Guard<parking_lot::RwLockWriteGuard<'a, T>>;

macro_rules! locks {
    ($($name:ident),*) => {$(
        /// A lock whose uses are checked.
        pub struct $name<T: ?Sized> {
            identity: Identity,
            inner: parking_lot::$name<T>,
        }

        impl<T> $name<T> {
            #[track_caller]
            pub const fn new(value: T) -> Self {
                Self { identity: Identity::new(false), inner: parking_lot::$name::new(value) }
            }

            pub fn into_inner(self) -> T {
                self.inner.into_inner()
            }
        }

        impl<T: ?Sized> $name<T> {
            pub fn get_mut(&mut self) -> &mut T {
                self.inner.get_mut()
            }

            #[track_caller]
            fn enter(&self, access: Access) -> Held {
                self.identity.enter(type_name::<T>(), access)
            }
        }

        impl<T: Default> Default for $name<T> {
            #[track_caller]
            fn default() -> Self {
                Self::new(T::default())
            }
        }

        impl<T> From<T> for $name<T> {
            #[track_caller]
            fn from(value: T) -> Self {
                Self::new(value)
            }
        }

        impl<T: ?Sized + fmt::Debug> fmt::Debug for $name<T> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.inner.fmt(f)
            }
        }
    )*};
}

locks!(Mutex, RwLock);

/// Creates a lock that may be held while its thread waits for the disk. No async task may take it.
#[track_caller]
pub const fn waits_for_disk<T>(value: T) -> Mutex<T> {
    Mutex { identity: Identity::new(true), inner: parking_lot::Mutex::new(value) }
}

/// Like [`waits_for_disk`], for a lock that several threads may share.
#[track_caller]
pub const fn shared_waits_for_disk<T>(value: T) -> RwLock<T> {
    RwLock { identity: Identity::new(true), inner: parking_lot::RwLock::new(value) }
}

impl<T: ?Sized> Mutex<T> {
    #[track_caller]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        Guard { _held: self.enter(Access::Waiting), guard: self.inner.lock() }
    }

    #[track_caller]
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        Some(Guard { _held: self.enter(Access::Trying), guard: self.inner.try_lock()? })
    }
}

impl<T: ?Sized> RwLock<T> {
    #[track_caller]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        Guard { _held: self.enter(Access::Waiting), guard: self.inner.read() }
    }

    #[track_caller]
    pub fn read_recursive(&self) -> RwLockReadGuard<'_, T> {
        Guard { _held: self.enter(Access::Recursive), guard: self.inner.read_recursive() }
    }

    #[track_caller]
    pub fn try_read(&self) -> Option<RwLockReadGuard<'_, T>> {
        Some(Guard { _held: self.enter(Access::Trying), guard: self.inner.try_read()? })
    }

    #[track_caller]
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        Guard { _held: self.enter(Access::Waiting), guard: self.inner.write() }
    }

    #[track_caller]
    pub fn try_write_for(&self, timeout: Duration) -> Option<RwLockWriteGuard<'_, T>> {
        Some(Guard { _held: self.enter(Access::Waiting), guard: self.inner.try_write_for(timeout)? })
    }

    pub fn is_locked_exclusive(&self) -> bool {
        self.inner.is_locked_exclusive()
    }
}

/// The guard of a lock.
#[must_use = "the lock is released when its guard is dropped"]
#[clippy::has_significant_drop]
pub struct Guard<G> {
    guard: G,
    /// This is the last field, so the thread pauses after it has released the lock.
    _held: Held,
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

impl<G: fmt::Debug> fmt::Debug for Guard<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.guard.fmt(f)
    }
}

/// A condition variable for [`Mutex`].
#[derive(Debug, Default)]
pub struct Condvar(parking_lot::Condvar);

impl Condvar {
    pub const fn new() -> Condvar {
        Condvar(parking_lot::Condvar::new())
    }

    pub fn notify_one(&self) -> bool {
        self.0.notify_one()
    }

    pub fn notify_all(&self) -> usize {
        self.0.notify_all()
    }

    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.0.wait(&mut guard.guard);
    }

    pub fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) -> WaitTimeoutResult {
        self.0.wait_for(&mut guard.guard, timeout)
    }

    pub fn wait_until<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: Instant) -> WaitTimeoutResult {
        self.0.wait_until(&mut guard.guard, deadline)
    }

    pub fn wait_while<T>(&self, guard: &mut MutexGuard<'_, T>, condition: impl FnMut(&mut T) -> bool) {
        self.0.wait_while(&mut guard.guard, condition);
    }

    pub fn wait_while_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        condition: impl FnMut(&mut T) -> bool,
        timeout: Duration,
    ) -> WaitTimeoutResult {
        self.0.wait_while_for(&mut guard.guard, condition, timeout)
    }
}
