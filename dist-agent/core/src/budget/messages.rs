//! The commands, replies, queries and answers of a budget. Durations are in milliseconds. Points in time are in
//! milliseconds since 1970.
//!
//! Never add a field or variant to these types, because users store them in their own agents. Add it in `wide.rs`.

#[cfg(feature = "node")]
pub(super) mod take_json;

use std::collections::BTreeMap;
use std::time::Duration;

/// A map from the name of a limit to a number of its units, such as requests or tokens.
pub type Units = BTreeMap<String, u64>;

/// Limits by name.
pub type Limits = BTreeMap<String, Limit>;

/// The units that are left, by the name of their limit. A number is negative if more units were used than allowed.
pub type Left = BTreeMap<String, i64>;

crate::messages! {
    /// The definition of a limit.
    #[derive(Eq)]
    #[non_exhaustive]
    pub struct Limit {
        /// The number of units.
        pub units: u64,
        /// The time that the limit needs to refill: if all its units are used, they are available again after this
        /// time.
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub every_ms: Option<u64>,
        /// How the units come back within `every_ms`. `None` means that they come back at a constant rate.
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub window: Option<Window>,
        /// The calendar period after which all units come back.
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub resets: Option<Resets>,
        /// The sink (external system) to notify when the usage reaches a given percentage of the limit.
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub notify: Option<Box<Notify>>,
    }

    /// A sink that gets a notice when the usage of a limit reaches one of the given percentages. Each percentage is
    /// reported once per period. There is one exception. If the limit is raised, or gets extra units from `add`, the
    /// usage may fall below a percentage that was already reported. That percentage can then be reported again.
    #[derive(Eq)]
    #[non_exhaustive]
    pub struct Notify {
        /// The name of the sink.
        pub sink: String,
        /// The percentages, each from 1 to 100.
        pub at_percent: Vec<u8>,
    }

    /// A kind of time window.
    #[derive(Copy, Eq)]
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub enum Window {
        /// The first use opens a window, and all units come back when it ends.
        Fixed,
    }

    /// When all units of a limit come back, in UTC.
    #[derive(Copy, Eq)]
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub enum Resets {
        /// At each full hour.
        Hourly,
        /// At midnight.
        Daily,
        /// At the start of Monday.
        Weekly,
        /// At the start of each month.
        Monthly,
        /// At the start of each year.
        Yearly,
    }

    /// The action to take if a hold times out before it is settled or released: its units are either returned to their
    /// limits, or charged.
    #[derive(Copy, Eq, Default)]
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub enum AtEnd {
        /// The units are free again.
        #[default]
        Return,
        /// The units count as used.
        Charge,
    }

    /// A command of a budget.
    #[non_exhaustive]
    pub enum BudgetCommand {
        /// Creates or changes limits. Changing a limit does not reset its counts: used units stay used, reserved units
        /// stay reserved, and extra units from `Add` remain.
        Set(Limits),
        /// Uses units, if all named limits have enough.
        Take(Take),
        /// Reserves units for a while, if all named limits have enough. The reservation is called a *hold*.
        Reserve(Reserve),
        /// Counts units as used, even if fewer are left. If the command names a hold, it also ends that hold.
        Settle(Settle),
        /// Makes an open hold end later or earlier.
        Extend {
            /// The name of the hold.
            hold: String,
            /// The time from now until the hold ends.
            for_ms: u64,
        },
        /// Ends a hold, and charges nothing.
        Release {
            /// The name of the hold.
            hold: String,
        },
        /// Adds extra units to the named limits. The extra units are spent after a limit's own units, and do not
        /// expire.
        Add(Units),
        /// Removes limits. Removing the last limit deletes the budget.
        Drop(Vec<String>),
    }

    /// The arguments of [`BudgetCommand::Take`].
    #[derive(Default)]
    #[non_exhaustive]
    #[cfg_attr(feature = "node", serde(try_from = "take_json::Members<Limit>"))]
    pub struct Take {
        /// The units to use.
        pub units: Units,
        /// Limits to create if they do not exist. A refused command creates none.
        pub limits: Limits,
    }

    /// The arguments of [`BudgetCommand::Reserve`].
    #[non_exhaustive]
    pub struct Reserve {
        /// The name of the hold. If an open hold has the same name and the same units, that hold is renewed. Its
        /// deadline becomes `for_ms` from now, unless the old deadline is later.
        pub hold: String,
        /// The units to hold.
        pub units: Units,
        /// The time from now until the hold ends.
        pub for_ms: u64,
        /// Whether the units are returned or charged if the hold times out.
        #[cfg_attr(feature = "node", serde(default))]
        pub at_end: AtEnd,
        /// Limits to create if they do not exist. A refused command creates none.
        #[cfg_attr(feature = "node", serde(default))]
        pub limits: Limits,
    }

    /// The arguments of [`BudgetCommand::Settle`].
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub struct Settle {
        /// The name of the hold, if the units were reserved.
        pub hold: Option<String>,
        /// The units that were really used. If the hold covers a limit that is missing here, all units reserved from
        /// that limit are charged.
        #[cfg_attr(feature = "node", serde(default))]
        pub units: Units,
    }

    /// The reply to a [`BudgetCommand`]. `left` has an entry for each limit that is named in the command, or in the
    /// command's hold. After `Drop`, it is empty.
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub enum BudgetReply {
        /// The command `Set`, `Add` or `Drop` has succeeded.
        Changed {
            /// The units that are left.
            left: Left,
        },
        /// The units were taken.
        Taken {
            /// The units that are left.
            left: Left,
        },
        /// The units are held.
        Reserved {
            /// The units that are left.
            left: Left,
        },
        /// A limit has too few units, so nothing was taken or reserved.
        Refused {
            /// The limit that was reached. If several were reached, this is the one with the longest wait.
            limit: String,
            /// How long to wait before a retry. After this time the same command succeeds, unless other callers take
            /// the units first. `None` if waiting does not help.
            retry_after_ms: Option<u64>,
        },
        /// The units were charged.
        Settled {
            /// The units that are left.
            left: Left,
        },
        /// The hold has a new deadline.
        Extended {
            /// The time at which the hold times out.
            ends_at_ms: u64,
        },
        /// The hold was not extended, because it is not open.
        Ended {
            /// The name of the hold.
            hold: String,
        },
        /// The hold is no longer open.
        Released {
            /// The units that are left.
            left: Left,
        },
        /// The command is not valid. Callers get [`AgentError::Malformed`](crate::AgentError::Malformed) instead of
        /// this reply.
        #[doc(hidden)]
        Invalid(String),
    }

    /// A query of a budget.
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub enum BudgetQuery {
        /// Reads how many units of each limit are used, held and left.
        Usage,
        /// Reads a page of the open holds.
        Holds {
            /// The name after which the page begins.
            after: Option<String>,
        },
    }

    /// The answer to a [`BudgetQuery`].
    #[non_exhaustive]
    pub enum BudgetAnswer {
        /// The use of each limit, by name.
        Usage(BTreeMap<String, Usage>),
        /// A page of the open holds.
        Holds(HoldPage),
    }

    /// The use of one limit.
    #[derive(Eq)]
    #[non_exhaustive]
    pub struct Usage {
        /// The definition of the limit.
        pub limit: Limit,
        /// The units that were used, and have not come back.
        pub used: u64,
        /// The units of open holds.
        pub held: u64,
        /// The units that were added on top of the limit.
        pub added: u64,
        /// `limit.units + added - used - held`, plus the units that a [plan](Limit::for_plan) has waived.
        pub left: i64,
        /// The end of the open window, or of the calendar period.
        pub resets_at_ms: Option<u64>,
    }

    /// Up to 1,000 open holds.
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub struct HoldPage {
        /// The holds, sorted by name.
        pub holds: Vec<OpenHold>,
        /// The name after which the next page begins; `None` on the last page.
        pub next: Option<String>,
    }

    /// A hold that has not ended.
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub struct OpenHold {
        /// The name of the hold.
        pub hold: String,
        /// The units that it holds.
        pub units: Units,
        /// The time at which the hold times out.
        pub ends_at_ms: u64,
        /// Whether the units are returned or charged if the hold times out.
        pub at_end: AtEnd,
    }
}

