//! The shapes that earlier releases have fixed, and the code that only those releases need. Other code converts at this
//! edge, and works with today's types. `cargo xtask tidy` checks that.
#![allow(missing_docs, reason = "public only for the node")]

mod letters;
pub(crate) mod blobs;
pub(crate) mod older_cells;
pub mod command;
pub(crate) mod saved_cell;

#[cfg(test)]
#[cfg(feature = "node")]
mod tests;
#[cfg(test)]
#[cfg(feature = "node")]
mod sixth_tests;
#[cfg(test)]
#[cfg(feature = "node")]
mod fifth_tests;
#[cfg(test)]
#[cfg(feature = "node")]
mod fourth_tests;
