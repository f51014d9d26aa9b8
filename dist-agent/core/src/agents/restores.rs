//! Reads and changes the cluster's record of unfinished restores and of a drill. Also finds the agents that a restore
//! would meet.

use std::time::Duration;

use raft_kv::KvError;
use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use rafted_value::Gate;

use super::{Inspector, Restorer, left, unexpected_answer};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::quotas::cache::CACHE_LEASE;
use crate::quotas::state::{RestoreStep, Restores};
use crate::stored::message::{AgentAnswer, AgentQuery};

/// Earlier releases know neither drills, nor the ids of restores, nor `AgentQuery::IsUntouched`.
const DRILLS: Gate = Gate::new(7);

impl Restorer<'_> {
    /// Whether this node must hold its timers, effects and hooks: the cluster is in a drill, or does not answer.
    pub async fn may_be_drill(self) -> bool {
        self.quotas.may_be_drill().await
    }

    /// Fails unless the cluster's data formats can store a drill, and the id of a restore.
    pub async fn require_drills(self, timeout: Duration) -> Result<(), AgentError> {
        self.nodes.require(DRILLS, "a drill", timeout).await
    }

    /// Gives a quota its key scope from a backup, so that its restored idempotency keys match. A quota that has
    /// agents keeps its scope, because their callers may retry. Call this before you create the quota.
    pub async fn restore_key_scope(self, quota: &str, scope: u64, timeout: Duration) -> Result<(), AgentError> {
        const KEY_SCOPES: Gate = Gate::new(7);
        let prefix = AgentId::prefix(quota, None)?;
        match self.quotas.get(quota, timeout).await {
            Ok(found) if found.key_scope == scope => return Ok(()),
            Ok(_) if !self.keyspace.list(&prefix, None, 1).timeout(timeout).await?.keys.is_empty() => {
                tracing::warn!(
                    quota,
                    "the backup has another tenant with this name; its idempotency keys do not apply"
                );
                return Ok(());
            }
            Ok(_) | Err(AgentError::QuotaNotFound { .. }) => {}
            Err(error) => return Err(error),
        }
        if scope == 0 && !self.nodes.published().is_open(KEY_SCOPES) {
            return Ok(());
        }
        self.nodes.require(KEY_SCOPES, "a tenant whose name was used before", timeout).await?;
        self.quotas.restore_key_scope(quota, scope, timeout).await
    }

    /// Returns the restores for which the cluster waits.
    pub async fn restores(self, timeout: Duration) -> Result<Restores, AgentError> {
        self.quotas.restores(timeout).await
    }

    /// Records these steps, one after another. If clients are or were blocked, this takes one more second, after which
    /// all processes know the new state.
    pub async fn change_restores(self, steps: &[RestoreStep], timeout: Duration) -> Result<Restores, AgentError> {
        let (quotas, deadline) = (self.quotas, rafted_value::deadline_in(timeout));
        let before = quotas.restores(left(deadline)).await?;
        let partly = |error: AgentError| AgentError::unknown(format!("send the request again: {error}"));
        for (done, step) in steps.iter().enumerate() {
            let changed = quotas.change_restores(step.clone(), left(deadline)).await;
            changed.map_err(|error| if done == 0 { error } else { partly(error) })?;
        }
        let after = quotas.restores(left(deadline)).await.map_err(partly)?;
        if before.drill_since != after.drill_since {
            tracing::info!("the drill has {}", if after.drill_since.is_some() { "begun" } else { "ended" });
        }
        if before.blocks_clients() || after.blocks_clients() {
            tokio::time::sleep(CACHE_LEASE).await;
        }
        Ok(after)
    }
}

impl Inspector<'_> {
    /// Returns any agent that a restore would not overwrite by default.
    pub async fn any_used_agent(self, timeout: Duration) -> Result<Option<AgentId>, AgentError> {
        let (deadline, mut after) = (rafted_value::deadline_in(timeout), None);
        loop {
            let page = self.list_all(None, after.as_deref(), MAX_KEYS_PER_REQUEST, left(deadline)).await?;
            for id in page.agents {
                if !self.is_untouched(&id, left(deadline)).await? {
                    return Ok(Some(id));
                }
            }
            after = page.next;
            if after.is_none() {
                return Ok(None);
            }
        }
    }

    /// Whether only the declaration of a job has written this agent.
    async fn is_untouched(self, id: &AgentId, timeout: Duration) -> Result<bool, AgentError> {
        if !self.registry.jobs.by_agent.contains_key(id) || !self.nodes.published().is_open(DRILLS) {
            return Ok(false);
        }
        match self.keyspace.query(id.as_stored(), AgentQuery::IsUntouched).timeout(timeout).await {
            Ok(AgentAnswer::Answer(answer)) => Ok(answer == [1]),
            Ok(_) => Err(unexpected_answer()),
            Err(KvError::KeyNotFound { .. }) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }
}
