//! A cache of the leader of each group. This process fills it from its own replicas, from the leaders' reports, and
//! from redirects. Entries may be stale. Reports are ordered first by the group's incarnation (an epoch number that
//! rises when the group is recovered or created again), and then by the Raft term.

use std::collections::HashMap;

use checked_locks::{Published, RwLock, Subscription};

use crate::messages::Led;

/// The leader of one group, as far as this process knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct LeaderHint {
    incarnation: u64,
    pub(crate) term: u64,
    /// The term of a failed election that came after `term`. A replica has reported this later term, but the leader of
    /// `term` still leads.
    leaderless_term: u64,
    pub(crate) leader: Option<String>,
    /// The nodes that have a voter of the group.
    pub(crate) members: Vec<String>,
    /// The last node that reported stepping down as leader, with the incarnation and the term of its report. The node
    /// is remembered because its followers may still name it as their leader.
    stepped_down: Option<(String, u64, u64)>,
}

/// The leaders of all groups.
#[derive(Debug, Default)]
pub(crate) struct Leaders {
    cached: RwLock<HashMap<String, LeaderHint>>,
    /// Notifies subscribers when a leader has changed.
    changes: Published<()>,
}

impl Leaders {
    /// Returns a receiver that is notified whenever a leader may have changed.
    pub(crate) fn subscribe(&self) -> Subscription<()> {
        self.changes.subscribe()
    }

    pub(crate) fn get(&self, group: &str) -> Option<LeaderHint> {
        self.cached.read().get(group).cloned()
    }

    pub(crate) fn leader(&self, group: &str) -> Option<String> {
        self.cached.read().get(group)?.leader.clone()
    }

    /// Applies a node's report about its own leadership.
    pub(crate) fn learn(&self, node: &str, led: Led) {
        let mut cached = self.cached.write();
        // When a group is removed, its leader reports that it no longer leads. That report must not add the group to
        // the cache again.
        if !led.leads && !cached.contains_key(&led.group) {
            return;
        }
        let entry = cached.entry(led.group).or_default();
        let is_later = (led.incarnation, led.term) >= (entry.incarnation, entry.term);
        // Normally, a report is ignored if its term is earlier than the cached term. But the cached term may come from
        // a failed election, which has not deposed the leader. (The candidate may even have left the group since.) So
        // accept a leader's report with an earlier term, unless the cache names another leader.
        let is_other = entry.leader.as_deref().is_some_and(|leader| leader != node);
        let overrides_term = led.leads && !is_other && led.incarnation >= entry.incarnation;
        if !is_later && !overrides_term {
            return;
        }
        if !is_later {
            entry.leaderless_term = entry.term;
        }
        if led.leads {
            entry.leader = Some(node.to_owned());
            entry.members = led.members;
            entry.stepped_down = None;
        } else {
            entry.stepped_down = Some((node.to_owned(), led.incarnation, led.term));
            if entry.leader.as_deref() == Some(node) {
                entry.leader = None;
            }
        }
        (entry.incarnation, entry.term) = (led.incarnation, led.term);
        self.changes.send_replace(());
    }

    /// Updates the cache from a follower on this node. `leader` is the leader according to that follower.
    pub(crate) fn learn_from_follower(&self, led: Led, leader: Option<String>) {
        let mut cached = self.cached.write();
        let entry = cached.entry(led.group).or_default();
        if (led.incarnation, led.term) <= (entry.incarnation, entry.term) && entry.leader.is_some() {
            return;
        }
        let adds_nothing = leader.is_none() || leader == entry.leader;
        if adds_nothing && led.incarnation == entry.incarnation && led.term <= entry.leaderless_term {
            return;
        }
        let has_stepped_down = |(node, incarnation, term): &(String, u64, u64)| {
            leader.as_ref() == Some(node) && (led.incarnation, led.term) <= (*incarnation, *term)
        };
        if entry.stepped_down.as_ref().is_some_and(has_stepped_down) {
            return;
        }
        if leader.is_some() || (led.incarnation, led.term) > (entry.incarnation, entry.term) {
            let stepped_down = entry.stepped_down.take();
            let Led { incarnation, term, members, .. } = led;
            *entry = LeaderHint { incarnation, term, leaderless_term: 0, leader, members, stepped_down };
            self.changes.send_replace(());
        }
    }

    /// Records `node` as the leader, because a redirect named it or it answered a request. `None` clears the leader
    /// after a request to it has failed. In the usual case, the cache already has this leader, and only the read lock
    /// is taken.
    pub(crate) fn set(&self, group: &str, node: Option<&str>) {
        let known =
            |cached: &HashMap<String, LeaderHint>| cached.get(group).and_then(|entry| entry.leader.as_deref()) == node;
        if known(&self.cached.read()) {
            return;
        }
        let mut cached = self.cached.write();
        if node.is_some() || cached.contains_key(group) {
            cached.entry(group.to_owned()).or_default().leader = node.map(str::to_owned);
        }
        self.changes.send_replace(());
    }

    /// Forgets the leaderships of a removed node.
    pub(crate) fn forget_node(&self, node: &str) {
        let mut cached = self.cached.write();
        for entry in cached.values_mut().filter(|entry| entry.leader.as_deref() == Some(node)) {
            entry.leader = None;
        }
        self.changes.send_replace(());
    }

