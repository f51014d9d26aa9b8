//! Keeps an index that hangs or ends its runner from failing the agent's other indexes. All indexes share one call.
//! If that call fails as a whole, each index gets a call of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use dist_agent_core::agent::indexes::IndexValues;
use dist_agent_core::stored::state::{HandlerError, StoredState};
use parking_lot::Mutex;
use raft_kv::{Rows, fingerprint};
use tokio::time::Instant;

use super::calls::Calls;

/// For this long, a failed call is not repeated on the same state, because each attempt can cost a runner.
const REMEMBERED_FOR: Duration = Duration::from_secs(120);
/// The maximum number of remembered failures. Further calls are repeated whenever their results are needed.
const MAX_REMEMBERED: usize = 1_024;

/// The failed calls of one class, by the hash of the agent's id, the index's position, and the hash of its data.
#[derive(Default)]
pub(super) struct IndexCalls(Mutex<BTreeMap<(u64, usize, u64), FailedCall>>);

struct FailedCall {
    reason: String,
    at: Instant,
}

impl IndexCalls {
    /// Computes the first `count` indexes.
    pub(super) fn values(
        &self,
        calls: &Calls<'_>,
        state: StoredState<'_>,
        count: usize,
    ) -> Result<Vec<Result<IndexValues, HandlerError>>, HandlerError> {
        let agent = fingerprint(calls.inputs.id.as_stored().as_bytes());
        let has_failed = self.0.lock().range((agent, 0, 0)..(agent, count, 0)).next().is_some();
        if !has_failed && count > 1 {
            match calls.index_values(state, 0..count) {
                Err(HandlerError::Failed(_)) => {}
                result => return result,
            }
        }
        (0..count).map(|position| self.one(calls, state, (agent, position))).collect()
    }

    /// The outer error means that the index has not run.
    fn one(
        &self,
        calls: &Calls<'_>,
        state: StoredState<'_>,
        (agent, position): (u64, usize),
    ) -> Result<Result<IndexValues, HandlerError>, HandlerError> {
        let key = (agent, position, fingerprint(state.bytes) ^ calls.inputs.rows.map_or(0, Rows::stamp));
        if let Some(failed) = self.0.lock().get(&key).filter(|failed| failed.is_recent()) {
            return Ok(Err(HandlerError::Failed(failed.reason.clone())));
        }
        let result = calls.index_values(state, position..position + 1);
        let Err(HandlerError::Failed(reason)) = result else { return result.map(|mut results| results.remove(0)) };
        let mut all = self.0.lock();
        all.retain(|_, failed| failed.is_recent());
        if all.len() < MAX_REMEMBERED {
            all.insert(key, FailedCall { reason: reason.clone(), at: Instant::now() });
        }
        Ok(Err(HandlerError::Failed(reason)))
    }
}

impl FailedCall {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < REMEMBERED_FOR
    }
}
