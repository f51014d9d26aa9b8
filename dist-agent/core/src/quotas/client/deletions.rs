//! Deletes quotas, and waits until the shards have removed their agents.

use std::collections::BTreeSet;
use std::time::Duration;

use dist_agent_api::RefusalReason;
use raft_kv::{HashRange, Tenure};
use tokio::time::Instant;

use super::{Quotas, unexpected};
use crate::config::DEFAULT_TIMEOUT;
use crate::draining::Drain;
use crate::error::AgentError;
use crate::id::check_name;
use crate::quotas::cache::CACHE_LEASE;
use crate::quotas::state::{QuotaGroupCommand, QuotaGroupReply};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Quotas {
    /// Deletes a quota **with all its agents**. To lift its limits instead, call [`Quotas::put`].
    ///
    /// This method first waits until the agents' pending effects are carried out, and fails if an agent has dead
    /// letters. Stop the quota's callers beforehand, because effects that are made meanwhile may be dropped.
    ///
    /// The call then takes another second, after which every node refuses commands to the quota's agents. The agents
    /// are removed within a minute, or within minutes if there are millions.
    pub async fn delete(&self, quota: &str, timeout: Duration) -> Result<(), AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        check_name("quota", quota)?;
        let incarnation = self.incarnation(quota, timeout).await?;
        Drain::new(&self.inner.keyspace, incarnation, deadline).agents(&format!("{quota}/")).await?;
        self.force_delete(quota, deadline.saturating_duration_since(Instant::now())).await
    }

    /// Like [`Quotas::delete`], but drops pending effects and dead letters.
    pub async fn force_delete(&self, quota: &str, timeout: Duration) -> Result<(), AgentError> {
        check_name("quota", quota)?;
        let reply = self.command(QuotaGroupCommand::Delete { quota: quota.to_owned() }, timeout).await?;
        self.inner.cache.forget(quota);
        match reply {
            QuotaGroupReply::Done => {
                // Wait until the quota has expired in the caches of the other nodes.
                tokio::time::sleep(CACHE_LEASE).await;
                Ok(())
            }
            QuotaGroupReply::NotFound => Err(AgentError::QuotaNotFound { quota: quota.to_owned() }),
            other => Err(unexpected(&other)),
        }
    }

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