    pub(crate) fn forget_group(&self, group: &str) {
        self.cached.write().remove(group);
    }

    /// Keeps only the groups for which `is_there(name, incarnation)` returns true. This is needed because a late
    /// message can add a removed group to the cache again.
    pub(crate) fn retain(&self, is_there: impl Fn(&str, u64) -> bool) {
        self.cached.write().retain(|group, entry| is_there(group, entry.incarnation));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn led(incarnation: u64, term: u64, leads: bool) -> Led {
        Led { group: "g".into(), incarnation, term, leads, members: vec!["n1".into()] }
    }

    #[test]
    fn the_higher_term_wins_and_only_the_leader_can_report_that_it_stepped_down() {
        let leaders = Leaders::default();
        let leader = |expected: Option<&str>| assert_eq!(leaders.leader("g").as_deref(), expected);
        leaders.learn("n1", led(1, 5, true));
        leaders.learn("n2", led(1, 4, true));
        leader(Some("n1"));
        leaders.learn("n2", led(1, 5, false));
        leader(Some("n1"));
        leaders.learn("n2", led(1, 6, true));
        leader(Some("n2"));
        leaders.learn("n2", led(1, 7, false));
        leader(None);
        leaders.learn("n3", led(2, 1, true));
        leader(Some("n3"));
        leaders.forget_node("n3");
        leader(None);
    }

    #[test]
    fn a_late_hint_does_not_bring_a_removed_group_back() {
        let leaders = Leaders::default();
        leaders.learn("n1", led(1, 5, false));
        assert_eq!(leaders.get("g"), None);
        leaders.learn("n1", led(7, 5, true));
        leaders.retain(|_, incarnation| incarnation > 6);
        assert!(leaders.get("g").is_some(), "the entry is newer than the cluster's state");
        leaders.retain(|_, incarnation| incarnation > 7);
        assert_eq!(leaders.get("g"), None);
    }

    #[test]
    fn a_stale_follower_does_not_restore_a_leader_that_has_stepped_down() {
        let leaders = Leaders::default();
        leaders.learn("n1", led(1, 5, true));
        leaders.learn("n1", led(1, 5, false));
        leaders.learn_from_follower(led(1, 5, false), Some("n1".into()));
        assert_eq!(leaders.leader("g"), None);
        leaders.learn_from_follower(led(1, 6, false), Some("n1".into()));
        assert_eq!(leaders.leader("g").as_deref(), Some("n1"), "n1 was re-elected in a later term");
        leaders.learn("n1", led(1, 6, false));
        leaders.learn("n1", led(1, 6, true));
        leaders.learn_from_follower(led(1, 6, false), Some("n1".into()));
        assert_eq!(leaders.leader("g").as_deref(), Some("n1"), "n1 can reach a majority again");
    }

    #[test]
    fn a_leaders_report_overrides_a_later_term_without_a_leader() {
        let leaders = Leaders::default();
        leaders.learn("n1", led(1, 5, true));
        leaders.learn_from_follower(led(1, 6, false), None);
        assert_eq!(leaders.leader("g"), None);
        leaders.learn("n2", led(1, 5, true));
        assert_eq!(leaders.leader("g").as_deref(), Some("n2"));
        leaders.learn_from_follower(led(1, 6, false), None);
        assert_eq!(leaders.leader("g").as_deref(), Some("n2"), "repeating term 6 should not clear the leader");
        leaders.learn("n3", led(1, 4, true));
        assert_eq!(leaders.leader("g").as_deref(), Some("n2"), "n2 leads in a later term");
        leaders.forget_node("n2");
        leaders.learn("n3", led(0, 9, true));
        assert_eq!(leaders.leader("g"), None, "the report is about a removed group");
    }

    #[test]
    fn a_leaders_report_overrides_that_of_a_removed_replica() {
        let leaders = Leaders::default();
        let members = |names: [&str; 2]| names.map(str::to_owned).to_vec();
        let of = |term, leads, names| Led { members: members(names), ..led(1, term, leads) };
        leaders.learn_from_follower(of(12, false, ["n1", "n2"]), Some("n8".into()));
        for _ in 0..2 {
            leaders.learn("n8", of(11, true, ["n1", "n8"]));
            assert_eq!(leaders.get("g").unwrap().members, members(["n1", "n8"]));
            leaders.learn_from_follower(of(12, false, ["n1", "n2"]), Some("n8".into()));
            assert_eq!(leaders.get("g").unwrap().members, members(["n1", "n8"]));
        }
        leaders.learn("n3", of(12, true, ["n1", "n3"]));
        assert_eq!(leaders.leader("g").as_deref(), Some("n3"), "n3 has won term 12, so it should replace n8");
    }

    #[test]
    fn a_follower_fills_gaps_only() {
        let leaders = Leaders::default();
        leaders.learn_from_follower(led(1, 3, false), Some("n1".into()));
        leaders.learn_from_follower(led(1, 3, false), Some("n9".into()));
        assert_eq!(leaders.leader("g").as_deref(), Some("n1"));
        leaders.learn_from_follower(led(1, 4, false), None);
        assert_eq!(leaders.leader("g"), None);
        leaders.learn_from_follower(led(1, 4, false), Some("n2".into()));
        assert_eq!(leaders.leader("g").as_deref(), Some("n2"));
        assert_eq!(leaders.get("g").unwrap().term, 4);
    }
}
