//! [Writing agents]: https://github.com/dist-agent/dist-agent/blob/main/docs/agents.md
//! [HTTP interface]: https://github.com/dist-agent/dist-agent/blob/main/docs/http.md
//! [Flags and settings]: https://github.com/dist-agent/dist-agent/blob/main/docs/settings.md
//! [console]: https://github.com/dist-agent/dist-agent/blob/main/docs/commands.md#dev
//! [web page]: https://github.com/dist-agent/dist-agent/blob/main/docs/operations.md#watch-a-cluster
//! [Operating a cluster]: https://github.com/dist-agent/dist-agent/blob/main/docs/operations.md
//! [Guarantees]: https://github.com/dist-agent/dist-agent/blob/main/docs/guarantees.md
//! [live worker]: https://github.com/dist-agent/dist-agent/blob/main/raft-fleet/workers/README.md
//! [Limits]: https://github.com/dist-agent/dist-agent/blob/main/docs/limits.md
//! [certificates]: https://github.com/dist-agent/dist-agent/blob/main/docs/security.md#certificates-of-nodes
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

// `messages!` generates code that refers to this crate as `dist_agent`. This line makes that name valid inside the
// crate, too.
extern crate self as dist_agent;

#[macro_use]
mod macros;
#[cfg(feature = "node")]
mod node;
pub mod budget;
mod builder;
mod former_names;
pub mod testing;
#[cfg(feature = "workers")]
mod state_store;
mod local_node;
mod agents;
mod quotas;
mod blob;
mod agent;
mod caller;
mod error;
mod config;
mod id;

pub use crate::agent::effect::{Delivery, Effect, NotDelivered, Sink, SinkAnswer};
pub use crate::agent::feed::Position;
pub use crate::agent::hook::{AgentHook, Change};
pub use crate::agent::telling::Tells;
pub use crate::agent::timers::OnTick;
pub use crate::agent::{Agent, Moment, Outcome};
pub use crate::agents::keys::Keys;
pub use crate::agents::{AgentHandle, Agents, Listener, Received};
pub use crate::builder::AgentsBuilder;
pub use crate::caller::{Caller, Role};
pub use crate::config::AgentsConfig;
pub use crate::error::AgentError;
pub use crate::id::AgentId;
#[cfg(feature = "node")]
pub use crate::node::{Node, NodeBuilder, NodeHandle, axum, modules};
pub use crate::quotas::client::{QuotaLimits, Quotas};
#[cfg(feature = "workers")]
pub use crate::state_store::AgentStateStore;
#[cfg(feature = "workers")]
pub use fleet_workers;
pub use quota::Rate;
pub use raft_fleet::batched_comm::Identity;
pub use rafted_value::LogTime;
pub use {raft_fleet, raft_kv};

/// Types for requests to agents: the requests themselves, their settings and their results.
pub mod requests {
    pub use crate::agents::keys::watching::KeysWatch;
    pub use crate::agents::keys::{KeyDeleteRequest, KeyPutRequest, KeyValue};
    pub use crate::agents::{
        AgentCommandRequest, AgentEndRequest, AgentPage, AgentQueryRequest, AgentUpdate, AgentWatch, AnswerPage,
        AnswerRow, Cost, DeadEffect, DeadLetterPage, DeadLetterSummary, LettersSent, ListenRequest, QueryAll,
        TypedWatch,
    };
    pub use crate::config::DEFAULT_TIMEOUT;
    pub use crate::error::IdempotencyKey;
    pub use crate::quotas::client::Quota;
    pub use raft_kv::request::KeyChange;
}

/// The encoding of an agent's types as bytes and as JSON. [`messages!`] implements the traits in this module. Use the
/// module's functions when a new version of an agent has to read data of an older version.
pub mod wire {
    pub use crate::agent::versions::{decode_version, encode_version};
    #[cfg(feature = "node")]
    pub use crate::node::HttpAgent;
    pub use rafted_value::{Wire, decode, encode};
}

/// All error types except [`AgentError`]. That error, which requests return, is at the root of the crate.
pub mod errors {
    pub use crate::agent::feed::PositionError;
    pub use crate::agent::module_registry::RegisterError;
    pub use crate::agents::keys::KeysError;
    pub use crate::builder::StartError;
    pub use crate::config::ConfigError;
    pub use crate::error::IdempotencyKeyError;
    pub use crate::id::IdError;
    pub use quota::RateError;
    pub use rafted_value::{UpgradeError, WireError};
}

// These re-exports are hidden from the docs. Each item is either documented in one of the modules above, or used only
// by other crates of this repository.
#[doc(hidden)]
pub use crate::agent::message::AGENTS_KEYSPACE;
#[doc(hidden)]
pub use crate::agent::module_registry::Registry;
#[doc(hidden)]
pub use crate::agent::versions;
#[doc(hidden)]
pub use crate::error::MAX_CLIENT_BYTES;
#[doc(hidden)]
#[allow(deprecated, reason = "programs may use it")]
pub use crate::former_names::*;
#[doc(hidden)]
pub use crate::id::{MAX_KEY_BYTES, MAX_NAME_BYTES, check_name};
#[cfg(feature = "node")]
#[doc(hidden)]
pub use crate::modules::Json;
#[doc(hidden)]
pub use crate::{errors::*, requests::*, wire::*};
#[doc(hidden)]
pub use dist_agent_macros;
#[doc(hidden)]
pub use rafted_value;
#[cfg(feature = "node")]
#[doc(hidden)]
pub use serde;

/// Runs the examples in the repository's README and in `docs/agents.md` as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
#[doc = include_str!("../../docs/agents.md")]
#[doc = include_str!("../../docs/push.md")]
#[doc = include_str!("../../docs/finding.md")]
struct RepositoryPages;

/// Runs the examples in `docs/own-server.md` as doctests.
#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../../docs/own-server.md")]
struct OwnServerPage;
