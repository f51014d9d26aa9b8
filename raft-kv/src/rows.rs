//! Rows under a key: data that grows without making the key's value larger.
//!
//! The rows of all keys are in their shard's table (`layout.rs`). A value contains only a *directory*, [`Rows`], with
//! the totals of each *collection*. A command leaves its row writes in the directory of the next value. When the shard
//! stores that value, it moves the writes to the table. So rows change only together with their value, and a command
//! that keeps the value, or panics, changes no row.

pub(crate) mod origin;
mod rebuilding;
mod collection;
pub(crate) mod batch;
pub(crate) mod layout;

use rafted_value::rkyv::{Archive, Deserialize, Serialize};
use rafted_value::{Context, Table};

use self::batch::RowBatch;
use self::collection::Head;
use self::layout::{Staged, after_prefix, rows_prefix};
use crate::envelope::opaque;
use crate::hash::{KeyHash, fingerprint};

pub use self::collection::{Collection, MAX_ROW_BYTES, MAX_ROW_KEY_BYTES, RowError};
pub use self::rebuilding::RowWrite;

/// The memory that a row needs in addition to its key and value.
pub(crate) const OVERHEAD_BYTES_PER_ROW: u64 = 130;

/// Larger writes are compressed in [`RowChanges`], so that all items of a large value can become rows in one command.
const COMPRESSED_ABOVE_BYTES: usize = 4 << 20;
/// Larger writes are not compressed, so they exceed the size of a command.
const MAX_COMPRESSED_BYTES: usize = 64 << 20;

/// The named collections of rows under one key. Make it a field of your value, and return it from
/// [`KeyedValue::rows`](crate::KeyedValue::rows) and [`KeyedValue::rows_mut`](crate::KeyedValue::rows_mut). The
/// rows move with their key, and are deleted with its value.
///
/// A clone or an encoding of `Rows` does not contain the rows. So a command must build its next `Rows` from those of
/// the current value, or from `Rows::default()`. If it takes them from another key or an earlier state, the command
/// fails, and changes nothing. An earlier state with the same number and size of rows may go unnoticed. The command's
/// writes then apply to the current rows.
///
/// ```
/// use raft_kv::rafted_value::{Context, messages};
/// use raft_kv::{KeyedValue, Outcome, Rows};
///
/// messages! { #[derive(Default)] pub struct Tags { rows: Rows } }
///
/// impl KeyedValue for Tags {
///     const NAME: &'static str = "tags";
///     type Command = String;
///     type Reply = bool;
///     type Query = String;
///     type Answer = bool;
///
///     fn rows(&self) -> Option<&Rows> { Some(&self.rows) }
///     fn rows_mut(&mut self) -> Option<&mut Rows> { Some(&mut self.rows) }
///
///     fn command_in(context: &Context<'_>, current: Option<&Self>, key: &str, tag: String) -> Outcome<Self, bool> {
///         let mut next = current.cloned().unwrap_or_default();
///         let mut tags = next.rows.open(context, key, "tags");
///         match tags.put(tag.as_bytes(), b"").and_then(|()| next.rows.store(context, "tags", tags)) {
///             Ok(()) => Outcome::set(next, true),
///             Err(_) => Outcome::keep(false),
///         }
///     }
///
///     fn query_in(&self, context: &Context<'_>, key: &str, tag: String) -> bool {
///         self.rows.open(context, key, "tags").get(tag.as_bytes()).is_some()
///     }
///
///     // Shards call only `query_in`.
///     fn query(&self, _: &str, _: String) -> bool { false }
/// }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub struct Rows(Option<Box<Directory>>);

/// The difference between two states of [`Rows`]. A decided command carries it to the replicas.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub struct RowChanges {
    /// The new directory, without the collections that are unchanged.
    changed: Directory,
    is_compressed: bool,
}

opaque!(Rows, RowChanges);

