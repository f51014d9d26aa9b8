//! An ordered map of bytes, in which a value keeps data that grows without a limit. A clone costs the same for one row
//! and for a million, and later changes do not affect it.
//!
//! A table has two layers: its recent *changes* in memory, and optionally a *base* in files (`storage/tables.rs`).
//! Reads return no errors. If the base cannot be read, a read finds nothing, and marks the replica as damaged. The
//! replica then discards the result of the command or query.

mod gaps;
mod overlay;

use std::any::Any;
use std::fmt;
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use self::gaps::{GapCache, Gaps, Parts};
use self::overlay::Overlay;

/// All keys are below this one.
pub(crate) const END: &[u8] = &[u8::MAX];

/// The memory that a change needs in addition to its key and value.
const OVERHEAD_BYTES_PER_CHANGE: u64 = 110;

/// A table may use this much memory for each of its two sets of gaps, even if its share of the node's memory is less.
const MIN_GAP_BYTES: u64 = 64 << 10;

/// [`Table::queue`] may exceed the memory for gaps by this much, so that its few gaps do not replace each other.
const QUEUE_GAP_BYTES: u64 = 64 << 10;

/// Stepping over this many deleted rows is assumed to cost more than a seek in the files.
const LONG_GAP_ROWS: usize = 32;

/// A key or a value.
type Shared = Arc<[u8]>;

/// The rows that were written to files up to one moment.
pub(crate) trait Base: Any + Send + Sync {
    fn get(&self, key: &[u8]) -> Option<Shared>;
    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = (Shared, Shared)> + '_>;
    /// Marks the replica as damaged.
    fn fail(&self, reason: &dyn fmt::Display);
    /// Returns the table's share of the node's memory for gaps.
    fn gap_bytes(&self) -> u64 {
        0
    }
    /// Whether scans continue after damage. A gap would then hide that damage from later reads.
    fn omits_damaged_rows(&self) -> bool {
        false
    }
}

/// Rows, sorted by their keys. No key may begin with the byte 255.
#[derive(Clone, Default)]
pub struct Table {
    /// `None` hides a row of the base.
    changes: OrdMap<Shared, Option<Shared>>,
    base: Option<Arc<dyn Base>>,
    change_bytes: u64,
    /// An estimate of the space in the files that the changes free.
    freed_bytes: u64,
    gaps: GapCache,
}

/// The result of [`Value::tidy_table`](crate::Value::tidy_table).
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Tidied {
    /// How much memory the value could still free by moving data to its table.
    pub movable_bytes: u64,
    /// Whether other work is left for the next call.
    pub has_more: bool,
    /// Whether the value still has deleted data, which later commands will remove. Only a scrub reads this.
    pub has_garbage: bool,
}

