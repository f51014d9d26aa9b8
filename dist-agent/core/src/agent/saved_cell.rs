//! The formats in which earlier releases of dist-agent stored an agent. Backups, and messages between nodes, still use
//! the format of the first two releases, `SavedCell`.

use raft_kv::OlderForm;
use rafted_value::{WireError, decode, encode_to_vec};

use super::message::{Activation, AgentCell, AgentCommand, Sender};
use super::timers::Schedule;
use crate::effects::outbox::Outbox;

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
    /// Encodes the agent as a `SavedCell`.
    pub fn to_saved(&self) -> Result<Vec<u8>, WireError> {
        encode_to_vec(&SavedCell::from(self.clone()))
    }

    /// Decodes a `SavedCell`. The fields `name` and `form` of the result are 0.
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
            _ if restores_lossless_outbox(command) => None,
            User(_) | Drop { .. } | Settle { .. } | Restore(_) => Some(command.clone()),
            From { sender, .. } if matches!(**sender, Sender::Sink { answers: Some(_), .. }) => None,
            FromProgram(command) | From { command, .. } => Some(User(command.clone())),
            Decided { .. }
            | DecidedTimeout(_)
            | Claim(_)
            | DeadLetters { .. }
            | RestoreHeld(_)
            | Release { .. }
            | RequireNewestFormat
            | Repair { .. }
            | WithoutGrowth { .. } => None,
        }
    }
}

/// Version 4 has the same layout as the current version. It has fewer commands, and other rules (`outbox.rs`).
impl OlderForm<AgentCell> for AgentCell {
    type Command = AgentCommand;
    const IS_WRITTEN: bool = true;

    fn upgrade(self) -> Self {
        self
    }

    fn downgrade(value: &Self) -> Option<Self> {
        Some(value.clone())
    }

    fn upgrade_command(command: AgentCommand) -> AgentCommand {
        command
    }

    fn downgrade_command(command: &AgentCommand) -> Option<AgentCommand> {
        let is_new = matches!(command, AgentCommand::Repair { .. } | AgentCommand::WithoutGrowth { .. });
        (!is_new && !restores_lossless_outbox(command)).then(|| command.clone())
    }
}

/// Whether the command restores an outbox that an older program would treat differently than this program.
fn restores_lossless_outbox(command: &AgentCommand) -> bool {
    let (AgentCommand::Restore(saved) | AgentCommand::RestoreHeld(saved)) = command else { return false };
    has_lossless_outbox(&saved.cell)
}

pub(crate) fn has_lossless_outbox(saved: &[u8]) -> bool {
    AgentCell::from_saved(saved).is_ok_and(|cell| cell.outbox.is_some_and(|outbox| outbox.was_lossless()))
}
