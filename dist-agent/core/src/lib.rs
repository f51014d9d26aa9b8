#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(not(any(doc, doctest)), doc = "See README.md.")]

// `messages!` generates code that refers to the crate `dist_agent`.
extern crate self as dist_agent;

#[macro_use]
mod macros;
pub mod released;
#[cfg(feature = "node")]
pub mod node_support;
pub mod budget;
pub mod builder;
pub mod testing;
#[cfg(feature = "workers")]
pub mod state_store;
pub mod local_node;
#[doc(hidden)]
pub mod generated;
// The layer of requests and tasks.
pub mod agents;
pub mod quotas;
mod draining;
pub mod blob;
// The other three layers.
pub mod state_machine;
pub mod agent;
pub mod selecting;
pub mod stored;
// All layers use these modules.
pub mod runner_gate;
pub mod caller;
pub mod error;
pub mod config;
pub mod memory_limit;
pub mod id;
mod rules;
pub mod forms;

pub use crate::agent::collections::{List, Map};
pub use crate::agent::effects::{Delivery, Effect, NotDelivered, Sink, SinkAnswer};
pub use crate::agent::failure::Failure;
pub use crate::agent::hook::{AgentHook, Change};
pub use crate::agent::listeners::Tells;
pub use crate::agent::methods::Upgrade;
pub use crate::agent::methods::context::Context;
pub use crate::agent::{Agent, Outcome};
pub use crate::agents::keys::Keys;
pub use crate::agents::listening::{Listener, Received};
pub use crate::agents::{AgentHandle, Agents};
pub use crate::builder::AgentsBuilder;
pub use crate::caller::Caller;
pub use crate::config::AgentsConfig;
pub use crate::error::{AgentError, IdempotencyKey};
pub use crate::id::AgentId;
pub use crate::quotas::client::{QuotaLimits, Quotas};
#[cfg(feature = "workers")]
pub use crate::state_store::AgentStateStore;
pub use crate::stored::listeners::feed::Position;
pub use crate::stored::timers::Moment;
pub use crate::stored::timers::OnTick;
pub use dist_agent_api::Role;
pub use dist_agent_macros::{agent, data};
pub use quota::Rate;
pub use raft_fleet::batched_comm::Identity;
pub use rafted_value::{LogTime, Wire};

// The code that the macros generate uses these crates.
#[cfg(feature = "node")]
pub use serde;
pub use {crate::agent::versions, dist_agent_macros, rafted_value};
