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

use self::gaps::Gaps;
use self::overlay::Overlay;

/// All keys are below this one.
pub(crate) const END: &[u8] = &[u8::MAX];

/// The memory that a change needs in addition to its key and value.
const OVERHEAD_BYTES_PER_CHANGE: u64 = 110;

/// A key or a value.
type Shared = Arc<[u8]>;

/// The rows that were written to files up to one moment.
pub(crate) trait Base: Any + Send + Sync {
    fn get(&self, key: &[u8]) -> Option<Shared>;
    fn range(&self, start: &[u8], end: &[u8]) -> Box<dyn DoubleEndedIterator<Item = (Shared, Shared)> + '_>;
    /// Marks the replica as damaged.
    fn fail(&self, reason: &dyn fmt::Display);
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
    gaps: Gaps,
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
            Some(_) => self.gaps.fill(key),
            // The files must store the key twice until they are compacted.
            None => self.note_freed(2 * key.len() as u64),
        }
        self.set(key.into(), value.map(Arc::from));
    }

    /// Reports the size of deleted values. The files are compacted once much of their content is deleted.
    pub fn note_freed(&mut self, bytes: u64) {
        if self.base.is_some() {
            self.freed_bytes += bytes;
        }
    }

    /// Returns the rows from `start` up to, but not including, `end`.
    pub fn range(&self, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = (Shared, Shared)> + use<'_> {
        let after_gap = self.gaps.end_of(start);
        let start = after_gap.as_deref().unwrap_or(start);
        let rows = (start < end).then(|| {
            let changes = self.changes.range::<_, [u8]>((Included(start), Excluded(end)));
            let base = self.base.as_ref().map(|base| base.range(start, end));
            Overlay::new(changes.map(|(key, value)| (key.clone(), value.clone())), base.into_iter().flatten())
        });
        rows.into_iter().flatten()
    }

    /// Like [`Table::range`], for a range that is polled, or whose rows are deleted from the front. The table remembers
    /// where the first row is, so that later reads skip the deleted rows.
    pub fn queue(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = (Shared, Shared)> + use<'_> {
        let mut rows = self.range(start, end).peekable();
        if self.base.is_some() {
            self.gaps.add(start, rows.peek().map_or(end, |(first, _)| first));
        }
        rows
    }

    /// Whether [`Table::queue`] has found this range empty. This never reads the disk.
    pub fn is_known_empty(&self, start: &[u8], end: &[u8]) -> bool {
        self.gaps.end_of(start).is_some_and(|known| *known >= *end)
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

    pub(crate) fn freed_bytes(&self) -> u64 {
        self.freed_bytes
    }

    /// Returns the same rows on a new base, which has the rows of the earlier clone `flushed`. Returns `None` if the
    /// value has replaced its table since that clone.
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
                DiffItem::Remove(key, _) => next.set(key.clone(), None),
            }
        }
        Some(next)
    }

    /// Stores a change, without regard to the gaps.
    pub(crate) fn set(&mut self, key: Shared, value: Option<Shared>) {
        let fixed = key.len() as u64 + OVERHEAD_BYTES_PER_CHANGE;
        let size = |value: &Option<Shared>| fixed + value.as_ref().map_or(0, |value| value.len() as u64);
        let old = if value.is_none() && self.base.is_none() {
            self.changes.remove(&key)
        } else {
            self.change_bytes += size(&value);
            self.changes.insert(key, value)
        };
        self.change_bytes -= old.as_ref().map_or(0, size);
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
