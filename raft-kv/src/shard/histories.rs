//! The histories of a shard's keys (`history.rs`): their rules, and the totals of their rows. Only this module writes
//! those rows and their indexes (`history/layout.rs`).

mod reading;
mod usage;
mod by_account;

use std::collections::BTreeMap;
use std::time::Duration;

use rafted_value::{Context, LogTime, Table, decode};

use self::by_account::Section;
pub(super) use self::reading::changed_keys;
pub(super) use self::usage::usage;
use super::moves::{Ownership, Phase, Tracker};
use super::row_store::RowStore;
use super::rules::EntryRules;
use super::time_index::{DELETED_AFTER, before};
use crate::hash::KeyHash;
use crate::history::layout::{
    self, FIXED_BYTES, GARBAGE_PART, PART_BYTES, age_of, age_start, group_of, part_of, row_of_age, version_of,
};
use crate::history::rules::HistoryRules;
use crate::history::{HistoryEntry, first_version_after};
use crate::keyed_value::KeyedValue;
use crate::rows::batch::RowBatch;
use crate::rows::layout::hash_of;

/// A command that adds an entry deletes up to this many old ones.
const DELETED_PER_ENTRY: usize = 64;

/// A split estimates from this many rows of each group where the histories are.
const SAMPLED_ROWS: usize = 1_024;

/// The replicated state of a shard's histories.
#[derive(Debug, Clone, Default)]
pub(super) struct Histories {
    rules: HistoryRules,
    /// The rules of the shard from which this one is receiving keys.
    received_rules: HistoryRules,
    /// The groups that have rows.
    groups: BTreeMap<u32, Totals>,
    /// The index by account has all entries with a higher version. `None` until the shard begins that index.
    pub(super) indexed_after: Option<u64>,
}

/// A row that exists, with the facts that its deletion needs.
struct KnownRow {
    row: Vec<u8>,
    length: usize,
    section: Option<Section>,
}

rafted_value::messages! {
    /// The fields of [`Histories`] that share one piece of a snapshot.
    #[derive(Default)]
    pub(super) struct StoredHistories {
        rules: HistoryRules,
        received_rules: HistoryRules,
        groups: BTreeMap<u32, Totals>,
    }

    struct Totals {
        bytes: u64,
        /// No row has a lower version.
        oldest: u64,
    }
}

impl Histories {
    /// Returns `None` if there is nothing to store.
    pub(super) fn to_stored(&self) -> Option<StoredHistories> {
        let Self { rules, received_rules, groups, .. } = self.clone();
        let stored = StoredHistories { rules, received_rules, groups };
        (stored != StoredHistories::default()).then_some(stored)
    }

    pub(super) fn restore(&mut self, stored: StoredHistories) {
        (self.rules, self.received_rules, self.groups) = (stored.rules, stored.received_rules, stored.groups);
    }

    pub(super) fn bytes(&self) -> u64 {
        self.groups.values().map(|totals| totals.bytes).sum()
    }

    pub(super) fn rules(&self) -> &HistoryRules {
        &self.rules
    }

    pub(super) fn set_rule(&mut self, group: &str, keep_ms: u64, now: LogTime) {
        self.rules.set(group, keep_ms, now);
    }

    /// Stores the encoded rules of a move's source. `None` forgets them.
    pub(super) fn receive_rules(&mut self, rules: Option<&[u8]>) {
        self.received_rules = rules.and_then(|rules| decode(rules).ok()).unwrap_or_default();
    }

    /// Applies the received rules, once the shard owns the received keys.
    pub(super) fn adopt_rules(&mut self, is_new_shard: bool, now: LogTime) {
        let received = std::mem::take(&mut self.received_rules);
        if is_new_shard { self.rules = received } else { self.rules.merge(&received, now) }
    }

    /// Returns the time after which the key's history has all changes, or `None` if the key has no history.
    pub(super) fn earliest<K: KeyedValue>(&self, key: &str, now: LogTime) -> Option<LogTime> {
        self.rules.earliest(|| K::group(key), now)
    }

