//! Checks that the table has the rows to which a command's next directory refers. A directory can be cloned and
//! encoded, so it may come from another key, from an earlier state, or from another cluster.
//!
//! All replicas must reach the same verdict. So the check reads only stored data, and its rules must never change.
//! Nor may it read `KeyedValue::DECIDES`, because another release of the user's program may run the same log.

use std::collections::BTreeMap;

use rafted_value::{Context, Table};

use super::collection::Head;
use super::layout::{Space, Staged, after_prefix, rows_prefix};
use super::{Directory, Rows, draw_id};
use crate::hash::KeyHash;

/// How many calls of `Rows::store` that write no row are recognized by their stamps.
const MAX_STORES_WITHOUT_WRITES: usize = 32;

/// A command on one key, and the rows of its shard.
pub(crate) struct Origin<'a> {
    /// The context with which the command has run.
    pub(crate) context: &'a Context<'a>,
    pub(crate) hash: KeyHash,
    pub(crate) table: &'a Table,
    /// The rows of `Space::Garbage`.
    pub(crate) garbage: &'a Table,
}

impl Origin<'_> {
    /// Whether `next` may replace the key's `current` rows.
    pub(crate) fn allows(&self, current: Option<&Rows>, next: &Rows) -> bool {
        let Some(next) = next.0.as_deref() else { return true };
        match current.and_then(|rows| rows.0.as_deref()).filter(|current| current.generation == next.generation) {
            None => self.is_new(next) || self.is_staged(next),
            Some(current) if current.stamp == next.stamp => current.heads == next.heads,
            Some(current) => self.was_stored_after(current, next) || self.fits(current, next),
        }
    }

    /// Whether this command's calls of `Rows::store` lead from the current stamp to the next one.
    fn was_stored_after(&self, current: &Directory, next: &Directory) -> bool {
        let mut stamp = current.stamp;
        let mut stores = std::iter::repeat_n((), MAX_STORES_WITHOUT_WRITES).chain(next.unwritten.iter().map(drop));
        stores.any(|()| {
            stamp = draw_id(self.context, stamp);
            stamp == next.stamp
        })
    }

    /// Whether the directory contains all its rows, and has an unused place for them.
    fn is_new(&self, next: &Directory) -> bool {
        let prefix = rows_prefix(self.hash, next.generation);
        self.has_right_totals(&[], next)
            && (next.generation == draw_id(self.context, 0) || self.is_unused(&prefix, &prefix))
    }

    fn is_staged(&self, next: &Directory) -> bool {
        let staged = self.table.get(&Staged::key(self.hash, next.stamp)).and_then(|bytes| Staged::read(&bytes));
        let count: u64 = next.heads.iter().map(|head| head.len).sum();
        staged.is_some_and(|staged| (staged.generation, staged.count) == (next.generation, count))
    }

    /// Whether the writes of `next` explain how it differs from `current`. A decision or a query may have made those
    /// writes, with a seed that the replicas do not know.
    fn fits(&self, current: &Directory, next: &Directory) -> bool {
        // A type without `rows_mut` has kept its writes in its value, so the table shows nothing about them.
        if !current.unwritten.is_empty() {
            return next.unwritten.0.starts_with(&current.unwritten.0);
        }
        let prefix = rows_prefix(self.hash, next.generation);
        let has_place = |head: &Head| match current.heads.iter().find(|old| old.id == head.id) {
            Some(old) => old.floor <= head.floor,
            None => self.is_unused(&prefix, &[&prefix[..], &head.id.to_be_bytes()].concat()),
        };
        let has_changes = !next.unwritten.is_empty() || current.heads != next.heads;
        has_changes && next.heads.iter().all(has_place) && self.has_right_totals(&current.heads, next)
    }

    /// Whether each collection will have the rows and bytes that its head states.
    fn has_right_totals(&self, current: &[Head], next: &Directory) -> bool {
        let (prefix, mut last_writes) = (rows_prefix(self.hash, next.generation), BTreeMap::new());
        for (row, value) in next.unwritten.iter() {
            last_writes.insert(row, value);
        }
        next.heads.iter().all(|head| {
            let old = current.iter().find(|old| old.id == head.id);
            let (mut len, mut bytes) = old.map_or((0, 0), |old| (i128::from(old.len), i128::from(old.bytes)));
            let mut count = |sign: i128, row: &[u8], value: Option<&[u8]>| {
                let Some(value) = value else { return };
                len += sign;
                bytes += sign * (row.len() - size_of::<u64>() + value.len()) as i128;
            };
            if let Some(old) = old {
                for (trimmed, value) in self.table.range(&old.range(&prefix).0, &head.range(&prefix).0) {
                    count(-1, &trimmed[prefix.len()..], Some(&value[..]));
                }
            }
            for (&row, &value) in last_writes.iter().filter(|(row, _)| head.covers(row)) {
                count(-1, row, old.and_then(|_| self.table.get(&[&prefix[..], row].concat())).as_deref());
                count(1, row, value);
            }
            (len, bytes) == (i128::from(head.len), i128::from(head.bytes))
        })
    }

    /// Whether no row begins with `start`, and no pending deletion would reach one. `prefix` is that of the directory.
    fn is_unused(&self, prefix: &[u8], start: &[u8]) -> bool {
        let end = after_prefix(start);
        let mut garbage = self.garbage.range(&Space::Garbage.counterpart(prefix), &Space::Garbage.counterpart(&end));
        garbage.all(|(_, until)| *until <= *start) && self.table.range(start, &end).next().is_none()
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::LogTime;

    use super::*;
    use crate::rows::Collection;

    #[test]
    fn decided_rows_must_continue_the_current_ones() {
        let changes: [fn(&mut Collection); 7] = [
            |lines| (0..5).for_each(|row| lines.put(&[row], b"one").unwrap()),
            |lines| lines.put(&[1], b"two").unwrap(),
            |lines| [&b"three"[..], b"four"].iter().for_each(|line| lines.put(&[2], line).unwrap()),
            |lines| drop(lines.remove(&[4])),
            |lines| {
                lines.put(&[0], b"trimmed").unwrap();
                lines.trim_before(&[2]);
            },
            |lines| *lines = Collection::default(),
            |lines| lines.put(&[9], b"last").unwrap(),
        ];
        let (context, garbage) = (&Context::new(LogTime::default(), 0, None), &Table::default());
        let allows = |table: &Table, current: Option<&Rows>, next: &Rows| {
            Origin { context, hash: KeyHash::of("k"), table, garbage }.allows(current, next)
        };
        let (mut table, mut states) = (Table::default(), Vec::<Rows>::new());
        for (seed, change) in (1..).zip(changes) {
            let (mut next, deciding) = (states.last().cloned().unwrap_or_default(), context.with_table(&table, seed));
            let mut lines = next.open(&deciding, "k", "lines");
            change(&mut lines);
            next.store(&deciding, "lines", lines).unwrap();
            assert!(allows(&table, states.last(), &next), "change {seed}");
            next.write_to(&mut table, "k");
            assert!(states.iter().all(|earlier| !allows(&table, Some(&next), earlier)), "change {seed}");
            states.push(next);
        }
    }
}
