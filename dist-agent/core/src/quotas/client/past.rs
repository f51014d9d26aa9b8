//! Reads the quotas as they were at the moment of a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rafted_value::error::QueryError;

use super::{Quota, Quotas, quota_of, unexpected};
use crate::error::AgentError;
use crate::quotas::state::{PastQuery, PastQuotas, QuotaGroupAnswer, QuotaGroupQuery, QuotaMoment};

impl Quotas {
    /// Returns the present moment; `None` if the group's leader runs the previous release, which remembers none.
    #[doc(hidden)]
    pub async fn moment(&self, timeout: Duration) -> Result<Option<QuotaMoment>, AgentError> {
        Ok(self.past(PastQuery::Now, timeout).await?.map(|past| past.at))
    }

    /// Reads up to `limit` quotas of a moment, sorted by name. Returns `None` if the moment is lost.
    #[doc(hidden)]
    pub async fn page_at(
        &self,
        at: QuotaMoment,
        (after, limit): (Option<String>, u32),
        timeout: Duration,
    ) -> Result<Option<Vec<Quota>>, AgentError> {
        let past = self.past(PastQuery::Page { at, after: after.unwrap_or_default(), limit }, timeout).await?;
        Ok(past.map(|past| {
            let quotas = past.quotas.iter().zip(past.key_scopes);
            quotas.map(|((name, entry), key_scope)| Quota { key_scope, ..quota_of(name, entry) }).collect()
        }))
    }

    /// The incarnations of those `quotas` that existed at a moment, or that exist now. `None` if the moment is lost.
    pub(crate) async fn incarnations_at(
        &self,
        at: Option<QuotaMoment>,
        quotas: BTreeSet<&str>,
        timeout: Duration,
    ) -> Result<Option<BTreeMap<String, u64>>, AgentError> {
        let Some(at) = at.filter(|_| !quotas.is_empty()) else {
            return self.incarnations(quotas, timeout).await.map(Some);
        };
        let names = quotas.into_iter().map(str::to_owned).collect();
        let past = self.past(PastQuery::Named { at, names }, timeout).await?;
        Ok(past.map(|past| past.quotas.into_iter().map(|(name, sized)| (name, sized.entry.incarnation)).collect()))
    }

    async fn past(&self, query: PastQuery, timeout: Duration) -> Result<Option<PastQuotas>, AgentError> {
        // A leader that knows only forms 6 cannot decode the query.
        const _: rafted_value::Gate = rafted_value::Gate::new(7);
        match self.inner.group.query(QuotaGroupQuery::Past(Box::new(query))).timeout(timeout).await {
            Ok(QuotaGroupAnswer::Past(past)) => Ok(past.map(|past| *past)),
            Ok(other) => Err(unexpected(&other)),
            Err(QueryError::Failed(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}
