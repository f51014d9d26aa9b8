//! The sender's part of a transaction. A leader adds atomic calls without the sender, which only learns of the first
//! failure. If that is a missing slot, the sender gets one, and sends the whole command again.
//!
//! A *batch* is a list of calls. It runs as one [`CommandExecution`] of its first agent, whose own command is unused.

use std::time::Duration;

use raft_kv::limits::MAX_STEPS;
use raft_kv::{AtomicError, fingerprint, step};
use rafted_value::{decode, encode_to_vec};

use super::{Attempt, CommandExecution, EffectEnd, MAX_SENT_BYTES, refused};
use crate::agent::module::Module;
use crate::agents::Inner;
use crate::agents::nodes::ClusterModules;
use crate::agents::replies::{CallKind, call_error, failed_call, replied};
use crate::agents::sent_keys::batch_key;
use crate::caller::Caller;
use crate::error::cause::Cause;
use crate::error::{AgentError, IdempotencyKey};
use crate::id::AgentId;
use crate::quotas::reservations::Slot;
use crate::rules::TRANSACTIONS;
use crate::stored::command::{AtomicParts, Call, Command, MAX_TOGETHER};
use crate::stored::effects::TimerCall;
use crate::stored::message::{AgentReply, Refusal, SlotGrant};

/// One encoded call of an atomic batch.
#[derive(Debug)]
pub struct BatchCall {
    pub(crate) id: AgentId,
    pub(crate) module: &'static dyn Module,
    pub(crate) caller: Caller,
    pub(crate) bytes: Vec<u8>,
    pub(crate) is_query: bool,
    pub(crate) if_exists: bool,
}

/// The parts of a [`CommandExecution`] that only transactions need.
#[derive(Default)]
pub(super) struct Atomic<'a> {
    slots: Vec<(String, Slot)>,
    timer: Option<TimerCall>,
    /// The calls of a batch, each with whether it is a query.
    batch: Vec<(CommandExecution<'a>, bool)>,
}

impl Atomic<'_> {
    pub(super) fn of_timer(timer: &TimerCall) -> Box<Self> {
        Box::new(Self { timer: Some(timer.clone()), ..Self::default() })
    }

    pub(super) fn parts(&self) -> Box<AtomicParts> {
        let slots = self.slots.iter().map(|(agent, slot)| (agent.clone(), *slot.grant())).collect();
        Box::new(AtomicParts { slots, timer: self.timer.clone(), ..AtomicParts::default() })
    }

    pub(super) fn put_back(&mut self) {
        self.slots.drain(..).for_each(|(_, slot)| slot.put_back());
    }
}

/// Runs a batch that is not empty. Returns its replies and answers, and whether `key` has remembered them.
pub(crate) async fn run_batch<'a>(
    agents: &'a Inner,
    calls: &'a [BatchCall],
    key: Option<IdempotencyKey>,
    timeout: Duration,
) -> (Result<Vec<Vec<u8>>, AgentError>, bool) {
    let execution = |call: &'a BatchCall, bytes, key| {
        let execution = CommandExecution::new(agents, (&call.id, call.module), bytes, key, timeout);
        CommandExecution { if_exists: call.if_exists, ..execution.sent_by(call.caller.clone()) }
    };
    let (mut batch, mut hashes) = (Vec::new(), Vec::new());
    for call in calls {
        let mut one = execution(call, call.bytes.clone(), key.clone().filter(|_| !call.is_query));
        if call.is_query {
            // A remembered answer has no version.
            (one.fingerprint, one.key) =
                (fingerprint(&call.bytes) ^ !u64::from(call.module.query_version()), key.clone());
        }
        hashes.extend(one.fingerprint.to_le_bytes());
        batch.push((one, call.is_query));
    }
    let mut all = execution(&calls[0], Vec::new(), None);
    (all.key, all.fingerprint) = (key, fingerprint(&hashes));
    all.atomic = Some(Box::new(Atomic { batch, ..Atomic::default() }));
    let replies = all.run().await.and_then(|all| decode(&all).map_err(|error| AgentError::unknown(error.to_string())));
    (replies, all.replied.is_repeated)
}

