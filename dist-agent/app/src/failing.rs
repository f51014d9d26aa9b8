//! Finds methods that keep failing, and whether they fail only on this node, for example because a library is missing
//! here. Without this distinction, a bug in the program or one bad agent would make all nodes hand their shards over.
//!
//! Each node publishes a list with its failing methods, and with the hash of the call that it has last handed over. If
//! that call also fails on another node, that node lists the method, too.
//!
//! ```text
//!   a streak --it lasts, and no other node lists the method--> alone --a further call fails--> handed over
//!       '-------------------------another node lists the method--'--> shared <-----------------------'
//! ```
//!
//! A success ends the streak. If no other node has listed the method for `SHARED_FOR`, a shared streak is alone again.
//! Its problem stays a warning, because the other nodes may already run a fix, whose rollout must reach this node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use crate::health::Problem;

/// A streak *lasts* once it has this many failures, over this time.
const MIN_FAILURES: u64 = 4;
const MIN_DURATION: Duration = Duration::from_secs(3);
/// A streak ends after this time without a call.
const QUIET_TIME: Duration = Duration::from_secs(300);
/// Replaces `QUIET_TIME` after a hand-over. The node gets its next call within ten minutes, when its shards return.
const QUIET_TIME_AFTER_HAND_OVER: Duration = Duration::from_secs(900);
/// If a method was handed over after the loss of a runner, it does not run here for this long. Otherwise its callers
/// would wait for the timeout whenever a shard returns.
const PAUSE_AFTER_LOSS: Duration = Duration::from_secs(120);
/// A streak stays shared for this long after another node has last listed its method. Otherwise a bad agent could
/// make the nodes pass its shard back and forth quickly.
const SHARED_FOR: Duration = Duration::from_secs(60);
/// The maximum number of streaks. Further methods are ignored.
const MAX_STREAKS: usize = 64;
/// This many failed calls are compared with the lists of the other nodes, each for this long.
const MAX_RECENT_CALLS: usize = 1_024;
const RECENT_FOR: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct FailingMethods {
    streaks: BTreeMap<String, Streak>,
    recent: VecDeque<FailedCall>,
}

#[derive(Debug, Clone)]
pub(crate) struct FailedCall {
    pub(crate) method: String,
    /// The hash of the agent's id.
    pub(crate) agent: u32,
    pub(crate) has_lost_runner: bool,
    pub(crate) at: Instant,
}

/// The failed calls of a method since its last success.
#[derive(Debug)]
struct Streak {
    count: u64,
    since: Instant,
    last: FailedCall,
    scope: Scope,
    /// When another node has last listed the method.
    shared_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Unknown,
    Alone,
    HandedOver,
    Shared,
}

impl FailedCall {
    fn hash(&self) -> String {
        format!("#{:08x}", self.agent ^ raft_kv::fingerprint(self.method.as_bytes()) as u32)
    }
}

impl Streak {
    fn lasts(&self) -> bool {
        self.count >= MIN_FAILURES && self.last.at >= self.since + MIN_DURATION
    }

    fn is_current(&self, now: Instant) -> bool {
        now < self.last.at + if self.scope == Scope::HandedOver { QUIET_TIME_AFTER_HAND_OVER } else { QUIET_TIME }
    }
}

impl FailingMethods {
    /// Whether another node should run a call, without an attempt here.
    pub(crate) fn is_paused(&self, method: impl Fn() -> String, now: Instant) -> bool {
        let has_lost_runner = |last: &FailedCall| last.has_lost_runner && now < last.at + PAUSE_AFTER_LOSS;
        let mut handed_over = self.streaks.values().filter(|streak| streak.scope == Scope::HandedOver);
        handed_over.any(|Streak { last, .. }| has_lost_runner(last) && last.method == method())
    }

    pub(crate) fn record_success(&mut self, method: impl FnOnce() -> String) {
        if !self.streaks.is_empty() {
            self.streaks.remove(&method());
        }
    }

    /// Returns whether another node should repeat the call.
    pub(crate) fn record_failure(&mut self, call: FailedCall) -> bool {
        self.recent.truncate(MAX_RECENT_CALLS - 1);
        self.recent.push_front(call.clone());
        if self.streaks.len() >= MAX_STREAKS && !self.streaks.contains_key(&call.method) {
            return false;
        }
        let new = Streak { count: 0, since: call.at, last: call.clone(), scope: Scope::Unknown, shared_at: None };
        let streak = self.streaks.entry(call.method.clone()).or_insert(new);
        (streak.count, streak.last) = (streak.count + 1, call);
        if streak.scope == Scope::Alone {
            streak.scope = Scope::HandedOver;
        }
        streak.scope == Scope::HandedOver
    }

