//! Sends one query to an agent.
#![allow(missing_docs, reason = "public only for the node")]

use std::time::Duration;

use quota::Rate;
use raft_kv::KvError;
use tokio::time::Instant;

use super::replies::answered;
use super::request_counts::RequestKind;
use super::{Agents, Cost, UntypedAgents, as_not_happened, not_found, other_version};
use crate::agent::module::Module;
use crate::caller::Caller;
use crate::error::AgentError;
use crate::id::AgentId;
use crate::stored::message::{AgentAnswer, UserQuery};

/// The options of a query that a user has sent.
#[derive(Debug, Clone)]
pub struct QueryOptions {
    pub caller: Caller,
    /// If set, this rate limit applies instead of the quota's.
    pub rate: Option<Rate>,
    /// How old the answer may be. Zero means a linearizable read.
    pub max_age: Duration,
    pub timeout: Duration,
}

impl Agents {
    /// Runs an encoded query as a linearizable read. The agent's module must be registered on this node.
    pub async fn query_bytes(&self, id: &AgentId, query: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, AgentError> {
        UntypedAgents::new(self)
            .query_of(id, self.inner.registered(id)?, query, &Caller::Program, Duration::ZERO, timeout)
            .await
    }
}

impl UntypedAgents<'_> {
    /// Applies the rate limit, and then runs an encoded query. The agent's module must be registered on this node.
    pub async fn query_with(self, id: &AgentId, query: Vec<u8>, options: QueryOptions) -> Result<Vec<u8>, AgentError> {
        self.admit_and_query(id, self.agents.inner.registered(id)?, query, options).await
    }

    /// Applies the rate limit, and then runs an encoded query.
    pub(super) async fn admit_and_query(
        self,
        id: &AgentId,
        module: &dyn Module,
        query: Vec<u8>,
        QueryOptions { caller, rate, max_age, timeout }: QueryOptions,
    ) -> Result<Vec<u8>, AgentError> {
        let deadline = rafted_value::deadline_in(timeout);
        let rate = match rate {
            Some(rate) => Ok(Some(rate)),
            None => self.agents.inner.quotas.terms_within(id.quota(), max_age, timeout).await.map(|terms| terms.rate),
        };
        self.admit_at(id, rate.map_err(as_not_happened), Cost::Query, timeout)?;
        self.query_of(id, module, query, &caller, max_age, deadline.saturating_duration_since(Instant::now())).await
    }

    async fn query_of(
        self,
        id: &AgentId,
        module: &dyn Module,
        query: Vec<u8>,
        caller: &Caller,
        max_age: Duration,
        timeout: Duration,
    ) -> Result<Vec<u8>, AgentError> {
        let began = Instant::now();
        let deadline = rafted_value::deadline_after(began, timeout);
        let answer = self.query_until(id, module, query, caller, max_age, (deadline, timeout)).await;
        self.agents.inner.counts.count(id.module(), RequestKind::Query, began.elapsed(), &answer);
        answer
    }

    /// `left` is the time until the request's deadline.
    async fn query_until(
        self,
        id: &AgentId,
        module: &dyn Module,
        query: Vec<u8>,
        caller: &Caller,
        mut max_age: Duration,
        (deadline, mut left): (Instant, Duration),
    ) -> Result<Vec<u8>, AgentError> {
        let inner = &self.agents.inner;
        let caller = module.check_query(&query, caller)?;
        let (mut version, mut adapted) = (module.query_version(), None);
        loop {
            let incarnation = inner.quotas.terms_within(id.quota(), max_age, left).await?.incarnation;
            let asked = adapted.as_ref().unwrap_or(&query).clone();
            let asked = UserQuery { incarnation, version, query: asked }.sent_by(caller);
            left = deadline.saturating_duration_since(Instant::now());
            let answer = match inner.keyspace.query(id.as_stored(), asked).max_age(max_age).timeout(left).await {
                Ok(answer) => answer,
                Err(KvError::KeyNotFound { .. }) => return Err(not_found(id)),
                Err(error) => return Err(error.into()),
            };
            // With a `max_age`, any replica may answer. During an upgrade, that replica may run a program that does not
            // know the query. The leader's program may know it, so retry as a linearizable read.
            if !max_age.is_zero() && matches!(answer, AgentAnswer::OtherVersion { .. } | AgentAnswer::UnknownModule) {
                (max_age, left) = (Duration::ZERO, deadline.saturating_duration_since(Instant::now()));
                continue;
            }
            if let AgentAnswer::OtherVersion { known } = answer {
                let next = module.adapt_query(version, known, &query);
                let (next, bytes) = next.ok_or_else(|| other_version(id, module.query_version(), known))?;
                (version, adapted) = (next, Some(bytes));
                left = deadline.saturating_duration_since(Instant::now());
                continue;
            }
            return match answer {
                AgentAnswer::NotFound { newer: true } if Instant::now() < deadline => {
                    inner.quotas.forget(id.quota());
                    left = deadline.saturating_duration_since(Instant::now());
                    continue;
                }
                AgentAnswer::UnknownModule => Err(inner.nodes.unknown_module(id.module())),
                answer => answered(id, module, version, answer),
            };
        }
    }
}
