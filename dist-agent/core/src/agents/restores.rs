//! Reads and changes the cluster's record of unfinished restores and of a drill. Also finds the agents that a restore
//! would meet, and the dead letters that restores have made.

use std::time::Duration;

use raft_kv::KvError;
use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use raft_kv::request::ScanCursor;
use rafted_value::Gate;

use super::{Agents, left, unexpected_answer};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::quotas::cache::CACHE_LEASE;
use crate::quotas::state::{RestoreStep, Restores};
use crate::stored::command::Command;
use crate::stored::effects::dead_letter::DeadLetter;
use crate::stored::message::{AgentAnswer, AgentQuery, AgentReply, Repair};

/// Earlier releases know neither drills, nor the ids of restores, nor `AgentQuery::IsUntouched`.
const DRILLS: Gate = Gate::new(7);

/// An agent with some of its dead letters.
type Letters = (AgentId, Vec<DeadLetter>);

impl Agents {
    /// Whether this node must hold its timers, effects and hooks: the cluster is in a drill, or does not answer.
    #[doc(hidden)]
    pub async fn may_be_drill(&self) -> bool {
        self.inner.quotas.may_be_drill().await
    }

    /// Fails unless the cluster's data formats can store a drill, and the id of a restore.
    #[doc(hidden)]
    pub async fn require_drills(&self, timeout: Duration) -> Result<(), AgentError> {
        self.inner.nodes.require(DRILLS, "a drill", timeout).await
    }

    /// Gives a quota its key scope from a backup, so that its restored idempotency keys match. A quota that has
    /// agents keeps its scope, because their callers may retry. Call this before you create the quota.
    #[doc(hidden)]
    pub async fn restore_key_scope(&self, quota: &str, scope: u64, timeout: Duration) -> Result<(), AgentError> {
        const KEY_SCOPES: Gate = Gate::new(7);
        match self.inner.quotas.get(quota, timeout).await {
            Ok(found) if found.key_scope == scope => return Ok(()),
            Ok(_) if !self.list(quota, None, None, 1, timeout).await?.agents.is_empty() => {
                tracing::warn!(
                    quota,
                    "the backup has another tenant with this name; its idempotency keys do not apply"
                );
                return Ok(());
            }
            Ok(_) | Err(AgentError::QuotaNotFound { .. }) => {}
            Err(error) => return Err(error),
        }
        if scope == 0 && !self.inner.nodes.published().is_open(KEY_SCOPES) {
            return Ok(());
        }
        self.inner.nodes.require(KEY_SCOPES, "a tenant whose name was used before", timeout).await?;
        self.inner.quotas.restore_key_scope(quota, scope, timeout).await
    }

    /// Returns any agent that a restore would not overwrite by default.
    #[doc(hidden)]
    pub async fn any_used_agent(&self, timeout: Duration) -> Result<Option<AgentId>, AgentError> {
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
    async fn is_untouched(&self, id: &AgentId, timeout: Duration) -> Result<bool, AgentError> {
        if !self.inner.registry.jobs.by_agent.contains_key(id) || !self.inner.nodes.published().is_open(DRILLS) {
            return Ok(false);
        }
        match self.inner.keyspace.query(id.as_stored(), AgentQuery::IsUntouched).timeout(timeout).await {
            Ok(AgentAnswer::Answer(answer)) => Ok(answer == [1]),
            Ok(_) => Err(unexpected_answer()),
            Err(KvError::KeyNotFound { .. }) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// Examines a page of all agents, and returns the letters that the latest restore of each has made. With the id
    /// of a `restore`, returns only its letters.
    #[doc(hidden)]
    pub async fn restored_letters(
        &self,
        from: Option<ScanCursor>,
        restore: Option<u32>,
        timeout: Duration,
    ) -> Result<(Vec<Letters>, Option<ScanCursor>), AgentError> {
        let scan = self.inner.keyspace.scan(AgentQuery::Effects, from).timeout(timeout).await?;
        let found = scan.keys.into_iter().filter_map(|(key, answer)| {
            let AgentAnswer::Effects { outbox: Some(mut outbox), .. } = answer else { return None };
            outbox.dead.retain(|letter| restore.map_or(letter.is_restored(), |id| letter.is_restored_by(id)));
            Some((AgentId::from_stored(&key).ok()?, outbox.dead)).filter(|(_, letters)| !letters.is_empty())
        });
        Ok((found.collect(), scan.next))
    }

    /// Sends or drops the oldest letter that equals this one. Returns the number of its effects, or 0 if it is gone.
    #[doc(hidden)]
    pub async fn remove_letter(
        &self,
        id: &AgentId,
        letter: &DeadLetter,
        sends: bool,
        timeout: Duration,
    ) -> Result<u64, AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        let repair = if sends { Repair::Send } else { Repair::Drop };
        let command = |incarnation| Command::Repair { incarnation, repair, id: Some(letter.id()) };
        match self.change_outbox(id, command, (None, ""), deadline).await {
            Ok(AgentReply::DeadLetters { removed, .. }) => Ok(removed),
            Ok(_) => Err(unexpected_answer()),
            Err(AgentError::QuotaNotFound { .. }) => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Returns the restores for which the cluster waits.
    #[doc(hidden)]
    pub async fn restores(&self, timeout: Duration) -> Result<Restores, AgentError> {
        self.inner.quotas.restores(timeout).await
    }

    /// Records these steps, one after another. If clients are or were blocked, this takes one more second, after which
    /// all processes know the new state.
    #[doc(hidden)]
    pub async fn change_restores(&self, steps: &[RestoreStep], timeout: Duration) -> Result<Restores, AgentError> {
        let (quotas, deadline) = (&self.inner.quotas, rafted_value::deadline_in(timeout));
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
