//! The requests for purges on this node, and their progress. Purges run one after another, in numbered *rounds*. A
//! request needs a round that begins after its arrival. So the clocks of two nodes are never compared.

use std::collections::{BTreeSet, VecDeque};

use checked_locks::Mutex;
use rafted_value::LogTime;
use tokio::sync::Notify;

/// How many requests a node remembers. If an older request is repeated, it starts another round.
const MAX_REQUESTS: usize = 1_024;

#[derive(Default)]
pub(crate) struct Purges {
    pub(crate) state: Mutex<PurgeState>,
    pub(crate) requested: Notify,
}

#[derive(Default)]
pub(crate) struct PurgeState {
    /// The id of each request, and the round that it needs.
    requests: VecDeque<(u64, u64)>,
    /// The latest round that has begun.
    pub(crate) begun: u64,
    /// The latest round that was completed.
    pub(crate) completed: u64,
    /// The origins of the replicas that this round has covered (`UntypedReplica::origin`).
    pub(crate) covered: BTreeSet<u64>,
    /// Whether the latest round has work left.
    pub(crate) is_running: bool,
    /// Why the latest round is stuck.
    pub(crate) failure: Option<String>,
    /// Since when purges are stuck, and the latest reason. Unlike `failure`, this stays until a round is complete.
    pub(crate) stuck: Option<(LogTime, String)>,
    /// When the last complete round began, possibly in an earlier process.
    pub(crate) purged_at: Option<LogTime>,
}

impl PurgeState {
    /// Remembers a request, and returns the round that it needs.
    pub(crate) fn round_of(&mut self, id: u64) -> u64 {
        if let Some((_, round)) = self.requests.iter().find(|(known, _)| *known == id) {
            return *round;
        }
        if self.requests.len() == MAX_REQUESTS {
            self.requests.pop_front();
        }
        self.requests.push_back((id, self.begun + 1));
        self.begun + 1
    }

    /// Begins a round if one is due or requested, and returns whether it did. A running round is abandoned only if it
    /// is stuck. Otherwise frequent requests would keep every round from ending.
    pub(crate) fn begin(&mut self, is_due: bool) -> bool {
        let is_requested = self.requests.back().is_some_and(|(_, round)| *round > self.begun);
        let begins = (is_due || is_requested) && (!self.is_running || self.failure.is_some());
        if begins {
            (self.begun, self.is_running, self.failure) = (self.begun + 1, true, None);
        }
        begins
    }

    /// Records why the round cannot continue. Returns whether it has just become stuck.
    pub(crate) fn delay(&mut self, reason: &str, is_stuck: bool, now: LogTime) -> bool {
        let since = self.stuck.take().map(|(since, _)| since).or(is_stuck.then_some(now));
        self.stuck = since.map(|since| (since, reason.to_owned()));
        let before = std::mem::replace(&mut self.failure, is_stuck.then(|| reason.to_owned()));
        is_stuck && before.is_none()
    }

    /// Records the end of the round that began at `began`.
    pub(crate) fn complete(&mut self, covered: BTreeSet<u64>, began: LogTime) {
        (self.completed, self.covered, self.purged_at) = (self.begun, covered, Some(began));
        (self.is_running, self.failure, self.stuck) = (false, None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_counts_as_stuck_until_a_round_is_complete() {
        let (mut state, at) = (PurgeState::default(), LogTime::from_millis);
        assert!(state.begin(true) && !state.delay("a backup", false, at(1)));
        assert_eq!(state.stuck, None);
        assert!(state.delay("a backup", true, at(2)) && !state.delay("a backup", true, at(3)));
        assert!(state.begin(true) && !state.delay("a transfer", false, at(4)));
        assert_eq!(state.stuck, Some((at(2), "a transfer".to_owned())));
        state.complete(BTreeSet::new(), at(4));
        assert_eq!(state.stuck, None);
    }
}
