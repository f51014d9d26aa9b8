//! Lists the ids of agents, page by page.

use std::time::Duration;

use super::{AgentPage, Agents};
use crate::error::AgentError;
use crate::id::AgentId;

impl Agents {
    /// Lists the agents of a quota, or of one module in it. Pass `None` as `after` for the first page, and the previous
    /// page's [`AgentPage::next`] for each further page.
    pub async fn list(
        &self,
        quota: &str,
        module: Option<&str>,
        after: Option<&str>,
        limit: u32,
        timeout: Duration,
    ) -> Result<AgentPage, AgentError> {
        let prefix = AgentId::prefix(quota, module)?;
        let (_, left) = self.incarnation(quota, timeout).await?;
        let page = self.inner.keyspace.list(&prefix, after, limit).timeout(left).await?;
        let next = page.keys.last().filter(|_| page.more).cloned();
        // Every key in this keyspace is a valid agent id, so `filter_map` drops nothing.
        let agents = page.keys.iter().filter_map(|key| AgentId::from_stored(key).ok()).collect();
        Ok(AgentPage { agents, next })
    }

    /// Like [`Agents::list`], but for all quotas. `limit` counts the agents that are examined, so a page may be empty
    /// although more pages follow.
    #[doc(hidden)]
    pub async fn list_all(
        &self,
        module: Option<&str>,
        after: Option<&str>,
        limit: u32,
        timeout: Duration,
    ) -> Result<AgentPage, AgentError> {
        module.map(|module| crate::id::check_name("module", module)).transpose()?;
        let page = self.inner.keyspace.list("", after, limit).timeout(timeout).await?;
        let next = page.keys.last().filter(|_| page.more).cloned();
        let ids = page.keys.iter().filter_map(|key| AgentId::from_stored(key).ok());
        let mut agents: Vec<_> = ids.filter(|id| module.is_none_or(|module| id.module() == module)).collect();
        let existing = self.inner.quotas.incarnations(agents.iter().map(AgentId::quota).collect(), timeout).await?;
        agents.retain(|id| existing.contains_key(id.quota()));
        Ok(AgentPage { agents, next })
    }
}
