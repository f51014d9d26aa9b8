//! Version 1 of the module, whose types are public. The cluster writes this version until it has the data formats 4.
//! A program that registers [`Budget`] runs [`WideBudget`], which also serves the commands and queries of version 1.
//!
//! `messages!` cannot generate the conversion of the state, because it loses the excused units (`balance.rs`) on
//! purpose. Any `set` can excuse units, and must still leave a state that the older program can read.

use quota::Meter;
use rafted_value::{UpgradeError, Wire, decode};
use versioned_types::{Inline, Layout, Reader, Writer};

use super::WideBudget;
use crate::agent::module::{BuiltIn, Successor};
use crate::agent::versions::{ConversionError, Facts, Part, Types, Versioned, encode_version};
use crate::agent::{Agent, Outcome};
use crate::budget::account::Account;
use crate::budget::balance::Balance;
use crate::budget::holds::Holds;
use crate::budget::messages::{BudgetAnswer, BudgetCommand, BudgetQuery, BudgetReply, Limit};
use crate::budget::notices::{FirstNotices, Notices};
use crate::budget::wide;
use crate::id::AgentId;
use crate::stored::outcome::StateChange;
use crate::stored::timers::Moment;

rafted_value::messages! {
    /// The state of the module `budget`: named limits, and holds on their units. It lacks the
    /// [options](crate::budget::LimitWithOptions) of the limits.
    #[derive(Default)]
    pub struct Budget {
        holds: Holds,
        limits: Vec<FirstAccount>,
    }

    struct FirstAccount {
        name: String,
        limit: Limit,
        meter: Meter,
        changed_at: u64,
        notices: Option<Box<FirstNotices>>,
    }
}

impl Agent for Budget {
    const MODULE: &'static str = WideBudget::MODULE;
    const FORMS: u32 = WideBudget::FORMS;
    type Command = BudgetCommand;
    type Reply = BudgetReply;
    type Query = BudgetQuery;
    type Answer = BudgetAnswer;

    /// Runs the command at log time 0. The runtime calls `handle_command_at` instead.
    fn handle_command(id: &AgentId, state: Option<&Self>, command: BudgetCommand) -> Outcome<Self, BudgetReply> {
        Self::handle_command_at(Moment::ZERO, id, state, command)
    }

    /// Answers the query at log time 0. The runtime calls `handle_query_at` instead.
    fn handle_query(&self, id: &AgentId, query: BudgetQuery) -> BudgetAnswer {
        self.handle_query_at(Moment::ZERO, id, query)
    }

    fn handle_command_at(
        moment: Moment,
        id: &AgentId,
        state: Option<&Self>,
        command: BudgetCommand,
    ) -> Outcome<Self, BudgetReply> {
        let state = state.cloned().map(widen);
        narrow_outcome(WideBudget::handle_command_at(moment, id, state.as_ref(), command.into()))
    }

    /// Runs the timeout at log time 0. The runtime calls `handle_timeout_at` instead.
    fn handle_timeout(&self, id: &AgentId) -> Outcome<Self, ()> {
        self.handle_timeout_at(Moment::ZERO, id)
    }

    fn handle_timeout_at(&self, moment: Moment, id: &AgentId) -> Outcome<Self, ()> {
        narrow_outcome(widen(self.clone()).handle_timeout_at(moment, id))
    }

    fn handle_query_at(&self, moment: Moment, id: &AgentId, query: BudgetQuery) -> BudgetAnswer {
        widen(self.clone()).handle_query_at(moment, id, query).without_options()
    }

    fn upgrade(version: u32, bytes: &[u8]) -> Result<Self, UpgradeError> {
        read_later::<WideBudget, _>(version, bytes)
    }

    fn upgrade_command(version: u32, bytes: &[u8]) -> Result<BudgetCommand, UpgradeError> {
        read_later::<wide::BudgetCommand, _>(version, bytes)
    }

