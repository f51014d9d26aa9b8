//! Ends (deletes) agents at a caller's request, without running their code.
//!
//! A *quota* is a tenant. Its *incarnation* is a number that increases when the quota is deleted and created again. The
//! agents of a deleted quota stay in their shards for up to a minute, but count as absent.
//!
//! The commands `End` and `Drop` end an agent. Their reply does not show whether the agent existed or was only left over from a
//! deleted quota. So this module first sends a query to check whether the agent exists.

use std::time::Duration;

use raft_kv::{KvError, Precondition, fingerprint};
use tokio::time::Instant;

use super::command_execution::refused;
use super::request_counts::RequestKind;
use super::{
    Agents, Inner, Inspector, UntypedAgents, as_not_happened, incarnation_of, left, not_found, unexpected_answer,
};
use crate::agents::sent_keys::{SentKey, send_once};
use crate::draining::Drain;
use crate::error::{AgentError, IdempotencyKey};
use crate::id::AgentId;
use crate::quotas::cache::Terms;
use crate::stored::command::Command;
use crate::stored::message::{AgentAnswer, AgentQuery, AgentReply, Refusal};

/// The input for the request's *fingerprint*: the hash by which a shard distinguishes a retry from a different request
/// with the same idempotency key. These bytes must never change, because a request may run before an upgrade and be
/// retried after it.
const FINGERPRINT_INPUT: &[u8] = b"end the agent\n";

/// A precondition that always fails. It requires version 0, but the version of a stored value is at least 1.
const NEVER: Precondition = Precondition::VersionIs(0);

impl Agents {
    /// Deletes all agents of a quota, or of one module in it, and returns their number. This method first waits until
    /// their pending effects are carried out, and fails if one of them has dead letters. Stop their callers beforehand:
    /// agents that are created meanwhile may survive, and effects that are made meanwhile may be dropped.
    pub async fn remove_all(&self, quota: &str, module: Option<&str>, timeout: Duration) -> Result<u64, AgentError> {
        let (prefix, deadline) = (AgentId::prefix(quota, module)?, rafted_value::deadline_in(timeout));
        let (incarnation, _) =
            self.inner.quotas.unless_blocked(incarnation_of(&self.inner.quotas, quota, timeout).await)?;
        Drain::new(&self.inner.keyspace, incarnation, deadline).agents(&prefix).await?;
        self.force_remove_all(quota, module, left(deadline)).await
    }

    /// Like [`Agents::remove_all`], but drops pending effects and dead letters.
    pub async fn force_remove_all(
        &self,
        quota: &str,
        module: Option<&str>,
        timeout: Duration,
    ) -> Result<u64, AgentError> {
        let prefix = AgentId::prefix(quota, module)?;
        let (_, left) = self.inner.quotas.unless_blocked(incarnation_of(&self.inner.quotas, quota, timeout).await)?;
        Ok(self.inner.keyspace.remove_prefix(&prefix).timeout(left).await?)
    }
}

