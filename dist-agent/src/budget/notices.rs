//! Notices: the messages that a budget sends to a *sink* (an external system) when the use of a limit reaches a given
//! percentage.
//!
//! A command only records a notice, and the budget's timeout handler sends it. This keeps commands working while a sink
//! is down. During such an outage, the budget's queue of outgoing messages fills up. If commands sent the notices
//! themselves, a full queue would make them fail. A timeout handler that fails is simply retried later.

use std::fmt::Write as _;

use quota::Meter;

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
    }

    pub(super) struct Notice { percent: u8, used: u64, units: u64, resets_at_ms: Option<u64> }
}

impl Notices {
    /// Records a notice if the use has reached a new percentage. `meter` counts the limit's used units, and must be up
    /// to date.
    pub(super) fn check(&mut self, limit: &Limit, meter: &Meter) {
        let period_end = meter.resets_at(limit.rule());
        if period_end != self.period_end {
            (self.period_end, self.reached, self.used_up) = (period_end, 0, 0);
        }
        let notice = self.current(limit, meter);
        if notice.percent > self.reached {
            (self.reached, self.unsent) = (notice.percent, Some(notice));
        }
    }

    /// Call this when units are added. `meter` is the meter before the addition.
    pub(super) fn before_add(&mut self, limit: &Limit, meter: &Meter) {
        if limit.every_ms.is_none() && limit.resets.is_none() {
            self.used_up = meter.used().min(limit.units.saturating_add(meter.added()));
        }
    }

    /// Call this after the limit's number of units has changed. Percentages above the current usage can then cause a
    /// notice again.
    pub(super) fn rearm(&mut self, limit: &Limit, meter: &Meter) {
        self.reached = self.reached.min(self.current(limit, meter).percent);
    }

    /// Returns the notice for the highest percentage that the use has reached. Its `percent` is 0 if there is none.
    fn current(&self, limit: &Limit, meter: &Meter) -> Notice {
        let used = meter.used().saturating_sub(self.used_up);
        let units = limit.units.saturating_add(meter.added()).saturating_sub(self.used_up);
        let is_reached = |percent: &u8| used > 0 && u128::from(used) * 100 >= u128::from(units) * u128::from(*percent);
        let percentages = limit.notify.iter().flat_map(|notify| &notify.at_percent).copied();
        let percent = percentages.filter(is_reached).max().unwrap_or(0);
        Notice { percent, used, units, resets_at_ms: meter.resets_at(limit.rule()) }
    }
}

impl Notice {
    /// Returns the payload for the sink. It is written by hand, because budgets also work without the feature `node`.
    pub(super) fn json(&self, budget: &str, limit: &str) -> String {
        let Self { percent, used, units, resets_at_ms } = self;
        let (budget, limit) = (json_string(budget), json_string(limit));
        let resets = resets_at_ms.map_or("null".to_owned(), |time| time.to_string());
        format!(
            "{{\"budget\":{budget},\"limit\":{limit},\"percent\":{percent},\"used\":{used},\"units\":{units},\
             \"resets_at_ms\":{resets}}}"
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
