//! [`UntypedAgents`], and the checks that precede its requests.

use std::time::Duration;

use dist_agent_api::Code;
use quota::Rate;

use super::request_counts::RequestKind;
use super::{Agents, Cost, as_not_happened};
use crate::error::AgentError;
use crate::id::AgentId;

/// Sends encoded commands and queries for any caller. They take the same path as those of typed handles.
#[derive(Clone, Copy)]
pub struct UntypedAgents<'a> {
    pub(super) agents: &'a Agents,
}

impl<'a> UntypedAgents<'a> {
    /// Borrows the needed handles of `agents`.
    pub fn new(agents: &'a Agents) -> Self {
        Self { agents }
    }

    /// Applies the rate limit to a request. Uses the rate `given`, or the quota's rate if `given` is `None`. If neither
    /// rate is set, there is no limit. Also refuses a command while a restore blocks the clients.
    pub async fn check_admission(
        self,
        id: &AgentId,
        given: Option<Rate>,
        what: Cost,
        timeout: Duration,
    ) -> Result<(), AgentError> {
        let rate = match (given, what) {
            (Some(rate), Cost::Query) => Ok(Some(rate)),
            _ => {
                let terms = self.agents.inner.quotas.terms(id.quota(), timeout).await.map_err(as_not_happened);
                let terms = if what == Cost::Command { self.agents.inner.quotas.unless_blocked(terms) } else { terms };
                terms.map(|terms| given.or(terms.rate))
            }
        };
        self.admit_at(id, rate, what, timeout)
    }

    /// Applies a rate limit, if there is one. `rate` is an error if the quota could not be read within `timeout`.
    pub(super) fn admit_at(
        self,
        id: &AgentId,
        rate: Result<Option<Rate>, AgentError>,
        what: Cost,
        timeout: Duration,
    ) -> Result<(), AgentError> {
        let admitted = rate.and_then(|rate| rate.map_or(Ok(()), |rate| self.agents.check_rate(id, rate, what)));
        if let Err(error) = &admitted {
            // Requests are normally counted when they are sent. This refused request is never sent, so count it here.
            // If the quota group did not answer in time, record the whole timeout as the request's duration. Otherwise,
            // record zero.
            let took = if error.code() == Code::NoLeader { timeout } else { Duration::ZERO };
            let kind = if what == Cost::Command { RequestKind::Command } else { RequestKind::Query };
            self.agents.inner.counts.count(id.module(), kind, took, &admitted);
        }
        admitted
    }

    /// Identifies the shard of an agent by the start of its hash range, according to the cached routing data.
    pub fn shard_of(self, id: &AgentId) -> Option<raft_kv::KeyHash> {
        self.agents.inner.keyspace.range_of(id.as_stored()).map(|range| range.lower())
    }

    /// Fails if every shard is so overloaded that it would immediately refuse a command of this quota.
    pub fn check_load(self, quota: &str, timeout: Duration) -> Result<(), AgentError> {
        Ok(self.agents.inner.keyspace.check_load(quota, timeout)?)
    }
}
