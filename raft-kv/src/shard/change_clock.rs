//! Records when the keys of a shard last changed, so that a client that watches the keys reads only the changed cells
//! (`changed_cells.rs`). A *cell* is a group of keys with adjacent hashes. The records are in memory only, and no
//! command depends on them. A *command index* is the result of `Context::index`, which rises with each command.

use rafted_value::Context;

/// The position in the log of the last command that this replica has run.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ChangeClock {
    /// The term of the command; `None` if the replica has run no command since it started or installed a snapshot.
    term: Option<u64>,
    index: u64,
    /// A reader whose copy is older than this command index must read all cells again.
    all_changed_at: u64,
}

rafted_value::messages! {
    /// The point in a shard's history at which a reader has read the keys.
    #[derive(Copy, Eq)]
    pub struct ReadAt {
        /// The number of the shard. Command indexes of different shards cannot be compared.
        shard: u64,
        term: Option<u64>,
        index: u64,
    }
}

impl ChangeClock {
    /// Moves the clock to the command that is about to run.
    pub(super) fn advance(&mut self, context: &Context<'_>) {
        self.index = context.index();
        // Before its first command, a replica does not know when its cells changed. So mark all cells as changed. Do
        // the same in each new Raft term, because a new term may reuse earlier command indexes. That happens when a
        // group is recovered after losing its majority.
        if self.term.replace(context.term()) != Some(context.term()) {
            self.mark_all();
        }
    }

    /// Returns the index of the current command.
    pub(super) fn index(self) -> u64 {
        self.index
    }

    /// Records that the current command may have changed any cell.
    pub(super) fn mark_all(&mut self) {
        self.all_changed_at = self.index;
    }

    /// Returns the point at which a query reads the keys.
    pub(super) fn now(self, shard: u64, context: &Context<'_>) -> ReadAt {
        ReadAt { shard, term: self.term, index: if self.term.is_some() { self.index } else { context.index() } }
    }

    /// Returns the command index up to which a reader knows all changes. `then` is the point at which the reader last
    /// read the keys. Returns `None` if the reader must read all cells again.
    pub(super) fn known_index(self, then: ReadAt, now: ReadAt) -> Option<u64> {
        let is_same_history = (then.shard, then.term) == (now.shard, now.term) && self.term.is_some();
        let is_recorded = is_same_history && (self.all_changed_at..=self.index).contains(&then.index);
        (then == now || is_recorded).then_some(then.index)
    }
}
