//! Converts a user's command to and from the variants of [`AgentCommand`].

use super::message::{AgentCommand, UserCommand};
use super::sender::{ROLES, Sender};
use crate::caller::Caller;
use crate::stored::effects::VersionedCommand;
use crate::stored::effects::outbox::EffectId;

/// A command for a handler, with its sender.
pub(crate) struct Call {
    pub(crate) caller: Caller,
    /// Set if the command is an answer from a sink (an external system). Identifies the effect (the agent's outgoing
    /// message) that the sink answers.
    pub(crate) answers: Option<EffectId>,
    /// The command in which the calling agent gets the reply.
    pub(crate) then: Option<VersionedCommand>,
    pub(crate) command: UserCommand,
}

impl From<Call> for AgentCommand {
    fn from(Call { caller, answers, then, command }: Call) -> Self {
        let sender = match caller {
            Caller::Program => return Self::FromProgram(command),
            Caller::Unknown => return Self::User(command),
            Caller::Agent(id) => match then {
                Some(then) => Sender::Asking { agent: id.stored(), then },
                None => Sender::Agent(id.stored()),
            },
            Caller::User { subject } => Sender::User(subject),
            Caller::Sink(name) => Sender::Sink { name, answers },
            Caller::Client { name, role } => Sender::Client {
                name,
                role: (0..).zip(ROLES).find(|(_, known)| *known == role).map_or(0, |(at, _)| at),
            },
        };
        Self::From { sender: Box::new(sender), command }
    }
}

impl AgentCommand {
    /// Converts a command for a handler to [`AgentCommand::WithoutGrowth`].
    pub(crate) fn without_growth(self) -> Self {
        match self {
            Self::From { sender, command } => Self::WithoutGrowth { sender: Box::new(Some(*sender)), command },
            Self::FromProgram(command) | Self::User(command) => Self::WithoutGrowth { sender: Box::new(None), command },
            other => other,
        }
    }

    pub(crate) fn may_grow(&self) -> bool {
        !matches!(self, Self::WithoutGrowth { .. })
    }
}

impl TryFrom<AgentCommand> for Call {
    type Error = AgentCommand;

    /// Succeeds if the command is for a handler, and the handler has not run yet. Any other command is returned as the
    /// error.
    fn try_from(command: AgentCommand) -> Result<Self, AgentCommand> {
        let (caller, answers, command) = match command {
            AgentCommand::FromProgram(command) => (Caller::Program, None, command),
            AgentCommand::User(command) => (Caller::Unknown, None, command),
            AgentCommand::From { sender, command } => match *sender {
                Sender::Asking { agent, then } => {
                    return Ok(Self { caller: Sender::Agent(agent).into(), answers: None, then: Some(then), command });
                }
                Sender::Sink { name, answers } => (Caller::Sink(name), answers, command),
                other => (other.into(), None, command),
            },
            AgentCommand::WithoutGrowth { sender, command } => match *sender {
                Some(sender) => return Self::try_from(AgentCommand::From { sender: Box::new(sender), command }),
                None => (Caller::Program, None, command),
            },
            other => return Err(other),
        };
        Ok(Self { caller, answers, then: None, command })
    }
}
