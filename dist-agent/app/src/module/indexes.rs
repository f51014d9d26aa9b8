//! Computes an agent's indexes with few calls, but keeps one that hangs or ends its runner from failing the others.
//! Usually a command has returned the values already. Otherwise all indexes share one call. If that call fails as a
//! whole, each index gets a call of its own.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use checked_locks::Mutex;
use dist_agent_core::agent::indexes::IndexValues;
use dist_agent_core::stored::state::{HandlerError, StoredState};
use raft_kv::{Rows, fingerprint};
use tokio::time::Instant;

use super::calls::Calls;

/// For this long, a failed call is not repeated on the same state, because each attempt can cost a runner.
const REMEMBERED_FOR: Duration = Duration::from_secs(120);
/// The maximum number of remembered failures. Further calls are repeated whenever their results are needed.
const MAX_REMEMBERED: usize = 1_024;

const CANNOT_SKIP: &str = "an earlier index has failed, and this SDK cannot skip it: fix that index, or update the SDK";

/// The calls for the indexes of one class.
#[derive(Default)]
pub(super) struct IndexCalls {
    /// By the hash of the agent's id, the index's position, and the hash of its data.
    failed: Mutex<BTreeMap<(u64, usize, u64), FailedCall>>,
    /// The number of indexes that the shards have last asked for.
    wanted: AtomicUsize,
}

struct FailedCall {
    reason: String,
    at: Instant,
}

impl IndexCalls {
    /// Returns how many indexes a command of this agent should compute.
    pub(super) fn wanted_with_command(&self, agent: &str) -> usize {
        let count = self.wanted.load(Relaxed);
        if count == 0 || self.has_failed_for(agent, count) { 0 } else { count }
    }

    /// Whether a call for one of the agent's first `count` indexes has failed. It then shares no message with others.
    pub(super) fn has_failed_for(&self, agent: &str, count: usize) -> bool {
        self.has_failed(fingerprint(agent.as_bytes()), count)
    }

    fn has_failed(&self, agent: u64, count: usize) -> bool {
        self.failed.lock().range((agent, 0, 0)..(agent, count, 0)).next().is_some()
    }

    /// Computes the first `count` indexes.
    pub(super) fn values(
        &self,
        calls: &Calls<'_>,
        state: StoredState<'_>,
        count: usize,
    ) -> Result<Vec<Result<IndexValues, HandlerError>>, HandlerError> {
        let id = calls.inputs.id.as_stored();
        let agent = fingerprint(id.as_bytes());
        self.wanted.store(count, Relaxed);
        if let Some(results) = calls.returned.take(id, state).filter(|results| results.len() == count) {
            return Ok(calls.encode_results(results, 0));
        }
        if !self.has_failed(agent, count) && count > 1 {
            match calls.index_values(state, 0..count) {
                Err(HandlerError::Failed(_)) => {}
                result => return result,
            }
        }
        separately(count, calls.pool.manifest().skips_indexes, |position| self.one(calls, state, (agent, position)))
    }

    /// The outer error means that the call has not run, or has failed as a whole.
    fn one(
        &self,
        calls: &Calls<'_>,
        state: StoredState<'_>,
        (agent, position): (u64, usize),
    ) -> Result<Result<IndexValues, HandlerError>, HandlerError> {
        let key = (agent, position, fingerprint(state.bytes) ^ calls.inputs.rows.map_or(0, Rows::stamp));
        if let Some(failed) = self.failed.lock().get(&key).filter(|failed| failed.is_recent()) {
            return Err(HandlerError::Failed(failed.reason.clone()));
        }
        let result = calls.index_values(state, position..position + 1);
        let Err(HandlerError::Failed(reason)) = result else { return result.map(|mut results| results.remove(0)) };
        let mut all = self.failed.lock();
        all.retain(|_, failed| failed.is_recent());
        if all.len() < MAX_REMEMBERED {
            all.insert(key, FailedCall { reason: reason.clone(), at: Instant::now() });
        }
        Err(HandlerError::Failed(reason))
    }
}

impl FailedCall {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < REMEMBERED_FOR
    }
}

/// Makes one call for each position. A runner that cannot skip indexes would run a failed index in each later call, so
/// the later indexes then fail without calls.
fn separately<T>(
    count: usize,
    can_skip: bool,
    mut call: impl FnMut(usize) -> Result<Result<T, HandlerError>, HandlerError>,
) -> Result<Vec<Result<T, HandlerError>>, HandlerError> {
    let mut results = Vec::new();
    while results.len() < count {
        match call(results.len()) {
            Err(HandlerError::Failed(reason)) => {
                results.push(Err(HandlerError::Failed(reason)));
                if !can_skip {
                    results.resize_with(count, || Err(HandlerError::Failed(CANNOT_SKIP.to_owned())));
                }
            }
            result => results.push(result?),
        }
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_call_is_the_last_one_unless_the_runner_can_skip_its_index() {
        for (can_skip, expected_calls) in [(true, 4), (false, 3)] {
            let mut calls = 0;
            let results = separately(4, can_skip, |position| {
                calls += 1;
                match position {
                    0 => Ok(Err(HandlerError::Failed("the index raises an exception".to_owned()))),
                    2 => Err(HandlerError::Failed("the index hangs".to_owned())),
                    _ => Ok(Ok(position)),
                }
            });
            let computed = Vec::from_iter(results.unwrap().iter().map(Result::is_ok));
            assert_eq!((computed, calls), (vec![false, true, false, can_skip], expected_calls));
        }
    }
}
