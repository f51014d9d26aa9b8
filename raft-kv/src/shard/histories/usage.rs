//! Measures the histories of a shard's keys, with the dropped rows that only their entries keep. The shard stores no
//! such totals, so this reads the rows, one page at a time.

use std::collections::BTreeMap;

use rafted_value::Table;

use crate::hash::{HashRange, KeyHash};
use crate::history::layout::{FIXED_BYTES, GARBAGE_PART, PREFIX_BYTES, part_of, split_first_part};
use crate::keyed_value::KeyedValue;
use crate::rows::batch::RowBatch;
use crate::rows::layout::{Space, after_prefix};
use crate::shard::history_messages::{UsagePage, UsagePosition};

/// A page reads about this much. Commands wait meanwhile.
const PAGE_BYTES: u64 = 2 << 20;
/// Within [`PAGE_BYTES`], each row counts as at least this large.
const MIN_ROW_BYTES: u64 = 1 << 10;

pub(crate) fn usage<K: KeyedValue>(table: &Table, served: HashRange, mut at: UsagePosition) -> UsagePage {
    let ((start, end), mut left) = (Space::History.range(served), PAGE_BYTES);
    let mut totals = BTreeMap::<(String, String), u64>::new();
    let next = loop {
        if left == 0 {
            break Some(at);
        }
        let Some((row, first_part)) = table.range(Ord::max(&at.key, &start), &end).next() else {
            let hash = served.upper().0.checked_add(1).map(KeyHash);
            break hash.map(|hash| UsagePosition { key: Space::History.key(hash, &[]), ..UsagePosition::default() });
        };
        let prefix = &row[..PREFIX_BYTES];
        if at.key != prefix || at.below.is_empty() {
            at = UsagePosition { key: prefix.to_vec(), below: after_prefix(prefix), ..UsagePosition::default() };
        }
        let key = String::from_utf8_lossy(split_first_part(&first_part).0);
        let names = [K::account(&key), K::group(&key)];
        *totals.entry(names.map(|name| name.unwrap_or_default().to_owned()).into()).or_default() +=
            measure_key(table, &mut at, &mut left);
    };
    UsagePage { totals: totals.into_iter().collect(), next }
}

/// Measures one key, from its newest entry to its oldest, until `left` is 0. At the end, moves `at` to the next key.
fn measure_key(table: &Table, at: &mut UsagePosition, left: &mut u64) -> u64 {
    let (mut total, prefix, below) = (0, at.key.clone(), at.below.clone());
    let mut entries = table.range(&prefix, &below).rev();
    while *left > 0 {
        let mut count = |bytes: u64| {
            total += bytes;
            *left = left.saturating_sub(bytes.max(MIN_ROW_BYTES));
            *left == 0
        };
        if let Some((start, end)) = at.kept.pop() {
            let last = table.range(&start, &end).find(|(row, value)| count((row.len() + value.len()) as u64));
            at.kept.extend(last.map(|(row, _)| ([&row[..], &[0]].concat(), end)));
        } else if let Some((row, value)) = entries.next() {
            count(FIXED_BYTES + value.len() as u64);
            at.below = row.to_vec();
            if part_of(&row) == GARBAGE_PART {
                add_kept(at, &RowBatch(value.to_vec()));
            }
        } else {
            *at = UsagePosition { key: after_prefix(&prefix), ..UsagePosition::default() };
            break;
        }
    }
    total
}

/// The range that drops all rows of a value includes those of the value's earlier entries. No other ranges overlap.
fn add_kept(at: &mut UsagePosition, ranges: &RowBatch) {
    for (start, end) in ranges.iter() {
        if at.last_kept.0.as_slice() > start || end > Some(at.last_kept.1.as_slice()) {
            at.last_kept = (start.to_vec(), end.unwrap_or_default().to_vec());
            at.kept.push(at.last_kept.clone());
        }
    }
}
