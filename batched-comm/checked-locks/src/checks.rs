//! The locks and atomic integers for tests. They check the order of locks, and pause at random.
//!
//! A race needs another thread to run between two steps of this thread, and that gap usually lasts a few nanoseconds. A
//! pause before each lock and after each unlock makes the gap thousands of times longer. Only the threads of the tests
//! named `thread_races` pause: see [`runs`].

pub mod runs;
mod atomics;
mod locks;
mod order;
pub mod pauses;

pub use atomics::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
pub use locks::{
    Condvar, Guard, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, shared_waits_for_disk, waits_for_disk,
};
pub use order::blocking;
