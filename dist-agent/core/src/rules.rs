//! The *replay rules* of agents: the behaviours that depend on the forms of a log entry. An entry has the forms of its
//! sender, and every release must give it the same result. So a new behaviour gets a row here, and old entries never
//! see it. A row stays for ever, and needs a recorded log (see the README of `xtask/simulation`).
//!
//! Code that runs only on a leader needs no rule, because the log has its result. But a handler may also run on each
//! replica (`decision.rs`).

use raft_kv::written_version;
use rafted_value::{Context, Gate};

use crate::forms::CELL;

#[inline]
fn has_forms(context: &Context<'_>, forms: u32) -> bool {
    written_version(context) >= CELL.at(forms)
}

/// Whether a leader binds callbacks to their agent, and derives the ids of a timer's deliveries. The log has the
/// results, so this is no replay rule.
pub(crate) fn identifies_effects(context: &Context<'_>) -> bool {
    const GATE: Gate = Gate::new(7);
    has_forms(context, GATE.forms())
}

/// Whether a leader may begin a transaction.
pub(crate) fn has_transactions(context: &Context<'_>) -> bool {
    has_forms(context, TRANSACTIONS.forms())
}

pub(crate) const TRANSACTIONS: Gate = Gate::new(7);

raft_kv::replay_rules! {
    Rules, has_forms;
    /// A failed timeout is retried instead of dropped.
    retries_timeouts: 3,
    /// The size of a state is limited.
    limits_states: 3,
    /// A command that its handler refuses does not count as run.
    reruns_refusals: 3,
    /// An agent keeps the messages for its listeners.
    keeps_messages: 3,
    /// An agent keeps more dead letters, even after it has ended.
    keeps_letters: 3,
    /// The rules in `dead_letter.rs` apply, and the serial numbers of effects contain a time. Otherwise, each new
    /// letter evicts the oldest one if there is no room.
    is_lossless: 4,
    /// Messages for listeners may be large.
    has_large_messages: 4,
    /// An agent's feed keeps its older messages in rows.
    batches_messages: 4,
    /// A handler can erase its agent.
    can_erase: 4,
    /// A delivery from a backup keeps its id.
    keeps_delivery_ids: 5,
    /// A handler can set a cron timer, and can declare a timer.
    has_declared_timers: 5,
    /// An effect can be limited to an agent that exists.
    has_if_exists: 5,
    /// Deliveries can wait in rows, and only the leader limits them.
    has_backlogs: 5,
    /// A command for a missing agent is refused if its slot has expired, whatever its handler would do.
    checks_slots_early: 6,
    /// A new cron timer combines its day fields as crontab(5) does.
    follows_crontab: 6,
    /// A handler can make its agent forget its past.
    can_forget: 6,
    /// A caller's refusal is marked in its reply and its receipt. A key that forgets refusals also forgets failures.
    marks_refusals: 7,
}
