//! Turns an agent from a backup into the lines of an export, with the names and types of this program.

use std::ops::Bound::Unbounded;

use raft_kv::{KeyedValue as _, RowBatch, Rows};
use rafted_value::{Context, LogTime, Table};

use super::backup::too_large;
use super::saved_versions::check_row;
use crate::agent::module::{Inputs, Module, catch_panic};
use crate::id::AgentId;
use crate::selecting::columns::{Columns, Kind};
use crate::selecting::reading::{Unread, quoted};
use crate::selecting::{RowView, View};
use crate::state_machine::registry::Registry;
use crate::stored::message::AgentCell;
use crate::stored::outcome::StateChange;
use crate::stored::state::StoredState;

/// The module's code converts rows in batches of about this size.
const BATCH_BYTES: usize = 256 << 10;
/// The number of rows in such a batch.
const MAX_BATCH_ROWS: usize = 1_000;

/// The pages of rows that a saved cell lacks.
pub type Pages<'a> = &'a mut dyn Iterator<Item = Result<Vec<u8>, String>>;

/// Gets each line with the number of its table: 0 for the state, and then one for each collection.
pub type Lines<'a> = &'a mut dyn FnMut(usize, &str);

/// Exports the agents of one module.
pub struct Exporter<'a> {
    module: &'a dyn Module,
    view: &'a View,
    collections: Vec<RowView>,
}

/// One agent during its export.
struct Exported<'a> {
    id: &'a AgentId,
    cell: &'a AgentCell,
    /// The beginning of each line.
    head: String,
    /// The number of rows that each collection has written.
    counts: Vec<u64>,
    lines: Lines<'a>,
}

impl<'a> Exporter<'a> {
    /// Returns `None` if the program cannot show the module's states.
    pub fn new(registry: &'a Registry, name: &str) -> Option<Self> {
        let (module, view) = registry.module(name).zip(registry.view(name))?;
        Some(Self { module, view, collections: module.row_views() })
    }

    /// The names of the collections.
    pub fn collections(&self) -> impl Iterator<Item = &str> {
        self.collections.iter().map(|collection| collection.name)
    }

    /// Returns the declared columns of each table.
    pub fn columns(&self) -> Vec<Columns> {
        let table = |key: Option<&View>, value: &View| {
            let mut columns = Columns::default();
            columns.push("_quota", Kind::Text);
            columns.push("_key", Kind::Text);
            if let Some(key) = key {
                columns.push("_row", key.kind());
            }
            value.declare_columns(&mut columns, key.is_none());
            columns
        };
        let collections = self.collections.iter().map(|rows| table(Some(&rows.key), &rows.value));
        std::iter::once(table(None, self.view)).chain(collections).collect()
    }

