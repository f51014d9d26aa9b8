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
