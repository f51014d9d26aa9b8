//! Lets a server group its commands by shard, and refuse them early during an overload.

use std::time::Duration;

use crate::error::AgentError;
use crate::id::AgentId;

impl super::Agents {
    /// Identifies the shard of an agent by the start of its hash range, according to the cached routing data.
    #[doc(hidden)]
    pub fn shard_of(&self, id: &AgentId) -> Option<raft_kv::KeyHash> {
        self.inner.keyspace.range_of(id.as_stored()).map(|range| range.lower())
    }

    /// Fails if every shard is so overloaded that it would immediately refuse a command of this quota.
    #[doc(hidden)]
    pub fn check_load(&self, quota: &str, timeout: Duration) -> Result<(), AgentError> {
        Ok(self.inner.keyspace.check_load(quota, timeout)?)
    }
}
