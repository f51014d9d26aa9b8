//! Holds the calls between the agents of a test, and delivers them in any order that a cluster can produce.
//!
//! A cluster keeps the order only within a *lane*: the calls, or the callbacks, of one sender to one target. So the
//! first effect of each lane may arrive next. Each arrow is one commit in a cluster, and one step in a test:
//!
//! ```text
//!   call --the target runs it-----> callback `then`, in the target's outbox --> the sender runs it
//!     '----the target rejects it--> rejection --> callback `or_else`, in the sender's outbox --> the sender runs it
//! ```
//!
//! A rejected call stays first in its lane until the rejection has arrived.

use std::collections::{BTreeMap, BTreeSet};

use raft_kv::fingerprint;

use super::TestShard;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::command::Command;
use crate::stored::effects::EffectKind;
use crate::stored::effects::outbox::{EffectId, OutboxEpoch};
use crate::stored::message::Settlement;

/// A message between two agents that waits because of [`hold_calls`](crate::testing::TestAgents::hold_calls).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldCall {
    /// Identifies the message within its test.
    pub id: String,
    /// The agent that has sent the message.
    pub sender: AgentId,
    /// The agent that will receive the message.
    pub target: AgentId,
    /// Whether the message is a call, a rejection or a callback.
    pub kind: CallKind,
    /// Whether the message can arrive next. If this is `false`, an earlier message must arrive first.
    pub is_ready: bool,
    effect: EffectId,
}

/// The kind of a [`HeldCall`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallKind {
    /// A command that the sender's method has sent.
    Call,
    /// The failure of a call with an `or_else`, on its way back to the caller. When it arrives, the caller sends the
    /// `or_else` to itself.
    Rejection,
    /// A `then` from the target of a call, or an `or_else` that the caller has sent to itself.
    Callback,
}

/// The state that decides when the calls of a test arrive.
#[derive(Default)]
pub(super) struct Calls {
    is_held: bool,
    seed: Option<u64>,
    /// The number of random choices since the seed was set.
    choices: u64,
    /// For each rejected call, the command that replaces the call with its `or_else`. An epoch belongs to one agent,
    /// because it contains the index of a command.
    rejections: BTreeMap<(OutboxEpoch, u64), Command>,
}

impl Calls {
    /// Whether the test or a seed chooses the order of the calls.
    pub(super) fn are_reordered(&self) -> bool {
        self.is_held || self.seed.is_some()
    }

    pub(super) fn reject(&mut self, effect: EffectId, or_else: Command) {
        self.rejections.insert((effect.epoch, effect.serial), or_else);
    }

    pub(super) fn is_rejected(&self, effect: EffectId) -> bool {
        self.rejections.contains_key(&(effect.epoch, effect.serial))
    }

    /// Returns an index below `count`, which must be positive. Without a seed, the index is 0.
    fn choose(&mut self, count: usize) -> usize {
        let Some(seed) = self.seed else { return 0 };
        self.choices += 1;
        (fingerprint(&[seed.to_le_bytes(), self.choices.to_le_bytes()].concat()) % count as u64) as usize
    }
}

impl TestShard {
    pub(in crate::testing) fn hold_calls(&mut self) {
        self.calls.is_held = true;
    }

    pub(in crate::testing) fn shuffle(&mut self, seed: u64) {
        (self.calls.seed, self.calls.choices) = (Some(seed), 0);
    }

    /// Carries out all effects, except the calls that are held.
    #[track_caller]
    pub(in crate::testing) fn carry_out_effects(&mut self) {
        self.carry_out_in_turns();
        if self.calls.seed.is_some() && !self.calls.is_held {
            self.deliver_all();
        }
    }

    pub(in crate::testing) fn held_calls(&self) -> Vec<HeldCall> {
        let mut held = Vec::new();
        for (key, agent) in &self.agents {
            let Some(outbox) = &agent.outbox else { continue };
            let Ok(owner) = AgentId::from_stored(key) else { continue };
            let mut lanes = BTreeSet::new();
            for waiting in &outbox.waiting {
                let Some(other) = self.target_in_test(&waiting.kind) else { continue };
                let effect = EffectId { epoch: outbox.epoch, serial: waiting.serial };
                let (kind, sender, target) = if self.calls.is_rejected(effect) {
                    (CallKind::Rejection, other, owner.clone())
                } else if waiting.kind.is_follow_up() {
                    (CallKind::Callback, owner.clone(), other)
                } else {
                    (CallKind::Call, owner.clone(), other)
                };
                let id = format!("{}:{}:{kind:?}", effect.epoch.index, effect.serial);
                held.push(HeldCall { id, sender, target, kind, is_ready: lanes.insert(waiting.kind.lane()), effect });
            }
        }
        held
    }

    /// Delivers the held call with this id.
    #[track_caller]
    pub(in crate::testing) fn deliver(&mut self, id: &str) {
        let Some(call) = self.held_calls().into_iter().find(|call| call.id == id) else {
            panic!("this call is no longer held: choose one from a new result of `held_calls`");
        };
        let HeldCall { sender, target, .. } = &call;
        assert!(call.is_ready, "an earlier call from {sender} to {target} is still held: deliver that call first");
        if let Err(error) = self.try_deliver(&call) {
            panic!("a call from {sender} to {target} cannot be delivered: {error}");
        }
    }

    #[track_caller]
    pub(in crate::testing) fn deliver_one(&mut self) -> Option<HeldCall> {
        let mut ready = self.held_calls();
        ready.retain(|call| call.is_ready);
        while !ready.is_empty() {
            let call = ready.remove(self.calls.choose(ready.len()));
            match self.try_deliver(&call) {
                Ok(()) => return Some(call),
                // The target has too many pending effects of its own, so another call must arrive first.
                Err(AgentError::Overloaded { .. }) if !ready.is_empty() => {}
                Err(error) => panic!("a call from {} to {} cannot be delivered: {error}", call.sender, call.target),
            }
        }
        None
    }

    #[track_caller]
    pub(in crate::testing) fn deliver_all(&mut self) {
        while self.deliver_one().is_some() {}
    }

    /// If the effect is a command to an agent whose module is in the test, returns that agent.
    pub(super) fn target_in_test(&self, effect: &EffectKind) -> Option<AgentId> {
        AgentId::from_stored(&effect.target()).ok().filter(|target| self.has_module(target.module()))
    }

    #[track_caller]
    fn try_deliver(&mut self, call: &HeldCall) -> Result<(), AgentError> {
        let EffectId { epoch, serial } = call.effect;
        if let Some(or_else) = self.calls.rejections.remove(&(epoch, serial)) {
            self.run(call.target.as_stored(), or_else)?;
        } else {
            let sender = call.sender.as_stored();
            let outbox = self.agents.get(sender).and_then(|agent| agent.outbox.as_ref());
            let effect = outbox.and_then(|outbox| outbox.waiting.iter().find(|effect| effect.serial == serial));
            let effect = effect.cloned().expect("a held call is in the outbox of its sender");
            let delivered = self.carry_out_and_settle(sender, epoch, &effect);
            // As in a cluster, a call that has failed leaves its lane. A test in Python can continue after the error.
            if delivered.as_ref().is_err_and(|error| !matches!(error, AgentError::Overloaded { .. })) {
                self.run(sender, Command::Settle(Settlement::new(epoch, vec![serial], Vec::new())))?;
            }
            delivered?;
        }
        self.carry_out_in_turns();
        Ok(())
    }
}