    /// Adds the entry for the change that has this version. `kept` lists the ranges of rows that it has dropped.
    pub(super) fn record<K: KeyedValue>(
        &mut self,
        context: &Context<'_>,
        rows: &mut RowStore,
        tracker: &mut Tracker<'_>,
        (key, version): (&str, u64),
        entry: &HistoryEntry,
        kept: &RowBatch,
    ) {
        let (prefix, content) = (prefix_of::<K>(key), layout::content(key, entry));
        let garbage = (!kept.is_empty()).then_some((GARBAGE_PART, &kept.0[..]));
        for (part, value) in (0..GARBAGE_PART).zip(content.chunks(PART_BYTES)).chain(garbage) {
            let row = layout::row_key(&prefix, version, part);
            self.add::<K>(context, rows.table_mut(), &row, value);
            // The first part counts for the whole entry, because replicas may have different numbers of parts.
            tracker.mark_row(&row, (part == 0).then_some(entry.weight as usize));
        }
        self.trim(rows, tracker, DELETED_PER_ENTRY);
    }

    /// Stores a row from another shard, or deletes it.
    pub(super) fn install<K: KeyedValue>(
        &mut self,
        context: &Context<'_>,
        table: &mut Table,
        row: &[u8],
        value: Option<&[u8]>,
    ) {
        table.get(row).inspect(|old| self.delete::<K>(table, row, old.len()));
        value.inspect(|value| self.add::<K>(context, table, row, value));
    }

    /// Deletes an existing row, whose value has this length.
    pub(super) fn delete<K: KeyedValue>(&mut self, table: &mut Table, row: &[u8], length: usize) {
        let known = self.look_up::<K>(table, row, length);
        self.delete_known(table, &known);
    }

    /// Returns a group whose entries have been too old for longer than `time`. During a move, old entries stay, because
    /// the two shards may have different rules.
    pub(super) fn overdue(&self, ownership: &Ownership, time: Duration, now: LogTime) -> Option<u32> {
        let found =
            self.groups.iter().find(|(group, totals)| totals.oldest < self.first_kept(**group, before(now, time)));
        found.map(|(group, _)| *group).filter(|_| matches!(ownership.phase(), Phase::Serving { .. }))
    }

    /// Deletes up to `limit` entries that are too old.
    pub(super) fn trim(&mut self, rows: &mut RowStore, tracker: &mut Tracker<'_>, limit: usize) {
        let Some(group) = self.overdue(tracker.ownership(), DELETED_AFTER, tracker.now) else { return };
        for known in self.take_old(rows.table(), group, tracker.now, limit) {
            self.expire_known(rows, tracker, &known);
        }
    }

    /// Deletes a row like [`Self::delete`]. The rows that only its entry has needed become garbage.
    pub(super) fn expire<K: KeyedValue>(
        &mut self,
        rows: &mut RowStore,
        tracker: &mut Tracker<'_>,
        row: &[u8],
        length: usize,
    ) {
        let known = self.look_up::<K>(rows.table(), row, length);
        self.expire_known(rows, tracker, &known);
    }

    /// Returns the hashes of some rows, each with a share of the size of all rows.
    pub(super) fn sample(&self, table: &Table) -> impl Iterator<Item = (KeyHash, u64)> {
        self.groups.iter().flat_map(|(group, totals)| {
            let rows = Vec::from_iter(by_age(table, *group, totals.oldest).take(SAMPLED_ROWS));
            let share = totals.bytes / rows.len().max(1) as u64;
            rows.into_iter().map(move |known| (hash_of(&known.row), share))
        })
    }

    /// Callers have just read the row, so this rarely waits for the disk.
    fn look_up<K: KeyedValue>(&self, table: &Table, row: &[u8], length: usize) -> KnownRow {
        let may_be_indexed = self.indexed_after.is_some() && part_of(row) == 0;
        let section = may_be_indexed.then(|| Section::of_row::<K>(row, &table.get(row)?)).flatten();
        KnownRow { row: row.to_vec(), length, section }
    }

