//! The format in which the first two releases stored an agent, `SavedCell`. Backups, and messages between nodes, still
//! use it. If the agent has rows, they are added to it.

use rafted_value::{WireError, decode, encode_to_vec};

use crate::stored::effects::EffectKind;
use crate::stored::effects::outbox::Outbox;
use crate::stored::history::Task;
use crate::stored::message::{Activation, AgentCell};
use crate::stored::timers::Schedule;

/// The end of a saved cell with rows. A `SavedCell` ends with an `Option`, whose first byte is 0 or 1.
const WITH_ROWS: &[u8] = b"\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFFrows";

rafted_value::messages! {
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

    /// Returns the oldest forms whose programs can read this cell. They may lose its name, its claims and its feed.
    pub(crate) fn oldest_forms(&self) -> u32 {
        let has_rows = self.rows.stamp() != 0 || self.feed().is_some_and(|feed| feed.rows.stamp() != 0);
        let task = self.task().map(|task| match task {
            Task::Rewind(_) | Task::Erase => 4,
            Task::RewindAndRefire(_) => 5,
            Task::Forget => 6,
        });
        let effects = self.outbox.iter().flat_map(|outbox| outbox.kinds()).map(|effect| match effect {
            EffectKind::Command { .. } | EffectKind::Deliver { .. } | EffectKind::Withdraw { .. } => 1,
            EffectKind::Linked(_) if effect.requires_target() => 5,
            EffectKind::Linked(_) => 4,
            EffectKind::DeliverAs { .. } | EffectKind::TimerRun { .. } | EffectKind::Backlog(_) => 5,
            EffectKind::Forget => 6,
        });
        effects.chain(task).fold(if has_rows { 4 } else { 1 }, u32::max)
    }

    pub(crate) fn has_saved_rows(bytes: &[u8]) -> bool {
        bytes.ends_with(WITH_ROWS)
    }

    /// Decodes a `SavedCell`. The `name` of the result is 0.
    pub fn from_saved(bytes: &[u8]) -> Result<Self, WireError> {
        match bytes.strip_suffix(WITH_ROWS) {
            Some(bytes) => {
                decode(bytes).map(|(form, cell, rows): (_, SavedCell, _)| Self { form, rows, ..cell.into_cell() })
            }
            None => decode::<SavedCell>(bytes).map(SavedCell::into_cell),
        }
    }
}

/// Like [`AgentCell::oldest_forms`], for a saved cell. Before forms 4, programs would misnumber a lossless outbox.
pub(crate) fn oldest_forms_of_saved(saved: &[u8]) -> u32 {
    let Ok(cell) = AgentCell::from_saved(saved) else { return if AgentCell::has_saved_rows(saved) { 4 } else { 1 } };
    let is_lossless = cell.outbox.as_deref().is_some_and(Outbox::was_lossless);
    cell.oldest_forms().max(if is_lossless || AgentCell::has_saved_rows(saved) { 4 } else { 1 })
}

impl SavedCell {
    pub(super) fn into_cell(self) -> AgentCell {
        let Self { activation, version, tick_millis, schedule, state, outbox } = self;
        AgentCell { activation, version, tick_millis, schedule, state, outbox, ..AgentCell::blank(0) }
    }
}

impl From<AgentCell> for SavedCell {
    fn from(cell: AgentCell) -> Self {
        let AgentCell { activation, version, tick_millis, schedule, state, outbox, .. } = cell;
        Self { activation, version, tick_millis, schedule, state, outbox }
    }
}
