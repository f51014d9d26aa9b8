//! Lists dead letters, sends them again, and drops them. A *dead letter* is an effect (an agent's outgoing message)
//! that has failed permanently. It is stored with the agent that caused it.

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use raft_kv::{KvError, fingerprint};
use tokio::time::Instant;

use super::command_execution::refused;
use super::{Agents, as_not_happened, unexpected_answer};
use crate::agent::message::{AgentAnswer, AgentCommand, AgentQuery, AgentReply, OUTGOING_FORMS, Refusal};
use crate::agent::outbox::DeadLetter;
use crate::error::{AgentError, IdempotencyKey};
use crate::id::AgentId;

/// The number of agents that a search for dead letters reads at the same time.
const READS_AT_ONCE: usize = 32;

/// A dead letter: an effect that has failed permanently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadEffect {
    /// The kind of the effect, and its target.
    pub effect: String,
    /// Why the effect failed.
    pub reason: String,
}

/// One page of [`Agents::with_dead_letters`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterPage {
    /// The agents that have dead letters. The list may be empty although more pages follow.
    pub agents: Vec<DeadLetterSummary>,
    /// The value to pass as `after` to get the next page; `None` on the last page.
    pub next: Option<String>,
}

/// An agent that has dead letters.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterSummary {
    /// The agent.
    pub id: AgentId,
    /// The number of its dead letters.
    pub letters: u64,
    /// Why its newest dead letter failed.
    pub last_reason: String,
}

/// The result of [`Agents::send_dead_letters`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LettersSent {
    /// The number of dead letters that were queued for delivery again.
    pub sent: u64,
    /// The number of dead letters that are left, because the agent has no room for more waiting effects.
    pub left: u64,
}

impl Agents {
    /// Lists an agent's dead letters, oldest first. A dead letter is an effect that has failed permanently. An agent
    /// keeps its last 256 dead letters, up to 1 MiB. If the agent ends, its dead letters are kept for seven more days.
    pub async fn dead_letters(&self, id: &AgentId, timeout: Duration) -> Result<Vec<DeadEffect>, AgentError> {
        let (_, left) = self.incarnation(id.quota(), timeout).await?;
        let answer = self.inner.keyspace.query(id.as_stored(), AgentQuery::Effects).timeout(left).await;
        let dead = match answer {
            Ok(AgentAnswer::Effects { outbox: Some(outbox), .. }) => outbox.dead,
            Ok(_) | Err(KvError::KeyNotFound { .. }) => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        let letter = |letter: DeadLetter| DeadEffect { effect: letter.kind.to_string(), reason: letter.reason };
        Ok(dead.into_iter().map(letter).collect())
    }

    /// Finds the agents that have dead letters. The arguments are those of [`Agents::list`]: this method reads one page
    /// of `limit` agents, and returns those that have dead letters.
    pub async fn with_dead_letters(
        &self,
        quota: &str,
        module: Option<&str>,
        after: Option<&str>,
        limit: u32,
        timeout: Duration,
    ) -> Result<DeadLetterPage, AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        let page = self.list(quota, module, after, limit, timeout).await?;
        let summary = |id: AgentId| async move {
            let mut dead = self.dead_letters(&id, deadline.saturating_duration_since(Instant::now())).await?;
            let letters = dead.len() as u64;
            Ok::<_, AgentError>(dead.pop().map(|last| DeadLetterSummary { id, letters, last_reason: last.reason }))
        };
        let found: Vec<_> = stream::iter(page.agents).map(summary).buffered(READS_AT_ONCE).try_collect().await?;
        Ok(DeadLetterPage { agents: found.into_iter().flatten().collect(), next: page.next })
    }

    /// Queues an agent's dead letters for delivery again, oldest first. Each one becomes a new effect, so a sink gets
    /// it under a new [`Delivery::id`](crate::Delivery::id). If two callers send the letters at the same time, each
    /// letter is still sent once.
    pub async fn send_dead_letters(&self, id: &AgentId, timeout: Duration) -> Result<LettersSent, AgentError> {
        let (sent, left) = self.remove_dead_letters(id, true, None, timeout).await?;
        Ok(LettersSent { sent, left })
    }

    /// Deletes an agent's dead letters, and returns their number.
    pub async fn drop_dead_letters(&self, id: &AgentId, timeout: Duration) -> Result<u64, AgentError> {
        Ok(self.remove_dead_letters(id, false, None, timeout).await?.0)
    }

    /// Sends an agent's dead letters again if `send` is `true`, and otherwise drops them. Returns the number of removed
    /// letters, and the number of remaining ones.
    pub(crate) async fn remove_dead_letters(
        &self,
        id: &AgentId,
        send: bool,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> Result<(u64, u64), AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        self.inner.nodes.require_forms(OUTGOING_FORMS, "sending or dropping dead letters", timeout).await?;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let (incarnation, left) = self.incarnation(id.quota(), left).await.map_err(as_not_happened)?;
            let command = AgentCommand::DeadLetters { incarnation, send };
            let mut request = self.inner.keyspace.command(id.as_stored(), command).timeout(left);
            if let Some(key) = &key {
                // The string literals below must never change. A shard recognizes a retry by the hash of the literal,
                // and the retry may arrive after an upgrade.
                request =
                    key.name(request, fingerprint(if send { b"send the letters\n" } else { b"drop the letters\n" }));
            }
            match request.await {
                Ok(AgentReply::DeadLetters { removed, left }) => return Ok((removed, left)),
                Ok(AgentReply::Refused(Refusal::OldIncarnation)) => self.inner.quotas.forget(id.quota()),
                Ok(_) => return Err(unexpected_answer()),
                Err(error) => return Err(refused(error, key.as_ref(), (&self.inner, id), left).await),
            }
        }
    }
}
