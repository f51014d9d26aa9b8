//! Lists the ids of agents, page by page, and finds the modules that have agents.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv::limits::MAX_KEYS_PER_REQUEST;
use raft_kv::{Kv, KvError};

use super::{AgentPage, Agents, Inspector, incarnation_of};
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::message::{AGENTS_KEYSPACE, AgentCell};

/// Returns the first agent of each module, and also of modules that no program has. This reads only names, and at most
/// one page of them for each module of each quota.
pub async fn first_agents(kv: &Kv) -> Result<BTreeMap<String, AgentId>, KvError> {
    let (keyspace, mut found, mut after) = (kv.keyspace::<AgentCell>(AGENTS_KEYSPACE), BTreeMap::new(), None::<String>);
    loop {
        let page = match keyspace.list("", after.as_deref(), MAX_KEYS_PER_REQUEST).await {
            Err(KvError::KeyspaceNotFound { .. }) => return Ok(found),
            page => page?,
        };
        for id in page.keys.iter().filter_map(|key| AgentId::from_stored(key).ok()) {
            // `0` is the character after `/`, so the next page begins behind this module.
            after = Some(format!("{}/{}0", id.quota(), id.module()));
            found.entry(id.module().to_owned()).or_insert(id);
        }
        if !page.more {
            return Ok(found);
        }
    }
}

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
        let (_, left) = incarnation_of(&self.inner.quotas, quota, timeout).await?;
        let page = self.inner.keyspace.list(&prefix, after, limit).timeout(left).await?;
        let next = page.keys.last().filter(|_| page.more).cloned();
        // Every key in this keyspace is a valid agent id, so `filter_map` drops nothing.
        let agents = page.keys.iter().filter_map(|key| AgentId::from_stored(key).ok()).collect();
        Ok(AgentPage { agents, next })
    }
}

impl Inspector<'_> {
    /// Like [`Agents::list`], but for all quotas. `limit` counts the agents that are examined, so a page may be empty
    /// although more pages follow.
    pub async fn list_all(
        self,
        module: Option<&str>,
        after: Option<&str>,
        limit: u32,
        timeout: Duration,
    ) -> Result<AgentPage, AgentError> {
        module.map(|module| crate::id::check_name("module", module)).transpose()?;
        let page = self.keyspace.list("", after, limit).timeout(timeout).await?;
        let next = page.keys.last().filter(|_| page.more).cloned();
        let ids = page.keys.iter().filter_map(|key| AgentId::from_stored(key).ok());
        let mut agents: Vec<_> = ids.filter(|id| module.is_none_or(|module| id.module() == module)).collect();
        let existing = self.quotas.incarnations(agents.iter().map(AgentId::quota).collect(), timeout).await?;
        agents.retain(|id| existing.contains_key(id.quota()));
        Ok(AgentPage { agents, next })
    }
}
