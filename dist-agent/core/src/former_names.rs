//! Deprecated aliases of renamed items, so that programs that use the old names still compile.

use crate::agent::Agent;
use crate::agents::{AgentHandle, AgentUpdate, Agents};
use crate::id::IdError;

/// Former name of [`AgentUpdate`].
#[deprecated(note = "use `AgentUpdate`")]
pub type SeenAgent = AgentUpdate;

/// Former name of [`AgentStateStore`](crate::AgentStateStore).
#[cfg(feature = "workers")]
#[deprecated(note = "use `AgentStateStore`")]
pub type AgentVault = crate::AgentStateStore;

impl Agents {
    /// Former name of [`Agents::agent`].
    #[deprecated(note = "use `agent`")]
    #[doc(hidden)]
    pub fn of<A: Agent>(&self, quota: &str, key: &str) -> Result<AgentHandle<A>, IdError> {
        self.agent(quota, key)
    }

    /// Former name of [`Agents::from_client`].
    #[deprecated(note = "use `from_client`")]
    #[doc(hidden)]
    pub fn through(client: raft_kv::Client) -> Self {
        Self::from_client(client)
    }
}
