//! The messages of the newest version of the module. Each type extends the public type of the same name in
//! `messages.rs`, and is encoded like that type in version 1. `options.rs` explains the added fields of a limit.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use quota::{Period, Refill};

#[cfg(feature = "node")]
use super::messages::take_json::Members;
use super::messages::{self, AtEnd, HoldPage, Resets, Settle, Units, Window};

pub(super) type Limits = BTreeMap<String, Limit>;

crate::messages! {
    #[derive(Eq)]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub struct Limit {
        pub(super) units: u64,
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub(super) every_ms: Option<u64>,
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub(super) window: Option<Window>,
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub(super) resets: Option<Resets>,
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub(super) notify: Option<Box<Notify>>,
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "is_default"))]
        pub(super) plan: bool,
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub(super) anchor_ms: Option<u64>,
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "Option::is_none"))]
        pub(super) forget_after_ms: Option<u64>,
    }

    #[derive(Eq)]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub(crate) struct Notify {
        pub(super) sink: String,
        pub(super) at_percent: Vec<u8>,
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "is_default"))]
        pub(super) on_refusal: bool,
    }

    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub enum BudgetCommand {
        /// Creates or changes limits. Used, held and added units stay.
        Set(BTreeMap<String, Limit>),
        /// Uses units, if all named limits have enough.
        Take(Take),
        /// Holds units for `for_ms`, if all named limits have enough.
        Reserve(Reserve),
        /// Counts units as used, even if fewer are left. With `hold`, also ends that hold.
        Settle(Settle),
        /// Makes an open hold end `for_ms` from now.
        Extend {
            hold: String,
            for_ms: u64,
        },
        /// Ends a hold, and charges nothing.
        Release {
            hold: String,
        },
        /// Adds extra units, which do not expire.
        Add(Units),
        /// Removes limits. Removing the last limit deletes the budget.
        Drop(Vec<String>),
    }

    #[derive(Default)]
    #[cfg_attr(feature = "node", serde(try_from = "Members<Limit>"))]
    pub struct Take {
        pub(super) units: Units,
        pub(super) limits: BTreeMap<String, Limit>,
    }

    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub struct Reserve {
        pub(super) hold: String,
        pub(super) units: Units,
        pub(super) for_ms: u64,
        #[cfg_attr(feature = "node", serde(default))]
        pub(super) at_end: AtEnd,
        #[cfg_attr(feature = "node", serde(default))]
        pub(super) limits: BTreeMap<String, Limit>,
    }

    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub enum BudgetAnswer {
        Usage(BTreeMap<String, Usage>),
        Holds(HoldPage),
    }

    #[derive(Eq)]
    #[cfg_attr(feature = "node", derive(schemars::JsonSchema))]
    pub struct Usage {
        pub(super) limit: Limit,
        pub(super) used: u64,
        pub(super) held: u64,
        pub(super) added: u64,
        pub(super) left: i64,
        pub(super) resets_at_ms: Option<u64>,
        #[since(2)]
        #[cfg_attr(feature = "node", serde(skip_serializing_if = "is_default"))]
        pub(super) waived: u64,
    }
}

impl Limit {
    pub(super) fn without_options(self) -> messages::Limit {
        let Self { units, every_ms, window, resets, notify, .. } = self;
        let notify = notify.map(|new| Box::new(messages::Notify { sink: new.sink, at_percent: new.at_percent }));
        messages::Limit { units, every_ms, window, resets, notify }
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

impl From<messages::Limit> for Limit {
    fn from(messages::Limit { units, every_ms, window, resets, notify }: messages::Limit) -> Self {
        let notify =
            notify.map(|old| Box::new(Notify { sink: old.sink, at_percent: old.at_percent, on_refusal: false }));
        Self { units, every_ms, window, resets, notify, plan: false, anchor_ms: None, forget_after_ms: None }
    }
}

impl From<messages::Take> for Take {
    fn from(messages::Take { units, limits }: messages::Take) -> Self {
        Self { units, limits: widen(limits) }
    }
}

impl From<messages::Reserve> for Reserve {
    fn from(messages::Reserve { hold, units, for_ms, at_end, limits }: messages::Reserve) -> Self {
        Self { hold, units, for_ms, at_end, limits: widen(limits) }
    }
}

impl From<messages::BudgetCommand> for BudgetCommand {
    fn from(command: messages::BudgetCommand) -> Self {
        use messages::BudgetCommand as First;
        match command {
            First::Set(limits) => Self::Set(widen(limits)),
            First::Take(take) => Self::Take(take.into()),
            First::Reserve(reserve) => Self::Reserve(reserve.into()),
            First::Settle(settle) => Self::Settle(settle),
            First::Extend { hold, for_ms } => Self::Extend { hold, for_ms },
            First::Release { hold } => Self::Release { hold },
            First::Add(units) => Self::Add(units),
            First::Drop(names) => Self::Drop(names),
        }
    }
}

impl BudgetAnswer {
    pub(super) fn without_options(self) -> messages::BudgetAnswer {
        let narrow = |(name, Usage { limit, used, held, added, left, resets_at_ms, .. })| {
            (name, messages::Usage { limit: limit.without_options(), used, held, added, left, resets_at_ms })
        };
        match self {
            Self::Usage(usage) => messages::BudgetAnswer::Usage(usage.into_iter().map(narrow).collect()),
            Self::Holds(page) => messages::BudgetAnswer::Holds(page),
        }
    }
}

#[cfg(feature = "node")]
impl TryFrom<Members<Limit>> for Take {
    type Error = &'static str;

    fn try_from(members: Members<Limit>) -> Result<Self, Self::Error> {
        members.into_parts().map(|(units, limits)| Self { units, limits })
    }
}

pub(super) fn widen(limits: impl IntoIterator<Item = (impl Into<String>, impl Into<Limit>)>) -> Limits {
    limits.into_iter().map(|(name, limit)| (name.into(), limit.into())).collect()
}

#[cfg(feature = "node")]
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
