//! The routes for quotas. A quota is a tenant with a limit on its number of agents.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Json;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Shared;
use super::error::ApiError;
use super::request::{ApiPath, ApiQuery, Options, Page, cursor, from_json, paged};
use crate::error::AgentError;
use crate::id::check_name;
use crate::node::settings::rate;
use crate::quotas::client::{QUOTAS_AT_ONCE, Quota, QuotaLimits, Quotas};

/// The limits of a quota, as in the body of a request.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Limits {
    // The field is required, so that a forgotten limit is an error and does not mean "unlimited".
    #[serde(deserialize_with = "Option::deserialize")]
    limit: Option<u64>,
    /// The rate limit, in the format of the header `X-Rate-Limit`. If it is absent or null, there is no rate limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rate_limit: Option<String>,
}

impl Limits {
    pub(super) fn of(quota: &Quota) -> Self {
        Self { limit: quota.limit, rate_limit: quota.rate.as_ref().map(rate::show) }
    }

    pub(super) fn read(self) -> Result<QuotaLimits, ApiError> {
        let rate = self.rate_limit.map(|given| rate::read(&given)).transpose();
        let rate = rate.map_err(|error| ApiError::invalid(format!("rate_limit {error}")))?;
        Ok(QuotaLimits { agents: self.limit, rate })
    }
}

pub(super) async fn put(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    options: Options,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let serving = shared.serving()?;
    check_name("quota", &quota)?;
    let limits = from_json::<Limits>(&options.json(body).await?)?.read()?;
    serving.agents.quotas().put(&quota, limits, options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn read(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    options: Options,
) -> Result<Json<Value>, ApiError> {
    let quota = shared.serving()?.agents.quotas().get(&quota, options.timeout()).await?;
    Ok(Json(row(&quota)))
}

pub(super) fn row(quota: &Quota) -> Value {
    let Limits { limit, rate_limit } = Limits::of(quota);
    json!({"quota": quota.name, "limit": limit, "rate_limit": rate_limit, "count": quota.count})
}

pub(super) async fn delete(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    options: Options,
) -> Result<StatusCode, ApiError> {
    shared.serving()?.agents.quotas().delete(&quota, options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The maximum number of quotas in a page with details. Each quota costs one query to the Raft group that stores the
/// quotas.
const MAX_DETAILS: u32 = 100;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct QuotaListQuery {
    cursor: Option<String>,
    limit: Option<u32>,
    #[serde(default)]
    details: bool,
}

pub(super) async fn list(
    State(shared): State<Shared>,
    ApiQuery(listed): ApiQuery<QuotaListQuery>,
    options: Options,
) -> Result<Json<Value>, ApiError> {
    let page = Page::new(listed.cursor, listed.limit);
    let (after, limit) = (page.after()?, page.limit()?);
    let limit = if listed.details { limit.min(MAX_DETAILS) } else { limit };
    let quotas = shared.serving()?.agents.quotas().clone();
    let names = quotas.list(after.as_deref(), limit, options.timeout()).await?;
    // Ask separately whether another quota follows. Asking for `limit + 1` names would not work, because `list` never
    // returns more than the maximum page size.
    let next = match names.last().filter(|_| names.len() >= limit as usize) {
        Some(last) => {
            let more = quotas.list(Some(last), 1, options.timeout()).await?;
            (!more.is_empty()).then(|| cursor(last))
        }
        None => None,
    };
    if !listed.details {
        return Ok(paged(json!({"quotas": names}), next));
    }
    let found = read_all(&quotas, &names, options.timeout()).await?;
    let rows: Vec<Value> = found.iter().map(row).collect();
    Ok(paged(json!({"quotas": rows}), next))
}

/// Reads the named quotas. Quotas that were deleted in the meantime are left out.
pub(super) async fn read_all(quotas: &Quotas, names: &[String], timeout: Duration) -> Result<Vec<Quota>, AgentError> {
    let reading: Vec<_> = names.iter().map(|name| quotas.get(name, timeout)).collect();
    let found: Vec<_> = stream::iter(reading).buffered(QUOTAS_AT_ONCE).collect().await;
    found.into_iter().filter(|quota| !matches!(quota, Err(AgentError::QuotaNotFound { .. }))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rate;

    #[test]
    fn a_limit_is_a_number_or_null_and_always_there() {
        let read = |text: &str| from_json::<Limits>(text.as_bytes()).and_then(Limits::read);
        assert_eq!(read(r#"{"limit": 100}"#).unwrap(), Some(100).into());
        assert_eq!(read(r#"{"limit": null, "rate_limit": null}"#).unwrap(), None.into());
        let rate = Rate::new(std::time::Duration::from_millis(100), 30).ok();
        assert_eq!(read(r#"{"limit": 1, "rate_limit": "100,30"}"#).unwrap(), QuotaLimits { agents: Some(1), rate });
        for wrong in [
            "{}",
            r#"{"limit": -1}"#,
            r#"{"limit": "1"}"#,
            r#"{"limit": 1.5}"#,
            r#"{"limit": 1, "x": 2}"#,
            r#"{"limit": 1, "rate_limit": "100"}"#,
            "",
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
