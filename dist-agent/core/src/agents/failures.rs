//! Gives the node access to the failures that it keeps (`local_state/failures.rs`).

use std::time::Duration;

use super::Agents;
use crate::id::AgentId;
use crate::state_machine::local_state::failures::{Group, Trace};

const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

impl Agents {
    /// Returns this node's failures of one agent, or of all. Each group has at most `max_agents` agents.
    #[doc(hidden)]
    pub fn local_failures(&self, agent: Option<&str>, max_agents: usize) -> Vec<Group> {
        let (failures, Some(fleet)) = (&self.inner.registry.local.failures, self.fleet()) else { return Vec::new() };
        // Without a replica of an agent, this node would not learn of its erasure.
        let is_here = |group: &str| fleet.replica_status(group).is_some();
        failures.retain(|failure| self.inner.keyspace.group_of(&failure.agent).is_none_or(|group| is_here(&group)));
        failures.groups(agent, max_agents)
    }

    /// Records a failed attempt of a task. A task may outlast its agent's erasure, so the agent must still exist.
    #[doc(hidden)]
    pub async fn record_task_failure(&self, id: &AgentId, trace: Trace) {
        let exists = self.stored(id, CHECK_TIMEOUT).await.is_ok_and(|agent| agent.state.is_some());
        if exists {
            let (local, message) = (&self.inner.registry.local, trace.exception.clone());
            local.failures.record_traced(id.as_stored(), "task", (&message, trace), local.now());
        }
    }
}
