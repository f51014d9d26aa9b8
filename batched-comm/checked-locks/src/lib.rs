//! Locks whose order is checked in tests, and published values that need no guards.
//!
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

#[cfg(feature = "published")]
mod mirror;
#[cfg(feature = "published")]
mod published;
#[cfg(feature = "test-checks")]
mod checks;
#[cfg(not(feature = "test-checks"))]
mod plain;

#[cfg(feature = "test-checks")]
pub use checks::*;
#[cfg(feature = "published")]
pub use mirror::Mirror;
#[cfg(not(feature = "test-checks"))]
pub use plain::*;
#[cfg(feature = "published")]
pub use published::{Closed, Published, Subscription, guarded};