    /// Takes the lists of the other nodes, or `None` if no node could take over. Returns this node's list.
    pub(crate) fn compare(&mut self, others: Option<&BTreeSet<&str>>, now: Instant) -> BTreeSet<String> {
        self.streaks.retain(|_, streak| streak.is_current(now));
        self.recent.retain(|call| now < call.at + RECENT_FOR);
        let is_listed = |item: &str| others.is_some_and(|others| others.contains(item));
        let confirmed = self.recent.iter().filter(|call| is_listed(&call.method) && is_listed(&call.hash()));
        let mut list = BTreeSet::from_iter(confirmed.map(|call| call.method.clone()));
        for (method, streak) in self.streaks.iter_mut().filter(|(_, streak)| streak.lasts()) {
            if is_listed(method) {
                streak.shared_at = Some(now);
            }
            streak.scope = match streak.scope {
                _ if streak.shared_at.is_some_and(|at| now < at + SHARED_FOR) => Scope::Shared,
                _ if others.is_none() => Scope::Unknown,
                Scope::Unknown | Scope::Shared => Scope::Alone,
                scope => scope,
            };
            list.insert(method.clone());
            list.extend((streak.scope == Scope::HandedOver).then(|| streak.last.hash()));
        }
        list
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.streaks.iter().filter(|(_, streak)| streak.lasts()).map(|(method, streak)| Problem::Failing {
            method: method.clone(),
            count: streak.count,
            is_only_here: streak.scope == Scope::HandedOver && streak.shared_at.is_none(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const METHOD: &str = "cart.add";

    fn call(agent: u32, at: Instant) -> FailedCall {
        FailedCall { method: METHOD.into(), agent, has_lost_runner: true, at }
    }

    /// Returns a node with a lasting streak, and the time.
    fn failing() -> (FailingMethods, Instant) {
        let (mut node, mut now) = (FailingMethods::default(), Instant::now());
        for _ in 0..MIN_FAILURES {
            now += Duration::from_secs(1);
            assert_eq!(node.problems().count(), 0);
            assert!(!node.record_failure(call(1, now)));
        }
        assert_eq!(node.problems().count(), 1);
        (node, now)
    }

    #[test]
    fn a_node_hands_over_only_while_the_method_works_elsewhere() {
        let (none, listed, (mut node, now)) = (BTreeSet::new(), BTreeSet::from([METHOD]), failing());
        for (others, hands_over) in [(None, false), (Some(&none), true), (Some(&listed), false), (Some(&none), false)] {
            node.compare(others, now);
            assert_eq!(node.record_failure(call(1, now)), hands_over, "{others:?}");
            let is_paused = [now, now + PAUSE_AFTER_LOSS].map(|now| node.is_paused(|| METHOD.into(), now));
            assert_eq!(is_paused, [hands_over, false]);
        }
        node.record_success(|| METHOD.into());
        assert!(node.compare(Some(&none), now).is_empty() && node.problems().next().is_none());
        let (mut node, now) = failing();
        assert!(node.compare(Some(&none), now + QUIET_TIME).is_empty());
    }

    #[test]
    fn a_node_hands_over_again_after_the_others_have_recovered() {
        let (none, listed, (mut node, mut now)) = (BTreeSet::new(), BTreeSet::from([METHOD]), failing());
        for (others, hands_over) in [(&listed, false), (&none, false), (&none, true)].repeat(2) {
            now += SHARED_FOR / 2;
            node.compare(Some(others), now);
            assert_eq!(node.record_failure(call(1, now)), hands_over, "{others:?}");
            let problem = node.problems().next();
            assert!(matches!(problem, Some(Problem::Failing { is_only_here: false, .. })), "a fix must roll out");
        }
    }

    #[test]
    fn a_bad_agent_is_not_blamed_on_its_node() {
        for (agent, is_node_blamed) in [(1, false), (2, true)] {
            let ((mut first, now), mut second) = (failing(), FailingMethods::default());
            let compare = |node: &mut FailingMethods, list: BTreeSet<String>| {
                node.compare(Some(&list.iter().map(String::as_str).collect()), now)
            };
            compare(&mut first, BTreeSet::new());
            assert!(first.record_failure(call(1, now)));
            second.record_failure(call(agent, now));
            second.record_success(|| METHOD.into());
            let answer = compare(&mut second, compare(&mut first, BTreeSet::new()));
            compare(&mut first, answer);
            assert_eq!(first.record_failure(call(1, now)), is_node_blamed);
        }
    }
}
