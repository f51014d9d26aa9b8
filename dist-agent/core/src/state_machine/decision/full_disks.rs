//! Decides what may run while a shard's disks are nearly full. A history entry or an idempotency key takes space even if
//! its agent does not grow. But a command that removes data always runs, because it is the way to make room.

use raft_kv::{Deciding, KEPT_FOR};

use super::Handled;
use crate::agent::module::Module;
use crate::state_machine::local_state::DiskRoom;
use crate::state_machine::registry::local;
use crate::state_machine::results::check_growth;
use crate::stored::message::AgentCell;
use crate::stored::outcome::{HandlerOutcome, StateChange};
use crate::stored::state::HandlerError;
use crate::stored::timers::OnTick;

/// A removal may write and send this much more than it removes, for instance to notify listeners.
const REMOVAL_EXTRA_BYTES: i64 = 4 << 10;

/// Unless the command `may_grow`, replaces an outcome for which there is no room with an error.
pub(super) fn check_room(
    deciding: &Deciding<'_, AgentCell>,
    (key, cell): (&str, Option<&AgentCell>),
    module: &dyn Module,
    may_grow: bool,
    handled: Handled,
) -> Handled {
    let room = if may_grow { DiskRoom::Enough } else { room_of(deciding, key) };
    let adds_record = deciding.remembered_for.is_some_and(|time| time > KEPT_FOR || room == DiskRoom::Exhausted);
    match &handled {
        Ok(outcome) if room == DiskRoom::Enough || outcome.next == StateChange::Refuse && !adds_record => {}
        Ok(outcome) if cell.is_some_and(|cell| removes_data(outcome, cell)) => return handled,
        Ok(outcome) if adds_record || deciding.has_history && changes(outcome, cell) => {
            return Err(HandlerError::WouldGrow);
        }
        _ => {}
    }
    check_growth(module, may_grow, cell, handled)
}

/// Whether a timeout with this result must wait for room. A repeating timer would otherwise use up the whole reserve.
pub(super) fn delays_timeout(
    deciding: &Deciding<'_, AgentCell>,
    (key, cell): (&str, &AgentCell),
    handled: &Handled,
) -> bool {
    let lacks_room = match room_of(deciding, key) {
        DiskRoom::Enough => false,
        DiskRoom::Low => deciding.has_history,
        DiskRoom::Exhausted => true,
    };
    lacks_room && !handled.as_ref().is_ok_and(|outcome| removes_data(outcome, cell))
}

fn room_of(deciding: &Deciding<'_, AgentCell>, key: &str) -> DiskRoom {
    local(&deciding.context).map_or(DiskRoom::Enough, |local| local.disk_room(key))
}

/// Replacing a large row with a slightly smaller one is no removal, because a history keeps both.
fn removes_data(outcome: &HandlerOutcome, cell: &AgentCell) -> bool {
    let Some(state) = &cell.state else { return false };
    let next = match &outcome.next {
        StateChange::Remove | StateChange::Erase => return true,
        StateChange::Set(next) | StateChange::SetAndRefuse(next) => next,
        StateChange::Keep | StateChange::Refuse => state,
    };
    let (growth, written) = outcome.rows.as_ref().map_or((0, 0), |rows| (rows.growth_bytes(&cell.rows), rows.bytes()));
    let removed = state.len() as i64 - next.len() as i64 - growth;
    (removed > 0 || outcome.forgets()) && (written + outcome.outgoing_bytes()) as i64 <= removed + REMOVAL_EXTRA_BYTES
}

fn changes(outcome: &HandlerOutcome, cell: Option<&AgentCell>) -> bool {
    let state = cell.and_then(|cell| cell.state.as_ref());
    let sets_state =
        matches!(&outcome.next, StateChange::Set(next) | StateChange::SetAndRefuse(next) if Some(next) != state);
    sets_state || state.is_some() && (outcome.rows.is_some() || outcome.on_tick != OnTick::Keep)
}
