//! The format in which the first two releases of dist-agent stored an agent. Backups, and messages between nodes, still
//! use this format.

use raft_kv::OlderForm;
use rafted_value::{WireError, decode, encode_to_vec};

use super::message::{Activation, AgentCell, AgentCommand, Sender};
use super::outbox::Outbox;
use super::timers::Schedule;

rafted_value::messages! {
    /// An [`AgentCell`] without the fields `name`, `form` and `extras`.
    pub(crate) struct SavedCell {
        activation: Activation,
        version: u32,
        tick_millis: u64,
        schedule: Schedule,
        state: Option<Vec<u8>>,
        outbox: Option<Box<Outbox>>,
    }
}

impl AgentCell {
    /// Encodes the agent as a [`SavedCell`].
    pub(crate) fn to_saved(&self) -> Result<Vec<u8>, WireError> {
        encode_to_vec(&SavedCell::from(self.clone()))
    }

    /// Decodes a [`SavedCell`]. The fields `name` and `form` of the result are 0.
    pub(crate) fn from_saved(bytes: &[u8]) -> Result<Self, WireError> {
        decode::<SavedCell>(bytes).map(OlderForm::upgrade)
    }
}

impl From<AgentCell> for SavedCell {
    fn from(cell: AgentCell) -> Self {
        let AgentCell { activation, version, tick_millis, schedule, state, outbox, name: _, form: _, extras: _ } = cell;
        Self { activation, version, tick_millis, schedule, state, outbox }
    }
}

impl OlderForm<AgentCell> for SavedCell {
    type Command = AgentCommand;
    const IS_WRITTEN: bool = true;

    fn upgrade(self) -> AgentCell {
        let Self { activation, version, tick_millis, schedule, state, outbox } = self;
        AgentCell { activation, version, tick_millis, schedule, state, outbox, name: 0, form: 0, extras: None }
    }

    fn downgrade(value: &AgentCell) -> Option<Self> {
        Some(value.clone().into())
    }

    fn upgrade_command(command: AgentCommand) -> AgentCommand {
        command
    }

    /// Converts a command to the format of the first two releases, which does not name the command's caller. Returns
    /// `None` for commands that those releases do not know.
    fn downgrade_command(command: &AgentCommand) -> Option<AgentCommand> {
        use AgentCommand::*;
        match command {
            User(_) | Drop { .. } | Settle { .. } | Restore(_) => Some(command.clone()),
            From { sender, .. } if matches!(**sender, Sender::Sink { answers: Some(_), .. }) => None,
            FromProgram(command) | From { command, .. } => Some(User(command.clone())),
            Decided { .. }
            | DecidedTimeout(_)
            | Claim(_)
            | DeadLetters { .. }
            | RestoreHeld(_)
            | Release { .. }
            | RequireNewestFormat => None,
        }
    }
}
