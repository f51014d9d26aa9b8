//! The arithmetic of one limit: how many units are left, and when more will be available. A [`Rule`] defines the limit,
//! and a [`Meter`] counts the used units. A caller can grant extra units on top of the limit, which are called *added*
//! units.
//!
//! ```text
//!   left = rule.units + added - used
//! ```
//!
//! Time is a plain number that the caller passes in. The number may count seconds or any other interval, but
//! [`Refill::Calendar`] needs milliseconds since 1970. As time passes, used units can *come back*, that is, become
//! available again. `Meter::advance` calculates this refill. It keeps fractions of a unit, so frequent calls lose
//! nothing to rounding.

use std::num::NonZeroU64;

use crate::calendar::Period;

/// A limit: its number of units, and how used units come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Rule {
    units: u64,
    refill: Refill,
}

/// How used units come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Refill {
    /// Used units stay used.
    Never,
    /// Units come back at a constant rate, as in a token bucket.
    Steady {
        /// The number of units that come back in the time `every`.
        units: u64,
        /// The time in which `units` come back.
        every: NonZeroU64,
    },
    /// The first use opens a window of this length. All units come back when the window ends.
    Window(NonZeroU64),
    /// All units come back at the end of each period.
    Calendar(Period),
    /// Like `Calendar`, but the periods are shifted, for instance to a customer's billing day. If a month is too short
    /// for the anchor's day, the period ends on that month's last day.
    Anchored {
        /// The length of each period.
        period: Period,
        /// The start of any one period, in milliseconds since 1970.
        anchor: u64,
    },
}

impl Rule {
    /// Creates a limit of `units`.
    #[must_use]
    pub const fn new(units: u64, refill: Refill) -> Self {
        Self { units, refill }
    }
}

/// Counts the used units of one limit. Call [`Meter::advance`] with the current time before any other method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "rkyv", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub struct Meter {
    used: u64,
    /// The progress of a steady refill: so far, `fraction / every` of the next unit has come back.
    fraction: u64,
    added: u64,
    /// The number of added units that have been used. These *spent* units are included in both `used` and `added`,
    /// until a refill removes them from both.
    spent: u64,
    /// The latest time that was passed to `advance`. While a window is open, this is the start of the window instead.
    since: u64,
}