    /// Writes nothing for an agent that has ended. After an error, discard the agent's lines.
    pub fn export(&self, id: &AgentId, saved: &[u8], pages: Pages<'_>, lines: Lines<'_>) -> Result<(), String> {
        if saved.is_empty() {
            return Err(too_large(0));
        }
        let cell = AgentCell::from_saved(saved).map_err(|error| error.to_string())?;
        let Some(state) = cell.stored() else { return Ok(()) };
        if !self.module.reads_state(state.version) {
            let version = state.version;
            return Err(format!("this program cannot read version {version} of a state: use the program of the nodes"));
        }
        let head = format!(r#"{{"_quota":{},"_key":{}"#, quoted(id.quota()), quoted(id.key()));
        let mut agent = Exported { id, cell: &cell, head, counts: vec![0; self.collections.len()], lines };
        catch_panic(id, || self.write(&mut agent, state, pages)).map_err(|error| error.to_string())?
    }

    fn write(&self, agent: &mut Exported<'_>, state: StoredState<'_>, pages: Pages<'_>) -> Result<(), String> {
        let (blank, key) = (Context::new(LogTime::default(), 1, None), agent.id.as_stored());
        let (mut rows, mut all) = (agent.cell.rows.clone(), Table::default());
        // An `Upgrade` rewrites the rows, so it needs all of them in memory. Other agents need one page at a time.
        let is_upgrade = self.module.code_for(state.version).version() < self.module.version();
        // The first page stands for the rows within the cell.
        for page in std::iter::once(Ok(Vec::new())).chain(pages) {
            rows.fill(&blank, &RowBatch(page?));
            let mut own = Table::default();
            rows.write_to(if is_upgrade { &mut all } else { &mut own }, key);
            if !is_upgrade {
                self.write_rows(agent, &blank.with_table(&own, 1), &rows)?;
            }
        }
        let context = &blank.with_version(AgentCell::VERSION).with_table(&all, 1);
        let mut line = agent.head.clone();
        let is_newest = state.version == self.module.version();
        match if is_newest { self.view.export_columns(&mut line, state, true) } else { Err(Unread::NeedsCode) } {
            Err(Unread::NeedsCode) => {
                let converted = self.module.convert_state(agent.inputs(context, &rows), state);
                let (outcome, new_rows) = converted.map_err(|error| format!("its state cannot be read: {error}"))?;
                let bytes = match &outcome.next {
                    StateChange::Set(bytes) => bytes,
                    StateChange::Remove if is_upgrade => return Ok(()),
                    _ => state.bytes,
                };
                let state = StoredState { version: outcome.version, form: outcome.form, bytes };
                self.view.export_columns(&mut line, state, true).map_err(reason)?;
                if is_upgrade {
                    rows = new_rows;
                    self.write_rows(agent, context, &rows)?;
                }
            }
            written => written.map_err(reason)?,
        }
        for (collection, found) in self.collections.iter().zip(&agent.counts) {
            let stored = rows.collections().find(|(name, ..)| *name == collection.stored_name);
            let (needed, name) = (stored.map_or(0, |(_, count, _)| count), collection.name);
            if *found != needed {
                return Err(format!("the backup has {found} of the {needed} rows of `{name}`: use another backup"));
            }
        }
        line.push('}');
        (agent.lines)(0, &line);
        Ok(())
    }

    fn write_rows(&self, agent: &mut Exported<'_>, context: &Context<'_>, rows: &Rows) -> Result<(), String> {
        for (at, collection) in self.collections.iter().enumerate() {
            let opened = rows.open(context, agent.id.as_stored(), collection.stored_name);
            let (mut found, mut bytes) = (opened.range(Unbounded, Unbounded).peekable(), 0);
            let mut batch = Vec::new();
            while let Some((key, row)) = found.next() {
                bytes += row.len();
                batch.push((key, row.to_vec()));
                if bytes >= BATCH_BYTES || batch.len() >= MAX_BATCH_ROWS || found.peek().is_none() {
                    let written = self.write_batch(agent, agent.inputs(context, rows), at, std::mem::take(&mut batch));
                    written.map_err(|error| format!("a row of `{}` cannot be read: {error}", collection.name))?;
                    bytes = 0;
                }
            }
        }
        Ok(())
    }

    fn write_batch(
        &self,
        agent: &mut Exported<'_>,
        inputs: Inputs<'_>,
        at: usize,
        batch: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> Result<(), String> {
        let (view, version) = (&self.collections[at], self.module.version());
        batch.iter().try_for_each(|(_, row)| check_row(self.module, row))?;
        let line = |key: &[u8], row: &[u8]| {
            let mut line = format!(r#"{},"_row":"#, agent.head);
            view.key.export(&mut line, StoredState { version, form: 0, bytes: key })?;
            view.value.export_columns(&mut line, StoredState { version, form: 0, bytes: row }, false)?;
            Ok(line + "}")
        };
        let mut lines: Result<Vec<String>, Unread> = batch.iter().map(|(key, row)| line(key, row)).collect();
        if lines == Err(Unread::NeedsCode) {
            let (keys, old): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let new = self.module.convert_rows(inputs, view.stored_name, old).map_err(|error| error.to_string())?;
            lines = keys.iter().zip(&new).map(|(key, row)| line(key, row)).collect();
        }
        for line in lines.map_err(reason)? {
            agent.counts[at] += 1;
            (agent.lines)(at + 1, &line);
        }
        Ok(())
    }
}

impl<'a> Exported<'a> {
    fn inputs<'b>(&self, context: &'b Context<'b>, rows: &'b Rows) -> Inputs<'b>
    where
        'a: 'b,
    {
        Inputs { id: self.id, moment: self.cell.moment(context), context, rows: Some(rows) }
    }
}

fn reason(unread: Unread) -> String {
    match unread {
        Unread::Invalid(reason) => reason,
        Unread::NeedsCode => "a field is missing even after a conversion".to_owned(),
    }
}
