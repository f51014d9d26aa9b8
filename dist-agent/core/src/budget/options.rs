//! The options of a limit, for callers in Rust.

use std::time::{Duration, SystemTime};

use super::messages::{Limit, millis};
use super::wide;

/// A [`Limit`] with options, such as [`Limit::for_plan`]. Pass it to
/// [`BudgetHandle::set_with_options`](super::BudgetHandle::set_with_options), or to `limits_with_options` of a request.
// This type has no stored format on purpose, so that it can get more options.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct LimitWithOptions(pub(super) wide::Limit);

impl Limit {
    /// Like [`Limit::notifying`], but the first refusal in a period also sends a notice for 100 %. A refusal does not
    /// count if the request would fit without the open holds.
    pub fn notifying_on_refusal(self, sink: &str, at_percent: impl Into<Vec<u8>>) -> LimitWithOptions {
        LimitWithOptions::from(self).notifying_on_refusal(sink, at_percent)
    }

    /// Marks the limit as a customer's plan. Setting such a limit makes no debt, so purchased units stay usable:
    /// - If only the number of units changes, the use above the new number is *waived*: it does not count.
    /// - If the kind of limit or its period changes, the new plan begins with nothing used.
    ///
    /// A request for more units than a plan has is refused, and is no error, because the customer can buy more.
    pub fn for_plan(self) -> LimitWithOptions {
        LimitWithOptions::from(self).for_plan()
    }

    /// Shifts the periods of a [resetting](Limit::resetting) limit, so that one of them begins at `anchor`. For a
    /// billing day, pass the start of the subscription. If a month is too short for that day, its last day is used.
    pub fn anchored_at(self, anchor: SystemTime) -> LimitWithOptions {
        LimitWithOptions::from(self).anchored_at(anchor)
    }

    /// Makes the budget forget the limit once it has been idle for this time, and has no used, held or purchased units.
    /// The budget is deleted with its last limit. Pass such a limit with each request, which then creates it again.
    pub fn forget_after(self, idle: Duration) -> LimitWithOptions {
        LimitWithOptions::from(self).forget_after(idle)
    }
}

impl LimitWithOptions {
    /// See [`Limit::notifying_on_refusal`].
    pub fn notifying_on_refusal(self, sink: &str, at_percent: impl Into<Vec<u8>>) -> Self {
        let notify = wide::Notify { sink: sink.to_owned(), at_percent: at_percent.into(), on_refusal: true };
        Self(wide::Limit { notify: Some(Box::new(notify)), ..self.0 })
    }

    /// See [`Limit::for_plan`].
    pub fn for_plan(self) -> Self {
        Self(wide::Limit { plan: true, ..self.0 })
    }

    /// See [`Limit::anchored_at`].
    pub fn anchored_at(self, anchor: SystemTime) -> Self {
        Self(wide::Limit { anchor_ms: Some(anchor.duration_since(SystemTime::UNIX_EPOCH).map_or(0, millis)), ..self.0 })
    }

    /// See [`Limit::forget_after`].
    pub fn forget_after(self, idle: Duration) -> Self {
        Self(wide::Limit { forget_after_ms: Some(millis(idle)), ..self.0 })
    }
}

impl From<Limit> for LimitWithOptions {
    fn from(limit: Limit) -> Self {
        Self(limit.into())
    }
}

impl From<LimitWithOptions> for wide::Limit {
    fn from(limit: LimitWithOptions) -> Self {
        limit.0
    }
}
