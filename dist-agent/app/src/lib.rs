#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

// The app's tasks and classes, as sinks and modules.
pub mod tasks;
pub mod module;
pub mod versions;
// The runners, and their messages.
pub mod pool;
mod failing;
pub mod health;
pub mod runner;
pub mod pipes;
pub mod process;
mod vitals;
mod system;
pub mod manifest;
pub mod protocol;
pub mod task_api;
// The stored formats.
pub mod task_call;
pub mod fields;
pub mod stored;
pub mod keys;