impl UntypedAgents<'_> {
    /// Deletes an agent with its timers. This method waits until the agent's pending effects are carried out, and fails
    /// if the agent has dead letters. With `force`, it drops both. An agent that has removed its own state counts as
    /// existing while it has effects.
    pub async fn end(
        self,
        id: &AgentId,
        key: Option<IdempotencyKey>,
        force: bool,
        timeout: Duration,
    ) -> Result<(), AgentError> {
        let began = Instant::now();
        let ended = self.end_until(id, key, force, rafted_value::deadline_after(began, timeout)).await;
        self.agents.inner.counts.count(id.module(), RequestKind::Command, began.elapsed(), &ended);
        ended
    }

    async fn end_until(
        self,
        id: &AgentId,
        key: Option<IdempotencyKey>,
        force: bool,
        deadline: Instant,
    ) -> Result<(), AgentError> {
        let Inner { keyspace, quotas, nodes, recent, .. } = &*self.agents.inner;
        let terms = quotas.terms(id.quota(), left(deadline)).await.map_err(as_not_happened);
        let Terms { incarnation, key_scope, .. } = quotas.unless_blocked(terms)?;
        let sent_key = || key.as_ref().map(|key| SentKey::new(key, None, key_scope, nodes));
        let drain = Drain::new(keyspace, incarnation, deadline);
        let command = if force { Command::Drop { incarnation } } else { Command::End { incarnation } };
        loop {
            let obstacle = match self.is_stored(id, incarnation, deadline).await.map_err(as_not_happened)? {
                false => Some(not_found(id)),
                true if force => None,
                true => match (drain.agent(id.as_stored()).await, sent_key().map(|key| key.stored().clone())) {
                    (Ok(()), _) => None,
                    (Err(error), Some(key)) if key.is_remembered(keyspace, id.as_stored(), left(deadline)).await => {
                        Some(error)
                    }
                    // The key stays unused, so that the caller can repeat the request with `force`.
                    (Err(error), _) => return Err(error),
                },
            };
            let precondition = match (&obstacle, &key) {
                (None, _) => Precondition::Present,
                // An earlier attempt of this request may have ended the agent, or its predecessor. Send a command that
                // changes nothing, so that the shard looks up the idempotency key and repeats that attempt's reply.
                (Some(_), Some(_)) => NEVER,
                (Some(error), None) => return Err(error.clone()),
            };
            let request = || {
                keyspace.command(id.as_stored(), command.clone().into()).require(precondition).timeout(left(deadline))
            };
            return match send_once(sent_key(), fingerprint(FINGERPRINT_INPUT), request).await {
                // The agent has got new effects since the check.
                Ok(ran) if ran.reply == AgentReply::Refused(Refusal::TooManyEffects) => continue,
                Ok(ran) if ran.version.is_none() => {
                    recent.remove(fingerprint(id.as_stored().as_bytes()));
                    Ok(())
                }
                // The command deleted nothing. `Ok` means that it found an agent of a newer incarnation: the quota was
                // deleted and created again during this request.
                Ok(_) | Err(KvError::PreconditionFailed { .. }) => Err(obstacle.unwrap_or_else(|| not_found(id))),
                Err(error) => Err(refused(error, key.as_ref(), (keyspace, id), left(deadline)).await),
            };
        }
    }

    /// Whether anything is stored for the agent in this incarnation of its quota, such as a state or waiting effects.
    async fn is_stored(self, id: &AgentId, incarnation: u64, deadline: Instant) -> Result<bool, AgentError> {
        let ask = |query| self.agents.inner.keyspace.query(id.as_stored(), query).timeout(left(deadline));
        let answer = match ask(AgentQuery::CheckExists { incarnation }).await {
            Ok(AgentAnswer::NotFound { newer: true }) => {
                self.agents.inner.quotas.forget(id.quota());
                let reason = format!("the quota {:?} was just deleted and created again", id.quota());
                return Err(AgentError::not_happened(reason));
            }
            // Either the agent belongs to an older incarnation, or it has no state but still has other data, such as
            // waiting effects. To find out which, read its *cell*: everything that is stored for the agent.
            Ok(AgentAnswer::NotFound { .. }) => ask(AgentQuery::Cell).await,
            answer => answer,
        };
        match answer {
            Ok(AgentAnswer::Answer(_)) => Ok(true),
            Ok(AgentAnswer::Cell { incarnation: found, .. }) => Ok(found == incarnation),
            // `Failed` means that the cell is too large to be sent, so its incarnation is not known. Count it as
            // stored, because it may have waiting effects. If it is left over from a deleted quota, deleting it does no
            // harm.
            Ok(AgentAnswer::Failed(_)) => Ok(true),
            Err(KvError::KeyNotFound { .. }) => Ok(false),
            Ok(_) => Err(unexpected_answer()),
            Err(error) => Err(error.into()),
        }
    }
}

impl Inspector<'_> {
    /// Whether an agent is stored, although no node has its module.
    pub async fn is_orphan(self, id: &AgentId, timeout: Duration) -> Result<bool, AgentError> {
        if self.nodes.published().known(id.module()).is_some() {
            return Ok(false);
        }
        match self.keyspace.query(id.as_stored(), AgentQuery::CheckExists { incarnation: 0 }).timeout(timeout).await {
            Ok(_) => Ok(true),
            Err(KvError::KeyNotFound { .. }) => Ok(false),
            Err(error) => Err(as_not_happened(error)),
        }
    }
}
