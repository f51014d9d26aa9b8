//! The limits of quotas, in the JSON of the HTTP interface and of backups.

use std::time::Duration;

use dist_agent_api::bodies::Limits;
use futures_util::{StreamExt as _, stream};

use super::http_error::ApiError;
use super::rate;
use crate::error::AgentError;
use crate::quotas::client::{QUOTAS_AT_ONCE, Quota, QuotaBytes, QuotaLimits, Quotas};

/// A quota, with its bytes if the cluster counts them.
pub type SizedQuota = (Quota, Option<QuotaBytes>);

/// Leaves out `max_bytes` unless there is such a limit, because earlier releases refuse a backup with this field.
pub fn limits_of((quota, bytes): &SizedQuota) -> Limits {
    let max_bytes = bytes.and_then(|bytes| bytes.max).map(Some);
    Limits { limit: quota.limit, rate_limit: quota.rate.as_ref().map(rate::show), max_bytes }
}

/// The limits of a quota, and the new byte limit if that changes.
pub type GivenLimits = (QuotaLimits, Option<Option<u64>>);

pub fn read_limits(given: Limits) -> Result<GivenLimits, ApiError> {
    let rate = given.rate_limit.map(|given| rate::read(&given)).transpose();
    let rate = rate.map_err(|error| ApiError::invalid(format!("rate_limit {error}")))?;
    Ok((QuotaLimits { agents: given.limit, rate }, given.max_bytes))
}

pub async fn store_limits(
    quotas: &Quotas,
    name: &str,
    (limits, max_bytes): GivenLimits,
    timeout: Duration,
) -> Result<(), AgentError> {
    match max_bytes {
        Some(max_bytes) => quotas.put_with_max_bytes(name, limits, max_bytes, timeout).await,
        None => quotas.put(name, limits, timeout).await,
    }
}

/// Reads the named quotas. Quotas that were deleted in the meantime are left out.
pub async fn read_all(quotas: &Quotas, names: &[String], timeout: Duration) -> Result<Vec<SizedQuota>, AgentError> {
    let reading: Vec<_> = names.iter().map(|name| quotas.get_with_bytes(name, timeout)).collect();
    let found: Vec<_> = stream::iter(reading).buffered(QUOTAS_AT_ONCE).collect().await;
    found.into_iter().filter(|quota| !matches!(quota, Err(AgentError::QuotaNotFound { .. }))).collect()
}