    fn expire_known(&mut self, rows: &mut RowStore, tracker: &mut Tracker<'_>, known: &KnownRow) {
        let row = known.row.as_slice();
        if part_of(row) == GARBAGE_PART
            && tracker.ownership().served().is_some_and(|served| served.contains(hash_of(row)))
        {
            for (start, end) in RowBatch(rows.table().get(row).unwrap_or_default().to_vec()).iter() {
                rows.add_garbage(tracker, start, end.unwrap_or_default());
            }
        }
        self.delete_known(rows.table_mut(), known);
        tracker.mark_row(row, (part_of(row) == 0).then_some(0));
    }

    fn delete_known(&mut self, table: &mut Table, known: &KnownRow) {
        let (row, length) = (known.row.as_slice(), known.length);
        if let Some(section) = known.section {
            table.write(&section.key(row), None);
        }
        table.write(row, None);
        table.write(&age_of(row), None);
        table.note_freed(length as u64);
        self.groups.entry(group_of(row)).and_modify(|totals| totals.bytes -= FIXED_BYTES + length as u64);
        self.groups.retain(|_, totals| totals.bytes > 0);
    }

    /// Adds a row that does not exist yet.
    fn add<K: KeyedValue>(&mut self, context: &Context<'_>, table: &mut Table, row: &[u8], value: &[u8]) {
        if self.indexed_after.is_none() && EntryRules::of(context).indexes_histories {
            let newest =
                self.groups.iter().filter_map(|(group, totals)| by_age(table, *group, totals.oldest).next_back());
            self.indexed_after = Some(newest.map(|known| version_of(&known.row)).max().unwrap_or(0));
        }
        table.write(row, Some(value));
        let mut age = (value.len() as u32).to_be_bytes().to_vec();
        if self.indexed_after.is_some()
            && let Some(section) = Section::of_row::<K>(row, value)
        {
            table.write(&section.key(row), Some(&[]));
            // With this copy, old entries can be deleted without reading them.
            age.extend(section.0);
        }
        table.write(&age_of(row), Some(&age));
        let totals = self.groups.entry(group_of(row)).or_insert(Totals { bytes: 0, oldest: u64::MAX });
        totals.bytes += FIXED_BYTES + value.len() as u64;
        totals.oldest = totals.oldest.min(version_of(row));
    }

    /// Returns the rows of up to `limit` entries that are too old. The caller must delete them.
    fn take_old(&mut self, table: &Table, group: u32, now: LogTime, limit: usize) -> Vec<KnownRow> {
        let (first_kept, mut old, mut entries) = (self.first_kept(group, now), Vec::new(), 0);
        let Some(totals) = self.groups.get_mut(&group) else { return old };
        for known in by_age(table, group, std::mem::replace(&mut totals.oldest, u64::MAX)) {
            entries += usize::from(part_of(&known.row) == 0);
            if entries > limit || version_of(&known.row) >= first_kept {
                totals.oldest = version_of(&known.row);
                break;
            }
            old.push(known);
        }
        old
    }

    fn first_kept(&self, group: u32, now: LogTime) -> u64 {
        self.rules.earliest_by_id(group, now).map_or(u64::MAX, first_version_after)
    }
}

/// Returns the prefix of all rows of a key's history.
pub(super) fn prefix_of<K: KeyedValue>(key: &str) -> Vec<u8> {
    layout::prefix(K::group(key).unwrap_or_default(), key)
}

fn by_age(table: &Table, group: u32, oldest: u64) -> impl DoubleEndedIterator<Item = KnownRow> {
    let ages = table.range(&age_start(group, oldest), &age_start(group, u64::MAX));
    ages.map(|(age, value)| {
        let words = value.as_chunks::<4>().0;
        let length = words.first().copied().map_or(0, u32::from_be_bytes) as usize;
        KnownRow { row: row_of_age(&age), length, section: words.get(1).copied().map(Section) }
    })
}

#[cfg(test)]
mod tests;
