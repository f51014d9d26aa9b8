//! One collection of rows, as a command or query sees it. It has its own clone of the table, so it reads its own
//! writes, and nobody else does.

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use rafted_value::Table;

use super::batch::RowBatch;
use super::layout::{Space, after_prefix};

/// The maximum size of a row's key in bytes.
pub const MAX_ROW_KEY_BYTES: usize = 1 << 10;

/// The maximum size of a row's value in bytes.
pub const MAX_ROW_BYTES: usize = 1 << 20;

/// Up to this many lookups are assumed to cost less than one scan, which must seek in all files.
const MAX_LOOKUPS: u64 = 4;

rafted_value::messages! {
    /// The entry of a collection in its directory.
    #[derive(Default)]
    pub(super) struct Head {
        pub(super) name: String,
        pub(super) id: u64,
        pub(super) len: u64,
        pub(super) bytes: u64,
        /// The rows below this key are garbage.
        pub(super) floor: Vec<u8>,
        pub(super) counter: u64,
    }
}

/// Rows that are sorted by their keys. [`Rows::open`](crate::Rows::open) returns a collection, and
/// [`Rows::store`](crate::Rows::store) keeps its changes.
#[derive(Default)]
pub struct Collection {
    pub(super) head: Head,
    /// The head when the collection was opened; `None` for a new collection.
    pub(super) opened_as: Option<Head>,
    pub(super) writes: RowBatch,
    prefix: Option<Vec<u8>>,
    table: Table,
}

/// Why rows cannot be written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RowError {
    /// The key has this many bytes, which exceeds [`MAX_ROW_KEY_BYTES`].
    #[error("the key of a row has {0} bytes, and at most {MAX_ROW_KEY_BYTES} are allowed: use its hash as the key")]
    KeyTooLarge(usize),
    /// The value has this many bytes, which exceeds [`MAX_ROW_BYTES`].
    #[error("a row has {0} bytes, and at most {MAX_ROW_BYTES} are allowed: divide it into several rows")]
    TooLarge(usize),
    /// The key is below one that was passed to [`Collection::trim_before`].
    #[error("the row is in the trimmed part of its collection: use a higher key")]
    Trimmed,
    /// The collection belongs to another name or value, or the name was stored since the collection was opened.
    #[error("another collection was moved into the collection {name:?}: keep its first name, or copy its rows instead")]
    OpenedElsewhere {
        /// The name under which the collection should be stored.
        name: String,
    },
}

impl Head {
    /// Whether the collection cannot be distinguished from one that was never stored.
    pub(super) fn is_blank(&self) -> bool {
        self.len == 0 && self.counter == 0 && self.floor.is_empty()
    }

    /// Returns the start and the end of the rows in the table. `prefix` is that of the directory.
    pub(super) fn range(&self, prefix: &[u8]) -> (Vec<u8>, Vec<u8>) {
        let prefix = [prefix, &self.id.to_be_bytes()].concat();
        ([&prefix[..], &self.floor].concat(), after_prefix(&prefix))
    }

    /// Whether a key, without the directory's prefix, is in [`Self::range`].
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        key.strip_prefix(&self.id.to_be_bytes()).is_some_and(|key| *key >= *self.floor)
    }
}

impl Collection {
    pub(super) fn opened(head: &Head, mut prefix: Vec<u8>, table: Table) -> Self {
        prefix.extend(head.id.to_be_bytes());
        Self {
            head: head.clone(),
            opened_as: Some(head.clone()),
            writes: RowBatch::default(),
            prefix: Some(prefix),
            table,
        }
    }

    /// The number of rows.
    pub fn len(&self) -> u64 {
        self.head.len
    }

    /// Whether the collection has no rows.
    pub fn is_empty(&self) -> bool {
        self.head.len == 0
    }

    /// A number that is stored with the collection, for instance to number its rows. It begins at 0.
    pub fn counter(&self) -> u64 {
        self.head.counter
    }

    /// Sets [`Collection::counter`].
    pub fn set_counter(&mut self, counter: u64) {
        self.head.counter = counter;
    }

    /// Returns the value of a row.
    pub fn get(&self, key: &[u8]) -> Option<Arc<[u8]>> {
        self.table.get(&[self.prefix(), key].concat()).filter(|_| *key >= *self.head.floor)
    }

    /// Returns the rows between two keys, in order.
    pub fn range(
        &self,
        start: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (Vec<u8>, Arc<[u8]>)> + use<'_> {
        let (prefix, floor) = (self.prefix(), &self.head.floor[..]);
        let start = match start {
            Included(key) if key >= floor => [prefix, key].concat(),
            Excluded(key) if key >= floor => [prefix, key, &[0]].concat(),
            _ => [prefix, floor].concat(),
        };
        let end = match end {
            Included(key) => [prefix, key, &[0]].concat(),
            Excluded(key) => [prefix, key].concat(),
            Unbounded => after_prefix(prefix),
        };
        self.table.range(&start, &end).map(|(key, value)| (key[prefix.len()..].to_vec(), value))
    }

