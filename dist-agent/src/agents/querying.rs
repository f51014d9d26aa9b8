//! Sends one query to an agent.

use std::time::Duration;

use raft_kv::KvError;
use tokio::time::Instant;

use super::replies::answered;
use super::request_counts::RequestKind;
use super::{Agents, not_found};
use crate::agent::message::{AgentAnswer, AgentQuery, UserQuery};
use crate::agent::module_registry::Module;
use crate::error::AgentError;
use crate::id::AgentId;

impl Agents {
    /// Runs an encoded query as a linearizable read. The agent's module must be registered on this node.
    pub async fn query_bytes(&self, id: &AgentId, query: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, AgentError> {
        self.query_of(id, self.inner.registered(id)?, query, timeout).await
    }

    pub(super) async fn query_of(
        &self,
        id: &AgentId,
        module: &dyn Module,
        query: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, AgentError> {
        let began = Instant::now();
        let deadline = rafted_value::deadline_after(began, timeout);
        let answer = self.query_until(id, module, query, (deadline, timeout)).await;
        self.inner.counts.count(id.module(), RequestKind::Query, began.elapsed(), &answer);
        answer
    }

    /// `left` is the time until the request's deadline.
    async fn query_until(
        &self,
        id: &AgentId,
        module: &dyn Module,
        query: Vec<u8>,
        (deadline, mut left): (Instant, Duration),
    ) -> Result<Vec<u8>, AgentError> {
        let inner = &self.inner;
        let (mut version, mut older) = (module.query_version(), None);
        loop {
            let incarnation = inner.quotas.incarnation(id.quota(), left).await?;
            let asked = older.as_ref().unwrap_or(&query).clone();
            let asked = AgentQuery::User(UserQuery { incarnation, version, query: asked });
            left = deadline.saturating_duration_since(Instant::now());
            let answer = match inner.keyspace.query(id.as_stored(), asked).timeout(left).await {
                Ok(answer) => answer,
                Err(KvError::KeyNotFound { .. }) => return Err(not_found(id)),
                Err(error) => return Err(error.into()),
            };
            if let AgentAnswer::OtherVersion { known } = answer
                && let Some(in_older_form) = module.older_query(known, &query)
            {
                (version, older) = (known, Some(in_older_form));
                left = deadline.saturating_duration_since(Instant::now());
                continue;
            }
            return match answer {
                AgentAnswer::NotFound { newer: true } if Instant::now() < deadline => {
                    inner.quotas.forget(id.quota());
                    left = deadline.saturating_duration_since(Instant::now());
                    continue;
                }
                AgentAnswer::UnknownModule => Err(inner.unknown_module(id)),
                answer => answered(id, module, version, answer),
            };
        }
    }
}
