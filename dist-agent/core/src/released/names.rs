//! Former names of methods. They still work.

use crate::agent::Agent;
use crate::agents::{AgentHandle, Agents};
use crate::id::IdError;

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
