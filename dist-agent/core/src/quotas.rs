//! Quotas, which limit the number and the size of the agents of each tenant.
//!
//! `state` defines the replicated state of the quota group, the Raft group that manages all quotas. The other modules
//! run on each node: `client` sends requests to the group, `cache` caches quotas, and `reservations` holds slots. A
//! slot is the right to create one agent. Outside this module, `agents/usage_reporter.rs` counts the existing agents,
//! and `agents.rs` limits the rate of requests.

pub mod client;
pub(crate) mod cache;
pub(crate) mod reservations;
pub mod state;
