//! The commands for an agent, as today's code builds and runs them. `released/command.rs` has their encoding.

use super::conversion::OldBatch;
use super::effects::outbox::EffectId;
use super::effects::{EffectKind, TimerCall, VersionedCommand};
use super::history::{Cause, Encoded, MAX_MESSAGE_BYTES, Reason, RewindRequest};
use super::message::{
    AgentCell, ClaimRequest, DecidedTimeout, Decision, Repair, Restore, Settlement, SlotGrant, UserCommand,
};
use super::named_timers::instance_in;
use super::sender::Sender;
use crate::caller::Caller;

/// A command for an agent. To send it, convert it with `into`.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "most commands are calls, and a box would cost each an allocation")]
pub enum Command {
    Call(Call),
    /// A timeout whose handler the leader has run.
    Timeout(DecidedTimeout),
    /// Deletes the agent if it belongs to the given `incarnation` of its quota, or to an older one.
    Drop {
        incarnation: u64,
    },
    /// Like `Drop`, but refused while the agent has pending effects or dead letters.
    End {
        incarnation: u64,
    },
    /// Erases the agent. Without `force`, it must have no pending effects and no dead letters.
    Erase {
        incarnation: u64,
        force: bool,
    },
    /// Makes the agent forget its past. The agent stays.
    Forget {
        incarnation: u64,
        /// `None` stands for Rust code.
        sender: Option<Box<Sender>>,
    },
    /// Begins or continues a rewind. With `refires`, the timers that have fired come back, too.
    Rewind {
        request: RewindRequest,
        refires: bool,
    },
    /// Restores an agent from a backup. The command needs no slot, because the agent counts against its quota from the
    /// shard's next report on. If the agent `is_held`, its timeout and effects wait for `Release` (`restoring.rs`).
    /// If it is written, the requests after the time `undoes_after` may run again.
    Restore {
        saved: Restore,
        is_held: bool,
        undoes_after: Option<u64>,
    },
    /// Resumes the timeout and the effects of a restored agent. If `sends_effects` is `false`, the effects from the
    /// backup become dead letters. The letters from the backup's effects get the id `restore`.
    Release {
        sends_effects: bool,
        restore: Option<u32>,
    },
    /// Converts a batch of old data. The reply is `Ran`, with the encoded `OldData`.
    Convert(Box<OldBatch>),
    /// A `Convert` that the leader has run.
    Converted(Decision),
    Settle(Settlement),
    /// Takes or releases a `Claim`.
    Claim(Box<ClaimRequest>),
    /// Replaces an effect that its target has rejected with the effect's `or_else`. `completed` is a copy of the
    /// `or_else` that contains the reason.
    OrElse {
        effect: EffectId,
        completed: Option<VersionedCommand>,
    },
    /// Changes the effect or dead letter that has this `id`. Without an id, sends or drops all dead letters.
    Repair {
        incarnation: u64,
        repair: Repair,
        id: Option<String>,
    },
    /// Replaces each effect or dead letter that equals the first of a pair with the second.
    ReplaceEffects(Vec<(EffectKind, EffectKind)>),
    /// Changes no agent. Forms 1 and 2 cannot encode this command, so it fails until the shard has left them.
    RequireNewestFormat,
}

/// A command for a handler, before or after the leader has run the handler.
#[derive(Debug, Clone)]
pub struct Call {
    pub(crate) command: UserCommand,
    /// The log omits the caller of a decided command.
    pub(crate) caller: Caller,
    /// If the command is a sink's answer, the effect that it answers.
    pub(crate) answers: Option<EffectId>,
    /// The command in which the calling agent gets the reply.
    pub(crate) then: Option<VersionedCommand>,
    /// With `then`, the instance of the calling agent. Otherwise the command is a follow-up, and runs only on this
    /// instance.
    pub(crate) instance: Option<u64>,
    /// Whether the caller has limited the command to an agent that exists.
    pub(crate) if_exists: bool,
    /// If this is `false`, an outcome that adds data is refused.
    pub(crate) may_grow: bool,
    /// The outcome of the handler, once the leader has run it.
    pub(crate) decision: Option<Decision>,
    /// If the leader has decided the command for an agent with a history, the reason to record there.
    pub(crate) recorded: Option<Reason>,
    /// The log omits this part, too.
    pub(crate) atomic: Option<Box<AtomicParts>>,
}

