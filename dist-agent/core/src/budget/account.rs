//! One limit of a budget, with its balance and its notices.

use super::balance::Balance;
use super::messages::Limit;
use super::notices::Notices;
use crate::agent::effects::Effect;
use crate::id::AgentId;

rafted_value::messages! {
    /// A limit, and its use.
    pub(super) struct Account {
        pub(super) name: String,
        pub(super) limit: Limit,
        pub(super) balance: Balance,
        /// When the command `set` last changed how this limit refills. Charges from before this time are never
        /// refunded. A refill under the old rule may already have returned their units, so a refund could return them
        /// twice.
        pub(super) changed_at: u64,
        /// When the limit was last changed or charged, or a hold on it ended. This time is recorded only for a limit
        /// that may be forgotten.
        pub(super) active_at: u64,
        /// `None` if the limit names no sink.
        pub(super) notices: Option<Box<Notices>>,
    }
}

impl Account {
    pub(super) fn new(name: String, limit: Limit, now: u64) -> Self {
        let notices = limit.notify.as_ref().map(|_| Box::default());
        let mut account = Self { name, limit, balance: Balance::default(), changed_at: 0, active_at: 0, notices };
        account.mark_active(now);
        account
    }

    pub(super) fn set(&mut self, limit: Limit, held: u64, now: u64) {
        if limit.plan && limit != self.limit {
            self.balance.promise(&self.limit, held, now);
        }
        let is_other_period = self.balance.change(&self.limit, &limit, now);
        if is_other_period {
            self.changed_at = now;
        }
        self.notices = limit.notify.as_ref().map(|_| self.notices.take().unwrap_or_default());
        match &mut self.notices {
            Some(notices) if limit.plan && is_other_period => notices.begin_period(self.balance.resets_at(&limit)),
            Some(notices) if (limit.units, limit.plan) != (self.limit.units, self.limit.plan) => {
                notices.rearm(&limit, &self.balance);
            }
            _ => {}
        }
        self.limit = limit;
        self.mark_active(now);
    }

    pub(super) fn add(&mut self, units: u64, now: u64) {
        self.balance.advance(&self.limit, now);
        let before = self.balance;
        self.balance.add(&self.limit, units);
        if let Some(notices) = self.notices.as_mut().filter(|_| units > 0) {
            notices.before_add(&self.limit, &before);
            notices.rearm(&self.limit, &self.balance);
        }
        self.mark_active(now);
    }

    pub(super) fn charge(&mut self, units: u64, now: u64) {
        self.balance.advance(&self.limit, now);
        self.balance.charge(&self.limit, units);
        self.mark_active(now);
    }

    /// Charges a hold that was open until `now`.
    pub(super) fn charge_hold(&mut self, units: u64, now: u64) {
        let promised = self.balance.charge_promised(&self.limit, units, now);
        self.charge(units - promised, now);
    }

    /// Corrects a charge that was made at the time `charged_at`. The old amount is `before`, and the new amount is
    /// `units`. Returns the amount that stays charged.
    ///
    /// If the new amount is lower, the difference is normally refunded. There is no refund if a refill may already have
    /// returned the units. The result is then more than `units`.
    pub(super) fn correct(&mut self, (before, charged_at): (u64, u64), units: u64, now: u64) -> u64 {
        self.charge(units.saturating_sub(before), now);
        let too_many = if charged_at >= self.changed_at { before.saturating_sub(units) } else { 0 };
        units.max(before) - self.balance.refund(&self.limit, too_many, charged_at)
    }

    /// Returns the units that are left at the time `now`, including those of open holds.
    pub(super) fn left(&mut self, now: u64) -> i128 {
        self.balance.advance(&self.limit, now);
        self.balance.left(&self.limit)
    }

    /// Records a notice if one is due. Advances only a copy of the balance, so that the stored state changes little.
    pub(super) fn check_use(&mut self, now: u64) {
        let Some(notices) = &mut self.notices else { return };
        let mut balance = self.balance;
        balance.advance(&self.limit, now);
        notices.check(&self.limit, &balance);
    }

    /// Call this when a request for `asked` units is refused. Returns whether a notice was recorded.
    pub(super) fn check_refusal(&mut self, asked: u64, now: u64) -> bool {
        self.limit.notify.as_ref().is_some_and(|notify| notify.on_refusal)
            && self.left(now) < asked.into()
            && self.notices.as_mut().is_some_and(|notices| notices.check_refusal(&self.limit, &self.balance))
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.notices.as_ref().is_some_and(|notices| notices.unsent.is_some())
    }

    pub(super) fn take_notice(&mut self, budget: &AgentId) -> Option<Effect> {
        let notice = self.notices.as_mut()?.unsent.take()?;
        Some(Effect::deliver(&self.limit.notify.as_ref()?.sink, notice.json(budget.key(), &self.name)))
    }

    pub(super) fn mark_active(&mut self, time: u64) {
        if self.limit.forget_after_ms.is_some() {
            self.active_at = self.active_at.max(time);
        }
    }

    /// Returns the time at which the limit can be forgotten if it has no open hold, and no command uses it. Returns
    /// `None` if the limit must stay.
    pub(super) fn forgotten_at(&self) -> Option<u64> {
        let idle = self.limit.forget_after_ms.filter(|_| !self.has_unsent())?;
        Some(self.balance.blank_at(&self.limit)?.max(self.active_at.saturating_add(idle)))
    }
}