rafted_value::messages! {
    #[derive(Default)]
    struct Directory {
        /// Separates these rows from those of other keys with the same hash, and of earlier values of this key.
        generation: u64,
        /// Identifies the content. Each change draws a new stamp.
        stamp: u64,
        heads: Vec<Head>,
        /// The writes that the table is missing. Each key begins with the id of its collection.
        unwritten: RowBatch,
    }
}

/// Identifies the content of a key's rows, and their place in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) generation: u64,
    stamp: u64,
}

impl Rows {
    /// Opens a collection of the value at `key`. A collection that was never stored is empty.
    pub fn open(&self, context: &Context<'_>, key: &str, name: &str) -> Collection {
        let (Some(directory), Some(head)) = (&self.0, self.heads().iter().find(|head| head.name == name)) else {
            return Collection::default();
        };
        let prefix = rows_prefix(KeyHash::of(key), directory.generation);
        let mut table = context.table().cloned().unwrap_or_default();
        directory.unwritten.write_to(&mut table, &prefix);
        Collection::opened(head, prefix, table)
    }

    /// Keeps the changes of a collection. To delete all rows under a name, store `Collection::default()`.
    pub fn store(&mut self, context: &Context<'_>, name: &str, collection: Collection) -> Result<(), RowError> {
        let Collection { mut head, opened_as, writes, .. } = collection;
        let known = self.heads().iter().find(|known| known.name == name);
        if opened_as.is_some() && opened_as.as_ref() != known {
            return Err(RowError::OpenedElsewhere { name: name.to_owned() });
        }
        if writes.is_empty() && known.map_or(head.is_blank(), |known| *known == head) {
            return Ok(());
        }
        name.clone_into(&mut head.name);
        let directory = self.0.get_or_insert_default();
        directory.stamp = draw_id(context, directory.stamp);
        if directory.heads.is_empty() {
            directory.generation = directory.stamp;
        }
        if opened_as.is_none() {
            head.id = directory.stamp;
        }
        for (key, value) in writes.iter() {
            directory.unwritten.push(&[&head.id.to_be_bytes(), key].concat(), value);
        }
        directory.set_head(head);
        Ok(())
    }

    /// Returns the name, the number of rows and the size in bytes of each collection.
    pub fn collections(&self) -> impl Iterator<Item = (&str, u64, u64)> {
        self.heads().iter().map(|head| (head.name.as_str(), head.len, head.bytes))
    }

    /// Returns the size of all rows, with their keys.
    pub fn bytes(&self) -> u64 {
        self.heads().iter().map(|head| head.bytes).sum()
    }

    /// Returns the changes that were stored since these rows were cloned from `before`. Put them into the command that
    /// [`KeyedValue::decide`](crate::KeyedValue::decide) returns, and apply them with [`Rows::with`].
    pub fn changes_since(self, before: &Self) -> Option<RowChanges> {
        let mut changed = *self.0.filter(|directory| directory.stamp != before.stamp())?;
        changed.heads.retain(|head| !before.heads().contains(head));
        let is_compressed = (COMPRESSED_ABOVE_BYTES..MAX_COMPRESSED_BYTES).contains(&changed.unwritten.0.len());
        if is_compressed {
            changed.unwritten.0 = lz4_flex::compress_prepend_size(&changed.unwritten.0);
        }
        Some(RowChanges { changed, is_compressed })
    }

    /// Returns the rows after the changes. The changes must have been made to exactly these rows.
    #[must_use]
    pub fn with(mut self, RowChanges { changed, is_compressed }: RowChanges) -> Self {
        let Directory { generation, stamp, heads, unwritten: RowBatch(mut writes) } = changed;
        if is_compressed {
            writes = lz4_flex::decompress_size_prepended(&writes).expect("`changes_since` has compressed the bytes");
        }
        let directory = self.0.get_or_insert_default();
        (directory.generation, directory.stamp) = (generation, stamp);
        heads.into_iter().for_each(|head| directory.set_head(head));
        directory.unwritten.0.extend(writes);
        self
    }

