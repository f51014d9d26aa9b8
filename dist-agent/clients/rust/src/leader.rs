//! Searches for the leader's node among the client's addresses. The caller passes in the time.
//!
//! A node that forwards a request names the leader in `X-Leader`. If many answers in a row name the same leader, a
//! *trial* begins: for a short time, calls start at the next address. After a success, the client stays there, as it
//! does after a failover. The search ends at a node that sends no hints. It never compares names with addresses, so it
//! also works through proxies. `clients/cases.json` specifies these rules for the clients in all languages.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How many answers in a row must name the same leader. Calls that are spread over several leaders rarely do so.
pub const HINTS_BEFORE_TRIAL: u32 = 16;

/// How long a trial lasts. During this time, late answers from the previous address cannot draw the client back.
const TRIAL_TIME: Duration = Duration::from_secs(4);

/// How long an address gets no trial after it was used. The pause doubles if the first attempt after it fails.
const FIRST_TRIAL_PAUSE: Duration = Duration::from_secs(60);
const LONGEST_TRIAL_PAUSE: Duration = Duration::from_secs(3_600);

/// The state of the search. A node is identified by the index of its address.
#[derive(Debug, Default)]
pub struct LeaderSearch {
    /// The leader that the latest answers have named, and the number of these answers.
    leader: String,
    hints: u32,
    /// The node and the end of the latest trial.
    trial: Option<(usize, Instant)>,
    /// When each node was last used, and its pause.
    used: BTreeMap<usize, (Instant, Duration)>,
}

impl LeaderSearch {
    /// Returns the node that is on trial.
    pub fn trial(&self, now: Instant) -> Option<usize> {
        self.trial.filter(|(_, end)| now < *end).map(|(node, _)| node)
    }

    /// Records a successful answer from one of `nodes` nodes. `leader` is its header `X-Leader`.
    pub fn succeeded(&mut self, node: usize, nodes: usize, leader: Option<&str>, now: Instant) {
        self.used.insert(node, (now, FIRST_TRIAL_PAUSE));
        if self.trial(now).is_some_and(|trial| trial != node) {
            return;
        }
        match leader {
            None => self.hints = 0,
            Some(leader) if leader == self.leader => self.hints += 1,
            Some(leader) => (self.leader, self.hints) = (leader.to_owned(), 1),
        }
        if self.hints >= HINTS_BEFORE_TRIAL {
            self.hints = 0;
            if let Some(next) = (1..nodes).map(|step| (node + step) % nodes).find(|next| self.is_due(*next, now)) {
                self.trial = Some((next, now + TRIAL_TIME));
            }
        }
    }

    /// Records an attempt with any other result.
    pub fn failed(&mut self, node: usize, now: Instant) {
        let pause = self.used.get(&node).map_or(FIRST_TRIAL_PAUSE, |(_, pause)| *pause);
        let pause = if self.is_due(node, now) { (pause * 2).min(LONGEST_TRIAL_PAUSE) } else { pause };
        self.used.insert(node, (now, pause));
        self.trial = self.trial.filter(|(trial, _)| *trial != node);
    }

    fn is_due(&self, node: usize, now: Instant) -> bool {
        self.used.get(&node).is_none_or(|(at, pause)| now >= *at + *pause)
    }
}
