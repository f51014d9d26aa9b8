//! The formats in which earlier releases of dist-agent stored an agent. Backups, and messages between nodes, still use
//! the format of the first two releases, `SavedCell`. If the agent has rows, they are added to it.

use raft_kv::{OlderForm, Rows};
use rafted_value::{WireError, decode, encode_to_vec};

use super::message::{Activation, AgentCell, AgentCommand, Claim, Extras};
use super::timers::Schedule;
use crate::stored::effects::outbox::Outbox;
use crate::stored::listeners::feed::Feed;

/// The end of a saved cell with rows. A `SavedCell` ends with an `Option`, whose first byte is 0 or 1.
const WITH_ROWS: &[u8] = b"\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFFrows";

rafted_value::messages! {
    /// Version 4 of [`AgentCell`].
    pub(crate) struct CellWithoutRows {
        activation: Activation,
        version: u32,
        tick_millis: u64,
        schedule: Schedule,
        state: Option<Vec<u8>>,
        outbox: Option<Box<Outbox>>,
        name: u64,
        form: u32,
        extras: Option<Box<ExtrasWithoutRows>>,
    }

    /// Version 4 of [`Extras`], which contains the whole feed.
    struct ExtrasWithoutRows {
        feed: Option<Feed>,
        claims: Vec<Claim>,
    }

    /// An [`AgentCell`] without the fields `name`, `form`, `extras` and `rows`.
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
        self.clone().into_saved()
    }

    pub(crate) fn into_saved(mut self) -> Result<Vec<u8>, WireError> {
        self.outbox = self.outbox.map(Outbox::unmarked);
        match std::mem::take(&mut self.rows) {
            rows if rows.stamp() == 0 => encode_to_vec(&SavedCell::from(self)),
            rows => Ok([&encode_to_vec(&(self.form, SavedCell::from(self), rows))?, WITH_ROWS].concat()),
        }
    }

    pub(crate) fn backlog_rows(&self) -> Vec<&Rows> {
        self.outbox.as_deref().map(Outbox::backlog_rows).unwrap_or_default()
    }

    pub(crate) fn backlog_rows_mut(&mut self) -> Vec<&mut Rows> {
        self.outbox.as_deref_mut().map(Outbox::backlog_rows_mut).unwrap_or_default()
    }

    fn has_rows(&self) -> bool {
        self.rows.stamp() != 0 || self.task().is_some() || self.feed().is_some_and(|feed| feed.rows.stamp() != 0)
    }

    /// Whether programs before forms 5 cannot read this cell.
    pub(crate) fn needs_version_6(&self) -> bool {
        self.refires_timers() || self.outbox.as_deref().is_some_and(Outbox::needs_version_6)
    }

    pub(crate) fn has_saved_rows(bytes: &[u8]) -> bool {
        bytes.ends_with(WITH_ROWS)
    }

    /// Decodes a `SavedCell`. The `name` of the result is 0.
    pub fn from_saved(bytes: &[u8]) -> Result<Self, WireError> {
        match bytes.strip_suffix(WITH_ROWS) {
            Some(bytes) => {
                decode(bytes).map(|(form, cell, rows): (_, SavedCell, _)| Self { form, rows, ..cell.upgrade() })
            }
            None => decode::<SavedCell>(bytes).map(OlderForm::upgrade),
        }
    }
}

impl From<AgentCell> for SavedCell {
    fn from(cell: AgentCell) -> Self {
        let AgentCell { activation, version, tick_millis, schedule, state, outbox, .. } = cell;
        Self { activation, version, tick_millis, schedule, state, outbox }
    }
}

impl OlderForm<AgentCell> for SavedCell {
    type Command = AgentCommand;
    const IS_WRITTEN: bool = true;

    fn upgrade(self) -> AgentCell {
        let Self { activation, version, tick_millis, schedule, state, outbox } = self;
        AgentCell { activation, version, tick_millis, schedule, state, outbox, ..AgentCell::blank(0) }
    }

    fn downgrade(value: &AgentCell) -> Option<Self> {
        (!value.has_rows() && !value.needs_version_6()).then(|| value.clone().into())
    }

