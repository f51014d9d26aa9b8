//! The locks and atomic integers that threads share. In unit tests, `lib.rs` replaces this file with versions that
//! pause at random, so that the tests named `thread_races` can find races.

pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64};

pub(crate) use parking_lot::{Mutex, RwLock};
