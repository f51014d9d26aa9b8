//! The rows that a key will have after its pending commands: a clone of the table, with their writes applied.
//!
//! A busy key always has pending commands. If it kept its first clone, that clone would keep old rows of the whole
//! shard in memory. So each round takes a new clone, and repeats only the writes that are still pending.

use std::sync::Arc;

use rafted_value::Table;

use crate::hash::KeyHash;
use crate::rows::batch::RowBatch;
use crate::rows::layout::rows_prefix;
use crate::rows::{Identity, Rows};

#[derive(Clone, Default)]
pub(crate) struct PlannedRows {
    pub(super) table: Table,
    /// The key's rows when the table was cloned.
    base: Option<Identity>,
    /// The pending writes, oldest first, each with the rows that result from it.
    pending: imbl::Vector<Arc<(Identity, RowBatch)>>,
    /// The round of the last refresh.
    round: u64,
}

impl PlannedRows {
    /// Returns the rows of a key without pending commands, or `None` if it has no rows.
    pub(super) fn applied(rows: Option<&Rows>, table: &Table) -> Option<Box<Self>> {
        Some(Box::new(Self { base: Some(rows?.identity()?), table: table.clone(), ..Self::default() }))
    }

    /// Takes the writes out of the key's predicted rows.
    pub(super) fn followed_by(before: Option<Box<Self>>, key: &str, rows: Option<&mut Rows>) -> Option<Box<Self>> {
        let rows = rows?;
        let (identity, mut planned) = (rows.identity()?, before.unwrap_or_default());
        if planned.identity() != Some(identity) {
            let writes = rows.write_to(&mut planned.table, key);
            planned.pending.push_back(Arc::new((identity, writes)));
        }
        Some(planned)
    }

    /// Identifies the rows after all pending writes.
    pub(super) fn identity(&self) -> Option<Identity> {
        self.pending.back().map(|last| last.0).or(self.base)
    }

    /// The size of the latest pending writes.
    pub(super) fn last_bytes(&self) -> u64 {
        self.pending.back().map_or(0, |last| last.1.0.len() as u64)
    }

    /// Switches to a newer table, in which the key has the rows `applied`. Does nothing if those rows were not
    /// predicted, because the pending writes may then not fit that table.
    pub(super) fn refresh(&mut self, round: u64, key: &str, applied: Option<Identity>, table: &Table) {
        if std::mem::replace(&mut self.round, round) == round {
            return;
        }
        match self.pending.iter().position(|step| Some(step.0) == applied) {
            Some(last) => self.pending = self.pending.skip(last + 1),
            None if self.base == applied => {}
            None => return,
        }
        (self.base, self.table) = (applied, table.clone());
        for (identity, writes) in self.pending.iter().map(Arc::as_ref) {
            writes.write_to(&mut self.table, &rows_prefix(KeyHash::of(key), identity.generation));
        }
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::{Context, LogTime};

    use super::*;

    #[test]
    fn only_the_pending_writes_are_kept() {
        let (mut predicted, mut planned, mut table) = (Rows::default(), None, Table::default());
        let mut previous = Rows::default();
        for round in 1..20_u64 {
            let context = Context::new(LogTime::default(), round, None);
            let mut lines = predicted.open(&context, "k", "lines");
            lines.put(&round.to_be_bytes(), b"line").unwrap();
            predicted.store(&context, "lines", lines).unwrap();
            let mut applied = std::mem::replace(&mut previous, predicted.clone());
            applied.write_to(&mut table, "k");
            let mut rows = PlannedRows::followed_by(planned, "k", Some(&mut predicted)).unwrap();
            rows.refresh(round, "k", applied.identity(), &table);
            assert_eq!((rows.pending.len(), rows.table.range(&[], &[1]).count()), (1, round as usize));
            planned = Some(rows);
        }
    }
}
