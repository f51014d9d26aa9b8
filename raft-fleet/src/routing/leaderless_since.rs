//! Tracks how long each group has been without a leader, as far as this node knows.

use std::collections::BTreeMap;

use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::LogTime;

/// How long a group may be without a leader before this node reports it with a warning. This is much longer than an
/// election takes.
pub(crate) const REPORT_AFTER: Duration = Duration::from_secs(3);
/// Like [`REPORT_AFTER`], but for a new group, which has never had a leader. One of a new group's members must
/// initialize the group, but that member may fail. The longer time lets another member take over.
pub(crate) const REPORT_NEW_AFTER: Duration = Duration::from_secs(10);

/// The groups without a leader.
#[derive(Debug, Default)]
pub(crate) struct Leaderless {
    since: Mutex<BTreeMap<String, LeaderlessPeriod>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LeaderlessPeriod {
    since: LogTime,
    /// The start of the period on the monotonic clock. This field, and not `since`, decides when to report the group,
    /// because the wall clock can jump.
    began: Duration,
    /// Whether the group has never had a leader.
    is_new: bool,
    is_reported: bool,
}

impl Leaderless {
    /// Returns the leaderless groups. A group that has never had a leader is included only once this node has reported
    /// it, which happens after `REPORT_NEW_AFTER`.
    pub(crate) fn get(&self) -> BTreeMap<String, LogTime> {
        self.list(|period| period.is_reported || !period.is_new)
    }

    /// Returns the groups that have been reported as leaderless.
    pub(crate) fn reported(&self) -> BTreeMap<String, LogTime> {
        self.list(|period| period.is_reported)
    }

    fn list(&self, is_listed: impl Fn(&LeaderlessPeriod) -> bool) -> BTreeMap<String, LogTime> {
        let since = self.since.lock();
        let listed = since.iter().filter(|(_, period)| is_listed(period));
        listed.map(|(group, period)| (group.clone(), period.since)).collect()
    }

    /// Whether the group has been reported as leaderless.
    pub(crate) fn is_reported(&self, group: &str) -> bool {
        let since = self.since.lock();
        since.get(group).is_some_and(|period| period.is_reported)
    }

    /// Replaces the set of leaderless groups with `groups`, and returns the groups that must be reported now. The
    /// `bool` next to a group's name is true if the group has never had a leader. `wall` and `now` are the current
    /// times on the wall clock and on the monotonic clock.
    pub(crate) fn update(
        &self,
        groups: impl Iterator<Item = (String, bool)>,
        (wall, now): (LogTime, Duration),
    ) -> Vec<String> {
        let mut since = self.since.lock();
        let mut before = std::mem::take(&mut *since);
        let mut due = Vec::new();
        for (group, is_new) in groups {
            let report_after = if is_new { REPORT_NEW_AFTER } else { REPORT_AFTER };
            let mut period = before.remove(&group).unwrap_or(LeaderlessPeriod {
                since: wall,
                began: now,
                is_new,
                is_reported: false,
            });
            if !period.is_reported && now.saturating_sub(period.began) >= report_after {
                period.is_reported = true;
                due.push(group.clone());
            }
            since.insert(group, period);
        }
        due
    }

    /// Whether any leaderless group has not been reported yet.
    pub(crate) fn has_unreported(&self) -> bool {
        self.since.lock().values().any(|period| !period.is_reported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> (LogTime, Duration) {
        (LogTime::from_millis(millis), Duration::from_millis(millis))
    }

    #[test]
    fn a_group_is_reported_once_and_forgotten_when_it_has_a_leader() {
        let leaderless = Leaderless::default();
        let update = |groups: &[&str], millis| {
            let groups = groups.iter().map(|group| ((*group).to_owned(), false));
            leaderless.update(groups, at(millis))
        };
        assert!(update(&["a", "b"], 1_000).is_empty());
        assert!(leaderless.has_unreported());
        assert!(!leaderless.is_reported("a"));
        assert_eq!(update(&["a"], 4_000), ["a"]);
        assert!(leaderless.is_reported("a"));
        assert!(update(&["a", "b"], 5_000).is_empty());
        assert_eq!(leaderless.reported().into_keys().collect::<Vec<_>>(), ["a"]);
        assert_eq!(
            leaderless.get(),
            [("a", 1_000), ("b", 5_000)].map(|(g, at)| (g.to_owned(), LogTime::from_millis(at))).into()
        );
        assert!(update(&[], 6_000).is_empty());
        assert!(leaderless.get().is_empty() && !leaderless.has_unreported());
    }

    #[test]
    fn a_new_group_is_listed_when_it_has_been_without_a_leader_for_longer() {
        let leaderless = Leaderless::default();
        let update = |millis, is_new| {
            let groups = [("g".to_owned(), is_new)];
            leaderless.update(groups.into_iter(), at(millis))
        };
        assert!(update(0, true).is_empty());
        assert!(update(9_999, true).is_empty());
        assert!(leaderless.get().is_empty() && leaderless.has_unreported());
        assert_eq!(update(10_000, true), ["g"]);
        assert_eq!(leaderless.get().len(), 1);
        let other = Leaderless::default();
        other.update([("g".to_owned(), true)].into_iter(), at(0));
        other.update([].into_iter(), at(1));
        other.update([("g".to_owned(), false)].into_iter(), at(2));
        assert_eq!(other.get().len(), 1, "a group that has had a leader should be listed without delay");
    }
}
