//! A user's command as one struct, [`Call`]. Eight variants of [`AgentCommand`] carry such a command, because a
//! released variant can get no further field. Only this file tells them apart.

use super::effects::VersionedCommand;
use super::effects::outbox::EffectId;
use super::history::{Cause, Encoded, MAX_MESSAGE_BYTES, Reason};
use super::message::{AgentCommand, Decision, UserCommand};
use super::sender::Sender;
use crate::caller::Caller;

/// A command for a handler, before or after the leader has run the handler.
pub(crate) struct Call {
    pub(crate) command: UserCommand,
    /// The log omits the caller of a decided command.
    pub(crate) caller: Caller,
    /// If the command is a sink's answer, the effect that it answers.
    pub(crate) answers: Option<EffectId>,
    /// The command in which the calling agent gets the reply.
    pub(crate) then: Option<VersionedCommand>,
    /// Whether the calling agent or sink has limited the command to an agent that exists.
    pub(crate) if_exists: bool,
    /// If this is `false`, an outcome that adds data is refused.
    pub(crate) may_grow: bool,
    /// The outcome of the handler, once the leader has run it.
    pub(crate) decision: Option<Decision>,
    /// If the leader has decided the command for an agent with a history, the reason to record there.
    pub(crate) recorded: Option<Reason>,
}

impl Call {
    pub(crate) fn new(caller: Caller, command: UserCommand) -> Self {
        Self {
            command,
            caller,
            answers: None,
            then: None,
            if_exists: false,
            may_grow: true,
            decision: None,
            recorded: None,
        }
    }

    /// `sender` is `None` for Rust code.
    fn sent_by(sender: Option<Sender>, command: UserCommand) -> Self {
        let if_exists = matches!(sender, Some(Sender::IfExists { .. } | Sender::SinkIfExists { .. }));
        let (caller, answers, then) = match sender {
            None => (Caller::Program, None, None),
            Some(Sender::Asking { agent, then }) => (Sender::Agent(agent).into(), None, Some(then)),
            Some(Sender::IfExists { agent, then }) => (Sender::Agent(agent).into(), None, then),
            Some(Sender::Sink { name, answers } | Sender::SinkIfExists { name, answers }) => {
                (Caller::Sink(name), answers, None)
            }
            Some(other) => (other.into(), None, None),
        };
        Self { answers, then, if_exists, ..Self::new(caller, command) }
    }

    fn decided(mut decision: Decision, recorded: Option<Reason>, command: UserCommand) -> Self {
        let answers = decision.answers.take().map(|effect| *effect);
        Self { answers, decision: Some(decision), recorded, ..Self::new(Caller::Unknown, command) }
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

/// Returns any other command as the error.
impl TryFrom<AgentCommand> for Call {
    type Error = AgentCommand;

    fn try_from(command: AgentCommand) -> Result<Self, AgentCommand> {
        use AgentCommand::*;
        Ok(match command {
            User(command) => Self::new(Caller::Unknown, command),
            FromProgram(command) => Self::sent_by(None, command),
            From { sender, command } => Self::sent_by(Some(*sender), command),
            WithoutGrowth { sender, command } => Self { may_grow: false, ..Self::sent_by(*sender, command) },
            Decided { decision, command } => Self::decided(*decision, None, command),
            DecidedWithRows { decision, command } => Self::decided(decision.0.with(Some(decision.1)), None, command),
            Recorded { decision, command } => Self::decided(decision.0.with(decision.1), Some(decision.2), command),
            CallWithTerms { decision, command } => {
                let (mut decision, rows, reason, terms) = *decision;
                if let Ok(outcome) = &mut decision.outcome {
                    outcome.terms = Some(terms);
                }
                Self::decided(decision.with(rows), reason.map(|reason| *reason), command)
            }
            other => return Err(other),
        })
    }
}

/// Chooses the oldest variant that can carry the call.
impl From<Call> for AgentCommand {
    fn from(Call { command, caller, answers, then, if_exists, may_grow, decision, recorded }: Call) -> Self {
        if let Some(mut decision) = decision {
            decision.answers = answers.map(Box::new);
            if let Some(terms) = decision.take_terms() {
                let (rows, reason) = (decision.take_rows(), recorded.map(Box::new));
                return Self::CallWithTerms { decision: Box::new((decision, rows, reason, terms)), command };
            }
            return match (decision.take_rows(), recorded) {
                (None, None) => Self::Decided { decision: Box::new(decision), command },
                (Some(rows), None) => Self::DecidedWithRows { decision: Box::new((decision, rows)), command },
                (rows, Some(reason)) => Self::Recorded { decision: Box::new((decision, rows, reason)), command },
            };
        }
        let is_known = caller != Caller::Unknown;
        let sender = match caller {
            Caller::Agent(id) if if_exists => Some(Sender::IfExists { agent: id.stored(), then }),
            Caller::Sink(name) if if_exists => Some(Sender::SinkIfExists { name, answers }),
            caller => Sender::new(caller, answers, then),
        };
        match sender {
            sender if !may_grow => Self::WithoutGrowth { sender: Box::new(sender), command },
            Some(sender) => Self::From { sender: Box::new(sender), command },
            None if is_known => Self::FromProgram(command),
            None => Self::User(command),
        }
    }
}

/// These methods serve callers that only borrow the command.
impl AgentCommand {
    /// Returns the user's command, if this is a call.
    pub(crate) fn called(&self) -> Option<&UserCommand> {
        use AgentCommand::*;
        match self {
            Decided { command, .. }
            | DecidedWithRows { command, .. }
            | Recorded { command, .. }
            | CallWithTerms { command, .. } => Some(command),
            _ => self.undecided(),
        }
    }

    /// Returns the user's command, if this is a call whose handler has not run yet.
    pub(crate) fn undecided(&self) -> Option<&UserCommand> {
        use AgentCommand::*;
        match self {
            User(command) | FromProgram(command) | From { command, .. } | WithoutGrowth { command, .. } => {
                Some(command)
            }
            _ => None,
        }
    }

    /// Whether this is a call that cells of version 4 do not know.
    pub(super) fn is_call_of_version_5(&self) -> bool {
        match self {
            Self::From { sender, .. } => matches!(**sender, Sender::Asking { .. } | Sender::User(_)),
            other => matches!(other, Self::WithoutGrowth { .. } | Self::DecidedWithRows { .. } | Self::Recorded { .. }),
        }
    }

    /// Whether this is a call that cells of version 5 do not know. An effect is never sent as `WithoutGrowth`.
    pub(super) fn is_call_of_version_6(&self) -> bool {
        let Self::From { sender, .. } = self else { return false };
        matches!(**sender, Sender::IfExists { .. } | Sender::SinkIfExists { .. })
    }

    /// Converts a call to the only variant of the first two releases, which does not name the caller. Returns `None` if
    /// more than the caller would be lost.
    pub(super) fn without_caller(&self) -> Option<Self> {
        match self {
            Self::From { sender, .. } if matches!(**sender, Sender::Sink { answers: Some(_), .. }) => None,
            _ => self.undecided().cloned().map(Self::User),
        }
    }
}
