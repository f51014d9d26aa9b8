//! Lower bounds and planted bugs for the simulation of all layers (feature `test-switches`).

use std::cell::Cell;

/// With [`TestSwitch::ShortPages`], a shard's page has at most this many entries.
const SHORT_PAGE_ENTRIES: usize = 8;

thread_local! {
    /// One bit for each switch.
    static ENABLED: Cell<u8> = const { Cell::new(0) };
}

/// A change of behaviour that no interface can inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TestSwitch {
    /// A shard's page of an index ends after a few entries, or at the first entry that it skips.
    ShortPages,
    /// An aborted move is retried without a backoff.
    NoAbortBackoff,
    /// A bug: a shard also returns the entries of keys that another shard serves.
    ReturnStrays,
    /// A bug: the merge of the shards' pages ignores an unfinished page that is empty.
    IgnoreEmptyPages,
}

impl TestSwitch {
    /// Enables the switch in all simulated nodes and clients of this thread.
    pub fn enable(self) {
        ENABLED.set(ENABLED.get() | (1 << self as u8));
    }

    pub(crate) fn is_enabled(self) -> bool {
        ENABLED.get() & (1 << self as u8) != 0
    }
}

pub(crate) fn ends_page(entries: usize, examined: usize) -> bool {
    TestSwitch::ShortPages.is_enabled() && (examined > entries || entries >= SHORT_PAGE_ENTRIES)
}
