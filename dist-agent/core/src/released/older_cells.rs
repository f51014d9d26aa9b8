//! Reads and writes an agent and its commands in the versions of earlier forms.

use std::convert::identity;

use raft_kv::{OlderForm, OlderForms, Rows};

use super::command::AgentCommand;
use super::saved_cell::SavedCell;
use crate::forms::CELL;
use crate::stored::effects::outbox::Outbox;
use crate::stored::listeners::feed::Feed;
use crate::stored::message::{Activation, AgentCell, Claim, Extras};
use crate::stored::timers::Schedule;

rafted_value::messages! {
    /// [`AgentCell`] in forms 3.
    struct CellWithoutRows {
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

    /// [`Extras`] in forms 3, which contains the whole feed.
    struct ExtrasWithoutRows {
        feed: Option<Feed>,
        claims: Vec<Claim>,
    }

    /// [`AgentCell`] in forms 4. It has today's layout, but its enums have fewer variants.
    struct FourthCell(AgentCell);
}

/// Implements `KeyedValue::older`.
pub(crate) fn select<F: OlderForms<AgentCell>>(version: u32, forms: F) -> F::Found {
    match version {
        _ if version == CELL.at(1) => forms.form::<SavedCell>(),
        _ if version == CELL.at(3) => forms.form::<CellWithoutRows>(),
        _ if version == CELL.at(4) => forms.form::<FourthCell>(),
        _ if version == CELL.at(5) => forms.form::<AgentCell>(),
        _ => forms.unknown(),
    }
}

/// Implements `OlderForm` for the cell of these forms, from its two conversions.
macro_rules! older_form {
    ($cell:ty, $forms:literal, $upgrade:expr, $downgrade:expr) => {
        impl OlderForm<AgentCell> for $cell {
            type Command = AgentCommand;
            const IS_WRITTEN: bool = true;

            fn upgrade(self) -> AgentCell {
                $upgrade(self)
            }

            fn downgrade(cell: &AgentCell) -> Option<Self> {
                (cell.oldest_forms() <= $forms).then(|| $downgrade(cell.clone()))
            }

            fn upgrade_command(command: AgentCommand) -> AgentCommand {
                command
            }

            fn downgrade_command(command: &AgentCommand) -> Option<AgentCommand> {
                command.in_forms($forms)
            }
        }
    };
}

older_form!(SavedCell, 2, SavedCell::into_cell, SavedCell::from);
older_form!(CellWithoutRows, 3, CellWithoutRows::into_cell, CellWithoutRows::of);
older_form!(FourthCell, 4, |cell: Self| cell.0, Self);
older_form!(AgentCell, 5, identity, identity);

impl CellWithoutRows {
    fn into_cell(self) -> AgentCell {
        let Self { activation, version, tick_millis, schedule, state, outbox, name, form, extras } = self;
        let extras = extras.and_then(|extras| Extras::new(extras.feed.map(Into::into), extras.claims));
        let rows = Rows::default();
        AgentCell { activation, version, tick_millis, schedule, state, outbox, name, form, extras, rows }
    }

    fn of(cell: AgentCell) -> Self {
        let (feed, claims) = (cell.feed().map(|feed| feed.newest.clone()), cell.claims().to_vec());
        let AgentCell { activation, version, tick_millis, schedule, state, outbox, name, form, extras, .. } = cell;
        let extras = extras.map(|_| Box::new(ExtrasWithoutRows { feed, claims }));
        Self { activation, version, tick_millis, schedule, state, outbox, name, form, extras }
    }
}
