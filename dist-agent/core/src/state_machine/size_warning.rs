//! Finds agents that will soon be too large. The leader's search for waiting effects reports them to health.

use crate::agent::module::Module;
use crate::stored::message::AgentCell;
use crate::stored::outcome::MAX_STATE_BYTES;

/// An agent is reported once it has this share of a limit, in percent.
const REPORTED_PERCENT: u64 = 67;

/// The limit of collections depends on the module, which a shard's index cannot know. Smaller collections are not checked.
const CHECKED_ROW_BYTES: u64 = 64 << 20;

/// An agent that nears a limit.
#[derive(Debug, Clone)]
pub struct NearLimit {
    /// The address of the agent.
    pub agent: String,
    /// Whether the limit is that of the state, or that of the collections.
    pub is_state: bool,
    /// The present size.
    pub bytes: u64,
    /// The maximum size.
    pub limit: u64,
}

impl AgentCell {
    pub(crate) fn may_be_near_limit(&self) -> bool {
        is_near(self.state_bytes(), MAX_STATE_BYTES as u64) || self.rows.bytes() >= CHECKED_ROW_BYTES
    }

    pub(crate) fn near_limit(&self, agent: &str, module: Option<&dyn Module>) -> Option<NearLimit> {
        let rows =
            (false, self.rows.bytes(), module.map_or(u64::MAX, |module| module.properties().max_collection_bytes));
        let mut sizes = [(true, self.state_bytes(), MAX_STATE_BYTES as u64), rows].into_iter();
        let (is_state, bytes, limit) = sizes.find(|(_, bytes, limit)| is_near(*bytes, *limit))?;
        Some(NearLimit { agent: agent.to_owned(), is_state, bytes, limit })
    }

    fn state_bytes(&self) -> u64 {
        self.state.as_ref().map_or(0, Vec::len) as u64
    }
}

fn is_near(bytes: u64, limit: u64) -> bool {
    bytes >= limit / 100 * REPORTED_PERCENT
}
