//! Finds the keys that have changed after a time.

use rafted_value::{LogTime, Table};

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
pub(crate) fn changed_keys<K: KeyedValue>(
    table: &Table,
    served: HashRange,
    (prefix, time): (&str, LogTime),
    from: Vec<u8>,
    limit: usize,
) -> (Vec<String>, Option<Vec<u8>>) {
    let (group, first) = ((K::EXTENSION.history_group)(prefix).map(layout::group_id), first_version_after(time));
    let (mut keys, mut from, end) = (Vec::new(), from.max(vec![Space::History as u8]), Space::History.range(served).1);
    let mut rows = table.range(&from, &end);
    for _ in 0..READS_PER_PAGE {
        let mut near = rows.by_ref().take(STEPS_BEFORE_SEEK);
        let near = near.find(|(row, value)| row[..] >= from[..] || value.len() > BYTES_PER_SMALL_ROW);
        let next = near.filter(|(row, _)| row[..] >= from[..]).or_else(|| {
            rows = table.range(&from, &end);
            rows.next()
        });
        let Some((row, value)) = next else {
            return (keys, served.upper().0.checked_add(1).map(|hash| Space::History.key(KeyHash(hash), &[])));
        };
        let key = layout::split_first_part(&value).0;
        let is_wanted = Some(layout::group_of(&row)) == group && key.starts_with(prefix.as_bytes());
        if is_wanted && layout::version_of(&row) < first {
            from = layout::row_key(&row[..PREFIX_BYTES], first, 0);
            continue;
        }
        from = after_prefix(&row[..PREFIX_BYTES]);
        keys.extend(is_wanted.then(|| String::from_utf8_lossy(key).into_owned()));
        if keys.len() == limit {
            break;
        }
    }
    (keys, Some(from))
}
