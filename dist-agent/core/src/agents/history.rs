//! The *history* of an agent is the list of its recent changes. It shows what has happened to the agent, and lets an
//! operator *rewind* the agent to an earlier time. `Agents::keep_history` switches it on for a module.

mod requests;

use std::time::Duration;

use rafted_value::LogTime;

use crate::agent::Agent;
use crate::agent::versions::conversions::{read, read_command, read_reply};
use crate::caller::Caller;
use crate::stored::history::{Cause, Encoded, RowChange, SentEffect, TimerChange};
use crate::stored::state::StoredState;

pub use self::requests::Histories;
pub(super) use self::requests::settings_and_time;

/// Stands for all modules that have no setting of their own.
pub const ALL_MODULES: &str = raft_kv::ALL_GROUPS;

/// The maximum number of changes or agents in a page.
pub const MAX_PAGE: u32 = 1_000;

/// How long the history of a module is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Setting {
    /// The module's name, or [`ALL_MODULES`].
    pub module: String,
    /// The time for which each change is kept. It is zero if the history is switched off.
    pub keep: Duration,
    /// The earliest time to which the module's agents can be rewound.
    pub earliest: Option<LogTime>,
}

/// A part of an agent's history.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Page {
    /// The changes, the newest first.
    pub changes: Vec<Change>,
    /// If older changes may follow, pass this as `before` to get them.
    pub next: Option<u64>,
    /// The earliest time to which the agent can be rewound. It is `None` if the history is switched off.
    pub earliest: Option<LogTime>,
}

/// One change of an agent.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Change {
    /// The agent's version after the change. Later changes have higher ids.
    pub id: u64,
    /// The time of the change.
    pub time: LogTime,
    /// The kind of the change.
    pub cause: Cause,
    /// The sender of the command.
    pub caller: Caller,
    /// Agents that have changed in the same transaction: the caller, the targets of the command's atomic calls, and the
    /// other agents of a batch. At most 16 are listed.
    pub together: Vec<crate::AgentId>,
    /// The command, if the change has one.
    pub command: Option<Encoded>,
    /// The reply to the command.
    pub reply: Option<Encoded>,
    /// The effects that the change has sent.
    pub effects: Vec<SentEffect>,
    /// The state before the change; `None` if the agent did not exist.
    pub before: Option<Encoded>,
    /// The state after the change; `None` if the agent has ended.
    pub after: Option<Encoded>,
    /// The named timers that the change has set, fired or cancelled, and the timeout of an agent on the trait. If the
    /// agent has ended, only its earliest 10,000 timers are listed.
    pub timers: Vec<TimerChange>,
    /// The collections whose number of rows has changed: the stored name, and the number before and after.
    #[doc(hidden)]
    pub collections: Vec<(String, u64, u64)>,
    /// The first rows that the change has written or deleted one by one.
    #[doc(hidden)]
    pub rows: Vec<RowChange>,
    /// The number of further such rows.
    #[doc(hidden)]
    pub more_rows: u64,
}

/// Each method returns `None` if the change has no such value, or if the value is too large or too old to be read.
impl Change {
    /// Decodes the command, in the module's current version.
    pub fn command<A: Agent>(&self) -> Option<A::Command> {
        let command = self.command.as_ref()?;
        read_command::<A>(command.version, command.bytes.as_ref()?).ok()
    }

    /// Decodes the reply.
    pub fn reply<A: Agent>(&self) -> Option<A::Reply> {
        rafted_value::decode(&read_reply::<A>(self.reply.as_ref()?.bytes.clone()?).ok()?).ok()
    }

    /// Decodes the states before and after the change. Their collections are empty.
    pub fn states<A: Agent>(&self) -> [Option<A>; 2] {
        [&self.before, &self.after].map(|state| {
            let state = state.as_ref()?;
            read(StoredState { version: state.version, form: 0, bytes: state.bytes.as_ref()? }).ok()
        })
    }
}

/// The changes that a rewind of one agent would undo.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The id of the agent's newest change. `None` means that the agent has not changed since the time.
    pub newest: Option<u64>,
    /// The number of changes that the rewind would undo.
    pub changes: u64,
    /// The newest ten of these changes, the newest first.
    pub undone: Vec<Change>,
    /// The number of effects that these changes have sent.
    pub effects_sent: u64,
    /// How many of these changes were caused by another agent's effect, or by a sink's answer.
    pub effects_received: u64,
    /// The current state. `None` means that the agent does not exist.
    pub now: Option<Encoded>,
    /// The state after the rewind.
    pub then: Option<Encoded>,
}

impl Plan {
    /// Whether a timer has made one of the changes. Returns `None` if `undone` has too few changes to decide that.
    pub fn undoes_timer(&self) -> Option<bool> {
        let is_shown = self.undone.iter().any(|change| change.cause == Cause::Timer);
        (is_shown || self.changes == self.undone.len() as u64).then_some(is_shown)
    }
}
