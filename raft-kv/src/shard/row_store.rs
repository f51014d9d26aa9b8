//! Keeps a shard's table in step with the directories in its values (`rows.rs`).
//!
//! If a value drops rows, the shard only records their range as *garbage*. Commands and ticks then delete a limited
//! number of rows each. A range that is moving is left alone, and its new owner continues the work.

use std::sync::Arc;
use std::time::Duration;

use rafted_value::{Context, LogTime, Table, decode};

use super::Shard;
use super::message::{ShardReply, StagedRows};
use super::moves::ownership::Owner;
use super::requests::receipt_rows::{Slot, is_receipt};
use crate::hash::{HashRange, KeyHash};
use crate::history::layout::{cost_of, is_history, part_of};
use crate::keyed_value::{KeyedValue, Next};
use crate::rows::batch::RowBatch;
use crate::rows::layout::{HISTORY_RULES, Space, Staged, after_prefix, hash_of, rows_prefix};
use crate::rows::{MAX_ROW_BYTES, MAX_ROW_KEY_BYTES, Rows, draw_id};

/// A command that changes rows deletes this many rows of garbage, plus one for each row that it writes.
const SWEPT_PER_COMMAND: usize = 16;

/// The number of rows that a tick or a `Step::Sweep` deletes.
pub(super) const SWEPT_PER_TICK: usize = 5_000;

/// In the limits above, a large row counts as one more row for each of this many bytes, because it is read from disk.
const SWEPT_BYTES_PER_ROW: usize = 2 << 10;

/// About one in this many deletions makes the table find the first row of the collection again (`Table::queue`).
const DELETIONS_PER_PROBE: u64 = 32;

/// Rows that are about to be deleted.
#[derive(Default)]
pub(super) struct Doomed {
    keys: Vec<Arc<[u8]>>,
    receipts: Vec<Slot>,
    /// Rows of histories with their lengths, and the cost of their entries.
    history: Vec<(Arc<[u8]>, usize)>,
    entries: usize,
    bytes: usize,
}

impl Doomed {
    /// Takes up to `limit` rows. Also returns the key of the next row.
    pub(super) fn take(rows: impl Iterator<Item = (Arc<[u8]>, Arc<[u8]>)>, limit: usize) -> (Self, Option<Arc<[u8]>>) {
        let mut doomed = Self::default();
        for (key, value) in rows {
            if doomed.cost() >= limit && (!is_history(&key) || part_of(&key) == 0) {
                return (doomed, Some(key));
            }
            if is_receipt(&key) {
                doomed.receipts.push(Slot::new(key.to_vec(), Some(&value)));
            } else if is_history(&key) {
                doomed.entries += cost_of(&key, &value);
                doomed.history.push((key, value.len()));
            } else {
                doomed.keys.push(key);
                doomed.bytes += value.len();
            }
        }
        (doomed, None)
    }

    fn cost(&self) -> usize {
        // A receipt or an entry has a second row in an index.
        self.keys.len() + 2 * (self.receipts.len() + self.entries) + self.bytes / SWEPT_BYTES_PER_ROW
    }
}

/// Staged rows become garbage if no further rows, and no value for them, arrive for this long.
const STAGED_FOR: Duration = Duration::from_secs(3_600);

/// A key's rows, side rows and draft, each before and after a command that has changed them.
pub(super) struct RowUpdate([Option<(Rows, Rows)>; 3]);

impl RowUpdate {
    /// Takes the row writes out of a key's next value. Returns `None` if the rows are unchanged.
    pub(super) fn take<K: KeyedValue>(current: Option<&K>, next: &mut Next<K>) -> Option<Self> {
        let mut next = match next {
            Next::Keep => return None,
            Next::Set(value) => Some(value),
            Next::Remove => None,
        };
        let change = |before: Option<&Rows>, after: Option<&mut Rows>| {
            (before.and_then(Rows::identity) != after.as_deref().and_then(Rows::identity))
                .then(|| (before.cloned().unwrap_or_default(), after.map(Rows::take_unwritten).unwrap_or_default()))
        };
        let generation = next.as_deref().and_then(K::rows).and_then(Rows::generation);
        // A draft that has become the key's rows is no garbage.
        let draft = current.and_then(K::EXTENSION.draft_rows).filter(|draft| draft.generation() != generation);
        let changes = [
            change(current.and_then(K::rows), next.as_deref_mut().and_then(K::rows_mut)),
            change(current.and_then(K::EXTENSION.side_rows), next.as_deref_mut().and_then(K::EXTENSION.side_rows_mut)),
            change(draft, next.and_then(K::EXTENSION.draft_rows_mut)),
        ];
        changes.iter().any(Option::is_some).then_some(Self(changes))
    }
}

