//! Reads an agent and its commands in the versions of earlier forms.

use raft_kv::{OlderForm, OlderForms, Rows};
use rafted_value::Gate;

use super::command::AgentCommand;
use super::saved_cell::SavedCell;
use crate::forms::CELL;
use crate::stored::command::Command;
use crate::stored::effects::EffectKind;
use crate::stored::effects::outbox::Outbox;
use crate::stored::listeners::feed::Feed;
use crate::stored::message::{self, Activation, AgentCell, Claim, Extras};
use crate::stored::named_timers::instance_in;
use crate::stored::sender::Sender;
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
        _ if version == CELL.at(5) || version == CELL.at(6) => forms.form::<AgentCell>(),
        _ => forms.unknown(),
    }
}

/// Implements `OlderForm` for an older cell, from its conversion.
macro_rules! older_form {
    ($cell:ty, $upgrade:expr) => {
        impl OlderForm<AgentCell> for $cell {
            type Command = AgentCommand;

            fn upgrade(self) -> AgentCell {
                $upgrade(self)
            }

            fn upgrade_command(command: AgentCommand) -> AgentCommand {
                command
            }
        }
    };
}

older_form!(SavedCell, SavedCell::into_cell);
older_form!(CellWithoutRows, CellWithoutRows::into_cell);
older_form!(FourthCell, |cell: Self| cell.0);

/// Forms 5 and 6 have today's layout, but their enums have fewer variants.
impl OlderForm<AgentCell> for AgentCell {
    type Command = AgentCommand;
    const IS_WRITTEN: bool = true;

    fn upgrade(self) -> AgentCell {
        self
    }

    fn downgrade(cell: &AgentCell) -> Option<Self> {
        const _: Gate = Gate::new(7);
        (!needs_forms_7(cell)).then(|| cell.clone())
    }

    fn upgrade_command(command: AgentCommand) -> AgentCommand {
        command
    }

    fn downgrade_command(command: &AgentCommand) -> Option<AgentCommand> {
        use AgentCommand::*;
        let is_too_new = match command {
            // The sender has seen an empty outbox just before.
            End { incarnation } => return Some(Drop { incarnation: *incarnation }),
            // Under forms 6, a letter is sent again under a new id.
            SettleKeepingIds(parts) => return Some(Command::Settle(parts.0.clone()).into()),
            Repair { incarnation, repair: message::Repair::GiveUpAndKeepId, id } => {
                return Some(Repair { incarnation: *incarnation, repair: message::Repair::GiveUp, id: id.clone() });
            }
            // Under forms 6, a restore leaves all idempotency keys.
            RestoreUndoing(parts) => {
                let restore = Command::Restore { saved: parts.0.clone(), is_held: parts.1, undoes_after: None };
                return <Self as OlderForm<Self>>::downgrade_command(&restore.into());
            }
            From { sender, .. } => matches!(**sender, Sender::Bound(_)),
            Restore(saved) | RestoreHeld(saved) => {
                AgentCell::from_saved(&saved.cell).is_ok_and(|it| needs_forms_7(&it))
            }
            ReplaceEffects(pairs) => pairs.iter().any(|(effect, _)| is_of_forms_7(effect)),
            ReleaseOf { .. } | Atomic { .. } => true,
            // A leader decides a command in the forms of its sender.
            _ => false,
        };
        (!is_too_new).then(|| command.clone())
    }
}

fn needs_forms_7(cell: &AgentCell) -> bool {
    cell.outbox.iter().flat_map(|outbox| outbox.kinds()).any(is_of_forms_7) || instance_in(&cell.rows).is_some()
}

fn is_of_forms_7(effect: &EffectKind) -> bool {
    matches!(effect, EffectKind::Bound(_) | EffectKind::TimerRunAs { .. })
        || effect.has_derived_id()
        || effect.timer_call().is_some()
}

impl CellWithoutRows {
    fn into_cell(self) -> AgentCell {
        let Self { activation, version, tick_millis, schedule, state, outbox, name, form, extras } = self;
        let extras = extras.and_then(|extras| Extras::new(extras.feed.map(Into::into), extras.claims));
        let rows = Rows::default();
        AgentCell { activation, version, tick_millis, schedule, state, outbox, name, form, extras, rows }
    }
}