    fn upgrade_command(command: AgentCommand) -> AgentCommand {
        command
    }

    /// Converts a command to the format of the first two releases, which does not name the command's caller. Returns
    /// `None` for commands that those releases do not know.
    fn downgrade_command(command: &AgentCommand) -> Option<AgentCommand> {
        use AgentCommand::*;
        match command {
            _ if needs_version_5(command) => None,
            Drop { .. } | Settle { .. } | Restore(_) => Some(command.clone()),
            _ => command.without_caller(),
        }
    }
}

impl OlderForm<AgentCell> for CellWithoutRows {
    type Command = AgentCommand;
    const IS_WRITTEN: bool = true;

    fn upgrade(self) -> AgentCell {
        let Self { activation, version, tick_millis, schedule, state, outbox, name, form, extras } = self;
        let extras = extras.and_then(|extras| Extras::new(extras.feed.map(Into::into), extras.claims));
        let rows = Rows::default();
        AgentCell { activation, version, tick_millis, schedule, state, outbox, name, form, extras, rows }
    }

    fn downgrade(value: &AgentCell) -> Option<Self> {
        let AgentCell { activation, version, tick_millis, schedule, state, outbox, name, form, extras, .. } =
            value.clone();
        let (feed, claims) = (value.feed().map(|feed| feed.newest.clone()), value.claims().to_vec());
        let extras = extras.map(|_| Box::new(ExtrasWithoutRows { feed, claims }));
        let cell = Self { activation, version, tick_millis, schedule, state, outbox, name, form, extras };
        (!value.has_rows() && !value.needs_version_6()).then_some(cell)
    }

    fn upgrade_command(command: AgentCommand) -> AgentCommand {
        command
    }

    fn downgrade_command(command: &AgentCommand) -> Option<AgentCommand> {
        (!needs_version_5(command)).then(|| command.clone())
    }
}

/// Version 5 has the same layout as the current version, but its enums have fewer variants.
impl OlderForm<Self> for AgentCell {
    type Command = AgentCommand;
    const IS_WRITTEN: bool = true;

    fn upgrade(self) -> Self {
        self
    }

    fn downgrade(value: &Self) -> Option<Self> {
        (!value.needs_version_6()).then(|| value.clone())
    }

    fn upgrade_command(command: AgentCommand) -> AgentCommand {
        command
    }

    fn downgrade_command(command: &AgentCommand) -> Option<AgentCommand> {
        (!needs_version_6(command)).then(|| command.clone())
    }
}

fn needs_version_6(command: &AgentCommand) -> bool {
    use AgentCommand::*;
    match command {
        RewindAndRefire(_)
        | OrElseWith(_)
        | SettleOwned(_)
        | Convert(_)
        | Converted(_)
        | ReplaceEffects(_)
        | CallWithTerms { .. }
        | TimeoutWithTerms(_) => true,
        Restore(saved) | RestoreHeld(saved) => is_of_version_6(&saved.cell),
        _ => command.is_call_of_version_6(),
    }
}

/// Whether programs before forms 5 cannot read a saved cell.
pub(crate) fn is_of_version_6(saved: &[u8]) -> bool {
    AgentCell::from_saved(saved).is_ok_and(|cell| cell.needs_version_6())
}

fn needs_version_5(command: &AgentCommand) -> bool {
    use AgentCommand::*;
    match command {
        _ if needs_version_6(command) => true,
        Repair { .. } | TimeoutWithRows(..) | OrElse(_) | Rewind(_) | Erase { .. } => true,
        Restore(saved) | RestoreHeld(saved) => is_of_version_5(&saved.cell),
        _ => command.is_call_of_version_5(),
    }
}

/// Whether a saved cell has rows, or an outbox that an older program would treat differently than this program.
pub(crate) fn is_of_version_5(saved: &[u8]) -> bool {
    AgentCell::has_saved_rows(saved)
        || AgentCell::from_saved(saved).is_ok_and(|cell| cell.outbox.is_some_and(|outbox| outbox.was_lossless()))
}
