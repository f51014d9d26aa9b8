//! Decides which keys have a history, and for how long. A rule applies to a *group* of keys
//! (`KeyedValue::group`). Each shard has its own copy of the rules. So a rule takes effect at one log entry,
//! and the shard knows exactly since when its histories are complete.

use rafted_value::LogTime;

use super::layout::group_id;

/// The rule with this name applies to all groups without a rule of their own.
pub const ALL_GROUPS: &str = "*";

rafted_value::messages! {
    /// How long the keys of one group keep their histories.
    pub struct HistoryRule {
        /// The name of the group.
        pub group: String,
        /// The time to keep each entry; 0 if the group has no histories.
        pub keep_ms: u64,
        /// Changes up to this time may be missing.
        since: LogTime,
    }

    /// The rules of a shard, sorted by their groups.
    #[derive(Default)]
    pub(crate) struct HistoryRules(pub(crate) Vec<HistoryRule>);
}

impl HistoryRule {
    /// Returns the time after which the histories have all changes.
    pub fn earliest(&self, now: LogTime) -> Option<LogTime> {
        (self.keep_ms > 0).then(|| self.since.max(LogTime::from_millis(now.as_millis().saturating_sub(self.keep_ms))))
    }
}

impl HistoryRules {
    /// Like [`HistoryRule::earliest`]. `group` is called only if there are rules.
    pub(crate) fn earliest<'a>(&self, group: impl FnOnce() -> Option<&'a str>, now: LogTime) -> Option<LogTime> {
        let group = (!self.0.is_empty()).then(group)??;
        self.earliest_by_id(group_id(group), now)
    }

    pub(crate) fn earliest_by_id(&self, group: u32, now: LogTime) -> Option<LogTime> {
        self.find(group)?.earliest(now)
    }

    pub(crate) fn set(&mut self, group: &str, keep_ms: u64, now: LogTime) {
        let since = self.earliest_by_id(group_id(group), now).unwrap_or(now);
        self.0.retain(|rule| rule.group != group);
        self.0.push(HistoryRule { group: group.to_owned(), keep_ms, since });
        self.0.sort_by(|one, other| one.group.cmp(&other.group));
    }

    /// Makes these rules also cover keys that had the rules `other` until now.
    pub(crate) fn merge(&mut self, other: &Self, now: LogTime) {
        for HistoryRule { group, .. } in &other.0 {
            self.set(group, self.find(group_id(group)).map_or(0, |rule| rule.keep_ms), now);
        }
        for rule in &mut self.0 {
            rule.since = rule.since.max(other.earliest_by_id(group_id(&rule.group), now).unwrap_or(now));
        }
    }

    fn find(&self, group: u32) -> Option<&HistoryRule> {
        let own = self.0.iter().find(|rule| group_id(&rule.group) == group);
        own.or_else(|| self.0.iter().find(|rule| rule.group == ALL_GROUPS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_rule_promises_changes_that_were_not_kept() {
        let (mut rules, at) = (HistoryRules::default(), LogTime::from_millis);
        let earliest = |rules: &HistoryRules, now| ["a", "b"].map(|group| rules.earliest(|| Some(group), at(now)));
        rules.set(ALL_GROUPS, 10, at(100));
        assert_eq!(earliest(&rules, 105), [Some(at(100)); 2]);
        rules.set("a", 1_000, at(200));
        assert_eq!(earliest(&rules, 300), [Some(at(190)), Some(at(290))]);
        let mut other = rules.clone();
        other.set("b", 0, at(300));
        assert_eq!(earliest(&other, 300), [Some(at(190)), None]);
        rules.merge(&other, at(305));
        assert_eq!(earliest(&rules, 306), [Some(at(190)), Some(at(305))]);
    }
}
