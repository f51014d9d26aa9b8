//! Remembers which quotas have recently changed their *terms*: they were deleted, got another rate limit, got or lost
//! their limit on agents, or changed their size at or above their byte limit. With this list, one query confirms all
//! quotas in a process's cache. The list is in memory only, and no command depends on it.

use std::collections::VecDeque;

use rafted_value::Context;

/// The number of changes that a replica remembers. A cache that has missed more must read its quotas again.
const MAX_REMEMBERED: usize = 4_096;

/// The recent changes, as one replica has seen them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct TermChanges {
    /// The Raft term and the index of the command with which the list begins. `None` before the first command.
    origin: Option<(u64, u64)>,
    /// The number of changes since `origin`.
    count: u64,
    names: VecDeque<String>,
}

rafted_value::messages! {
    /// A position in the list of changes. Replicas with the same origin have the same list.
    #[derive(Copy, Eq)]
    pub(crate) struct Revision {
        origin: (u64, u64),
        count: u64,
    }

    /// The changes since a given revision.
    pub(crate) struct ChangedTerms {
        pub(crate) revision: Revision,
        /// The quotas that have changed; `None` if any quota may have changed.
        pub(crate) quotas: Option<Vec<String>>,
    }
}

#[cfg(test)]
impl Revision {
    pub(crate) fn of(count: u64) -> Self {
        Self { origin: (1, 1), count }
    }
}

impl TermChanges {
    /// Must be called before each command. The list begins again in each Raft term, because a group that is recovered
    /// without its majority may have lost changes.
    pub(super) fn advance(&mut self, context: &Context<'_>) {
        if self.origin.is_none_or(|(term, _)| term != context.term()) {
            *self = Self { origin: Some((context.term(), context.index())), ..Self::default() };
        }
    }

    pub(super) fn record(&mut self, quota: &str) {
        if self.names.len() == MAX_REMEMBERED {
            self.names.pop_front();
        }
        self.names.push_back(quota.to_owned());
        self.count += 1;
    }

    /// Makes each cache read all its quotas again.
    pub(super) fn record_all(&mut self) {
        self.names.clear();
        self.count += 1;
    }

    pub(super) fn since(&self, known: Option<Revision>, context: &Context<'_>) -> ChangedTerms {
        // If no command has run since the snapshot, the index identifies the state. No real term is `u64::MAX`.
        let revision = Revision { origin: self.origin.unwrap_or((u64::MAX, context.index())), count: self.count };
        let quotas = known.filter(|known| known.origin == revision.origin).and_then(|known| {
            let missed = usize::try_from(self.count.checked_sub(known.count)?).ok()?;
            Some(self.names.range(self.names.len().checked_sub(missed)?..).cloned().collect())
        });
        ChangedTerms { revision, quotas }
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::LogTime;

    use super::*;

    #[test]
    fn changes_are_listed_only_if_none_can_be_missing() {
        let at = |term, index| Context::new(LogTime::default(), index, None).with_term(term);
        let mut changes = TermChanges::default();
        let restored = Some(changes.since(None, &at(1, 4)).revision);
        assert_eq!(changes.since(restored, &at(1, 4)).quotas, Some(vec![]));
        assert_eq!(changes.since(restored, &at(1, 9)).quotas, None, "another snapshot");
        changes.advance(&at(1, 5));
        changes.record("a");
        assert_eq!(changes.since(restored, &at(1, 5)).quotas, None);
        let known = Some(changes.since(None, &at(1, 5)).revision);
        changes.advance(&at(1, 6));
        changes.record("b");
        assert_eq!(changes.since(known, &at(1, 6)).quotas, Some(vec!["b".to_owned()]));
        let mut elected = changes.clone();
        elected.advance(&at(2, 7));
        assert_eq!(elected.since(known, &at(2, 7)).quotas, None);
        (0..MAX_REMEMBERED).for_each(|_| changes.record("c"));
        assert_eq!(changes.since(known, &at(1, 7)).quotas, None);
    }
}
