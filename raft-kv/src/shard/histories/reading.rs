//! Finds the keys that have changed after a time.

use rafted_value::{LogTime, Table};

use super::by_account::Section;
use crate::hash::{HashRange, KeyHash};
use crate::history::first_version_after;
use crate::history::layout::{self, BYTES_PER_SMALL_ROW, PREFIX_BYTES};
use crate::keyed_value::KeyedValue;
use crate::rows::layout::{Space, after_prefix};

/// The maximum number of rows that are examined for one page of changed keys. Other queries may wait meanwhile.
const READS_PER_PAGE: usize = 500;

/// A seek reads from each level of the table, so it is cheaper to step over this many small rows.
const STEPS_BEFORE_SEEK: usize = 4;

/// Returns keys with this prefix that have changed after `time`. The search begins at the row `from`. Also returns the
/// row at which it continues, which may belong to the next shard.
///
/// If the index by account has all entries after `time`, the search reads that index. Otherwise it reads all histories.
/// Both have the same order, so either search can continue the other.
pub(crate) fn changed_keys<K: KeyedValue>(
    table: &Table,
    indexed_after: Option<u64>,
    served: HashRange,
    (prefix, time): (&str, LogTime),
    from: Vec<u8>,
    limit: usize,
) -> (Vec<String>, Option<Vec<u8>>) {
    let (group, first) = (K::group(prefix).map(layout::group_id), first_version_after(time));
    let (mut keys, mut from, end) = (Vec::new(), from.max(vec![Space::History as u8]), Space::History.range(served).1);
    let is_indexed = indexed_after.is_some_and(|version| version < first);
    let section = group.filter(|_| is_indexed).and_then(|group| Section::of_key::<K>(prefix, group));
    // The keys of the rows that the search reads consist of these bytes and the key of a history's row.
    let head = section.map(|section| section.key(&[])).unwrap_or_default();
    let seek = |from: &[u8]| table.range(&[&head[..], from].concat(), &[&head[..], &end[..]].concat());
    let mut rows = seek(&from);
    for _ in 0..READS_PER_PAGE {
        let mut near = rows.by_ref().take(STEPS_BEFORE_SEEK);
        let near = near.find(|(row, value)| row[head.len()..] >= from[..] || value.len() > BYTES_PER_SMALL_ROW);
        let next = near.filter(|(row, _)| row[head.len()..] >= from[..]).or_else(|| {
            rows = seek(&from);
            rows.next()
        });
        let Some((row, value)) = next else {
            return (keys, served.upper().0.checked_add(1).map(|hash| Space::History.key(KeyHash(hash), &[])));
        };
        let row = &row[head.len()..];
        let has_prefix = |value: &[u8]| {
            Some(layout::group_of(row)) == group && layout::split_first_part(value).0.starts_with(prefix.as_bytes())
        };
        if layout::version_of(row) < first && (section.is_some() || has_prefix(&value)) {
            from = layout::row_key(&row[..PREFIX_BYTES], first, 0);
            continue;
        }
        let value = if section.is_some() { table.get(row).unwrap_or_default() } else { value };
        let (key, is_wanted) = (layout::split_first_part(&value).0, has_prefix(&value));
        from = after_prefix(&row[..PREFIX_BYTES]);
        keys.extend(is_wanted.then(|| String::from_utf8_lossy(key).into_owned()));
        if keys.len() == limit {
            break;
        }
    }
    (keys, Some(from))
}
