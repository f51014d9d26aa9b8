//! The state of a budget in version 1 of the module, which the cluster writes until it has the data formats 4.
//!
//! `messages!` cannot generate this conversion, because it loses the excused units (`balance.rs`) on purpose. Any `set`
//! can excuse units, and must still leave a state that the older program can read.

use quota::Meter;

use super::Budget;
use crate::agent::versions::{Forms, Types, Versioned};
use crate::budget::account::Account;
use crate::budget::balance::Balance;
use crate::budget::holds::Holds;
use crate::budget::messages::Limit;
use crate::budget::notices::Notices;

type LimitForms = <Limit as Versioned>::Forms;
type NoticeForms = <Option<Box<Notices>> as Versioned>::Forms;

/// Version 1 of [`Budget`].
#[derive(rafted_value::rkyv::Archive, rafted_value::rkyv::Serialize, rafted_value::rkyv::Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
pub struct FirstBudget {
    holds: Holds,
    limits: Vec<FirstAccount>,
}

#[derive(rafted_value::rkyv::Archive, rafted_value::rkyv::Serialize, rafted_value::rkyv::Deserialize)]
#[rkyv(crate = rafted_value::rkyv)]
struct FirstAccount {
    name: String,
    limit: <LimitForms as Forms>::Form,
    meter: Meter,
    changed_at: u64,
    notices: <NoticeForms as Forms>::Form,
}

impl Versioned for Budget {
    const NUMBER: u32 = 2;
    const CHANGES: bool = true;
    type Forms = FirstBudget;

    fn fits(&self, version: u32) -> bool {
        self.limits.iter().all(|account| account.limit.fits(version) && account.notices.fits(version))
    }

    /// With an empty description, nodes compare only the size of the type. Tests with stored bytes guard its format.
    fn describe(_: &mut Types) -> String {
        String::new()
    }
}

impl Forms for FirstBudget {
    type Latest = Budget;
    type Form = Self;
    type Older = Self;

    fn read(Self { holds, limits }: Self) -> Budget {
        let read = |FirstAccount { name, limit, meter, changed_at, notices }| {
            let (limit, notices) = (LimitForms::read(limit), NoticeForms::read(notices));
            Account { name, limit, balance: Balance { meter, ..Balance::default() }, changed_at, active_at: 0, notices }
        };
        Budget { holds, limits: limits.into_iter().map(read).collect() }
    }

    fn write(Budget { holds, limits }: Budget) -> Option<Self> {
        let write = |Account { name, limit, balance, changed_at, notices, .. }| {
            let (limit, notices) = (LimitForms::write(limit)?, NoticeForms::write(notices)?);
            Some(FirstAccount { name, limit, meter: balance.meter, changed_at, notices })
        };
        Some(Self { holds, limits: limits.into_iter().map(write).collect::<Option<_>>()? })
    }

    fn describe(_: &mut Types) -> String {
        String::new()
    }
}
