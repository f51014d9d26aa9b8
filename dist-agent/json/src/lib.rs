#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

// The macros that the tests use generate code that refers to the crate `dist_agent`.
#[cfg(test)]
extern crate dist_agent_core as dist_agent;

pub mod changes;
pub mod searches;
pub mod indexes;
pub mod codec;
mod app_description;
pub mod methods;
pub mod command_names;
mod value;
pub mod flat;
mod search_values;
mod message_pack;
mod losses;
mod spellings;
pub mod objects;
#[cfg(test)]
mod random_versions;

pub use crate::value::Json;
