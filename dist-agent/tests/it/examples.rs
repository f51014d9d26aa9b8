//! Runs the tests inside the examples. A test executable for each example would take seconds to build.
#![allow(dead_code, reason = "nothing calls their `main`")]

#[path = "../../examples/assistant/main.rs"]
mod assistant;
#[path = "../../examples/bank.rs"]
mod bank;
#[path = "../../examples/cart.rs"]
mod cart;
#[path = "../../examples/chat/main.rs"]
mod chat;
#[path = "../../examples/locks.rs"]
mod locks;
#[path = "../../examples/saas/main.rs"]
mod saas;
