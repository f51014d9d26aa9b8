//! Answers which quotas existed at an earlier moment, and with which limits, so that a backup can read them as of its
//! checkpoint. Each replica remembers the quotas as they were before their recent changes. Like a shard's copy for a
//! checkpoint, this list is in memory only, and no command depends on it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;

use rafted_value::Context;

use super::{QuotaGroup, QuotaGroupCommand, SizedEntry};

/// The number of deletions and changes of limits that a replica remembers. After more, a backup must begin again.
const MAX_REMEMBERED: usize = 50_000;

/// The recent changes, as one replica has seen them.
#[derive(Debug, Clone, Default)]
pub(super) struct Past {
    /// The index after which no change is missing. The first command or query after a snapshot sets it.
    since: OnceLock<u64>,
    /// The index of each change, and the quota before it.
    changes: VecDeque<(u64, String, SizedEntry)>,
}

/// Replicas with the same state may remember different parts of the past.
impl PartialEq for Past {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

rafted_value::messages! {
    /// A moment of the quota group.
    #[derive(Copy, Eq)]
    pub struct QuotaMoment {
        /// The position in the group's log.
        pub index: u64,
        /// A quota with a higher incarnation was created later.
        pub last_number: u64,
    }

    /// A query for the quotas of a moment.
    pub(crate) enum PastQuery {
        /// Asks for the present moment, without any quotas.
        Now,
        Named { at: QuotaMoment, names: Vec<String> },
        Page { at: QuotaMoment, after: String, limit: u32 },
    }

    /// The answer to a [`PastQuery`].
    pub(crate) struct PastQuotas {
        pub(crate) at: QuotaMoment,
        /// The incarnations and the limits are those of the moment. The usage may be newer.
        pub(crate) quotas: Vec<(String, SizedEntry)>,
        /// The key scope of each quota.
        pub(crate) key_scopes: Vec<u64>,
    }
}

impl QuotaGroup {
    /// Returns the existing quota that a command may change or delete.
    pub(super) fn affected_by(&self, command: &QuotaGroupCommand) -> Option<(String, SizedEntry)> {
        let quota = match command {
            QuotaGroupCommand::Put { quota, .. } | QuotaGroupCommand::Delete { quota } => quota,
            QuotaGroupCommand::PutAll(limits) => &limits.quota,
            QuotaGroupCommand::RestoreKeyScope(saved) => &saved.0,
            _ => return None,
        };
        Some((quota.clone(), self.sized_entry(quota)?))
    }

    /// Must be called after each command, with the earlier result of [`QuotaGroup::affected_by`].
    pub(super) fn remember(&mut self, context: &Context<'_>, before: Option<(String, SizedEntry)>) {
        self.past.since.get_or_init(|| context.index().saturating_sub(1));
        let Some((quota, before)) = before.filter(|(quota, old)| self.sized_entry(quota).as_ref() != Some(old)) else {
            return;
        };
        if self.past.changes.len() == MAX_REMEMBERED
            && let Some((index, ..)) = self.past.changes.pop_front()
        {
            self.past.since = index.into();
        }
        self.past.changes.push_back((context.index(), quota, before));
    }