impl Table {
    /// Whether the table has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows().next().is_none()
    }

    /// Whether reads may wait for the disk.
    pub fn has_files(&self) -> bool {
        self.base.is_some()
    }

    /// Returns the value of a row.
    pub fn get(&self, key: &[u8]) -> Option<Shared> {
        self.changes.get(key).map_or_else(|| self.base.as_ref()?.get(key), Clone::clone)
    }

    /// Sets the value of a row. `None` deletes the row. This never reads the disk.
    pub fn write(&mut self, key: &[u8], value: Option<&[u8]>) {
        match value {
            Some(_) => self.fill_gaps(key),
            None => self.note_deleted(key),
        }
        self.set(key.into(), value.map(Arc::from));
    }

    /// Like [`Table::write`] for each row, but a deleted row that has never reached the files leaves no trace. To check
    /// that, this looks up recently written rows in the files. Returns whether the files may have a deleted row.
    pub fn write_all(&mut self, writes: &mut dyn Iterator<Item = (Shared, Option<&[u8]>)>) -> bool {
        let (mut recent, mut frees_files, has_base) = (Vec::new(), false, self.complete_base().is_some());
        for (key, value) in writes {
            if value.is_some() {
                self.fill_gaps(&key);
                self.set(key, value.map(Arc::from));
            } else if self.replace(key.clone(), None).is_some() && has_base {
                recent.push(key);
            } else {
                self.note_deleted(&key);
                frees_files = true;
            }
        }
        for key in recent {
            // A later write may have added the row again.
            if !matches!(self.changes.get(&key), Some(None)) {
                continue;
            }
            if self.complete_base().is_some_and(|base| base.get(&key).is_none()) {
                // If a running flush has the row, `rebased` deletes it from the new base.
                self.changes.remove(&key);
                self.change_bytes -= key.len() as u64 + OVERHEAD_BYTES_PER_CHANGE;
            } else {
                self.note_deleted(&key);
                frees_files = true;
            }
        }
        frees_files
    }

    /// Reports the size of deleted values. The files are compacted once much of their content is deleted.
    pub fn note_freed(&mut self, bytes: u64) {
        if self.base.is_some() {
            self.freed_bytes += bytes;
        }
    }

    /// Returns the rows from `start` up to, but not including, `end`.
    pub fn range(&self, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = (Shared, Shared)> + use<'_> {
        let gaps = self.gaps.lock();
        let (after_gap, before_gap) = (gaps.all.end_of(start), gaps.all.start_of(end));
        let (start, end) = (after_gap.as_deref().unwrap_or(start), before_gap.as_deref().unwrap_or(end));
        let parts = gaps.long.overlaps(start, end).then(|| gaps.long.parts(start, end));
        drop(gaps);
        // Most ranges have only one part, and need no copies of their bounds.
        let whole = (parts.is_none() && start < end).then(|| self.scan(start, end));
        whole.into_iter().flatten().chain(parts.map(|parts| self.scan_parts(parts)).into_iter().flatten())
    }

    /// Like [`Table::range`], for a range that is polled, or whose rows are deleted from the front. The table remembers
    /// where the first row is, so that later reads skip the deleted rows.
    pub fn queue(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = (Shared, Shared)> + use<'_> {
        let mut rows = self.range(start, end).peekable();
        if self.base.is_some() {
            let first = rows.peek().map_or(end, |(first, _)| first);
            self.gaps.lock().all.add(start, first, self.max_gap_bytes() + QUEUE_GAP_BYTES);
        }
        rows
    }

    /// Finds the rows before and after a deleted `key`, so that later reads skip all deleted rows between them. The
    /// search stays between `start` and `end`, and may read the disk. If the row exists, nothing happens.
    pub fn find_gap(&self, key: &[u8], start: &[u8], end: &[u8]) {
        if self.complete_base().is_none() || key < start || key >= end {
            return;
        }
        let (after_key, mut gaps) = ([key, &[0]].concat(), self.gaps.lock());
        if let Some(first) = gaps.long.start_of(&after_key).filter(|_| gaps.long.covers(key, &after_key)) {
            return gaps.note_deletion(&first, key);
        }
        drop(gaps);
        if self.get(key).is_some() {
            return;
        }
        let rows = |start: &[u8], end: &[u8]| {
            let parts = self.gaps.lock().all.parts(start, end);
            self.scan_parts(parts)
        };
        let after_previous = rows(start, key).next_back().map(|(previous, _)| [&previous[..], &[0]].concat());
        let next = rows(key, end).next().map(|(next, _)| next);
        let (start, end) = (after_previous.as_deref().unwrap_or(start), next.as_deref().unwrap_or(end));
        // The files do not report their deleted rows, so only those in memory are counted.
        let is_long = self.changes.range::<_, [u8]>((Included(start), Excluded(end))).nth(LONG_GAP_ROWS - 1).is_some();
        let (max_bytes, mut gaps) = (self.max_gap_bytes(), self.gaps.lock());
        gaps.all.add(start, end, max_bytes);
        if is_long || gaps.long.overlaps(start, end) {
            gaps.long.add(start, end, max_bytes);
            gaps.note_deletion(start, key);
        }
    }

    /// Whether this key is directly beside many deleted rows that scans skip. This never reads the disk.
    pub fn borders_long_gap(&self, key: &[u8]) -> bool {
        let gaps = self.gaps.lock();
        gaps.long.start_of(key).is_some() || gaps.long.end_of(&[key, &[0]].concat()).is_some()
    }

    /// Whether [`Table::queue`] has found this range empty. This never reads the disk.
    pub fn is_known_empty(&self, start: &[u8], end: &[u8]) -> bool {
        self.gaps.lock().all.covers(start, end)
    }

    /// Reports that all rows from `start` up to `end` were just deleted, so that [`Table::queue`] need not read them
    /// from the files again. The range must have no rows.
    pub fn note_empty(&mut self, start: &[u8], end: &[u8]) {
        debug_assert!(self.range(start, end).next().is_none(), "the range has rows");
        if self.complete_base().is_some() {
            self.gaps.lock().all.add(start, end, self.max_gap_bytes() + QUEUE_GAP_BYTES);
        }
    }

    /// Returns all rows.
    pub fn rows(&self) -> impl Iterator<Item = (Shared, Shared)> + use<'_> {
        self.range(&[], END)
    }

    /// Returns the memory that the table needs.
    pub fn memory_bytes(&self) -> u64 {
        self.change_bytes
    }

    /// Reports that a row has invalid content. This stops the replica, or panics if the table has no files.
    pub fn fail(&self, reason: &dyn fmt::Display) {
        self.base.as_ref().map_or_else(|| panic!("{reason}"), |base| base.fail(reason));
    }

    pub(crate) fn on(base: Arc<dyn Base>) -> Self {
        Self { base: Some(base), ..Self::default() }
    }

    pub(crate) fn base<B: Base>(&self) -> Option<&B> {
        (self.base.as_deref()? as &dyn Any).downcast_ref()
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = (Shared, Option<Shared>)> + use<'_> {
        self.changes.iter().map(|(key, value)| (key.clone(), value.clone()))
    }

    /// Returns the start and the end of the long gaps, until their keys have `max_bytes`.
    pub(crate) fn long_gaps(&self, max_bytes: usize) -> Vec<(Shared, Shared)> {
        let (gaps, mut bytes) = (self.gaps.lock().long.clone(), 0);
        Vec::from_iter(gaps.iter().take_while(|(start, end)| {
            bytes += start.len() + end.len();
            bytes <= max_bytes
        }))
    }

    /// Adds one of the [`Table::long_gaps`] of a table with the same rows.
    pub(crate) fn add_long_gap(&self, start: &[u8], end: &[u8]) {
        let (max_bytes, mut gaps) = (self.max_gap_bytes(), self.gaps.lock());
        gaps.add_long(start, end, max_bytes);
        gaps.note_restored(start, end);
    }

    /// A scrub must call this, because the ends of gaps may be keys of erased rows, and snapshots would keep them.
    pub(crate) fn forget_long_gaps(&self) {
        self.gaps.lock().long = Gaps::default();
    }

    pub(crate) fn freed_bytes(&self) -> u64 {
        self.freed_bytes
    }

    /// Returns the same rows on a new base, which has the rows of the earlier clone `flushed`. Returns `None` if the
    /// value has replaced its table since that clone.
    ///
    /// This must run after each flush, before the next snapshot. The changes are valid only on their own base, because
    /// they may omit the deletion of a row that the flush has written.
    pub(crate) fn rebased(&self, flushed: &Self, base: Arc<dyn Base>) -> Option<Self> {
        let address = |table: &Self| table.base.as_ref().map(|base| Arc::as_ptr(base).cast::<()>());
        if address(self) != address(flushed) {
            return None;
        }
        let freed_bytes = self.freed_bytes.saturating_sub(flushed.freed_bytes);
        let mut next = Self { freed_bytes, gaps: self.gaps.clone(), ..Self::on(base) };
        for difference in flushed.changes.diff(&self.changes) {
            match difference {
                DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => {
                    next.set(key.clone(), value.clone());
                }
                DiffItem::Remove(key, value) => {
                    next.set(key.clone(), None);
                    next.note_deleted(key);
                    next.note_freed(value.as_ref().map_or(0, |value| value.len() as u64));
                }
            }
        }
        Some(next)
    }

    /// Stores a change, without regard to the gaps.
    pub(crate) fn set(&mut self, key: Shared, value: Option<Shared>) {
        self.replace(key, value);
    }

    /// Like [`Table::set`]. Returns the value that the row had among the changes.
    fn replace(&mut self, key: Shared, value: Option<Shared>) -> Option<Shared> {
        let fixed = key.len() as u64 + OVERHEAD_BYTES_PER_CHANGE;
        let size = |value: &Option<Shared>| fixed + value.as_ref().map_or(0, |value| value.len() as u64);
        let old = if value.is_none() && self.base.is_none() {
            self.changes.remove(&key)
        } else {
            self.change_bytes += size(&value);
            self.changes.insert(key, value)
        };
        self.change_bytes -= old.as_ref().map_or(0, size);
        old.flatten()
    }

    /// Takes a new row out of the gaps.
    fn fill_gaps(&mut self, key: &[u8]) {
        if let Some(end) = self.gaps.fill(key) {
            self.gaps.lock().add_long(&[key, &[0]].concat(), &end, self.max_gap_bytes());
        }
    }

    /// Returns the base, if a row that it does not return is certainly absent.
    fn complete_base(&self) -> Option<&Arc<dyn Base>> {
        self.base.as_ref().filter(|base| !base.omits_damaged_rows())
    }

    /// The files must store a deleted key twice until they are compacted.
    fn note_deleted(&mut self, key: &[u8]) {
        self.note_freed(2 * key.len() as u64);
    }

    /// Reads a range without regard to the gaps. `start` must be below `end`.
    fn scan(&self, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = (Shared, Shared)> + use<'_> {
        let changes = self.changes.range::<_, [u8]>((Included(start), Excluded(end)));
        let base = self.base.as_ref().map(|base| base.range(start, end));
        Overlay::new(changes.map(|(key, value)| (key.clone(), value.clone())), base.into_iter().flatten())
    }

    fn scan_parts(&self, parts: Parts) -> Box<dyn DoubleEndedIterator<Item = (Shared, Shared)> + '_> {
        Box::new(parts.flat_map(move |(start, end)| self.scan(&start, &end)))
    }

    /// Returns the limit for each of the two sets of gaps.
    fn max_gap_bytes(&self) -> u64 {
        self.base.as_ref().map_or(0, |base| base.gap_bytes() / 2).max(MIN_GAP_BYTES)
    }
}

impl PartialEq for Table {
    fn eq(&self, other: &Self) -> bool {
        self.rows().eq(other.rows())
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("changes", &self.changes).field("has_base", &self.base.is_some()).finish()
    }
}

#[cfg(test)]
mod tests;
