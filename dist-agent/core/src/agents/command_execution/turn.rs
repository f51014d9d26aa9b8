//! Waits for a command's turn at its shard, and only then takes its slot. In the opposite order, each slot would expire
//! in a long queue.

use std::time::Duration;

use raft_kv::{HashRange, KvError, Permit};
use rafted_value::error::NotHappened;
use tokio::time::Instant;

use super::{CommandExecution, put_back};
use crate::agents::{UntypedAgents, as_not_happened};
use crate::caller::Caller;
use crate::error::AgentError;
use crate::error::IdempotencyKey;
use crate::id::AgentId;
use crate::quotas::cache::Slots;
use crate::quotas::client::SlotAnswer;
use crate::quotas::reservations::Slot;

/// A larger command gets a slot before its first attempt. Without one, a command that creates an agent is logged twice.
const LARGE_COMMAND_BYTES: usize = 8 << 10;
/// How long a command waits for a slot once its turn at the shard has come. It may not need one.
const ADVANCE_SLOT_TIMEOUT: Duration = Duration::from_secs(2);

/// How a command shares its shard with others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pacing {
    Ordinary,
    /// The command yields to ordinary ones.
    Bulk,
    /// A bulk command has waited until its deadline. That is how its sender is paced, so it counts as no failure.
    HadNoTurn,
}

/// The result of [`UntypedAgents::command_in_detail`].
#[derive(Debug)]
pub struct CommandDetails {
    /// The encoded reply.
    pub reply: Result<Vec<u8>, AgentError>,
    /// Whether the handler has refused the command with this reply. It is always `false` before forms 7.
    pub is_refusal: bool,
    /// Whether the idempotency key has remembered this result from an earlier attempt.
    pub is_repeated: bool,
    /// Whether the command is bulk work, and was not sent because its turn has not come in time.
    pub had_no_turn: bool,
}

impl UntypedAgents<'_> {
    /// Like [`Agents::command_bytes`](crate::Agents::command_bytes), for any caller. For a client, call
    /// [`UntypedAgents::check_admission`] first.
    pub async fn command_from(
        self,
        caller: Caller,
        id: &AgentId,
        command: Vec<u8>,
        key: Option<IdempotencyKey>,
        timeout: Duration,
    ) -> Result<Vec<u8>, AgentError> {
        let module = self.agents.inner.registered(id)?;
        CommandExecution::new(&self.agents.inner, (id, module), command, key, timeout).sent_by(caller).run().await
    }

    /// Like [`UntypedAgents::command_from`]. A bulk command yields to all others. With `if_exists`, the command
    /// creates no agent.
    pub async fn command_in_detail(
        self,
        (caller, id): (Caller, &AgentId),
        (command, key): (Vec<u8>, Option<IdempotencyKey>),
        (is_bulk, if_exists): (bool, bool),
        timeout: Duration,
    ) -> Result<CommandDetails, AgentError> {
        let agent = (id, self.agents.inner.registered(id)?);
        let mut execution = CommandExecution::new(&self.agents.inner, agent, command, key, timeout).sent_by(caller);
        (execution.pacing, execution.if_exists) = (if is_bulk { Pacing::Bulk } else { Pacing::Ordinary }, if_exists);
        let reply = execution.run().await;
        let CommandExecution { replied: super::Replied { is_refusal, is_repeated }, pacing, .. } = execution;
        Ok(CommandDetails { reply, is_refusal, is_repeated, had_no_turn: pacing == Pacing::HadNoTurn })
    }
}

impl CommandExecution<'_> {
    /// Whether the command may create its agent, and is too expensive to be run or logged twice.
    pub(super) fn may_create(&self) -> bool {
        let is_expensive = self.command.len() > LARGE_COMMAND_BYTES
            || self.pacing == Pacing::Bulk
            || (self.module.runner_gate().is_some() && !self.is_from_effect());
        is_expensive && !self.if_exists && !self.agents.recent.contains(self.hash)
    }

    /// Returns the command's permit, and where slots come from now. Afterwards `slot` is fresh or `None`: if the quota
    /// grants no slot, the command is sent without one.
    pub(super) async fn take_turn(
        &mut self,
        (incarnation, range): (u64, HashRange),
        slot: &mut Option<Box<Slot>>,
    ) -> Result<(Box<Permit>, Slots), AgentError> {
        let (agents, id, had_slot) = (self.agents, self.id, slot.is_some());
        let permit = match self.pacing {
            Pacing::Ordinary => agents.keyspace.admit(id.as_stored(), self.command.len(), self.left()).await,
            _ => agents.keyspace.admit_bulk(id.as_stored(), self.command.len(), self.left()).await,
        };
        if self.pacing == Pacing::Bulk && matches!(permit, Err(KvError::NotHappened(NotHappened::Overloaded { .. }))) {
            self.pacing = Pacing::HadNoTurn;
        }
        put_back(slot.take_if(|slot| permit.is_err() || !slot.is_fresh(Instant::now())));
        let permit = permit?;
        let terms = agents.quotas.terms(id.quota(), self.left()).await.map_err(as_not_happened)?;
        let slots = if terms.incarnation == incarnation { terms.slots } else { Slots::Limited };
        let guesses =
            || self.may_create() && !matches!(slots, Slots::Own { .. }) && !agents.recent.was_denied(id.quota());
        if slot.is_none() && (had_slot || guesses()) {
            let (pool, timeout) = (self.pool(incarnation, range), ADVANCE_SLOT_TIMEOUT.min(self.left() / 4));
            match agents.quotas.request_slot(&pool, 0, timeout).await {
                Ok(SlotAnswer::Slot(fresh)) => *slot = Some(Box::new(fresh)),
                _ => agents.recent.note_denial(id.quota()),
            }
        }
        Ok((permit, slots))
    }
}
