//! Writes the rows of histories together with their index (`history/layout.rs`), and keeps their totals.

use std::collections::BTreeMap;

use rafted_value::{LogTime, Table};

use crate::hash::KeyHash;
use crate::history::first_version_after;
use crate::history::layout::{FIXED_BYTES, age_of, age_start, group_of, part_of, row_of_age, version_of};
use crate::history::rules::HistoryRules;
use crate::rows::layout::hash_of;

/// A split estimates from this many rows of each group where the histories are.
const SAMPLED_ROWS: usize = 1_024;

rafted_value::messages! {
    /// The replicated state of a shard's histories.
    #[derive(Default)]
    pub(super) struct Histories {
        pub(super) rules: HistoryRules,
        /// The rules of the shard from which this one is receiving keys.
        pub(super) received_rules: HistoryRules,
        /// The groups that have rows.
        groups: BTreeMap<u32, Totals>,
    }

    struct Totals {
        bytes: u64,
        /// No row has a lower version.
        oldest: u64,
    }
}

impl Histories {
    pub(super) fn bytes(&self) -> u64 {
        self.groups.values().map(|totals| totals.bytes).sum()
    }

    /// Adds a row that does not exist yet.
    pub(super) fn add(&mut self, table: &mut Table, row: &[u8], value: &[u8]) {
        table.write(row, Some(value));
        table.write(&age_of(row), Some(&(value.len() as u32).to_be_bytes()));
        let totals = self.groups.entry(group_of(row)).or_insert(Totals { bytes: 0, oldest: u64::MAX });
        totals.bytes += FIXED_BYTES + value.len() as u64;
        totals.oldest = totals.oldest.min(version_of(row));
    }

    /// Deletes an existing row, whose value has this length.
    pub(super) fn delete(&mut self, table: &mut Table, row: &[u8], length: usize) {
        table.write(row, None);
        table.write(&age_of(row), None);
        table.note_freed(length as u64);
        self.groups.entry(group_of(row)).and_modify(|totals| totals.bytes -= FIXED_BYTES + length as u64);
        self.groups.retain(|_, totals| totals.bytes > 0);
    }

    /// Returns a group that may have rows which are too old at `now`.
    pub(super) fn overdue(&self, now: LogTime) -> Option<u32> {
        self.groups.iter().find(|(group, totals)| totals.oldest < self.first_kept(**group, now)).map(|(id, _)| *id)
    }

    /// Returns the rows of up to `limit` entries that are too old, with their lengths. The caller must delete them.
    pub(super) fn take_old(&mut self, table: &Table, group: u32, now: LogTime, limit: usize) -> Vec<(Vec<u8>, usize)> {
        let (first_kept, mut old, mut entries) = (self.first_kept(group, now), Vec::new(), 0);
        let Some(totals) = self.groups.get_mut(&group) else { return old };
        for (row, length) in by_age(table, group, std::mem::replace(&mut totals.oldest, u64::MAX)) {
            entries += usize::from(part_of(&row) == 0);
            if entries > limit || version_of(&row) >= first_kept {
                totals.oldest = version_of(&row);
                break;
            }
            old.push((row, length));
        }
        old
    }

    /// Returns the hashes of some rows, each with a share of the size of all rows.
    pub(super) fn sample(&self, table: &Table) -> impl Iterator<Item = (KeyHash, u64)> {
        self.groups.iter().flat_map(|(group, totals)| {
            let rows = Vec::from_iter(by_age(table, *group, totals.oldest).take(SAMPLED_ROWS));
            let share = totals.bytes / rows.len().max(1) as u64;
            rows.into_iter().map(move |(row, _)| (hash_of(&row), share))
        })
    }

    fn first_kept(&self, group: u32, now: LogTime) -> u64 {
        self.rules.earliest_by_id(group, now).map_or(u64::MAX, first_version_after)
    }
}

fn by_age(table: &Table, group: u32, oldest: u64) -> impl Iterator<Item = (Vec<u8>, usize)> {
    let ages = table.range(&age_start(group, oldest), &age_start(group, u64::MAX));
    ages.map(|(age, length)| (row_of_age(&age), length.first_chunk().copied().map_or(0, u32::from_be_bytes) as usize))
}
