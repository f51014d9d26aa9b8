//! Ends the idempotency keys of a deleted quota. Shards store only hashes of keys, so they cannot delete those of one
//! quota. Instead, the next quota with that name gets a *key scope*: a number that senders hash into each key.
//!
//! Unlike an incarnation, a scope is saved in backups, so that restored keys still match. All other quotas have the
//! scope 0, which leaves keys as they are. A new scope is the time of the deletion, in ms.

use std::collections::BTreeMap;

use raft_kv::fingerprint;
use raft_kv::limits::MAX_KEPT_FOR;
use rafted_value::Context;

use super::{QuotaGroup, QuotaGroupAnswer, QuotaGroupReply, millis};
use crate::forms::KEY_SCOPES_SINCE;

/// One in this many deletions drops the scopes that no quota needs any more.
const CLEANED_EVERY: usize = 256;

rafted_value::messages! {
    /// The scopes other than 0.
    #[derive(Default)]
    pub(crate) struct KeyScopes {
        in_use: BTreeMap<String, u64>,
        /// The scopes of future quotas, by the hash of their name.
        waiting: BTreeMap<u64, u64>,
    }
}

impl KeyScopes {
    pub(super) fn of(&self, quota: &str) -> u64 {
        self.in_use.get(quota).copied().unwrap_or(0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_use.is_empty() && self.waiting.is_empty()
    }

    /// Gives a quota the scope that is waiting for it, if any.
    pub(super) fn assign(&mut self, quota: &str) {
        if let Some(scope) = self.waiting.remove(&fingerprint(quota.as_bytes())) {
            self.in_use.insert(quota.to_owned(), scope);
        }
    }

    /// Must be called when a quota is deleted.
    pub(super) fn retire(&mut self, quota: &str, context: &Context<'_>) {
        let (earlier, now) = (self.in_use.remove(quota).unwrap_or(0), context.log_time().as_millis());
        if context.written_version() < Some(KEY_SCOPES_SINCE) && earlier == 0 {
            return;
        }
        self.waiting.insert(fingerprint(quota.as_bytes()), now.max(earlier.saturating_add(1)));
        if self.waiting.len().is_multiple_of(CLEANED_EVERY) {
            // The factor allows for the clocks of shards.
            self.waiting.retain(|_, deleted| now.saturating_sub(*deleted) <= 2 * millis(MAX_KEPT_FOR));
        }
    }
}

impl QuotaGroup {
    /// Sets the scope of a quota from a backup. The quota need not exist yet.
    pub(super) fn restore_key_scope(&mut self, quota: &str, scope: u64) -> QuotaGroupReply {
        let (earlier, name) = (self.key_scopes.in_use.remove(quota).unwrap_or(0), fingerprint(quota.as_bytes()));
        self.key_scopes.waiting.remove(&name);
        self.key_scopes.waiting.extend((scope != 0).then_some((name, scope)));
        if self.incarnation(quota).is_some() {
            self.key_scopes.assign(quota);
            if earlier != scope {
                self.term_changes.record(quota);
            }
        }
        QuotaGroupReply::Done
    }

    /// Answers `GetSized` for a quota whose scope is not 0.
    pub(super) fn scoped_answer(&self, quota: &str) -> QuotaGroupAnswer {
        let Some(entry) = self.sized_entry(quota) else { return QuotaGroupAnswer::Sized(None) };
        let (key_scope, is_blocked) = (entry.key_scope, self.restores().blocks_clients());
        QuotaGroupAnswer::Scoped(Box::new((entry, key_scope, is_blocked)))
    }
}

#[cfg(test)]
mod tests {
    use rafted_value::{LogTime, Value as _};

    use super::*;
    use crate::quotas::state::QuotaGroupCommand;

    #[test]
    fn only_a_name_that_is_used_again_gets_a_scope_and_a_restore_sets_it() {
        let mut group = QuotaGroup::first();
        let mut run = |version: u32, commands: &[&QuotaGroupCommand]| {
            let context = Context::new(LogTime::from_millis(1_000), 1, None).with_version(version);
            for command in commands {
                group.command_in(&context, (*command).clone());
            }
            group.key_scopes.of("a")
        };
        let put = QuotaGroupCommand::Put { quota: "a".into(), limit: None, rate: None };
        let delete = QuotaGroupCommand::Delete { quota: "a".into() };
        let restore = |scope| QuotaGroupCommand::RestoreKeyScope(Box::new(("a".into(), scope)));
        assert_eq!(run(KEY_SCOPES_SINCE - 1, &[&put, &delete, &put]), 0, "old logs keep their result");
        assert_eq!(run(KEY_SCOPES_SINCE, &[&put]), 0);
        assert_eq!(run(KEY_SCOPES_SINCE, &[&delete, &delete, &put, &put]), 1_000);
        assert_eq!(run(KEY_SCOPES_SINCE, &[&delete, &put]), 1_001);
        assert_eq!(run(KEY_SCOPES_SINCE, &[&delete, &restore(0), &put]), 0);
        assert_eq!(run(KEY_SCOPES_SINCE, &[&delete, &restore(7), &put]), 7);
        assert_eq!(run(KEY_SCOPES_SINCE, &[&restore(8)]), 8);
    }
}
