//! Automatic sizing, which adapts the number of a group's members to the group's load.

use std::ops::RangeInclusive;

use crate::config::{LOOKS_TO_GROW, LOOKS_TO_SHRINK};

/// How many members a group starts: either a fixed number, or a range within which the group adapts its size to its
/// load.
///
/// A group with a range checks its load every 250 ms (`LOOK_EVERY`). It grows by 50 % if two checks in a row find
/// waiting messages and no free member. It shrinks by 25 % if at most half of its members were busy for five seconds.
/// The remaining 75 % are enough for that load, so the size does not oscillate.
///
/// When the group shrinks, each removed member first finishes its current message, however long that takes. At least
/// one member always stays: `0..=10` means `1..=10`. The size does not change while at least half of the members are
/// being restarted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Size(pub(crate) RangeInclusive<usize>);

impl From<usize> for Size {
    fn from(count: usize) -> Self {
        Self(count..=count)
    }
}

impl From<RangeInclusive<usize>> for Size {
    fn from(bounds: RangeInclusive<usize>) -> Self {
        // Keep at least one member. A group without members accepts no messages, and so would never grow.
        let (least, most) = bounds.into_inner();
        Self(least.max(1).min(most)..=most)
    }
}

/// How busy a group is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Load {
    /// The number of members, including those that are being restarted.
    pub members: usize,
    /// The number of busy members, that is, members that are not waiting for a message.
    pub busy: usize,
    /// The number of messages that no member has taken yet.
    pub waiting: usize,
}

#[derive(Debug)]
pub(crate) struct Sizing {
    bounds: RangeInclusive<usize>,
    busy_checks: u32,
    idle_checks: u32,
}

impl Sizing {
    pub(crate) fn new(bounds: RangeInclusive<usize>) -> Self {
        Self { bounds, busy_checks: 0, idle_checks: 0 }
    }

    /// Returns the new size if the group should change it.
    pub(crate) fn check(&mut self, load: Load) -> Option<usize> {
        let Load { members, busy, waiting } = load;
        if members == 0 {
            return None; // The group is ending, or all members have stopped for good.
        }
        self.busy_checks = if waiting > 0 && busy >= members { self.busy_checks + 1 } else { 0 };
        self.idle_checks = if waiting == 0 && busy * 2 <= members { self.idle_checks + 1 } else { 0 };
        let size = if self.busy_checks >= LOOKS_TO_GROW {
            (members + (members / 2).max(1)).min(*self.bounds.end())
        } else if self.idle_checks >= LOOKS_TO_SHRINK {
            // Shrink by 25 %, but not below the lower bound. The group may already be below that bound, because members
            // that stopped for good are not replaced. The final `min` keeps such a group from growing here.
            (members.saturating_sub((members / 4).max(1))).max(*self.bounds.start()).min(members)
        } else {
            return None;
        };
        (self.busy_checks, self.idle_checks) = (0, 0);
        (size != members).then_some(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(
        sizing: &mut Sizing,
        mut members: usize,
        checks: usize,
        load: impl Fn(usize) -> (usize, usize),
    ) -> Vec<usize> {
        let mut sizes = Vec::new();
        for _ in 0..checks {
            let (busy, waiting) = load(members);
            if let Some(size) = sizing.check(Load { members, busy, waiting }) {
                members = size;
                sizes.push(size);
            }
        }
        sizes
    }

    #[test]
    fn a_group_grows_to_the_needed_size_and_keeps_it() {
        let mut sizing = Sizing::new(2..=100);
        // There is always work for 30 members.
        let wanted = |members: usize| (members.min(30), 30_usize.saturating_sub(members));
        assert_eq!(sizes(&mut sizing, 2, 1_000, wanted), [3, 4, 6, 9, 13, 19, 28, 42]);
        // Then there is work for only 5 members. The group stops shrinking at 9, where more than half are busy.
        assert_eq!(sizes(&mut sizing, 42, 1_000, |members| (members.min(5), 0)), [32, 24, 18, 14, 11, 9]);
        assert_eq!(sizes(&mut sizing, 9, 1_000, |_| (0, 0)), [7, 6, 5, 4, 3, 2]);
        assert_eq!(sizes(&mut sizing, 50, 10_000, |members| (members, 1)).last(), Some(&100));
    }

    #[test]
    fn a_short_burst_changes_nothing() {
        let mut sizing = Sizing::new(2..=100);
        for _ in 0..100 {
            assert_eq!(sizing.check(Load { members: 10, busy: 10, waiting: 9 }), None);
            assert_eq!(sizing.check(Load { members: 10, busy: 10, waiting: 0 }), None);
        }
    }
}
