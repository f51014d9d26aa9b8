//! Measures the space that histories take.

use std::cmp::Reverse;
use std::time::Duration;

use crate::agents::Agents;
use crate::error::AgentError;

/// How long a shard may take for one page. The timeout of the whole measurement may be much longer.
const PAGE_TIMEOUT: Duration = Duration::from_secs(15);

impl Agents {
    /// Returns the bytes that one replica needs for the history of each quota and module, the largest first.
    #[doc(hidden)]
    pub async fn history_usage(&self, timeout: Duration) -> Result<Vec<((String, String), u64)>, AgentError> {
        let too_slow = |_| {
            AgentError::not_happened(format!("reading all histories took more than {timeout:?}: give a longer timeout"))
        };
        let measured = tokio::time::timeout(timeout, self.inner.keyspace.history_usage(PAGE_TIMEOUT)).await;
        let mut usage = Vec::from_iter(measured.map_err(too_slow)??);
        usage.sort_by_key(|(_, bytes)| Reverse(*bytes));
        Ok(usage)
    }
}
