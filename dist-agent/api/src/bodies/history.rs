//! The bodies for the histories of agents, for rewinds, and for erasure.

use super::{ExactJson, RawJson, even_null};

/// The values of [`ChangeRow::cause`].
pub const CAUSES: [&str; 7] = ["command", "timer", "expiry", "end", "restore", "rewind", "conversion"];

requests! {
    KeepHistory {
        /// How long each change is kept, such as `30d` or `90min`. The value `off` deletes the history.
        keep: String,
    }
    KeepHistoryQuery {
        /// Allows a shorter time, or `off`, which deletes recorded changes.
        #[serde(default)] shorten: bool,
    }
    HistoryUsageQuery {
        /// Lists only the histories of this quota.
        quota?: String,
    }
    ChangedQuery {
        /// A time with its zone, or a time such as `10m ago`. For later pages, send `since` of the first answer.
        since: String,
        cursor?: String, limit?: u32,
    }
    RewindQuery {
        /// A time with its zone, or a time such as `10m ago`.
        to: String,
        /// Plans a rewind only if the agent has run the command or method with this name since the time.
        command?: String,
        /// Plans a rewind only if a change since the time has this cause.
        cause?: String,
    }
    /// Copy `to` and `newest` from the plan.
    Rewind {
        to: String, newest: u64,
        /// Rewinds even an agent that has sent or received effects since the time. This can create or destroy money.
        #[serde(default)] despite_effects: bool,
    }
    ForceQuery {
        /// Drops pending effects and dead letters. By default, they prevent the deletion. It needs the role admin.
        #[serde(default)] force: bool,
    }
    Purge {
        /// Omit this field to start a purge. To get its progress, send `since` of the first answer.
        since?: String,
    }
}

answers! {
    /// The largest 1,000 histories, the largest first. `bytes` also includes those that are left out.
    HistoryUsage { histories: Vec<HistorySize>, bytes: u64 }
    /// `bytes` is the space on each replica, with the deleted rows that the history keeps.
    HistorySize { quota: String, module: String, bytes: u64 }
    HistorySettings { modules: Vec<HistorySetting> }
    /// The module `*` stands for all modules without a setting. `earliest` is the earliest time for a rewind.
    HistorySetting { module: String, keep: String, earliest: Option<String> }
    /// `earliest` is the earliest time for a rewind; null if the history is switched off.
    HistoryPage { changes: Vec<ChangeRow>, next: Option<String>, earliest: Option<String> }
    /// One change of an agent. `caller` describes the sender of the command.
    #[schemars(rename = "Change")]
    ChangeRow {
        /// Later changes have higher ids.
        id: u64,
        time: String,
        /// `command`, `timer`, `expiry`, `end`, `restore`, `rewind`, `conversion` or `forget`.
        cause: String,
        /// The time to which a rewind has returned.
        to?: String,
        caller: Option<String>,
        /// Up to 16 agents that have changed in the same transaction, each as `QUOTA/MODULE/KEY`.
        together?: Vec<String>,
        /// The name of the command or method.
        method?: String,
        #[serde(deserialize_with = "even_null")] command?: RawJson,
        #[serde(deserialize_with = "even_null")] reply?: RawJson,
        /// Whether the agent existed before the change.
        existed: bool,
        /// Whether the agent existed after the change.
        exists: bool,
        /// The state before the change.
        #[serde(deserialize_with = "even_null")] before?: ExactJson,
        /// The state after the change.
        #[serde(deserialize_with = "even_null")] after?: ExactJson,
        effects: Vec<SentEffectRow>, timers: Vec<ChangedTimer>, collections: Vec<ChangedCollection>,
        /// The first rows that the change has written or deleted one by one. `more_rows` counts the others.
        rows: Vec<ChangedRow>,
        more_rows: u64,
        /// Sentences that say which values are not shown, and why.
        missing: Vec<String>,
    }
    /// `content` is the command for an agent, or the JSON or text for a sink.
    SentEffectRow { target: String, #[serde(deserialize_with = "even_null")] content?: RawJson }
    /// When a timer was due before and after a change. The timeout of an agent on the trait has an empty name.
    ChangedTimer { name: String, before: Option<String>, after: Option<String> }
    /// The number of rows before and after a change.
    ChangedCollection { name: String, before: u64, after: u64 }
    /// A new row has no `before`, and a deleted row has no `after`.
    ChangedRow {
        collection: String, key: ExactJson,
        #[serde(deserialize_with = "even_null")] before?: ExactJson,
        #[serde(deserialize_with = "even_null")] after?: ExactJson,
    }
    ChangedAgents { keys: Vec<String>, next?: String, since: String }
    RewindPlan {
        to: String, key: String,
        /// The id of the newest change; null if there is nothing to undo, or if the agent does not match the filter.
        newest: Option<u64>,
        /// The number of changes that the rewind undoes. `undone` has the newest ten.
        changes: u64,
        undone: Vec<ChangeRow>, effects_sent: u64, effects_received: u64, exists: bool, will_exist: bool,
        /// Whether the timers that have fired since the time come back. They stay fired if the agent has sent effects.
        refire_timers?: bool,
        /// Explains what happens to these timers, and names those that stay fired. It is left out if no timer has fired.
        timer_note?: String,
        /// The current state.
        #[serde(deserialize_with = "even_null")] before?: ExactJson,
        /// The state after the rewind.
        #[serde(deserialize_with = "even_null")] after?: ExactJson,
        /// Sentences that say which states are not shown, and why.
        missing: Vec<String>,
    }
    RewindResult {
        outcome: RewindOutcome,
        /// A rewind to this time undoes the rewind.
        undo_to?: String,
    }
    /// The names of the nodes, by their progress. The purge covers the data that was deleted before `since`.
    Purged { since: String, done: Vec<String>, running: Vec<String>, down: Vec<String>, failed: Vec<FailedPurge> }
    FailedPurge { node: String, reason: String }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RewindOutcome {
    Done,
    /// The rewind continues automatically. Repeat the request to wait for its end.
    Running,
    /// The agent has not changed since the time.
    #[default]
    Unchanged,
    /// The agent was skipped, because it has changed since the plan.
    Changed,
    /// The agent was skipped, because it has sent or received effects since the time. `despite_effects` overrides this.
    HasEffects,
}
