//! The limits of quotas, in the JSON of the HTTP interface and of backups.

use std::time::Duration;

use dist_agent_api::bodies::Limits;
use futures_util::{StreamExt as _, stream};

use super::http_error::ApiError;
use super::rate;
use crate::error::AgentError;
use crate::quotas::client::{MaxBytes, QUOTAS_AT_ONCE, Quota, QuotaLimits, Quotas};

/// Leaves out `rate_limit` and `max_bytes` unless there is such a limit.
pub fn limits_of(quota: &Quota) -> Limits {
    Limits {
        limit: quota.limit,
        rate_limit: quota.rate.as_ref().map(rate::show).map(Some),
        max_bytes: quota.max_bytes.map(Some),
    }
}

/// A quota in a backup. The member `key_scope` is left out if it is 0, so that forms 6 can read it.
#[derive(serde::Serialize)]
pub struct SavedQuota {
    #[serde(flatten)]
    limits: Limits,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_scope: Option<u64>,
}

impl SavedQuota {
    pub fn of(quota: &Quota) -> Self {
        Self { limits: limits_of(quota), key_scope: Some(quota.key_scope).filter(|scope| *scope != 0) }
    }

    /// Returns the limits and the key scope.
    pub fn read(json: &[u8]) -> Result<(QuotaLimits, u64), ApiError> {
        let invalid = |error: serde_json::Error| ApiError::invalid(format!("a saved quota is not valid: {error}"));
        let mut members: serde_json::Map<_, _> = serde_json::from_slice(json).map_err(invalid)?;
        let key_scope = members.remove("key_scope").map_or(Ok(0), serde_json::from_value::<u64>).map_err(invalid)?;
        Ok((read_limits(serde_json::from_value(members.into()).map_err(invalid)?)?, key_scope))
    }
}

pub fn read_limits(given: Limits) -> Result<QuotaLimits, ApiError> {
    let rate = given.rate_limit.flatten().map(|given| rate::read(&given)).transpose();
    let rate = rate.map_err(|error| ApiError::invalid(format!("rate_limit {error}")))?;
    let max_bytes = given.max_bytes.map(|max| max.map_or(MaxBytes::Unlimited, MaxBytes::Limit)).unwrap_or_default();
    Ok(QuotaLimits { agents: given.limit, rate, max_bytes })
}

/// Reads the named quotas. Quotas that were deleted in the meantime are left out.
pub async fn read_all(quotas: &Quotas, names: &[String], timeout: Duration) -> Result<Vec<Quota>, AgentError> {
    let reading: Vec<_> = names.iter().map(|name| quotas.get(name, timeout)).collect();
    let found: Vec<_> = stream::iter(reading).buffered(QUOTAS_AT_ONCE).collect().await;
    found.into_iter().filter(|quota| !matches!(quota, Err(AgentError::QuotaNotFound { .. }))).collect()
}
