//! Counts, checks or converts the state, the rows and the timers of one agent.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use raft_kv::Rows;
use rafted_value::encode_to_vec;

use super::Module;
use super::calling::{Inputs, Ran, clear_former_collections, encode_outcome, next_timeout, store_rows};
use crate::agent::collections::row::{RowForms, split_trailer};
use crate::agent::collections::{Field, Untyped};
use crate::agent::{Agent, Outcome};
use crate::caller::Caller;
use crate::stored::conversion::{OldData, OldKind, RowPlace};
use crate::stored::effects::VersionedCommand;
use crate::stored::named_timers::{NamedTimers, StoredTimer, TIMERS, read_timer};
use crate::stored::state::{HandlerError, StoredState, failed};

/// A batch ends when it has read and written this many bytes. The agent's commands wait for one batch at most.
const BATCH_BYTES: usize = 512 << 10;
/// Each row also counts with this size, so a batch has at most 2,048 rows.
const BYTES_PER_ROW: usize = 256;
/// A row or timer for a [`Converter`] also counts with this size, because another process converts it more slowly.
const BYTES_PER_SENT_ROW: usize = 1 << 10;

/// The treatment of rows and timers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    Count,
    /// Runs the conversion of each one, and discards the result.
    Check,
    Convert,
}

/// The conversions of a module whose code runs in another process.
pub trait Converter {
    /// Whether the module has removed this collection.
    fn is_removed(&self, collection: &str) -> bool;
    /// Converts rows to the newest version, and returns them in the same order.
    fn rows(&self, collection: &str, rows: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, HandlerError>;
    /// Converts a timer's command to the newest version, if [`Module::downgrade`] cannot.
    fn command(&self, command: &[u8]) -> Result<Vec<u8>, HandlerError>;
}

/// Implements [`Module::visit_rows`] with a converter.
pub fn visit_rows_with(
    code: &dyn Module,
    converter: &dyn Converter,
    inputs: Inputs<'_>,
    from: &RowPlace,
    version: u32,
    work: Work,
) -> Result<(OldData, Rows), HandlerError> {
    let mut all = Collections::new();
    for (name, ..) in inputs.rows.into_iter().flat_map(Rows::collections).filter(|(name, ..)| *name != TIMERS) {
        let mut collection = Untyped::default();
        (collection.rows, collection.oldest) = (inputs.open(name), code.retired_before());
        all.insert(name, Opened { is_removed: converter.is_removed(name), forms: None, collection, due: Vec::new() });
    }
    Batch { code, inputs, version, work, converter: Some(converter) }.run(all, from)
}

pub(super) fn state<A: Agent>(inputs: Inputs<'_>, stored: StoredState<'_>) -> Ran {
    let (state, mut actions) = inputs.with_context(&Caller::Program, |cx| inputs.read_in::<A>(stored, Some(cx)));
    let (mut state, mut rows) = (state?, inputs.rows.cloned().unwrap_or_default());
    let is_upgrade = A::former().is_some_and(|former| stored.version <= former.0.version());
    let on_tick = next_timeout(inputs, &actions.timers, is_upgrade);
    actions.bind_callbacks();
    let (effects, told) = (std::mem::take(&mut actions.effects), std::mem::take(&mut actions.told));
    let outcome = if actions.ends || actions.erases {
        Outcome::remove(())
    } else {
        store_rows(inputs, &mut state, actions, &mut rows)?;
        if is_upgrade {
            clear_former_collections(inputs, &mut state, &mut rows)?;
        }
        Outcome::set(state, ())
    };
    Ok((encode_outcome(Outcome { on_tick, effects, told, ..outcome }, A::VERSION, |()| Ok(Vec::new()))?, rows))
}

/// A collection that a state declares.
pub(super) struct Opened {
    is_removed: bool,
    /// `None` if a [`Converter`] converts the rows.
    forms: Option<RowForms>,
    collection: Untyped,
    /// The keys and rows for the next call of the [`Converter`].
    due: Vec<(Vec<u8>, Vec<u8>)>,
}

type Collections<'a> = BTreeMap<&'a str, Opened>;

pub(super) fn collections<A: Agent>(
    inputs: Inputs<'_>,
    state: StoredState<'_>,
) -> Result<Collections<'static>, HandlerError> {
    let mut all = Collections::new();
    inputs.read::<A>(state)?.visit_collections(&mut |Field { name, until, forms, collection, .. }| {
        let (is_removed, collection) = (until <= A::VERSION, std::mem::take(collection));
        all.insert(name, Opened { is_removed, forms: Some(forms), collection, due: Vec::new() });
    });
    Ok(all)
}

pub(super) struct Batch<'a> {
    pub(super) code: &'a dyn Module,
    pub(super) inputs: Inputs<'a>,
    /// Data before this version is old.
    pub(super) version: u32,
    pub(super) work: Work,
    pub(super) converter: Option<&'a dyn Converter>,
}

