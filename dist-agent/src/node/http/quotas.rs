//! The routes for quotas. A quota is a tenant with limits on the number and the size of its agents.

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use dist_agent_api::Code;
use dist_agent_api::bodies::{Limits, ListedQuota, QuotaDeleteQuery, QuotaList, QuotaListQuery, QuotaRow};
use dist_agent_core::id::check_name;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::node_support::quota_limits::{limits_of, read_all, read_limits};
use dist_agent_core::quotas::client::Quota;

use super::Shared;
use super::request::{ApiPath, ApiQuery, Options, Page, cursor, from_json};
use crate::node::http::answer::Answer;

pub(super) async fn put(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    options: Options,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let serving = shared.serving()?;
    check_name("quota", &quota)?;
    let (quotas, given): (_, Limits) = (serving.agents.quotas(), from_json(&options.json(body).await?)?);
    let (keeps_rate, mut limits) = (given.rate_limit.is_none(), read_limits(given)?);
    if keeps_rate {
        let found = read_all(quotas, std::slice::from_ref(&quota), options.timeout()).await?;
        limits.rate = found.first().and_then(|quota| quota.rate);
    }
    quotas.put(&quota, limits, options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn read(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    options: Options,
) -> Result<Answer<QuotaRow>, ApiError> {
    let quota = shared.serving()?.agents.quotas().get(&quota, options.timeout()).await?;
    Answer::json(&row(&quota))
}

pub(super) fn row(quota: &Quota) -> QuotaRow {
    let Limits { limit, rate_limit, max_bytes } = limits_of(quota);
    let (rate_limit, bytes, max_bytes) = (rate_limit.flatten(), Some(quota.bytes), max_bytes.flatten());
    QuotaRow { quota: quota.name.clone(), limit, rate_limit, count: quota.count, bytes, max_bytes }
}

pub(super) async fn delete(
    State(shared): State<Shared>,
    ApiPath(quota): ApiPath<String>,
    ApiQuery(QuotaDeleteQuery { with_agents, force }): ApiQuery<QuotaDeleteQuery>,
    options: Options,
) -> Result<StatusCode, ApiError> {
    let agents = &shared.serving()?.agents;
    if force {
        agents.quotas().force_delete(&quota, options.timeout()).await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    // The quota's own count may be seconds old.
    if !with_agents && let Some(agent) = agents.list(&quota, None, None, 1, options.timeout()).await?.agents.first() {
        let message = format!(
            "nothing was deleted, because the quota has agents, such as {agent}: to delete them all, add \
             ?with_agents=true. To lift the quota's limit instead, PUT {{\"limit\": null}}"
        );
        return Err(ApiError::new(Code::WrongState, message));
    }
    agents.quotas().delete(&quota, options.timeout()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The maximum number of quotas in a page with details. Each quota costs one query to the Raft group that stores the
/// quotas.
const MAX_DETAILS: u32 = 100;

pub(super) async fn list(
    State(shared): State<Shared>,
    ApiQuery(listed): ApiQuery<QuotaListQuery>,
    options: Options,
) -> Result<Answer<QuotaList>, ApiError> {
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
        return Answer::json(&QuotaList { quotas: names.into_iter().map(ListedQuota::Name).collect(), next });
    }
    let found = read_all(&quotas, &names, options.timeout()).await?;
    let rows = found.iter().map(row).map(ListedQuota::Details).collect();
    Answer::json(&QuotaList { quotas: rows, next })
}

#[cfg(test)]
mod tests {
    use dist_agent_core::quotas::client::QuotaLimits;

    use super::*;
    use crate::Rate;

    #[test]
    fn a_limit_is_a_number_or_null_and_always_there() {
        let read = |text: &str| from_json::<Limits>(text.as_bytes()).and_then(read_limits);
        assert_eq!(read(r#"{"limit": 100}"#).unwrap(), Some(100).into());
        assert_eq!(read(r#"{"limit": 1, "max_bytes": null}"#).unwrap().max_bytes, crate::requests::MaxBytes::Unlimited);
        assert_eq!(read(r#"{"limit": null, "rate_limit": null}"#).unwrap(), None.into());
        let rate = Rate::new(std::time::Duration::from_millis(100), 30).ok();
        assert_eq!(read(r#"{"limit": 1, "rate_limit": "100,30"}"#).unwrap(), QuotaLimits { rate, ..Some(1).into() });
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