/// Whether a row belongs to `Shard::garbage_rows`.
fn is_in_memory(key: &[u8]) -> bool {
    key.first().is_some_and(|space| [Space::Garbage as u8, Space::Erasures as u8].contains(space))
}

impl<K: KeyedValue> Shard<K> {
    /// Writes the rows of a value that was just stored. If the change `is_recorded`, the ranges that the key's rows have
    /// dropped do not become garbage, and are returned instead.
    pub(super) fn update_rows(
        &mut self,
        key: &str,
        update: Option<RowUpdate>,
        is_recorded: bool,
        now: LogTime,
    ) -> RowBatch {
        let mut kept = RowBatch::default();
        let Some(RowUpdate([rows, others @ ..])) = update else { return kept };
        if let Some(change) = rows {
            self.replace_rows(key, change, is_recorded.then_some(&mut kept), now);
        }
        others.into_iter().flatten().for_each(|change| self.replace_rows(key, change, None, now));
        kept
    }

    pub(super) fn add_garbage(&mut self, start: &[u8], end: &[u8], now: LogTime) {
        let entry = Space::Garbage.counterpart(start);
        if self.garbage_rows.get(&entry).is_none_or(|known| *known < *end) {
            self.write_row(&entry, Some(end), now);
        }
    }

    /// Returns an unfinished erasure (`erasing.rs`), and its position.
    pub(super) fn next_erasure(&self) -> Option<(Vec<u8>, Arc<[u8]>)> {
        let (start, end) = Space::Erasures.range(self.served().filter(|_| self.garbage_rows.memory_bytes() > 0)?);
        self.garbage_rows.range(&start, &end).next().map(|(erasure, position)| (erasure.to_vec(), position))
    }

    fn replace_rows(
        &mut self,
        key: &str,
        (before, mut after): (Rows, Rows),
        mut kept: Option<&mut RowBatch>,
        now: LogTime,
    ) {
        let hash = KeyHash::of(key);
        let written = after.write_to(&mut self.table, key);
        if let Some(prefix) = after.prefix(hash).filter(|_| self.is_copying(hash)) {
            written.iter().for_each(|(row, value)| self.mark_row_changed(&[&prefix, row].concat(), value, now));
        }
        let deleted = written.iter().filter(|(_, value)| value.is_none()).count() as u64;
        if deleted > 0 {
            self.table.note_freed(before.bytes().saturating_sub(after.bytes()));
        }
        // A map may be used as a queue. Handlers read clones of the table, so they cannot record where it begins.
        if after.stamp() % DELETIONS_PER_PROBE < deleted {
            after.ranges(hash).iter().for_each(|(start, end)| drop(self.table.queue(start, end)));
        }
        for (start, end) in after.garbage_since(&before, hash) {
            match &mut kept {
                Some(kept) => kept.push(&start, Some(&end)),
                None => self.add_garbage(&start, &end, now),
            }
        }
        if after.generation() != before.generation()
            && self.staged(hash, after.stamp()).is_some_and(|staged| Some(staged.generation) == after.generation())
        {
            self.write_row(&Staged::key(hash, after.stamp()), None, now);
        }
        self.sweep_garbage(SWEPT_PER_COMMAND + written.iter().count());
    }

