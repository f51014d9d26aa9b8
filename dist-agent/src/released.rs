//! Deprecated aliases of renamed items, so that programs that use the old names still compile.

/// Former name of [`AgentUpdate`](crate::requests::AgentUpdate).
#[deprecated(note = "use `AgentUpdate`")]
pub type SeenAgent = dist_agent_core::agents::AgentUpdate;

/// Former name of [`AgentStateStore`](crate::AgentStateStore).
#[cfg(feature = "workers")]
#[deprecated(note = "use `AgentStateStore`")]
pub type AgentVault = dist_agent_core::AgentStateStore;

#[cfg(all(feature = "node", feature = "workers"))]
impl crate::node::NodeHandle {
    /// Former name of [`Self::state_store`].
    #[deprecated(note = "use `state_store`")]
    #[doc(hidden)]
    pub fn vault(&self, quota: &str) -> Result<std::sync::Arc<crate::AgentStateStore>, dist_agent_core::id::IdError> {
        self.state_store(quota)
    }
}
