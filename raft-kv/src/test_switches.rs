//! Lower bounds and planted bugs for the simulation of all layers (feature `test-switches`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// With [`TestSwitch::ShortPages`], a shard's page has at most this many entries.
const SHORT_PAGE_ENTRIES: usize = 8;

thread_local! {
    /// One bit for each switch.
    static ENABLED: Cell<u16> = const { Cell::new(0) };
    /// The replay rules that an entry on this thread has lacked, and whether each is forced.
    static RULES: RefCell<BTreeMap<&'static str, bool>> = RefCell::default();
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
    /// A bug: a replica checks only that it serves the first key of a hop.
    CheckFirstKey,
    /// A bug: an unlock runs its command with the present log time.
    UnlockAtPresentTime,
    /// A bug: a command that only finishes earlier work passes a lock.
    FinishPastLocks,
    /// A bug: a later step keeps its slow result for the next run, in which its command may differ.
    KeepLateSteps,
    /// A bug: a trial has the local side effects of a real run.
    PublishTrials,
    /// A bug: a driver drops its locks after a hop's timeout.
    UnlockAfterTimeout,
    /// A bug: a driver unlocks the root's shard before the others.
    UnlockRootFirst,
    /// A bug: a driver reports a failure although it has lost a lock.
    IgnoreLostLocks,
}

impl TestSwitch {
    /// Enables the switch in all simulated nodes and clients of this thread.
    pub fn enable(self) {
        ENABLED.set(ENABLED.get() | (1 << self as u8));
    }

    /// Returns the replay rules that an entry on this thread has lacked. The oldest entries lack all of them.
    pub fn rules() -> Vec<&'static str> {
        RULES.with_borrow(|rules| rules.keys().copied().collect())
    }

    /// Sets whether old entries on this thread get the new behaviour of a replay rule.
    pub fn force_rule(rule: &'static str, is_forced: bool) {
        RULES.with_borrow_mut(|rules| rules.insert(rule, is_forced));
    }

    /// Whether a replay rule is forced. This also adds the rule to [`TestSwitch::rules`].
    pub fn is_forced(rule: &'static str) -> bool {
        RULES.with_borrow_mut(|rules| *rules.entry(rule).or_default())
    }

    pub(crate) fn is_enabled(self) -> bool {
        ENABLED.get() & (1 << self as u8) != 0
    }
}

/// Whether an old entry gets the new behaviour of a replay rule (`shard/rules.rs`).
#[doc(hidden)]
#[macro_export]
macro_rules! is_rule_forced {
    ($rule:ident) => {
        $crate::TestSwitch::is_forced(stringify!($rule))
    };
}

pub(crate) fn ends_page(entries: usize, examined: usize) -> bool {
    TestSwitch::ShortPages.is_enabled() && (examined > entries || entries >= SHORT_PAGE_ENTRIES)
}
