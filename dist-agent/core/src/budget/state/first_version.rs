//! The state in version 1 of the module, which clusters wrote before the data formats 4.
//!
//! The writer is a replay rule. A logged command of version 1 stores the state in version 1, too, and so drops the
//! excused units (`balance.rs`). `messages!` cannot generate this conversion, because it never loses data on purpose.

use quota::Meter;
use versioned_types::{Inline, Layout, Reader, Writer};

use super::Budget;
use crate::agent::versions::{ConversionError, Facts, Types, Versioned};
use crate::budget::account::Account;
use crate::budget::balance::Balance;
use crate::budget::holds::Holds;
use crate::budget::messages::{Limit, Notify, Resets, Window};
use crate::budget::notices::{FirstNotices, Notices};

rafted_value::messages! {
    pub(in crate::budget) struct FirstBudget {
        holds: Holds,
        limits: Vec<FirstAccount>,
    }

    struct FirstAccount {
        name: String,
        limit: FirstLimit,
        meter: Meter,
        changed_at: u64,
        notices: Option<Box<FirstNotices>>,
    }

    struct FirstLimit {
        units: u64,
        every_ms: Option<u64>,
        window: Option<Window>,
        resets: Option<Resets>,
        notify: Option<Box<FirstNotify>>,
    }

    struct FirstNotify { sink: String, at_percent: Vec<u8> }
}

impl From<FirstLimit> for Limit {
    fn from(FirstLimit { units, every_ms, window, resets, notify }: FirstLimit) -> Self {
        let notify =
            notify.map(|old| Box::new(Notify { sink: old.sink, at_percent: old.at_percent, on_refusal: false }));
        Self { every_ms, window, resets, notify, ..Self::total(units) }
    }
}

impl From<Limit> for FirstLimit {
    fn from(Limit { units, every_ms, window, resets, notify, .. }: Limit) -> Self {
        let notify = notify.map(|new| Box::new(FirstNotify { sink: new.sink, at_percent: new.at_percent }));
        Self { units, every_ms, window, resets, notify }
    }
}

fn widen(FirstBudget { holds, limits }: FirstBudget) -> Budget {
    let read = |FirstAccount { name, limit, meter, changed_at, notices }| {
        let (limit, notices) = (limit.into(), notices.map(|notices| Box::new(Notices::from_first(*notices))));
        Account { name, limit, balance: Balance { meter, ..Balance::default() }, changed_at, active_at: 0, notices }
    };
    Budget { holds, limits: limits.into_iter().map(read).collect() }
}

fn narrow(Budget { holds, limits }: Budget) -> FirstBudget {
    let write = |Account { name, limit, balance, changed_at, notices, .. }| {
        let notices = notices.map(|notices| Box::new(notices.into_first()));
        FirstAccount { name, limit: limit.into(), meter: balance.meter, changed_at, notices }
    };
    FirstBudget { holds, limits: limits.into_iter().map(write).collect() }
}

impl Versioned for Budget {
    const FACTS: Facts = Facts::new(2, 1, false);

    fn former_layout(_: u32) -> Layout {
        Layout::of::<rkyv::Archived<FirstBudget>>()
    }

    fn read_former(reader: &mut Reader<'_>, at: usize) -> Result<Self, ConversionError> {
        reader.plain::<FirstBudget>(at).map(widen)
    }

    fn write_former(&self, writer: &mut Writer<'_>) -> Result<Inline, ConversionError> {
        let fits = |account: &Account| {
            Limit::from(FirstLimit::from(account.limit.clone())) == account.limit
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
