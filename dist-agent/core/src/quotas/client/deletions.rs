//! Waits until the shards have removed the agents of deleted quotas.

use std::collections::BTreeSet;
use std::time::Duration;

use dist_agent_api::RefusalReason;
use raft_kv::{HashRange, Tenure};
use tokio::time::Instant;

use super::Quotas;
use crate::config::DEFAULT_TIMEOUT;
use crate::error::AgentError;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Quotas {
    /// Waits until the quotas that were deleted before this call have no agents left.
    #[doc(hidden)]
    pub async fn await_deletions(&self, timeout: Duration) -> Result<(), AgentError> {
        // The rest of the time is for the last poll.
        let (deadline, timeout) = (rafted_value::deadline_in(timeout / 2), DEFAULT_TIMEOUT.min(timeout / 2));
        let mut left = self.deleted(timeout).await?;
        while let Some((_, quota)) = left.first() {
            if Instant::now() >= deadline {
                let reason = format!("the agents of the deleted quota {quota:?}");
                return Err(AgentError::refusing(RefusalReason::QuotaDeletion, reason));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            left = &left & &self.deleted(timeout).await?;
        }
        Ok(())
    }

    async fn deleted(&self, timeout: Duration) -> Result<BTreeSet<(u64, String)>, AgentError> {
        let pending = self.pending(vec![Tenure { since: 0, range: HashRange::ALL }], timeout).await?;
        Ok(pending.into_iter().flat_map(|(_, work)| work.deleted).collect())
    }
}