    /// Stores rows of a backup. They stay invisible until a command stores their directory (`Rows::restored`).
    pub(super) fn stage_rows(&mut self, context: &Context<'_>, page: StagedRows) -> ShardReply<K::Reply> {
        let (StagedRows { key, stamp, rows }, now) = (page, context.log_time());
        let hash = KeyHash::of(&key);
        if let Owner::Moved { wait } = self.ownership.owner(hash) {
            return ShardReply::Moved { wait, to: self.redirects.find(hash).filter(|_| !wait) };
        }
        if self.is_throttled(hash, now) {
            return ShardReply::Moved { wait: true, to: None };
        }
        self.last_version = self.next_version(now);
        let generation = draw_id(&context.with_table(&self.table, self.last_version), 0);
        let mut staged = self.staged(hash, stamp).unwrap_or(Staged { generation, count: 0, until: 0 });
        let prefix = rows_prefix(hash, staged.generation);
        for (row, value) in rows.iter() {
            let is_valid = row.len() <= size_of::<u64>() + MAX_ROW_KEY_BYTES;
            let row = [&prefix, row].concat();
            if is_valid && value.is_some_and(|value| value.len() <= MAX_ROW_BYTES) && self.table.get(&row).is_none() {
                self.write_row(&row, value, now);
                staged.count += 1;
            }
        }
        staged.until = now.saturating_add(STAGED_FOR).as_millis();
        self.write_row(&Staged::key(hash, stamp), Some(&staged.to_bytes()), now);
        ShardReply::Staged
    }

    /// Whether a tick would delete garbage, or continue an erasure.
    pub(super) fn has_garbage(&self, now: LogTime) -> bool {
        self.resting(Space::Garbage).next().is_some() || self.abandoned(now).is_some() || self.next_erasure().is_some()
    }

    pub(super) fn clean_rows(&mut self, now: LogTime) {
        if let Some((key, staged)) = self.abandoned(now) {
            let start = rows_prefix(hash_of(&key), staged.generation);
            self.garbage_rows.write(&Space::Garbage.counterpart(&start), Some(&after_prefix(&start)));
            self.table.write(&key, None);
        }
        self.sweep_garbage(SWEPT_PER_TICK);
    }

    fn sweep_garbage(&mut self, mut limit: usize) {
        while limit > 0 {
            let Some((entry, end)) = self.resting(Space::Garbage).next() else { return };
            let (doomed, next) = Doomed::take(self.table.range(&Space::Rows.counterpart(&entry), &end), limit);
            self.garbage_rows.write(&entry, None);
            if let Some(next) = next.map(|next| Space::Garbage.counterpart(&next)) {
                // Ranges overlap if a value is removed before its trimmed rows are gone.
                let end = self.garbage_rows.get(&next).map_or(end.clone(), |other| other.max(end));
                self.garbage_rows.write(&next, Some(&end));
            }
            limit = limit.saturating_sub(self.delete_rows(doomed).max(1));
        }
    }

    /// Returns how much of a limit the rows have used.
    pub(super) fn delete_rows(&mut self, doomed: Doomed) -> usize {
        doomed.keys.iter().for_each(|key| self.table_of_mut(key).write(key, None));
        self.table.note_freed(doomed.bytes as u64);
        let cost = doomed.cost();
        doomed.history.iter().for_each(|(row, length)| self.histories.delete(&mut self.table, row, *length));
        doomed.receipts.into_iter().for_each(|slot| self.receipts.write(&mut self.table, slot, None));
        cost
    }

    /// Stores rows from another shard.
    pub(super) fn install_rows(&mut self, rows: &RowBatch) {
        for (key, value) in rows.iter() {
            if is_receipt(key) {
                let slot = self.receipts.find(&self.table, key.to_vec());
                self.receipts.write(&mut self.table, slot, value);
            } else if is_history(key) {
                self.table.get(key).inspect(|old| self.histories.delete(&mut self.table, key, old.len()));
                value.inspect(|value| self.histories.add(&mut self.table, key, value));
            } else if key == HISTORY_RULES {
                self.histories.received_rules = value.and_then(|rules| decode(rules).ok()).unwrap_or_default();
            } else {
                self.table_of_mut(key).write(key, value);
            }
        }
    }

