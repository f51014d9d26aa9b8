//! Tests how endpoints work together, over real sockets on loopback and in a simulated network.

#![allow(clippy::unwrap_used, reason = "a test panics where it fails")]

mod quic_client;
#[path = "../../examples/relay/mod.rs"]
mod relay;
mod support;

mod batching;
mod bulk;
mod clients;
mod closing;
mod drop_log;
mod examples;
mod lifecycle;
mod limits;
mod liveness;
mod messages;
mod metrics;
mod order;
mod refusals;
mod rotation;
mod sending;
mod streams;
mod versions;
mod watches;
