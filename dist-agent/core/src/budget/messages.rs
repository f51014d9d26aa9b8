//! The commands, replies, queries and answers of a budget. Durations are in milliseconds. Points in time are in
//! milliseconds since 1970.

#[cfg(feature = "node")]
mod take_json;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::{Duration, SystemTime};

use quota::{Period, Refill};
use rafted_value::Gate;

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
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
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
        /// Whether changes make no debt. A budget sets this in each limit that it stores; earlier releases did not.
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing, deserialize_with = "only_true"), schemars(skip))]
        pub(super) plan: bool,
        /// The start of any one calendar period, in ms since 1970. It shifts all periods.
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub anchor_ms: Option<u64>,
        /// The idle time after which the budget forgets the limit.
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub forget_after_ms: Option<u64>,
    }

    /// A sink that gets a notice when the usage of a limit reaches one of the given percentages. Each percentage is
    /// reported once per period. There is one exception. If the limit is raised, or gets extra units from `add`, the
    /// usage may fall below a percentage that was already reported. That percentage can then be reported again.
    #[derive(Eq)]
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub struct Notify {
        /// The name of the sink.
        pub sink: String,
        /// The percentages, each from 1 to 100.
        pub at_percent: Vec<u8>,
        /// Whether the first refusal in a period also sends a notice for 100 %.
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "is_default"))]
        pub on_refusal: bool,
    }

    /// A command of a budget.
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub enum BudgetCommand {
        /// Creates or changes limits. A change makes no debt, so added units stay usable.
        Set(BTreeMap<String, Limit>),
        /// Uses units, if all named limits have enough.
        Take(Take),
        /// Holds units for `for_ms`, if all named limits have enough.
        Reserve(Reserve),
        /// Counts units as used, even if fewer are left. With `hold`, also ends that hold.
        Settle(Settle),
        /// Makes an open hold end `for_ms` from now.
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
        /// Adds extra units, which do not expire.
        Add(Units),
        /// Removes limits. Removing the last limit deletes the budget.
        Drop(Vec<String>),
    }

    /// The arguments of [`BudgetCommand::Take`].
    #[derive(Default)]
    #[non_exhaustive]
    #[cfg_attr(feature = "node", serde(try_from = "take_json::Members"))]
    pub struct Take {
        /// The units to use.
        pub units: Units,
        /// Limits to create if they do not exist. A refused command creates none.
        pub limits: BTreeMap<String, Limit>,
    }

    /// The arguments of the command that reserves units.
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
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
        pub limits: BTreeMap<String, Limit>,
    }

    /// The answer to a query of a budget.
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub enum BudgetAnswer {
        /// The use of each limit, by name.
        Usage(BTreeMap<String, Usage>),
        /// A page of the open holds.
        Holds(HoldPage),
    }

    /// The use of one limit.
    #[derive(Eq)]
    #[non_exhaustive]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub struct Usage {
        /// The definition of the limit.
        pub limit: Limit,
        /// The units that were used, and have not come back.
        pub used: u64,
        /// The units of open holds.
        pub held: u64,
        /// The units that were added on top of the limit.
        pub added: u64,
        /// `limit.units + added + waived - used - held`.
        pub left: i64,
        /// The end of the open window, or of the calendar period.
        pub resets_at_ms: Option<u64>,
        /// The used units that do not count, because the limit was lowered.
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "is_default"))]
        pub waived: u64,
    }
}

// These types have their own block, so that they keep version 1 inside a user's module.
crate::messages! {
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
        Self {
            units,
            every_ms: None,
            window: None,
            resets: None,
            notify: None,
            plan: false,
            anchor_ms: None,
            forget_after_ms: None,
        }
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
        let mut limit = Self::total(units);
        limit.resets = Some(resets);
        limit
    }

    /// Sends a notice in JSON to `sink` when the limit's usage reaches one of these percentages. Each percentage is
    /// reported once per period; see [`Notify`]. A [rate](Limit::rate) has no periods, so it cannot notify.
    #[must_use]
    pub fn notifying(self, sink: &str, at_percent: impl Into<Vec<u8>>) -> Self {
        let notify = Notify { sink: sink.to_owned(), at_percent: at_percent.into(), on_refusal: false };
        Self { notify: Some(Box::new(notify)), ..self }
    }

    /// Like [`Limit::notifying`], but the first refusal in a period also sends a notice for 100 %. A refusal does not
    /// count if the request would fit without the open holds.
    #[must_use]
    pub fn notifying_on_refusal(self, sink: &str, at_percent: impl Into<Vec<u8>>) -> Self {
        let notify = Notify { sink: sink.to_owned(), at_percent: at_percent.into(), on_refusal: true };
        Self { notify: Some(Box::new(notify)), ..self }
    }

    /// Makes nodes of the previous release follow today's rules, too. Delete the call once all nodes are upgraded.
    #[doc(hidden)]
    #[must_use]
    pub fn for_plan(self) -> Self {
        const _: Gate = Gate::new(7);
        Self { plan: true, ..self }
    }

    /// Shifts the periods of a [resetting](Limit::resetting) limit, so that one of them begins at `anchor`. For a
    /// billing day, pass the start of the subscription. If a month is too short for that day, its last day is used.
    #[must_use]
    pub fn anchored_at(self, anchor: SystemTime) -> Self {
        Self { anchor_ms: Some(anchor.duration_since(SystemTime::UNIX_EPOCH).map_or(0, millis)), ..self }
    }

    /// Makes the budget forget the limit once it has been idle for this time, and has no used, held or purchased units.
    /// The budget is deleted with its last limit. Pass such a limit with each request, which then creates it again.
    #[must_use]
    pub fn forget_after(self, idle: Duration) -> Self {
        Self { forget_after_ms: Some(millis(idle)), ..self }
    }

    pub(super) fn refill(&self) -> Refill {
        match (self.resets.map(Resets::period), self.every_ms.and_then(NonZeroU64::new), self.window) {
            (Some(period), ..) => {
                self.anchor_ms.map_or(Refill::Calendar(period), |anchor| Refill::Anchored { period, anchor })
            }
            (None, Some(length), Some(Window::Fixed)) => Refill::Window(length),
            (None, Some(every), None) => Refill::Steady { units: self.units, every },
            (None, None, _) => Refill::Never,
        }
    }
}

impl Resets {
    fn period(self) -> Period {
        match self {
            Self::Hourly => Period::Hour,
            Self::Daily => Period::Day,
            Self::Weekly => Period::Week,
            Self::Monthly => Period::Month,
            Self::Yearly => Period::Year,
        }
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

/// Accepts `"plan": true`, which clients must send while a node of the previous release may lead the budget.
#[cfg(feature = "node")]
fn only_true<'de, D: serde::Deserializer<'de>>(json: D) -> Result<bool, D::Error> {
    const _: Gate = Gate::new(7);
    match serde::Deserialize::deserialize(json)? {
        true => Ok(true),
        false => Err(serde::de::Error::custom("`plan` is false, but no change of a limit makes a debt: delete `plan`")),
    }
}

#[cfg(feature = "node")]
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
