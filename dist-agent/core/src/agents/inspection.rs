//! Reads one agent as it is stored, so that people can inspect it. This runs none of the agent's own code.

use std::time::Duration;

use raft_kv::{KeyedValue as _, Keyspace, KvError};
use rafted_value::LogTime;

use super::nodes::Nodes;
use super::{Agents, Inner, incarnation_of, not_found, unexpected_answer};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::quotas::client::Quotas;
use crate::state_machine::local_state::failures::Trace;
use crate::state_machine::registry::Registry;
use crate::stored::effects::dead_letter;
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, RowsQuery};

/// The stored data of an agent at one point in time. An agent whose state was removed may still have effects (outgoing
/// messages).
#[derive(Debug, Default)]
pub struct StoredAgent {
    /// The encoded state, with the version of the module (agent type) that wrote it. `None` if the agent does not
    /// exist, or if its state was removed.
    pub state: Option<(u32, Vec<u8>)>,
    /// The revision of the stored agent, which changes with each write. It is unrelated to the module's version.
    pub version: Option<u64>,
    /// When the agent's timer is due. The timer either runs the timeout handler, or deletes the idle agent.
    pub due: Option<LogTime>,
    /// The number of effects that are still to be carried out.
    pub effects_waiting: usize,
    /// The number of effects that have failed permanently.
    pub dead_letters: usize,
    /// The sizes of the collections.
    pub rows: raft_kv::Rows,
}

/// Reads agents as they are stored, without running their code.
#[derive(Clone, Copy)]
pub struct Inspector<'a> {
    pub(super) keyspace: &'a Keyspace<AgentCell>,
    pub(super) quotas: &'a Quotas,
    pub(super) nodes: &'a Nodes,
    pub(super) registry: &'a Registry,
}

impl<'a> Inspector<'a> {
    /// Borrows the needed handles of `agents`.
    pub fn new(agents: &'a Agents) -> Self {
        let Inner { keyspace, quotas, nodes, registry, .. } = &*agents.inner;
        Self { keyspace, quotas, nodes, registry }
    }

    /// Reads a page of a collection. Returns the encoded keys and values, and whether more follow.
    pub async fn stored_rows(
        self,
        id: &AgentId,
        query: RowsQuery,
        timeout: Duration,
    ) -> Result<(Vec<(Vec<u8>, Vec<u8>)>, bool), AgentError> {
        let (incarnation, left) = incarnation_of(self.quotas, id.quota(), timeout).await?;
        let query = AgentQuery::Rows { incarnation, query: Box::new(query) };
        match self.keyspace.query(id.as_stored(), query).timeout(left).await {
            Ok(AgentAnswer::Rows { rows, more }) => Ok((rows, more)),
            Ok(_) | Err(KvError::KeyNotFound { .. }) => Err(not_found(id)),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads an agent linearizably, as it is stored.
    pub async fn stored(self, id: &AgentId, timeout: Duration) -> Result<StoredAgent, AgentError> {
        let (incarnation, left) = incarnation_of(self.quotas, id.quota(), timeout).await?;
        let read = self.keyspace.query(id.as_stored(), AgentQuery::Cell).timeout(left).versioned().await;
        let (found, cell, version) = match read {
            Ok((AgentAnswer::Cell { incarnation, cell }, version)) => (incarnation, cell, version),
            // The agent is too large to be sent between nodes.
            Ok((AgentAnswer::Failed(reason), _)) => return Err(AgentError::TooLarge { reason }),
            Ok(_) => return Err(unexpected_answer()),
            Err(KvError::KeyNotFound { .. }) => return Ok(StoredAgent::default()),
            Err(error) => return Err(error.into()),
        };
        // A quota (tenant) gets a new incarnation number when it is deleted and created again. So if the agent's number
        // differs from the quota's current number, the agent is left over from a deleted quota.
        if found != incarnation {
            return Ok(StoredAgent::default());
        }
        let unreadable = |error: rafted_value::WireError| AgentError::not_happened(error.to_string());
        let cell = AgentCell::from_saved(&cell).map_err(unreadable)?;
        let (effects_waiting, dead_letters) = cell
            .outbox
            .as_ref()
            .map_or((0, 0), |outbox| (outbox.waiting_count() as usize, dead_letter::count(&outbox.dead) as usize));
        Ok(StoredAgent {
            due: cell.deadline(),
            state: cell.state.map(|state| (cell.version, state)),
            version: Some(version),
            effects_waiting,
            dead_letters,
            rows: cell.rows,
        })
    }

    /// Records a failed attempt of a task. A task may outlast its agent's erasure, so the agent must still exist.
    pub async fn record_task_failure(self, id: &AgentId, trace: Trace) {
        let exists = self.stored(id, Duration::from_secs(1)).await.is_ok_and(|agent| agent.state.is_some());
        if exists {
            let (local, message) = (&self.registry.local, trace.exception.clone());
            local.failures.record_traced(id.as_stored(), "task", (&message, trace), local.now());
        }
    }
}
