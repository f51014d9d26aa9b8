//! The behaviours of the state machine that depend on the forms of a log entry. An entry has the forms of its sender,
//! and every release must give it the same result. So a new behaviour gets a field here, and old entries never see it.

use raft_kv::written_version;
use rafted_value::Context;

use crate::forms::{
    CAUSES_FORMS, CELL, CRONTAB_FORMS, DECLARED_TIMERS_FORMS, EARLY_SLOT_CHECK_FORMS, FORGETTING_FORMS, HISTORY_FORMS,
    IF_EXISTS_FORMS, INDEX_FORMS, KEPT_DELIVERY_IDS_FORMS, LOSSLESS_FORMS, OUTGOING_FORMS, ROWS_FORMS,
};

/// The rules under which a command or timeout runs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    /// A failed timeout is retried instead of dropped.
    pub(crate) retries_timeouts: bool,
    /// The size of a state is limited.
    pub(crate) limits_states: bool,
    /// A command that its handler refuses does not count as run.
    pub(crate) reruns_refusals: bool,
    /// An agent keeps the messages for its listeners.
    pub(crate) keeps_messages: bool,
    /// An agent keeps more dead letters, even after it has ended.
    pub(crate) keeps_letters: bool,
    /// The rules in `dead_letter.rs` apply, and the serial numbers of effects contain a time. Otherwise, each new
    /// letter evicts the oldest one if there is no room.
    pub(crate) is_lossless: bool,
    /// Messages for listeners may be large.
    pub(crate) has_large_messages: bool,
    /// An agent and its feed can have rows, and its effects can have follow-ups.
    pub(crate) has_rows: bool,
    /// A decision can name its reason, and can erase the agent.
    pub(crate) has_histories: bool,
    /// A delivery from a backup keeps its id.
    pub(crate) keeps_delivery_ids: bool,
    /// A timer can have a calendar. It can be declared, and its deliveries can be withdrawn.
    pub(crate) has_declared_timers: bool,
    /// An effect can be limited to an agent that exists.
    pub(crate) has_if_exists: bool,
    /// Deliveries can wait in rows, and only the leader limits them.
    pub(crate) has_backlogs: bool,
    /// A decision can have the terms of indexes.
    pub(crate) has_indexes: bool,
    /// A refusal carries the code of its cause, because the sender can read it.
    pub(crate) sends_causes: bool,
    /// A command for a missing agent is refused if its slot has expired, whatever its handler would do.
    pub(crate) checks_slots_early: bool,
    /// A new cron timer combines its day fields as crontab(5) does.
    pub(crate) follows_crontab: bool,
    /// A living agent can forget its past.
    pub(crate) can_forget: bool,
}

impl Rules {
    /// Returns the rules of the entry that runs in this context.
    #[inline]
    pub(crate) fn of(context: &Context<'_>) -> Self {
        let version = written_version(context);
        let since = |forms| version >= CELL.at(forms);
        Self {
            retries_timeouts: since(3),
            limits_states: since(3),
            reruns_refusals: since(3),
            keeps_messages: since(OUTGOING_FORMS),
            keeps_letters: since(OUTGOING_FORMS),
            is_lossless: since(LOSSLESS_FORMS),
            has_large_messages: since(4),
            has_rows: since(ROWS_FORMS),
            has_histories: since(HISTORY_FORMS),
            keeps_delivery_ids: since(KEPT_DELIVERY_IDS_FORMS),
            has_declared_timers: since(DECLARED_TIMERS_FORMS),
            has_if_exists: since(IF_EXISTS_FORMS),
            has_backlogs: since(5),
            has_indexes: since(INDEX_FORMS),
            sends_causes: since(CAUSES_FORMS),
            checks_slots_early: since(EARLY_SLOT_CHECK_FORMS),
            follows_crontab: since(CRONTAB_FORMS),
            can_forget: since(FORGETTING_FORMS),
        }
    }
}
