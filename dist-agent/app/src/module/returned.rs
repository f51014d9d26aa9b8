//! Keeps the index results that a command has returned, until its shard asks for them. They depend on no rows, so they
//! hold for that agent in that state.

use checked_locks::Mutex;
use dist_agent_core::stored::state::StoredState;
use raft_kv::fingerprint;

use crate::protocol::IndexResult;

/// The number of commands whose results can wait at the same time. Results that are displaced are computed again.
const SLOTS: usize = 32;

/// The results for one class.
#[derive(Default)]
pub(super) struct ReturnedIndexes([Mutex<Option<Returned>>; SLOTS]);

struct Returned {
    agent: String,
    /// The version and the hash of the state.
    state: (u32, u64),
    results: Vec<IndexResult>,
}

impl ReturnedIndexes {
    pub(super) fn keep(&self, agent: &str, state: StoredState<'_>, results: Vec<IndexResult>) {
        let returned = Returned { agent: agent.to_owned(), state: (state.version, fingerprint(state.bytes)), results };
        *self.slot(agent).lock() = Some(returned);
    }

    pub(super) fn take(&self, agent: &str, state: StoredState<'_>) -> Option<Vec<IndexResult>> {
        let returned = self.slot(agent).lock().take_if(|returned| returned.agent == agent)?;
        (returned.state == (state.version, fingerprint(state.bytes))).then_some(returned.results)
    }

    fn slot(&self, agent: &str) -> &Mutex<Option<Returned>> {
        &self.0[fingerprint(agent.as_bytes()) as usize % SLOTS]
    }
}