    /// Moves the stored changes to a table, and returns them. A shard does this after each command. Call it only to run
    /// commands without a shard, as in a test, and pass the table to [`Context::with_table`].
    pub fn write_to(&mut self, table: &mut Table, key: &str) -> RowBatch {
        let written = self.take_writes();
        written.write_to(table, &self.prefix(KeyHash::of(key)).unwrap_or_default());
        written
    }

    /// Takes the writes that the table is missing.
    pub(crate) fn take_writes(&mut self) -> RowBatch {
        let Some(directory) = &mut self.0 else { return RowBatch::default() };
        let mut written = RowBatch::default();
        // Skip the rows that the same command has cleared or trimmed again.
        for (row, value) in std::mem::take(&mut directory.unwritten).iter() {
            if directory.heads.iter().any(|head| head.covers(row)) {
                written.push(row, value);
            }
        }
        written
    }

    /// Identifies the content of the rows, even after a restore. It is 0 if nothing was ever stored.
    pub fn stamp(&self) -> u64 {
        self.0.as_ref().map_or(0, |directory| directory.stamp)
    }

    /// Reads about `max_bytes` of rows for a backup, beginning at the position `from`. The first position is empty.
    /// Also returns the position of the next page.
    pub fn page(&self, context: &Context<'_>, key: &str, from: &[u8], max_bytes: usize) -> (RowBatch, Option<Vec<u8>>) {
        let (Some(table), Some(prefix)) = (context.table(), self.prefix(KeyHash::of(key))) else {
            return Default::default();
        };
        let mut ranges = self.ranges(KeyHash::of(key));
        ranges.sort_unstable();
        let (from, mut page) = ([&prefix, from].concat(), RowBatch::default());
        for (key, value) in ranges.iter().flat_map(|(start, end)| table.range(start.max(&from), end)) {
            if page.0.len() >= max_bytes {
                return (page, Some(key[prefix.len()..].to_vec()));
            }
            page.push(&key[prefix.len()..], Some(&value));
        }
        (page, None)
    }

    /// Returns a copy for a backup. If the rows have at most `max_bytes`, the copy contains them.
    #[must_use]
    pub fn saved(&self, context: &Context<'_>, key: &str, max_bytes: u64) -> Self {
        let mut saved = self.clone();
        if let Some(directory) = saved.0.as_mut().filter(|_| self.memory_bytes() <= max_bytes) {
            directory.unwritten = self.page(context, key, &[], usize::MAX).0;
        }
        saved
    }

    /// Returns how many rows a copy from [`Rows::saved`] is missing. They must be saved in pages.
    pub fn missing(&self) -> u64 {
        self.0.as_ref().filter(|directory| directory.unwritten.is_empty()).map_or(0, |_| self.count())
    }

    /// Prepares a copy from [`Rows::saved`] to be stored. Returns `None` unless all its missing rows were staged with
    /// [`Keyspace::stage_rows`](crate::Keyspace::stage_rows). A command can thus take over the rows of another key or
    /// cluster.
    pub fn restored(mut self, context: &Context<'_>, key: &str) -> Option<Self> {
        let generation = match self.missing() {
            0 => draw_id(context, 0),
            count => {
                let staged = context.table()?.get(&Staged::key(KeyHash::of(key), self.stamp()))?;
                Staged::read(&staged).filter(|staged| staged.count == count)?.generation
            }
        };
        self.0.iter_mut().for_each(|directory| directory.generation = generation);
        Some(self)
    }