impl Meter {
    /// The number of units that are in use.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used
    }

    /// The number of units that [`Meter::add`] has added. At each refill, the added units that have been used are
    /// subtracted from this number.
    #[must_use]
    pub fn added(&self) -> u64 {
        self.added
    }

    /// The number of units that are left. It is negative if more were charged than the limit allows.
    #[must_use]
    pub fn left(&self, rule: Rule) -> i128 {
        i128::from(rule.units) + i128::from(self.added) - i128::from(self.used)
    }

    /// The number of units that were used beyond the limit, and are not yet paid for with added units.
    #[must_use]
    pub fn excess(&self, rule: Rule) -> u64 {
        (self.used - self.spent).saturating_sub(rule.units)
    }

    /// Brings back the units that are due at `now`. If `now` is earlier than in the previous call, nothing changes.
    #[inline]
    pub fn advance(&mut self, rule: Rule, now: u64) {
        let now = now.max(self.since);
        match (rule.refill, self.resets_at(rule)) {
            (Refill::Steady { units, every }, _) => {
                self.remove_spent();
                let parts = u128::from(now - self.since) * u128::from(units) + u128::from(self.fraction);
                let every = u128::from(every.get());
                if parts >= u128::from(self.used) * every {
                    (self.used, self.fraction) = (0, 0);
                } else {
                    // The casts are lossless: the quotient is below `used`, and the remainder is below `every`.
                    let whole = if parts < every { 0 } else { parts / every };
                    (self.used, self.fraction) = (self.used - whole as u64, (parts - whole * every) as u64);
                }
            }
            (_, Some(end)) if end <= now => self.reset(),
            (Refill::Window(_), Some(_)) => return,
            _ => {}
        }
        self.since = now;
    }

    /// Brings back all of the limit's own units, as the end of a period does. Unused added units stay.
    pub fn reset(&mut self) {
        self.remove_spent();
        (self.used, self.fraction) = (0, 0);
    }

    /// Counts `units` as used, even if fewer are left.
    pub fn charge(&mut self, rule: Rule, units: u64) {
        self.used = self.used.saturating_add(units);
        self.spend_added(rule, units);
    }

    /// Adds units on top of the limit. Added units are used only when the limit's own units have run out. Unused added
    /// units stay available after a refill.
    pub fn add(&mut self, rule: Rule, units: u64) {
        self.added = self.added.saturating_add(units);
        self.spend_added(rule, units);
    }

    /// Refunds up to `units` of a charge that was made at the time `charged_at`, and returns the number refunded. If a
    /// refill may have brought these units back already, refunds nothing. `rule` must have been in force since
    /// `charged_at`.
    pub fn refund(&mut self, rule: Rule, units: u64, charged_at: u64) -> u64 {
        let is_counted = match rule.refill {
            Refill::Never => true,
            Refill::Steady { .. } => false,
            Refill::Window(_) => self.since <= charged_at,
            Refill::Calendar(period) => self.since < period.end(charged_at),
            Refill::Anchored { period, anchor } => self.since < period.anchored_end(anchor, charged_at),
        };
        let refunded = if is_counted { units.min(self.used) } else { 0 };
        self.spent -= refunded.saturating_sub(self.excess(rule)).min(self.spent);
        self.used -= refunded;
        refunded
    }

    /// Switches from the rule `old` to the rule `new` at the time `now`. The used units stay used.
    pub fn change_rule(&mut self, old: Rule, new: Rule, now: u64) {
        self.advance(old, now);
        self.fraction = match (old.refill, new.refill) {
            // The cast is lossless, because `fraction` is below `from`.
            (Refill::Steady { every: from, .. }, Refill::Steady { every: to, .. }) => {
                (u128::from(self.fraction) * u128::from(to.get()) / u128::from(from.get())) as u64
            }
            _ => 0,
        };
        if !matches!((old.refill, new.refill), (Refill::Window(_), Refill::Window(_))) {
            self.since = self.since.max(now);
        }
    }

    /// Returns the earliest time at which `units` are available, assuming that nothing more is charged. Returns `None`
    /// if that never happens. If the units are available already, the result is at or before the time of the last
    /// [`Meter::advance`].
    #[must_use]
    #[inline]
    pub fn available_at(&self, rule: Rule, units: u64) -> Option<u64> {
        let Ok(missing @ 1..) = u128::try_from(i128::from(units) - self.left(rule)) else { return Some(self.since) };
        let mut refilled = *self;
        refilled.remove_spent();
        if units > rule.units.saturating_add(refilled.added) {
            return None;
        }
        let Refill::Steady { units: rate, every } = rule.refill else { return self.resets_at(rule) };
        let parts = missing.saturating_mul(every.get().into()).saturating_sub(self.fraction.into());
        let wait = (rate > 0).then(|| parts.div_ceil(rate.into()))?;
        Some(self.since.saturating_add(u64::try_from(wait).unwrap_or(u64::MAX)))
    }

    /// Returns the time at which all units come back together: the end of the open window, or of the calendar period.
    #[must_use]
    #[inline]
    pub fn resets_at(&self, rule: Rule) -> Option<u64> {
        match rule.refill {
            Refill::Window(length) if self.used > 0 => Some(self.since.saturating_add(length.get())),
            Refill::Calendar(period) => Some(period.end(self.since)),
            Refill::Anchored { period, anchor } => Some(period.anchored_end(anchor, self.since)),
            _ => None,
        }
    }

    /// Creates a meter without added units, at the time 0.
    pub(crate) fn from_parts((used, fraction): (u64, u64)) -> Self {
        Self { used, fraction: if used == 0 { 0 } else { fraction }, ..Self::default() }
    }

    /// The inverse of [`Meter::from_parts`].
    pub(crate) fn parts(&self) -> (u64, u64) {
        (self.used, self.fraction)
    }

    /// Spends added units to cover the use that exceeds the limit. `most` is the maximum number to spend.
    fn spend_added(&mut self, rule: Rule, most: u64) {
        self.spent += self.excess(rule).min(most).min(self.added - self.spent);
    }

    /// Removes the `spent` units from `used` and `added`, so that a refill does not bring them back.
    fn remove_spent(&mut self) {
        (self.used, self.added, self.spent) = (self.used - self.spent, self.added - self.spent, 0);
        if self.used == 0 {
            self.fraction = 0;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400_000;

    fn steady(units: u64, every: u64) -> Rule {
        Rule::new(units, Refill::Steady { units, every: NonZeroU64::new(every).unwrap() })
    }

    fn window(units: u64, length: u64) -> Rule {
        Rule::new(units, Refill::Window(NonZeroU64::new(length).unwrap()))
    }

    /// Returns a meter on which `units` were charged at the time `now`.
    fn charged(rule: Rule, units: u64, now: u64) -> Meter {
        let mut meter = Meter::default();
        meter.advance(rule, now);
        meter.charge(rule, units);
        meter
    }

    fn left_at(mut meter: Meter, rule: Rule, now: u64) -> i128 {
        meter.advance(rule, now);
        meter.left(rule)
    }

    #[test]
    fn units_are_available_exactly_at_the_announced_time() {
        let daily = Rule::new(7, Refill::Calendar(Period::Day));
        for rule in [steady(7, 1_000), steady(7, 3), window(7, 1_000), daily] {
            for (used, added, asked) in [(7, 0, 1), (7, 0, 7), (30, 0, 2), (9, 3, 8), (5, 3, 10)] {
                let mut meter = charged(rule, used, 500);
                meter.add(rule, added);
                let at = meter.available_at(rule, asked).unwrap();
                assert!(left_at(meter, rule, at - 1) < asked.into(), "{rule:?} {used} {added} {asked}");
                assert!(left_at(meter, rule, at) >= asked.into(), "{rule:?} {used} {added} {asked}");
            }
            assert_eq!(charged(rule, 1, 0).available_at(rule, 8), None, "{rule:?}");
        }
        let never = Rule::new(7, Refill::Never);
        assert_eq!(charged(never, 7, 0).available_at(never, 1), None);
    }

    #[test]
    fn many_small_steps_bring_back_as_much_as_one_large_step() {
        let rule = steady(7, 1_000);
        let (mut stepped, mut jumped) = (charged(rule, 50, 0), charged(rule, 50, 0));
        (1..=2_345).for_each(|now| stepped.advance(rule, now));
        jumped.advance(rule, 2_345);
        assert_eq!((stepped, stepped.used()), (jumped, 34));
    }

    #[test]
    fn added_units_are_spent_last_and_never_come_back() {
        for rule in [steady(10, DAY), window(10, DAY), Rule::new(10, Refill::Calendar(Period::Day))] {
            for (used, left) in [(4, 15), (12, 13), (40, 10)] {
                let mut meter = charged(rule, used, 0);
                meter.add(rule, 5);
                assert_eq!(left_at(meter, rule, 9 * DAY), left, "{rule:?} {used}");
            }
        }
    }

    #[test]
    fn a_new_rule_neither_revives_nor_destroys_added_units() {
        let daily = |units| Rule::new(units, Refill::Calendar(Period::Day));
        for (old, used, new, left) in [(Rule::new(0, Refill::Never), 7, daily(10), 13), (daily(10), 9, daily(1), 11)] {
            let mut meter = charged(old, 0, 0);
            meter.add(old, 10);
            meter.charge(old, used);
            meter.change_rule(old, new, 1);
            assert_eq!(left_at(meter, new, DAY), left, "{old:?}");
        }
    }

    #[test]
    fn a_refund_never_returns_units_twice() {
        let refund = |rule, now| {
            let mut meter = charged(rule, 5, 100);
            meter.advance(rule, now);
            meter.charge(rule, 5);
            meter.refund(rule, 3, 100)
        };
        assert_eq!(refund(Rule::new(10, Refill::Never), 9 * DAY), 3);
        assert_eq!(refund(steady(10, 1_000), 600), 0);
        assert_eq!([refund(window(10, 1_000), 1_099), refund(window(10, 1_000), 1_100)], [3, 0]);
        let daily = Rule::new(10, Refill::Calendar(Period::Day));
        assert_eq!([refund(daily, DAY - 1), refund(daily, DAY)], [3, 0]);
    }

    #[test]
    fn the_largest_numbers_do_not_overflow() {
        for rule in [steady(u64::MAX, 1), steady(u64::MAX, u64::MAX), steady(1, u64::MAX), window(u64::MAX, u64::MAX)] {
            let mut meter = charged(rule, u64::MAX, 1);
            meter.charge(rule, 1);
            assert!(meter.available_at(rule, 1).is_some());
            meter.add(rule, u64::MAX);
            meter.advance(rule, u64::MAX);
            assert!(meter.left(rule) > 0);
        }
    }
}
