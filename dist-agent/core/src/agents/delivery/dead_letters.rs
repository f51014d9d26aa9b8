//! Lists dead letters, sends them again, and drops them. A *dead letter* is an effect (an agent's outgoing message)
//! that has failed permanently. It is stored with the agent that caused it.

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use raft_kv::request::ScanCursor;
use raft_kv::{Keyspace, KvError, fingerprint};
use rafted_value::LogTime;
use tokio::time::Instant;

use crate::agents::command_execution::refused;
use crate::agents::nodes::Nodes;
use crate::agents::sent_keys::{SentKey, send_once};
use crate::agents::{AgentPage, Agents, Inner, as_not_happened, incarnation_of, unexpected_answer};
use crate::error::{AgentError, IdempotencyKey};
use crate::id::AgentId;
use crate::quotas::client::Quotas;
use crate::state_machine::registry::Registry;
use crate::stored::command::Command;
use crate::stored::effects::dead_letter::{self, DeadLetter};
use crate::stored::effects::outbox::{Buried, Outbox};
use crate::stored::message::{AgentAnswer, AgentCell, AgentQuery, AgentReply, Refusal, Repair};

/// The number of agents that a search for dead letters reads at the same time.
const READS_AT_ONCE: usize = 128;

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
    /// The number of its dead letters. Each delivery in a sink's backlog counts.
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

/// An agent with some of its dead letters.
type Letters = (AgentId, Vec<DeadLetter>);

impl Agents {
    /// Lists an agent's dead letters, oldest first. A dead letter is an effect that has failed permanently. It stays until
    /// you send or drop it, even if its agent ends. [`Agent::KEEPS_REFUSED_EFFECTS`](crate::Agent::KEEPS_REFUSED_EFFECTS)
    /// describes the exception.
    pub async fn dead_letters(&self, id: &AgentId, timeout: Duration) -> Result<Vec<DeadEffect>, AgentError> {
        let dead = Outboxes::new(self).outbox(id, timeout).await?.map(|outbox| outbox.dead).unwrap_or_default();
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
        let summary = |id, mut outbox: Outbox| {
            let letters = dead_letter::count(&outbox.dead);
            outbox.dead.pop().map(|last| DeadLetterSummary { id, letters, last_reason: last.reason })
        };
        let deadline = rafted_value::deadline_in(timeout);
        let page = self.list(quota, module, after, limit, timeout).await?;
        let (agents, next) = Outboxes::new(self).search_outboxes(page, deadline, summary).await?;
        Ok(DeadLetterPage { agents, next })
    }

    /// Queues an agent's dead letters for delivery again, oldest first. A delivery keeps its
    /// [`Delivery::id`](crate::Delivery::id) if its sink may have acted on it. After a rejection, it usually gets a new
    /// one. If two callers send the letters at the same time, each letter is still sent once.
    pub async fn send_dead_letters(&self, id: &AgentId, timeout: Duration) -> Result<LettersSent, AgentError> {
        let (sent, left) = Outboxes::new(self).remove_dead_letters(id, true, None, timeout).await?;
        Ok(LettersSent { sent, left })
    }

    /// Deletes an agent's dead letters, and returns their number.
    pub async fn drop_dead_letters(&self, id: &AgentId, timeout: Duration) -> Result<u64, AgentError> {
        Ok(Outboxes::new(self).remove_dead_letters(id, false, None, timeout).await?.0)
    }
}

/// Reads and repairs the waiting effects and the dead letters of agents, for operators.
#[derive(Clone, Copy)]
pub struct Outboxes<'a> {
    keyspace: &'a Keyspace<AgentCell>,
    quotas: &'a Quotas,
    nodes: &'a Nodes,
    registry: &'a Registry,
}

impl<'a> Outboxes<'a> {
    /// Borrows the needed handles of `agents`.
    pub fn new(agents: &'a Agents) -> Self {
        let Inner { keyspace, quotas, nodes, registry, .. } = &*agents.inner;
        Self { keyspace, quotas, nodes, registry }
    }

    /// Examines a page of all agents, and returns the letters that the latest restore of each has made. With the id
    /// of a `restore`, returns only its letters.
    pub async fn restored_letters(
        self,
        from: Option<ScanCursor>,
        restore: Option<u32>,
        timeout: Duration,
    ) -> Result<(Vec<Letters>, Option<ScanCursor>), AgentError> {
        let scan = self.keyspace.scan(AgentQuery::Effects, from).timeout(timeout).await?;
        let found = scan.keys.into_iter().filter_map(|(key, answer)| {
            let AgentAnswer::Effects { outbox: Some(mut outbox), .. } = answer else { return None };
            outbox.dead.retain(|letter| restore.map_or(letter.is_restored(), |id| letter.is_restored_by(id)));
            Some((AgentId::from_stored(&key).ok()?, outbox.dead)).filter(|(_, letters)| !letters.is_empty())
        });
        Ok((found.collect(), scan.next))
    }