impl Batch<'_> {
    /// Visits the collections in the order of their names.
    pub(super) fn run(&self, mut declared: Collections<'_>, from: &RowPlace) -> Result<(OldData, Rows), HandlerError> {
        let (Inputs { id, context, .. }, before) = (self.inputs, self.inputs.rows.cloned().unwrap_or_default());
        let (mut found, mut rows, mut bytes) = (OldData::default(), before.clone(), 0);
        let mut stored = Vec::from_iter(before.collections());
        stored.retain(|(name, count, _)| *count > 0 && *name >= from.collection.as_str());
        stored.sort_unstable();
        for (name, count, _) in stored {
            let (mut opened, mut timers) = (declared.remove(name), self.inputs.timers());
            if name != TIMERS && opened.as_ref().is_none_or(|opened| opened.is_removed) {
                found.add(OldKind::RemovedRows, 0, count);
                rows.store(context, name, Default::default()).map_err(failed)?;
                continue;
            }
            let start: &[u8] = if name == from.collection { &from.key } else { &[] };
            let source = before.open(context, id.as_stored(), name);
            let in_collection = |error: HandlerError| failed(format!("in the collection `{name}`: {error}"));
            for (key, row) in source.range(Included(start), Unbounded) {
                if bytes >= BATCH_BYTES {
                    found.next = Some(RowPlace { collection: name.to_owned(), key });
                    break;
                }
                let written = match &mut opened {
                    Some(opened) => self.row(opened, &key, &row, &mut found),
                    None => self.timer(&mut timers, &key, &row, &mut found),
                };
                bytes += BYTES_PER_ROW + key.len() + row.len() + written.map_err(in_collection)?;
            }
            if let Some(opened) = &mut opened {
                self.convert_due(name, opened).map_err(in_collection)?;
            }
            rows.store(context, name, opened.map_or(timers.0, |opened| opened.collection.rows)).map_err(failed)?;
            if found.next.is_some() {
                break;
            }
        }
        Ok((found, rows))
    }

    /// Returns the size of the converted row.
    fn row(&self, opened: &mut Opened, key: &[u8], row: &[u8], found: &mut OldData) -> Result<usize, HandlerError> {
        let written = match opened.forms {
            Some(forms) => (forms.version)(row),
            None => split_trailer(row).map(|(.., version)| version),
        };
        let old = written.filter(|version| *version < self.version);
        old.into_iter().for_each(|version| found.add(OldKind::Rows, version, 1));
        if !self.converts(old.is_some()) {
            return Ok(0);
        }
        opened.collection.check_version(old)?;
        let Some(forms) = opened.forms else {
            opened.due.push((key.to_vec(), row.to_vec()));
            return Ok(row.len() + BYTES_PER_SENT_ROW);
        };
        let row = (forms.rewrite)(row)?;
        if self.work == Work::Convert {
            opened.collection.rows.put(key, &row).map_err(failed)?;
        }
        Ok(row.len())
    }

    fn convert_due(&self, name: &str, opened: &mut Opened) -> Result<(), HandlerError> {
        let Some(converter) = self.converter.filter(|_| !opened.due.is_empty()) else { return Ok(()) };
        let (keys, rows): (Vec<_>, Vec<_>) = std::mem::take(&mut opened.due).into_iter().unzip();
        let rows = converter.rows(name, rows)?;
        if rows.len() != keys.len() {
            return Err(failed(format!("the conversion of {} rows has returned {}", keys.len(), rows.len())));
        }
        if self.work == Work::Convert {
            keys.iter().zip(&rows).try_for_each(|(key, row)| opened.collection.rows.put(key, row)).map_err(failed)?;
        }
        Ok(())
    }

    fn timer(
        &self,
        timers: &mut NamedTimers,
        key: &[u8],
        row: &[u8],
        found: &mut OldData,
    ) -> Result<usize, HandlerError> {
        let Some((name, timer)) = read_timer(key, row) else { return Ok(0) };
        let (from, version) = (timer.command.version, self.code.version());
        if self.code.is_removed((from, &timer.command.bytes), version) {
            found.add(OldKind::RemovedTimers, 0, 1);
            if self.work == Work::Convert {
                timers.cancel(&name);
            }
            return Ok(0);
        }
        found.add(OldKind::Timers, from, u64::from(from < self.version));
        if !self.converts(from < self.version) {
            return Ok(0);
        }
        let (bytes, cost) = match (self.code.downgrade(from, version, &timer.command.bytes), self.converter) {
            (Some(bytes), _) => (bytes, 0),
            (None, Some(converter)) => (converter.command(&timer.command.bytes)?, BYTES_PER_SENT_ROW),
            (None, None) => {
                return Err(failed(format!(
                    "the timer {name:?} has version {from}, and this program cannot convert its call"
                )));
            }
        };
        let row =
            encode_to_vec(&StoredTimer { command: VersionedCommand { version, bytes }, ..timer }).map_err(failed)?;
        if self.work == Work::Convert {
            timers.0.put(key, &row).map_err(failed)?;
        }
        Ok(row.len() + cost)
    }

    fn converts(&self, is_old: bool) -> bool {
        self.work == Work::Check || (self.work == Work::Convert && is_old)
    }
}
