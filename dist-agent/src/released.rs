//! Deprecated aliases of renamed items, so that programs that use the old names still compile.

/// Former name of [`AgentUpdate`](crate::requests::AgentUpdate).
#[deprecated(note = "use `AgentUpdate`")]
pub type SeenAgent = dist_agent_core::agents::AgentUpdate;

/// Former name of [`AgentStateStore`](crate::AgentStateStore).
#[cfg(feature = "workers")]
#[deprecated(note = "use `AgentStateStore`")]
pub type AgentVault = dist_agent_core::AgentStateStore;