    /// Stores rows from a snapshot.
    pub(super) fn write_rows(&mut self, rows: &RowBatch) {
        rows.iter().for_each(|(key, value)| self.table_of_mut(key).write(key, value));
    }

    pub(super) fn table_of(&self, key: &[u8]) -> &Table {
        if is_in_memory(key) { &self.garbage_rows } else { &self.table }
    }

    fn table_of_mut(&mut self, key: &[u8]) -> &mut Table {
        if is_in_memory(key) { &mut self.garbage_rows } else { &mut self.table }
    }

    fn staged(&self, hash: KeyHash, stamp: u64) -> Option<Staged> {
        Staged::read(&self.table.get(&Staged::key(hash, stamp))?)
    }

    fn abandoned(&self, now: LogTime) -> Option<(Vec<u8>, Staged)> {
        let mut all =
            self.resting(Space::Staged).filter_map(|(key, value)| Some((key.to_vec(), Staged::read(&value)?)));
        all.find(|(_, staged)| staged.until < now.as_millis())
    }

    /// Returns the entries of a space whose hashes the shard serves, and is not copying.
    fn resting(&self, space: Space) -> impl Iterator<Item = (Arc<[u8]>, Arc<[u8]>)> {
        let served = self.ownership.served();
        served.into_iter().flat_map(move |served| self.entries_outside(space, served, self.ownership.tracked_range()))
    }

    /// Returns the entries of a space that belong to `hashes`, but not to `except`.
    pub(super) fn entries_outside(
        &self,
        space: Space,
        hashes: HashRange,
        except: Option<HashRange>,
    ) -> impl Iterator<Item = (Arc<[u8]>, Arc<[u8]>)> {
        let (start, end) = space.range(hashes);
        let gap = except.map_or_else(|| (end.clone(), end.clone()), |except| space.range(except));
        let table = self.table_of(&start);
        table.queue(&start, &gap.0).chain(table.queue(&gap.1, &end))
    }

    pub(super) fn write_row(&mut self, key: &[u8], value: Option<&[u8]>, now: LogTime) {
        self.table_of_mut(key).write(key, value);
        if self.is_copying(hash_of(key)) {
            self.mark_row_changed(key, value, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::{ShardId, Step};

    rafted_value::messages! { struct Nothing; }

    impl KeyedValue for Nothing {
        const NAME: &'static str = "nothing";
        type Command = ();
        type Reply = ();
        type Query = ();
        type Answer = ();

        fn command(_: Option<&Self>, _: &str, (): ()) -> crate::Outcome<Self, ()> {
            crate::Outcome::keep(())
        }

        fn query(&self, _: &str, (): ()) {}
    }

    #[test]
    fn staged_rows_are_restored_only_if_complete_and_expire_otherwise() {
        let (context, mut source) = (Context::new(LogTime::default(), 1, None), rafted_value::Table::default());
        let (mut saved, mut lines, mut shard) =
            (Rows::default(), crate::Collection::default(), Shard::<Nothing>::default());
        [b"a", b"b"].iter().for_each(|key| lines.put(*key, b"line").unwrap());
        saved.store(&context, "lines", lines).unwrap();
        saved.write_to(&mut source, "k");
        let page = |from: &[u8]| saved.page(&context.with_table(&source, 0), "k", from, 1);
        shard.take(&context, Step::Serve { id: ShardId { keyspace: 1, shard: 0 }, range: HashRange::ALL }).unwrap();
        for (from, is_complete) in [(vec![], false), (vec![], false), (page(&[]).1.unwrap(), true)] {
            shard.stage_rows(&context, StagedRows { key: "k".into(), stamp: saved.stamp(), rows: page(&from).0 });
            assert_eq!(saved.clone().restored(&context.with_table(&shard.table, 2), "k").is_some(), is_complete);
        }
        let end = LogTime::default().saturating_add(STAGED_FOR);
        assert!(!shard.has_garbage(end) && shard.has_garbage(end.saturating_add(STAGED_FOR)));
        shard.clean_rows(end.saturating_add(STAGED_FOR));
        assert!(shard.table.is_empty());
    }
}
