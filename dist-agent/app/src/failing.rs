//! Finds methods that keep failing, and whether they fail only on this node, for example because a library is missing
//! here. Each node publishes its failing methods. Without this comparison, a bug in the program or one bad agent
//! would make all nodes hand their shards over.
//!
//! ```text
//!   a streak --it lasts--> listed --no other node lists it--> alone --a further call fails--> handed over
//!       '--------------------'-----------------------------------'--another node lists it--> shared <--'
//! ```
//!
//! A success ends the streak. A shared streak stays shared, so that it cannot stop the rollout of its fix.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::health::Problem;

/// A streak is listed once it has this many failures, and has lasted this long.
const MIN_FAILURES: u64 = 4;
const MIN_DURATION: Duration = Duration::from_secs(3);
/// A node learns of another node's list within this time. An older failure is not that of a handed-over call.
const MAX_LISTING_DELAY: Duration = Duration::from_secs(5);
/// A streak ends after this time without a call.
const QUIET_TIME: Duration = Duration::from_secs(300);
/// Replaces `QUIET_TIME` after a hand-over. The node gets its next call within ten minutes, when its shards return.
const QUIET_TIME_AFTER_HAND_OVER: Duration = Duration::from_secs(900);
/// The maximum number of streaks. Further methods are ignored.
const MAX_STREAKS: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct FailingMethods {
    streaks: BTreeMap<String, Streak>,
    /// The methods that other nodes list, and whether each has succeeded here since.
    elsewhere: BTreeMap<String, bool>,
}

/// The failed calls of a method since its last success.
#[derive(Debug)]
struct Streak {
    count: u64,
    first: Instant,
    last: Instant,
    scope: Scope,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Unknown,
    Alone,
    HandedOver,
    Shared,
}

impl Streak {
    fn lasts(&self) -> bool {
        self.count >= MIN_FAILURES && self.last >= self.first + MIN_DURATION
    }

    fn is_current(&self, now: Instant) -> bool {
        now < self.last + if self.scope == Scope::HandedOver { QUIET_TIME_AFTER_HAND_OVER } else { QUIET_TIME }
    }
}

impl FailingMethods {
    pub(crate) fn record_success(&mut self, method: impl FnOnce() -> String) {
        if !self.streaks.is_empty() || !self.elsewhere.is_empty() {
            let method = method();
            self.streaks.remove(&method);
            self.elsewhere.entry(method).and_modify(|has_succeeded| *has_succeeded = true);
        }
    }

    /// Returns whether another node should repeat the call.
    pub(crate) fn record_failure(&mut self, method: String, now: Instant) -> bool {
        if self.streaks.len() >= MAX_STREAKS && !self.streaks.contains_key(&method) {
            return false;
        }
        let streak =
            self.streaks.entry(method).or_insert(Streak { count: 0, first: now, last: now, scope: Scope::Unknown });
        (streak.count, streak.last) = (streak.count + 1, now);
        if streak.scope == Scope::Alone {
            streak.scope = Scope::HandedOver;
        }
        streak.scope == Scope::HandedOver
    }

    /// Takes the methods that the other nodes list, or `None` if no node could take over. Returns this node's list.
    pub(crate) fn compare(&mut self, others: Option<&BTreeSet<&str>>, now: Instant) -> Vec<String> {
        let before = std::mem::take(&mut self.elsewhere);
        let listed = others.into_iter().flatten();
        self.elsewhere.extend(listed.map(|&method| (method.to_owned(), before.get(method) == Some(&true))));
        self.streaks.retain(|_, streak| streak.is_current(now));
        for (method, streak) in &mut self.streaks {
            streak.scope = match (self.elsewhere.get(method), streak.scope) {
                // The call that the other node has handed over fails here, too.
                (Some(false), _) if now < streak.last + MAX_LISTING_DELAY => Scope::Shared,
                (_, Scope::Shared) => Scope::Shared,
                _ if others.is_none() || !streak.lasts() => Scope::Unknown,
                (Some(_), _) => Scope::Shared,
                (None, Scope::Unknown) => Scope::Alone,
                (None, scope) => scope,
            };
        }
        let listed = self.streaks.iter().filter(|(_, streak)| streak.scope != Scope::Unknown);
        listed.map(|(method, _)| method.clone()).collect()
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.streaks.iter().filter(|(_, streak)| streak.lasts()).map(|(method, streak)| Problem::Failing {
            method: method.clone(),
            count: streak.count,
            is_only_here: streak.scope == Scope::HandedOver,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const METHOD: &str = "cart.add";

    fn failing(start: Instant) -> FailingMethods {
        let mut node = FailingMethods::default();
        for second in 0..MIN_FAILURES {
            assert_eq!(node.problems().count(), 0);
            assert!(!node.record_failure(METHOD.into(), start + Duration::from_secs(second)));
        }
        assert_eq!(node.problems().count(), 1);
        node
    }

    #[test]
    fn a_node_hands_over_only_while_the_method_works_elsewhere() {
        let (none, listed, now) = (BTreeSet::new(), BTreeSet::from([METHOD]), Instant::now() + MIN_DURATION * 2);
        let mut node = failing(Instant::now());
        for (others, hands_over) in [(None, false), (Some(&none), true), (Some(&listed), false), (Some(&none), false)] {
            node.compare(others, now);
            assert_eq!(node.record_failure(METHOD.into(), now), hands_over, "{others:?}");
        }
        node.record_success(|| METHOD.into());
        assert!(node.compare(Some(&none), now).is_empty() && node.problems().next().is_none());
        assert!(failing(Instant::now()).compare(Some(&none), now + QUIET_TIME).is_empty());
    }

    #[test]
    fn one_failure_confirms_another_nodes_streak_unless_it_is_old_or_follows_a_success() {
        let (listed, now) = (BTreeSet::from([METHOD]), Instant::now());
        for (has_worked, age) in [(false, Duration::ZERO), (true, Duration::ZERO), (false, MAX_LISTING_DELAY)] {
            let mut node = FailingMethods::default();
            node.compare(Some(&listed), now);
            if has_worked {
                node.record_success(|| METHOD.into());
            }
            node.record_failure(METHOD.into(), now);
            assert_eq!(node.compare(Some(&listed), now + age).is_empty(), has_worked || !age.is_zero());
        }
    }
}
