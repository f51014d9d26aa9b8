//! Rebuilds the rows that a key had earlier (`history.rs`). They are built as a *draft*: a copy in a new generation,
//! which nobody reads until it replaces the key's rows.

use std::sync::Arc;

use rafted_value::Context;

use super::batch::RowBatch;
use super::collection::Head;
use super::{Directory, Rows, draw_id};
use crate::hash::KeyHash;

/// A write that a command is about to make.
#[derive(Debug)]
pub struct RowWrite<'a> {
    /// The name of the collection.
    pub collection: &'a str,
    /// The row's key within its collection.
    pub key: &'a [u8],
    /// The row's value before the command.
    pub before: Option<Arc<[u8]>>,
    /// The row's value after the command.
    pub after: Option<&'a [u8]>,
}

impl Rows {
    /// Passes each row that the current command has changed since `before` to `visit`, for instance to describe it in a
    /// history. Returns the writes that undo these changes.
    pub fn undo(
        &self,
        before: &Self,
        context: &Context<'_>,
        key: &str,
        mut visit: impl FnMut(RowWrite<'_>),
    ) -> RowBatch {
        let (mut undo, prefix) = (RowBatch::default(), before.prefix(KeyHash::of(key)).unwrap_or_default());
        let mut last_writes = std::collections::BTreeMap::new();
        last_writes.extend(self.0.iter().flat_map(|directory| directory.unwritten.iter()));
        for (row, after) in last_writes {
            let Some(head) = self.heads().iter().find(|head| head.covers(row)) else { continue };
            let is_known = self.has_place_of(before) && before.heads().iter().any(|head| head.covers(row));
            let old = context.table().filter(|_| is_known).and_then(|table| table.get(&[&prefix, row].concat()));
            if old.as_deref() != after {
                if is_known {
                    undo.push(row, old.as_deref());
                }
                visit(RowWrite { collection: &head.name, key: &row[size_of::<u64>()..], before: old, after });
            }
        }
        undo
    }

    /// Whether both have the same [generation](Rows::generation), so that one is an earlier state of the other.
    pub fn has_place_of(&self, other: &Self) -> bool {
        self.generation() == other.generation()
    }

    /// Returns a *draft* with the totals of these rows, but without any row yet. Keep it in a field with the role
    /// [`RowRole::Draft`](crate::RowRole::Draft), and [fill](Rows::fill) it over several commands. Once it has all
    /// rows, let it replace the key's own ones.
    #[must_use]
    pub fn draft(&self, context: &Context<'_>) -> Self {
        let mut draft = self.clone();
        draft.0.iter_mut().for_each(|directory| directory.generation = draw_id(context, directory.generation));
        draft
    }

    /// Raises the counter of each collection to the one that it has in `later`, so that no number is used twice. The
    /// rows must not be stored yet. If they have a stamp, it stays, because a restore finds its staged rows by it.
    pub fn keep_counters(&mut self, context: &Context<'_>, later: &Self) {
        for Head { name, id, counter, .. } in later.heads().iter().filter(|head| head.counter > 0) {
            // A missing collection gets a new id, because a draft may contain stray rows with the later one.
            let id = draw_id(context, *id);
            let new = || Box::new(Directory { generation: id, stamp: id, ..Directory::default() });
            let heads = &mut self.0.get_or_insert_with(new).heads;
            match heads.iter_mut().find(|head| head.name == *name) {
                Some(head) => head.counter = head.counter.max(*counter),
                None => heads.push(Head { name: name.clone(), id, counter: *counter, ..Head::default() }),
            }
        }
    }

    /// Adds writes from [`Rows::page`] or [`Rows::undo`] to a draft. The totals stay the same.
    pub fn fill(&mut self, context: &Context<'_>, writes: &RowBatch) {
        if let Some(directory) = &mut self.0 {
            directory.stamp = draw_id(context, directory.stamp);
            directory.unwritten.0.extend_from_slice(&writes.0);
        }
    }
}
