#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]
#![allow(missing_docs, reason = "public only for the node and `ctl`")]

/// Replaces the standard macro, which panics if the write fails. A log on a full disk must not stop the backups.
macro_rules! eprintln {
    ($($text:tt)+) => {{
        let line = format!($($text)+) + "\n";
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod serving;
pub mod salvage;
pub mod export;
pub mod restore;
pub mod saving;
mod source;
pub mod repository;
pub mod points;
pub mod file;
pub mod store;
pub mod nodes;
pub mod value_page;
mod counts;
pub mod format;
pub mod syncing;
mod error;
#[cfg(any(test, fuzzing))]
#[path = "../../../rafted-value/src/damage.rs"]
mod damage;

pub use self::counts::Counts;
pub use self::error::{Error, file_error};
