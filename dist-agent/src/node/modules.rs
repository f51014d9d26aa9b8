//! The modules (agent types) that are built into the program `dist-agent`: counter, register, log, lease, timer, topic
//! and [budget](dist_agent_core::budget). The modules list and schedule are for HTTP clients, and have no public types.
//!
//! Leases and timers measure time in *ticks*, which last one second by default.

mod list;
mod schedule;
mod timer;
mod topic;

use dist_agent_core::agent::methods::context::Context;
use dist_agent_core::agent::methods::description::Description;
use dist_agent_core::agent::module::BuiltIn;
use dist_agent_core::agent::{Agent, Outcome};
use dist_agent_core::generated::schemars::{self, JsonSchema};
use dist_agent_core::id::AgentId;
use dist_agent_core::stored::state::HandlerError;
use dist_agent_core::stored::timers::OnTick;
use dist_agent_json::methods::{command, described, query};

pub(crate) use self::list::JsonList;
pub(crate) use self::schedule::Schedule;
pub(crate) use self::timer::SinkTimer;
pub use self::topic::{Published, Topic, TopicCommand, TopicQuery};
pub use dist_agent_core::budget::Budget;
pub use dist_agent_json::Json;

/// Each lease is an agent. If a lease is free and gets no command for this many ticks, that agent is removed. With
/// ticks of one second, this is one hour.
pub const FREE_LEASE_TICKS: u64 = 3_600;

crate::messages! {
    /// The state of the module `counter`: a number.
    pub struct Counter { value: i64 }
    /// Commands of a [`Counter`].
    #[derive(JsonSchema)]
    pub enum CounterCommand {
        /// Adds to the number. The reply is the new value. The command is rejected if that does not fit into an `i64`.
        Add(#[schemars(example = 1)] i64),
    }
    /// The query of a [`Counter`] and of a [`Register`].
    #[derive(JsonSchema)]
    pub enum Get {
        /// Reads the value.
        Get,
    }

    /// The state of the module `register`: any JSON value.
    pub struct Register { value: Json }
    /// Commands of a [`Register`].
    #[derive(JsonSchema)]
    pub enum RegisterCommand {
        /// Sets the value. The reply is the previous value, or null.
        Set(Json),
        /// Compare-and-set: if the register holds the first value, stores the second value. A register that does not
        /// exist holds null. The reply is whether the second value was stored.
        Cas(Json, Json),
        /// Removes the agent. The reply is null.
        Clear,
    }

    /// The state of the module `log`: a list of JSON values.
    pub struct Log { entries: Vec<Json> }
    /// Commands of a [`Log`].
    #[derive(JsonSchema)]
    pub enum LogCommand {
        /// Appends a value. The reply is the number of values.
        Append(Json),
    }
    /// Queries of a [`Log`].
    #[derive(JsonSchema)]
    pub enum LogQuery {
        /// Reads the values from the given index to the end. The first value has index 0.
        From(u64),
    }

    /// The state of the module `lease`: a lock that one owner holds for a limited time.
    pub struct Lease { owner: Option<Json> }
    /// Commands of a [`Lease`].
    #[derive(JsonSchema)]
    pub enum LeaseCommand {
        /// Acquires the lease if it is free, or renews it if the same owner holds it. The reply is whether that
        /// succeeded.
        Acquire(Acquire),
        /// Releases the lease. The reply is whether the given owner held it.
        Release(Release),
    }
    /// The arguments of [`LeaseCommand::Acquire`].
    #[derive(JsonSchema)]
    pub struct Acquire {
        /// Any JSON value that identifies the owner.
        pub owner: Json,
        /// The number of ticks for which the lease is held, at least 1.
        #[schemars(example = 10)]
        pub ticks: u64,
    }
    /// The argument of [`LeaseCommand::Release`].
    #[derive(JsonSchema)]
    pub struct Release {
        /// Any JSON value that identifies the owner.
        pub owner: Json,
    }
    /// Queries of a [`Lease`].
    #[derive(JsonSchema)]
    pub enum LeaseQuery {
        /// Reads the owner of the lease; null if it is free.
        Owner,
    }

    /// The state of the module `timer`: notes that fire after a delay. A note is any JSON value.
    ///
    /// This is version 1 of the module. [`built_in_modules`](crate::NodeBuilder::built_in_modules) registers version 2,
    /// in which HTTP clients can also send a note to a sink. You can use this type to send requests to either version.
    pub struct Timer {
        /// The notes that have not fired yet, sorted by due time. Notes with the same due time are in the order in
        /// which they were scheduled.
        pending: Vec<Pending>,
        fired: Vec<Json>,
    }
    /// Commands of a [`Timer`].
    pub enum TimerCommand {
        /// Schedules a note. The reply is null.
        After(After),
    }
    /// The arguments of [`TimerCommand::After`].
    pub struct After {
        /// The number of ticks after which the note fires, at least 1.
        pub ticks: u64,
        /// The note.
        pub note: Json,
    }
    /// Queries of a [`Timer`].
    #[derive(JsonSchema)]
    pub enum TimerQuery {
        /// Reads the notes that have fired, oldest first.
        Fired,
    }
    /// A note that has not fired yet.
    pub struct Pending {
        /// When the note fires, in ms of log time (the cluster's clock).
        due: u64,
        note: Json,
    }
}

impl Agent for Counter {
    const MODULE: &'static str = "counter";
    const METHODS_DESCRIBED: Option<&'static Description> =
        Some(&described::<CounterCommand, Get>(&[command::<i64>("add"), query::<i64>("get")]));
    type Command = CounterCommand;
    type Reply = i64;
    type Query = Get;
    type Answer = i64;

    fn handle_command_in(
        cx: &mut Context<'_, Self>,
        state: Option<Self>,
        CounterCommand::Add(number): CounterCommand,
    ) -> Result<Outcome<Self, i64>, HandlerError> {
        let before = state.map_or(0, |state| state.value);
        let value = before.checked_add(number).or(cx.is_replay().then(|| before.saturating_add(number)));
        let (min, max) = (i64::MIN, i64::MAX);
        value.map(|value| Outcome::set(Self { value }, value)).ok_or_else(|| {
            HandlerError::Malformed(format!(
                "the counter is {before}, and adding {number} would leave the range from {min} to {max}: count in \
                 larger units, or use several counters"
            ))
        })
    }

    fn handle_query(&self, _: &AgentId, Get::Get: Get) -> i64 {
        self.value
    }
}

impl Agent for Register {
    const MODULE: &'static str = "register";
    const METHODS_DESCRIBED: Option<&'static Description> = Some(&described::<RegisterCommand, Get>(&[
        command::<Json>("set"),
        command::<bool>("cas"),
        command::<()>("clear"),
        query::<Json>("get"),
    ]));
    type Command = RegisterCommand;
    type Reply = Json;
    type Query = Get;
    type Answer = Json;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: RegisterCommand) -> Outcome<Self, Json> {
        let previous = state.map_or(&Json::Null, |state| &state.value);
        match command {
            RegisterCommand::Set(value) => Outcome::set(Self { value }, previous.clone()),
            RegisterCommand::Cas(old, value) if old == *previous => Outcome::set(Self { value }, Json::Bool(true)),
            RegisterCommand::Cas(..) => Outcome::keep(Json::Bool(false)),
            RegisterCommand::Clear => Outcome::remove(Json::Null),
        }
    }

    fn handle_query(&self, _: &AgentId, Get::Get: Get) -> Json {
        self.value.clone()
    }
}

