//! Some examples have no test of their own. This file includes them as modules, so that they are compiled and linted.
//! Building them as separate programs would take seconds for each.
#![warn(clippy::unwrap_used)]
#![allow(dead_code, reason = "nothing calls their `main`")]

#[path = "../../examples/assistant/main.rs"]
mod assistant;
#[path = "../../examples/cart.rs"]
mod cart;
// This program includes the example `raffle`.
#[cfg(feature = "workers")]
#[path = "../programs/chaos.rs"]
mod chaos;
#[path = "../../examples/chat/main.rs"]
mod chat;
#[path = "../../examples/embedded.rs"]
mod embedded;
#[path = "../../examples/locks.rs"]
mod locks;
#[path = "../../examples/room.rs"]
mod room;
#[path = "../../examples/scheduler.rs"]
mod scheduler;
