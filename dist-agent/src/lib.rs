//! [Writing agents]: https://github.com/dist-agent/dist-agent/blob/main/docs/build/agents.md
//! [HTTP interface]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/http.md
//! [Flags and settings]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/settings.md
//! [console]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/commands.md#dev
//! [tutorial]: https://github.com/dist-agent/dist-agent/blob/main/docs/start.md
//! [web page]: https://github.com/dist-agent/dist-agent/blob/main/docs/operate/monitoring.md#watch-a-cluster
//! [Operating a cluster]: https://github.com/dist-agent/dist-agent/blob/main/docs/operate/operations.md
//! [Guarantees]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/guarantees.md
//! [live worker]: https://github.com/dist-agent/dist-agent/blob/main/raft-fleet/workers/README.md
//! [Limits]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/limits.md
//! [certificates]: https://github.com/dist-agent/dist-agent/blob/main/docs/operate/security.md#certificates-of-nodes
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
#![cfg_attr(docsrs, feature(doc_cfg))]

// `messages!` generates code that refers to this crate as `dist_agent`. This line makes that name valid inside the
// crate, too.
extern crate self as dist_agent;

#[cfg(feature = "node")]
mod node;

pub use dist_agent_core::Failure;
pub use dist_agent_core::{
    Agent, AgentError, AgentHandle, AgentHook, AgentId, Agents, AgentsBuilder, AgentsConfig, Caller, Change, Context,
    Delivery, Effect, Identity, Keys, List, Listener, LogTime, Map, Moment, NotDelivered, OnTick, Outcome, Position,
    QuotaLimits, Quotas, Rate, Received, Role, Sink, SinkAnswer, Tells, Upgrade, budget, messages, testing, versions,
};
#[cfg(feature = "workers")]
pub use {dist_agent_core::AgentStateStore, fleet_workers};
pub use {dist_agent_core::data, dist_agent_core::dist_agent_macros::agent, raft_fleet, raft_kv};

#[cfg(feature = "node")]
pub use crate::node::{EndUser, Node, NodeBuilder, NodeHandle, UserGrant, axum, modules};

/// Types for requests to agents: the requests themselves, their settings and their results.
pub mod requests {
    pub use dist_agent_core::agent::methods::context::{Sent, Timer};
    pub use dist_agent_core::agents::batch::{AtomicRequest, Calls};
    pub use dist_agent_core::agents::delivery::dead_letters::{
        DeadEffect, DeadLetterPage, DeadLetterSummary, LettersSent,
    };
    pub use dist_agent_core::agents::keys::watching::KeysWatch;
    pub use dist_agent_core::agents::keys::{KeyDeleteRequest, KeyPutRequest, KeyValue};
    pub use dist_agent_core::agents::listening::ListenRequest;
    pub use dist_agent_core::agents::{
        AgentCommandRequest, AgentEndRequest, AgentEraseRequest, AgentPage, AgentQueryRequest, AgentUpdate, AgentWatch,
        AnswerPage, AnswerRow, Cost, QueryAll, TypedWatch,
    };
    pub use dist_agent_core::config::DEFAULT_TIMEOUT;
    pub use dist_agent_core::error::IdempotencyKey;
    pub use dist_agent_core::quotas::client::{MaxBytes, Quota};
    pub use raft_kv::request::KeyChange;
}

/// Searches in indexes, and their results; see [`Agents::find`].
pub mod search {
    #[cfg(feature = "node")]
    pub use dist_agent_core::agents::finding::{FieldValue, Group, Totals};
    pub use dist_agent_core::agents::finding::{FoundPage, FoundRow, Search, SearchPages};
}

/// The recent changes of an agent, which [`Agents::history`] returns.
pub mod history {
    pub use dist_agent_core::agents::history::{ALL_MODULES, Change, Page, Setting};
    pub use dist_agent_core::stored::history::{Cause, Encoded, SentEffect, TimerChange};
}

/// The encoding of an agent's types as bytes and as JSON. [`messages!`] implements the traits in this module. Use the
/// module's functions when a new version of an agent has to read data of an older version.
pub mod wire {
    #[cfg(feature = "node")]
    pub use crate::node::HttpAgent;
    pub use dist_agent_core::agent::versions::{decode_version, encode_version};
    pub use rafted_value::{Wire, decode, encode};
}

/// All error types except [`AgentError`]. That error, which requests return, is at the root of the crate.
pub mod errors {
    #[cfg(feature = "node")]
    pub use crate::node::SignError;
    pub use dist_agent_api::{Code as ErrorCode, RefusalReason};
    pub use dist_agent_core::agents::keys::KeysError;
    pub use dist_agent_core::builder::StartError;
    pub use dist_agent_core::config::ConfigError;
    pub use dist_agent_core::error::IdempotencyKeyError;
    pub use dist_agent_core::error::cause::Cause as ErrorCause;
    pub use dist_agent_core::error::refused_call::RefusedCall;
    pub use dist_agent_core::id::IdError;
    pub use dist_agent_core::state_machine::registry::RegisterError;
    pub use dist_agent_core::stored::listeners::feed::PositionError;
    pub use quota::RateError;
    pub use rafted_value::{UpgradeError, WireError};
}

// Only the code that the macros generate uses these items.
#[doc(hidden)]
pub use dist_agent_core::generated;
#[doc(hidden)]
pub use rafted_value;
#[cfg(feature = "node")]
#[doc(hidden)]
pub use serde;

/// Runs the examples in the manual as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/build/agents.md")]
#[doc = include_str!("../../docs/build/collections.md")]
#[doc = include_str!("../../docs/build/versions.md")]
#[doc = include_str!("../../docs/reference/trait.md")]
#[doc = include_str!("../../docs/build/push.md")]
#[doc = include_str!("../../docs/build/many-agents.md")]
#[doc = include_str!("../../docs/build/queries.md")]
#[doc = include_str!("../../docs/build/callers.md")]
#[doc = include_str!("../../docs/build/testing.md")]
#[doc = include_str!("../../docs/build/effects.md")]
#[doc = include_str!("../../docs/build/transactions.md")]
#[doc = include_str!("../../docs/build/budgets.md")]
struct RepositoryPages;

/// Runs the examples that need the feature `node` as doctests.
#[cfg(all(doctest, feature = "node"))]
#[doc = include_str!("../../README.md")]
#[doc = include_str!("../../docs/build/own-server.md")]
#[doc = include_str!("../../docs/build/lists.md")]
#[doc = include_str!("../../docs/build/searching.md")]
#[doc = include_str!("../../docs/build/timers.md")]
#[doc = include_str!("../../docs/build/tasks.md")]
#[doc = include_str!("../../docs/build/backlogs.md")]
#[doc = include_str!("../../docs/layers.md")]
#[doc = include_str!("../../docs/start.md")]
struct NodePages;

/// Runs the examples that need the feature `workers` as doctests.
#[cfg(all(doctest, feature = "workers"))]
#[doc = include_str!("../../docs/reference/workers.md")]
struct WorkerPages;