impl CommandExecution<'_> {
    pub(super) fn is_batch(&self) -> bool {
        self.atomic.as_ref().is_some_and(|atomic| !atomic.batch.is_empty())
    }

    /// Checks and converts each call, as if it were sent alone.
    pub(super) async fn prepare_batch(&mut self, published: &ClusterModules) -> Result<(), AgentError> {
        if !published.is_open(TRANSACTIONS) && !self.agents.nodes.latest(self.left()).await.is_open(TRANSACTIONS) {
            return Err(Cause::UPGRADE_PENDING.not_happened("an atomic batch needs the new data formats:".to_owned()));
        }
        let batch = self.atomic.as_mut().map_or(&mut [][..], |atomic| &mut atomic.batch);
        let (count, bytes) = (batch.len(), batch.iter().map(|(one, _)| one.command.len()).sum::<usize>());
        if count > MAX_STEPS || bytes > MAX_SENT_BYTES / 2 {
            let reason = format!(
                "the atomic batch has {count} calls with {bytes} bytes, and at most {MAX_STEPS} calls with {} bytes are \
                 allowed: split it",
                MAX_SENT_BYTES / 2
            );
            return Err(AgentError::TooLarge { reason });
        }
        for (one, is_query) in batch {
            if one.id.quota() != self.id.quota() {
                let reason = format!("the agents {} and {} have different tenants: send two batches", self.id, one.id);
                return Err(AgentError::malformed(one.id.module(), reason));
            }
            if *is_query {
                one.caller = one.module.check_query(&one.command, &one.caller)?.clone();
                one.version = one.module.query_version();
                one.check_module(published)?;
                continue;
            }
            one.check()?;
            one.convert_to_newest();
            if let Err(error) = one.convert_for_all_nodes(published) {
                one.convert_after_upgrade(error).await?;
            }
        }
        Ok(())
    }

    /// `own` is the slot that a quota without a limit gives to each new agent.
    pub(super) async fn send_batch(
        &mut self,
        (incarnation, key_scope): (u64, u64),
        own: Option<SlotGrant>,
    ) -> Result<Attempt, AgentError> {
        let Some(atomic) = self.atomic.as_deref() else { unreachable!("only a batch gets here") };
        let changed = atomic.batch.iter().filter(|(_, is_query)| !is_query).map(|(one, _)| one.id);
        let steps = atomic.batch.iter().map(|(one, is_query)| {
            let (agent, mut parts) = (one.id.as_stored(), atomic.parts());
            let grant = parts.slots.iter().find(|(other, _)| other == agent).map(|(_, slot)| *slot).or(own);
            parts.together =
                changed.clone().filter(|id| *id != one.id).take(MAX_TOGETHER).map(AgentId::stored).collect();
            parts.is_query = *is_query;
            let call = Call { may_grow: self.full.is_none(), atomic: Some(parts), ..one.call(incarnation, grant) };
            step(agent, Command::Call(call).into())
        });
        let mut request = self.agents.keyspace.atomically(steps).timeout(self.left());
        if let Some(key) = &self.key {
            request = request.run_once(batch_key(key, &self.caller, key_scope, self.fingerprint)).keep_for(key.keep);
        }
        let (ended, is_repeated) = request.detailed().await;
        self.replied.is_repeated = is_repeated;
        match ended {
            Ok(replies) => {
                let read = |((one, is_query), reply): (&(Self, bool), _)| match reply {
                    AgentReply::Ran { reply, .. } if *is_query => Ok(reply),
                    reply => replied(one.id, one.module, reply),
                };
                let all = atomic.batch.iter().zip(replies).map(read).collect::<Result<Vec<_>, _>>()?;
                Ok(Attempt::Replied(encode_to_vec(&all).map_err(|error| AgentError::unknown(error.to_string()))?))
            }
            Err(AtomicError::Refused { place, key, reply }) => {
                let kind = CallKind::in_batch(&reply, atomic.batch[place].1);
                let AgentReply::CallFailed(call) = reply.of_call(&key) else { unreachable!("`of_call` makes this") };
                self.interpret_failed_call(&call, kind)
            }
            Err(AtomicError::Kv(error)) => {
                Err(match refused(error, self.key.as_ref(), (&self.agents.keyspace, self.id), self.left()).await {
                    // For a key without numbers, this means that the root has kept only the fact of a failure.
                    AgentError::SerialTooOld { key } if !IdempotencyKey::is_numbered(&key.name) => {
                        AgentError::AlreadyRefused { key }
                    }
                    error => error,
                })
            }
            Err(error) => Err(AgentError::not_happened(error.to_string())),
        }
    }

    /// Handles the content of [`AgentReply::CallFailed`].
    pub(super) fn interpret_failed_call(
        &self,
        call: &(String, Vec<u8>),
        kind: CallKind,
    ) -> Result<Attempt, AgentError> {
        let (id, reply) = failed_call(call)?;
        let error = match reply {
            AgentReply::Refused(Refusal::NeedsSlot) => return Ok(Attempt::CallNeedsSlot(Box::new((id, 0)))),
            AgentReply::Refused(Refusal::SlotExpired { log_time }) => {
                return Ok(Attempt::CallNeedsSlot(Box::new((id, log_time))));
            }
            AgentReply::Refused(Refusal::OldIncarnation) => return Ok(Attempt::QuotaChanged),
            AgentReply::Refused(Refusal::WouldGrow) => self.full.as_deref().cloned().unwrap_or_else(|| {
                let published = self.agents.nodes.published();
                let node = published.room.full_node(|| self.agents.keyspace.group_of(id.as_stored()));
                let unnamed = || AgentError::not_happened(format!("a disk of the agent {id} was full: retry"));
                node.map_or_else(unnamed, |node| node.refusal())
            }),
            AgentReply::Refused(Refusal::Malformed(ref reason)) if !self.is_from_effect() => {
                AgentError::from_code(reason).unwrap_or_else(|| call_error(&self.agents.registry, &id, reply, kind))
            }
            reply => call_error(&self.agents.registry, &id, reply, kind),
        };
        match error {
            AgentError::CallRefused(_) if self.effect.is_some() => {
                Ok(Attempt::EffectEnded(EffectEnd::Failed(Box::new(error))))
            }
            error => Err(error),
        }
    }

    /// Gets a slot for the agent `id`, or pauses. `log_time` is that of the agent's shard.
    pub(super) async fn add_slot(
        &mut self,
        incarnation: u64,
        (id, log_time): (AgentId, u64),
        why: &mut Option<Box<AgentError>>,
    ) -> Result<(), AgentError> {
        let slots = &mut self.atomic.get_or_insert_default().slots;
        slots.extract_if(.., |(agent, _)| agent == id.as_stored()).for_each(|(_, slot)| slot.expired());
        let Some(range) = self.agents.keyspace.range_of(id.as_stored()) else { return Ok(()) };
        let slot = self.request_slot(self.pool(incarnation, range), log_time, why).await?;
        self.atomic.get_or_insert_default().slots.extend(slot.map(|slot| (id.stored(), *slot)));
        Ok(())
    }
}
