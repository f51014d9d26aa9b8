//! Frees the cells of a finished move in batches, because freeing them all at once would block commands.

use crate::keyed_value::KeyedValue;
use crate::shard::cells::{Cells, SWEPT_AT_ONCE};

#[derive(Debug, Clone)]
pub(crate) struct Discarded<K> {
    /// The removed cells that this replica still has in memory.
    garbage: Vec<Cells<K>>,
    /// The number of removed cells that `Step::Sweep` has yet to free. This count is replicated, but `garbage` is not.
    /// So after a replica has started from a snapshot, `garbage` may hold fewer cells than this count.
    unswept: u64,
}

impl<K: KeyedValue> Discarded<K> {
    pub(crate) fn new(unswept: u64) -> Self {
        Self { garbage: Vec::new(), unswept }
    }

    pub(crate) fn unswept(&self) -> u64 {
        self.unswept
    }

    pub(crate) fn add(&mut self, cells: Cells<K>) {
        self.unswept = self.unswept.saturating_add(cells.count());
        self.garbage.push(cells);
    }

    /// Frees some of the cells.
    pub(crate) fn sweep(&mut self) {
        let mut left = SWEPT_AT_ONCE;
        while let Some(cells) = self.garbage.last_mut() {
            left -= cells.drop_cells(left);
            if left == 0 {
                break;
            }
            self.garbage.pop();
        }
        self.unswept = self.unswept.saturating_sub(SWEPT_AT_ONCE);
    }
}
