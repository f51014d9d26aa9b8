//! The encoded outcome of a handler, as the leader logs it.

use raft_kv::{RowChanges, Terms};
use rafted_value::Context;

use crate::caller::Caller;
use crate::error::cause::Cause;
use crate::rules::Rules;
use crate::stored::effects::{EffectKind, VersionedCommand};
use crate::stored::listeners;
use crate::stored::listeners::feed::Told;
use crate::stored::state::{HandlerError, StoredState, too_early};
use crate::stored::timers::OnTick;

/// The maximum size of a state that a command may set. It is less than `MAX_SENT_BYTES`, to leave room for the
/// agent's effects and dead letters (effects that failed permanently).
pub const MAX_STATE_BYTES: usize = 6 << 20;

/// The size of an encoded term, apart from its value.
const BYTES_PER_TERM: usize = 16;

rafted_value::messages! {
    /// The change that a handler makes to the state.
    #[derive(Eq)]
    pub enum StateChange<S> {
        /// The state is unchanged. An agent that does not exist is not created.
        Keep,
        /// The state is replaced by this value.
        Set(S),
        /// The agent ends.
        Remove,
        /// The state is unchanged, and the command does not count as run.
        Refuse,
        /// The state is replaced by this value, but the command does not count as run. Needs the data formats 4.
        SetAndRefuse(S),
        /// Like `Remove`, but the agent's history, messages and remembered replies are deleted, too.
        Erase,
    }
}

rafted_value::messages! {
    /// The outcome of a handler, with the state and the reply encoded.
    pub struct HandlerOutcome {
        pub next: StateChange<Vec<u8>>,
        /// The module version in whose format the next state is encoded.
        pub(crate) version: u32,
        /// The id of the next state's format ([`state_format_id`]).
        pub(crate) form: u32,
        /// Normally, `version` is the command's version or the previous state's version, whichever is higher. If that
        /// version cannot represent the next state, a newer version is used, and this field is `true`. Programs that
        /// lack the newer version cannot read the state.
        pub(crate) is_newer: bool,
        pub reply: Vec<u8>,
        pub on_tick: OnTick,
        pub(crate) effects: Vec<EffectKind>,
        /// The messages for listeners. `None` is encoded as zeros, which take less space in the log than an empty list.
        pub(crate) told: Option<Box<[Told]>>,
        /// The layout of this struct is released, so the log has these changes beside it (`released/command.rs`).
        #[rkyv(with = rkyv::with::Skip)]
        pub(crate) rows: Option<Box<RowChanges>>,
        /// The index entries of the next state, without the incarnation. The log has them beside this struct, too.
        #[rkyv(with = rkyv::with::Skip)]
        pub(crate) terms: Option<Box<Terms>>,
        /// The field or collection that has caused `is_newer`, if the module reports it. It is not stored.
        #[rkyv(with = rkyv::with::Skip)]
        pub newer_item: Option<Box<str>>,
    }
}

impl HandlerOutcome {
    /// Refuses an outcome that the format of the current log entry does not allow. Call this right after a handler.
    pub(crate) fn check_format(self, context: &Context<'_>) -> Result<Self, HandlerError> {
        listeners::check_format(context, self.told.as_deref().unwrap_or_default()).map_err(HandlerError::Malformed)?;
        if self.next == StateChange::Erase && !Rules::of(context).can_erase {
            let start = "erasing an agent needs newer data formats:".to_owned();
            return Err(HandlerError::Malformed(Cause::UPGRADE_PENDING.complete(start)));
        }
        if self.effects.iter().any(EffectKind::requires_target) && !Rules::of(context).has_if_exists {
            return Err(too_early("`if_exists`"));
        }
        if self.forgets() && !Rules::of(context).can_forget {
            return Err(too_early("`forget`"));
        }
        Ok(self)
    }

    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self.next, StateChange::Refuse | StateChange::SetAndRefuse(_))
    }

    pub(crate) fn forgets(&self) -> bool {
        self.effects.contains(&EffectKind::Forget)
    }

    /// Returns an error message if the next state is too large to send to another node or to store in a backup. A state
    /// that already exceeds the limit may keep its size or shrink.
    pub(crate) fn too_large(&self, context: &Context<'_>, before: Option<StoredState<'_>>) -> Option<String> {
        let StateChange::Set(next) = &self.next else { return None };
        let largest = before.map_or(0, |state| state.bytes.len()).max(MAX_STATE_BYTES);
        let is_refused = Rules::of(context).limits_states && next.len() > largest;
        is_refused.then(|| {
            format!(
                "the agent's state would have {} bytes, and at most {MAX_STATE_BYTES} are allowed: keep data that \
                 grows in a List or a Map",
                next.len()
            )
        })
    }

    /// If the caller has asked for the reply, adds the effect that sends it. The reply is thus committed with the outcome.
    /// `then` comes with the caller's instance.
    pub(crate) fn answering(mut self, caller: &Caller, then: Option<(VersionedCommand, Option<u64>)>) -> Self {
        if let (Caller::Agent(caller), Some((then, instance)), false) = (caller, then, self.is_refusal()) {
            self.effects
                .push(EffectKind::follow_up(caller.as_stored(), then, Some(self.reply.clone())).bound_to(instance));
        }
        self
    }

    /// The total size of the state, the reply, the rows, the terms, the effects and the messages.
    pub(crate) fn bytes(&self) -> usize {
        let state =
            if let StateChange::Set(state) | StateChange::SetAndRefuse(state) = &self.next { state.len() } else { 0 };
        let terms = self.terms.iter().flat_map(|terms| &terms.terms);
        let terms: usize = terms.map(|term| BYTES_PER_TERM + term.value.len()).sum();
        state + terms + self.reply.len() + self.rows.as_ref().map_or(0, |rows| rows.bytes()) + self.outgoing_bytes()
    }

    pub(crate) fn outgoing_bytes(&self) -> usize {
        self.effects.iter().map(EffectKind::bytes).chain(self.told.iter().flatten().map(Told::size)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_format_has_effects_with_if_exists() {
        let command = VersionedCommand { version: 1, bytes: Vec::new() };
        let mut kind = EffectKind::to(&crate::id::AgentId::of("q", "m", "k").unwrap(), command);
        kind.require_target().unwrap();
        let (next, on_tick, effects) = (StateChange::Keep, OnTick::Keep, vec![kind]);
        let (version, form, is_newer, reply, told, rows, terms) = Default::default();
        let outcome = HandlerOutcome {
            next,
            version,
            form,
            is_newer,
            reply,
            on_tick,
            effects,
            told,
            rows,
            terms,
            newer_item: None,
        };
        for (version, error) in
            [(crate::forms::CELL.at(5) - 1, Some(too_early("`if_exists`"))), (crate::forms::CELL.at(5), None)]
        {
            let context = Context::new(rafted_value::LogTime::default(), 1, None).with_version(version);
            assert_eq!(outcome.clone().check_format(&context).err(), error);
        }
    }
}