impl Agent for Log {
    const MODULE: &'static str = "log";
    const METHODS_DESCRIBED: Option<&'static Description> =
        Some(&described::<LogCommand, LogQuery>(&[command::<u64>("append"), query::<Vec<Json>>("from")]));
    type Command = LogCommand;
    type Reply = u64;
    type Query = LogQuery;
    type Answer = Vec<Json>;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: LogCommand) -> Outcome<Self, u64> {
        let LogCommand::Append(entry) = command;
        let mut entries = state.map(|state| state.entries.clone()).unwrap_or_default();
        entries.push(entry);
        let length = entries.len() as u64;
        Outcome::set(Self { entries }, length)
    }

    fn handle_query(&self, _: &AgentId, LogQuery::From(first): LogQuery) -> Vec<Json> {
        let first = usize::try_from(first).unwrap_or(usize::MAX);
        self.entries.get(first..).map(<[Json]>::to_vec).unwrap_or_default()
    }
}

impl Agent for Lease {
    const MODULE: &'static str = "lease";
    const METHODS_DESCRIBED: Option<&'static Description> = Some(&described::<LeaseCommand, LeaseQuery>(&[
        command::<bool>("acquire"),
        command::<bool>("release"),
        query::<Json>("owner"),
    ]));
    // Without its timeout, a rewound lease would be held for ever.
    const BUILT_IN: BuiltIn<Self> = BuiltIn {
        always_refires: true,
        runs_when_full: |command| matches!(command, LeaseCommand::Release(_)),
        ..BuiltIn::NONE
    };
    type Command = LeaseCommand;
    type Reply = bool;
    type Query = LeaseQuery;
    type Answer = Option<Json>;

    fn handle_command(_: &AgentId, state: Option<&Self>, command: LeaseCommand) -> Outcome<Self, bool> {
        let holder = state.and_then(|state| state.owner.as_ref());
        match command {
            LeaseCommand::Acquire(Acquire { owner, ticks }) if holder.is_none_or(|holder| *holder == owner) => {
                Outcome::set(Self { owner: Some(owner) }, true).on_tick(OnTick::Timeout { ticks })
            }
            LeaseCommand::Release(Release { owner }) if holder == Some(&owner) => Self::free(true),
            LeaseCommand::Acquire(_) | LeaseCommand::Release(_) => Outcome::keep(false),
        }
    }

    fn handle_query(&self, _: &AgentId, LeaseQuery::Owner: LeaseQuery) -> Option<Json> {
        self.owner.clone()
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        Self::free(())
    }
}

impl Lease {
    fn free<R>(reply: R) -> Outcome<Self, R> {
        Outcome::set(Self { owner: None }, reply).on_tick(OnTick::Deactivate { ticks: FREE_LEASE_TICKS })
    }
}

#[cfg(test)]
mod tests;
