//! Runs a program's conversions on an agent from a backup, without a cluster.

use std::collections::BTreeSet;

use raft_kv::{KeyedValue as _, RowBatch};
use rafted_value::{Context, LogTime, Table, decode};
use serde::de::IgnoredAny;

use crate::agent::collections::row::TRAILER_BYTES;
use crate::agent::module::{Inputs, Module, Work, catch_panic};
use crate::agent::versions::{FIRST_VERSION, foreign};
use crate::id::AgentId;
use crate::state_machine::registry::Registry;
use crate::stored::conversion::RowPlace;
use crate::stored::effects::EffectKind;
use crate::stored::effects::outbox::backlog::is_backlog_row;
use crate::stored::message::AgentCell;
use crate::stored::named_timers::StoredTimer;

/// Returns the modules of which a saved agent has data: its own, and those to which it sends commands.
pub(super) fn modules_in(id: &AgentId, saved: &AgentCell) -> BTreeSet<String> {
    let targets = saved.outbox.iter().flat_map(|outbox| outbox.kinds()).filter_map(target_module);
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
    // A runner converts old arguments only when the command runs.
    let is_left_to_runner = module.runner_gate().is_some() && !(FIRST_VERSION..module.oldest()).contains(&version);
    if version >= newest || is_left_to_runner || catch_panic(sender, is_read) == Ok(true) {
        return Ok(());
    }
    Err(format!("{effect} has version {version}, which this program cannot convert: use the program of the backup"))
}

/// Refuses a page with rows or timers of a retired version.
pub(super) fn check_page(module: &dyn Module, page: &RowBatch) -> Result<(), String> {
    let rows = page.iter().filter(|(key, _)| !is_backlog_row(key));
    rows.filter_map(|(_, row)| row).try_for_each(|row| check_row(module, row))
}

/// Refuses a row or timer of a retired version.
pub(super) fn check_row(module: &dyn Module, row: &[u8]) -> Result<(), String> {
    let first = module.retired_before();
    // With former code, a row of version 1 may be valid: see `Inputs::read_in`.
    if first == FIRST_VERSION || module.code_for(0).version() < module.version() {
        return Ok(());
    }
    let Some(version) = version_before(first, row) else { return Ok(()) };
    Err(format!(
        "a row or timer has version {version}, and this program reads none before {first}: restore with the program \
         that still has the attributes"
    ))
}

/// Returns the version of a row, if it is below `first`. Pages arrive before their agent, so the row's collection is
/// unknown. A row that can be valid in any kind of collection passes.
fn version_before(first: u32, row: &[u8]) -> Option<u32> {
    let &[.., last] = row.last_chunk::<TRAILER_BYTES>()?;
    // A timer ends with a zero, so it gets past this line.
    let written = Some(u32::from(last) + FIRST_VERSION).filter(|version| *version < first)?;
    let has_foreign_value = |bytes: &[u8]| foreign::decode::<IgnoredAny>(bytes).is_ok();
    if has_foreign_value(row) && !has_foreign_value(&row[..row.len() - 1]) {
        return None;
    }
    Some(decode::<StoredTimer>(row).map_or(written, |timer| timer.command.version)).filter(|version| *version < first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::collections::row::{Native, RowFormat};
    use crate::agent::floors::Writing;
    use crate::stored::effects::VersionedCommand;

    #[test]
    fn old_rows_and_timers_are_recognized_without_their_collection() {
        for (version, expected) in [(1, Some(1)), (2, Some(2)), (3, None)] {
            let writing = Writing { module: "hall", version, floor: 1 };
            let (_, row) = writing.run(|| <Native as RowFormat<u64>>::write(&5)).unwrap();
            let (due, command) = (LogTime::from_millis(7), VersionedCommand { version, bytes: vec![1, 2] });
            let timer =
                StoredTimer { due, first: due, period: 0, command, is_declared: false, salt: None, calendar: None };
            let timer = rafted_value::encode_to_vec(&timer).unwrap();
            assert_eq!([version_before(3, &row), version_before(3, &timer)], [expected; 2]);
        }
        assert_eq!(version_before(3, &foreign::encode(&("foreign".to_owned(), u128::MAX, 0_u8)).unwrap()), None);
        assert_eq!(version_before(3, &[1]), None, "the index of timers");
    }
}
