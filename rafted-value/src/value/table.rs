//! An ordered map of bytes, in which a value keeps data that grows without a limit. A clone costs the same for one row
//! and for a million, and later changes do not affect it.

use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use imbl::OrdMap;

/// Rows, sorted by their keys.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Table {
    rows: OrdMap<Arc<[u8]>, Arc<[u8]>>,
}

impl Table {
    /// Whether the table has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the value of a row.
    pub fn get(&self, key: &[u8]) -> Option<Arc<[u8]>> {
        self.rows.get(key).cloned()
    }

    /// Sets the value of a row. `None` deletes the row.
    pub fn write(&mut self, key: &[u8], value: Option<&[u8]>) {
        match value {
            Some(value) => self.rows.insert(key.into(), value.into()),
            None => self.rows.remove(key),
        };
    }

    /// Returns the rows from `start` up to, but not including, `end`.
    pub fn range(&self, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = (Arc<[u8]>, Arc<[u8]>)> + use<'_> {
        let rows = (start < end).then(|| self.rows.range::<_, [u8]>((Included(start), Excluded(end))));
        rows.into_iter().flatten().map(|(key, value)| (key.clone(), value.clone()))
    }
}
