//! Tests the crate through its macro, as a user would.
#![allow(missing_docs, dead_code, clippy::unwrap_used)]

mod attributes;
mod declarations;
mod descriptions;
mod fields;
mod former_names;
mod same_bytes;
