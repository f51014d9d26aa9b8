//! Sets a quota's limit on bytes, and reads it together with the usage. The released types `QuotaLimits` and `Quota`
//! cannot get new fields, so the bytes have methods of their own.

use std::time::Duration;

use dist_agent_api::RefusalReason;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{Quota, QuotaLimits, Quotas};
use crate::error::AgentError;
use crate::error::cause::RequestError;
use crate::forms::QUOTA_BYTES_FORMS;
use crate::id::check_name;
use crate::quotas::cache::Room;
use crate::quotas::state::{AllLimits, QuotaGroupCommand, RateLimit};

/// The size of a quota's agents, and its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuotaBytes {
    /// The bytes of one copy of the agents, with their keys, states, rows and effects. It may be a few seconds old.
    pub used: u64,
    /// The limit; `None` means unlimited.
    pub max: Option<u64>,
}

/// Shows whether the cluster writes the data formats in which quotas have bytes.
pub(crate) trait ByteForms: Send + Sync {
    /// Whether the cluster writes these forms. The answer may be slightly out of date.
    fn writes(&self, forms: u32) -> bool;

    /// Fails unless the formats are written now.
    fn require(&self, timeout: Duration) -> BoxFuture<'_, Result<(), RequestError>>;
}

impl QuotaBytes {
    pub(super) fn room(self) -> Room {
        let reached = self.max.filter(|max| self.used >= *max);
        reached.map_or(Room::Left, |max_bytes| Room::Full { bytes: self.used, max_bytes })
    }
}

impl Quotas {
    /// Like [`Quotas::put`], but also limits the total size of the quota's agents. `None` removes this limit.
    ///
    /// About a second after the agents have reached the limit, commands that add data fail with
    /// [`AgentError::Overloaded`], whose [code](AgentError::code) is then `quota_limit_reached`. Other commands,
    /// queries, timers and effects continue. In an upgraded cluster, release the upgrade before you set a limit.
    pub async fn put_with_max_bytes(
        &self,
        quota: &str,
        limits: impl Into<QuotaLimits>,
        max_bytes: Option<u64>,
        timeout: Duration,
    ) -> Result<(), AgentError> {
        check_name("quota", quota)?;
        let (name, quota, (limit, rate), began) = (quota, quota.to_owned(), limits.into().checked()?, Instant::now());
        let put = match self.inner.forms.require(timeout).await {
            Ok(()) => QuotaGroupCommand::PutAll(Box::new(AllLimits { quota, limit, rate, max_bytes })),
            // No quota has a limit yet, so there is none to remove.
            Err(_) if max_bytes.is_none() => QuotaGroupCommand::Put { quota, limit, rate },
            Err(error) => return Err(error.into()),
        };
        Ok(self.store(name, put, timeout.saturating_sub(began.elapsed())).await?)
    }

    /// Reads one quota with its bytes. In an upgraded cluster, the bytes are `None` until the upgrade is released.
    pub async fn get_with_bytes(
        &self,
        quota: &str,
        timeout: Duration,
    ) -> Result<(Quota, Option<QuotaBytes>), AgentError> {
        check_name("quota", quota)?;
        let entry = self.entry(quota, timeout).await?;
        let (entry, bytes) = entry.ok_or_else(|| AgentError::QuotaNotFound { quota: quota.to_owned() })?;
        let rate = entry.rate.and_then(RateLimit::rate);
        Ok((Quota { name: quota.to_owned(), limit: entry.limit, rate, count: entry.used }, bytes))
    }

    /// Whether the cluster counts the bytes of quotas.
    pub(crate) fn counts_bytes(&self) -> bool {
        self.inner.forms.writes(QUOTA_BYTES_FORMS)
    }
}

impl RequestError {
    /// The error for a command that would add data to a full quota.
    pub(crate) fn quota_full(quota: &str, bytes: u64, max_bytes: u64) -> Self {
        let reason = format!(
            "the quota {quota:?} is full, so it refuses commands that add data: its agents have {bytes} bytes, and its \
             limit is {max_bytes} bytes. An idempotency key that lasts longer than a day counts as data."
        );
        Self::refusing(RefusalReason::QuotaBytes, reason)
    }
}