    /// Sends or drops the oldest letter that equals this one. Returns the number of its effects, or 0 if it is gone.
    pub async fn remove_letter(
        self,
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

    /// Sends an agent's dead letters again if `send` is `true`, and otherwise drops them. Returns the number of removed
    /// letters, and the number of remaining ones.
    pub async fn remove_dead_letters(
        self,
        id: &AgentId,
        send: bool,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> Result<(u64, u64), AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        // The string literals below must never change. A shard recognizes a retry by the hash of the literal, and the
        // retry may arrive after an upgrade.
        let request = if send { "send the letters\n" } else { "drop the letters\n" };
        let repair = if send { Repair::Send } else { Repair::Drop };
        let command = |incarnation| Command::Repair { incarnation, repair, id: None };
        match self.change_outbox(id, command, (key, request), deadline).await? {
            AgentReply::DeadLetters { removed, left } => Ok((removed, left)),
            _ => Err(unexpected_answer()),
        }
    }

    /// Sends an operator's command. `command` gets the incarnation of the quota. `request` is a text that differs for
    /// different commands, so that a shard detects a reused idempotency key.
    pub async fn change_outbox(
        self,
        id: &AgentId,
        command: impl Fn(u64) -> Command,
        (key, request): (Option<IdempotencyKey>, &str),
        deadline: Instant,
    ) -> Result<AgentReply, AgentError> {
        loop {
            let left = || deadline.saturating_duration_since(Instant::now());
            let terms = self.quotas.terms(id.quota(), left()).await.map_err(as_not_happened)?;
            let sent_key = key.as_ref().map(|key| SentKey::new(key, None, terms.key_scope, self.nodes));
            let sent = || self.keyspace.command(id.as_stored(), command(terms.incarnation).into()).timeout(left());
            match send_once(sent_key, fingerprint(request.as_bytes()), sent).await.map(|ran| ran.reply) {
                Ok(AgentReply::Refused(Refusal::OldIncarnation)) => self.quotas.forget(id.quota()),
                Ok(reply) => return Ok(reply),
                Err(error) => return Err(refused(error, key.as_ref(), (self.keyspace, id), left()).await),
            }
        }
    }

    /// Reads an agent's waiting effects and dead letters linearizably.
    pub async fn outbox(self, id: &AgentId, timeout: Duration) -> Result<Option<Outbox>, AgentError> {
        let (_, left) = incarnation_of(self.quotas, id.quota(), timeout).await?;
        match self.keyspace.query(id.as_stored(), AgentQuery::Effects).timeout(left).await {
            Ok(AgentAnswer::Effects { outbox, .. }) => Ok(outbox.map(|outbox| *outbox)),
            Ok(_) | Err(KvError::KeyNotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the targets to which an agent's effects are being retried, each with the reason. The list is empty if
    /// the leader does not answer.
    pub async fn effect_failures(self, id: &AgentId, timeout: Duration) -> Vec<(String, String)> {
        match self.keyspace.query(id.as_stored(), AgentQuery::EffectFailures).timeout(timeout).await {
            Ok(AgentAnswer::EffectFailures(failures)) => failures,
            _ => Vec::new(),
        }
    }

    /// Calls `summary` for each agent with an outbox in one page of [`Agents::list`]. Also returns the next cursor.
    pub async fn search_outboxes<T>(
        self,
        page: AgentPage,
        deadline: Instant,
        summary: fn(AgentId, Outbox) -> Option<T>,
    ) -> Result<(Vec<T>, Option<String>), AgentError> {
        let read = |id: AgentId| async move {
            let outbox = self.outbox(&id, deadline.saturating_duration_since(Instant::now())).await?;
            Ok::<_, AgentError>(outbox.and_then(|outbox| summary(id, outbox)))
        };
        let found: Vec<_> = stream::iter(page.agents).map(read).buffered(READS_AT_ONCE).try_collect().await?;
        Ok((found.into_iter().flatten().collect(), page.next))
    }

    /// Adds an agent's new dead letters to this node's metrics and health.
    pub fn count_letters(self, id: &AgentId, buried: &Buried) {
        if buried.letters > 0 {
            metrics::counter!("dist_agent_dead_letters_total").increment(buried.letters - buried.routine);
            let (registry, agent) = (self.registry, id.as_stored());
            let now = registry.local.query_time(LogTime::default());
            registry.local.effect_health.count_refusals(agent, buried.routine, buried.dropped, now);
        }
    }
}
