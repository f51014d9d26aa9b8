//! Runs a program's conversions on an agent from a backup, without a cluster.

use std::collections::BTreeSet;

use raft_kv::{KeyedValue as _, RowBatch};
use rafted_value::{Context, LogTime, Table};

use crate::agent::module::{Inputs, Work, catch_panic};
use crate::id::AgentId;
use crate::state_machine::registry::Registry;
use crate::stored::conversion::RowPlace;
use crate::stored::effects::EffectKind;
use crate::stored::message::AgentCell;

/// Returns the modules of which a saved agent has data: its own, and those to which it sends commands.
pub(super) fn modules_in(id: &AgentId, saved: &[u8]) -> BTreeSet<String> {
    let outbox = AgentCell::from_saved(saved).ok().and_then(|cell| cell.outbox);
    let targets = outbox.iter().flat_map(|outbox| outbox.kinds()).filter_map(target_module);
    targets.chain([id.module().to_owned()]).collect()
}

fn target_module(effect: &EffectKind) -> Option<String> {
    Some(AgentId::from_stored(&effect.target()).ok()?.module().to_owned())
}

/// Converts the state, the rows, the timers and the waiting effects, and discards the results. `pages` has the encoded
/// rows that the saved cell lacks. Only an `Upgrade` needs all of them in memory at once.
pub fn check_conversions(
    registry: &Registry,
    id: &AgentId,
    saved: &[u8],
    pages: &mut dyn Iterator<Item = Result<Vec<u8>, String>>,
) -> Result<(), String> {
    let cell = AgentCell::from_saved(saved).map_err(|error| error.to_string())?;
    let mut waiting = cell.outbox.iter().flat_map(|outbox| &outbox.waiting);
    waiting.try_for_each(|effect| check_effect(registry, id, &effect.kind))?;
    let Some((module, state)) = registry.module(id.module()).zip(cell.stored()) else { return Ok(()) };
    let (code, blank) = (module.code_for(state.version), Context::new(LogTime::default(), 1, None));
    let (mut rows, mut all) = (cell.rows.clone(), Table::default());
    // The first page stands for the rows within the cell.
    for page in std::iter::once(Ok(Vec::new())).chain(pages) {
        let mut table = Table::default();
        rows.fill(&blank, &RowBatch(page?));
        if code.version() < module.version() {
            rows.clone().write_to(&mut all, id.as_stored());
        }
        rows.write_to(&mut table, id.as_stored());
        let (context, mut next) = (&blank.with_table(&table, 1), Some(RowPlace::default()));
        while let Some(from) = next {
            let inputs = Inputs { id, moment: cell.moment(context), context, rows: Some(&rows) };
            let visited = code.visit_rows(inputs, state, &from, module.version(), Work::Check);
            next = visited.map_err(|error| format!("its data cannot be read: {error}"))?.0.next;
        }
    }
    if state.version < module.version() {
        let context = &blank.with_version(AgentCell::VERSION).with_table(&all, 1);
        let converted =
            module.convert_state(Inputs { id, moment: cell.moment(context), context, rows: Some(&rows) }, state);
        let (outcome, _) = converted.map_err(|error| format!("its state cannot be converted: {error}"))?;
        return outcome.too_large(context, Some(state)).map_or(Ok(()), Err);
    }
    Ok(())
}

fn check_effect(registry: &Registry, sender: &AgentId, effect: &EffectKind) -> Result<(), String> {
    let target = target_module(effect).and_then(|module| registry.module(&module));
    let Some((module, (version, bytes))) = target.zip(effect.command()) else { return Ok(()) };
    let newest = module.version();
    let is_read = || module.is_removed((version, bytes), newest) || module.downgrade(version, newest, bytes).is_some();
    if version >= newest || catch_panic(sender, is_read) == Ok(true) {
        return Ok(());
    }
    Err(format!("{effect} has version {version}, which this program cannot convert: use the program of the backup"))
}