rafted_value::messages! {
    /// The parts of a [`Call`] that only transactions need.
    #[derive(Default)]
    pub struct AtomicParts {
        /// The slots for the agents that the transaction creates.
        pub(crate) slots: Vec<(String, SlotGrant)>,
        /// Whether the command is a query.
        pub(crate) is_query: bool,
        /// The other agents that a batch changes.
        pub(crate) together: Vec<String>,
        pub(crate) timer: Option<TimerCall>,
    }
}

/// An entry of a history lists at most this many agents of its transaction.
pub(crate) const MAX_TOGETHER: usize = 16;

impl Call {
    pub(crate) fn new(caller: Caller, command: UserCommand) -> Self {
        Self {
            command,
            caller,
            answers: None,
            then: None,
            instance: None,
            if_exists: false,
            may_grow: true,
            decision: None,
            recorded: None,
            atomic: None,
        }
    }

    pub(crate) fn is_query(&self) -> bool {
        self.atomic.as_ref().is_some_and(|atomic| atomic.is_query)
    }

    /// Whether another agent, or a sink, has sent the call that began this one's transaction.
    pub(crate) fn is_from_effect(&self) -> bool {
        self.answers.is_some() || self.command.origin.is_some_and(|origin| origin.hops > 0)
    }

    /// Whether the agent meets the conditions `if_exists` and `instance`.
    pub(crate) fn reaches(&self, cell: Option<&AgentCell>) -> bool {
        let cell = cell.filter(|cell| cell.state.is_some());
        match self.instance.filter(|_| self.then.is_none()) {
            None => cell.is_some() || !self.if_exists,
            instance => cell.and_then(|cell| instance_in(&cell.rows)) == instance,
        }
    }

    /// Returns the reason that the agent's history gets for this command.
    pub(crate) fn reason(&self) -> Reason {
        let Self { command, caller, answers, recorded, .. } = self;
        let is_known = *caller != Caller::Unknown;
        let is_answer = is_known && answers.is_some();
        recorded.clone().unwrap_or_else(|| Reason {
            cause: Cause::Command,
            sender: is_known.then(|| Sender::new(caller.clone(), *answers, None).map(Box::new)),
            command: (is_known || !command.command.is_empty())
                .then(|| Encoded::new(command.version, &command.command, MAX_MESSAGE_BYTES)),
            is_effect: is_answer || command.origin.is_some_and(|origin| origin.hops > 0),
        })
    }
}

impl Command {
    /// Whether this command leaves the agent's state, rows and timers as they are.
    pub(crate) fn keeps_state(&self) -> bool {
        use Command::*;
        match self {
            Settle(_) | Claim(_) | OrElse { .. } | Repair { .. } | ReplaceEffects(_) | RequireNewestFormat => true,
            Forget { .. } => true,
            Call(_) | Timeout(_) | Drop { .. } | End { .. } | Erase { .. } | Rewind { .. } => false,
            Restore { .. } | Release { .. } | Convert(_) | Converted(_) => false,
        }
    }

    /// Returns the reason that a history gets for this command. Returns `None` if the command changes at most the
    /// agent's pending effects, or writes the history itself.
    pub(crate) fn reason(&self) -> Option<Reason> {
        use Command::*;
        match self {
            Call(call) => Some(call.reason()),
            Timeout(_) => Some(Cause::Timer.into()),
            Drop { .. } | End { .. } => Some(Cause::End.into()),
            Restore { .. } => Some(Cause::Restore.into()),
            Converted(_) => Some(Cause::Conversion.into()),
            Forget { sender, .. } => Some(Reason { sender: Some(sender.clone()), ..Cause::Forget.into() }),
            Erase { .. } | Rewind { .. } | Release { .. } | Convert(_) | RequireNewestFormat => None,
            Settle(_) | Claim(_) | OrElse { .. } | Repair { .. } | ReplaceEffects(_) => None,
        }
    }
}
