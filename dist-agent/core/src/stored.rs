//! The lowest layer: the types that agents store in the log, in snapshots and in rows, with their rules. It knows no
//! user's type. **Never reorder the variants or fields of these types**, because their order is their encoding.
#![allow(missing_docs, reason = "public only for the node")]

pub(crate) mod kept_refusals;
pub mod command;
pub mod message;
pub mod conversion;
pub mod outcome;
pub mod history;
pub(crate) mod sender;
pub(crate) mod named_timers;
pub(crate) mod calendar;
pub mod effects;
pub mod listeners;
pub mod timers;
pub mod state;
pub(crate) mod patch;