impl Limit {
    /// A limit whose used units never come back, such as credits or seats.
    pub const fn total(units: u64) -> Self {
        Self { units, every_ms: None, window: None, resets: None, notify: None }
    }

    /// A token bucket with room for `units`. It refills at a constant rate, and goes from empty to full in the time
    /// `every`. So within one interval of length `every`, callers can take up to `2 * units`: a full bucket, plus the
    /// refill.
    pub fn rate(units: u64, every: Duration) -> Self {
        Self { every_ms: Some(millis(every)), ..Self::total(units) }
    }

    /// A limit of `units` for each window of this length. After a window has ended, the next use begins a new window.
    pub fn fixed_window(units: u64, length: Duration) -> Self {
        Self { window: Some(Window::Fixed), ..Self::rate(units, length) }
    }

    /// A limit of `units` for each calendar period.
    pub const fn resetting(units: u64, resets: Resets) -> Self {
        Self { units, every_ms: None, window: None, resets: Some(resets), notify: None }
    }

    /// Sends a notice in JSON to `sink` when the limit's usage reaches one of these percentages. Each percentage is
    /// reported once per period; see [`Notify`]. A [rate](Limit::rate) has no periods, so it cannot notify.
    #[must_use]
    pub fn notifying(self, sink: &str, at_percent: impl Into<Vec<u8>>) -> Self {
        Self { notify: Some(Box::new(Notify { sink: sink.to_owned(), at_percent: at_percent.into() })), ..self }
    }
}

impl Take {
    /// Takes these units.
    pub fn new(units: impl IntoIterator<Item = (impl Into<String>, u64)>) -> Self {
        Self { units: by_name(units), limits: Limits::new() }
    }
}

impl Reserve {
    /// Holds these units for `time`. If the hold times out, the units are free again.
    pub fn new(hold: &str, units: impl IntoIterator<Item = (impl Into<String>, u64)>, time: Duration) -> Self {
        let (hold, units, for_ms) = (hold.to_owned(), by_name(units), millis(time));
        Self { hold, units, for_ms, at_end: AtEnd::Return, limits: Limits::new() }
    }
}

impl Settle {
    /// Charges these units, and ends their hold if they have one.
    pub fn new(hold: Option<&str>, units: impl IntoIterator<Item = (impl Into<String>, u64)>) -> Self {
        Self { hold: hold.map(str::to_owned), units: by_name(units) }
    }
}

pub(super) fn by_name<T>(pairs: impl IntoIterator<Item = (impl Into<String>, T)>) -> BTreeMap<String, T> {
    pairs.into_iter().map(|(name, value)| (name.into(), value)).collect()
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
