//! Records the agents whose timeout handlers recently failed on this node. The node's health report lists these agents.
//! The records are not replicated: each node keeps its own. All times are in log time, the cluster's own clock, which
//! stays close to wall-clock time.

use std::collections::BTreeMap;

use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::LogTime;

use crate::stored::timers::TIMEOUT_RETRY_AFTER;

/// The maximum number of recorded agents. While the map is full, failures of agents that have no entry yet are ignored.
const MAX_AGENTS: usize = 1_024;

/// Agents whose timeouts could not run.
#[derive(Debug, Default)]
pub(crate) struct FailedTimeouts {
    /// Each failure, with the time from which its expiry counts.
    agents: Mutex<BTreeMap<String, (FailedTimeout, LogTime)>>,
}

/// A timeout that could not run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedTimeout {
    /// The time of the first failure in the current series of failures, as recorded by this process. A success ends the
    /// series.
    pub since: LogTime,
    /// The time of the latest failure.
    pub(crate) last: LogTime,
    /// The reason for the latest failure.
    pub reason: String,
}

/// Returns the key under which the failure of a named timer is recorded.
pub(crate) fn key_of_timer(agent: &str, timer: &str) -> String {
    format!("#{:016x} {agent}", raft_kv::fingerprint(timer.as_bytes()))
}

fn agent_of(key: &str) -> &str {
    key.strip_prefix('#').and_then(|key| key.split_once(' ')).map_or(key, |(_, agent)| agent)
}

impl FailedTimeouts {
    pub(crate) fn failed(&self, key: &str, now: LogTime, reason: String) {
        let mut agents = self.agents.lock();
        let since = agents.get(key).map_or(now, |(failed, _)| failed.since);
        if agents.len() < MAX_AGENTS || agents.contains_key(key) {
            agents.insert(key.to_owned(), (FailedTimeout { since, last: now, reason }, now));
        }
    }

    /// Returns when the current series of failures began.
    pub(crate) fn since(&self, key: &str) -> Option<LogTime> {
        self.agents.lock().get(key).map(|(failed, _)| failed.since)
    }

    /// Keeps an entry from expiring during a pause that is longer than the usual one.
    pub(crate) fn postponed(&self, key: &str, due: LogTime) {
        if let Some((_, current_at)) = self.agents.lock().get_mut(key) {
            *current_at = LogTime::from_millis(due.as_millis().saturating_sub(TIMEOUT_RETRY_AFTER.as_millis() as u64));
        }
    }

    pub(crate) fn ran(&self, key: &str) {
        self.agents.lock().remove(key);
    }

    /// Drops the entries of an agent, because their reasons may quote its data.
    pub(crate) fn forget(&self, agent: &str) {
        self.agents.lock().retain(|key, _| agent_of(key) != agent);
    }

    /// Returns the agents whose timeouts still fail. First removes each entry whose latest failure is older than
    /// `expiry`. A failed timeout is retried regularly, and each failure updates its entry. So an old entry means that
    /// the retries have stopped: the agent was removed, or has set a new timeout.
    pub(crate) fn recent(&self, now: LogTime, expiry: Duration) -> BTreeMap<String, FailedTimeout> {
        let mut agents = self.agents.lock();
        agents.retain(|_, (_, current_at)| current_at.saturating_add(expiry) >= now);
        agents.iter().map(|(key, (failed, _))| (agent_of(key).to_owned(), failed.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_listed_until_the_timeout_succeeds_or_the_entry_expires() {
        let (failed, at) = (FailedTimeouts::default(), LogTime::from_millis);
        failed.failed("a", at(1_000), "one".into());
        failed.failed("a", at(2_000), "two".into());
        failed.failed("b", at(2_000), "one".into());
        failed.ran("b");
        failed.failed(&key_of_timer("c", "t"), at(2_000), "a secret".into());
        failed.forget("c");
        let expected = FailedTimeout { since: at(1_000), last: at(2_000), reason: "two".into() };
        assert_eq!(failed.recent(at(4_000), Duration::from_secs(2)), [("a".to_owned(), expected)].into());
        assert!(failed.recent(at(4_001), Duration::from_secs(2)).is_empty());
    }
}
