//! Notices: the messages that a budget sends to a *sink* (an external system) when the use of a limit reaches a given
//! percentage.
//!
//! A command only records a notice, and the budget's timeout handler sends it. This keeps commands working while a sink
//! is down. During such an outage, the budget's queue of outgoing messages fills up. If commands sent the notices
//! themselves, a full queue would make them fail. A timeout handler that fails is simply retried later.

use std::fmt::Write as _;

use super::balance::Balance;
use super::messages::Limit;

rafted_value::messages! {
    /// The notices of one limit in its current period.
    #[derive(Default)]
    pub(super) struct Notices {
        /// The end of the window or calendar period, if the limit has one.
        period_end: Option<u64>,
        /// The highest percentage that has caused a notice in this period.
        reached: u8,
        /// The units that were already used when the command `add` last added extra units. Percentages ignore these
        /// used units. For example, a customer has used 9,900 of 9,900 credits, and buys 100 more. The usage then
        /// counts as 0 of 100, not as 99 %. `add` sets this field only for limits that never refill or reset.
        used_up: u64,
        /// The notice that the timeout handler will send. A later notice replaces it.
        pub(super) unsent: Option<Notice>,
        /// Whether a refusal has caused the latest notice. Further refusals then cause none.
        has_refused: bool,
    }

    pub(super) struct Notice {
        percent: u8,
        used: u64,
        units: u64,
        resets_at_ms: Option<u64>,
        is_refusal: bool,
    }

    /// [`Notices`] in version 1 of the module.
    pub(super) struct FirstNotices { period_end: Option<u64>, reached: u8, used_up: u64, unsent: Option<FirstNotice> }

    struct FirstNotice { percent: u8, used: u64, units: u64, resets_at_ms: Option<u64> }
}

impl Notices {
    pub(super) fn from_first(FirstNotices { period_end, reached, used_up, unsent }: FirstNotices) -> Self {
        let read = |FirstNotice { percent, used, units, resets_at_ms }| Notice {
            percent,
            used,
            units,
            resets_at_ms,
            is_refusal: false,
        };
        Self { period_end, reached, used_up, unsent: unsent.map(read), has_refused: false }
    }

    pub(super) fn into_first(self) -> FirstNotices {
        let Self { period_end, reached, used_up, unsent, .. } = self;
        let write =
            |Notice { percent, used, units, resets_at_ms, .. }| FirstNotice { percent, used, units, resets_at_ms };
        FirstNotices { period_end, reached, used_up, unsent: unsent.map(write) }
    }

    /// Whether [`Notices::into_first`] loses nothing.
    pub(super) fn fit_first(&self) -> bool {
        !self.has_refused && self.unsent.as_ref().is_none_or(|notice| !notice.is_refusal)
    }

    /// Records a notice if the use has reached a new percentage. `balance` must be up to date.
    pub(super) fn check(&mut self, limit: &Limit, balance: &Balance) {
        let period_end = balance.resets_at(limit);
        if period_end != self.period_end {
            self.begin_period(period_end);
        }
        let notice = self.current(limit, balance);
        if notice.percent > self.reached {
            (self.reached, self.has_refused, self.unsent) = (notice.percent, false, Some(notice));
        }
    }

    /// Records the notice for a refused request, unless the sink already gets a notice of this cut-off. Returns whether
    /// a notice was recorded.
    ///
    /// The percentages stay armed, because one very large request may be refused early in a period.
    pub(super) fn check_refusal(&mut self, limit: &Limit, balance: &Balance) -> bool {
        let before = self.unsent.clone();
        self.check(limit, balance);
        if self.has_refused || self.reached == 100 {
            return self.unsent != before;
        }
        let notice = Notice { percent: 100, is_refusal: true, ..self.current(limit, balance) };
        (self.has_refused, self.unsent) = (true, Some(notice));
        true
    }

    /// Allows each notice again.
    pub(super) fn begin_period(&mut self, period_end: Option<u64>) {
        *self = Self { period_end, unsent: self.unsent.take(), ..Self::default() };
    }

    /// Call this when units are added. `balance` is the balance before the addition.
    pub(super) fn before_add(&mut self, limit: &Limit, balance: &Balance) {
        if limit.every_ms.is_none() && limit.resets.is_none() {
            self.used_up = balance.meter.used().min(balance.total(limit));
        }
    }

    /// Call this after the limit's number of units has changed. Percentages above the current usage can then cause a
    /// notice again, and so can a refusal.
    pub(super) fn rearm(&mut self, limit: &Limit, balance: &Balance) {
        self.reached = self.reached.min(self.current(limit, balance).percent);
        self.has_refused = false;
    }

    /// Returns the notice for the highest percentage that the use has reached. Its `percent` is 0 if there is none.
    fn current(&self, limit: &Limit, balance: &Balance) -> Notice {
        let used = balance.meter.used().saturating_sub(self.used_up);
        let units = balance.total(limit).saturating_sub(self.used_up);
        let is_reached = |percent: &u8| used > 0 && u128::from(used) * 100 >= u128::from(units) * u128::from(*percent);
        let percentages = limit.notify.iter().flat_map(|notify| &notify.at_percent).copied();
        let percent = percentages.filter(is_reached).max().unwrap_or(0);
        Notice { percent, used, units, resets_at_ms: balance.resets_at(limit), is_refusal: false }
    }
}

impl Notice {
    /// Returns the payload for the sink. It is written by hand, because budgets also work without the feature `node`.
    pub(super) fn json(&self, budget: &str, limit: &str) -> String {
        let Self { percent, used, units, resets_at_ms, is_refusal } = self;
        let refused = if *is_refusal { r#","refused":true"# } else { "" };
        let (budget, limit) = (json_string(budget), json_string(limit));
        let resets = resets_at_ms.map_or("null".to_owned(), |time| time.to_string());
        format!(
            "{{\"budget\":{budget},\"limit\":{limit},\"percent\":{percent},\"used\":{used},\"units\":{units},\
             \"resets_at_ms\":{resets}{refused}}}"
        )
    }
}

fn json_string(text: &str) -> String {
    let mut json = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => json.extend(['\\', character]),
            // Writing to a string cannot fail.
            '\0'..' ' => drop(write!(json, "\\u{:04x}", u32::from(character))),
            _ => json.push(character),
        }
    }
    json + "\""
}