    const BUILT_IN: BuiltIn<Self> = BuiltIn {
        invalid_command: WideBudget::BUILT_IN.invalid_command,
        runs_when_full: |command| (WideBudget::BUILT_IN.runs_when_full)(&command.clone().into()),
        named_sinks: |command| {
            let limits = match command {
                BudgetCommand::Set(limits) => limits,
                BudgetCommand::Take(take) => &take.limits,
                BudgetCommand::Reserve(reserve) => &reserve.limits,
                _ => return Vec::new(),
            };
            limits.values().filter_map(|limit| Some(limit.notify.as_ref()?.sink.as_str())).collect()
        },
        refiring_forms: WideBudget::BUILT_IN.refiring_forms,
        successor: Some(Successor::of::<WideBudget>()),
    };
}

/// Shows the use of each limit at the time when the budget was last stored.
#[cfg(feature = "node")]
impl serde::Serialize for Budget {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serde::Serialize::serialize(&widen(self.clone()), serializer)
    }
}

/// Reads a value of a later version, and drops what version 1 lacks. A hook gets its states and commands in this way.
fn read_later<Wide: Versioned, First: Wire>(version: u32, bytes: &[u8]) -> Result<First, UpgradeError> {
    let unknown = || UpgradeError::UnknownVersion { found: version, known: Wide::NUMBER };
    if version > Wide::NUMBER {
        return Err(unknown());
    }
    let part = Part::<Wide>::NEW;
    Ok(decode(&part.write_lossy(Budget::VERSION, &part.read(version, bytes)?).map_err(|_| unknown())?)?)
}

fn widen(Budget { holds, limits }: Budget) -> WideBudget {
    let read = |FirstAccount { name, limit, meter, changed_at, notices }| {
        let (limit, notices) = (limit.into(), notices.map(|notices| Box::new(Notices::from_first(*notices))));
        Account { name, limit, balance: Balance { meter, ..Balance::default() }, changed_at, active_at: 0, notices }
    };
    WideBudget { holds, limits: limits.into_iter().map(read).collect() }
}

fn narrow(WideBudget { holds, limits }: WideBudget) -> Budget {
    let write = |Account { name, limit, balance, changed_at, notices, .. }| {
        let notices = notices.map(|notices| Box::new(notices.into_first()));
        FirstAccount { name, limit: limit.without_options(), meter: balance.meter, changed_at, notices }
    };
    Budget { holds, limits: limits.into_iter().map(write).collect() }
}

fn narrow_outcome<R>(Outcome { next, reply, on_tick, effects, told }: Outcome<WideBudget, R>) -> Outcome<Budget, R> {
    let next = match next {
        StateChange::Set(state) => StateChange::Set(narrow(state)),
        StateChange::SetAndRefuse(state) => StateChange::SetAndRefuse(narrow(state)),
        StateChange::Keep => StateChange::Keep,
        StateChange::Remove => StateChange::Remove,
        StateChange::Erase => StateChange::Erase,
        StateChange::Refuse => StateChange::Refuse,
    };
    Outcome { next, reply, on_tick, effects, told }
}

impl Versioned for WideBudget {
    const FACTS: Facts = Facts::new(2, 1, false);

    fn former_layout(_: u32) -> Layout {
        Layout::of::<rkyv::Archived<Budget>>()
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        reader.plain::<Budget>(at).map(widen)
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        let fits = |account: &Account| {
            encode_version(Budget::VERSION, &account.limit).is_some()
                && account.notices.as_deref().is_none_or(Notices::fit_first)
        };
        writer.omit(self.limits.iter().all(fits), "Budget::limits", Self::NUMBER)?;
        writer.plain(narrow(self.clone()))
    }

    /// With an empty description, nodes compare only the size of the type. Tests with stored bytes guard its format.
    fn describe(_: &mut Types) -> String {
        String::new()
    }
}
