//! The format in which the first two releases stored an agent, `SavedCell`. Backups, and messages between nodes, still
//! use it. If the agent has rows, they are added to it.

use raft_kv::staged_value;
use rafted_value::{Context, WireError, decode, encode_to_vec};

use crate::stored::effects::outbox::Outbox;
use crate::stored::message::{Activation, AgentCell, Restore};
use crate::stored::timers::Schedule;

/// The end of a saved cell with rows. A `SavedCell` ends with an `Option`, whose first byte is 0 or 1.
const WITH_ROWS: &[u8] = b"\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFFrows";

/// In a command that restores a large agent, the stamp of its staged parts and this mark replace the saved cell.
const STAGED: &[u8] = b"\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFFpart";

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

impl Restore {
    /// Returns the bytes that stand for a saved cell whose parts are staged with this stamp. This needs forms 7.
    pub(crate) fn staged_cell(stamp: u64) -> Vec<u8> {
        [&stamp.to_le_bytes()[..], STAGED].concat()
    }

    /// Decodes the agent, which may be staged.
    pub(crate) fn read_cell(&self, context: &Context<'_>, key: &str) -> Result<AgentCell, String> {
        let Some(stamp) = self.cell.strip_suffix(STAGED).and_then(|stamp| stamp.try_into().ok()) else {
            return AgentCell::from_saved(&self.cell).map_err(|error| error.to_string());
        };
        let staged = context.table().and_then(|table| staged_value(table, key, u64::from_le_bytes(stamp)));
        let staged = staged.ok_or("not all of its parts have arrived: run the restore again")?;
        AgentCell::from_saved(&staged).map_err(|error| error.to_string())
    }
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
