//! Reads and changes the cluster's record of unfinished restores, and finds the dead letters that restores have made.

use std::time::Duration;

use raft_kv::request::ScanCursor;

use super::{Agents, left, unexpected_answer};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::quotas::cache::CACHE_LEASE;
use crate::quotas::state::{RestoreStep, Restores};
use crate::stored::command::Command;
use crate::stored::effects::dead_letter::DeadLetter;
use crate::stored::message::{AgentAnswer, AgentQuery, AgentReply, Repair};

/// An agent with some of its dead letters.
type Letters = (AgentId, Vec<DeadLetter>);

impl Agents {
    /// Whether this node fires no timers and calls no sinks.
    #[doc(hidden)]
    pub fn is_drill(&self) -> bool {
        self.inner.registry.local.is_drill()
    }

    /// Examines a page of all agents, and returns the letters that the latest restore of each has made.
    #[doc(hidden)]
    pub async fn restored_letters(
        &self,
        from: Option<ScanCursor>,
        timeout: Duration,
    ) -> Result<(Vec<Letters>, Option<ScanCursor>), AgentError> {
        let scan = self.inner.keyspace.scan(AgentQuery::Effects, from).timeout(timeout).await?;
        let found = scan.keys.into_iter().filter_map(|(key, answer)| {
            let AgentAnswer::Effects { outbox: Some(mut outbox), .. } = answer else { return None };
            outbox.dead.retain(DeadLetter::is_restored);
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

    /// Records that a restore begins or ends. If clients are or were blocked, this takes one more second, after which
    /// all processes know the new state.
    #[doc(hidden)]
    pub async fn change_restores(&self, step: RestoreStep, timeout: Duration) -> Result<Restores, AgentError> {
        let (quotas, deadline) = (&self.inner.quotas, rafted_value::deadline_in(timeout));
        let before = quotas.restores(left(deadline)).await?;
        let after = quotas.change_restores(step, left(deadline)).await?;
        if before.blocks_clients() || after.blocks_clients() {
            tokio::time::sleep(CACHE_LEASE).await;
        }
        Ok(after)
    }
}