    /// Adds or replaces a row.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), RowError> {
        self.check(key, value)?;
        self.write(key, self.get(key).as_deref(), Some(value));
        Ok(())
    }

    /// Like [`Collection::put`], but never reads the disk. The row must not exist, or the totals become wrong.
    pub fn put_new(&mut self, key: &[u8], value: &[u8]) -> Result<(), RowError> {
        self.check(key, value)?;
        debug_assert!(self.get(key).is_none(), "the row exists");
        self.write(key, None, Some(value));
        Ok(())
    }

    fn check(&self, key: &[u8], value: &[u8]) -> Result<(), RowError> {
        if key.len() > MAX_ROW_KEY_BYTES {
            return Err(RowError::KeyTooLarge(key.len()));
        }
        if value.len() > MAX_ROW_BYTES {
            return Err(RowError::TooLarge(value.len()));
        }
        if *key < *self.head.floor {
            return Err(RowError::Trimmed);
        }
        Ok(())
    }

    /// Deletes a row, and returns its value.
    pub fn remove(&mut self, key: &[u8]) -> Option<Arc<[u8]>> {
        self.get(key).inspect(|old| self.write(key, Some(old), None))
    }

    /// Deletes all rows below `key`. Such rows cannot be added again. The shard frees their memory gradually.
    pub fn trim_before(&mut self, key: &[u8]) {
        let sizes = self.range(Unbounded, Excluded(key)).map(|(key, value)| (key.len() + value.len()) as u64);
        let left = sizes.fold((self.head.len, self.head.bytes), |(len, bytes), size| (len - 1, bytes - size));
        (self.head.len, self.head.bytes) = left;
        // No row has a longer key, so the rest of `key` makes no difference.
        self.head.floor = Ord::max(&key[..key.len().min(MAX_ROW_KEY_BYTES + 1)], &self.head.floor).to_vec();
    }

    /// Like [`Collection::trim_before`] with the key that follows the first `count` rows, but in one scan. If there
    /// is no such key, changes nothing, and returns `false`.
    fn trim_first(&mut self, count: usize) -> bool {
        let mut rows = self.range(Unbounded, Unbounded);
        let bytes: u64 = rows.by_ref().take(count).map(|(key, value)| (key.len() + value.len()) as u64).sum();
        let Some((floor, _)) = rows.next() else { return false };
        drop(rows);
        self.head.len -= count as u64;
        self.head.bytes -= bytes;
        self.head.floor = floor;
        true
    }

    /// Like [`Collection::trim_before`] with the key that follows the first `count` rows. If there is no such key,
    /// changes nothing, and returns `false`. All keys must be big-endian `u64` numbers below the counter. If no number
    /// is missing, a small trim needs no scan.
    pub fn trim_first_numbered(&mut self, count: u64) -> bool {
        let first = self.head.counter.saturating_sub(self.head.len);
        let size = |number: u64| self.get(&number.to_be_bytes()).map(|value| (size_of::<u64>() + value.len()) as u64);
        if count <= MAX_LOOKUPS
            && count < self.head.len
            && self.head.floor == first.to_be_bytes()
            && let Some(bytes) = (first..first + count).map(size).sum::<Option<u64>>()
        {
            self.head.len -= count;
            self.head.bytes -= bytes;
            self.head.floor = (first + count).to_be_bytes().to_vec();
            return true;
        }
        self.trim_first(usize::try_from(count).unwrap_or(usize::MAX))
    }

    /// The size of the changes that are not stored yet, in bytes.
    pub fn written_bytes(&self) -> usize {
        self.writes.0.len()
    }

    fn write(&mut self, key: &[u8], old: Option<&[u8]>, value: Option<&[u8]>) {
        if old != value {
            let size = |value: Option<&[u8]>| value.map_or(0, |value| (key.len() + value.len()) as u64);
            self.head.len = self.head.len + u64::from(value.is_some()) - u64::from(old.is_some());
            self.head.bytes = self.head.bytes + size(value) - size(old);
            self.table.write(&[self.prefix(), key].concat(), value);
            self.writes.push(key, value);
        }
    }

    fn prefix(&self) -> &[u8] {
        self.prefix.as_deref().unwrap_or(&[Space::Rows as u8])
    }
}

impl std::fmt::Debug for Collection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Collection({} rows)", self.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trimming_by_count_equals_trimming_by_key() {
        let [mut by_count, mut by_key] = [Collection::default(), Collection::default()];
        for key in ["a", "cc", "eee", "g"].map(str::as_bytes) {
            by_count.put(key, key).unwrap();
            by_key.put(key, key).unwrap();
        }
        assert!(!by_count.trim_first(4));
        assert!(by_count.trim_first(2));
        by_key.trim_before(b"eee");
        assert_eq!(by_count.head, by_key.head);
    }

    #[test]
    fn trimming_by_lookups_equals_trimming_by_a_scan() {
        let mut lists = [Collection::default(), Collection::default()];
        for list in &mut lists {
            (0..20_u64).for_each(|number| list.put(&number.to_be_bytes(), &vec![0; number as usize]).unwrap());
            list.set_counter(20);
            list.remove(&3_u64.to_be_bytes()).unwrap();
        }
        let [mut by_lookups, mut by_scan] = lists;
        for count in [1, 1, 1, 1, 4, 5, 3, 3, 2, 1] {
            assert_eq!(by_lookups.trim_first_numbered(count), by_scan.trim_first(count as usize));
            assert_eq!(by_lookups.head, by_scan.head);
        }
        assert_eq!(by_lookups.len(), 1);
    }
}
