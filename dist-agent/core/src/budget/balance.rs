//! The counts of one limit, across changes of its definition.
//!
//! If a limit is lowered, more units may be in use than the new definition has. These units are *excused*, because the
//! earlier definition allowed them. Purchased units pay for an overdraft, but never for excused units. In a plan,
//! excused units are also *waived*: they do not lower the number of units that are left. Each limit is a plan, unless
//! an earlier release has last set it.

use quota::{Meter, Rule};

use super::messages::Limit;

rafted_value::messages! {
    /// The used and the purchased units of a limit. Call [`Balance::advance`] with the current time before you change
    /// or read a count.
    #[derive(Copy, Default)]
    pub(super) struct Balance {
        pub(super) meter: Meter,
        /// The used units above the limit that an earlier definition allowed.
        pub(super) excused: u64,
        /// The held units that an earlier plan had granted from its own units. They are excused when they are charged.
        pub(super) promised: u64,
    }
}

impl Balance {
    /// Brings back the units that are due at `now`.
    pub(super) fn advance(&mut self, limit: &Limit, now: u64) {
        self.meter.advance(rule(limit), now);
        self.trim_excused(limit);
    }

    pub(super) fn charge(&mut self, limit: &Limit, units: u64) {
        self.meter.charge(self.spending_rule(limit), units);
    }

    /// Call this before the definition `old` is replaced by a plan, while `held` units are reserved.
    pub(super) fn promise(&mut self, old: &Limit, held: u64, now: u64) {
        self.advance(old, now);
        let own = u64::try_from(self.meter.left(rule(old)) - i128::from(self.unspent())).unwrap_or(0);
        self.promised = held.min(self.promised.max(own));
    }

    /// Charges the part of a hold's `units` that was promised, without spending purchased units. Returns that part.
    pub(super) fn charge_promised(&mut self, limit: &Limit, units: u64, now: u64) -> u64 {
        let promised = units.min(self.promised);
        if promised > 0 {
            self.advance(limit, now);
            (self.promised, self.excused) = (self.promised - promised, self.excused.saturating_add(promised));
            self.charge(limit, promised);
            self.trim_excused(limit);
        }
        promised
    }

    pub(super) fn add(&mut self, limit: &Limit, units: u64) {
        self.meter.add(self.spending_rule(limit), units);
    }

    /// Refunds up to `units` of a charge that was made at the time `charged_at`, and returns the number refunded.
    pub(super) fn refund(&mut self, limit: &Limit, units: u64, charged_at: u64) -> u64 {
        let refunded = self.meter.refund(self.spending_rule(limit), units, charged_at);
        self.trim_excused(limit);
        refunded
    }

    /// Switches to the definition `new`. Returns whether the kind of limit or its period has changed.
    pub(super) fn change(&mut self, old: &Limit, new: &Limit, now: u64) -> bool {
        self.advance(old, now);
        // Compare the ends of the periods, because different anchors can describe the same periods.
        let period = |limit: &Limit| (limit.every_ms, limit.window, limit.resets, self.resets_at(limit));
        let is_other_period = period(old) != period(new);
        // A limit that becomes a plan loses all its debt. Version 1 of the module did not record excused units, so they
        // may look like an overdraft.
        let overdraft = if new.plan && !old.plan { 0 } else { self.meter.excess(self.spending_rule(old)) };
        self.meter.change_rule(rule(old), rule(new), now);
        if new.plan && is_other_period {
            self.meter.reset();
        }
        self.excused = self.meter.excess(rule(new)).saturating_sub(overdraft);
        is_other_period
    }

    pub(super) fn waived(&self, limit: &Limit) -> u64 {
        if limit.plan { self.excused } else { 0 }
    }

    /// The number of used units at which none are left.
    pub(super) fn total(&self, limit: &Limit) -> u64 {
        limit.units.saturating_add(self.meter.added()).saturating_add(self.waived(limit))
    }

    /// The units that are left, including those of open holds.
    pub(super) fn left(&self, limit: &Limit) -> i128 {
        self.meter.left(rule(limit)) + i128::from(self.waived(limit))
    }

    pub(super) fn resets_at(&self, limit: &Limit) -> Option<u64> {
        self.meter.resets_at(rule(limit))
    }

    /// Returns a time from which `units` are available if nothing more is charged, or `None` if there is no such time.
    /// The time is exact if it is in the future.
    pub(super) fn available_at(&self, limit: &Limit, units: u64) -> Option<u64> {
        // Waived units come back before the limit's own units. So they shorten only the wait for the end of a debt.
        let waived = if units == 0 { self.waived(limit) } else { 0 };
        let rule = Rule::new(limit.units.saturating_add(waived), limit.refill());
        if self.left(limit) >= units.into() { Some(0) } else { self.meter.available_at(rule, units) }
    }

    /// Returns the time from which this balance equals that of a new limit, or `None` if there is no such time.
    pub(super) fn blank_at(&self, limit: &Limit) -> Option<u64> {
        if self.unspent() > 0 { None } else { self.meter.available_at(rule(limit), limit.units) }
    }

    /// The purchased units that are left.
    fn unspent(&self) -> u64 {
        let mut refilled = self.meter;
        refilled.reset();
        refilled.added()
    }

    /// The rule above whose units the purchased units are spent.
    fn spending_rule(&self, limit: &Limit) -> Rule {
        Rule::new(limit.units.saturating_add(self.excused), limit.refill())
    }

    /// Forgets the excused units that have come back.
    fn trim_excused(&mut self, limit: &Limit) {
        self.excused = self.excused.min(self.meter.excess(rule(limit)));
    }
}

fn rule(limit: &Limit) -> Rule {
    Rule::new(limit.units, limit.refill())
}