    /// Returns `None` if this replica does not know the moment.
    pub(super) fn past_quotas(&self, context: &Context<'_>, query: PastQuery) -> Option<PastQuotas> {
        let since = *self.past.since.get_or_init(|| context.index());
        let at = match query {
            PastQuery::Now => QuotaMoment { index: context.index(), last_number: self.ledger.last_number() },
            PastQuery::Named { at, .. } | PastQuery::Page { at, .. } => at,
        };
        if !(since..=context.index()).contains(&at.index) {
            return None;
        }
        let mut changed = BTreeMap::new();
        for (_, quota, before) in self.past.changes.iter().rev().take_while(|(index, ..)| *index > at.index) {
            changed.insert(quota.as_str(), before);
        }
        let read = |quota: &str| {
            let then = changed.get(quota).map_or_else(|| self.sized_entry(quota), |before| Some((*before).clone()))?;
            (then.entry.incarnation <= at.last_number).then(|| (quota.to_owned(), then))
        };
        let quotas: Vec<(String, SizedEntry)> = match &query {
            PastQuery::Now => Vec::new(),
            PastQuery::Named { names, .. } => names.iter().filter_map(|quota| read(quota)).collect(),
            PastQuery::Page { after, limit, .. } => {
                let limit = *limit as usize;
                let mut page = BTreeMap::from_iter(self.ledger.quotas_after(after).filter_map(read).take(limit));
                page.extend(
                    changed.keys().copied().filter(|quota| *quota > after.as_str()).filter_map(read).take(limit),
                );
                page.into_iter().take(limit).collect()
            }
        };
        let key_scopes = quotas.iter().map(|(_, then)| then.key_scope).collect();
        Some(PastQuotas { at, quotas, key_scopes })
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::{LogTime, Value as _};

    use super::*;

    /// A group, and the index of its last command.
    #[derive(Default)]
    struct World(QuotaGroup, u64);

    impl World {
        fn context(&self) -> Context<'static> {
            Context::new(LogTime::default(), self.1, None)
        }

        fn run(&mut self, command: QuotaGroupCommand) {
            self.1 += 1;
            self.0.command_in(&self.context(), command);
        }

        fn put(&mut self, quota: &str, limit: u64) {
            self.run(QuotaGroupCommand::Put { quota: quota.into(), limit: Some(limit), rate: None });
        }

        fn now(&self) -> QuotaMoment {
            self.0.past_quotas(&self.context(), PastQuery::Now).unwrap().at
        }

        /// Shows each quota as its name, its incarnation and its limit.
        fn show(&self, query: PastQuery) -> Option<String> {
            let show =
                |(name, SizedEntry { entry, .. })| format!("{name}{}:{} ", entry.incarnation, entry.limit.unwrap());
            Some(self.0.past_quotas(&self.context(), query)?.quotas.into_iter().map(show).collect())
        }

        fn page(&self, at: QuotaMoment, after: &str, limit: u32) -> Option<String> {
            self.show(PastQuery::Page { at, after: after.into(), limit })
        }
    }

    #[test]
    fn later_deletions_creations_and_limits_do_not_change_a_moment() {
        let mut world = World::default();
        ["b", "c", "d", "e", "f"].into_iter().for_each(|quota| world.put(quota, 1));
        world.run(QuotaGroupCommand::Delete { quota: "f".into() });
        let at = world.now();
        ["b", "c"].into_iter().for_each(|quota| world.run(QuotaGroupCommand::Delete { quota: quota.into() }));
        for limit in [2, 3] {
            ["a", "c", "d", "f"].into_iter().for_each(|quota| world.put(quota, limit));
        }
        assert_eq!(world.page(at, "", 9).unwrap(), "b1:1 c2:1 d3:1 e4:1 ");
        assert_eq!([world.page(at, "", 1).unwrap(), world.page(at, "b", 2).unwrap()], ["b1:1 ", "c2:1 d3:1 "]);
        let names = Vec::from(["a", "b", "c", "f"].map(String::from));
        assert_eq!(world.show(PastQuery::Named { at, names }).unwrap(), "b1:1 c2:1 ");
        assert_eq!(world.page(world.now(), "", 9).unwrap(), "a6:3 c7:3 d3:3 e4:1 f8:3 ");
    }

    #[test]
    fn a_moment_is_unknown_if_a_change_since_then_may_be_missing() {
        let mut world = World::default();
        world.put("a", 0);
        let first = world.now();
        world.put("a", 1);
        let (second, mut restarted) = (world.now(), World(world.0.clone(), world.1));
        restarted.0.past = Past::default();
        assert_eq!(restarted.page(first, "", 1), None);
        restarted.1 += 5;
        restarted.put("a", 2);
        assert_eq!(restarted.page(second, "", 1).unwrap(), "a1:1 ");
        assert_eq!(world.page(restarted.now(), "", 1), None, "a recovery has lost entries");
        (0..MAX_REMEMBERED as u64).for_each(|limit| world.put("a", 2 + limit));
        assert_eq!((world.page(first, "", 1), world.page(second, "", 1)), (None, Some("a1:1 ".into())));
    }
}
