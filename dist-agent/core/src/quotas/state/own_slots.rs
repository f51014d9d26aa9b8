//! A quota without a limit needs no reservations, so a sender makes its *own slots*. They still expire, because a deleted
//! quota or a new limit must take effect. Their expiry counts from this group's log time at the sender's last poll,
//! which has confirmed the quota's terms. Any later change has at least that log time, so no clock can make an own
//! slot outlast it by more than [`GRANT_LIFETIME`].

use rafted_value::Context;

use super::{GRANT_LIFETIME, QuotaGroup, QuotaGroupAnswer, Revision};
use crate::forms::OWN_SLOTS_SINCE;

impl QuotaGroup {
    pub(super) fn timed_changes(&self, since: Option<Revision>, context: &Context<'_>) -> QuotaGroupAnswer {
        let changes = self.term_changes.since(since, context);
        QuotaGroupAnswer::TimedChanges(Box::new((changes, use_by(context, context.written_version()))))
    }

    /// Keeps the tombstone of a quota that was just deleted until its own slots have expired.
    pub(super) fn await_own_slots(&mut self, incarnation: u64, context: &Context<'_>) {
        if let Some(tombstone) = self.tombstones.get_mut(&incarnation) {
            tombstone.use_by = tombstone.use_by.max(use_by(context, context.version_in_use()));
        }
    }
}

/// The expiry of the newest own slots in ms; 0 if the group's version allows none.
fn use_by(context: &Context<'_>, in_use: Option<u32>) -> u64 {
    if in_use < Some(OWN_SLOTS_SINCE) { 0 } else { context.log_time().saturating_add(GRANT_LIFETIME).as_millis() }
}