    /// Returns the memory that all rows need while they are not on the disk, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.bytes() + self.count() * OVERHEAD_BYTES_PER_ROW
    }

    /// Returns a copy, and moves the writes to that copy.
    pub(crate) fn take_unwritten(&mut self) -> Self {
        Self(self.0.as_deref_mut().map(|directory| {
            let unwritten = std::mem::take(&mut directory.unwritten);
            Box::new(Directory { unwritten, ..directory.clone() })
        }))
    }

    pub(crate) fn identity(&self) -> Option<Identity> {
        Some(Identity { generation: self.generation()?, stamp: self.stamp() })
    }

    /// Distinguishes these rows from the key's other ones. Unlike the [stamp](Rows::stamp), it stays the same when they
    /// change. It is `None` if nothing was ever stored.
    pub fn generation(&self) -> Option<u64> {
        self.0.as_ref().map(|directory| directory.generation)
    }

    /// Returns the prefix that all these rows have in the table.
    pub(crate) fn prefix(&self, hash: KeyHash) -> Option<Vec<u8>> {
        Some(rows_prefix(hash, self.generation()?))
    }

    /// Returns the start and the end of each collection in the table.
    pub(crate) fn ranges(&self, hash: KeyHash) -> Vec<(Vec<u8>, Vec<u8>)> {
        let prefix = self.prefix(hash).unwrap_or_default();
        self.heads().iter().map(|head| head.range(&prefix)).collect()
    }

    /// Returns the ranges of the table that hold only garbage once these rows have replaced `before`.
    pub(crate) fn garbage_since(&self, before: &Self, hash: KeyHash) -> Vec<(Vec<u8>, Vec<u8>)> {
        let Some(prefix) = before.prefix(hash) else { return Vec::new() };
        if self.generation() != before.generation() {
            let end = after_prefix(&prefix);
            return vec![(prefix, end)];
        }
        let garbage = |old: &Head| match self.heads().iter().find(|new| new.id == old.id) {
            None => Some(old.range(&prefix)),
            Some(new) => (new.floor != old.floor).then(|| (old.range(&prefix).0, new.range(&prefix).0)),
        };
        before.heads().iter().filter_map(garbage).collect()
    }

    pub(crate) fn count(&self) -> u64 {
        self.heads().iter().map(|head| head.len).sum()
    }

    fn heads(&self) -> &[Head] {
        self.0.as_ref().map_or(&[], |directory| &directory.heads)
    }
}

impl Directory {
    fn set_head(&mut self, head: Head) {
        match self.heads.iter_mut().find(|known| known.name == head.name) {
            Some(known) => *known = head,
            None => self.heads.push(head),
        }
    }
}

impl RowChanges {
    /// The approximate size in a log entry.
    pub fn bytes(&self) -> usize {
        self.changed.unwritten.0.len() + self.changed.heads.len() * size_of::<Head>()
    }

    /// Returns how much the changes add to [`Rows::memory_bytes`]. The result is negative if the rows shrink.
    pub fn growth_bytes(&self, rows: &Rows) -> i64 {
        let size = |head: &Head| head.bytes + head.len * OVERHEAD_BYTES_PER_ROW;
        let replaced = rows.heads().iter().filter(|old| self.changed.heads.iter().any(|new| new.name == old.name));
        self.changed.heads.iter().map(size).sum::<u64>() as i64 - replaced.map(size).sum::<u64>() as i64
    }
}

/// Joins the staged parts of a large value, whose fingerprint is `stamp`. Returns `None` unless all have arrived.
pub fn staged_value(table: &Table, key: &str, stamp: u64) -> Option<Vec<u8>> {
    let (hash, mut bytes) = (KeyHash::of(key), Vec::new());
    let prefix = rows_prefix(hash, Staged::read(&table.get(&Staged::key(hash, stamp))?)?.generation);
    table.range(&prefix, &after_prefix(&prefix)).for_each(|(_, part)| bytes.extend_from_slice(&part));
    (fingerprint(&bytes) == stamp).then_some(bytes)
}

/// Returns a new id, which is never 0. Replicas draw the same ids, so the calculation must never change.
pub(crate) fn draw_id(context: &Context<'_>, previous: u64) -> u64 {
    fingerprint([context.table_seed(), previous].map(u64::to_le_bytes).as_flattened()).max(1)
}
