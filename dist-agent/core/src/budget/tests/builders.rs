//! Lets the tests build the module's own messages with the public constructors.

use std::time::SystemTime;

use super::*;

impl Limit {
    pub(crate) fn total(units: u64) -> Self {
        messages::Limit::total(units).into()
    }

    pub(crate) fn rate(units: u64, every: Duration) -> Self {
        messages::Limit::rate(units, every).into()
    }

    pub(crate) fn fixed_window(units: u64, length: Duration) -> Self {
        messages::Limit::fixed_window(units, length).into()
    }

    pub(crate) fn resetting(units: u64, resets: Resets) -> Self {
        messages::Limit::resetting(units, resets).into()
    }

    pub(crate) fn notifying(self, sink: &str, at_percent: impl Into<Vec<u8>>) -> Self {
        Self { notify: Self::from(messages::Limit::total(0).notifying(sink, at_percent)).notify, ..self }
    }

    pub(crate) fn notifying_on_refusal(self, sink: &str, at_percent: impl Into<Vec<u8>>) -> Self {
        LimitWithOptions(self).notifying_on_refusal(sink, at_percent).0
    }

    pub(crate) fn for_plan(self) -> Self {
        LimitWithOptions(self).for_plan().0
    }

    pub(crate) fn anchored_at(self, anchor: SystemTime) -> Self {
        LimitWithOptions(self).anchored_at(anchor).0
    }

    pub(crate) fn forget_after(self, idle: Duration) -> Self {
        LimitWithOptions(self).forget_after(idle).0
    }
}

impl Take {
    pub(super) fn new(units: impl IntoIterator<Item = (impl Into<String>, u64)>) -> Self {
        messages::Take::new(units).into()
    }
}

impl Reserve {
    pub(crate) fn new(hold: &str, units: impl IntoIterator<Item = (impl Into<String>, u64)>, time: Duration) -> Self {
        messages::Reserve::new(hold, units, time).into()
    }
}
